# A user of the cluster demo, with access to the keys and channels that start with "shop:".
#   kubectl apply -f examples/user.yaml
#   kubectl wait kvuser/shop --for=condition=Ready --timeout=5m
# Applications read their connection details from the Secret shop-kvuser: REDIS_URL, or host, port, user and password, and ca.crt for TLS.
apiVersion: annulus.dev/v1alpha1
kind: KeyValueUser
metadata:
  name: shop
spec:
  cluster:
    name: demo
  rules: "~shop:* &shop:* +@all -@dangerous"
