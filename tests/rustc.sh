#!/usr/bin/env bash
# The compiler wrapper for `make test`: Clippy, which lints and compiles in one pass. Tests and the binaries' own code are not
# optimised, because that would take most of the build time. The exception is dynamo's tests, which are CPU-bound.
set -euo pipefail
[[ " $* " != *" --test "* && " $* " != *" --crate-type bin "* || ${CARGO_PKG_NAME-} == dynamo ]] || set -- "$@" -C opt-level=0
exec clippy-driver "$@"
