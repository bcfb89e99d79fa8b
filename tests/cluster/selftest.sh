#!/usr/bin/env bash
# Checks that the local Kubernetes has the features that the tests need: restricted pods with volumes, DNS, Services, exec, logs,
# graceful termination, scaling, reclaimed and retained volumes, CEL admission, node loss and network isolation. Also checks that
# down.sh leaves nothing behind.
#
#   selftest.sh    takes about two minutes; uses a separate cluster, named selftest
set -euo pipefail
folder=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
export ANNULUS_CLUSTER_NAME=selftest
unset ANNULUS_RUN_DIR
# Defines $checkout (the repository), and the cluster's run directory ($run), network namespace ($netns) and cgroup ($cgroup).
# shellcheck source=parts/settings.sh
source "$folder/parts/settings.sh"
# Defines the functions that the checks below call, and k, which runs kubectl in the namespace selftest.
# shellcheck source=parts/checks.sh
source "$folder/parts/checks.sh"
need_root
work=$(mktemp -d)
passed=0
failed=0

# check DESCRIPTION COMMAND...: runs a check, and reports its result and duration. Continues after a failure.
check() {
  local description=$1 started=$EPOCHREALTIME code
  shift
  # Do not run the subshell in an `if` or before `||`, because bash would then ignore its `set -e`.
  set +e
  (
    set -e
    "$@"
  ) >"$work/output" 2>&1
  code=$?
  set -e
  local elapsed_ms=$(((${EPOCHREALTIME/[.,]/} - ${started/[.,]/}) / 1000))
  if ((code == 0)); then
    passed=$((passed + 1))
    printf 'ok    %6d ms  %s\n' "$elapsed_ms" "$description"
  else
    failed=$((failed + 1))
    printf 'FAIL  %6d ms  %s\n' "$elapsed_ms" "$description"
    tail -n 30 "$work/output" | sed 's/^/  | /'
  fi
}

# Prints a snapshot of everything that a cluster can leave on a host. Files in directories that all clusters share are included
# only if no other cluster is running, because it could create or remove such files.
leftovers() {
  {
    set +e
    awk '{print "mount", $2}' /proc/self/mounts | grep " $run"
    find /sys/fs/cgroup -maxdepth 2 -name "$cgroup"
    find /var/lib/cni -name "$cgroup-*"
    pgrep --full --list-full "$run/"
    find "$run" "$netns" -maxdepth 0
    $is_only_cluster && find /var/lib/kubelet /var/run/netns /var/lib/cni /var/log/containers \
      /var/log/pods /run/containerd/s -mindepth 1 -not -type d
    true
  } 2>/dev/null | sort
}

# The test pods run the image named shell, which contains BusyBox.
"$checkout/images/build.sh" shell
up() { "$folder/up.sh" --nodes "$1"; }
down() { "$folder/down.sh"; }
nothing_left() { diff "$work/before" <(leftovers); }

down >/dev/null 2>&1 || true
is_only_cluster=true
! compgen -G '/var/run/netns/cni-*' >/dev/null || is_only_cluster=false
leftovers >"$work/before"
trap 'down >/dev/null 2>&1 || true; rm -rf "$work"' EXIT

check 'no existing cluster is used unless CONTEXT names it' needs_context_for_existing
check 'a cluster of one node starts' up 1
check 'a second up.sh changes nothing' up 1
check 'two more nodes join' up 3
check 'an image loads on all nodes' "$checkout/images/load.sh" shell
check 'three restricted pods with volumes are created' k apply --server-side -f "$folder/manifests/selftest.yaml"
check 'the pods become ready' three_ready
check 'each zone has one pod' spread_over_zones
check 'the pods resolve each other by name' peers_resolve
check 'a Service reaches every pod, including the caller' service_reaches_all
check 'exec; volumes belong to fsGroup' volume_is_theirs
check 'logs' logs_tell
check 'port-forward' port_forwards
check 'deleted pod ends gracefully, keeps its volume' graceful_end
check 'killed container restarts' crash_restarts
check 'disruption budget blocks an eviction' budget_blocks_eviction
check 'unrestricted pod is refused' unrestricted_is_refused
check 'CEL rule of a CRD refuses' cel_refuses
check 'pods cannot reach outside networks' no_way_out
check 'crashed node comes back' node_comes_back
check 'scale down' scale_down
check 'deleting a claim deletes its volume' claim_is_reclaimed
check 'retained volume stays' claim_is_retained
check 'the cluster stops' down
check 'nothing is left' nothing_left
check 'the cluster starts again' up 3
check 'the cluster stops right after starting' down
check 'nothing is left again' nothing_left

echo "$passed passed, $failed failed"
((failed == 0))
