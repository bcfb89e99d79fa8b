#!/usr/bin/env bash
# Checks that each test in planted.txt passes without its planted bug, and fails with it. `make planted` runs this in the planted copy.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
run=(cargo test --workspace --locked --lib --test nodes --test algorithms)
"${run[@]}" --quiet --no-run
status=0
while read -r bug test; do
  if ! output=$("${run[@]}" "$test" 2>&1); then
    echo "$output"
    echo "$bug: $test FAILS WITHOUT THE BUG"
    status=1
  elif ANNULUS_PLANTED=$bug "${run[@]}" "$test" &>/dev/null; then
    echo "$bug: NOT FOUND by $test"
    status=1
  else
    echo "$bug: found by $test"
  fi </dev/null
done < <(grep '^[a-z]' tests/sim/planted.txt)
exit "$status"
