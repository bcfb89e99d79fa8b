#!/usr/bin/env bash
# Starts a Kubernetes cluster (see target.sh), builds the images, and installs the operator with Helm.
# Prints the shell variables for accessing the cluster, for use with eval. One of them is IN, the prefix for commands that access the
# cluster. All other output goes to standard error.
# NODES=K creates K Kubernetes nodes, each in its own zone. It is ignored if CONTEXT selects an existing cluster.
# RELEASED=VERSION installs that release instead. The current images are loaded too, for an upgrade.
# PREBUILT=DIRECTORY takes the images from its node.tar and operator.tar instead of building them.
set -euo pipefail
tests_directory=$(cd "${BASH_SOURCE[0]%/*}/.." && pwd)
checkout=$(cd "$tests_directory/.." && pwd)
# Defines `say`, which prints a progress line, and `images`, the directory of the built images.
# shellcheck source=parts/settings.sh
source "$tests_directory/cluster/parts/settings.sh"
namespace=${OPERATOR_NAMESPACE:-annulus-system}

images=${PREBUILT:-$images}
[[ -n ${PREBUILT-} ]] || "$checkout/images/build.sh" node operator >&2
cluster_variables=$("$tests_directory/cluster/target.sh" --up --nodes "${NODES:-1}")
eval "$cluster_variables"
ANNULUS_IMAGES=$images "$checkout/images/load.sh" >&2

chart=$checkout/charts/annulus tag=dev
if [[ -n ${RELEASED-} ]]; then
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  chart=$work/charts/annulus tag=released
  git -C "$checkout" archive "$("$tests_directory/released/commit.sh" "$RELEASED")" charts | tar -x -C "$work"
  for program in annulus-node annulus-operator; do binary=$("$tests_directory/released/build.sh" "$RELEASED" "$program"); done
  ANNULUS_IMAGES=$work ANNULUS_BINARIES=${binary%/*} ANNULUS_VERSION=$tag "$checkout/images/build.sh" node operator >&2
  ANNULUS_IMAGES=$work "$checkout/images/load.sh" >&2
fi

say "installing the operator with Helm"
# The image tag does not change. To replace a running operator when its image changes, the pod is annotated with a hash of the image.
$IN helm upgrade --install annulus "$chart" --namespace "$namespace" --create-namespace \
  --set image.repository=localhost/annulus-operator --set "image.tag=$tag" --set image.pullPolicy=IfNotPresent \
  --set nodeImage.repository=localhost/annulus-node --set "nodeImage.tag=$tag" \
  --set-string "podAnnotations.built=$(sha256sum <"$images/operator.tar" | cut -d' ' -f1)" \
  --wait --timeout 600s >&2
printf '%s\n' "$cluster_variables"
