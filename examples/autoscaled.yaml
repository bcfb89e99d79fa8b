# Three to nine nodes, depending on the load. The autoscaler needs the Kubernetes metrics server.
#   kubectl apply -f examples/autoscaled.yaml
# spec.replicas is omitted: a new cluster starts with three nodes, and reapplying this does not override the autoscaler.
apiVersion: annulus.dev/v1alpha1
kind: KeyValueCluster
metadata:
  name: autoscaled
spec:
  storage:
    size: 20Gi
  resources:
    # Utilization is measured against this request, so it must match the CPU that a node actually gets.
    requests:
      cpu: "2"
      memory: 2Gi
    limits:
      memory: 2Gi
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: autoscaled
spec:
  scaleTargetRef:
    apiVersion: annulus.dev/v1alpha1
    kind: KeyValueCluster
    name: autoscaled
  minReplicas: 3
  maxReplicas: 9
  metrics:
    - type: Resource
      resource:
        name: cpu
        target:
          type: Utilization
          averageUtilization: 70
  # Each change moves data, so the autoscaler acts slowly.
  behavior:
    scaleUp:
      stabilizationWindowSeconds: 300
      policies:
        - type: Pods
          value: 2
          periodSeconds: 1800
    scaleDown:
      stabilizationWindowSeconds: 3600
      policies:
        - type: Pods
          value: 1
          periodSeconds: 1800
