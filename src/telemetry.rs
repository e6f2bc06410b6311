//! Every metric's name, kind, unit and meaning, in one table, so that docs, dashboards and code cannot disagree.
//!
//! On hot paths, a module keeps the handles of its metrics (`metrics::counter!` and so on) in its own structs, because looking a
//! metric up by name costs more than the operation that it counts.
//!
//! In the table, a *direct* round is one that skips the Prepare. The *outbox* holds the local writes, and one is *drained* once the
//! replicas have agreed on it. A *scrub* reads a shard's rows and compares them with the other replicas'.

/// What a metric is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Only rises.
    Counter,
    /// Goes up and down.
    Gauge,
    Histogram,
}

#[derive(Debug, Clone, Copy)]
pub struct Metric {
    /// Its name, with the unit at its end.
    pub name: &'static str,
    /// What it is.
    pub kind: Kind,
    /// What it means, with its labels.
    pub help: &'static str,
}

/// Turns each row (constant, kind, name, help text) into a constant with the metric's name, and an entry of `METRICS`.
macro_rules! metrics_table {
    ($($constant:ident, $kind:ident, $name:literal, $help:literal;)*) => {
        $(#[doc = $help] pub const $constant: &str = $name;)*
        /// All of them.
        pub const METRICS: &[Metric] = &[$(Metric { name: $name, kind: Kind::$kind, help: $help }),*];
    };
}

metrics_table! {
    DECISIONS, Counter, "outrigger_decisions_total", "Finished proposals, by decision: accept, reject, timeout.";
    PROPOSE_SECONDS, Histogram, "outrigger_propose_seconds", "Time from a proposal's arrival to its decision, by kind: write, read.";
    CHECKED_READS, Counter, "outrigger_checked_reads_total", "Keys read from this node's copy for a majority to confirm, by the outcome of their read: confirmed, outdated, unavailable.";
    FRESH_READS, Counter, "outrigger_fresh_reads_total", "Keys of fresh reads, by what answered for them: lease, majority, fallback. A fallback comes from this node's copy, and may be stale.";
    REFUSED_READS, Counter, "outrigger_refused_reads_total", "Keys whose read was refused, because no majority answered and the read could not fall back to a copy.";
    LEASES, Gauge, "outrigger_leases", "Keys in this node's tables of leases, by role: held, granted.";
    LEASE_RECALL_WAIT_SECONDS, Histogram, "outrigger_lease_recall_wait_seconds", "Time for which a vote was held back until leases on its keys were given up or had ended.";
    ROUNDS, Counter, "outrigger_rounds_total", "Rounds started, by kind: prepared, direct.";
    ROUNDS_REFUSED, Counter, "outrigger_rounds_refused_total", "Rounds that lost to another round and were retried.";
    FORWARDED, Counter, "outrigger_forwarded_total", "Updates that another replica proposed, because this node's ballots were ahead of the clocks.";
    SHIPPED_COMMANDS, Counter, "outrigger_shipped_commands_total", "Commands that this node forwarded and the home of their shard ran: on hot keys, without a copy, transactions, and pushes that a blocked pop may wait for.";
    SHIPMENTS_TAKEN_BACK, Counter, "outrigger_shipments_taken_back_total", "Times that this node took forwarded commands back from a home that was unresponsive or gone.";
    FOLDED_UPDATES, Histogram, "outrigger_folded_updates", "Updates combined into one round.";
    FSYNC_SECONDS, Histogram, "outrigger_journal_fsync_seconds", "Time to write and sync one batch of the journal.";
    BATCH_ENTRIES, Histogram, "outrigger_journal_batch_entries", "Entries in one batch of the journal.";
    JOURNAL_BYTES, Gauge, "outrigger_journal_bytes", "Size of the journal's segments on disk.";
    PENDING_FRAMES, Gauge, "outrigger_pending_frames", "Accepted frames not yet known to be chosen.";
    OUTBOX_WRITES, Gauge, "outrigger_outbox_writes", "Local writes that wait to be agreed on.";
    OUTBOX_BYTES, Gauge, "outrigger_outbox_bytes", "Memory used by the local writes in the outbox.";
    OUTBOX_OLDEST, Gauge, "outrigger_outbox_oldest_seconds", "How long the oldest local write in the outbox has waited.";
    OUTBOX_ENDED, Counter, "outrigger_outbox_ended_total", "Local writes that left the outbox, by outcome: drained, superseded by a newer version, replaced by a later local write.";
    APPLY_BACKLOG, Gauge, "outrigger_apply_backlog_frames", "Committed frames not yet applied to their shard file.";
    APPLY_SECONDS, Histogram, "outrigger_apply_seconds", "Time to apply one batch of committed frames to a shard file.";
    INBOX_DEPTH, Gauge, "outrigger_replication_inbox_messages", "Messages and proposals waiting for the register.";
    PEER_BATCH, Histogram, "outrigger_peer_batch_messages", "Protocol messages sent to one peer at once.";
    PEERS_LIVE, Gauge, "outrigger_peers_live", "Peers connected now.";
    PEER_ROUND_TRIP, Gauge, "outrigger_peer_round_trip_seconds", "Smoothed round-trip time, by peer.";
    CLOCK_SKEW, Gauge, "outrigger_peer_clock_skew_seconds", "How far a peer's clock is ahead of ours, by peer.";
    CLOCK_REFUSED, Counter, "outrigger_clock_refused_total", "Messages refused because their time was more than max_skew ahead.";
    AHEAD_OF_TIME, Gauge, "outrigger_ahead_of_time_seconds", "How far the voters' latest versions are ahead of this node's clock; 0 if versions follow the clock.";
    TIME_LEAD, Gauge, "outrigger_time_lead_seconds", "Clock offset: how far the cluster's time is ahead of or behind the wall clock; 0 unless clocks were set.";
    PEERS_REFUSED, Counter, "outrigger_peer_connections_refused_total", "Connections refused, by reason: tls, hello.";
    CERTIFICATE_EXPIRY, Gauge, "outrigger_certificate_expiry_timestamp_seconds", "When this node's certificate expires, in Unix seconds.";
    PORT_CERTIFICATE_EXPIRY, Gauge, "outrigger_socket_certificate_expiry_timestamp_seconds", "When the certificate of the TCP port expires, in Unix seconds.";
    PORT_CERTIFICATE_OUTDATED, Gauge, "outrigger_socket_certificate_outdated", "1 while the current files of socket.tls are unusable and the previous ones stay in use.";
    PORT_HANDSHAKES_FAILED, Counter, "outrigger_socket_tls_handshakes_failed_total", "TLS handshakes of clients that failed.";
    IDENTITY_OUTDATED, Gauge, "outrigger_identity_outdated", "1 while the current key or certificate files are unusable and the previous ones stay in use.";
    IDENTITY_CHANGES, Counter, "outrigger_identity_changes_total", "Times that changed key or certificate files were loaded.";
    ACCESS_OUTDATED, Gauge, "outrigger_access_outdated", "1 while the current configuration is unusable and the previous access rules and limits stay in use.";
    MESSAGES_DROPPED, Counter, "outrigger_peer_messages_dropped_total", "Messages dropped because a peer's queue was full.";
    PATCHES_SENT, Counter, "outrigger_peer_patches_total", "Messages sent as patches: differences to values that the peer has.";
    PATCHES_LACKED, Counter, "outrigger_peer_patches_lacked_total", "Patches that a peer could not apply, and requested again as complete messages.";
    MESSAGES_MALFORMED, Counter, "outrigger_peer_messages_malformed_total", "Messages from peers that could not be read.";
    SYNCED_ROWS, Counter, "outrigger_synced_rows_total", "Rows fetched from peers because this node had missed them.";
    COMPARISONS, Counter, "outrigger_comparisons_total", "Comparisons of all rows with a peer's, by outcome: same, different, failed.";
    COMPARISON_SECONDS, Histogram, "outrigger_comparison_seconds", "Time from the start of a comparison until this node had fetched the rows that it had missed.";
    COMPARED_BYTES, Counter, "outrigger_compared_bytes_total", "Bytes of responses received while comparing rows with peers and fetching missed rows.";
    COMPARED_ROWS, Counter, "outrigger_compared_rows_total", "Keys whose versions were compared with a peer's one by one.";
    DIGESTS_BUILT, Counter, "outrigger_digests_built_total", "Digests of shards built from all their rows, as after a crash.";
    SCRUBBED_ROWS, Counter, "outrigger_scrubbed_rows_total", "Rows that scrubs have read and compared with the other replicas', values included.";
    SCRUBBED_BYTES, Counter, "outrigger_scrubbed_bytes_total", "Bytes of keys and values in the rows that scrubs have read.";
    SCRUB_FOUND, Counter, "outrigger_scrub_found_total", "Changes that scrubs found and this program did not make, by kind: digest (rows were added or deleted, or their versions changed), row (differs from a majority of the replicas), unclear (replicas hold different values, and none has a majority), damage (SQLite finds the file damaged).";
    SCRUB_MENDED, Counter, "outrigger_scrub_mended_rows_total", "Rows repaired from a majority of the replicas.";
    SCRUB_UNCLEAR, Gauge, "outrigger_scrub_unclear_rows", "Rows that differ between replicas without a majority for one value, when their shards were last scrubbed here.";
    SCRUB_DAMAGED, Gauge, "outrigger_scrub_damaged_shards", "Shards whose files SQLite found damaged when they were last scrubbed here.";
    SCRUB_PASS, Gauge, "outrigger_scrub_last_pass_timestamp_seconds", "Time since which every shard of this node has been scrubbed, in Unix seconds; 0 if a shard has never been scrubbed.";
    TOMBSTONES, Gauge, "outrigger_tombstones", "Tombstones (records of deletions) on this node, as last counted.";
    TOMBSTONE_AGE, Gauge, "outrigger_tombstone_age_seconds", "Age of the oldest tombstone's ballot on this node, which may be half of tombstone_grace older than the deletion; 0 if there is none.";
    TOMBSTONES_DROPPED, Counter, "outrigger_tombstones_dropped_total", "Tombstones that this node has garbage-collected.";
    COLLECTIONS, Counter, "outrigger_tombstone_collections_total", "Attempts by this node to garbage-collect a shard's old tombstones on all replicas, by outcome: done, waiting (a replica is unreachable), different (a replica is not in sync yet), failed.";
    FAILING_COLLECTIONS, Gauge, "outrigger_failing_tombstone_collections", "Shards whose last three collections by this node have failed. The label shard names each, if admin.org_metrics_max allows names.";
    OLD_ROWS_REPAIRED, Counter, "outrigger_old_rows_repaired_total", "Rows below the GC floor in which this node's copy differed from a majority of the replicas, by action: removed, restored.";
    EXPIRED, Counter, "outrigger_expired_values_total", "Expired values whose deletion this node initiated.";
    FLUSHED, Counter, "outrigger_flushed_values_total", "Values that a flush had left in the files, and whose deletion this node initiated.";
    EVICTED, Counter, "outrigger_evicted_keys_total", "Keys that this node evicted to free space in a cache.";
    SWEPT_PAGES, Counter, "outrigger_swept_pages_total", "Pages of deleted, replaced or trimmed collections whose deletion this node initiated.";
    THROTTLED_WRITES, Counter, "outrigger_throttled_writes_total", "Writes that waited for shard files to keep up, or for eviction or the deletion of expired or dropped data.";
    TORN_SHARDS, Gauge, "outrigger_torn_shards", "Shards whose copy on this node may be inconsistent, holding only part of a transaction. Their lists, watches and backups wait until the node has caught up.";
    USED_SHARDS, Gauge, "outrigger_used_shards", "Shards that this node's clients use, by `copy`: complete, fetching, or none if the shard exceeds store.copy_size_max or the disk.";
    LOST_SHARDS, Gauge, "outrigger_lost_shards", "Shards whose files failed on this node. It does not vote on them until it has fetched their data from other replicas.";
    BACKUP_LAST, Gauge, "outrigger_backup_last_success_timestamp_seconds", "When the cluster's last good backup ended, in Unix seconds; 0 before the first. Only with backup.to.";
    BACKUP_SHIPPED, Gauge, "outrigger_backup_shipped_timestamp_seconds", "Time up to which the cluster's changes are backed up, in Unix seconds; 0 before the first backup that has rows.";
    BACKUP_INTERVAL, Gauge, "outrigger_backup_interval_seconds", "The value of backup.every.";
    BACKUP_VERIFIED, Gauge, "outrigger_backup_verified_timestamp_seconds", "When the cluster last read back all of its latest backup and found it intact, in Unix seconds; 0 before the first time.";
    BACKUP_VERIFY_INTERVAL, Gauge, "outrigger_backup_verify_interval_seconds", "The value of backup.verify_every.";
    BACKUP_HOLDER, Gauge, "outrigger_backup_holder", "1 on the node that makes the cluster's backups, 0 on the others.";
    BACKUP_UPLOADED, Counter, "outrigger_backup_uploaded_bytes_total", "Bytes of rows that this node's finished backups uploaded.";
    OPEN_SHARDS, Gauge, "outrigger_open_shards", "Shards held open.";
    REQUESTS, Counter, "outrigger_requests_total", "Requests on the socket, by dialect: http, resp.";
    REQUEST_ERRORS, Counter, "outrigger_request_errors_total", "Requests answered with an error, by dialect and error.";
    REQUEST_SECONDS, Histogram, "outrigger_request_seconds", "Time to answer a request, or a run of pipelined reads at once, by dialect and class: read, write, other.";
    CONNECTIONS, Gauge, "outrigger_connections", "Connections on the socket.";
    REPLIES_WAITING, Gauge, "outrigger_replies_waiting_bytes", "Replies on the socket that wait in memory for their clients to read them.";
    REPLIES_BOUND_MET, Counter, "outrigger_replies_bound_met_total", "Connections closed because unread replies reached a limit, by bound: connection, all.";
    POOL_USED, Gauge, "outrigger_pool_used", "How much of a limit on clients' in-flight work is in use, by pool. In bytes if the pool's name says so, otherwise a count.";
    POOL_SIZE, Gauge, "outrigger_pool_size", "The limit on clients' in-flight work, by pool. Near the limit, requests wait or are refused as busy.";
    SOCKET_LOST, Counter, "outrigger_socket_lost_total", "Times that the socket file was found removed or replaced, and had to be created again.";
    WATCHERS, Gauge, "outrigger_watchers", "Watchers of this node's changes.";
    WATCH_EVENTS, Counter, "outrigger_watch_events_total", "Changes sent to watchers.";
    WATCHES_CUT, Counter, "outrigger_watches_cut_total", "Watchers disconnected, by reason: overrun, lost, stopping.";
    KEYSPACE_EVENT_GAPS, Counter, "outrigger_keyspace_event_gaps_total", "Times that a subscriber may have missed keyspace events, as after the crash of the replica that reported them.";
    SUBSCRIBERS_CUT, Counter, "outrigger_subscribers_cut_total", "Subscribers disconnected because messages were published faster than they read them, or because this node may have missed some.";
    PUBLISHED_DROPPED, Counter, "outrigger_published_dropped_total", "Published messages that were not sent to a peer because too many were queued for it.";
    PUBLISHED_EARLY, Counter, "outrigger_published_early_total", "Times that a peer's messages were delivered before this node had the writes that preceded them, after waiting a second for those writes.";
    EPOCH, Gauge, "outrigger_epoch", "The number of the voter configuration that this node uses.";
    JOINT, Gauge, "outrigger_joint", "1 while a change of voters is under way, 0 otherwise.";
    MEMBERS, Gauge, "outrigger_members", "Members of the cluster, voters and observers.";
    VOTERS, Gauge, "outrigger_voters", "Voters; during a change, both the old and the new ones.";
    VOTERS_LIVE, Gauge, "outrigger_voters_live", "Voters that this node is connected to, itself included.";
    VOTERS_MISMATCH, Gauge, "outrigger_voters_mismatch", "1 while the voters do not match the pods of this node's StatefulSet, or the StatefulSet cannot be read.";
    VOTES, Gauge, "outrigger_votes", "1 if this node's disk has a vote that counts, 0 otherwise.";
    STORED_KEYS, Gauge, "outrigger_stored_keys", "Keys in this node's shard files, as last counted.";
    STORED_BYTES, Gauge, "outrigger_stored_bytes", "Size of this node's shard files and their logs, as last counted.";
    ORG_KEYS, Gauge, "outrigger_org_stored_keys", "Keys in this node's shard files, by org, for the admin.org_metrics_max largest orgs.";
    ORG_BYTES, Gauge, "outrigger_org_stored_bytes", "Size of this node's shard files and their logs, by org, for the admin.org_metrics_max largest orgs.";
    LIMIT_USE, Gauge, "outrigger_limit_use_ratio", "The fraction of a bytes_max that is used, by kind (org, shard, cache) and by the pattern of its limit. If a pattern matches several, the fullest is reported.";
    DISK_FREE, Gauge, "outrigger_disk_free_bytes", "Free space on the file system of the data directory.";
    DISK_SIZE, Gauge, "outrigger_disk_size_bytes", "Size of the file system of the data directory.";
    CPU_SECONDS, Counter, "outrigger_process_cpu_seconds_total", "Processor time of this process, user and system.";
    MEMORY_BYTES, Gauge, "outrigger_process_resident_memory_bytes", "Resident memory of this process.";
    START_TIME, Gauge, "outrigger_start_timestamp_seconds", "When this node started, in Unix seconds.";
    BUILD_INFO, Gauge, "outrigger_build_info", "Always 1, by version of the program.";
    SPANS_SENT, Counter, "outrigger_spans_sent_total", "Trace spans that the collector has accepted.";
    SPANS_DROPPED, Counter, "outrigger_spans_dropped_total", "Trace spans that were dropped, by reason: full (too many were queued), collector (it did not accept them).";
    LOG_DROPPED, Counter, "outrigger_log_lines_dropped_total", "Log lines dropped because standard error was not read in time.";
    READY, Gauge, "outrigger_ready", "1 once this node serves, 0 before and while draining.";
}

/// Tells the installed recorder every metric's meaning.
pub fn describe() {
    for metric in METRICS {
        match metric.kind {
            Kind::Counter => metrics::describe_counter!(metric.name, metric.help),
            Kind::Gauge => metrics::describe_gauge!(metric.name, metric.help),
            Kind::Histogram => metrics::describe_histogram!(metric.name, metric.help),
        }
    }
}

/// A size that Linux reports of this process, such as `VmRSS:`. It comes from the kernel's memory, so reading it does not block.
pub(crate) fn process_bytes(field: &str) -> Option<u64> {
    bytes_in("/proc/self/status", field)
}

/// The machine's memory, whatever limit the process has.
pub(crate) fn system_memory_bytes() -> Option<u64> {
    bytes_in("/proc/meminfo", "MemTotal:")
}

/// The processor time that the process has used itself, and in the kernel.
pub(crate) fn process_cpu_times() -> Option<(std::time::Duration, std::time::Duration)> {
    /// The unit of times in `/proc`, whatever the kernel's own tick is.
    const TICK_MS: u64 = 10;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // utime and stime are fields 14 and 15. The second is the program's name in brackets, which may hold anything.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut next = || Some(std::time::Duration::from_millis(fields.next()?.parse::<u64>().ok()? * TICK_MS));
    next().zip(next())
}

fn bytes_in(path: &str, field: &str) -> Option<u64> {
    let status = std::fs::read_to_string(path).ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix(field))?.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_prefixed_unique_and_carry_their_unit() {
        let mut seen = std::collections::HashSet::new();
        for metric in METRICS {
            assert!(metric.name.starts_with("outrigger_"), "{}", metric.name);
            assert!(seen.insert(metric.name), "{} stands twice", metric.name);
            assert_eq!(metric.name.ends_with("_total"), metric.kind == Kind::Counter, "{}", metric.name);
            assert!(metric.help.ends_with('.'), "{}", metric.name);
        }
    }
}
