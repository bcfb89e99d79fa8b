#!/usr/bin/env bash
# Builds the node binary of a release from the Git history, unless it is already built, and prints its path.
#
#   build.sh 0.5.0     a version from the table in docs/upgrade.md
#   build.sh COMMIT    any commit
set -euo pipefail
cd "$(dirname "$0")/../.."
target=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/annulus/target}
name=${1:?name a version or a commit}
if [[ $name =~ ^[0-9]+\.[0-9]+\.[0-9]+$ ]]; then
  name=$(awk -v version="$1" '$1 == "|" && $2 == version && $4 ~ /^[0-9a-f]+$/ { print $4 }' docs/upgrade.md)
  [[ -n $name ]] || { echo "docs/upgrade.md lists no commit for version $1" >&2; exit 1; }
fi
release=$(git rev-parse --verify --quiet "$name^{commit}") ||
  { echo "the history has no commit $name; in a shallow checkout, fetch it: git fetch --unshallow" >&2; exit 1; }
binary=$target/released/${release:0:7}/annulus-node
if [[ ! -x $binary ]]; then
  source=$(mktemp -d)
  trap 'rm -rf "$source"' EXIT
  # --touch sets the files' modification times to now. Otherwise Cargo would treat the artifacts of another release as up to date.
  git archive "$release" | tar -x --touch -C "$source"
  # CARGO_BUILD_BUILD_DIR shares this checkout's intermediate artifacts, so that unchanged dependencies are not compiled again.
  # CARGO_TARGET_DIR receives only the binary.
  # RUSTC_WORKSPACE_WRAPPER is a wrapper that does nothing. Cargo hashes its path into the names of workspace artifacts, so the
  # release's crates do not overwrite this checkout's. It also overrides Clippy as the wrapper, because old code may fail new lints.
  CARGO_BUILD_BUILD_DIR=$target CARGO_TARGET_DIR=$target/released RUSTC_WORKSPACE_WRAPPER=/usr/bin/env CARGO_INCREMENTAL=0 \
    cargo build --workspace --locked --bin annulus-node --manifest-path "$source/Cargo.toml" >&2
  install -D "$target/released/debug/annulus-node" "$binary"
fi
echo "$binary"
