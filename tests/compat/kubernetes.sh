# shellcheck shell=bash
# Starts an Annulus cluster on Kubernetes for the client library tests. The clients run in the network of the pods.
# Sourced by run.sh, which defines `here` (this directory), `scripts` (a temporary directory), and the function `offer NAME`, which
# saves its standard input as a script that the clients call. KEEP=1 leaves the cluster running afterwards.

# Sets IN, the prefix for commands that access Kubernetes, and ANNULUS_TARGET, which is `local` if ../cluster/up.sh started Kubernetes.
settings=$(NODES=3 "$here/../cluster/install.sh")
eval "$settings"
[ "$ANNULUS_TARGET" = local ] || echo "clients have to reach the pods of this cluster by themselves" >&2
cleanup() {
  rm -rf "$scripts"
  if [ -n "${KEEP-}" ]; then return; fi
  if [ "$ANNULUS_TARGET" = local ]; then "$here/../cluster/down.sh"; else $IN kubectl delete kvc/compat --wait; fi
}
trap cleanup EXIT
$IN kubectl apply -f - <<'MANIFEST'
apiVersion: annulus.dev/v1alpha1
kind: KeyValueCluster
metadata: {name: compat}
spec: {replicas: 3, partitions: 256, storage: {size: 1Gi}}
MANIFEST
$IN kubectl wait kvc/compat --for=condition=Available --timeout=180s
# Wait until the Service accepts connections: the cluster can be Available before kube-proxy routes to its pods.
for _ in $(seq 100); do
  $IN timeout 2 bash -c '</dev/tcp/compat/6379' 2>/dev/null && break
  sleep 0.2
done
# The Service, which routes connections to the ready nodes.
export ANNULUS_HOST=compat ANNULUS_PORT=6379
REDIS_URL=$($IN kubectl get secret compat-user -o 'jsonpath={.data.REDIS_URL}' | base64 -d)
export REDIS_URL ANNULUS_CA=$scripts/ca.crt
$IN kubectl get configmap compat-ca -o 'jsonpath={.data.ca\.crt}' >"$ANNULUS_CA"
export ANNULUS_NODES="compat-0.compat-nodes:6379 compat-1.compat-nodes:6379 compat-2.compat-nodes:6379"

# Force-deletes the pods compat-1 and compat-2 in turn. The StatefulSet recreates them.
# These scripts need no $IN, because the clients that call them already run under it.
offer kill <<KILL
ordinal=\$(cat "$scripts/next-ordinal" 2>/dev/null || echo 1)
echo \$((3 - ordinal)) >"$scripts/next-ordinal"
kubectl delete pod "compat-\$ordinal" --grace-period=0 --force >/dev/null 2>&1
KILL
# Scales to $1 nodes, and waits for the phase Running, which means that the cluster matches its spec and no data is moving.
offer scale <<'SCALE'
kubectl scale kvc/compat --replicas="$1" >/dev/null
for _ in $(seq 600); do
  state=$(kubectl get kvc/compat -o jsonpath='{.metadata.generation} {.status.observedGeneration} {.status.phase}')
  read -r generation observed_generation phase <<<"$state"
  if [ "$generation" = "$observed_generation" ] && [ "$phase" = Running ]; then exit 0; fi
  sleep 0.3
done
echo "not settled: $state" >&2
exit 1
SCALE
