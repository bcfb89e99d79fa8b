#!/usr/bin/env bash
# Prints Clippy's warnings, and fails if there are any. Arguments select packages, as for Cargo; the default is all.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
log=$(mktemp)
trap 'rm -f "$log"' EXIT
exit_code=0

# Build the tests with rustc.sh, which runs Clippy as the compiler, so that linting and testing share one build. Warnings do not fail
# that build, because the tests should still run. Search its output instead: Cargo repeats the warnings even if nothing is recompiled.
export RUSTC_WORKSPACE_WRAPPER=$PWD/tests/runner/rustc.sh
cargo test "${@:---workspace}" --locked --no-run 2>&1 | tee "$log" || exit_code=1
! grep -Eq '^warning: .* generated [0-9]+ warning' "$log" || exit_code=1
exit "$exit_code"
