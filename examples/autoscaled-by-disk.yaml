# Three to nine nodes, depending on the amount of data. Prometheus must scrape the nodes, and an adapter such as prometheus-adapter must
# expose annulus_stored_bytes as a custom metric of their pods.
#   kubectl apply -f examples/autoscaled-by-disk.yaml
apiVersion: annulus.dev/v1alpha1
kind: KeyValueCluster
metadata:
  name: autoscaled-by-disk
spec:
  storage:
    size: 20Gi
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: autoscaled-by-disk
spec:
  scaleTargetRef:
    apiVersion: annulus.dev/v1alpha1
    kind: KeyValueCluster
    name: autoscaled-by-disk
  minReplicas: 3
  maxReplicas: 9
  metrics:
    - type: Pods
      pods:
        metric:
          name: annulus_stored_bytes
        # 60% of a volume.
        target:
          type: AverageValue
          averageValue: 12Gi
  # Each change moves data, and old nodes delete their copies only afterwards, so the autoscaler acts slowly.
  behavior:
    scaleUp:
      stabilizationWindowSeconds: 300
      policies:
        - type: Pods
          value: 1
          periodSeconds: 1800
    scaleDown:
      stabilizationWindowSeconds: 3600
      policies:
        - type: Pods
          value: 1
          periodSeconds: 1800
