#!/usr/bin/env bash
# Builds the node that `make release` ships, and runs the benchmarks of docs/performance.md. One that fails does not stop the others.
#
#   bench/run.sh [SECTION...]    the sections are the functions below; the default is "tables"
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/.."
source tests/cluster/parts/settings.sh
source images/toolchain.sh
source images/pgo.sh

run() {
  printf '\n## annulus-bench %s\n\n' "$*"
  "$program" "$@" || failed+=("$1")
}

section_tables() {
  run commands --only 'GET,GET ×16,SET,SET ×16,MSET of 10 keys,INCR,INCR and WAIT 1,SET and WAIT 1,HSET,HGETALL,LPUSH to one key,ZADD to one key,rate-limit script'
  run compare --only put,get
  run growth
  run sizing
}
section_cassandra() { run ycsb "$(bench/ycsb/install.sh)"; }
section_trips() { run trips; }
section_transactions() { run transactions --seconds 3; }
section_pipelines() { run pipelines --only multiplexed; }
section_scaling() {
  run demand saturated --cpu-percent 15
  run demand spreading --nodes 6 --cpu-percent 15 --keys 20000 --rounds 1
}
section_overload() { run demand overload --cpu-percent 7 --keys 5000; }
section_disk() { run sessions --svg docs/sessions.svg; }
section_cache() {
  run expiry
  run eviction
}
section_large() { run large; }
section_archive() { run archive; }
section_isolation() { run isolation --seconds 3 --timeouts 34000; }

(($#)) || set -- tables
for section; do declare -F "section_$section" >/dev/null || die "unknown section: $section"; done
compile "$host_arch" release annulus-bench
program=$binaries/annulus-bench failed=()
compile_with_pgo fast annulus-node
export ANNULUS_NODE=$binaries/annulus-node
PATH=$(tests/setup/conda.sh kvrocks 2.14.0):$(tests/setup/conda.sh redis-server 8.8.0):$PATH
for section; do "section_$section"; done
((${#failed[@]} == 0)) || die "failed: ${failed[*]}"
