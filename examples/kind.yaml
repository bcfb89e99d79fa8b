# A kind cluster with five hosts, so that each node of the quick start gets its own.
#   kind create cluster --name annulus --config examples/kind.yaml
apiVersion: kind.x-k8s.io/v1alpha4
kind: Cluster
nodes:
  - role: control-plane
  - role: worker
  - role: worker
  - role: worker
  - role: worker
  - role: worker
