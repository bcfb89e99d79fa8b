apiVersion: apps/v1
kind: StatefulSet
metadata:
  annotations:
    annulus.dev/replicas: "3"
    annulus.dev/requested-volume: "{\"size\":\"1Gi\"}"
  labels:
    annulus.dev/cluster: demo
    app.kubernetes.io/instance: demo
    app.kubernetes.io/managed-by: annulus-operator
    app.kubernetes.io/name: annulus
  name: demo
  namespace: default
  ownerReferences:
  - apiVersion: annulus.dev/v1alpha1
    controller: true
    kind: KeyValueCluster
    name: demo
    uid: 0b7b2b4e-6d3f-4f0a-9f57-0d8a5b0c1d2e
spec:
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  podManagementPolicy: Parallel
  replicas: 3
  selector:
    matchLabels:
      annulus.dev/cluster: demo
      app.kubernetes.io/instance: demo
      app.kubernetes.io/name: annulus
  serviceName: demo-nodes
  template:
    metadata:
      labels:
        annulus.dev/cluster: demo
        app.kubernetes.io/instance: demo
        app.kubernetes.io/managed-by: annulus-operator
        app.kubernetes.io/name: annulus
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - serve
        - --data-dir
        - /data
        - --cluster
        - 0b7b2b4e-6d3f-4f0a-9f57-0d8a5b0c1d2e
        - --name
        - $(POD_NAME)
        - --resp
        - "[::]:6379"
        - --grpc
        - "[::]:7379"
        - --peer
        - "[::]:7400"
        - --http
        - "[::]:9090"
        - --ring-file
        - /etc/annulus/ring/ring.json
        - --peer-tls
        - /etc/annulus/tls
        - --acl-file
        - /etc/annulus/users/users.acl
        command:
        - annulus-node
        env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              apiVersion: v1
              fieldPath: metadata.name
        - name: ANNULUS_STOP_DELAY_SECONDS
          value: "5"
        image: node:default
        livenessProbe:
          failureThreshold: 12
          httpGet:
            path: /healthz
            port: http
            scheme: HTTP
          periodSeconds: 10
          timeoutSeconds: 10
        name: node
        ports:
        - containerPort: 6379
          name: resp
          protocol: TCP
        - containerPort: 7379
          name: grpc
          protocol: TCP
        - containerPort: 7400
          name: peer
          protocol: TCP
        - containerPort: 9090
          name: http
          protocol: TCP
        readinessProbe:
          failureThreshold: 3
          httpGet:
            path: /readyz
            port: http
            scheme: HTTP
          periodSeconds: 3
          timeoutSeconds: 5
        resources:
          limits:
            memory: 1Gi
          requests:
            cpu: 100m
            memory: 1Gi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsNonRoot: true
          seccompProfile:
            type: RuntimeDefault
        startupProbe:
          failureThreshold: 604800
          httpGet:
            path: /healthz
            port: http
            scheme: HTTP
          periodSeconds: 1
          timeoutSeconds: 3
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts:
        - mountPath: /data
          name: data
        - mountPath: /etc/annulus/ring
          name: ring
          readOnly: true
        - mountPath: /etc/annulus/tls
          name: tls
          readOnly: true
        - mountPath: /etc/annulus/users
          name: users
          readOnly: true
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            annulus.dev/cluster: demo
            app.kubernetes.io/instance: demo
            app.kubernetes.io/name: annulus
        maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
      volumes:
      - configMap:
          name: demo-ring
          optional: true
        name: ring
      - name: tls
        secret:
          defaultMode: 288
          secretName: demo-peers
      - name: users
        secret:
          items:
          - key: acl
            path: users.acl
          secretName: demo-user
  updateStrategy:
    type: OnDelete
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      labels:
        annulus.dev/cluster: demo
        annulus.dev/cluster-uid: 0b7b2b4e-6d3f-4f0a-9f57-0d8a5b0c1d2e
        app.kubernetes.io/instance: demo
        app.kubernetes.io/name: annulus
      name: data
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 1Gi
