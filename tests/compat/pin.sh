#!/usr/bin/env bash
# Regenerates the lock files of the Python, JavaScript and Go libraries, with the newest versions that their requirements allow.
#
#   pin.sh [DIRECTORY]    writes to DIRECTORY, a copy of tests/compat, instead of the checkout
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
uv_version=0.14.1
python_version=$(<"$here/../../.python-version")
programs=$("$here/../setup/pip.sh" uv "uv==$uv_version")
cd "${1:-$here}"

# pin_python DIRECTORY: writes constraints that apply to all platforms, and to all Python versions from that of .python-version on.
# They include setuptools and wheel, which pip needs to build a library that has only a source distribution.
pin_python() {
  printf '%s\n' setuptools wheel | "$programs/uv" pip compile --quiet --upgrade --universal --python-version "$python_version" --no-annotate \
    --custom-compile-command tests/compat/pin.sh --output-file "$1/constraints.txt" "$1/python.txt" -
}
pin_python .
pin_python applications

rm -f package-lock.json
npm install --package-lock-only --omit-lockfile-registry-resolved --no-audit --no-fund --loglevel=error

# go/go.mod sets the version of the client. The versions of the applications' libraries are all resolved again.
rm -f {.,applications}/go/go.sum
printf 'module annulus.dev/applications\n\ngo 1.27\n' >applications/go/go.mod
for module in go applications/go; do
  # -mod=mod adds only the modules that a program imports. `go mod tidy` would also download those that its libraries' tests import.
  go list -C "$module" -mod=mod -deps . >/dev/null
done
