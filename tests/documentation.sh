#!/usr/bin/env bash
# Runs the commands in the documentation verbatim, page by page: the quick start on this machine, and the other pages on a real
# Kubernetes cluster with three hosts. The script supplies what the pages assume, such as an application or a host name.
#
#   documentation.sh [PAGE...]    pages in docs/, without .md (default: all)
set -euo pipefail
shopt -s expand_aliases
tests_dir=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/annulus/target}
cd "$tests_dir/.."

# Prints the commands in a page's console blocks, one per line.
commands_of() {
  awk '/^ *```/ { inside = /console/; next } inside' "docs/$1.md" | sed -E ':a; /\\$/ { N; s/\\\n *//; ta }; s/^ *\$ //'
}

# Prints the contents of a page's sh blocks, which are run as one script.
scripts_of() { awk '/^```/ { inside = /sh$/; next } inside' "docs/$1.md"; }

# Runs the commands of a page. Commands that would run until interrupted are stopped after a timeout.
run_page() {
  local command
  while read -r command <&3; do
    printf '%s: $ %s\n' "$1" "$command"
    case $command in
      *' &') eval "$command" && sleep 3 ;;
      # 124 is the exit code after a timeout.
      *--watch* | *port-forward*) eval "timeout --foreground 20 $command" || (($? == 124)) ;;
      # Skipped: quick_start has already run `make try`, and the images were built locally.
      'make try' | 'make push '*) continue ;;
      # Skipped: `demo` is not a standby. The end-to-end tests cover failover.
      */spec/restore/follow*) continue ;;
      *) eval "$command" ;;
    esac
  done 3< <(commands_of "$1" | sed "s/HOST/${HOST-}/g")
}

quick_start() {
  local log
  log=$(mktemp)
  make try >"$log" 2>&1 &
  trap 'kill "$try_pid" 2>/dev/null || true' EXIT
  local try_pid=$!
  # Wait until `make try` prints the URL of the web UI.
  until grep -q /ui "$log"; do
    kill -0 "$try_pid" || { cat "$log" && return 1; }
    sleep 1
  done
  run_page quick-start
  kill "$try_pid"
  wait "$try_pid" || true
  trap - EXIT
}

# Wraps helm, so that the pages' commands install the locally built images.
helm() {
  local images=()
  [[ $1 != install && $1 != upgrade ]] || images=(--wait --set registry=localhost --set image.tag=dev --set nodeImage.tag=dev)
  command helm "$@" "${images[@]}"
}

wait_until_ready() { kubectl wait kvc/demo --for=condition=Ready --timeout=5m; }

# Installs the operator as docs/install.md describes, and then runs the given pages. Must run in the Kubernetes cluster's network.
on_kubernetes() {
  local name
  export PATH=$CARGO_TARGET_DIR/debug:$PATH
  # Remove the files that the commands write.
  trap 'rm -f demo-report.txt alerts.yaml' EXIT
  command helm uninstall annulus --namespace annulus-system --wait
  kubectl delete kvc --all --wait=true
  kubectl delete pvc --all --wait=true
  run_page install
  kubectl create deployment my-application --image=localhost/shell:1 -- sleep infinity
  for name in shop search; do kubectl create namespace "$name"; done
  for name; do
    [[ $name == remove ]] || wait_until_ready
    case $name in
      disaster-recovery)
        kubectl apply -f - <<<'{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"},
          "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}'
        kubectl patch kvc/demo --type=merge -p '{"spec":{"backup":{"to":"pvc://backups/demo"}}}'
        kubectl annulus backup demo
        scripts_of "$name" | bash -euo pipefail
        ;;
      monitor) kubectl apply -f tests/cluster/manifests/monitoring-crds.yaml ;;
      replace-a-host)
        kubectl patch kvc/demo --type=merge -p '{"spec":{"replaceAfter":"10s"}}'
        HOST=$(kubectl get pod demo-2 -o jsonpath='{.spec.nodeName}')
        ;;
    esac
    run_page "$name"
  done
}

if [[ ${1-} == --inside ]]; then
  on_kubernetes "${@:2}"
  exit
fi
pages=("$@")
(($#)) || pages=(quick-start connect scale monitor troubleshooting upgrade disaster-recovery replace-a-host security teams remove)
kubernetes_pages=()
for name in "${pages[@]}"; do
  if [[ $name == quick-start ]]; then quick_start; else kubernetes_pages+=("$name"); fi
done
((${#kubernetes_pages[@]})) || exit 0
"$tests_dir/build.sh" build --bin annulus-node --bin annulus-operator --bin kubectl-annulus
# install.sh prints shell variables. One is IN, the prefix that runs a command in the Kubernetes cluster's network.
settings=$(NODES=3 "$tests_dir/install.sh")
eval "$settings"
$IN "$tests_dir/documentation.sh" --inside "${kubernetes_pages[@]}"
