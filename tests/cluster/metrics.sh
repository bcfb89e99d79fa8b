#!/usr/bin/env bash
# Adds metrics-server to the running cluster, for `kubectl top` and autoscalers. The first run builds it from its Go module.
set -euo pipefail
script_dir=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
# shellcheck source=parts/settings.sh
source "$script_dir/parts/settings.sh"
# shellcheck source=parts/processes.sh
source "$script_dir/parts/processes.sh"
version=0.8.1
directory=$bin/metrics-server-$version

# With the module versions and flags of tools.sh, most packages are already compiled.
compile() (
  say "building metrics-server $version"
  mkdir -p "$directory"
  cd "$directory"
  cp "$script_dir"/kube/go.{mod,sum} .
  go mod edit -require "sigs.k8s.io/metrics-server@v$version"
  CGO_ENABLED=0 go build -mod=mod -buildvcs=false -gcflags='all=-l -dwarf=false' -ldflags '-s -w' -o . \
    sigs.k8s.io/metrics-server/cmd/metrics-server
)

[[ -x $directory/metrics-server ]] || compile
spawn metrics-server daemons "$directory/metrics-server" --{,authentication-,authorization-}kubeconfig="$run/admin.conf" \
  --bind-address=127.0.0.1 --secure-port=4443 --cert-dir="$run/metrics-server" --metric-resolution=15s \
  --kubelet-preferred-address-types=InternalIP --kubelet-use-node-status-port --kubelet-insecure-tls
kubectl apply --server-side -f "$script_dir/manifests/metrics.yaml" >/dev/null
await metrics-server 120 serving kubectl top nodes
