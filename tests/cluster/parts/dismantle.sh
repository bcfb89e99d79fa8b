# shellcheck shell=bash
# Tears down the local Kubernetes test cluster, whatever its state, and leaves nothing behind. up.sh and down.sh source this file with
# its siblings, which define the other functions. $run is the cluster's run directory, and made_nodes prints its nodes' numbers.

# First stops the components that start processes, so that no new processes appear. Then kills everything else in the cluster's cgroup,
# because no state needs to be preserved. `stop SIGNAL NAME...` signals components by name; `volumes` is the volume provisioner.
kill_processes() {
  local number kubelets=()
  for number in $(made_nodes); do kubelets+=("kubelet-node-$number"); done
  stop TERM volumes coredns kube-proxy "${kubelets[@]}"
  stop KILL kube-scheduler kube-controller-manager kube-apiserver etcd
  kill_cgroup
  for number in $(made_nodes); do remove_shim_sockets "$number"; done
}

unmount_all() {
  local point
  # Unmount the deepest mount points first. /proc/self/mounts escapes spaces, but $run contains none, so the prefix matches.
  awk -v prefix="$run/" 'index($2, prefix) == 1 {print $2}' /proc/self/mounts | sort -r |
    while read -r point; do umount --lazy "$point"; done
}

# The kubelet creates symlinks to all pods' logs in /var/log/containers, regardless of its configured log directory.
remove_log_links() {
  local link
  for link in /var/log/containers/*; do
    [[ -L $link && $(readlink "$link") == "$run"/* ]] && rm -f "$link"
  done
  return 0
}

# The kubelet's device plugin socket has a fixed path. The socket is left over from this cluster, unless the host's own
# kubelet is listening on it.
remove_device_socket() {
  local directory=/var/lib/kubelet/device-plugins
  [[ -d $directory ]] && ! grep -q "$directory/kubelet.sock" /proc/net/unix || return 0
  rm -f "$directory/kubelet.sock"
  rmdir --ignore-fail-on-non-empty "$directory" "${directory%/*}"
}

dismantle() {
  [[ $run == /*/* && $run != *[[:space:]]* ]] || die "refuses to remove ANNULUS_RUN_DIR=$run"
  kill_processes
  remove_pod_networks
  remove_network
  unmount_all
  # Stop if anything is still mounted: `rm -rf` below would cross the mount point and delete other data.
  ! awk '{print $2}' /proc/self/mounts | grep -q "^$run/" || die "mounts remain below $run"
  remove_log_links
  remove_device_socket
  remove_cgroup
  rm -rf "$run"
}
