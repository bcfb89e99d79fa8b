#!/usr/bin/env bash
# Runs parts for run.sh, one after the other, with the CPU time that its other parts leave.
#
#   setsid background.sh RECORDS COMMIT PART...    see attempts.sh
set -euo pipefail
source tests/runner/attempts.sh
records=$1 commit=$2
# Linux first divides the CPU among sessions and cgroups, such as those of the local Kubernetes, so `renice` alone would not yield to them.
echo 19 2>/dev/null >/proc/self/autogroup || true
renice -n 5 $$
for part in "${@:3}"; do has_passed "$part" || attempt "$part"; done
