#!/usr/bin/env bash
# Builds container images without a container engine, as archives that containerd, Docker or kind can load.
#
#   build.sh [node] [operator] [pause] [shell] [redis]    default: the first four
#
#   node, operator   Annulus: localhost/annulus-node:dev, localhost/annulus-operator:dev
#   pause, shell     for the local Kubernetes cluster of the tests: localhost/pause:1, localhost/shell:1 (BusyBox)
#   redis            BusyBox and redis-cli. That cluster has no registry, so this substitutes for the image of examples/sidecar.yaml
#
# The archives are written to ~/.cache/annulus/images/NAME.tar (XDG_CACHE_HOME is honoured). An archive is not rewritten if its
# contents are unchanged. The Annulus images contain the binary, without debug information, and its shared libraries.
#
#   ANNULUS_PROFILE    the Cargo profile (default: dev); use release or fast for production
#   ANNULUS_REGISTRY, ANNULUS_VERSION   registry and tag of the Annulus images (default: localhost and dev)
#   ANNULUS_IMAGES     a different directory for the archives
#   ANNULUS_BINARIES   a directory with the compiled binaries (default: compile them)
#   ANNULUS_ARCH       the architecture of those binaries, amd64 or arm64 (default: this machine's)
#   CARGO_TARGET_DIR   default ~/.cache/annulus/target
set -euo pipefail
script_dir=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
# Defines $checkout (the repository root), $cache, $images, and the functions say and die.
# shellcheck source=../tests/cluster/parts/settings.sh
source "$script_dir/../tests/cluster/parts/settings.sh"
# shellcheck source=toolchain.sh
source "$script_dir/toolchain.sh"
images=${ANNULUS_IMAGES:-$images}
binaries=${ANNULUS_BINARIES-}
arch=${ANNULUS_ARCH:-$host_arch}

main() {
  local name programs=()
  (($#)) || set -- node operator pause shell
  for name; do
    declare -F "add_files_of_$name" >/dev/null || die "unknown image: $name"
    [[ $name != node && $name != operator ]] || programs+=("annulus-$name")
  done
  # Install missing tools. Each argument is COMMAND_OR_FILE=DEBIAN_PACKAGE.
  "$checkout/tests/setup/packages.sh" gcc=gcc strip=binutils /usr/include/stdio.h=libc6-dev
  need_buildah
  mkdir -p "$images"
  # Not a local variable, because the trap that removes the directory runs after main returns.
  work=$(mktemp -d)
  trap 'remove_work "$work"' EXIT
  [[ -n $binaries || ${#programs[@]} == 0 ]] || compile "$arch" "${ANNULUS_PROFILE:-dev}" "${programs[@]}"
  for name; do
    mkdir -p "$work/$name"
    "add_files_of_$name" "$work/$name"
    write_archive "$name"
  done
}

tag_of() {
  case $1 in
    node | operator) echo "${ANNULUS_REGISTRY:-localhost}/annulus-$1:${ANNULUS_VERSION:-dev}" ;;
    redis) sed -n 's/^ *image: //p' "$checkout/examples/sidecar.yaml" ;;
    *) echo "localhost/$1:1" ;;
  esac
}

# add_files_of_NAME DIRECTORY: puts the Containerfile and the files of an image into its build context.
add_files_of_node() { add_annulus node "$1"; }
add_files_of_operator() { add_annulus operator "$1"; }

add_annulus() {
  cp "$checkout/Dockerfile" "$2/Containerfile"
  "$script_dir/rootfs.sh" "$binaries" "$2/rootfs" "$1"
}

add_files_of_pause() {
  cp "$script_dir/pause/Containerfile" "$1"
  gcc -std=c23 -Os -static -Wall -Werror -o "$1/pause" "$script_dir/pause/pause.c"
}

add_files_of_shell() {
  local applet
  "$checkout/tests/setup/packages.sh" busybox=busybox-static
  cp "$script_dir/shell/Containerfile" "$1"
  install -d -m 1777 "$1/rootfs/tmp"
  install_program "$arch" "$(command -v busybox)" "$1/rootfs" /bin
  for applet in $(busybox --list); do
    [[ $applet == busybox ]] || ln -s busybox "$1/rootfs/bin/$applet"
  done
}

add_files_of_redis() {
  add_files_of_shell "$1"
  "$checkout/tests/setup/packages.sh" redis-cli=redis-tools
  install_program "$arch" "$(command -v redis-cli)" "$1/rootfs" /bin
}

# Prints one hash of all inputs of an image.
input_hash() {
  {
    tag_of "$1"
    cd "$work/$1"
    find . -printf '%p %m %l\n' | LC_ALL=C sort
    find . -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum
  } | sha256sum | cut -d' ' -f1
}

# is_up_to_date NAME HASH: whether the archive was built from inputs with this hash, which is recorded in NAME.key.
is_up_to_date() { [[ -f $images/$1.tar && $(cat "$images/$1.key" 2>/dev/null) == "$2" ]]; }

# write_archive NAME: builds an image and writes its archive, unless it is up to date. That check comes before the lock is taken, so
# an unchanged image never waits for another build.
write_archive() {
  local tag hash stage=() flags=(--quiet --signature-policy "$script_dir/policy.json")
  tag=$(tag_of "$1")
  hash=$(input_hash "$1")
  is_up_to_date "$1" "$hash" && return
  exec 8>"$images/.lock"
  flock 8
  rm -f "$images/$1.key"
  [[ $1 != node && $1 != operator ]] || stage=(--target "$1" --build-context "compiled=$work/$1")
  isolated_buildah "$work" build "${flags[@]}" "${stage[@]}" --pull-never --arch "$arch" --isolation chroot --layers=false --timestamp 0 \
    --tag "$tag" "$work/$1" >/dev/null
  isolated_buildah "$work" push "${flags[@]}" "$tag" "docker-archive:$work/$1.tar:$tag"
  mv "$work/$1.tar" "$images/$1.tar.new"
  mv "$images/$1.tar.new" "$images/$1.tar"
  echo "$hash" >"$images/$1.key"
  exec 8>&-
  say "built $tag: $images/$1.tar, $(du -h --apparent-size "$images/$1.tar" | cut -f1)"
}

main "$@"
