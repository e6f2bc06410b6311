apiVersion: v1
data:
  observer.toml: "[access]\n\n  [[access.rules]]\n    allow = \"write\"\n    anyone = true\n    orgs = [\"*\"]\n\n  [[access.rules]]\n    admin = true\n    allow = \"write\"\n    gid = 65531.0\n    orgs = [\"*\"]\n    uid = 65532.0\n\n[admin]\n  listen = \"0.0.0.0:9464\"\n\n[cluster]\n  key_file = \"/etc/outrigger/identity/cluster.key\"\n  max_skew = \"5s\"\n  replication_factor = \"3\"\n\n[node]\n  data_dir = \"/var/lib/outrigger\"\n\n[peer]\n  listen = \"0.0.0.0:7117\"\n  seeds = [\"shop-peers:7117\", \"shop-0.shop-peers:7117\", \"shop-1.shop-peers:7117\", \"shop-2.shop-peers:7117\", \"shop-3.shop-peers:7117\", \"shop-4.shop-peers:7117\"]\n\n[socket]\n  mode = \"0660\"\n  path = \"/run/outrigger/outrigger.sock\"\n\n[store]\n  idle_evict_after = \"1h\"\n\n[timeouts]\n  propose = \"1s\"\n"
  outrigger.toml: "[access]\n\n  [[access.rules]]\n    allow = \"write\"\n    anyone = true\n    orgs = [\"*\"]\n\n  [[access.rules]]\n    admin = true\n    allow = \"write\"\n    gid = 65532.0\n    orgs = [\"*\"]\n    uid = 65532.0\n\n[admin]\n  listen = \"0.0.0.0:9464\"\n\n[cluster]\n  key_file = \"/etc/outrigger/identity/cluster.key\"\n  max_skew = \"5s\"\n  replication_factor = \"3\"\n\n[node]\n  data_dir = \"/var/lib/outrigger\"\n\n[peer]\n  listen = \"0.0.0.0:7117\"\n  seeds = [\"shop-peers:7117\", \"shop-0.shop-peers:7117\", \"shop-1.shop-peers:7117\", \"shop-2.shop-peers:7117\", \"shop-3.shop-peers:7117\", \"shop-4.shop-peers:7117\"]\n\n[socket]\n  mode = \"0660\"\n  path = \"/run/outrigger/outrigger.sock\"\n\n[store]\n  idle_evict_after = \"1h\"\n\n[timeouts]\n  propose = \"1s\"\n"
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
  name: shop
  namespace: prod
---
apiVersion: v1
data:
  outrigger.json: (files/dashboard.json)
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    grafana_dashboard: '1'
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
  name: shop-dashboard
  namespace: prod
---
apiVersion: v1
data:
  id: shop-production
  initialReplicas: '5'
  voters: shop-0,shop-1,shop-2,shop-3,shop-4
immutable: true
kind: ConfigMap
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
  name: shop-founding
  namespace: prod
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
  name: shop
  namespace: prod
spec:
  ingress:
  - from:
    - podSelector:
        matchLabels:
          app.kubernetes.io/instance: app
          app.kubernetes.io/name: outrigger
          outrigger/cluster: shop
    - podSelector:
        matchLabels:
          outrigger/observer-of: shop
    - podSelector:
        matchLabels:
          outrigger/test-of: shop
    ports:
    - port: 7117
      protocol: UDP
  - from:
    - podSelector:
        matchLabels:
          outrigger/test-of: shop
    - namespaceSelector: {}
      podSelector:
        matchLabels:
          app: prometheus
    ports:
    - port: 9464
      protocol: TCP
  - ports:
    - port: 8080
      protocol: TCP
  - from:
    - podSelector:
        matchLabels:
          app: probe
    ports:
    - port: 9464
      protocol: TCP
  podSelector:
    matchLabels:
      app.kubernetes.io/instance: app
      app.kubernetes.io/name: outrigger
      outrigger/cluster: shop
  policyTypes:
  - Ingress
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
  name: shop
  namespace: prod
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/instance: app
      app.kubernetes.io/name: outrigger
      outrigger/cluster: shop
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
    release: prometheus
  name: shop
  namespace: prod
spec:
  podMetricsEndpoints:
  - interval: 15s
    path: /metrics
    port: admin
  selector:
    matchLabels:
      app.kubernetes.io/instance: app
      app.kubernetes.io/name: outrigger
      outrigger/cluster: shop
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
    release: prometheus
  name: shop-observers
  namespace: prod
spec:
  podMetricsEndpoints:
  - interval: 15s
    path: /metrics
    port: outrigger-admin
  selector:
    matchLabels:
      outrigger/observer-of: shop
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
  name: shop
  namespace: prod
spec:
  groups:
  - name: outrigger
    rules:
    - alert: OutriggerNoQuorum
      annotations:
        description: Only {{ $value }} nodes are ready. Writes and most reads are refused. Reads over HTTP and of the shards in copyShards go on in pods that have a copy, and may be stale.
        runbook: docs/alerts.md#outriggernoquorum
        summary: Most nodes of prod/shop do not serve
      expr: (sum(outrigger_ready{job="prod/shop"}) or vector(0)) < floor((count(up{job="prod/shop"}) or vector(0)) / 2) + 1
      for: 1m
      labels:
        severity: critical
    - alert: OutriggerNodeDown
      annotations:
        description: The cluster goes on without it as long as a majority is there.
        runbook: docs/alerts.md#outriggernodedown
        summary: Node {{ $labels.pod }} cannot be scraped
      expr: up{job="prod/shop"} == 0
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerNodeNotReady
      annotations:
        description: Its /readyz says what it waits for. One whose disk was lost waits until the others have put the new one in its place.
        runbook: docs/alerts.md#outriggernodenotready
        summary: Node {{ $labels.pod }} runs and does not serve
      expr: outrigger_ready{job="prod/shop"} == 0
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerNoVote
      annotations:
        description: Its disk was lost and is not replaced, or it is new and was not made a voter. The cluster can lose one node less.
        runbook: docs/alerts.md#outriggernovote
        summary: Node {{ $labels.pod }} has no vote
      expr: outrigger_votes{job="prod/shop"} == 0
      for: 15m
      labels:
        severity: warning
    - alert: OutriggerVoterGone
      annotations:
        description: Pods went without their votes being taken away. The cluster can lose fewer nodes than it seems.
        runbook: docs/alerts.md#outriggervotergone
        summary: '{{ $value }} nodes of prod/shop vote, and fewer are there'
      expr: max(outrigger_voters{job="prod/shop"}) > count(up{job="prod/shop"})
      for: 15m
      labels:
        severity: warning
    - alert: OutriggerVotersMismatch
      annotations:
        description: Or a node cannot read the StatefulSet. `outrigger status` says which. The cluster may survive less than it seems.
        runbook: docs/alerts.md#outriggervotersmismatch
        summary: The voters of prod/shop are not its pods
      expr: max(outrigger_voters_mismatch{job="prod/shop"}) == 1
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerObserversNotReady
      annotations:
        description: Their applications cannot write. No vote is missing for it.
        runbook: docs/alerts.md#outriggerobserversnotready
        summary: '{{ $value }} observers of prod/shop do not serve'
      expr: count(max_over_time(outrigger_ready{job="prod/shop-observers"}[5m]) == 0 and outrigger_ready offset 5m)
      for: 1m
      labels:
        severity: warning
    - alert: OutriggerStaleReads
      annotations:
        description: '{{ $value | humanize }} keys a second come from its copy, and may be stale.'
        runbook: docs/alerts.md#outriggerstalereads
        summary: Node {{ $labels.pod }} answers reads without a majority
      expr: sum by (pod) (rate(outrigger_fresh_reads_total{job=~"prod/shop(-observers)?", by="fallback"}[3m])) > 0
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerRefusedReads
      annotations:
        description: '{{ $value | humanize }} keys a second are refused, because no majority confirms them.'
        runbook: docs/alerts.md#outriggerrefusedreads
        summary: Node {{ $labels.pod }} refuses reads without a majority
      expr: sum by (pod) (rate(outrigger_refused_reads_total{job=~"prod/shop(-observers)?"}[3m])) > 0
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerChangeStuck
      annotations:
        description: Until it does, every write needs a majority of the old voters and one of the new.
        runbook: docs/alerts.md#outriggerchangestuck
        summary: A change of the voters of prod/shop does not end
      expr: max(outrigger_joint{job="prod/shop"}) == 1
      for: 15m
      labels:
        severity: warning
    - alert: OutriggerNotScraped
      annotations:
        description: All pods are gone, or Prometheus does not find them.
        runbook: docs/alerts.md#outriggernotscraped
        summary: Nobody scrapes prod/shop
      expr: absent(up{job="prod/shop"})
      for: 10m
      labels:
        severity: warning
    - alert: OutriggerPeersMissing
      annotations:
        description: More nodes than that run. The network between them is cut, or they refuse each other.
        runbook: docs/alerts.md#outriggerpeersmissing
        summary: Node {{ $labels.pod }} is connected to {{ $value }} peers only
      expr: outrigger_peers_live{job="prod/shop"} < scalar(count(up{job="prod/shop"} == 1)) - 1 or outrigger_voters_live{job="prod/shop"} - 1 < scalar(sum(outrigger_votes{job="prod/shop"})) - 1
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerPeersRefused
      annotations:
        description: Another key or CA, another cluster id, or another list of voters. `outrigger status` and the log name the peer.
        runbook: docs/alerts.md#outriggerpeersrefused
        summary: Node {{ $labels.pod }} refuses connections ({{ $labels.reason }})
      expr: increase(outrigger_peer_connections_refused_total{job="prod/shop"}[10m]) > 0
      for: 10m
      labels:
        severity: warning
    - alert: OutriggerTimeouts
      annotations:
        description: Clients do not know whether those writes took effect.
        runbook: docs/alerts.md#outriggertimeouts
        summary: '{{ $value | humanizePercentage }} of the proposals of prod/shop time out'
      expr: sum(rate(outrigger_decisions_total{job="prod/shop", decision="timeout"}[5m])) / sum(rate(outrigger_decisions_total{job="prod/shop"}[5m])) > 0.01
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerSlowWrites
      annotations:
        description: By default a write gives up after 2 s.
        runbook: docs/alerts.md#outriggerslowwrites
        summary: One in a hundred writes on {{ $labels.pod }} takes {{ $value | humanizeDuration }}
      expr: histogram_quantile(0.99, sum by (pod, le) (rate(outrigger_propose_seconds_bucket{job="prod/shop", kind="write"}[5m]))) > 0.5
      for: 10m
      labels:
        severity: warning
    - alert: OutriggerSlowDisk
      annotations:
        description: Every write waits for the disks of a majority.
        runbook: docs/alerts.md#outriggerslowdisk
        summary: The disk of {{ $labels.pod }} takes {{ $value | humanizeDuration }} to sync
      expr: histogram_quantile(0.99, sum by (pod, le) (rate(outrigger_journal_fsync_seconds_bucket{job="prod/shop"}[5m]))) > 0.2
      for: 10m
      labels:
        severity: warning
    - alert: OutriggerBacklog
      annotations:
        description: From 131,072 on writers are slowed.
        runbook: docs/alerts.md#outriggerbacklog
        summary: '{{ $value }} committed frames wait for their files on {{ $labels.pod }}'
      expr: outrigger_apply_backlog_frames{job="prod/shop"} > 114688
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerErrors
      annotations:
        description: '{{ $value | humanize }} requests a second.'
        runbook: docs/alerts.md#outriggererrors
        summary: Node {{ $labels.pod }} answers {{ $labels.error }}
      expr: sum by (pod, error) (rate(outrigger_request_errors_total{job=~"prod/shop(-observers)?", error=~"busy|disk-full|internal|no-quorum|unhealthy"}[5m])) > 0.1
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerClockSkew
      annotations:
        description: From max_skew (10 s) on, messages are refused.
        runbook: docs/alerts.md#outriggerclockskew
        summary: The clocks of {{ $labels.pod }} and {{ $labels.peer }} are {{ $value | humanizeDuration }} apart
      expr: max by (pod, peer) (abs(outrigger_peer_clock_skew_seconds{job="prod/shop"})) > 2
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerClockRefused
      annotations:
        description: A clock is wrong by more than max_skew. Writes through that node fail until it is set.
        runbook: docs/alerts.md#outriggerclockrefused
        summary: Node {{ $labels.pod }} refuses messages whose time is too far ahead
      expr: increase(outrigger_clock_refused_total{job="prod/shop"}[5m]) > 0
      for: 2m
      labels:
        severity: critical
    - alert: OutriggerAheadOfTime
      annotations:
        description: The clocks of a majority were ahead once. The cluster serves; versions are not to be read as dates.
        runbook: docs/alerts.md#outriggeraheadoftime
        summary: Versions on {{ $labels.pod }} are {{ $value | humanizeDuration }} ahead of time
      expr: outrigger_ahead_of_time_seconds{job="prod/shop"} > 0 unless on (job) outrigger_ahead_of_time_seconds{job="prod/shop"} offset 1d > 0
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerCertificateEnds
      annotations:
        description: It has not been renewed. Without a valid one a node makes no new connections.
        runbook: docs/alerts.md#outriggercertificateends
        summary: The certificate of node {{ $labels.pod }} ends in {{ $value | humanizeDuration }}
      expr: outrigger_certificate_expiry_timestamp_seconds{job=~"prod/shop(-observers)?"} - time() < 3 * 86400
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerIdentityOutdated
      annotations:
        description: It goes on with the former ones, and would not start with those that are there. Its log says why.
        runbook: docs/alerts.md#outriggeridentityoutdated
        summary: Node {{ $labels.pod }} cannot use its changed key or certificate files
      expr: outrigger_identity_outdated{job=~"prod/shop(-observers)?"} == 1
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerAccessOutdated
      annotations:
        description: The former rules of access and limits still count. Its log says why.
        runbook: docs/alerts.md#outriggeraccessoutdated
        summary: Node {{ $labels.pod }} cannot use its changed configuration
      expr: outrigger_access_outdated{job=~"prod/shop(-observers)?"} == 1
      for: 10m
      labels:
        severity: warning
    - alert: OutriggerOutboxStuck
      annotations:
        description: It is on that node's disk alone. A full outbox refuses further local writes.
        runbook: docs/alerts.md#outriggeroutboxstuck
        summary: A local write has waited on {{ $labels.pod }} for {{ $value | humanizeDuration }}
      expr: outrigger_outbox_oldest_seconds{job=~"prod/shop(-observers)?"} > 60
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerBackupOld
      annotations:
        description: Backups fail, or take longer than their interval. `outrigger status` on any node says why.
        runbook: docs/alerts.md#outriggerbackupold
        summary: The last good backup of {{ $labels.job }} is too old, or there is none
      expr: time() - max by (job) (outrigger_backup_last_success_timestamp_seconds{job="prod/shop"}) > 2 * max by (job) (outrigger_backup_interval_seconds{job="prod/shop"})
      for: 30m
      labels:
        severity: warning
    - alert: OutriggerChangesNotShipped
      annotations:
        description: These writes would be lost with the cluster. `outrigger status` on any node says why.
        runbook: docs/alerts.md#outriggerchangesnotshipped
        summary: The backups of {{ $labels.job }} lack the changes of the last {{ $value | humanizeDuration }}
      expr: time() - max by (job) (outrigger_backup_shipped_timestamp_seconds{job="prod/shop"} > 0) > 120
      for: 10m
      labels:
        severity: warning
    - alert: OutriggerBackupNotVerified
      annotations:
        description: It may not restore. `outrigger status` on any node says why.
        runbook: docs/alerts.md#outriggerbackupnotverified
        summary: The latest backup of {{ $labels.job }} has not been read back whole for too long
      expr: time() - max by (job) (outrigger_backup_verified_timestamp_seconds{job="prod/shop"}) > 2 * max by (job) (outrigger_backup_verify_interval_seconds{job="prod/shop"})
      for: 30m
      labels:
        severity: warning
    - alert: OutriggerMessagesMalformed
      annotations:
        description: Nodes of versions that do not go together, or a broken network device.
        runbook: docs/alerts.md#outriggermessagesmalformed
        summary: Node {{ $labels.pod }} gets messages that it cannot read
      expr: increase(outrigger_peer_messages_malformed_total{job="prod/shop"}[10m]) > 0
      labels:
        severity: warning
    - alert: OutriggerShardDamaged
      annotations:
        description: SQLite finds pages or indexes that are not in order. Its log names the shards. The other nodes have the rows.
        runbook: docs/alerts.md#outriggersharddamaged
        summary: Files of {{ $value }} shards of node {{ $labels.pod }} are damaged
      expr: outrigger_scrub_damaged_shards{job="prod/shop"} > 0
      labels:
        severity: critical
    - alert: OutriggerRowsUnclear
      annotations:
        description: Files were changed by another program or a disk, and nobody can tell which value was written.
        runbook: docs/alerts.md#outriggerrowsunclear
        summary: '{{ $value }} rows of node {{ $labels.pod }} differ from other replicas without a majority for one value'
      expr: outrigger_scrub_unclear_rows{job="prod/shop"} > 0
      labels:
        severity: critical
    - alert: OutriggerCollectionFailing
      annotations:
        description: The replicas do not come to agree on old rows, so tombstones pile up. The node's log names the shards.
        runbook: docs/alerts.md#outriggercollectionfailing
        summary: Node {{ $labels.pod }} cannot collect the tombstones of {{ with $labels.shard }}shard {{ . }}{{ else }}{{ $value }} shards{{ end }}
      expr: outrigger_failing_tombstone_collections{job="prod/shop"} > 0
      for: 15m
      labels:
        severity: warning
    - alert: OutriggerFilesChanged
      annotations:
        description: Another program writes to them, or the disk fails. What a majority of the replicas has was put back.
        runbook: docs/alerts.md#outriggerfileschanged
        summary: Rows in files of node {{ $labels.pod }} were changed behind its back
      expr: increase(outrigger_scrub_found_total{job="prod/shop", kind=~"digest|row"}[1h]) > 0
      labels:
        severity: warning
    - alert: OutriggerLimitNear
      annotations:
        description: At its bound an org or a shard refuses writes that add something. A cache that is so large cannot make room.
        runbook: docs/alerts.md#outriggerlimitnear
        summary: Node {{ $labels.pod }} has used {{ $value | humanizePercentage }} of the limit of {{ $labels.kind }} {{ $labels.limit }}
      expr: outrigger_limit_use_ratio{job="prod/shop", kind!="cache"} > 0.9 or outrigger_limit_use_ratio{job="prod/shop", kind="cache"} > 2
      for: 5m
      labels:
        severity: warning
    - alert: OutriggerVolumeFilling
      annotations:
        description: A node with a full disk refuses new data.
        runbook: docs/alerts.md#outriggervolumefilling
        summary: '{{ $labels.persistentvolumeclaim }} has {{ $value | humanizePercentage }} left'
      expr: kubelet_volume_stats_available_bytes{namespace="prod", persistentvolumeclaim=~"outrigger-data-shop-[0-9]+"} / kubelet_volume_stats_capacity_bytes < 0.15
      for: 10m
      labels:
        severity: warning
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
  name: shop-nodes
  namespace: prod
rules:
- apiGroups:
  - apps
  resourceNames:
  - shop
  resources:
  - statefulsets/scale
  verbs:
  - get
- apiGroups:
  - ''
  resourceNames:
  - shop-0
  - shop-1
  - shop-2
  - shop-3
  - shop-4
  resources:
  - pods
  verbs:
  - get
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
  name: shop-nodes
  namespace: prod
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: shop-nodes
subjects:
- kind: ServiceAccount
  name: shop
  namespace: prod
- kind: ServiceAccount
  name: shop-observer
  namespace: prod
---
apiVersion: v1
data:
  cluster.key: (random)
immutable: true
kind: Secret
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
  name: shop-key
  namespace: prod
type: Opaque
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
  name: shop-peers
  namespace: prod
spec:
  clusterIP: None
  ports:
  - name: peer
    port: 7117
    protocol: UDP
    targetPort: 7117
  - name: admin
    port: 9464
    protocol: TCP
    targetPort: 9464
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/instance: app
    app.kubernetes.io/name: outrigger
    outrigger/cluster: shop
---
apiVersion: v1
automountServiceAccountToken: false
kind: ServiceAccount
metadata:
  annotations:
    note: shop
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
  name: shop
  namespace: prod
---
apiVersion: v1
automountServiceAccountToken: false
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
  name: shop-observer
  namespace: prod
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: shop
  name: shop
  namespace: prod
spec:
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  podManagementPolicy: Parallel
  replicas: 5
  selector:
    matchLabels:
      app.kubernetes.io/instance: app
      app.kubernetes.io/name: outrigger
      outrigger/cluster: shop
  serviceName: shop-peers
  template:
    metadata:
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: outrigger-tmp
        kubectl.kubernetes.io/default-container: application
        outrigger/config-sha256: f6c9bd4545fd937ac91bb032ab0906096393f5d049250c3c9e6421ee554e8206
        team: shop
      labels:
        app.kubernetes.io/instance: app
        app.kubernetes.io/name: outrigger
        outrigger/cluster: shop
        tier: web
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: disk
                operator: In
                values:
                - ssd
      automountServiceAccountToken: false
      containers:
      - args:
        - --listen=:8080
        command:
        - /shop
        env:
        - name: OUTRIGGER_SOCKET
          value: /run/outrigger/outrigger.sock
        - name: LEVEL
          value: debug
        envFrom:
        - configMapRef:
            name: shop-settings
        image: registry.example/shop:1.2
        imagePullPolicy: IfNotPresent
        livenessProbe:
          httpGet:
            path: /live
            port: http
        name: application
        ports:
        - containerPort: 8080
          name: http
        readinessProbe:
          httpGet:
            path: /ready
            port: http
        resources:
          requests:
            cpu: 250m
            memory: 256Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsUser: 1000
        startupProbe:
          failureThreshold: 30
          httpGet:
            path: /live
            port: http
        volumeMounts:
        - mountPath: /run/outrigger
          name: outrigger-socket
        - mountPath: /tmp
          name: outrigger-tmp
        - mountPath: /cache
          name: cache
      enableServiceLinks: false
      imagePullSecrets:
      - name: pull
      initContainers:
      - args:
        - serve
        - --config=/etc/outrigger/config/outrigger.toml
        - --log-format=text
        - --log-level=outrigger=debug
        env:
        - name: OUTRIGGER__NODE__NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: OUTRIGGER__CLUSTER__ID
          valueFrom:
            configMapKeyRef:
              key: id
              name: shop-founding
        - name: OUTRIGGER__CLUSTER__VOTERS
          valueFrom:
            configMapKeyRef:
              key: voters
              name: shop-founding
        - name: OUTRIGGER_STATEFUL_SET
          value: shop
        - name: POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        - name: HOST_IP
          valueFrom:
            fieldRef:
              fieldPath: status.hostIP
        - name: OUTRIGGER_SOCKET
          value: /run/outrigger/outrigger.sock
        - name: RUST_BACKTRACE
          value: '1'
        image: registry.example/outrigger@sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
        imagePullPolicy: IfNotPresent
        livenessProbe:
          exec:
            command:
            - /usr/bin/outrigger
            - health
            - --admin=127.0.0.1:9464
            - --live
          failureThreshold: 6
          periodSeconds: 10
          timeoutSeconds: 10
        name: outrigger
        ports:
        - containerPort: 7117
          name: peer
          protocol: UDP
        - containerPort: 9464
          name: admin
          protocol: TCP
        readinessProbe:
          failureThreshold: 2
          httpGet:
            path: /readyz
            port: admin
          periodSeconds: 3
          timeoutSeconds: 3
        resources:
          limits:
            memory: 1Gi
          requests:
            cpu: 100m
            memory: 128Mi
        restartPolicy: Always
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        startupProbe:
          exec:
            command:
            - /usr/bin/outrigger
            - health
            - --admin=127.0.0.1:9464
          failureThreshold: 600
          periodSeconds: 1
          timeoutSeconds: 10
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts:
        - mountPath: /run/outrigger
          name: outrigger-socket
        - mountPath: /var/lib/outrigger
          name: outrigger-data
        - mountPath: /etc/outrigger/config
          name: outrigger-config
          readOnly: true
        - mountPath: /etc/outrigger/identity
          name: outrigger-identity
          readOnly: true
        - mountPath: /var/run/secrets/kubernetes.io/serviceaccount
          name: outrigger-api
          readOnly: true
        - mountPath: /backups
          name: backups
      nodeSelector:
        disk: ssd
      priorityClassName: high
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: shop
      terminationGracePeriodSeconds: 60
      tolerations:
      - key: dedicated
        operator: Exists
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: app
            app.kubernetes.io/name: outrigger
            outrigger/cluster: shop
        maxSkew: 1
        nodeTaintsPolicy: Honor
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: DoNotSchedule
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: app
            app.kubernetes.io/name: outrigger
            outrigger/cluster: shop
        maxSkew: 1
        nodeTaintsPolicy: Honor
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      volumes:
      - emptyDir:
          medium: Memory
          sizeLimit: 1Mi
        name: outrigger-socket
      - configMap:
          name: shop
        name: outrigger-config
      - name: outrigger-identity
        secret:
          defaultMode: 288
          secretName: shop-key
      - name: outrigger-api
        projected:
          sources:
          - serviceAccountToken:
              expirationSeconds: 3607
              path: token
          - configMap:
              items:
              - key: ca.crt
                path: ca.crt
              name: kube-root-ca.crt
          - downwardAPI:
              items:
              - fieldRef:
                  apiVersion: v1
                  fieldPath: metadata.namespace
                path: namespace
      - emptyDir: {}
        name: outrigger-tmp
      - emptyDir: {}
        name: cache
      - name: backups
        persistentVolumeClaim:
          claimName: shop-backups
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
---
apiVersion: v1
kind: Pod
metadata:
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
    team: shop
  labels:
    app.kubernetes.io/component: test
    outrigger/test-of: shop
    tier: web
  name: shop-health
  namespace: prod
spec:
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
        - matchExpressions:
          - key: disk
            operator: In
            values:
            - ssd
  automountServiceAccountToken: false
  containers:
  - args:
    - cluster
    - check
    - --admin-port=9464
    - --within=120s
    env:
    - name: OUTRIGGER_SOCKET
      value: /run/outrigger/outrigger.sock
    image: registry.example/outrigger@sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
    imagePullPolicy: IfNotPresent
    name: check
    resources:
      limits:
        memory: 1Gi
      requests:
        cpu: 100m
        memory: 128Mi
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /run/outrigger
      name: outrigger-socket
  enableServiceLinks: false
  imagePullSecrets:
  - name: pull
  initContainers:
  - args:
    - serve
    - --config=/etc/outrigger/config/observer.toml
    - --log-format=text
    - --log-level=error
    env:
    - name: OUTRIGGER__NODE__NAME
      valueFrom:
        fieldRef:
          fieldPath: metadata.name
    - name: OUTRIGGER__CLUSTER__ID
      valueFrom:
        configMapKeyRef:
          key: id
          name: shop-founding
    - name: OUTRIGGER__CLUSTER__VOTERS
      valueFrom:
        configMapKeyRef:
          key: voters
          name: shop-founding
    - name: OUTRIGGER_STATEFUL_SET
      value: shop
    - name: POD_IP
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: HOST_IP
      valueFrom:
        fieldRef:
          fieldPath: status.hostIP
    - name: OUTRIGGER_SOCKET
      value: /run/outrigger/outrigger.sock
    - name: OUTRIGGER_EMPTY_DIR_LIMIT
      value: 1GiB
    - name: OUTRIGGER__ACCESS__RULES
      value: '[]'
    image: registry.example/outrigger@sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
    imagePullPolicy: IfNotPresent
    livenessProbe:
      exec:
        command:
        - /usr/bin/outrigger
        - health
        - --admin=127.0.0.1:9464
        - --live
      failureThreshold: 6
      periodSeconds: 10
      timeoutSeconds: 10
    name: outrigger
    ports:
    - containerPort: 7117
      name: outrigger-peer
      protocol: UDP
    - containerPort: 9464
      name: outrigger-admin
      protocol: TCP
    readinessProbe:
      failureThreshold: 2
      httpGet:
        path: /readyz
        port: outrigger-admin
      periodSeconds: 3
      timeoutSeconds: 3
    resources:
      limits:
        ephemeral-storage: 1Gi
        memory: 1Gi
      requests:
        cpu: 100m
        ephemeral-storage: 1Gi
        memory: 128Mi
    restartPolicy: Always
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
      runAsGroup: 65531
      runAsNonRoot: true
      runAsUser: 65532
      seccompProfile:
        type: RuntimeDefault
    startupProbe:
      exec:
        command:
        - /usr/bin/outrigger
        - health
        - --admin=127.0.0.1:9464
        - --live
      failureThreshold: 600
      periodSeconds: 1
      timeoutSeconds: 10
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /run/outrigger
      name: outrigger-socket
    - mountPath: /var/lib/outrigger
      name: outrigger-data
    - mountPath: /etc/outrigger/config
      name: outrigger-config
      readOnly: true
    - mountPath: /etc/outrigger/identity
      name: outrigger-identity
      readOnly: true
    - mountPath: /var/run/secrets/kubernetes.io/serviceaccount
      name: outrigger-api
      readOnly: true
  nodeSelector:
    disk: ssd
  priorityClassName: high
  restartPolicy: Never
  securityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    runAsGroup: 65532
    runAsNonRoot: true
    runAsUser: 65532
    seccompProfile:
      type: RuntimeDefault
  serviceAccountName: shop-observer
  terminationGracePeriodSeconds: 60
  tolerations:
  - key: dedicated
    operator: Exists
  volumes:
  - emptyDir:
      medium: Memory
      sizeLimit: 1Mi
    name: outrigger-socket
  - configMap:
      name: shop
    name: outrigger-config
  - name: outrigger-identity
    secret:
      defaultMode: 288
      secretName: shop-key
  - name: outrigger-api
    projected:
      sources:
      - serviceAccountToken:
          expirationSeconds: 3607
          path: token
      - configMap:
          items:
          - key: ca.crt
            path: ca.crt
          name: kube-root-ca.crt
      - downwardAPI:
          items:
          - fieldRef:
              apiVersion: v1
              fieldPath: metadata.namespace
            path: namespace
  - emptyDir:
      sizeLimit: 1Gi
    name: outrigger-data
