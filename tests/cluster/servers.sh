#!/usr/bin/env bash
# Provides the control plane, kubelet and kube-proxy of the version in KUBERNETES, if that is not the version that tools.sh builds.
# They come from conda-forge if it has that version, and are otherwise compiled from the Go module.
set -euo pipefail
# shellcheck source=parts/settings.sh
source "$(cd "${BASH_SOURCE[0]%/*}" && pwd)/parts/settings.sh"
programs=(kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy)

# Kubernetes's go.mod replaces its libraries with directories that the module does not contain. They are published as v0.MINOR.PATCH.
compile() {
  local version=k8s.io/component-base/version go_mod
  say "building Kubernetes $server_version from its Go module, which takes about 10 minutes on two cores"
  go_mod=$(go list -m -f '{{.GoMod}}' "k8s.io/kubernetes@v$server_version")
  sed -E "s|^module .*|module annulus.dev/tests/servers|; s|=> ./staging/src/(.*)|=> \1 v0.${server_version#1.}|" "$go_mod" >go.mod
  go mod edit -require "k8s.io/kubernetes@v$server_version"
  CGO_ENABLED=0 go build -mod=mod -buildvcs=false -gcflags='all=-l -dwarf=false' -o . \
    -ldflags "-s -w -X $version.gitVersion=v$server_version -X $version.gitMajor=1 -X $version.gitMinor=$server_minor" \
    "${programs[@]/#/k8s.io/kubernetes/cmd/}"
}

[[ $servers != "$bin" ]] || exit 0
mkdir -p "$servers"
cd "$servers"
exec 8>.lock
flock 8
[[ ! -e .complete ]] || exit 0
if prebuilt=$("$checkout/tests/setup/conda.sh" kubernetes-server "$server_version" 2>conda.log); then
  ln -sf "${programs[@]/#/$prebuilt/}" .
else
  compile
fi
touch .complete
