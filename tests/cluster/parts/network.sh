# shellcheck shell=bash
# Creates and removes the network namespace of the test Kubernetes cluster. The namespace contains all of the cluster's addresses,
# and has no route to the outside.
#
# From settings.sh: $cluster is the name of the cluster and of the namespace, $netns is the namespace's path, $run is the cluster's
# state directory, and $node_network is the first three octets of the node addresses. in_netns runs a command in the namespace.

# The only interface besides lo is a bridge without ports, because some kernels lack dummy devices. kubelet and kube-proxy need a
# default route. It points at the namespace's own address, so packets for outside destinations are dropped.
make_network() {
  ip netns add "$cluster"
  in_netns ip link set lo up
  in_netns ip link add eth0 type bridge
  in_netns ip addr add "$node_network.1/24" dev eth0
  in_netns ip link set eth0 up
  in_netns ip route add default via "$node_network.1" dev eth0
  in_netns sysctl -qw net.ipv4.ip_forward=1
  # DNS settings for commands that in-cluster.sh runs in the namespace. Pods get their DNS settings from the kubelet.
  cat >"$run/resolv.conf" <<EOF
nameserver $node_network.1
search default.svc.cluster.local svc.cluster.local cluster.local
options ndots:5
EOF
}

# Adds the address of the node with the number $1.
add_node_address() { in_netns ip addr replace "$node_network.$1/24" dev eth0; }

# Removes the network namespaces and CNI records that pods left behind in a crash. CNI keeps a record in /var/lib/cni until a pod is
# removed cleanly. Records are named NETWORK-POD-DEVICE, and this cluster's NETWORK names start with its cgroup name, $cgroup.
remove_pod_networks() {
  local record pod pod_netns
  for record in /var/lib/cni/results/"$cgroup"-*; do
    [[ -e $record ]] || continue
    pod=${record%-*}
    pod=${pod##*-}
    pod_netns=$(grep -o '/netns/cni-[0-9a-f-]*' "$record" | head -n 1) || true
    [[ ! -e /var/run$pod_netns || -z $pod_netns ]] || ip netns delete "${pod_netns#/netns/}"
    rm -f "$record" /var/lib/cni/results/cni-loopback-"$pod"-lo
  done
}

remove_network() {
  [[ -e $netns ]] || return 0
  local pids
  pids=$(ip netns pids "$cluster" 2>/dev/null | tr '\n' ' ')
  [[ -z $pids ]] || say "processes started by in-cluster.sh are still running, and were not stopped: $pids"
  ip netns delete "$cluster"
}
