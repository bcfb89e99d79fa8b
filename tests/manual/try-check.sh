#!/usr/bin/env bash
# Follows the README, the pages on siblings and retries, and the first half of the quick start as a new user would: runs `make try`, and then
# their commands verbatim. The ring's data is in a temporary home directory. Its ports must be free.
set -euo pipefail
shopt -s expand_aliases
cd "${BASH_SOURCE[0]%/*}/../.."
source tests/manual/samples.sh
tests/setup/packages.sh cc=build-essential redis-cli=redis-tools curl=curl jq=jq
python=$(tests/setup/pip.sh cart redis==8.2.1)
grpcurl=$(tests/setup/conda.sh grpcurl 1.9.3)
PATH=$python:$grpcurl:$PATH
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/annulus/target}
export CARGO_HOME=${CARGO_HOME:-$HOME/.cargo} RUSTUP_HOME=${RUSTUP_HOME:-$HOME/.rustup}
# Users build without the settings of the tests.
unset PORT XDG_CACHE_HOME RUSTC_WORKSPACE_WRAPPER CARGO_INCREMENTAL CARGO_PROFILE_DEV_CODEGEN_UNITS
home=$(mktemp -d)
export HOME=$home
mkdir -p "$CARGO_TARGET_DIR" "$home/.cache/annulus"
ln -s "$CARGO_TARGET_DIR" "$home/.cache/annulus/target"
log=$home/log
touch "$log"
# The process group of `make try`.
group=

clean_up() {
  (($? == 0)) || tail -n 40 "$log"
  if [[ -n $group ]] && kill -CONT -- "-$group" 2>/dev/null && kill -- "-$group"; then wait "$group" || true; fi
  rm -rf "$home"
}
trap clean_up EXIT

die() { echo "try-check.sh: $*" >&2 && exit 1; }

# await SECONDS COMMAND...: repeats a command until it succeeds, while `make try` is running.
await() {
  local deadline=$((SECONDS + $1))
  until "${@:2}"; do
    kill -0 "$group" 2>/dev/null || die "make try has exited"
    ((SECONDS < deadline)) || die "timed out after $1 s: ${*:2}"
    sleep 0.5
  done
}

# Formats replies as on a terminal.
redis-cli() { timeout 30 redis-cli --no-raw "$@"; }
is_serving() { [[ $(redis-cli -p "$1" get greeting 2>&1) == '"hello"' ]]; }
has_exited() { ! kill -0 "$1" 2>/dev/null; }
is_listening() { (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }
page_has_members() { [[ $(curl --silent --fail "$page/ring.json" | grep -o '"down":false' | wc -l) == "$1" ]]; }

readme=$(console_of README.md '^\*\*On Kubernetes')
[[ $readme == $'$ make try\n$ redis-cli '* ]] || die "the README no longer starts with make try and redis-cli"
page=$(grep -om1 'http://localhost:[0-9]*/ui' README.md)
! is_listening 7001 || die "port 7001 is in use; stop the ring that is running"

# With job control, `make try` gets its own process group and does not ignore SIGINT, as in a terminal.
set -m
make try </dev/null >"$log" 2>&1 &
group=$!
set +m
await 1800 grep -qx ready "$log"
await 120 grep -q 'Try in another terminal' "$log"

prints_as_shown "$(sed 1d <<<"$readme")" || die "the README's commands print something else"
prints_as_shown "$(console_of docs/siblings.md '^## Requests')" || die "the commands of docs/siblings.md print something else"
script=$(blocks_in lua <docs/retries.md)
[[ -n $script && $(<examples/deposit.py) == *"$script"* ]] || die "docs/retries.md does not show the script of examples/deposit.py"
prints_as_shown "$(console_of docs/retries.md '^With a plain')" || die "the commands of docs/retries.md print something else"
[[ $(curl --silent --fail "$page") == *'<title>'* ]] || die "$page is not served"
await 30 page_has_members 3

console_of docs/quick-start.md '^## With Docker' | replay &
await 300 has_exited $!
wait $!
is_serving 7005 || die "a new node does not serve reads after the kill"
[[ $(redis-cli -p 7001 set farewell goodbye) == OK ]] || die "the ring does not serve writes after the kill"
await 60 grep -q 'node-1 exited and was restarted' "$log"
await 60 is_serving 7002
await 30 page_has_members 5

# Ctrl+C.
kill -INT -- "-$group"
timeout 60 tail --pid "$group" -f /dev/null || die "Ctrl+C does not stop make try"
group=
for port in {7001..7005}; do
  ! is_listening "$port" || die "the node on port $port has outlived make try"
done
echo "make try serves the commands of the README, the pages on siblings and retries, and the quick start"
