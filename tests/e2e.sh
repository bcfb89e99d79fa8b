#!/usr/bin/env bash
# Runs the end-to-end tests on a real Kubernetes, and the operator tests that need only its API server.
#
#   e2e.sh         all; ONLY=NAME runs those whose names contain NAME
#   e2e.sh life    the lifecycle and admission tests, on one host
#
# KEEP=1 leaves the cluster up.
set -euo pipefail
folder=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/annulus/target}
cd "$folder/.."
result=0

# run TEST [NAME]: runs the tests sequentially, because two cores can sustain only one cluster under load.
run() {
  $IN cargo test --workspace --locked --offline --test "$1" -- --ignored --nocapture --test-threads=1 ${2:+"$2"} || result=$?
}

# These tests run their own operators, which crash or get generated specs, so the installed operator is stopped meanwhile.
on_the_api_server_alone() {
  local installed=(--namespace annulus-system -l app.kubernetes.io/name=annulus-operator) replicas
  replicas=$($IN kubectl get deployment "${installed[@]}" -o 'jsonpath={.items[0].spec.replicas}')
  $IN kubectl scale deployment "${installed[@]}" --replicas=0
  $IN kubectl wait pod "${installed[@]}" --for=delete --timeout=60s
  run operator "${ONLY-}"
  $IN kubectl scale deployment "${installed[@]}" --replicas="$replicas"
  $IN kubectl rollout status deployment "${installed[@]}" --timeout=180s
}

# Build outside the cluster's network, which cannot reach a package registry.
if [[ ${1-} == life ]]; then
  "$folder/build.sh" test --no-run --test e2e
  settings=$("$folder/install.sh")
  eval "$settings"
  run e2e admission::
  run e2e life::
else
  "$folder/build.sh" test --no-run --test e2e --test operator
  "$folder/build.sh" build --bin kubectl-annulus
  # Three hosts in three zones.
  settings=$(NODES=3 "$folder/install.sh")
  eval "$settings"
  $IN helm test annulus --namespace annulus-system
  on_the_api_server_alone
  run e2e "${ONLY-}"
fi
if [[ -z ${KEEP-} && $ANNULUS_TARGET == local ]]; then
  "$folder/cluster/down.sh"
fi
exit "$result"
