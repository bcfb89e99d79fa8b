#!/usr/bin/env bash
# Runs `cargo nextest run` with the given arguments. Unlike `cargo test`, it runs the tests of all executables concurrently. If nextest
# is missing, this installs it into the cache: from conda-forge, or else from source.
set -euo pipefail
version=0.9.132
if command -v cargo-nextest >/dev/null; then
  :
elif command -v micromamba >/dev/null; then
  PATH=$PATH:$("${BASH_SOURCE[0]%/*}/../setup/conda.sh" cargo-nextest $version)
else
  root=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/nextest-$version
  [[ -x $root/bin/cargo-nextest ]] || env -u RUSTC_WORKSPACE_WRAPPER cargo install --locked --debug --root "$root" "cargo-nextest@$version"
  PATH=$PATH:$root/bin
fi
exec cargo nextest run --locked "$@"
