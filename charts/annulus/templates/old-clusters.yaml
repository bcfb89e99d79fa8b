{{- /*
Refuses to install an operator that would hold a running cluster: see ReleaseTooOld in docs/troubleshooting.md. This template renders
nothing. Tools that only render the chart, such as Argo CD, skip the check.
*/ -}}
{{- $previous := "0.11.0" }}
{{- $level := 6 }}
{{- $supported := list $previous .Chart.AppVersion }}
{{- if and (not .Values.allowOldClusters) (.Capabilities.APIVersions.Has "annulus.dev/v1alpha1/KeyValueCluster") }}
{{- $old := list }}
{{- range $namespace := include "annulus.namespaces" . | fromJsonArray | default (list "") }}
{{- range (lookup "annulus.dev/v1alpha1" "KeyValueCluster" $namespace "").items }}
{{- $status := default dict .status }}
{{- /* Operators before 0.6.0 report no versions. */}}
{{- $versions := list }}
{{- range default (list (dict "version" (default "unknown" $status.operatorVersion))) $status.nodeVersions }}
{{- $versions = splitList " " .version | first | append $versions | uniq }}
{{- end }}
{{- $isTooOld := ne (int $status.dataLevel) $level }}
{{- range $versions }}
{{- $isTooOld = or $isTooOld (not (has . $supported)) }}
{{- end }}
{{- if and $isTooOld $status.ring (ne (default "" $status.phase) "Hibernated") }}
{{- $old = printf "%s/%s (version %s, data level %v)" .metadata.namespace .metadata.name (join " and " $versions) (default "unknown" $status.dataLevel) | append $old }}
{{- end }}
{{- end }}
{{- end }}
{{- with $old }}
{{- fail (printf "nothing was changed, because these clusters are too old for a rolling upgrade: %s. To upgrade without downtime, first install version %s, and set their spec.dataLevel to %d. To upgrade with downtime, add --set allowOldClusters=true, and then hibernate and resume each of them" (join ", " .) $previous $level) }}
{{- end }}
{{- end }}
