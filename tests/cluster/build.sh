#!/usr/bin/env bash
# Compiles the binaries for a demo or a test. If they will run on the local Kubernetes cluster of tests/cluster/, also builds
# that cluster's components, in parallel.
#
#   build.sh ARGUMENT...    arguments for cargo, for example: build.sh build --bin annulus-node
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/annulus/target}
# Sets ANNULUS_TARGET to the kind of Kubernetes cluster that will be used.
eval "$(tests/cluster/target.sh)"
tools_pid=
if [[ $ANNULUS_TARGET == local ]]; then
  tests/cluster/tools.sh &
  tools_pid=$!
fi
[[ -d $CARGO_TARGET_DIR/debug/build ]] || echo "compiling Annulus: the first build takes about 10 minutes on two cores" >&2
# All packages are selected, so that shared crates have the same features in each build.
cargo "$@" --workspace --locked
[[ -z $tools_pid ]] || wait "$tools_pid"
