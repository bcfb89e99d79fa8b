#!/usr/bin/env bash
# Installs any missing components of the local cluster: Debian packages, and Kubernetes, CoreDNS and Helm, which are built from
# their Go modules into ~/.cache/annulus (XDG_CACHE_HOME is honoured).
#
#   tools.sh
#
# Safe to run concurrently: the second run waits for the first.
set -euo pipefail
folder=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
# shellcheck source=parts/settings.sh
source "$folder/parts/settings.sh"

main() {
  "$checkout/tests/packages.sh" etcd=etcd-server containerd=containerd ctr=containerd runc=runc \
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

# A multi-call binary; see kube/main.go. It is moved into place only when complete.
build_programs() {
  local recipe version=k8s.io/component-base/version helm=helm.sh/helm/v4/pkg/chart/common begun=$SECONDS name
  recipe=$(cat "${BASH_SOURCE[0]}" "$folder"/kube/* | sha256sum | cut -d' ' -f1)
  [[ $(cat "$bin/.recipe" 2>/dev/null) != "$recipe" ]] || return 0
  need_go
  say "building Kubernetes $kubernetes_version, CoreDNS and Helm from their Go modules: the first build takes about 8 minutes on two cores"
  local minor links=(-s -w)
  minor=$(cut -d. -f2 <<<"$kubernetes_version")
  links+=(-X "$version.gitVersion=v$kubernetes_version" -X "$version.gitTreeState=clean")
  links+=(-X "$version.gitMajor=1" -X "$version.gitMinor=$minor")
  links+=(-X "$helm.k8sVersionMajor=1" -X "$helm.k8sVersionMinor=$minor")
  # Disable inlining and debug information, which take a third of the compile time.
  local flags=(-buildvcs=false -gcflags='all=-l -dwarf=false' -ldflags "${links[*]}")
  (cd "$folder/kube" && CGO_ENABLED=0 go build "${flags[@]}" -o "$bin/kube.new" .) >"$bin/build.log" 2>&1 || {
    tail -n 20 "$bin/build.log" >&2
    die "Kubernetes could not be built; the full output is in $bin/build.log"
  }
  mv "$bin/kube.new" "$bin/kube"
  for name in kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy kubectl helm coredns volumes; do
    ln -sf kube "$bin/$name"
  done
  echo "$recipe" >"$bin/.recipe"
  say "built Kubernetes in $((SECONDS - begun)) s"
}

# When run in the module's directory, go also checks that its version is new enough.
need_go() {
  command -v go >/dev/null || die "needs Go 1.25 or newer, once, to build Kubernetes (https://go.dev/dl)"
  (cd "$folder/kube" && go list -m) >/dev/null 2>&1 ||
    die "$(go version) is too old to build Kubernetes $kubernetes_version: Go 1.25 or newer is needed (https://go.dev/dl)"
}

main "$@"
