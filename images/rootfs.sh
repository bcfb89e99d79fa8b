#!/usr/bin/env bash
# Assembles the root file systems of the Dockerfile's images, each in DESTINATION/IMAGE.
#
#   rootfs.sh BINARIES DESTINATION IMAGE...    BINARIES is the directory of the compiled binaries, and IMAGE is node or operator
#
#   ANNULUS_ARCH   the architecture of those binaries (default: this machine's)
set -euo pipefail
# shellcheck source=toolchain.sh
source "${BASH_SOURCE[0]%/*}/toolchain.sh"
for image in "${@:3}"; do
  install_program "${ANNULUS_ARCH:-$host_arch}" "$1/annulus-$image" "$2/$image" /usr/local/bin
  # For `annulus-node dev`, under any user ID.
  [[ $image != node ]] || install -d -m 1777 "$2/$image/data"
done
