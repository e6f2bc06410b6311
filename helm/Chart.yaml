apiVersion: v2
name: outrigger
description: State beside each pod, as local SQLite files replicated to a quorum; no database to run
type: application
version: 0.6.0
appVersion: "0.6.0"
# Native sidecars (initContainers with restartPolicy: Always) are on by default from 1.29 on.
kubeVersion: ">=1.29.0-0"
keywords: [sqlite, sidecar, replication, consensus, redis]
