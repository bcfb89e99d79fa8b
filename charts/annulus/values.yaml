# The registry to which you have pushed the images, such as registry.example.com/team. It replaces everything before the last slash in
# both repositories below.
registry: ""

# The operator's image.
image:
  repository: ghcr.io/annulus-dev/annulus-operator
  tag: "0.12.0"
  pullPolicy: IfNotPresent

# The default node image, for KeyValueClusters that do not set spec.image.
nodeImage:
  repository: ghcr.io/annulus-dev/annulus-node
  tag: "0.12.0"

imagePullSecrets: []

# The user and group ID that the operator and nodes run as. With 0, the platform assigns one; this is automatic on OpenShift.
user: 65532

# Leader election keeps one operator active; additional replicas are standbys.
replicas: 1

# Namespaces to watch, such as [shop, search]. If empty, all are watched. Otherwise, the operator gets a Role in each
# instead of a ClusterRole.
watchNamespaces: []

# Install this version although some clusters are too old for a rolling upgrade. They keep serving with their old image, but are neither
# scaled nor repaired until you hibernate and resume them. See docs/upgrade.md.
allowOldClusters: false

# Storage classes with the reclaim policy Retain, such as [topolvm], in which the operator frees the temporary volumes of its checks.
# List only classes that give each claim storage of its own. The operator then gets the permission to patch all PersistentVolumes.
freeCheckVolumesIn: []

# Interval at which a cluster is reconciled even if nothing has changed, in seconds.
resyncSeconds: 30
# Timeout for the operator's requests to nodes, in milliseconds.
nodeTimeoutMs: 1500
# The log filter, such as info or debug, and the log format: text or json.
log:
  filter: info,kube_runtime=warn
  format: text

crds:
  # Install and upgrade the CRDs with the chart. Uninstalling the chart keeps the CRDs and all clusters.
  install: true

sidecar:
  # Inject a sidecar that serves the store on localhost into pods with the label annulus.dev/store. Needs Kubernetes 1.36, or the feature gate
  # MutatingAdmissionPolicy; otherwise no policy is installed. One release per Kubernetes cluster is enough.
  label: true
  # Resources of the sidecar. Default: requests of 10m and 32Mi, and a memory limit of 128Mi. In a namespace with a quota for limits.cpu,
  # also set a CPU limit: {requests: {cpu: 10m, memory: 32Mi}, limits: {cpu: 500m, memory: 128Mi}}
  resources: {}

# Needs the CRDs of the Prometheus operator (monitoring.coreos.com) in the cluster.
monitoring:
  # Scrape the operator and all nodes.
  podMonitors: false
  # Alerts, each with an entry in docs/troubleshooting.md.
  alerts: false
  # A ConfigMap with a dashboard, for Grafana's sidecar.
  dashboard: false
  interval: 30s
  # Labels that your Prometheus selects PodMonitors and PrometheusRules by.
  labels: {}
  # URL of your copy of docs/troubleshooting.md, such as https://git.example.com/annulus/docs/troubleshooting.md. Alerts link to its entries.
  runbook: ""

rbac:
  create: true
serviceAccount:
  create: true
  # If empty, it is named after the release.
  name: ""

resources:
  requests:
    cpu: 50m
    memory: 64Mi
  limits:
    memory: 256Mi

nodeSelector: {}
tolerations: []
affinity: {}
podAnnotations: {}
podLabels: {}
priorityClassName: ""
