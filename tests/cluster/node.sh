#!/usr/bin/env bash
# Crashes or restarts a Kubernetes node of the local test cluster, which up.sh creates.
#
#   node.sh crash NODE    power loss: kubelet, containerd and all containers of the
#                         node are killed; its volumes remain
#   node.sh erase NODE    the volumes of a crashed node are destroyed
#   node.sh start NODE    the node comes back, with its volumes and its pods
#
# NODE is node-1, node-2, and so on. The control plane and DNS run outside the nodes, so any node can be crashed. As in a real
# cluster, Kubernetes notices the crash within a minute.
set -euo pipefail
folder=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
# These files define the functions used below, $cluster (the cluster's name) and $run (its state directory).
for part in settings processes network certificates control-plane nodes; do
  # shellcheck source=/dev/null
  source "$folder/parts/$part.sh"
done
[[ $# == 2 && $2 =~ ^node-([1-9])$ ]] || die "usage: node.sh crash|erase|start node-K"
number=${BASH_REMATCH[1]}
need_root
take_lock
[[ -d $run/node-$number ]] || die "cluster $cluster has no node-$number"
case $1 in
  crash)
    crash_node "$number"
    say "node-$number is gone"
    ;;
  erase)
    # The provisioner may be deleting the same files.
    rm -rf "$run/node-$number/volumes/"*
    ;;
  start)
    start_containerd "$number"
    start_kubelet "$number"
    # Wait up to 90 seconds for node_ready to succeed. Fail early if the kubelet exits.
    await "kubelet-node-$number" 90 ready node_ready "$number"
    say "node-$number is back"
    ;;
  *) die "usage: node.sh crash|erase|start node-K" ;;
esac
