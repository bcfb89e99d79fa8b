#!/usr/bin/env bash
# Compiles the binaries for a demo or a test. If they will run on the local Kubernetes, builds that in parallel.
#
#   build.sh ARGUMENT...    arguments for cargo, for example: build.sh build --bin annulus-node
set -euo pipefail
folder=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/annulus/target}
cd "$folder/.."
eval "$("$folder/cluster/target.sh")"
tools=
if [[ $ANNULUS_TARGET == local ]]; then
  "$folder/cluster/tools.sh" &
  tools=$!
fi
[[ -d $CARGO_TARGET_DIR/debug/deps ]] || echo "compiling Annulus: the first build takes about 10 minutes on two cores" >&2
# All packages are selected, so that shared crates have the same features in each build.
cargo "$@" --workspace --locked
[[ -z $tools ]] || wait "$tools"
