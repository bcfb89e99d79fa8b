#!/usr/bin/env bash
# Starts a Kubernetes cluster (see cluster/target.sh), builds the images, and installs the operator with Helm.
# Prints the shell variables for accessing the cluster, as target.sh does. All other output goes to standard error.
# NODES=K creates K hosts in K zones, unless the cluster is an existing context.
set -euo pipefail
folder=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
checkout=$(cd "$folder/.." && pwd)
# shellcheck source=cluster/parts/settings.sh
source "$folder/cluster/parts/settings.sh"
namespace=${OPERATOR_NAMESPACE:-annulus-system}

"$checkout/images/build.sh" node operator >&2
target=$("$folder/cluster/target.sh" --up --nodes "${NODES:-1}")
eval "$target"
"$checkout/images/load.sh" >&2

say "installing the operator with Helm"
# The image tag does not change with the binary. The annotation does, so that a running operator is replaced.
$IN helm upgrade --install annulus "$checkout/charts/annulus" --namespace "$namespace" --create-namespace \
  --set image.repository=localhost/annulus-operator --set image.tag=dev --set image.pullPolicy=IfNotPresent \
  --set nodeImage.repository=localhost/annulus-node --set nodeImage.tag=dev \
  --set-string "podAnnotations.built=$(<"$images/operator.key")" \
  --wait --timeout 600s >&2
printf '%s\n' "$target"
