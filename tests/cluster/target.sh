#!/usr/bin/env bash
# Selects the Kubernetes cluster for the demo and the end-to-end tests, and prints shell variables for it:
#
#   eval "$(tests/cluster/target.sh)"
#   $IN kubectl get nodes
#
#   target.sh                   only selects the cluster
#   target.sh --up [--nodes K]  also starts it, unless it is an existing context
#   target.sh --is-local        prints nothing, and succeeds if it is the cluster of up.sh
#
# ANNULUS_TARGET (context, kind or local) selects the cluster. If it is not set, the first matching rule applies:
#   CONTEXT=NAME                   that context's cluster                    ANNULUS_TARGET=context
#   Docker and kind are available  a kind cluster named annulus              ANNULUS_TARGET=kind
#   otherwise                      the cluster that up.sh runs on this host  ANNULUS_TARGET=local
# KUBECONFIG selects no cluster: it is only used to look up CONTEXT. The tests replace and delete resources, so an existing cluster
# is never used unless CONTEXT names it.
#
# Prints ANNULUS_TARGET, KUBECONFIG, KIND_CLUSTER (kind only) and IN. IN is the prefix for commands that access the cluster, and
# is empty if no prefix is needed.
set -euo pipefail
folder=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
# Defines die, say, $cache, and the local cluster's name ($cluster), run directory ($run) and binary directory ($bin).
# shellcheck source=parts/settings.sh
source "$folder/parts/settings.sh"
kind_cluster=${KIND_CLUSTER:-annulus}

main() {
  local up=false nodes=1 target
  while (($#)); do
    case $1 in
      --is-local) [[ $(select_target) == local ]]; exit ;;
      --up) up=true && shift ;;
      --nodes)
        (($# > 1)) || die "--nodes needs a number"
        nodes=$2 && shift 2
        ;;
      *) die "unknown argument $1. Usage: target.sh [--is-local | --up [--nodes K]]" ;;
    esac
  done
  target=$(select_target)
  [[ $target != context || -n ${CONTEXT-} ]] || die "ANNULUS_TARGET=context needs CONTEXT=NAME"
  case $target in
    context | kind | local) "target_$target" "$up" "$nodes" ;;
    *) die "ANNULUS_TARGET=$target must be context, kind or local" ;;
  esac
}

select_target() {
  if [[ -n ${ANNULUS_TARGET-} ]]; then
    echo "$ANNULUS_TARGET"
  elif [[ -n ${CONTEXT-} ]]; then
    echo context
  elif command -v kind >/dev/null && timeout 10 docker info >/dev/null 2>&1; then
    echo kind
  else
    echo local
  fi
}

# Writes a kubeconfig that contains only $CONTEXT, so that no program can select another context.
target_context() {
  local up=$1 file=$cache/context.conf
  mkdir -p "$cache"
  # KUBECONFIG may point to this same file.
  (umask 077 && host_kubectl config view --raw --flatten --minify --context="$CONTEXT" >"$file.new") ||
    die "there is no context $CONTEXT"
  mv "$file.new" "$file"
  if [[ $up == true ]]; then
    say "using the existing cluster of context $CONTEXT"
    KUBECONFIG=$file host_kubectl version >/dev/null || die "the cluster of context $CONTEXT is not responding"
  fi
  print_exports ANNULUS_TARGET=context "KUBECONFIG=$file" IN=
}

target_kind() {
  local up=$1 nodes=$2 file=$cache/kind-$kind_cluster.conf
  mkdir -p "$cache"
  [[ $up == false ]] || say "using the kind cluster $kind_cluster"
  if [[ $up == true ]] && ! kind get clusters 2>/dev/null | grep -qx "$kind_cluster"; then
    kind_config "$nodes" | kind create cluster --name "$kind_cluster" --config=- --wait 120s >&2
  fi
  [[ $up == false ]] || (umask 077 && kind get kubeconfig --name "$kind_cluster" >"$file")
  print_exports ANNULUS_TARGET=kind "KUBECONFIG=$file" "KIND_CLUSTER=$kind_cluster" IN=
}

# Prints the kind configuration for $1 nodes. A single node is also the control plane. Otherwise, the nodes are workers in the zones
# a, b, c and so on, as with up.sh, and the control plane is an additional node.
kind_config() {
  local number zones=abcdefghi
  printf 'kind: Cluster\napiVersion: kind.x-k8s.io/v1alpha4\nnodes:\n- role: control-plane\n'
  (($1 > 1)) || return 0
  for ((number = 0; number < $1; number++)); do
    printf -- '- role: worker\n  labels: {topology.kubernetes.io/zone: %s}\n' "${zones:number:1}"
  done
}

target_local() {
  local up=$1 nodes=$2
  if [[ $up == true ]]; then
    say "using the local cluster $cluster"
    "$folder/up.sh" --nodes "$nodes" >&2
  fi
  print_exports ANNULUS_TARGET=local "KUBECONFIG=$run/admin.conf" "IN=$folder/in-cluster.sh"
}

# Bypasses the kubectl function of settings.sh, which always accesses the local cluster.
host_kubectl() { PATH=$PATH:$bin command kubectl "$@"; }

print_exports() {
  local assignment
  for assignment; do
    printf 'export %s=%q\n' "${assignment%%=*}" "${assignment#*=}"
  done
}

main "$@"
