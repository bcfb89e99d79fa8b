#!/usr/bin/env bash
# Runs a ring on loopback, with sample data and a client that reads and writes. Press Ctrl+C to stop it. A new ring has three
# nodes, and a restarted ring keeps the size that it was scaled to.
#   PORT=7001    the first node's RESP port
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
cache=${XDG_CACHE_HOME:-$HOME/.cache}/annulus
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$cache/target}

# Each argument is COMMAND=PACKAGE: the Debian package is installed if the command is missing.
tests/setup/packages.sh cc=build-essential redis-cli=redis-tools ||
  echo "continuing anyway: only the C compiler is required, and any Redis client can replace redis-cli" >&2
[[ -x $CARGO_TARGET_DIR/try/annulus-node ]] || echo "building the node: the first build takes about 5 minutes on two cores" >&2
cargo build --locked --profile try --package annulus-node
exec "$CARGO_TARGET_DIR/try/annulus-node" dev --resp-port "${PORT:-7001}" --dir "$cache/try" --sample-load
