#!/usr/bin/env bash
# Installs a package from conda-forge into the cache, unless it is already there, and prints the directory of its programs.
# For programs that Debian does not package.
#
#   conda.sh PACKAGE VERSION [ADDITIONAL_PACKAGE...]
set -euo pipefail
prefix=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/conda/$1-$2
if [[ ! -e $prefix/.complete ]]; then
  command -v micromamba >/dev/null || {
    echo "conda.sh: needs micromamba to install $1 $2 (https://mamba.readthedocs.io)" >&2
    exit 1
  }
  micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$1=$2" "${@:3}" >&2
  touch "$prefix/.complete"
fi
echo "$prefix/bin"
