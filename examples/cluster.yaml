# Three nodes, with each key stored on all three. A write is acknowledged when two of them have it on disk.
#   kubectl apply -f examples/cluster.yaml
#   kubectl wait kvc/demo --for=condition=Available --timeout=5m
#   kubectl scale kvc/demo --replicas=5
# Applications read their connection details from the Secret demo-user: REDIS_URL, or host, port, user and password.
apiVersion: annulus.dev/v1alpha1
kind: KeyValueCluster
metadata:
  name: demo
spec:
  replicas: 3
  replicationFactor: 3
  storage:
    size: 1Gi
