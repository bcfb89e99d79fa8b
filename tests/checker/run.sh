#!/usr/bin/env bash
# Installs the checker's dependencies, builds the checker and runs it.
#
#   run.sh -node PROGRAM [FLAG...]    run.sh -help lists the flags
set -euo pipefail
folder=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/checker

command -v go >/dev/null || {
  echo 'the checker needs Go 1.25 or newer (https://go.dev/dl)' >&2
  exit 1
}
"$folder/../packages.sh" redis-server=redis-server iptables-restore=iptables ip=iproute2
go build -C "$folder" -buildvcs=false -o "$cache/checker" .
exec "$cache/checker" -out "$cache/runs" "$@"
