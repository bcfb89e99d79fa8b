#!/usr/bin/env bash
# Runs the `docker` commands of the quick start with Buildah and Podman, and then the lifecycle test with their images. Needs root.
# No image is pulled: the builder is assembled from the same Debian packages as the default one, and from this machine's Rust.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
source tests/cluster/parts/settings.sh
source images/toolchain.sh

main() {
  local name
  need_root
  grep -qF "/rust:$(rustc --version | cut -d' ' -f2)-" Dockerfile || die "the Dockerfile and rust-toolchain.toml name different versions"
  tests/setup/packages.sh buildah=buildah podman=podman runc=runc debootstrap=debootstrap /usr/lib/cni/portmap=containernetworking-plugins \
    iptables=iptables ip=iproute2 redis-cli=redis-tools curl=curl
  work=$(mktemp -d)
  trap 'remove_work "$work"' EXIT
  assemble_builder
  run_documented build
  # The published ports and their firewall rules exist only in this namespace.
  work=$work unshare --net --mount tests/packaging/dockerfile.sh --ring
  for name in node operator; do
    isolated_buildah "$work" push --quiet "localhost/annulus-$name:dev" "docker-archive:$work/$name.tar:localhost/annulus-$name:dev"
  done
  PREBUILT=$work make --no-print-directory life
}

assemble_builder() {
  local container root
  say "assembling the builder image"
  container=$(isolated_buildah "$work" from scratch)
  root=$(isolated_buildah "$work" mount "$container")
  unshare --mount debootstrap --variant=minbase --include=gcc,libc6-dev bookworm "$root" >/dev/null
  install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/ca-certificates.crt"
  cp -a "$(rustc --print sysroot)"/{bin,lib} "$root/usr/local"
  isolated_buildah "$work" commit --quiet --rm "$container" localhost/builder >/dev/null
}

docker() {
  if [[ $1 == build ]]; then
    # A volume keeps the compiled crates for the next run, and out of the layers, which the vfs driver copies.
    local target=${CARGO_TARGET_DIR:-$cache/target}/dockerfile
    mkdir -p "$target"
    isolated_buildah "$work" build --isolation chroot --layers --pull-never --build-arg BUILDER=localhost/builder \
      --volume "$target:/src/target" "${@:2}"
  else
    # Podman's defaults may exceed this shell's hard limits.
    [[ $1 != run ]] || set -- run --ulimit "nofile=1024:$(ulimit -Hn)" --ulimit nproc=4096 "${@:2}"
    podman --root "$work/store" --runroot "$work/run" --tmpdir "$work/podman" --storage-driver vfs --runtime runc \
      --cgroup-manager cgroupfs --events-backend none --network-config-dir "$work/networks" "$@"
  fi
}

# run_documented SUBCOMMAND: runs the commands of the quick start that start with `docker SUBCOMMAND`.
run_documented() {
  local commands
  commands=$(tests/manual/commands-of.sh quick-start | grep "^docker $1 " | uniq)
  eval "$commands"
}

check_ring() {
  local pid address=192.0.2.1
  ip link set lo up
  # Another address of the host, on which the ports must not be published.
  ip address add "$address" dev lo
  trap '(($? == 0)) || cat "$work/log"; docker rm --force --ignore annulus' EXIT
  run_documented run >"$work/log" 2>&1 &
  pid=$!
  until grep -qs 'Try in another terminal' "$work/log"; do
    kill -0 "$pid" && ((SECONDS < 300)) || die "the ring has not started"
    sleep 1
  done
  [[ $(redis-cli -p 7001 set greeting hello) == OK ]] || die "the ring does not accept writes"
  [[ $(curl --silent --fail http://localhost:10001/ui) == *'<title>'* ]] || die "the ring page is not served"
  ! redis-cli -h "$address" -p 7001 ping 2>/dev/null || die "the Redis port is published beyond localhost"
  ! curl --silent --noproxy '*' "http://$address:10001/ui" || die "the ring page is published beyond localhost"
  run_documented exec
  [[ $(redis-cli -p 7005 get greeting) == hello ]] || die "a new node does not serve reads"
  # Ctrl+C.
  docker kill --signal INT annulus
  wait "$pid"
  say "the ring in the container serves the host"
}

if [[ ${1-} == --ring ]]; then check_ring; else main; fi
