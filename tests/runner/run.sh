#!/usr/bin/env bash
# Runs parts of the test suite, each a make target, and continues after a failure. At the end, it prints the duration of each
# part, slowest first, and the commands that rerun the failed tests.
#
#   run.sh PART...
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
logs=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/logs
mkdir -p "$logs"
failed=()

run_part() {
  local started=$SECONDS code=0
  make --no-print-directory "$1" 2>&1 | tee "$logs/$1.log" || code=1
  printf '%6d s  make %s\n' $((SECONDS - started)) "$1" >"$logs/$1.duration"
  return "$code"
}

# The end-to-end tests need a Kubernetes cluster. If they use the local one, its components are built from source. That takes
# minutes the first time, so start the build now, at a low priority.
if [[ " $*" == *" e2e"* ]] && [[ $(tests/cluster/target.sh) == *TARGET=local* ]]; then
  nice -n 10 tests/cluster/tools.sh >"$logs/kubernetes.log" 2>&1 &
fi

# The simulation uses a virtual clock, so it can run in the background at a lower priority. At the lowest, a busy machine would starve it.
# This variable holds the simulation's make target and process ID.
simulation=
for part; do
  if [[ $part == sim* ]]; then
    printf '\n=== make %s, in the background\n' "$part"
    (renice -n 5 "$BASHPID" >/dev/null && run_part "$part" >/dev/null) &
    simulation="$part $!"
    continue
  fi
  printf '\n=== make %s\n' "$part"
  run_part "$part" || failed+=("$part")
done
if [[ -n $simulation ]]; then
  read -r part pid <<<"$simulation"
  wait "$pid" || failed+=("$part")
  printf '\n=== make %s\n' "$part"
  tail -n 20 "$logs/$part.log"
fi

printf '\n%6d s  in all\n' "$SECONDS"
for part; do cat "$logs/$part.duration"; done | sort -rn
((${#failed[@]})) || exit 0
for part in "${failed[@]}"; do
  printf '\nFAILED: make %s (the full output is in %s)\n' "$part" "$logs/$part.log"
  tests/runner/failures.awk -v part="$part" "$logs/$part.log"
done
exit 1
