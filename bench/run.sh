#!/usr/bin/env bash
# Runs the benchmarks of docs/performance.md and redraws its charts. A benchmark that fails does not stop the others.
#
#   bench/run.sh PROGRAM    PROGRAM is the path of the annulus-bench binary
set -euo pipefail

program=$1 failed=()
# `growth` and `demand overload` open thousands of connections.
ulimit -Sn hard
data=$(mktemp -d)
trap 'rm -rf "$data"' EXIT

run() {
	printf '\n## annulus-bench %s\n\n' "$*"
	"$program" "$@" || failed+=("$1")
}

run commands
run commands --clients 1 --seconds 1 --only GET,SET,INCR
run compare --only 'put,50/50,get,put ×16,get ×16'
run compare --only put,get --systems annulus,insecure --keys 20000
run ycsb "$(bench/ycsb/install.sh)"
run growth
run trips
run transactions --seconds 3
run pipelines
run queues
run databases
run isolation --seconds 3 --timeouts 34000
run moves
run demand saturated --cpu-percent 15
run demand spreading --nodes 6 --cpu-percent 15 --keys 20000 --rounds 1
run demand overload --keys 20000
run demand cost --nodes 4 --keys 1000000 --value-bytes 100
run sessions --svg docs/sessions.svg
run expiry
run expiry --persistent-keys 6000000
run eviction
run archive
run large --keep "$data/large"
run large --keep "$data/large" --scale

if ((${#failed[@]})); then
	echo "Failed: ${failed[*]}" >&2
	exit 1
fi
