#!/usr/bin/env bash
# Installs what the local Kubernetes test cluster needs, unless it is already there. Some programs come from Debian packages.
# Kubernetes, CoreDNS and Helm are built from their Go modules into ~/.cache/annulus (XDG_CACHE_HOME is honoured).
#
#   tools.sh
#
# Safe to run concurrently: the second run waits for the first.
set -euo pipefail
script_dir=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
# Defines $checkout (the repository root), $bin (the directory for the built programs), $kubernetes_version, say and die.
# shellcheck source=parts/settings.sh
source "$script_dir/parts/settings.sh"

main() {
  # Each argument is PROGRAM=PACKAGE: the Debian package is installed if the program is missing.
  "$checkout/tests/setup/packages.sh" etcd=etcd-server containerd=containerd ctr=containerd runc=runc \
    '/usr/lib/cni/ptp|/opt/cni/bin/ptp=containernetworking-plugins' \
    iptables=iptables ip=iproute2 sysctl=procps openssl=openssl
  mkdir -p "$bin"
  exec 8>"$bin/.lock"
  flock -n 8 || {
    say "waiting for another build of Kubernetes"
    flock 8
  }
  build_programs
}

# Builds all programs as one multi-call binary, with a symlink for each. The program `volumes` is the volume provisioner.
# The build is skipped if neither this script nor kube/ has changed. The binary is moved into place only when it is complete.
build_programs() {
  local sources_hash version=k8s.io/component-base/version helm=helm.sh/helm/v4/pkg/chart/common started=$SECONDS name
  sources_hash=$(cat "${BASH_SOURCE[0]}" "$script_dir"/kube/* | sha256sum | cut -d' ' -f1)
  [[ $(cat "$bin/.recipe" 2>/dev/null) != "$sources_hash" ]] || return 0
  need_go
  say "building Kubernetes $kubernetes_version, CoreDNS and Helm from their Go modules: the first build takes about 8 minutes on two cores"
  local minor ldflags=(-s -w)
  minor=$(cut -d. -f2 <<<"$kubernetes_version")
  ldflags+=(-X "$version.gitVersion=v$kubernetes_version" -X "$version.gitTreeState=clean")
  ldflags+=(-X "$version.gitMajor=1" -X "$version.gitMinor=$minor")
  ldflags+=(-X "$helm.k8sVersionMajor=1" -X "$helm.k8sVersionMinor=$minor")
  # Disable inlining and debug information, which take a third of the compile time.
  local flags=(-buildvcs=false -gcflags='all=-l -dwarf=false' -ldflags "${ldflags[*]}")
  (cd "$script_dir/kube" && CGO_ENABLED=0 go build "${flags[@]}" -o "$bin/kube.new" .) >"$bin/build.log" 2>&1 || {
    tail -n 20 "$bin/build.log" >&2
    die "Kubernetes could not be built; the full output is in $bin/build.log"
  }
  mv "$bin/kube.new" "$bin/kube"
  for name in kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy kubectl helm coredns volumes; do
    ln -sf kube "$bin/$name"
  done
  echo "$sources_hash" >"$bin/.recipe"
  say "built Kubernetes in $((SECONDS - started)) s"
}

need_go() {
  command -v go >/dev/null || die "needs Go 1.27 or newer, once, to build Kubernetes (https://go.dev/dl)"
  # In the module's directory, this command fails if Go is older than go.mod requires.
  (cd "$script_dir/kube" && go list -m) >/dev/null 2>&1 ||
    die "$(go version) is too old to build Kubernetes $kubernetes_version: Go 1.27 or newer is needed (https://go.dev/dl)"
}

main "$@"
