#!/usr/bin/env bash
# The demo: starts a real Kubernetes cluster, installs the operator with Helm, creates a three-node Annulus cluster,
# and scales it to five nodes and back under load.
# KEEP=1 leaves everything running and prints how to connect.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/annulus/target}

tests/cluster/build.sh build --bin annulus-node --bin annulus-operator --bin annulus-demo
# install.sh prints variable assignments. $IN is the prefix for commands that access Kubernetes. $ANNULUS_TARGET is the kind of
# Kubernetes cluster: local (started by cluster/up.sh), kind, or context (an existing cluster).
settings=$(tests/cluster/install.sh)
eval "$settings"

# Remove anything left by an earlier demo.
$IN kubectl delete kvc/demo --ignore-not-found --wait=true --timeout=120s
$IN kubectl delete pvc -l app.kubernetes.io/instance=demo --ignore-not-found --wait=true --timeout=120s

arguments=()
if [[ $ANNULUS_TARGET != local ]]; then
  # Services are not reachable from outside the cluster, so keep a port-forward open during the demo.
  (while sleep 1; do kubectl port-forward service/demo 16379:6379 >/dev/null 2>&1 || true; done) &
  forward_pid=$!
  trap 'kill "$forward_pid" 2>/dev/null || true' EXIT
  arguments=(--address 127.0.0.1:16379)
fi
result=0
$IN "$CARGO_TARGET_DIR/debug/annulus-demo" "${arguments[@]}" || result=$?

if [[ -n ${KEEP-} ]]; then
  cat <<EOF

The cluster stays up. To talk to it:
  eval "\$(${CONTEXT:+CONTEXT=$CONTEXT }tests/cluster/target.sh)"
  \$IN kubectl get kvc,pods
  REDIS_URL=\$(\$IN kubectl get secret demo-user -o 'jsonpath={.data.REDIS_URL}' | base64 -d)
  \$IN redis-cli -u "\$REDIS_URL" set greeting hello
  \$IN curl -u "default:\$(\$IN kubectl get secret demo-user -o 'jsonpath={.data.password}' | base64 -d)" http://demo-0.demo-nodes:9090/ui
  \$IN kubectl scale kvc/demo --replicas=4
Remove everything: make down
EOF
elif [[ $ANNULUS_TARGET == local ]]; then
  tests/cluster/down.sh
else
  $IN kubectl delete kvc/demo --wait=true --timeout=120s
  $IN helm uninstall annulus --namespace annulus-system
fi
exit "$result"
