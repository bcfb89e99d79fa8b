#!/usr/bin/env bash
# Draws a CPU flame graph of three nodes under one workload of `annulus-bench compare`, and prints the functions with the most
# self time. Needs perf, and permission to use it.
#
#   bench/profile.sh BINARY_DIRECTORY OUTPUT.svg [WORKLOAD]    WORKLOAD: a name for `compare --only` (default: put)
set -euo pipefail

binaries=$1 output=$2 workload=${3:-put}
seconds=10
scratch=$(mktemp -d)
bench_pid=
trap '[ -z "$bench_pid" ] || kill "$bench_pid" 2>/dev/null || true; rm -rf "$scratch"' EXIT

command -v perf >/dev/null || { echo "perf is missing: apt-get install linux-perf" >&2; exit 1; }
tools=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/inferno
[ -x "$tools/bin/inferno-flamegraph" ] || cargo install -q --locked --root "$tools" inferno

# The benchmark runs longer than the recording, to cover the warm-up. It writes the process IDs of its nodes to `--pids`.
"$binaries/annulus-bench" compare --systems annulus --only "$workload" --rounds 1 --seconds $((seconds + 8)) \
	--pids "$scratch/pids" >"$scratch/table" 2>&1 &
bench_pid=$!
until [ -s "$scratch/pids" ]; do
	kill -0 "$bench_pid" 2>/dev/null || { cat "$scratch/table" >&2; exit 1; }
	sleep 0.2
done
# Let the workload warm up.
sleep 5
perf record -q -F 499 --call-graph dwarf,16384 -p "$(cat "$scratch/pids")" -o "$scratch/data" -- sleep "$seconds"
# The benchmark stops its nodes when it exits.
wait "$bench_pid"
bench_pid=
perf script -i "$scratch/data" 2>/dev/null | "$tools/bin/inferno-collapse-perf" >"$scratch/stacks"
"$tools/bin/inferno-flamegraph" --title "$workload, 64 clients, all three nodes: CPU time by stack" \
	--minwidth 0.4 <"$scratch/stacks" >"$output"
echo "Functions by self time, in percent:"
# Each line is `outermost;...;innermost SAMPLES`.
awk '{ samples = $NF; $NF = ""; depth = split($0, frame, ";"); self[frame[depth]] += samples; total += samples }
	END { for (f in self) printf "%5.1f  %s\n", self[f] * 100 / total, f }' "$scratch/stacks" | sort -rn | head -30
