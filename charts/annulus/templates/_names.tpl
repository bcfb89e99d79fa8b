{{- define "annulus.name" -}}
{{- if contains "annulus" .Release.Name -}}
{{- printf "%s-operator" .Release.Name | trunc 50 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-annulus-operator" .Release.Name | trunc 50 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{- define "annulus.serviceAccount" -}}
{{- if dig "create" true (default dict .Values.serviceAccount) -}}
{{- default (include "annulus.name" .) (.Values.serviceAccount).name -}}
{{- else -}}
{{- default "default" (.Values.serviceAccount).name -}}
{{- end -}}
{{- end -}}

{{- /* The quoted reference of an image. Takes a list: the value `registry`, and the image's values. */ -}}
{{- define "annulus.image" -}}
{{- $image := last . }}
{{- $repository := $image.repository }}
{{- with first . }}
{{- $repository = printf "%s/%s" (trimSuffix "/" .) (base $repository) }}
{{- end }}
{{- printf "%s:%s" $repository $image.tag | quote }}
{{- end -}}

{{- define "annulus.selector" -}}
app.kubernetes.io/name: annulus-operator
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- /* A version as a quoted label value. A version may be too long, or contain "+": Flux appends +DIGEST to that of a chart. */ -}}
{{- define "annulus.versionLabel" -}}
{{- . | replace "+" "_" | trunc 63 | trimAll "-_." | quote -}}
{{- end -}}

{{- define "annulus.labels" -}}
{{ include "annulus.selector" . }}
app.kubernetes.io/version: {{ include "annulus.versionLabel" .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ include "annulus.versionLabel" (printf "%s-%s" .Chart.Name .Chart.Version) }}
{{- end -}}

{{- /* The namespaces to watch, as JSON. An empty list means all, so the removed value `watchNamespace` must not be ignored. */ -}}
{{- define "annulus.namespaces" -}}
{{- with .Values.watchNamespace }}
{{- fail (printf "the value watchNamespace was removed; add %s to watchNamespaces, and set watchNamespace=null" .) }}
{{- end }}
{{- default list .Values.watchNamespaces | toJson -}}
{{- end -}}

{{- define "annulus.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
runAsNonRoot: true
capabilities:
  drop: [ALL]
seccompProfile:
  type: RuntimeDefault
{{- end -}}

{{- /* The user and group of operator and nodes; 0: Kubernetes chooses. OpenShift has a range of users for each namespace. */ -}}
{{- define "annulus.user" -}}
{{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" -}}
0
{{- else if hasKey .Values "user" -}}
{{ int64 .Values.user }}
{{- else -}}
65532
{{- end -}}
{{- end -}}

{{- define "annulus.podSecurity" -}}
runAsNonRoot: true
{{- with include "annulus.user" . | int64 }}
runAsUser: {{ . }}
runAsGroup: {{ . }}
{{- end }}
seccompProfile:
  type: RuntimeDefault
{{- end -}}

{{- /* Amounts of resources as texts, in JSON: YAML has some as numbers. */ -}}
{{- define "annulus.amounts" -}}
{{- $amounts := dict }}
{{- range $name, $amount := . }}
{{- $_ := set $amounts $name (toString $amount) }}
{{- end }}
{{- toJson $amounts }}
{{- end }}

{{- /* The newest version of the API server's resources for admission policies that change objects; empty: it has none. */ -}}
{{- define "annulus.admission" -}}
{{- $newest := "" }}
{{- range list "v1beta1" "v1" }}
{{- $version := printf "admissionregistration.k8s.io/%s" . }}
{{- if $.Capabilities.APIVersions.Has (printf "%s/MutatingAdmissionPolicy" $version) }}
{{- $newest = $version }}
{{- end }}
{{- end }}
{{- $newest }}
{{- end }}
