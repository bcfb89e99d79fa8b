#!/usr/bin/env bash
# Records the Kubernetes objects that the operator of a release stores, in COMMIT/objects.json. It runs that release on a temporary
# local Kubernetes cluster, which needs root. Secrets are not recorded.
#
#   record-objects.sh VERSION|COMMIT [SPEC]    SPEC has further fields for the KeyValueCluster, as a JSON object
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
commit=$(tests/released/commit.sh "${1-}")
extra_spec=${2:-"{}"}
directory=$(echo tests/released/"${commit:0:7}"*)
[[ -d $directory ]] || { echo "record the data of $1 first: make keep-release" >&2 && exit 1; }
work=$(mktemp -d)
export ANNULUS_CLUSTER_NAME=record-objects
trap 'rm -rf "$work"; [[ -n ${KEEP-} ]] || tests/cluster/down.sh' EXIT
kubectl() { tests/cluster/in-cluster.sh kubectl "$@"; }
wait_for() { kubectl wait kvc/demo --for="jsonpath={.status.$1}=$2" --timeout=300s; }

for program in annulus-node annulus-operator; do binary=$(tests/released/build.sh "$commit" "$program"); done
git archive "$commit" charts | tar -x -C "$work"
ANNULUS_IMAGES=$work ANNULUS_BINARIES=${binary%/*} ANNULUS_VERSION=released images/build.sh node operator
tests/cluster/up.sh --nodes 1
ANNULUS_IMAGES=$work images/load.sh
tests/cluster/in-cluster.sh helm install annulus "$work/charts/annulus" --namespace annulus-system --create-namespace --wait \
  --set image.repository=localhost/annulus-operator,image.tag=released,nodeImage.repository=localhost/annulus-node,nodeImage.tag=released

kubectl apply -f - <<EOF
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: backups}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: annulus.dev/v1alpha1
kind: KeyValueCluster
metadata: {name: demo}
spec:
  replicas: 3
  partitions: 16
  storage: {size: 1Gi}
  backup: {to: pvc://backups/demo, schedule: 0 3 29 2 *}
EOF
wait_for phase Running
# A rebalance and a backup fill in the remaining parts of the status.
kubectl patch kvc/demo --type merge -p "{\"spec\": $extra_spec}"
kubectl scale kvc/demo --replicas=4
wait_for lastRebalance.to 4
kubectl patch kvc/demo --type merge -p '{"spec": {"backup": {"now": "recorded"}}}'
wait_for backup.lastSuccess.name recorded
wait_for phase Running

kinds=statefulsets,pods,pvc,configmaps,services,pdb,networkpolicies,cronjobs,jobs
kubectl label kvc/demo annulus.dev/cluster=demo
# The first object is the KeyValueCluster. Each object is on a line of its own.
kubectl get "kvc,$kinds" --selector annulus.dev/cluster=demo -o json | python3 -c '
import json, sys
print("[" + ",\n".join(json.dumps(item, separators=(",", ":")) for item in json.load(sys.stdin)["items"]) + "]")
' >"$directory/objects.json"
