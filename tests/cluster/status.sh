#!/usr/bin/env bash
# Shows the processes, nodes, pods and images of the local Kubernetes cluster that up.sh starts. Exits with 0 if all processes are
# running and the API server responds, and with a non-zero status otherwise.
#
#   status.sh
set -euo pipefail
script_dir=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
# These files define the helper functions, $cluster (the name of the cluster) and $run (the directory with its state).
for part in settings processes nodes control-plane; do
  # shellcheck source=/dev/null
  source "$script_dir/parts/$part.sh"
done
need_root

show_processes() {
  local pid_file name pid memory any_ended=0
  printf '%-28s %8s %8s  %s\n' PROCESS PID MEMORY LOG
  for pid_file in "$run"/pids/*; do
    name=${pid_file##*/}
    read -r pid _ <"$pid_file"
    if alive "$name"; then
      memory=$(awk '/^VmRSS/ {printf "%d MiB", $2 / 1024}' "/proc/$pid/status")
    else
      memory=ended any_ended=1
    fi
    printf '%-28s %8s %8s  %s\n' "$name" "$pid" "$memory" "$run/log/$name.log"
  done
  return $any_ended
}

show_images() {
  local number
  # made_nodes prints the number of each existing node.
  for number in $(made_nodes); do
    printf '\nimages of node-%s:\n' "$number"
    ctr --address "$run/node-$number/containerd.sock" --namespace k8s.io images list -q | grep -v '^sha256:' | sed 's/^/  /'
  done
}

[[ -d $run/pids ]] || {
  echo "cluster $cluster is not up"
  exit 1
}
exit_code=0
show_processes || exit_code=1
if api_ready >/dev/null 2>&1; then
  echo
  kubectl get nodes --label-columns=topology.kubernetes.io/zone
  echo
  kubectl get pods --all-namespaces -o wide
  show_images || exit_code=1
else
  echo "the API server is not responding"
  exit_code=1
fi
exit $exit_code
