#!/usr/bin/env bash
# Prints the commands in the console blocks of a page in docs/, one per line.
#
#   commands-of.sh PAGE [LINES]    PAGE is without .md, and LINES is a range in the syntax of sed
set -euo pipefail
sed -n "${2-}p" "${BASH_SOURCE[0]%/*}/../../docs/$1.md" | awk '/^ *```/ { inside = /console/; next } inside' |
  sed -nE ':a; /\\$/ { N; s/\\\n *//; ta }; s/^ *\$ //p'
