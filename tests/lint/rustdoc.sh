#!/usr/bin/env bash
# Checks a crate's documentation, especially its links. The Makefile sets RUSTDOC to this script and runs `cargo test --doc`, which
# reuses the libraries of the test build. `cargo doc` would compile every dependency again.
set -euo pipefail
# Drop the doctest options, so that rustdoc builds the documentation instead of running tests.
arguments=()
while (($#)); do
  case $1 in
    --test) ;;
    --test-run-directory | --test-args) shift ;;
    *) arguments+=("$1") ;;
  esac
  shift
done
output_dir=$(mktemp -d)
trap 'rm -rf "$output_dir"' EXIT
# Links to private items are allowed, because readers of the source can follow them.
rustdoc "${arguments[@]}" --out-dir "$output_dir" -D warnings -A rustdoc::private-intra-doc-links
