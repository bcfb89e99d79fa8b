#!/usr/bin/env bash
# Compiles what a demo or a test needs, and beside it the local Kubernetes, if it is that which they will run on.
#
#   build.sh ARGUMENT...    as `cargo build` or `cargo test --no-run` has them: build.sh build --bin annulus-node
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
