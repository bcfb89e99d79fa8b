#!/usr/bin/env bash
# The compiler wrapper for the crates of an earlier release. Optimizing them would take much longer than the tests that run them.
exec "$@" -C opt-level=0
