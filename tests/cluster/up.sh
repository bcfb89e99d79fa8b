#!/usr/bin/env bash
# Starts a real Kubernetes on this machine. The control plane and the nodes are plain processes in an isolated network namespace.
# Needs root and Debian packages (see tools.sh), but no container engine or image registry.
#
#   up.sh [--nodes K]    K nodes in the zones a, b, c and so on (default: 1)
#
# Safe to run at any time: it keeps running components, adds missing nodes, restarts crashed nodes, and replaces a broken cluster.
# The settings are in parts/settings.sh. Access the cluster with in-cluster.sh, and stop it with down.sh.
set -euo pipefail
folder=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
for part in settings processes network certificates control-plane nodes services dismantle; do
  # shellcheck source=/dev/null
  source "$folder/parts/$part.sh"
done

main() {
  local nodes=1
  while (($#)); do
    case $1 in
      --nodes)
        (($# > 1)) || die "--nodes needs a number"
        nodes=$2 && shift 2
        ;;
      --nodes=*) nodes=${1#*=} && shift ;;
      *) die "unknown argument $1. Usage: up.sh [--nodes K]" ;;
    esac
  done
  [[ $nodes =~ ^[1-$nodes_max]$ ]] || die "--nodes takes a number from 1 to $nodes_max"
  need_root
  "$folder/tools.sh"
  "$checkout/images/build.sh" pause
  take_lock
  if ! control_plane_alive; then
    fresh_control_plane
  fi
  bring_up "$nodes"
  say "cluster $cluster is ready: $(made_nodes | wc -l) nodes; use it with $folder/in-cluster.sh COMMAND"
}

fresh_control_plane() {
  [[ ! -e $run && ! -e $netns ]] || {
    say "removing what is left of an earlier cluster $cluster"
    dismantle
  }
  mkdir -p "$run"/{pki,pids,log,etcd,volume-plugins}
  make_network
  make_certificates
  say "starting etcd, API server, controller manager, scheduler"
  # The first node's containerd does not need the API server, so start both in parallel.
  start_containerd 1
  start_control_plane
}

bring_up() {
  local number
  for ((number = 1; number <= $1; number++)); do start_containerd "$number"; done
  for ((number = 1; number <= $1; number++)); do start_kubelet "$number"; done
  start_services
  say "waiting for nodes, DNS and volumes"
  for ((number = 1; number <= $1; number++)); do
    await "kubelet-node-$number" 240 ready node_ready "$number"
  done
  await coredns 120 ready dns_ready
  await kube-controller-manager 120 "creating service accounts" accounts_ready
  await volumes 30 running alive volumes
}

main "$@"
