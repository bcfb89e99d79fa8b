# shellcheck shell=bash
# The network namespace, which contains all of the cluster's addresses and has no route to the outside.

# The only interface besides lo is a bridge without ports, because some kernels lack dummy devices. kubelet and kube-proxy need a
# default route, so one points at the node itself, where packets for other destinations are dropped.
make_network() {
  ip netns add "$cluster"
  in_netns ip link set lo up
  in_netns ip link add eth0 type bridge
  in_netns ip addr add "$node_network.1/24" dev eth0
  in_netns ip link set eth0 up
  in_netns ip route add default via "$node_network.1" dev eth0
  in_netns sysctl -qw net.ipv4.ip_forward=1
  # DNS settings for commands run by in-cluster.sh. Pods get theirs from the kubelet.
  cat >"$run/resolv.conf" <<EOF
nameserver $node_network.1
search default.svc.cluster.local svc.cluster.local cluster.local
options ndots:5
EOF
}

add_node_address() { in_netns ip addr replace "$node_network.$1/24" dev eth0; }

# CNI keeps a record in /var/lib/cni until a pod is removed cleanly. Records are named NETWORK-POD-DEVICE, and the network is
# named after the cluster, so those left by a crash can be found.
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
