# A cluster that is backed up every night, and the Secret with the credentials for the bucket.
apiVersion: annulus.dev/v1alpha1
kind: KeyValueCluster
metadata:
  name: demo
spec:
  replicas: 3
  storage:
    size: 1Gi
  backup:
    to: s3://backups/demo # or gs://, az://, or pvc://CLAIM/PREFIX
    secretName: backups
    schedule: "0 3 * * *" # in UTC
    keep: 14
  # To restore a backup into a new cluster of any size:
  # restore: {from: s3://backups/demo/latest, secretName: backups}
---
apiVersion: v1
kind: Secret
metadata:
  name: backups
stringData:
  AWS_ACCESS_KEY_ID: change-me
  AWS_SECRET_ACCESS_KEY: change-me
  AWS_REGION: eu-central-1
  # For S3-compatible storage other than Amazon's:
  # AWS_ENDPOINT: https://s3.example.com
