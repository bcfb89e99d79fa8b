#!/usr/bin/env bash
# Runs Celery and BullMQ behind a sidecar for five minutes, through a scale-out, a rolling restart, and crashes of the new nodes, which
# the sidecar does not connect to. Nothing may fail or run twice.
# Usage: queues.sh SCRIPTS PYTHON, where SCRIPTS is the directory with the scripts that loopback.sh offers.
set -euo pipefail
scripts=$1 python=$2 here=$(dirname "$0")
export ANNULUS_STOP=$scripts/stop-queues
trap 'touch "$ANNULUS_STOP"' EXIT

"$python" -W ignore "$here/applications/celery_tasks.py" &
celery=$!
node "$here/applications/flows.mjs" &
bullmq=$!

sleep 20
"$scripts/scale" 5
for node in 0 1 2 3 4; do
  "$scripts/signal" "$node" TERM
  sleep 15
done
"$scripts/signal" 3 KILL
sleep 20
# As after the loss of its host, this node is silent at first, and returns only after the others have given up on it.
"$scripts/signal" 4 STOP
sleep 45
"$scripts/signal" 4 KILL
sleep $((SECONDS < 270 ? 300 - SECONDS : 30))
touch "$ANNULUS_STOP"

exit_code=0
wait "$celery" || exit_code=1
wait "$bullmq" || exit_code=1
"$scripts/scale" 3
exit "$exit_code"
