#!/usr/bin/env bash
# Reports Clippy's warnings.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/.."
log=$(mktemp)
trap 'rm -f "$log"' EXIT
code=0

# This is the test build, which uses Clippy as its compiler (see the Makefile). Warnings do not fail the build, so that the tests
# can still run. Cargo replays them on every build.
export RUSTC_WORKSPACE_WRAPPER=$PWD/tests/rustc.sh
cargo test --workspace --locked --no-run 2>&1 | tee "$log" || code=1
! grep -Eq '^warning: .* generated [0-9]+ warning' "$log" || code=1
exit "$code"
