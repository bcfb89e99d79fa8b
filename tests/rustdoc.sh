#!/usr/bin/env bash
# Checks a crate's documentation, especially its links. `cargo test --doc` runs this script instead of rustdoc, so it reuses the
# libraries of the test build. `cargo doc` would compile every dependency again.
set -euo pipefail
arguments=()
while (($#)); do
  case $1 in
    --test) ;;
    --test-run-directory | --test-args) shift ;;
    *) arguments+=("$1") ;;
  esac
  shift
done
pages=$(mktemp -d)
trap 'rm -rf "$pages"' EXIT
# Links to private items are allowed, because readers of the source can follow them.
rustdoc "${arguments[@]}" --out-dir "$pages" -D warnings -A rustdoc::private-intra-doc-links
