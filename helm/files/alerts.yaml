groups:
  - name: outrigger
    rules:
      # Pods without an address are no targets: where all are gone, `up` has no series.
      - alert: OutriggerNoQuorum
        expr: (sum(outrigger_ready{job="@JOB@"}) or vector(0)) < floor((count(up{job="@JOB@"}) or vector(0)) / 2) + 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Most nodes of @JOB@ do not serve
          description: Only {{ $value }} nodes are ready. Writes and most reads are refused. Reads over HTTP and of the shards in copyShards go on in pods that have a copy, and may be stale.
          runbook: docs/alerts.md#outriggernoquorum
      - alert: OutriggerNodeDown
        expr: up{job="@JOB@"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.pod }} cannot be scraped
          description: The cluster goes on without it as long as a majority is there.
          runbook: docs/alerts.md#outriggernodedown
      - alert: OutriggerNodeNotReady
        expr: outrigger_ready{job="@JOB@"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.pod }} runs and does not serve
          description: Its /readyz says what it waits for. One whose disk was lost waits until the others have put the new one in its place.
          runbook: docs/alerts.md#outriggernodenotready
      - alert: OutriggerNoVote
        expr: outrigger_votes{job="@JOB@"} == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.pod }} has no vote
          description: Its disk was lost and is not replaced, or it is new and was not made a voter. The cluster can lose one node less.
          runbook: docs/alerts.md#outriggernovote
      - alert: OutriggerVoterGone
        expr: max(outrigger_voters{job="@JOB@"}) > count(up{job="@JOB@"})
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} nodes of @JOB@ vote, and fewer are there'
          description: Pods went without their votes being taken away. The cluster can lose fewer nodes than it seems.
          runbook: docs/alerts.md#outriggervotergone
      - alert: OutriggerVotersMismatch
        expr: max(outrigger_voters_mismatch{job="@JOB@"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The voters of @JOB@ are not its pods
          description: Or a node cannot read the StatefulSet. `outrigger status` says which. The cluster may survive less than it seems.
          runbook: docs/alerts.md#outriggervotersmismatch
      - alert: OutriggerObserversNotReady
        expr: count(max_over_time(outrigger_ready{job="@JOB@-observers"}[5m]) == 0 and outrigger_ready offset 5m)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} observers of @JOB@ do not serve'
          description: Their applications cannot write. No vote is missing for it.
          runbook: docs/alerts.md#outriggerobserversnotready
      - alert: OutriggerStaleReads
        expr: sum by (pod) (rate(outrigger_fresh_reads_total{job=~"@JOB@(-observers)?", by="fallback"}[3m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.pod }} answers reads without a majority
          description: '{{ $value | humanize }} keys a second come from its copy, and may be stale.'
          runbook: docs/alerts.md#outriggerstalereads
      - alert: OutriggerRefusedReads
        expr: sum by (pod) (rate(outrigger_refused_reads_total{job=~"@JOB@(-observers)?"}[3m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.pod }} refuses reads without a majority
          description: '{{ $value | humanize }} keys a second are refused, because no majority confirms them.'
          runbook: docs/alerts.md#outriggerrefusedreads
      - alert: OutriggerChangeStuck
        expr: max(outrigger_joint{job="@JOB@"}) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A change of the voters of @JOB@ does not end
          description: Until it does, every write needs a majority of the old voters and one of the new.
          runbook: docs/alerts.md#outriggerchangestuck
      - alert: OutriggerNotScraped
        expr: absent(up{job="@JOB@"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Nobody scrapes @JOB@
          description: All pods are gone, or Prometheus does not find them.
          runbook: docs/alerts.md#outriggernotscraped
      - alert: OutriggerPeersMissing
        # Observers are peers too, and would hide a missing voter from the first comparison.
        expr: >-
          outrigger_peers_live{job="@JOB@"} < scalar(count(up{job="@JOB@"} == 1)) - 1
          or outrigger_voters_live{job="@JOB@"} - 1 < scalar(sum(outrigger_votes{job="@JOB@"})) - 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.pod }} is connected to {{ $value }} peers only
          description: More nodes than that run. The network between them is cut, or they refuse each other.
          runbook: docs/alerts.md#outriggerpeersmissing
      - alert: OutriggerPeersRefused
        expr: increase(outrigger_peer_connections_refused_total{job="@JOB@"}[10m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.pod }} refuses connections ({{ $labels.reason }})
          description: Another key or CA, another cluster id, or another list of voters. `outrigger status` and the log name the peer.
          runbook: docs/alerts.md#outriggerpeersrefused
      - alert: OutriggerTimeouts
        expr: >-
          sum(rate(outrigger_decisions_total{job="@JOB@", decision="timeout"}[5m]))
          / sum(rate(outrigger_decisions_total{job="@JOB@"}[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value | humanizePercentage }} of the proposals of @JOB@ time out'
          description: Clients do not know whether those writes took effect.
          runbook: docs/alerts.md#outriggertimeouts
      - alert: OutriggerSlowWrites
        expr: histogram_quantile(0.99, sum by (pod, le) (rate(outrigger_propose_seconds_bucket{job="@JOB@", kind="write"}[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: One in a hundred writes on {{ $labels.pod }} takes {{ $value | humanizeDuration }}
          description: By default a write gives up after 2 s.
          runbook: docs/alerts.md#outriggerslowwrites
      - alert: OutriggerSlowDisk
        expr: histogram_quantile(0.99, sum by (pod, le) (rate(outrigger_journal_fsync_seconds_bucket{job="@JOB@"}[5m]))) > 0.2
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.pod }} takes {{ $value | humanizeDuration }} to sync
          description: Every write waits for the disks of a majority.
          runbook: docs/alerts.md#outriggerslowdisk
      - alert: OutriggerBacklog
        expr: outrigger_apply_backlog_frames{job="@JOB@"} > 114688
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} committed frames wait for their files on {{ $labels.pod }}'
          description: From 131,072 on writers are slowed.
          runbook: docs/alerts.md#outriggerbacklog
      - alert: OutriggerErrors
        expr: >-
          sum by (pod, error) (rate(outrigger_request_errors_total{job=~"@JOB@(-observers)?", error=~"busy|disk-full|internal|no-quorum|unhealthy"}[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.pod }} answers {{ $labels.error }}
          description: '{{ $value | humanize }} requests a second.'
          runbook: docs/alerts.md#outriggererrors
      - alert: OutriggerClockSkew
        expr: max by (pod, peer) (abs(outrigger_peer_clock_skew_seconds{job="@JOB@"})) > 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clocks of {{ $labels.pod }} and {{ $labels.peer }} are {{ $value | humanizeDuration }} apart
          description: From max_skew (10 s) on, messages are refused.
          runbook: docs/alerts.md#outriggerclockskew
      - alert: OutriggerClockRefused
        expr: increase(outrigger_clock_refused_total{job="@JOB@"}[5m]) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Node {{ $labels.pod }} refuses messages whose time is too far ahead
          description: A clock is wrong by more than max_skew. Writes through that node fail until it is set.
          runbook: docs/alerts.md#outriggerclockrefused
      - alert: OutriggerAheadOfTime
        expr: outrigger_ahead_of_time_seconds{job="@JOB@"} > 0 unless on (job) outrigger_ahead_of_time_seconds{job="@JOB@"} offset 1d > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Versions on {{ $labels.pod }} are {{ $value | humanizeDuration }} ahead of time
          description: The clocks of a majority were ahead once. The cluster serves; versions are not to be read as dates.
          runbook: docs/alerts.md#outriggeraheadoftime
      - alert: OutriggerCertificateEnds
        expr: outrigger_certificate_expiry_timestamp_seconds{job=~"@JOB@(-observers)?"} - time() < 3 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The certificate of node {{ $labels.pod }} ends in {{ $value | humanizeDuration }}
          description: It has not been renewed. Without a valid one a node makes no new connections.
          runbook: docs/alerts.md#outriggercertificateends
      - alert: OutriggerIdentityOutdated
        expr: outrigger_identity_outdated{job=~"@JOB@(-observers)?"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.pod }} cannot use its changed key or certificate files
          description: It goes on with the former ones, and would not start with those that are there. Its log says why.
          runbook: docs/alerts.md#outriggeridentityoutdated
      - alert: OutriggerAccessOutdated
        expr: outrigger_access_outdated{job=~"@JOB@(-observers)?"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.pod }} cannot use its changed configuration
          description: The former rules of access and limits still count. Its log says why.
          runbook: docs/alerts.md#outriggeraccessoutdated
      - alert: OutriggerOutboxStuck
        expr: outrigger_outbox_oldest_seconds{job=~"@JOB@(-observers)?"} > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A local write has waited on {{ $labels.pod }} for {{ $value | humanizeDuration }}
          description: It is on that node's disk alone. A full outbox refuses further local writes.
          runbook: docs/alerts.md#outriggeroutboxstuck
      - alert: OutriggerBackupOld
        expr: >-
          time() - max by (job) (outrigger_backup_last_success_timestamp_seconds{job="@JOB@"})
          > 2 * max by (job) (outrigger_backup_interval_seconds{job="@JOB@"})
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The last good backup of {{ $labels.job }} is too old, or there is none
          description: Backups fail, or take longer than their interval. `outrigger status` on any node says why.
          runbook: docs/alerts.md#outriggerbackupold
      - alert: OutriggerChangesNotShipped
        expr: time() - max by (job) (outrigger_backup_shipped_timestamp_seconds{job="@JOB@"} > 0) > 120
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The backups of {{ $labels.job }} lack the changes of the last {{ $value | humanizeDuration }}
          description: These writes would be lost with the cluster. `outrigger status` on any node says why.
          runbook: docs/alerts.md#outriggerchangesnotshipped
      - alert: OutriggerBackupNotVerified
        expr: >-
          time() - max by (job) (outrigger_backup_verified_timestamp_seconds{job="@JOB@"})
          > 2 * max by (job) (outrigger_backup_verify_interval_seconds{job="@JOB@"})
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The latest backup of {{ $labels.job }} has not been read back whole for too long
          description: It may not restore. `outrigger status` on any node says why.
          runbook: docs/alerts.md#outriggerbackupnotverified
      - alert: OutriggerMessagesMalformed
        expr: increase(outrigger_peer_messages_malformed_total{job="@JOB@"}[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.pod }} gets messages that it cannot read
          description: Nodes of versions that do not go together, or a broken network device.
          runbook: docs/alerts.md#outriggermessagesmalformed
      - alert: OutriggerShardDamaged
        expr: outrigger_scrub_damaged_shards{job="@JOB@"} > 0
        labels: { severity: critical }
        annotations:
          summary: Files of {{ $value }} shards of node {{ $labels.pod }} are damaged
          description: SQLite finds pages or indexes that are not in order. Its log names the shards. The other nodes have the rows.
          runbook: docs/alerts.md#outriggersharddamaged
      - alert: OutriggerRowsUnclear
        expr: outrigger_scrub_unclear_rows{job="@JOB@"} > 0
        labels: { severity: critical }
        annotations:
          summary: '{{ $value }} rows of node {{ $labels.pod }} differ from other replicas without a majority for one value'
          description: Files were changed by another program or a disk, and nobody can tell which value was written.
          runbook: docs/alerts.md#outriggerrowsunclear
      - alert: OutriggerCollectionFailing
        expr: outrigger_failing_tombstone_collections{job="@JOB@"} > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'Node {{ $labels.pod }} cannot collect the tombstones of {{ with $labels.shard }}shard {{ . }}{{ else }}{{ $value }} shards{{ end }}'
          description: The replicas do not come to agree on old rows, so tombstones pile up. The node's log names the shards.
          runbook: docs/alerts.md#outriggercollectionfailing
      - alert: OutriggerFilesChanged
        expr: increase(outrigger_scrub_found_total{job="@JOB@", kind=~"digest|row"}[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: Rows in files of node {{ $labels.pod }} were changed behind its back
          description: Another program writes to them, or the disk fails. What a majority of the replicas has was put back.
          runbook: docs/alerts.md#outriggerfileschanged
      - alert: OutriggerLimitNear
        expr: outrigger_limit_use_ratio{job="@JOB@", kind!="cache"} > 0.9 or outrigger_limit_use_ratio{job="@JOB@", kind="cache"} > 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'Node {{ $labels.pod }} has used {{ $value | humanizePercentage }} of the limit of {{ $labels.kind }} {{ $labels.limit }}'
          description: At its bound an org or a shard refuses writes that add something. A cache that is so large cannot make room.
          runbook: docs/alerts.md#outriggerlimitnear
      - alert: OutriggerVolumeFilling
        expr: >-
          kubelet_volume_stats_available_bytes{namespace="@NAMESPACE@", persistentvolumeclaim=~"outrigger-data-@WORKLOAD@-[0-9]+"}
          / kubelet_volume_stats_capacity_bytes < 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.persistentvolumeclaim }} has {{ $value | humanizePercentage }} left'
          description: A node with a full disk refuses new data.
          runbook: docs/alerts.md#outriggervolumefilling
