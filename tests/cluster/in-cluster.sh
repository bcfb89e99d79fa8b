#!/usr/bin/env bash
# Runs a command in the network namespace of the local Kubernetes test cluster, which up.sh starts. The cluster's API server, pods
# and Services are reachable only from that namespace. The command gets an administrator's KUBECONFIG, has this cluster's kubectl
# and helm first in PATH, and resolves names like a pod in the Kubernetes namespace "default".
#
#   in-cluster.sh COMMAND [ARGUMENT...]     e.g. in-cluster.sh kubectl get pods -A
#
# The script execs the command, so signals and the exit code pass through.
set -euo pipefail
# settings.sh defines $cluster (the cluster's name), $run (its state directory), $netns (the path of its network namespace),
# $bin (the directory of the Kubernetes binaries) and $checkout (the repository root).
# shellcheck source=parts/settings.sh
source "$(cd "${BASH_SOURCE[0]%/*}" && pwd)/parts/settings.sh"
(($#)) || die "needs a command. Usage: in-cluster.sh COMMAND [ARGUMENT...]"
need_root
[[ -e $netns && -e $run/admin.conf ]] || die "cluster $cluster is not up; start it with $checkout/tests/cluster/up.sh"
export KUBECONFIG=$run/admin.conf PATH=$bin:$PATH GOGC=$go_heap_growth_percent
[[ -z ${HELM-} ]] || PATH=$("$checkout/tests/setup/conda.sh" kubernetes-helm "$HELM"):$PATH
export ANNULUS_CLUSTER_NAME=$cluster ANNULUS_RUN_DIR=$run
# The PID of a process in the caller's Linux namespaces. The command can return to them with nsenter, for example to run node.sh.
export ANNULUS_OUTSIDE_PID=$PPID
unset http_proxy https_proxy HTTP_PROXY HTTPS_PROXY all_proxy ALL_PROXY
# Use a separate mount namespace with the cluster's resolv.conf. "slave" propagates the host's unmounts, so that this namespace
# does not keep any pod's volume mounted.
# shellcheck disable=SC2016 # the inner shell expands these
exec nsenter --net="$netns" -- unshare --mount --propagation slave -- \
  bash -c 'mount --bind "$0" /etc/resolv.conf && exec "$@"' "$run/resolv.conf" "$@"
