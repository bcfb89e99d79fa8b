#!/usr/bin/env bash
# Runs the commands in the documentation verbatim, page by page: the quick start on this machine, and the others on a real
# Kubernetes with three hosts. Placeholders, such as an application or a host name, are filled in.
#
#   documentation.sh [PAGE...]    pages in docs/, without .md (default: all)
set -euo pipefail
shopt -s expand_aliases
folder=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/annulus/target}
cd "$folder/.."

# Prints the commands in a page's console blocks, one per line.
commands_of() {
  awk '/^ *```/ { inside = /console/; next } inside' "docs/$1.md" | sed -E ':a; /\\$/ { N; s/\\\n *//; ta }; s/^ *\$ //'
}

# Prints a page's scripts, which are run as a whole.
scripts_of() { awk '/^```/ { inside = /sh$/; next } inside' "docs/$1.md"; }

# Runs the commands of a page. Commands that would run until interrupted are stopped after a timeout.
page() {
  local command
  while read -r command <&3; do
    printf '%s: $ %s\n' "$1" "$command"
    case $command in
      *' &') eval "$command" && sleep 3 ;;
      *--watch* | *port-forward*) eval "timeout --foreground 20 $command" || (($? == 124)) ;;
      # The ring is already running, and the images were built locally.
      'make try' | 'make release' | 'skopeo copy '*) continue ;;
      *) eval "$command" ;;
    esac
  done 3< <(commands_of "$1" | sed "s/HOST/${HOST-}/g")
}

quick_start() {
  local log
  log=$(mktemp)
  make try >"$log" 2>&1 &
  trap 'kill "$try" 2>/dev/null || true' EXIT
  local try=$!
  until grep -q /ui "$log"; do
    kill -0 "$try" || { cat "$log" && return 1; }
    sleep 1
  done
  page quick-start
  kill "$try"
  wait "$try" || true
  trap - EXIT
}

# The rest runs in the Kubernetes cluster's network. Helm installs the locally built images.
helm() {
  local images=()
  [[ $1 != install && $1 != upgrade ]] || images=(--wait --set image.repository=localhost/annulus-operator --set image.tag=dev
    --set nodeImage.repository=localhost/annulus-node --set nodeImage.tag=dev)
  command helm "$@" "${images[@]}"
}

settled() { kubectl wait kvc/demo --for=condition=Ready --timeout=5m; }

on_kubernetes() {
  local name
  export PATH=$CARGO_TARGET_DIR/debug:$PATH
  # Remove the files that the commands write.
  trap 'rm -f demo-report.txt alerts.yaml' EXIT
  command helm uninstall annulus --namespace annulus-system --wait
  kubectl delete kvc --all --wait=true
  kubectl delete pvc --all --wait=true
  page install
  kubectl create deployment my-application --image=localhost/shell:1 -- sleep infinity
  for name in shop search; do kubectl create namespace "$name"; done
  for name; do
    [[ $name == remove ]] || settled
    case $name in
      disaster-recovery)
        kubectl apply -f - <<<'{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"},
          "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}'
        kubectl patch kvc/demo --type=merge -p '{"spec":{"backup":{"to":"pvc://backups/demo"}}}'
        scripts_of "$name" | bash -euo pipefail
        ;;
      monitor) kubectl apply -f tests/cluster/manifests/monitoring-crds.yaml ;;
      replace-a-host)
        kubectl patch kvc/demo --type=merge -p '{"spec":{"replaceAfter":"10s"}}'
        HOST=$(kubectl get pod demo-2 -o jsonpath='{.spec.nodeName}')
        ;;
    esac
    page "$name"
  done
}

if [[ ${1-} == --inside ]]; then
  on_kubernetes "${@:2}"
  exit
fi
pages=("$@")
(($#)) || pages=(quick-start connect scale monitor troubleshooting upgrade disaster-recovery replace-a-host security teams remove)
rest=()
for name in "${pages[@]}"; do
  if [[ $name == quick-start ]]; then quick_start; else rest+=("$name"); fi
done
((${#rest[@]})) || exit 0
"$folder/build.sh" build --bin annulus-node --bin annulus-operator --bin kubectl-annulus
settings=$(NODES=3 "$folder/install.sh")
eval "$settings"
$IN "$folder/documentation.sh" --inside "${rest[@]}"
