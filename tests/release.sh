#!/usr/bin/env bash
# Builds a release, and installs it on a separate Kubernetes cluster. The installation uses only the release's images, chart,
# examples and kubectl plugin, not their counterparts in this checkout.
#
#   ANNULUS_PROFILE    the Cargo profile (default: dev, which reuses the binaries of the other tests)
set -euo pipefail
folder=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
export ANNULUS_PROFILE=${ANNULUS_PROFILE:-dev} ANNULUS_CLUSTER_NAME=release
# These files define need_root, load_image, $checkout (the repository) and $bin (the directory of the Kubernetes binaries).
for part in settings processes nodes; do
  # shellcheck source=/dev/null
  source "$folder/cluster/parts/$part.sh"
done
need_root
release=$(mktemp -d)
clean_up() {
  cd /
  "$folder/cluster/down.sh" || true
  rm -rf "$release"
}
trap clean_up EXIT

"$checkout/images/release.sh" "$release"
cd "$release"
sha256sum --check --quiet ./*.sha256
tar -xzf annulus-*-linux-*.tar.gz
cd annulus-*-linux-*/
"$folder/cluster/up.sh" --nodes 3
for node in 1 2 3; do
  for image in "$release"/annulus-*.tar; do load_image "$node" "$image"; done
done

# Runs a command with access to the cluster, and with the release's kubectl plugin on the PATH.
in_cluster() { "$folder/cluster/in-cluster.sh" env PATH="$PWD:$bin:$PATH" "$@"; }
in_cluster helm install annulus "$release"/annulus-*.tgz --namespace annulus-system --create-namespace --wait --timeout 3m
in_cluster helm test annulus --namespace annulus-system
in_cluster kubectl apply -f examples/cluster.yaml
in_cluster kubectl wait kvc/demo --for=condition=Ready --timeout=5m
in_cluster kubectl annulus status demo
# Install the Debian package redis-tools if redis-cli is missing.
"$checkout/tests/packages.sh" redis-cli=redis-tools
url=$(in_cluster kubectl annulus url demo)
in_cluster redis-cli -u "$url" --no-auth-warning set greeting hello
[[ $(in_cluster redis-cli -u "$url" --no-auth-warning get greeting) == hello ]]
echo "the release is installed and serving"
