# shellcheck shell=bash disable=SC2034
# The paths and addresses of the local Kubernetes cluster, and a few shared functions. Sourced by all cluster scripts.
#
# Settings from the environment:
#   ANNULUS_CLUSTER_NAME  default annulus; clusters with different names can run side by side
#   ANNULUS_RUN_DIR       default /var/lib/annulus-cluster/NAME; must be on a real file
#                         system (it backs the containers' overlays) and is removed by down.sh
#   XDG_CACHE_HOME        default ~/.cache; binaries and images are cached in its annulus/ directory
#   KUBERNETES            the version of a new cluster; default 1.34.4
#   HELM                  the version of Helm, from conda-forge; default: the one that tools.sh builds

# The version that tools.sh builds.
kubernetes_version=1.34.4
server_version=${KUBERNETES:-$kubernetes_version}
IFS=. read -r _ server_minor _ <<<"$server_version"

cluster=${ANNULUS_CLUSTER_NAME:-annulus}
run=${ANNULUS_RUN_DIR:-/var/lib/annulus-cluster/$cluster}
cache=${XDG_CACHE_HOME:-$HOME/.cache}/annulus
bin=$cache/kubernetes-$kubernetes_version
servers=$cache/kubernetes-$server_version
images=$cache/images
checkout=$(cd "${BASH_SOURCE[0]%/*}/../../.." && pwd)

netns=/var/run/netns/$cluster
cgroup=annulus-cluster-$cluster
lock=/run/lock/annulus-cluster-$cluster

# These addresses exist only inside the network namespace, so they cannot conflict with the host's.
# Kubernetes node number K has the address $node_network.K and the pod subnet $pod_network.K.0/24.
node_network=192.168.77
pod_network=10.244
service_network=10.96.0.0/16
api_service_ip=10.96.0.1
dns_service_ip=10.96.0.10
api_url=https://$node_network.1:6443
nodes_max=9

# The cgroup CPU shares of a Kubernetes node's pods: the value that a kubelet sets on a host with two CPUs.
pods_shares=2048
# The control plane normally has its own hosts. Here it shares the CPUs with the pods, at a lower priority.
control_plane_shares=256
# GOGC for the cluster's programs and kubectl. Go's default of 100 saves memory, but CPU time is scarcer here.
go_heap_growth_percent=400

[[ $cluster =~ ^[a-z]([a-z0-9-]{0,20}[a-z0-9])?$ ]] || {
  echo "ANNULUS_CLUSTER_NAME=$cluster: use up to 22 lower-case letters, digits and dashes" >&2
  exit 2
}

started_at=$EPOCHREALTIME

# Prints a progress line, with the seconds since the script started.
say() {
  local now=$EPOCHREALTIME
  # Without its decimal separator, $EPOCHREALTIME is in microseconds.
  local tenths=$(((${now/[.,]/} - ${started_at/[.,]/}) / 100000))
  printf '%5d.%ds  %s\n' $((tenths / 10)) $((tenths % 10)) "$*" >&2
}

die() {
  printf '%s: %s\n' "${0##*/}" "$*" >&2
  exit 1
}

need_root() {
  ((EUID == 0)) || die "needs root: it creates a network namespace, mounts and cgroups (try sudo)"
}

# Allows only one up.sh or down.sh per cluster at a time. The lock is released when the process exits.
take_lock() {
  mkdir -p "${lock%/*}"
  exec 9>"$lock"
  flock -n 9 || {
    say "waiting for another up.sh or down.sh of cluster $cluster"
    flock 9
  }
}

in_netns() { nsenter --net="$netns" -- "$@"; }

kubectl() { in_netns "$bin/kubectl" --kubeconfig="$run/admin.conf" "$@"; }
