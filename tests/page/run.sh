#!/usr/bin/env bash
# Tests a node's web UI, the ring page, in Chromium. Arguments are passed to pytest. SHOTS=DIR saves screenshots in DIR.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
cache=${XDG_CACHE_HOME:-$HOME/.cache}/annulus
export ANNULUS_NODE=${ANNULUS_NODE:-${CARGO_TARGET_DIR:-$cache/target}/debug/annulus-node}

tests/setup/packages.sh chromium=chromium
programs=$(tests/setup/pip.sh page playwright==1.66.1 pytest==9.2.0 redis==8.2.1)
exec "$programs/pytest" -p no:cacheprovider --tb=short tests/page "$@"
