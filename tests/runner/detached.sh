#!/usr/bin/env bash
# Runs parts for run.sh, one after the other, while it runs other parts.
#
#   setsid detached.sh RECORDS COMMIT PRIORITY PART...    for RECORDS and COMMIT, see attempts.sh
#
# PRIORITY is normal, or low to use only the CPU time that the other parts leave.
set -euo pipefail
source tests/runner/attempts.sh
records=$1 commit=$2
if [[ $3 == low ]]; then
  # Linux first divides the CPU among sessions and cgroups, such as those of the local Kubernetes, so `renice` alone would not yield to them.
  echo 19 2>/dev/null >/proc/self/autogroup || true
  renice -n 5 $$
fi
for part in "${@:4}"; do has_passed "$part" || attempt "$part"; done
