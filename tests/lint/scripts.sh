#!/usr/bin/env bash
# Lints the shell and Python scripts, and type-checks the ring page's JavaScript. Also checks the Go code of the checker and the YCSB client with gofmt,
# go vet and go test. Installs missing tools, except for Go, Python and Node.js.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
ruff_version=0.17.9
typescript_version=7.1.2
exit_code=0

# Each argument is COMMAND=PACKAGE: the Debian package is installed if the command is missing.
tests/setup/packages.sh shellcheck=shellcheck
git ls-files -z '*.sh' | xargs -0 shellcheck --severity=warning || exit_code=1

programs=$(tests/setup/pip.sh ruff "ruff==$ruff_version")
git ls-files -z '*.py' | xargs -0 "$programs/ruff" check --quiet || exit_code=1

command -v npx >/dev/null || {
  echo 'the type check needs Node.js 26 or newer (https://nodejs.org)' >&2
  exit 1
}
npx --yes --prefer-offline --package "typescript@$typescript_version" tsc --project node/src/server/http/page || exit_code=1

command -v go >/dev/null || {
  echo 'tests/checker needs Go 1.27 or newer (https://go.dev/dl)' >&2
  exit 1
}
unformatted=$(gofmt -d tests/checker bench/ycsb) && [[ -z $unformatted ]] || {
  echo "$unformatted"
  exit_code=1
}
go vet -C tests/checker . || exit_code=1
go vet -C bench/ycsb . || exit_code=1
go test -C tests/checker . || exit_code=1
exit "$exit_code"
