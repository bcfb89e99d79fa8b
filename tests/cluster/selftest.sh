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
# shellcheck source=parts/settings.sh
source "$folder/parts/settings.sh"
# shellcheck source=parts/checks.sh
source "$folder/parts/checks.sh"
need_root
work=$(mktemp -d)
passed=0
failed=0

# check WHAT COMMAND...: runs a check, and reports its result and duration. Continues after a failure.
check() {
  local what=$1 begun=$EPOCHREALTIME code
  shift
  # Do not run this as a condition, because bash would then ignore failures inside it.
  set +e
  (
    set -e
    "$@"
  ) >"$work/output" 2>&1
  code=$?
  set -e
  local took=$(((${EPOCHREALTIME/[.,]/} - ${begun/[.,]/}) / 1000))
  if ((code == 0)); then
    passed=$((passed + 1))
    printf 'ok    %6d ms  %s\n' "$took" "$what"
  else
    failed=$((failed + 1))
    printf 'FAIL  %6d ms  %s\n' "$took" "$what"
    tail -n 30 "$work/output" | sed 's/^/  | /'
  fi
}

# Prints a snapshot of everything that a cluster can leave on a host. Items without an identifiable owner are included only while
# no other cluster could be creating or removing them.
traces() {
  {
    set +e
    awk '{print "mount", $2}' /proc/self/mounts | grep " $run"
    find /sys/fs/cgroup -maxdepth 2 -name "$cgroup"
    find /var/lib/cni -name "$cgroup-*"
    pgrep --full --list-full "$run/"
    find "$run" "$netns" -maxdepth 0
    $alone && find /var/lib/kubelet /var/run/netns /var/lib/cni /var/log/containers /var/log/pods /run/containerd/s \
      -mindepth 1 -not -type d
    true
  } 2>/dev/null | sort
}

"$checkout/images/build.sh" shell
up() { "$folder/up.sh" --nodes "$1"; }
down() { "$folder/down.sh"; }
nothing_left() { diff "$work/before" <(traces); }

down >/dev/null 2>&1 || true
alone=true
! compgen -G '/var/run/netns/cni-*' >/dev/null || alone=false
traces >"$work/before"
trap 'down >/dev/null 2>&1 || true; rm -rf "$work"' EXIT

check 'no existing cluster is used unless CONTEXT names it' needs_context_for_existing
check 'one node up' up 1
check 'up again changes nothing' up 1
check 'two more nodes' up 3
check 'an image for all of them' "$checkout/images/load.sh" shell
check 'three restricted pods with volumes made' k apply --server-side -f "$folder/manifests/selftest.yaml"
check 'and ready' three_ready
check 'one in each zone' spread_over_zones
check 'they find each other by name' peers_resolve
check 'a Service reaches each, itself included' service_reaches_all
check 'exec; volumes belong to fsGroup' volume_is_theirs
check 'logs' logs_tell
check 'port-forward' port_forwards
check 'deleted pod ends gracefully, keeps its volume' graceful_end
check 'killed container restarts' crash_restarts
check 'disruption budget blocks an eviction' budget_blocks_eviction
check 'unrestricted pod is refused' unrestricted_is_refused
check 'CEL rule of a CRD refuses' cel_refuses
check 'no way out' no_way_out
check 'crashed node comes back' node_comes_back
check 'scale down' scale_down
check 'deleted claim takes its volume along' claim_is_reclaimed
check 'retained volume stays' claim_is_retained
check 'down' down
check 'nothing is left' nothing_left
check 'up once more' up 3
check 'down while it works' down
check 'nothing is left again' nothing_left

echo "$passed passed, $failed failed"
((failed == 0))
