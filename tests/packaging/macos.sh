#!/usr/bin/env bash
# Checks that the node and the kubectl plugin compile for macOS without warnings. Linking would need Apple's SDK, so nothing is run.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
cache=${XDG_CACHE_HOME:-$HOME/.cache}/annulus
target=aarch64-apple-darwin

[[ -d $(rustc --print sysroot)/lib/rustlib/$target ]] || rustup target add "$target"
# Zig compiles the C code of dependencies.
zig=$(tests/setup/pip.sh zig cargo-zigbuild==0.25.1 ziglang==0.17.1)

export PATH=$zig:$PATH CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$cache/target}/macos RUSTFLAGS='-D warnings'
unset RUSTC_WORKSPACE_WRAPPER
cargo-zigbuild check --locked --quiet --profile try --target "$target" --package annulus-node --package kubectl-annulus
echo "annulus-node and kubectl-annulus compile for $target"
