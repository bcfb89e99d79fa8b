#!/usr/bin/env bash
# Prints the names of the Rust tests that belong to the given make targets, one per line. A test that `cargo test` must not run names
# its target in its attribute, as in #[ignore = "needs redis-server: make unit-system"].
#
#   ignored.sh TARGET...
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
for target; do
  # shellcheck disable=SC2016 # awk expands these
  find bench crates node operator tests -name '*.rs' -exec awk -v ending=": make $target\"]" '
    /^ *#\[ignore/ { is_selected = index($0, ending) }
    is_selected && sub(/^ *(async )?fn /, "") { sub(/\(.*/, ""); print; is_selected = 0 }' {} + |
    grep . || { echo "ignored.sh: no test belongs to make $target" >&2 && exit 1; }
done
