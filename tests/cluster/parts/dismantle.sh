# shellcheck shell=bash
# Tears down a cluster in any state, and leaves nothing behind.

# First kill the processes that start others, so that no new ones appear. Then kill all the rest at once, because no state needs
# to be preserved.
end_processes() {
  local number kubelets=()
  for number in $(made_nodes); do kubelets+=("kubelet-node-$number"); done
  stop TERM volumes coredns kube-proxy "${kubelets[@]}"
  stop KILL kube-scheduler kube-controller-manager kube-apiserver etcd
  kill_cgroup
  for number in $(made_nodes); do remove_shim_sockets "$number"; done
}

unmount_all() {
  local point
  # Deepest first. Mount points escape spaces as \040; the run directory has none.
  awk -v prefix="$run/" 'index($2, prefix) == 1 {print $2}' /proc/self/mounts | sort -r |
    while read -r point; do umount --lazy "$point"; done
}

# The kubelet creates symlinks to all pods' logs here, regardless of its configured log directory.
remove_log_links() {
  local link
  for link in /var/log/containers/*; do
    [[ -L $link && $(readlink "$link") == "$run"/* ]] && rm -f "$link"
  done
  return 0
}

# The kubelet's device plugin socket has a fixed path. Unless a kubelet of the host listens there, the files are left over from
# this cluster.
remove_device_socket() {
  local folder=/var/lib/kubelet/device-plugins
  [[ -d $folder ]] && ! grep -q "$folder/kubelet.sock" /proc/net/unix || return 0
  rm -f "$folder/kubelet.sock"
  rmdir --ignore-fail-on-non-empty "$folder" "${folder%/*}"
}

dismantle() {
  [[ $run == /*/* && $run != *[[:space:]]* ]] || die "refuses to remove ANNULUS_RUN_DIR=$run"
  end_processes
  remove_pod_networks
  remove_network
  unmount_all
  # Removing directories must never cross a mount point and delete other data.
  ! awk '{print $2}' /proc/self/mounts | grep -q "^$run/" || die "mounts remain below $run"
  remove_log_links
  remove_device_socket
  remove_cgroup
  rm -rf "$run"
}
