podManagementPolicy: Parallel
selector:
  matchLabels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/name: outrigger
    outrigger/cluster: shop
serviceName: shop-peers
volumeClaimTemplates:
- metadata:
    annotations:
      backup: daily
    name: outrigger-data
  spec:
    accessModes:
    - ReadWriteOncePod
    resources:
      requests:
        storage: 50Gi
    storageClassName: fast
