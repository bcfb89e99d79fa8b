#!/usr/bin/env bash
# Checks on Kubernetes that the cluster clients of docs/connect.md use a new node, and work without errors, 15 seconds after a
# scale-out and after a scale-in. Each client writes keys that start with its name, and logs each outcome.
#
#   topology.sh SCALE    `SCALE N` scales the cluster to N nodes
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=examples.sh
source "$here/examples.sh"
scale=$1 pids=() failed=0
trap 'kill "${pids[@]}" || true; rm -rf "$work"' EXIT
mkdir "$work/logs"

declare -A loops=(
  [python]='import itertools, time
for n in itertools.count():
    try: store.set(f"NAME:{n}", "v"); print("ok")
    except Exception as error: print("failed", error)
    time.sleep(0.02)'
  [javascript]='for (let n = 0; ; n++) {
    await store.set("NAME:" + n, "v").then(() => console.log("ok"), error => console.log("failed", error.message));
    await new Promise(done => setTimeout(done, 20)); }'
  [go]='for n := 0; err == nil; n++ {
    if err := store.Set(context.Background(), fmt.Sprint("NAME:", n), "v", 0).Err(); err == nil { fmt.Println("ok") } else { fmt.Println("failed", err) }
    time.Sleep(20 * time.Millisecond) }'
  [java]='for (int n = 0; ; n++) {
    try { store.set("NAME:" + n, "v"); System.out.println("ok"); } catch (Exception error) { System.out.println("failed " + error); }
    Thread.sleep(20); }'
)

# start_client FILE: runs an example with a loop in place of its last line, and waits for its first write.
start_client() {
  local name=${1##*/} language=${1##*.}
  { complete_program "$1" | sed '$d' && echo "${loops[$language]/NAME/$name}"; } >"$work/statements"
  build_program "$language" <"$work/statements"
  timeout 1200 "${program[@]}" >>"$work/logs/$name" &
  pids+=($!)
  until grep -qs ^ok "$work/logs/$name"; do kill -0 $! && sleep 0.2 || exit 1; done
}

# scale_and_check NODES: for ten seconds, every client must write to the last node, and none may fail or hang.
scale_and_check() {
  local log succeeded errors on_last_node
  "$scale" "$1"
  sleep 15
  truncate -s 0 "$work"/logs/*
  timeout 10 redis-cli --no-auth-warning -u "${REDIS_URL%@*}@compat-$(($1 - 1)).compat-nodes" monitor >"$work/monitored" || true
  for log in "$work"/logs/*; do
    succeeded=$(grep -c ^ok "$log") errors=$(grep -c ^failed "$log") on_last_node=$(grep -cF "${log##*/}:" "$work/monitored") || true
    echo "topology: $1 nodes, ${log##*/}: $succeeded writes, $on_last_node on the last node, $errors errors"
    ((succeeded >= 50 && on_last_node > 0 && errors == 0)) || { failed=1 && grep -m 1 ^failed "$log"; } || true
  done
}

extract_blocks 'Cluster clients' "$work/blocks"
for file in "$work"/blocks/*; do start_client "$file"; done
scale_and_check 5
# This client never refreshes its topology, so it depends on the DNS names of the removed nodes.
grep -v setInterval "$(grep -l createCluster "$work"/blocks/*)" >"$work/stale.javascript"
start_client "$work/stale.javascript"
scale_and_check 3
# A new node takes over one of those names.
"$scale" 4
"$scale" 3
exit "$failed"
