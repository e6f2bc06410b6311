apiVersion: v2
name: shop
description: A chart of one's own that adds the sidecar to a Job and a DaemonSet
version: 0.1.0
dependencies:
  - name: outrigger
    version: 0.6.0
    repository: file://../../../helm
