#!/usr/bin/env bash
# Stops the local Kubernetes cluster that up.sh started. Removes its processes, containers, mounts, network namespaces, cgroups and
# state directory, including all volumes. Binaries and images stay in the cache.
# Safe to run when nothing is running, or after a crash.
#
#   down.sh
set -euo pipefail
folder=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
for part in settings processes network nodes dismantle; do
  # shellcheck source=/dev/null
  source "$folder/parts/$part.sh"
done
(($# == 0)) || die "takes no arguments"
need_root
# Wait for any other up.sh or down.sh of this cluster.
take_lock
dismantle
say "cluster $cluster is down"
