#!/usr/bin/env bash
# Builds a release, pushes it to a registry, and installs it on a separate Kubernetes cluster. The installation uses only the
# release's images, chart, examples and kubectl plugin, not their counterparts in this checkout.
#
#   ANNULUS_PROFILE    the Cargo profile (default: dev, which reuses the binaries of the other tests)
#   ARCHITECTURES      as for images/release.sh
set -euo pipefail
folder=$(cd "${BASH_SOURCE[0]%/*}/.." && pwd)
export ANNULUS_PROFILE=${ANNULUS_PROFILE:-dev} ANNULUS_CLUSTER_NAME=release
# These files define need_root, spawn, await, load_image, $checkout (the repository) and $run (the cluster's state directory).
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
tar -xzf annulus-*-linux-amd64.tar.gz
cd annulus-*-linux-*/
"$folder/cluster/up.sh" --nodes 3

# The registry listens on the loopback interface of the cluster's network, from which containerd pulls without TLS.
"$checkout/tests/setup/packages.sh" docker-registry=docker-registry skopeo=skopeo
registry=localhost:5000/team
echo "{version: 0.1, storage: {filesystem: {rootdirectory: $run/registry}}, http: {addr: '127.0.0.1:5000'}}" >"$run/registry.yaml"
spawn registry daemons docker-registry serve "$run/registry.yaml"
await registry 30 listening in_netns bash -c 'exec 3<>/dev/tcp/127.0.0.1/5000'
PUSH_FLAGS=--dest-tls-verify=false in_netns "$checkout/images/push.sh" "$registry" "$release"
version=$(sed -n 's/^appVersion: //p' "$checkout/charts/annulus/Chart.yaml")
for image in annulus-node annulus-operator; do
  for arch in ${ARCHITECTURES:-amd64 arm64}; do
    found=$(in_netns skopeo --override-arch "$arch" inspect --tls-verify=false --format '{{.Architecture}}' "docker://$registry/$image:$version")
    [[ $found == "$arch" ]] || die "the registry has no $image for $arch"
  done
  # Without a registry, an imported archive must have the chart's default name.
  load_image 1 "$release/$image-$version.tar"
  ctr --address "$run/node-1/containerd.sock" --namespace k8s.io images list --quiet | grep -x "ghcr.io/annulus-dev/$image:$version"
done

# Runs a command with access to the cluster, and with the release's kubectl plugin on the PATH.
in_cluster() { PATH=$PWD:$PATH "$folder/cluster/in-cluster.sh" "$@"; }
in_cluster helm install annulus "$release"/annulus-*.tgz --set "registry=$registry" \
  --namespace annulus-system --create-namespace --wait --timeout 3m
in_cluster helm test annulus --namespace annulus-system
in_cluster kubectl apply -f examples/cluster.yaml
in_cluster kubectl wait kvc/demo --for=condition=Ready --timeout=5m
in_cluster kubectl annulus status demo
# Install the Debian package redis-tools if redis-cli is missing.
"$checkout/tests/setup/packages.sh" redis-cli=redis-tools
url=$(in_cluster kubectl annulus url demo)
in_cluster redis-cli -u "$url" --no-auth-warning set greeting hello
[[ $(in_cluster redis-cli -u "$url" --no-auth-warning get greeting) == hello ]]
echo "the release is installed and serving"
