#!/usr/bin/env bash
# The compiler wrapper for `make test`. It runs Clippy, which lints and compiles in one pass.
#
# Test and binary targets are compiled with opt-level=0, because optimising them would take most of the build time. Libraries keep
# their optimisation level, and so do the tests of the `dynamo` crate, which are CPU-bound.
set -euo pipefail
[[ " $* " != *" --test "* && " $* " != *" --crate-type bin "* || ${CARGO_PKG_NAME-} == dynamo ]] || set -- "$@" -C opt-level=0
exec clippy-driver "$@"
