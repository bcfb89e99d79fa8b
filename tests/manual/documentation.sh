#!/usr/bin/env bash
# Runs the commands in the documentation verbatim, page by page, on a real Kubernetes cluster.
# The script supplies what the pages assume, such as an application or a host name.
#
#   documentation.sh [PAGE...]    pages in docs/, without .md (default: see `pages`)
#
# KEEP=1 leaves the cluster up. try-check.sh and dockerfile.sh cover the parts of quick-start that need no Kubernetes.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/annulus/target}
export PATH=$CARGO_TARGET_DIR/debug:$PATH
source tests/manual/samples.sh
# The directory for the files that the commands write. `on_kubernetes` replaces it with one of its own.
scratch=${TMPDIR:-/tmp}

# Prints the contents of a page's sh blocks, which are run as one script.
scripts_of() { blocks_in sh <"docs/$1.md"; }

# Fills in the host name and the time to restore, and makes the commands write their files to $scratch.
adapt_commands() {
  sed -E -e "s/HOST/${HOST-}/g" -e "s/--until [0-9][^ ]*/--until ${UNTIL-}/" \
    -e "s|/tmp/|$scratch/|g" -e "s| > ([a-z.-]+)\$| > $scratch/\1|"
}

# run_page PAGE [LINES]: runs the commands of a page. Commands that would run until interrupted are stopped after a timeout.
run_page() {
  local command
  while read -r command <&3; do
    printf '%s: $ %s\n' "$1" "$command"
    case $command in
      'annulus-node dev '*' &') start_ring "$command" ;;
      *' &') eval "$command" && sleep 3 ;;
      # 124 is the exit code after a timeout.
      *--watch* | *port-forward*) eval "timeout --foreground 20 $command" || (($? == 124)) ;;
      # Skipped: the images were built locally.
      'docker build '*) continue ;;
      # This script takes the place of the interactive shell.
      *'in-cluster.sh bash') "${command% bash}" tests/manual/documentation.sh --quick-start-shell ;;
      # redis-cli exits with 0 even after an error reply.
      *'redis-cli '*'set greeting hello') eval "$command" | diff - <(echo OK) ;;
      *'redis-cli '*'get greeting') eval "$command" | diff - <(echo hello) ;;
      # Skipped: `demo` is not a standby. The end-to-end tests cover failover.
      */spec/restore/follow*) continue ;;
      # Confirms the plan.
      'kubectl annulus restore '*) eval "$command" <<<y ;;
      *) eval "$command" ;;
    esac
  done 3< <(tests/manual/commands-of.sh "$@" | adapt_commands)
}

# await COMMAND...: repeats a command until it succeeds.
await() {
  local deadline=$((SECONDS + 300))
  until "$@"; do
    ((SECONDS < deadline)) || { echo "timed out: $*" >&2 && return 1; }
    sleep 1
  done
}

# start_ring COMMAND: runs a command that starts a local ring in the background, and waits for the ring. The first ring gets a key.
start_ring() {
  local log
  log=$(mktemp -p "$scratch")
  eval "${1%&} >$log &"
  await grep -qx ready "$log"
  [[ $1 == *--resp-port* ]] || redis-cli -p 7001 set greeting hello | diff - <(echo OK)
}

# Sends a command to database 8 of the cluster `demo`.
database_8() { redis-cli --no-auth-warning -u "$(kubectl annulus url demo)" -n 8 "$@"; }

# archive_to_volume SETTINGS: makes `demo` back up to a volume. SETTINGS is the value of `continuous`.
archive_to_volume() {
  kubectl apply -f - <<<'{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}'
  kubectl patch kvc/demo --type=merge -p '{"spec":{"backup":{"to":"pvc://backups/demo","continuous":'"$1"'}}}'
}

# Succeeds if the list of backups contains a text.
lists() { kubectl annulus backups demo >"$scratch/listing" && grep -qF -- "$1" "$scratch/listing"; }

# Makes the mistake that docs/backup.md undoes, and runs that page.
backup_page() {
  database_8 set cart apple | diff - <(echo OK)
  archive_to_volume '{"keepDays": 7}'
  await lists 'restorable from'
  database_8 flushdb | diff - <(echo OK)
  await lists 'undone by --until'
  UNTIL=$(sed -n 's/.*undone by --until \([^ ]*\) --database 8.*/\1/p' "$scratch/listing") run_page backup
  database_8 get cart | diff - <(echo apple)
  redis-cli -p 7101 get greeting | diff - <(echo hello)
  # The local rings.
  kill %?/one %?/two
}

quick_start_on_kubernetes() {
  # The README must show the manifest that its commands apply.
  blocks_in yaml <README.md | grep -v '^#' | diff - <(grep -v '^#' examples/cluster.yaml)
  if tests/cluster/target.sh --is-local; then
    run_page quick-start '/^### Without Docker/,$'
    make down
  else
    echo 'quick-start: needs ANNULUS_TARGET=local' >&2
    return 1
  fi
}

# Runs the steps that the quick start has in the cluster's shell. They are the same with kind.
quick_start_shell() {
  # This page sets the images itself.
  unset -f helm
  remove_annulus
  run_page quick-start '/^### Install the operator/,/^### Clean up/'
  # The scale-out must have added capacity.
  kubectl wait kvc/demo --for=condition=Balanced --timeout=1m
  kubectl get pods --selector app.kubernetes.io/instance=demo -o jsonpath='{.items[*].spec.nodeName}' | xargs -n 1 | sort -u | wc -l | diff - <(echo 5)
}

# Removes the operator, and the clusters and volumes of earlier tests.
remove_annulus() {
  command helm uninstall annulus --namespace annulus-system --wait --ignore-not-found
  [[ -z $(kubectl get crd keyvalueclusters.annulus.dev --ignore-not-found) ]] || kubectl delete kvc --all --wait=true
  kubectl delete pvc --all --wait=true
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
  # Stop the commands in the background, which would keep a pipe for the output open. Remove the files that the commands write.
  scratch=$(mktemp -d)
  trap 'jobs -pr | xargs -r kill; wait; rm -rf "$scratch"' EXIT
  remove_annulus
  run_page install
  kubectl create deployment my-application --image=localhost/shell:1 -- sleep infinity
  for name in shop search; do kubectl create namespace "$name"; done
  for name; do
    [[ $name == remove ]] || wait_until_ready
    case $name in
      backup)
        backup_page
        continue
        ;;
      disaster-recovery)
        archive_to_volume null
        kubectl annulus backup demo
        scripts_of "$name" | bash -euo pipefail
        ;;
      monitor)
        kubectl apply -f tests/cluster/manifests/monitoring-crds.yaml
        prints_as_shown "$(console_of docs/monitor.md '^## The ring page')"
        ;;
      replace-a-host)
        kubectl patch kvc/demo --type=merge -p '{"spec":{"replaceAfter":"10s"}}'
        HOST=$(kubectl get pod demo-2 -o jsonpath='{.spec.nodeName}')
        ;;
    esac
    run_page "$name"
  done
}

case ${1-} in
  --inside) on_kubernetes "${@:2}"; exit ;;
  --quick-start-shell) quick_start_shell; exit ;;
esac
pages=("$@")
# `monitor` comes before `scale`, because its samples show a new cluster of three nodes.
(($#)) || pages=(quick-start monitor connect scale troubleshooting upgrade backup disaster-recovery replace-a-host security teams remove)
tests/setup/packages.sh redis-cli=redis-tools jq=jq
tests/cluster/build.sh build --bin annulus-node --bin annulus-operator --bin kubectl-annulus
# The pages expect a new cluster.
if tests/cluster/target.sh --is-local; then
  tests/cluster/down.sh
  [[ -n ${KEEP-} ]] || trap tests/cluster/down.sh EXIT
fi
kubernetes_pages=()
for name in "${pages[@]}"; do
  case $name in
    quick-start) quick_start_on_kubernetes ;;
    *) kubernetes_pages+=("$name") ;;
  esac
done
((${#kubernetes_pages[@]})) || exit 0
# install.sh prints shell variables. One is IN, the prefix that runs a command in the Kubernetes cluster's network.
settings=$(NODES=3 tests/cluster/install.sh)
eval "$settings"
$IN tests/manual/documentation.sh --inside "${kubernetes_pages[@]}"
