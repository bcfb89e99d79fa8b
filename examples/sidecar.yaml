# An application that reaches the cluster demo on localhost:6379, without a password or a certificate. The label adds the sidecar.
#   kubectl apply -f examples/sidecar.yaml
#   kubectl wait pod/client --for=condition=Ready --timeout=5m
#   kubectl exec client -c application -- redis-cli set greeting hello
# Before Kubernetes 1.36, see "The sidecar" in docs/connect.md.
apiVersion: v1
kind: Pod
metadata:
  name: client
  labels:
    annulus.dev/store: demo
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: application
      image: docker.io/library/redis:8
      command: [sleep, infinity]
