#!/usr/bin/env bash
# Checks the Helm chart: it accepts numeric names and empty values, it renders the sidecar's admission policy correctly, and its
# Prometheus alerts are valid and fire as the unit tests in tests/lint/alerts.yaml expect. Needs helm.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# Without a cluster, Helm 3 assumes a version of Kubernetes that the chart rejects.
helm() { command helm "$@" --kube-version 1.31.0; }
# Namespaces, releases and service accounts may have numeric names, which YAML parses as numbers unless they are quoted.
helm template 12 charts/annulus --namespace 34 --set monitoring.podMonitors=true,monitoring.alerts=true \
  --set-string 'watchNamespaces={56,78},serviceAccount.name=90' >"$work/numbers.yaml"
if grep -nE '(name|namespace|instance|serviceAccountName): [0-9]+$' "$work/numbers.yaml"; then exit 1; fi
# An empty chart value must omit its environment variable, so that the operator uses its default. The operator would fail to parse
# an empty variable as a number, and would not start.
printf '%s:\n' watchNamespaces watchNamespace resyncSeconds nodeTimeoutMs log crds sidecar monitoring rbac serviceAccount |
  helm template annulus charts/annulus --show-only templates/deployment.yaml --values - >"$work/empty.yaml"
if grep -nE 'RESYNC|TIMEOUT|LOG' "$work/empty.yaml"; then exit 1; fi
# Renders the admission policy that injects the sidecar.
policy() { helm template annulus charts/annulus --show-only templates/sidecar.yaml --api-versions admissionregistration.k8s.io/v1/MutatingAdmissionPolicy "$@"; }
# With only a CPU limit, the sidecar's CPU request defaults to that limit.
policy --set 'sidecar.resources.limits.cpu=1' >"$work/policy.yaml"
grep -qF 'requests: {"cpu": variables.cpu, }, limits: {"cpu":"1"}' "$work/policy.yaml"
grep -qF "sidecar-cpu'].orValue('1')" "$work/policy.yaml"
# The policy must spell out the fields that the API server would fill in. Otherwise Argo CD reports a permanent difference.
for default in 'matchPolicy: Equivalent' 'namespaceSelector: {}' 'scope: "\*"'; do grep -q "$default" "$work/policy.yaml"; done
# Without any settings, the sidecar gets the default resources.
policy >"$work/policy.yaml"
grep -qF 'requests: {"cpu": variables.cpu, "memory":"32Mi"}, limits: {"memory":"128Mi"}' "$work/policy.yaml"
grep -qF "sidecar-cpu'].orValue('10m')" "$work/policy.yaml"
# The value `registry` applies to every image: the operator, its test, the nodes and the sidecar.
helm template annulus charts/annulus --api-versions admissionregistration.k8s.io/v1/MutatingAdmissionPolicy \
  --set registry=example.com:5000/team/ >"$work/registry.yaml"
[[ $(grep -cE '"example.com:5000/team/annulus-(node|operator):' "$work/registry.yaml") == 4 ]]
if grep -n ghcr.io "$work/registry.yaml"; then exit 1; fi
# The operator may change PersistentVolumes only on request.
if grep -A1 -F '[persistentvolumes]' "$work/registry.yaml" | grep patch; then exit 1; fi
helm template annulus charts/annulus --set 'freeCheckVolumesIn={a,b}' >"$work/free.yaml"
[[ $(grep -A1 -F '[persistentvolumes]' "$work/free.yaml") == *patch* && $(<"$work/free.yaml") == *'value: "a,b"'* ]]
# Flux appends `+DIGEST` to the version of a chart from an OCI repository. Labels must stay valid with any version. The second is
# truncated just after a dot.
long=0.12.0-$(printf 'a%.0s' {1..47}).bbbbbbb.c
for version in 0.12.0+0123456789ab "$long"; do
  command helm package charts/annulus --version "$version" --app-version "$version" --destination "$work" >/dev/null
  helm template annulus "$work/annulus-$version.tgz" | grep -E '^ *(helm.sh/chart|app.kubernetes.io/version):' >"$work/labels"
  if grep -vE ': "?[[:alnum:]]([[:alnum:]_.-]{0,61}[[:alnum:]])?"?$' "$work/labels"; then exit 1; fi
done
unpacked=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/promtool
promtool=$(command -v promtool || echo "$unpacked/usr/bin/promtool")
if [[ ! -x $promtool ]]; then
  # Older distributions have it in the package of the server. Unpack the package, because installing it would start that server.
  ((EUID != 0)) || apt-get -qq update
  mkdir -p "$unpacked"
  (cd "$work" && chmod 755 . && { apt-get -qq download promtool 2>/dev/null || apt-get -qq download prometheus; } && dpkg -x ./*.deb "$unpacked")
fi
# Ignoring the removed value would widen the operator to all namespaces.
if helm template annulus charts/annulus --set watchNamespace=shop >/dev/null 2>&1; then
  echo 'the chart ignores watchNamespace' >&2
  exit 1
fi
# The spec of a PrometheusRule is a Prometheus rule file.
helm template annulus charts/annulus --show-only templates/alerts.yaml --set monitoring.alerts=true,monitoring.runbook=runbook |
  sed '1,/^spec:/d; s/^  //' >"$work/rules.yaml"
cp tests/lint/alerts.yaml "$work"
"$promtool" check rules "$work/rules.yaml"
"$promtool" test rules "$work/alerts.yaml"
