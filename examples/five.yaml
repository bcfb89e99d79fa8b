# Five nodes, with each key stored on all five; reads and writes need three of them.
apiVersion: annulus.dev/v1alpha1
kind: KeyValueCluster
metadata:
  name: five
spec:
  replicas: 5
  replicationFactor: 5
  consistency:
    read: 3
    write: 3
  storage:
    size: 1Gi
