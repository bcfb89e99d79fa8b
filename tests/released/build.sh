#!/usr/bin/env bash
# Builds a binary of a release from the Git history, unless it is already built, and prints its path.
#
#   build.sh 0.5.0     a version from the table in docs/upgrade.md
#   build.sh COMMIT    any commit
#
# A second argument names the binary. The default is annulus-node.
set -euo pipefail
cd "$(dirname "$0")/../.."
target=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/annulus/target}
release=$(tests/released/commit.sh "${1-}")
program=${2:-annulus-node}
binary=$target/released/${release:0:7}/$program
if [[ ! -x $binary ]]; then
  source=$(mktemp -d)
  trap 'rm -rf "$source"' EXIT
  # --touch sets the files' modification times to now. Otherwise Cargo would treat the artifacts of another release as up to date.
  git archive "$release" | tar -x --touch -C "$source"
  # With the profile settings of their own time, releases could share no dependency.
  units=${CARGO_PROFILE_DEV_CODEGEN_UNITS:-$(sed -n '/^\[profile.dev\]/,/^\[/s/^codegen-units = //p' Cargo.toml)}
  # CARGO_BUILD_BUILD_DIR shares this checkout's intermediate artifacts, so that unchanged dependencies are not compiled again.
  # CARGO_TARGET_DIR receives only the binary.
  # Cargo hashes the path of RUSTC_WORKSPACE_WRAPPER into the names of workspace artifacts, so the release's crates do not
  # overwrite this checkout's. The wrapper also replaces Clippy, because old code may fail new lints.
  CARGO_BUILD_BUILD_DIR=$target CARGO_TARGET_DIR=$target/released RUSTC_WORKSPACE_WRAPPER=$PWD/tests/released/rustc.sh \
    CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_CODEGEN_UNITS=$units \
    cargo build --workspace --locked --bin "$program" --manifest-path "$source/Cargo.toml" >&2
  install -D "$target/released/debug/$program" "$binary"
fi
echo "$binary"
