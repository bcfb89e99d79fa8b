# shellcheck shell=bash
# Runs a sidecar proxy in front of the ring that loopback.sh has started. run.sh sources loopback.sh first, and then this file.
# Standalone clients send all commands through the sidecar. Cluster clients use it only as a seed and then connect to the nodes
# directly, so they still need the password in REDIS_URL.
#
# Already set: $scripts (a temporary directory), $node (the annulus-node binary), $supervisor (the PID of `annulus-node dev`, which
# runs the nodes), and the ANNULUS_* variables that describe the ring. "swordfish" is the password of the ring's default user.
mkdir "$scripts/credentials"
ln -s "$ANNULUS_CA" "$scripts/credentials/ca.crt"
printf swordfish >"$scripts/credentials/password"
# From here on, ANNULUS_PORT is the sidecar's port.
export ANNULUS_PORT=$((ANNULUS_PORT + 100))
"$node" sidecar --port "$ANNULUS_PORT" --http "127.0.0.1:$((ANNULUS_PORT + 1))" --store "${ANNULUS_NODES// /,}" \
  --credentials "$scripts/credentials" 2>"$scripts/sidecar.log" &
export ANNULUS_SIDECAR=$!
trap 'kill "$ANNULUS_SIDECAR" "$supervisor" 2>/dev/null || true; wait "$ANNULUS_SIDECAR" "$supervisor" 2>/dev/null || true; rm -rf "$scripts"' EXIT
export REDIS_URL=redis://default:swordfish@$ANNULUS_HOST:$ANNULUS_PORT
# Wait up to ten seconds for the sidecar to accept connections.
for _ in $(seq 100); do
  (exec 3<>"/dev/tcp/$ANNULUS_HOST/$ANNULUS_PORT") 2>/dev/null && break
  sleep 0.1
done
