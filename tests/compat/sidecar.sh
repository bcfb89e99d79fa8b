# shellcheck shell=bash
# Runs a sidecar in front of the ring of loopback.sh. run.sh sources both. Non-cluster clients use the ring through the sidecar.
# Cluster clients use it only as a seed and then connect to the nodes directly, so they still need the password in REDIS_URL.
mkdir "$scripts/credentials"
ln -s "$ANNULUS_CA" "$scripts/credentials/ca.crt"
printf swordfish >"$scripts/credentials/password"
export ANNULUS_PORT=$((ANNULUS_PORT + 100))
"$node" sidecar --port "$ANNULUS_PORT" --http "127.0.0.1:$((ANNULUS_PORT + 1))" --store "${ANNULUS_NODES// /,}" \
  --credentials "$scripts/credentials" 2>"$scripts/sidecar.log" &
export ANNULUS_SIDECAR=$!
trap 'kill "$ANNULUS_SIDECAR" "$supervisor" 2>/dev/null || true; wait "$ANNULUS_SIDECAR" "$supervisor" 2>/dev/null || true; rm -rf "$scripts"' EXIT
export REDIS_URL=redis://default:swordfish@$ANNULUS_HOST:$ANNULUS_PORT
for _ in $(seq 100); do
  (exec 3<>"/dev/tcp/$ANNULUS_HOST/$ANNULUS_PORT") 2>/dev/null && break
  sleep 0.1
done
