#!/usr/bin/env bash
# Selects the Kubernetes cluster for the demo and the end-to-end tests, and prints shell variables for it:
#
#   eval "$(tests/cluster/target.sh)"
#   $IN kubectl get nodes
#
#   target.sh                   only selects the cluster
#   target.sh --up [--nodes K]  also starts it, unless it is an existing context
#
# The first matching rule applies:
#   CONTEXT=NAME                   that context's cluster         ANNULUS_TARGET=context
#   Docker and kind are available  a kind cluster named annulus   ANNULUS_TARGET=kind
#   otherwise                      the cluster of up.sh           ANNULUS_TARGET=local
# ANNULUS_TARGET=kind or ANNULUS_TARGET=local also selects a cluster. KUBECONFIG only sets where the context is looked up. The
# tests replace and delete resources, so an existing cluster is never used unless it is named.
#
# Prints ANNULUS_TARGET, KUBECONFIG, KIND_CLUSTER (kind only) and IN. IN is the prefix for commands that access the cluster, and
# is empty if none is needed.
set -euo pipefail
folder=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
# shellcheck source=parts/settings.sh
source "$folder/parts/settings.sh"
kind_cluster=${KIND_CLUSTER:-annulus}

main() {
  local up=false nodes=1 target
  while (($#)); do
    case $1 in
      --up) up=true && shift ;;
      --nodes)
        (($# > 1)) || die "--nodes needs a number"
        nodes=$2 && shift 2
        ;;
      *) die "unknown argument $1. Usage: target.sh [--up [--nodes K]]" ;;
    esac
  done
  target=$(decide)
  [[ $target != context || -n ${CONTEXT-} ]] || die "ANNULUS_TARGET=context needs CONTEXT=NAME"
  case $target in
    context | kind | local) "target_$target" "$up" "$nodes" ;;
    *) die "ANNULUS_TARGET=$target must be context, kind or local" ;;
  esac
}

decide() {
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

# Write a kubeconfig with only that context, so that no program can select another.
target_context() {
  local file=$cache/context.conf
  mkdir -p "$cache"
  # KUBECONFIG may point to this same file.
  (umask 077 && kubectl_of_host config view --raw --flatten --minify --context="$CONTEXT" >"$file.new") ||
    die "there is no context $CONTEXT"
  mv "$file.new" "$file"
  if [[ $1 == true ]]; then
    say "using the existing cluster of context $CONTEXT"
    KUBECONFIG=$file kubectl_of_host version >/dev/null || die "the cluster of context $CONTEXT is not responding"
  fi
  print ANNULUS_TARGET=context "KUBECONFIG=$file" IN=
}

target_kind() {
  local file=$cache/kind-$kind_cluster.conf
  mkdir -p "$cache"
  [[ $1 == false ]] || say "using the kind cluster $kind_cluster"
  if [[ $1 == true ]] && ! kind get clusters 2>/dev/null | grep -qx "$kind_cluster"; then
    kind_nodes "$2" | kind create cluster --name "$kind_cluster" --config=- --wait 120s >&2
  fi
  [[ $1 == false ]] || (umask 077 && kind get kubeconfig --name "$kind_cluster" >"$file")
  print ANNULUS_TARGET=kind "KUBECONFIG=$file" "KIND_CLUSTER=$kind_cluster" IN=
}

# One node, or a control plane and K workers in the zones a, b, c and so on, as with up.sh.
kind_nodes() {
  local number zones=abcdefghi
  printf 'kind: Cluster\napiVersion: kind.x-k8s.io/v1alpha4\nnodes:\n- role: control-plane\n'
  (($1 > 1)) || return 0
  for ((number = 0; number < $1; number++)); do
    printf -- '- role: worker\n  labels: {topology.kubernetes.io/zone: %s}\n' "${zones:number:1}"
  done
}

target_local() {
  if [[ $1 == true ]]; then
    say "using the local cluster $cluster"
    "$folder/up.sh" --nodes "$2" >&2
  fi
  print ANNULUS_TARGET=local "KUBECONFIG=$run/admin.conf" "IN=$folder/in-cluster.sh"
}

kubectl_of_host() { PATH=$PATH:$bin command kubectl "$@"; }

print() {
  local assignment
  for assignment; do
    printf 'export %s=%q\n' "${assignment%%=*}" "${assignment#*=}"
  done
}

main "$@"
