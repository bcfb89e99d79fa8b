#!/usr/bin/env bash
# Tests a node's web UI, the ring page, in Chromium. Arguments are passed to pytest. SHOTS=DIR saves screenshots in DIR.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
cache=${XDG_CACHE_HOME:-$HOME/.cache}/annulus
export ANNULUS_NODE=${ANNULUS_NODE:-${CARGO_TARGET_DIR:-$cache/target}/debug/annulus-node}

tests/setup/packages.sh chromium=chromium
programs=$(tests/setup/pip.sh page playwright==1.55.0 pytest==8.4.2 redis==6.4.0)
exec "$programs/pytest" -p no:cacheprovider --tb=short tests/page "$@"
