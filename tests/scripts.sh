#!/usr/bin/env bash
# Runs shellcheck and ruff on scripts, and gofmt, go vet and the unit tests on tests/checker. Installs missing tools, except for Go.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/.."
ruff=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/ruff-0.17.8
code=0

tests/packages.sh shellcheck=shellcheck python3=python3-venv
git ls-files -z '*.sh' | xargs -0 shellcheck --severity=warning || code=1

if [[ ! -x $ruff/bin/ruff ]]; then
  python3 -m venv "$ruff"
  "$ruff/bin/pip" install --quiet --disable-pip-version-check "ruff==${ruff##*-}"
fi
git ls-files -z '*.py' | xargs -0 "$ruff/bin/ruff" check --quiet || code=1

command -v go >/dev/null || {
  echo 'tests/checker needs Go 1.25 or newer (https://go.dev/dl)' >&2
  exit 1
}
unformatted=$(gofmt -d tests/checker) && [[ -z $unformatted ]] || {
  echo "$unformatted"
  code=1
}
go vet -C tests/checker . || code=1
go test -C tests/checker . || code=1
exit "$code"
