# One case for each alert: samples a minute apart, when it is quiet, when it fires, with which labels and summary. `fine` is what a
# cluster in order looks like; a case's series take the place of those of the same name.
fine:
  - { series: 'up{job="J", pod="p-0"}', values: '1x60' }
  - { series: 'up{job="J", pod="p-1"}', values: '1x60' }
  - { series: 'up{job="J", pod="p-2"}', values: '1x60' }
  - { series: 'outrigger_ready{job="J", pod="p-0"}', values: '1x60' }
  - { series: 'outrigger_ready{job="J", pod="p-1"}', values: '1x60' }
  - { series: 'outrigger_ready{job="J", pod="p-2"}', values: '1x60' }
  - { series: 'outrigger_votes{job="J", pod="p-0"}', values: '1x60' }
  - { series: 'outrigger_votes{job="J", pod="p-1"}', values: '1x60' }
  - { series: 'outrigger_votes{job="J", pod="p-2"}', values: '1x60' }
  # A backup every five minutes. One node is cut off, and knows of none.
  - { series: 'outrigger_backup_interval_seconds{job="J", pod="p-0"}', values: '300x60' }
  - { series: 'outrigger_backup_last_success_timestamp_seconds{job="J", pod="p-0"}', values: '0+60x60' }
  - { series: 'outrigger_backup_last_success_timestamp_seconds{job="J", pod="p-1"}', values: '0x60' }
  - { series: 'outrigger_backup_verify_interval_seconds{job="J", pod="p-0"}', values: '300x60' }
  - { series: 'outrigger_backup_verified_timestamp_seconds{job="J", pod="p-0"}', values: '0+60x60' }
  - { series: 'outrigger_backup_shipped_timestamp_seconds{job="J", pod="p-0"}', values: '0+60x60' }
  # One change, and a disk that is replaced within minutes.
  - { series: 'outrigger_joint{job="J", pod="p-0"}', values: '0x10 1x5 0x10 1x5 0x30' }
  - { series: 'outrigger_joint{job="J", pod="p-1"}', values: '0x60' }
  - { series: 'outrigger_voters{job="J", pod="p-0"}', values: '3x10 4x5 3x45' }
  - { series: 'outrigger_voters{job="J", pod="p-1"}', values: '3x60' }
  - { series: 'outrigger_peers_live{job="J", pod="p-0"}', values: '2x60' }
  - { series: 'outrigger_peers_live{job="J", pod="p-1"}', values: '2x60' }
  - { series: 'outrigger_peers_live{job="J", pod="p-2"}', values: '2x60' }
  - { series: 'outrigger_peer_connections_refused_total{job="J", pod="p-0", reason="tls"}', values: '5x60' }
  - { series: 'outrigger_decisions_total{job="J", pod="p-0", decision="accept"}', values: '0+6000x60' }
  - { series: 'outrigger_decisions_total{job="J", pod="p-0", decision="timeout"}', values: '0+6x60' }
  - { series: 'outrigger_propose_seconds_bucket{job="J", pod="p-0", kind="write", le="0.01"}', values: '0+600x60' }
  - { series: 'outrigger_propose_seconds_bucket{job="J", pod="p-0", kind="write", le="+Inf"}', values: '0+600x60' }
  - { series: 'outrigger_journal_fsync_seconds_bucket{job="J", pod="p-0", le="0.01"}', values: '0+600x60' }
  - { series: 'outrigger_journal_fsync_seconds_bucket{job="J", pod="p-0", le="+Inf"}', values: '0+600x60' }
  - { series: 'outrigger_apply_backlog_frames{job="J", pod="p-0"}', values: '100x60' }
  - { series: 'outrigger_request_errors_total{job="J", pod="p-0", error="condition-failed"}', values: '0+600x60' }
  - { series: 'outrigger_request_errors_total{job="J", pod="p-0", error="busy"}', values: '0+1x60' }
  - { series: 'outrigger_peer_clock_skew_seconds{job="J", pod="p-0", peer="p-1"}', values: '-0.05x60' }
  - { series: 'outrigger_clock_refused_total{job="J", pod="p-0"}', values: '0x60' }
  - { series: 'outrigger_ahead_of_time_seconds{job="J", pod="p-0"}', values: '0x60' }
  - { series: 'outrigger_peer_messages_malformed_total{job="J", pod="p-0"}', values: '0x60' }
  - { series: 'outrigger_certificate_expiry_timestamp_seconds{job="J", pod="p-0"}', values: '300000x60' }
  - { series: 'outrigger_identity_outdated{job="J", pod="p-0"}', values: '0x60' }
  - { series: 'kubelet_volume_stats_available_bytes{namespace="prod", persistentvolumeclaim="outrigger-data-app-outrigger-0"}', values: '50x60' }
  - { series: 'kubelet_volume_stats_capacity_bytes{namespace="prod", persistentvolumeclaim="outrigger-data-app-outrigger-0"}', values: '100x60' }
  - { series: 'outrigger_access_outdated{job="J", pod="p-0"}', values: '0x60' }
  - { series: 'outrigger_outbox_oldest_seconds{job="J", pod="p-0"}', values: '1x60' }
  # One short loss of the majority.
  - { series: 'outrigger_fresh_reads_total{job="J", pod="p-0", by="fallback"}', values: '0x17 50x42' }
  - { series: 'outrigger_fresh_reads_total{job="J", pod="p-0", by="lease"}', values: '0+600x60' }
  # Observers have no vote, and take a moment to join.
  - { series: 'outrigger_votes{job="prod/app-outrigger-observers", pod="web"}', values: '0x60' }
  - { series: 'outrigger_ready{job="prod/app-outrigger-observers", pod="web"}', values: '_x17 0x3 1x40' }
cases:
  - alert: OutriggerVotersMismatch
    series:
      - { series: 'outrigger_voters_mismatch{job="J", pod="p-1"}', values: '0x10 1x60' }
    quiet: 15m
    fires: 17m
    labels: { severity: warning }
    summary: The voters of J are not its pods
  - alert: OutriggerObserversNotReady
    series:
      - { series: 'outrigger_ready{job="prod/app-outrigger-observers", pod="web"}', values: '1x10 0x60' }
    quiet: 14m
    fires: 18m
    labels: { severity: warning }
    summary: 1 observers of J do not serve
  # Twenty observers are connected, and one voter is not.
  - alert: OutriggerPeersMissing
    series:
      - { series: 'outrigger_peers_live{job="J", pod="p-0"}', values: '21x60' }
      - { series: 'outrigger_voters_live{job="J", pod="p-0"}', values: '3x10 2x60' }
    quiet: 15m
    fires: 17m
    labels: { severity: warning, job: J, pod: p-0 }
    summary: Node p-0 is connected to 1 peers only
  - alert: OutriggerNoQuorum
    series:
      - { series: 'outrigger_ready{job="J", pod="p-1"}', values: '1x10 0x60' }
      - { series: 'outrigger_ready{job="J", pod="p-2"}', values: '1x10 0x60' }
    quiet: 11m
    fires: 13m
    labels: { severity: critical }
    summary: Most nodes of J do not serve
  # Nobody is ready since nobody can be asked.
  - alert: OutriggerNoQuorum
    series:
      - { series: 'up{job="J", pod="p-0"}', values: '1x10 0x60' }
      - { series: 'up{job="J", pod="p-1"}', values: '1x10 0x60' }
      - { series: 'up{job="J", pod="p-2"}', values: '1x10 0x60' }
      - { series: 'outrigger_ready{job="J", pod="p-0"}', values: '1x10 stale' }
      - { series: 'outrigger_ready{job="J", pod="p-1"}', values: '1x10 stale' }
      - { series: 'outrigger_ready{job="J", pod="p-2"}', values: '1x10 stale' }
    quiet: 11m
    fires: 13m
    labels: { severity: critical }
    summary: Most nodes of J do not serve
  # No pod has an address, as where volumes do not attach.
  - alert: OutriggerNoQuorum
    series:
      - { series: 'up{job="J", pod="p-0"}', values: '1x10 stale' }
      - { series: 'up{job="J", pod="p-1"}', values: '1x10 stale' }
      - { series: 'up{job="J", pod="p-2"}', values: '1x10 stale' }
      - { series: 'outrigger_ready{job="J", pod="p-0"}', values: '1x10 stale' }
      - { series: 'outrigger_ready{job="J", pod="p-1"}', values: '1x10 stale' }
      - { series: 'outrigger_ready{job="J", pod="p-2"}', values: '1x10 stale' }
    quiet: 11m
    fires: 13m
    labels: { severity: critical }
    summary: Most nodes of J do not serve
  - alert: OutriggerNodeDown
    series: [{ series: 'up{job="J", pod="p-1"}', values: '1x10 0x60' }]
    quiet: 15m
    fires: 17m
    labels: { severity: warning, job: J, pod: p-1 }
    summary: Node p-1 cannot be scraped
  - alert: OutriggerNodeNotReady
    series: [{ series: 'outrigger_ready{job="J", pod="p-1"}', values: '1x10 0x60' }]
    quiet: 15m
    fires: 17m
    labels: { severity: warning, job: J, pod: p-1 }
    summary: Node p-1 runs and does not serve
  - alert: OutriggerNoVote
    series: [{ series: 'outrigger_votes{job="J", pod="p-1"}', values: '1x10 0x60' }]
    quiet: 25m
    fires: 28m
    labels: { severity: warning, job: J, pod: p-1 }
    summary: Node p-1 has no vote
  - alert: OutriggerVoterGone
    series: [{ series: 'outrigger_voters{job="J", pod="p-1"}', values: '3x10 5x60' }]
    quiet: 25m
    fires: 28m
    labels: { severity: warning }
    summary: 5 nodes of J vote, and fewer are there
  - alert: OutriggerChangeStuck
    series: [{ series: 'outrigger_joint{job="J", pod="p-1"}', values: '0x10 1x60' }]
    quiet: 25m
    fires: 28m
    labels: { severity: warning }
    summary: A change of the voters of J does not end
  - alert: OutriggerNotScraped
    series:
      - { series: 'up{job="J", pod="p-0"}', values: '1x10 stale' }
      - { series: 'up{job="J", pod="p-1"}', values: '1x10 stale' }
      - { series: 'up{job="J", pod="p-2"}', values: '1x10 stale' }
    quiet: 20m
    fires: 22m
    labels: { severity: warning, job: J }
    summary: Nobody scrapes J
  - alert: OutriggerPeersMissing
    series: [{ series: 'outrigger_peers_live{job="J", pod="p-2"}', values: '2x10 1x60' }]
    quiet: 15m
    fires: 17m
    labels: { severity: warning, job: J, pod: p-2 }
    summary: Node p-2 is connected to 1 peers only
  - alert: OutriggerPeersRefused
    series: [{ series: 'outrigger_peer_connections_refused_total{job="J", pod="p-0", reason="tls"}', values: '0x10 1+6x60' }]
    quiet: 20m
    fires: 23m
    labels: { severity: warning, job: J, pod: p-0, reason: tls }
    summary: Node p-0 refuses connections (tls)
  - alert: OutriggerTimeouts
    series: [{ series: 'outrigger_decisions_total{job="J", pod="p-0", decision="timeout"}', values: '0+2000x60' }]
    quiet: 5m
    fires: 30m
    labels: { severity: warning }
    summary: 25% of the proposals of J time out
  - alert: OutriggerSlowWrites
    series:
      - { series: 'outrigger_propose_seconds_bucket{job="J", pod="p-0", kind="write", le="1"}', values: '0+0x60' }
      - { series: 'outrigger_propose_seconds_bucket{job="J", pod="p-0", kind="write", le="2"}', values: '0+600x60' }
      - { series: 'outrigger_propose_seconds_bucket{job="J", pod="p-0", kind="write", le="0.01"}', values: '0+0x60' }
    quiet: 10m
    fires: 13m
    labels: { severity: warning, pod: p-0 }
    summary: One in a hundred writes on p-0 takes 1.99s
  - alert: OutriggerSlowDisk
    series:
      - { series: 'outrigger_journal_fsync_seconds_bucket{job="J", pod="p-0", le="0.01"}', values: '0+0x60' }
      - { series: 'outrigger_journal_fsync_seconds_bucket{job="J", pod="p-0", le="0.2"}', values: '0+0x60' }
      - { series: 'outrigger_journal_fsync_seconds_bucket{job="J", pod="p-0", le="0.5"}', values: '0+600x60' }
    quiet: 10m
    fires: 13m
    labels: { severity: warning, pod: p-0 }
    summary: The disk of p-0 takes 497ms to sync
  - alert: OutriggerBacklog
    series: [{ series: 'outrigger_apply_backlog_frames{job="J", pod="p-0"}', values: '100x10 120000x60' }]
    quiet: 15m
    fires: 17m
    labels: { severity: warning, job: J, pod: p-0 }
    summary: 120000 committed frames wait for their files on p-0
  - alert: OutriggerErrors
    series: [{ series: 'outrigger_request_errors_total{job="J", pod="p-0", error="busy"}', values: '0x10 60+60x60' }]
    quiet: 15m
    fires: 20m
    labels: { severity: warning, pod: p-0, error: busy }
    summary: Node p-0 answers busy
  - alert: OutriggerClockSkew
    series: [{ series: 'outrigger_peer_clock_skew_seconds{job="J", pod="p-0", peer="p-1"}', values: '0x10 -3x60' }]
    quiet: 15m
    fires: 17m
    labels: { severity: warning, pod: p-0, peer: p-1 }
    summary: The clocks of p-0 and p-1 are 3s apart
  - alert: OutriggerClockRefused
    series: [{ series: 'outrigger_clock_refused_total{job="J", pod="p-0"}', values: '0x10 1+5x60' }]
    quiet: 11m
    fires: 15m
    labels: { severity: critical, job: J, pod: p-0 }
    summary: Node p-0 refuses messages whose time is too far ahead
  - alert: OutriggerAheadOfTime
    series: [{ series: 'outrigger_ahead_of_time_seconds{job="J", pod="p-0"}', values: '0x10 3600x60' }]
    quiet: 14m
    fires: 16m
    labels: { severity: warning, job: J, pod: p-0 }
    summary: Versions on p-0 are 1h 0m 0s ahead of time
  # Time begins at 0: three days less ten minutes are left after ten minutes.
  - alert: OutriggerCertificateEnds
    series: [{ series: 'outrigger_certificate_expiry_timestamp_seconds{job="J", pod="p-0"}', values: '259800x60' }]
    quiet: 14m
    fires: 17m
    labels: { severity: warning, job: J, pod: p-0 }
    summary: The certificate of node p-0 ends in 2d 23h 53m 0s
  - alert: OutriggerIdentityOutdated
    series: [{ series: 'outrigger_identity_outdated{job="J", pod="p-0"}', values: '0x10 1x60' }]
    quiet: 15m
    fires: 17m
    labels: { severity: warning, job: J, pod: p-0 }
    summary: Node p-0 cannot use its changed key or certificate files
  - alert: OutriggerBackupOld
    series: [{ series: 'outrigger_backup_last_success_timestamp_seconds{job="J", pod="p-0"}', values: '0+60x5 300x55' }]
    quiet: 45m
    fires: 47m
    labels: { severity: warning, job: J }
    summary: The last good backup of J is too old, or there is none
  - alert: OutriggerChangesNotShipped
    series: [{ series: 'outrigger_backup_shipped_timestamp_seconds{job="J", pod="p-0"}', values: '0+60x5 300x55' }]
    quiet: 17m
    fires: 19m
    labels: { severity: warning, job: J }
    summary: The backups of J lack the changes of the last 14m 0s
  - alert: OutriggerBackupNotVerified
    series: [{ series: 'outrigger_backup_verified_timestamp_seconds{job="J", pod="p-0"}', values: '0+60x5 300x55' }]
    quiet: 45m
    fires: 47m
    labels: { severity: warning, job: J }
    summary: The latest backup of J has not been read back whole for too long
  - alert: OutriggerMessagesMalformed
    series: [{ series: 'outrigger_peer_messages_malformed_total{job="J", pod="p-0"}', values: '0x10 1x60' }]
    quiet: 10m
    fires: 12m
    labels: { severity: warning, job: J, pod: p-0 }
    summary: Node p-0 gets messages that it cannot read
  - alert: OutriggerShardDamaged
    series: [{ series: 'outrigger_scrub_damaged_shards{job="J", pod="p-0"}', values: '0x10 1x60' }]
    quiet: 10m
    fires: 12m
    labels: { severity: critical, job: J, pod: p-0 }
    summary: Files of 1 shards of node p-0 are damaged
  - alert: OutriggerRowsUnclear
    series: [{ series: 'outrigger_scrub_unclear_rows{job="J", pod="p-0"}', values: '0x10 2x60' }]
    quiet: 10m
    fires: 12m
    labels: { severity: critical, job: J, pod: p-0 }
    summary: 2 rows of node p-0 differ from other replicas without a majority for one value
  - alert: OutriggerCollectionFailing
    series:
      - { series: 'outrigger_failing_tombstone_collections{job="J", pod="p-0", shard="acme/orders"}', values: '_x10 1x60' }
      - { series: 'outrigger_failing_tombstone_collections{job="J", pod="p-0"}', values: '0x70' }
    quiet: 24m
    fires: 27m
    labels: { severity: warning, job: J, pod: p-0, shard: acme/orders }
    summary: Node p-0 cannot collect the tombstones of shard acme/orders
  - alert: OutriggerFilesChanged
    series: [{ series: 'outrigger_scrub_found_total{job="J", pod="p-0", kind="row"}', values: '0x10 1x60' }]
    quiet: 10m
    fires: 12m
    labels: { severity: warning, job: J, pod: p-0, kind: row }
    summary: Rows in files of node p-0 were changed behind its back
  - alert: OutriggerLimitNear
    series:
      - { series: 'outrigger_limit_use_ratio{job="J", pod="p-0", kind="org", limit="acme"}', values: '0.5x10 0.95x60' }
      # It is meant to be full.
      - { series: 'outrigger_limit_use_ratio{job="J", pod="p-0", kind="cache", limit="acme/cache"}', values: '1.1x70' }
    quiet: 15m
    fires: 17m
    labels: { severity: warning, job: J, pod: p-0, kind: org, limit: acme }
    summary: Node p-0 has used 95% of the limit of org acme
  - alert: OutriggerVolumeFilling
    series:
      - { series: 'kubelet_volume_stats_available_bytes{namespace="prod", persistentvolumeclaim="outrigger-data-app-outrigger-0"}', values: '50x10 10x60' }
      # Another's.
      - { series: 'kubelet_volume_stats_available_bytes{namespace="prod", persistentvolumeclaim="data-other-0"}', values: '1x60' }
      - { series: 'kubelet_volume_stats_capacity_bytes{namespace="prod", persistentvolumeclaim="data-other-0"}', values: '100x60' }
    quiet: 20m
    fires: 22m
    labels: { severity: warning, namespace: prod, persistentvolumeclaim: outrigger-data-app-outrigger-0 }
    summary: outrigger-data-app-outrigger-0 has 10% left
  - alert: OutriggerStaleReads
    series: [{ series: 'outrigger_fresh_reads_total{job="prod/app-outrigger-observers", pod="web", by="fallback"}', values: '0x10 60+60x60' }]
    quiet: 15m
    fires: 17m
    labels: { severity: warning, pod: web }
    summary: Node web answers reads without a majority
  - alert: OutriggerRefusedReads
    series: [{ series: 'outrigger_refused_reads_total{job="prod/app-outrigger-observers", pod="web"}', values: '0x10 60+60x60' }]
    quiet: 15m
    fires: 17m
    labels: { severity: warning, pod: web }
    summary: Node web refuses reads without a majority
  - alert: OutriggerAccessOutdated
    series: [{ series: 'outrigger_access_outdated{job="J", pod="p-0"}', values: '0x10 1x60' }]
    quiet: 20m
    fires: 22m
    labels: { severity: warning, job: J, pod: p-0 }
    summary: Node p-0 cannot use its changed configuration
  - alert: OutriggerOutboxStuck
    series: [{ series: 'outrigger_outbox_oldest_seconds{job="J", pod="p-0"}', values: '0x10 60+60x60' }]
    quiet: 16m
    fires: 18m
    labels: { severity: warning, job: J, pod: p-0 }
    summary: A local write has waited on p-0 for 8m 0s
