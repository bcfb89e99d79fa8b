# shellcheck shell=bash
# Runs a ring of three node processes on this machine. Sourced by run.sh, which defines:
#   $target      Cargo's target directory
#   $scripts     a temporary directory
#   offer NAME   saves standard input as the script $scripts/NAME, which the client tests call to disrupt the ring
node=$target/debug/annulus-node
[ -x "$node" ] || { echo "build annulus-node first: cargo build --workspace --bin annulus-node" >&2; exit 1; }
export ANNULUS_HOST=127.0.0.1 ANNULUS_PORT=${ANNULUS_PORT:-17600}
# As on Kubernetes, clients must authenticate. They read their credentials from REDIS_URL.
export REDIS_URL=redis://default:swordfish@$ANNULUS_HOST:$ANNULUS_PORT
export ANNULUS_CA=$scripts/ring/tls/ca.crt
echo 'user default on >swordfish allkeys allchannels +@all' >"$scripts/users.acl"
ring=$scripts/ring
"$node" dev --nodes 3 --partitions 256 --dir "$ring" --resp-port "$ANNULUS_PORT" --acl-file "$scripts/users.acl" >"$scripts/log" 2>&1 &
supervisor=$!
trap 'kill "$supervisor" 2>/dev/null || true; wait "$supervisor" 2>/dev/null || cat "$scripts/log" >&2; rm -rf "$scripts"' EXIT
for _ in $(seq 300); do
  grep -q '^ready' "$scripts/log" && break
  kill -0 "$supervisor" 2>/dev/null || exit 1
  sleep 0.1
done
export ANNULUS_NODES="127.0.0.1:$ANNULUS_PORT 127.0.0.1:$((ANNULUS_PORT + 1)) 127.0.0.1:$((ANNULUS_PORT + 2))"

# Sends the node with the number in the first argument the signal in the second, such as TERM.
offer signal <<SIGNAL
"$node" dev status --json --dir "$ring" | python3 -c 'import json, os, signal, sys
os.kill(json.load(sys.stdin)["nodes"][int(sys.argv[1])]["pid"], signal.Signals["SIG" + sys.argv[2]])' "\$@"
SIGNAL
# Each call kills one node, alternating between nodes 1 and 2. The supervisor restarts the node.
offer kill <<KILL
which=\$(cat "$scripts/which" 2>/dev/null || echo 1)
echo \$((3 - which)) >"$scripts/which"
"$scripts/signal" "\$which" KILL
KILL
# Scales the ring to the number of nodes in the first argument.
offer scale <<SCALE
timeout 120 "$node" dev scale "\$1" --dir "$ring" >/dev/null
SCALE
