apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "annulus.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "annulus.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels:
      {{- include "annulus.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "annulus.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "annulus.serviceAccount" . | quote }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      securityContext:
        {{- include "annulus.podSecurity" . | nindent 8 }}
      terminationGracePeriodSeconds: 20
      containers:
        - name: operator
          image: {{ include "annulus.image" (list .Values.registry .Values.image) }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [annulus-operator]
          args: [run]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: ANNULUS_WATCH_NAMESPACES
              value: {{ include "annulus.namespaces" . | fromJsonArray | join "," | quote }}
            - name: ANNULUS_NODE_IMAGE
              value: {{ include "annulus.image" (list .Values.registry .Values.nodeImage) }}
            - name: ANNULUS_NODE_USER
              value: {{ include "annulus.user" . | quote }}
            - name: ANNULUS_LEASE_NAMESPACE
              value: {{ .Release.Namespace | quote }}
            - name: ANNULUS_LEASE_NAME
              value: {{ include "annulus.name" . }}
            - name: ANNULUS_HTTP
              value: "[::]:8080"
            {{- with .Values.freeCheckVolumesIn }}
            - name: ANNULUS_FREE_CHECK_VOLUMES_IN
              value: {{ join "," . | quote }}
            {{- end }}
            {{- /* The operator has a default for each. */}}
            {{- range $name, $value := dict "ANNULUS_RESYNC_SECONDS" .Values.resyncSeconds "ANNULUS_NODE_TIMEOUT_MS" .Values.nodeTimeoutMs "ANNULUS_LOG_FORMAT" (.Values.log).format "RUST_LOG" (.Values.log).filter }}
            {{- with $value }}
            - name: {{ $name }}
              value: {{ . | quote }}
            {{- end }}
            {{- end }}
          ports:
            - name: http
              containerPort: 8080
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- include "annulus.containerSecurity" . | nindent 12 }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
