#!/usr/bin/env bash
# Installs packages from PyPI into a virtual environment in the cache, and prints the directory of its programs.
#
#   pip.sh ENVIRONMENT PACKAGE==VERSION...
set -euo pipefail
prefix=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/$1
# Debian's Python cannot create virtual environments without this package.
python3 -c 'import ensurepip' 2>/dev/null || "${BASH_SOURCE[0]%/*}/packages.sh" /usr/share/python-wheels=python3-venv
[[ -x $prefix/bin/pip ]] || python3 -m venv "$prefix" >&2
"$prefix/bin/pip" install --quiet --disable-pip-version-check "${@:2}" >&2
echo "$prefix/bin"
