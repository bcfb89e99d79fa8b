{{- if dig "create" true (default dict .Values.rbac) }}
{{- /* Everywhere, or in each namespace that is watched. */ -}}
{{- $namespaces := include "annulus.namespaces" . | fromJsonArray }}
{{- $scope := ternary "Role" "ClusterRole" (gt (len $namespaces) 0) }}
{{- range $namespace := default (list "") $namespaces }}
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $scope }}
metadata:
  name: {{ include "annulus.name" $ }}
  {{- with $namespace }}
  namespace: {{ . | quote }}
  {{- end }}
  labels:
    {{- include "annulus.labels" $ | nindent 4 }}
rules:
  - apiGroups: [annulus.dev]
    resources: [keyvalueclusters]
    verbs: [get, list, watch]
  - apiGroups: [annulus.dev]
    resources: [keyvalueusers]
    verbs: [list, watch]
  - apiGroups: [annulus.dev]
    resources: [keyvalueclusters/status, keyvalueusers/status]
    verbs: [patch]
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, watch, create, patch]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get, list, watch, create, patch]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [get, create, patch, delete]
  # The DNS names of removed nodes.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [get, create, patch, delete]
  # The ring: created, and replaced by compare-and-swap.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [get, list, watch, create, update]
  # The cluster's keys, made and renewed, and those of its users.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, create, update]
  # The operator deletes none of these. It changes their ownerReferences, for which the admission plugin
  # OwnerReferencesPermissionEnforcement (on by default in OpenShift) requires delete: volume claims become owners of the
  # user's Secret, and orphaned objects are adopted.
  - apiGroups: [""]
    resources: [secrets, configmaps, services]
    verbs: [delete]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [delete]
  # The certificate that clients are shown, where the spec names an issuer.
  - apiGroups: [cert-manager.io]
    resources: [certificates]
    verbs: [get, create, patch, delete]
  # Restarted one at a time, and given their labels back.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch, patch, delete]
  # Made larger, or deleted after a proven scale in or with the cluster where the spec asks for it.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, patch, delete]
  # Backups and restores, where the spec asks for them, and the check before a volume is replaced.
  - apiGroups: [batch]
    resources: [cronjobs]
    verbs: [get, create, patch, delete]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [list, create, delete]
  # The default requests of Jobs satisfy them.
  - apiGroups: [""]
    resources: [limitranges]
    verbs: [list]
  # Written; and read for what keeps a pod from starting.
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [list, create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $scope }}Binding
metadata:
  name: {{ include "annulus.name" $ }}
  {{- with $namespace }}
  namespace: {{ . | quote }}
  {{- end }}
  labels:
    {{- include "annulus.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $scope }}
  name: {{ include "annulus.name" $ }}
subjects:
  - kind: ServiceAccount
    name: {{ include "annulus.serviceAccount" $ | quote }}
    namespace: {{ $.Release.Namespace | quote }}
---
{{- end }}
# Zones are labels of Nodes; a volume is out of reach for good when no Node is left that it can be used on. Neither
# Nodes nor PersistentVolumes belong to a namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "annulus.name" . }}-zones
  labels:
    {{- include "annulus.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list]
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list]
  {{- if .Values.freeCheckVolumesIn }}
  # The temporary volume of the check before a replacement gets the reclaim policy Delete.
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [patch]
  {{- end }}
  # Whether volumes can grow to spec.storage.maxSize, and how their replacements are provisioned.
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses]
    verbs: [get, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "annulus.name" . }}-zones
  labels:
    {{- include "annulus.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "annulus.name" . }}-zones
subjects:
  - kind: ServiceAccount
    name: {{ include "annulus.serviceAccount" . | quote }}
    namespace: {{ .Release.Namespace | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "annulus.name" . }}-lease
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "annulus.labels" . | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ include "annulus.name" . }}]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "annulus.name" . }}-lease
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "annulus.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "annulus.name" . }}-lease
subjects:
  - kind: ServiceAccount
    name: {{ include "annulus.serviceAccount" . | quote }}
    namespace: {{ .Release.Namespace | quote }}
---
# Lets those who may edit a namespace run clusters in it and make users, and those who may view it see them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "annulus.name" . }}-edit
  labels:
    {{- include "annulus.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
  - apiGroups: [annulus.dev]
    resources: [keyvalueclusters, keyvalueclusters/scale, keyvalueusers]
    verbs: [get, list, watch, create, update, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "annulus.name" . }}-view
  labels:
    {{- include "annulus.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
  - apiGroups: [annulus.dev]
    resources: [keyvalueclusters, keyvalueclusters/status, keyvalueclusters/scale, keyvalueusers, keyvalueusers/status]
    verbs: [get, list, watch]
{{- end }}
