#!/usr/bin/env bash
# Runs parts of the test suite, each a make target, and continues after a failure. At the end, it prints the duration of each
# part, slowest first, and the commands that rerun the failed tests.
#
#   run.sh [--resume] PART...
#
# --resume skips the parts that have passed on this commit, and reports their earlier attempts. It records and skips nothing while
# there are uncommitted changes.
#
# Parts that are written as +PART run in the background, one after the other, and at a lower priority. That suits parts whose results do
# not depend on time, such as builds and the simulation.
#
# Parts that are written as @PART also run one after the other, concurrently with the parts after them, but at the normal priority. They
# use a local Kubernetes of their own, whose name ends in -concurrent.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
source tests/runner/attempts.sh
logs=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/logs
commit=
if [[ $1 == --resume ]]; then
  shift
  commit=$(clean_commit)
  [[ -n $commit ]] || echo "This is not a clean checkout of a commit, so all parts run, and this run cannot be resumed."
fi
parts=("${@#[+@]}")
records=$logs/${commit:-latest}
mkdir -p "$records"
[[ -n $commit ]] || for part in "${parts[@]}"; do rm -f "$records/$part".*; done

# The end-to-end tests need a Kubernetes cluster. If they use the local one, its components are built from source. That takes
# minutes the first time, so start the build now, at a low priority.
if [[ " ${parts[*]}" == *" e2e"* ]] && tests/cluster/target.sh --is-local; then
  nice -n 10 tests/cluster/tools.sh >"$logs/kubernetes.log" 2>&1 &
fi

# The process groups of the marked parts.
groups=()
trap 'kill -- "${groups[@]/#/-}" 2>/dev/null || true' EXIT
started_marks=

# detach MARK PRIORITY PART...: starts the parts that have this mark, unless they have been started.
detach() {
  local part marked=()
  [[ $started_marks != *"$1"* ]] || return 0
  started_marks+=$1
  for part in "${@:3}"; do [[ $part != "$1"* ]] || marked+=("${part#?}"); done
  setsid tests/runner/detached.sh "$records" "$commit" "$2" "${marked[@]}" </dev/null >/dev/null &
  groups+=($!)
}

for part; do
  if has_passed "${part#[+@]}"; then
    printf '\n=== make %s has passed on this commit\n' "${part#[+@]}"
  elif [[ $part == +* ]]; then
    printf '\n=== make %s, in the background\n' "${part#+}"
    detach + low "$@"
  elif [[ $part == @* ]]; then
    printf '\n=== make %s, concurrently with the next parts\n' "${part#@}"
    ANNULUS_CLUSTER_NAME=${ANNULUS_CLUSTER_NAME:-annulus}-concurrent detach @ normal "$@"
  else
    printf '\n=== make %s\n' "$part"
    attempt "$part"
  fi
done
# In reverse order, so that the background keeps its low priority until nothing else is left.
while ((${#groups[@]})); do
  # At a low priority, a busy machine would starve it.
  echo 0 2>/dev/null >"/proc/${groups[-1]}/autogroup" || true
  wait "${groups[-1]}"
  unset 'groups[-1]'
done

printf '\n%6d s  in this run\n' "$SECONDS"
report "${parts[@]}"
result=0
for part in "${parts[@]}"; do
  ! has_passed "$part" || continue
  result=1
  printf '\nFAILED: make %s (the full output is in %s)\n' "$part" "$(last_log_of "$part")"
  [[ " $* " != *" "[+@]"$part "* ]] || tail -n 20 "$(last_log_of "$part")"
  tests/runner/failures.awk -v part="$part" "$(last_log_of "$part")"
done
[[ $result != 0 || -z $commit ]] || printf '\nAll parts have passed on %s.\n' "$commit"
exit "$result"
