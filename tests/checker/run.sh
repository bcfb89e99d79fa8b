#!/usr/bin/env bash
# Builds and runs the linearizability checker, after installing its dependencies.
#
#   run.sh -node PROGRAM [FLAG...]    PROGRAM is the annulus-node binary to test
#   run.sh -help                      lists the flags
set -euo pipefail
script_dir=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/checker

command -v go >/dev/null || {
  echo 'the checker needs Go 1.27 or newer (https://go.dev/dl)' >&2
  exit 1
}
# For each COMMAND=PACKAGE, installs the Debian package if the command is missing.
"$script_dir/../setup/packages.sh" redis-server=redis-server iptables-restore=iptables ip=iproute2 cc=gcc
go build -C "$script_dir" -buildvcs=false -o "$cache/checker" .
cc -std=c23 -O2 -Wall -Wextra -Werror -shared -fPIC "$script_dir/../faults/shim.c" -o "$cache/shim.so"
cc -std=c23 -O2 -Wall -Wextra -Werror "$script_dir/../faults/delay.c" -o "$cache/delay"
exec "$cache/checker" -shim "$cache/shim.so" -delay "$cache/delay" -out "$cache/runs" "$@"
