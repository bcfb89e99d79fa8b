#!/usr/bin/env bash
# Runs end-to-end tests on a real Kubernetes, and operator tests that need only its API server.
#
#   run.sh FILTER...    the tests whose names, with their modules, contain a FILTER
#
# NODES is the number of hosts, each in its own zone (default: 3). KEEP=1 leaves the cluster up.
#
# install.sh starts the cluster, installs the operator, and prints two variables that this script uses. IN is a command prefix,
# possibly empty, that runs a command in the cluster's network. ANNULUS_TARGET is "local" if cluster/up.sh started the cluster.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/annulus/target}
(($#)) || { echo "usage: run.sh FILTER..." >&2 && exit 2; }
cargo_test=(cargo test --workspace --locked --offline)
installed=(--namespace annulus-system -l app.kubernetes.io/name=annulus-operator)
result=0

# list TARGET FILTER...: prints the names of the matching tests of a Cargo test target.
list() { "${cargo_test[@]}" --quiet --test "$1" -- --ignored --list "${@:2}" | sed -n 's/: test$//p'; }

# run TARGET NAMES: runs tests sequentially, because two cores can sustain only one cluster under load.
run() {
  # shellcheck disable=SC2086 # one word for each test
  $IN "${cargo_test[@]}" --test "$1" -- --ignored --nocapture --test-threads=1 --exact $2 || result=$?
}

# These tests run their own operators, to crash them or to feed them generated specs. The installed operator would interfere, so it is
# stopped meanwhile.
run_operator_tests() {
  replicas=$($IN kubectl get deployment "${installed[@]}" -o 'jsonpath={.items[0].spec.replicas}')
  trap 'scale_operator "$replicas"' EXIT
  scale_operator 0
  $IN kubectl wait pod "${installed[@]}" --for=delete --timeout=60s
  run operator "$operator_tests"
  trap - EXIT
  scale_operator "$replicas"
  $IN kubectl rollout status deployment "${installed[@]}" --timeout=180s
}

scale_operator() { $IN kubectl scale deployment "${installed[@]}" --replicas="$1"; }

# Build and download outside the cluster's network, which cannot reach a package registry.
tests/cluster/build.sh test --no-run --test e2e --test operator
tests/cluster/build.sh build --bin kubectl-annulus
e2e_tests=$(list e2e "$@")
# These tests start from an earlier release, which install.sh installs only if RELEASED names it.
[[ -n ${RELEASED-} ]] || e2e_tests=$(sed '/^upgrade::/d' <<<"$e2e_tests")
operator_tests=$(list operator "$@" | sed -n '/^api_server::/p')
for filter; do
  [[ "$e2e_tests $operator_tests" == *"$filter"* ]] || { echo "no end-to-end test matches $filter" >&2 && exit 2; }
done
# The S3 server.
[[ $e2e_tests != *archive::* ]] || PATH=$PATH:$(tests/setup/conda.sh seaweedfs 4.18)
[[ $e2e_tests != *from_redis::* ]] || tests/setup/packages.sh redis-server=redis-server
images/build.sh shell

cluster_variables=$(NODES=${NODES:-3} tests/cluster/install.sh)
eval "$cluster_variables"
[[ $e2e_tests != *autoscaling::* || $ANNULUS_TARGET != local ]] || tests/cluster/metrics.sh
$IN helm test annulus --namespace annulus-system
[[ -z $operator_tests ]] || run_operator_tests
[[ -z $e2e_tests ]] || run e2e "$e2e_tests"
if [[ -z ${KEEP-} && $ANNULUS_TARGET == local ]]; then
  tests/cluster/down.sh
fi
exit "$result"
