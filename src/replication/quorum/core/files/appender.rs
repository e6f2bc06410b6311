//! Appends to the journal and compacts it. Only one append is in flight, so entries that arrive meanwhile share the next sync (group
//! commit). The `Appender` also tracks whether the disk is full, and submits changes of the node header.
//!
//! *Compaction* removes old segments once the shard files hold their contents. It has three steps:
//!
//! 1. An append *rotates*: it begins a new segment, and copies forward what is still needed from the old ones.
//! 2. The appender returns a [`ShardSyncRequest`]. The caller syncs the shard files, and calls `on_shard_files_synced`.
//! 3. The old segments are dropped.
//!
//! The *peer-disk record* is this node's durable record of its peers' disks.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::clock::Now;
use crate::cluster::memory::PeerDiskRecords;
use crate::replication::journal::{JournalError, JournalWriter, Submission};
use crate::replication::register::{Acceptor, Entry};
use crate::store;
use crate::types::ShardId;

/// The number of closed journal segments that triggers a compaction.
const COMPACT_AT_SEGMENTS: usize = 3;
/// How long after a failed compaction the next is tried.
const COMPACT_RETRY: Duration = Duration::from_secs(10);

/// How often the journal is compacted while disk space is tight.
const LOW_SPACE_COMPACTION_INTERVAL: Duration = Duration::from_secs(1);
/// How long deletions are still accepted after a batch has found the disk full. Meanwhile the store releases the space that is
/// reserved for them.
const DELETIONS_REFUSED_AFTER: Duration = Duration::from_millis(1_500);

/// The state of the journal's compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Compaction {
    Idle,
    /// The next append starts a new segment, and copies into it what is still needed from the old ones.
    Due,
    /// That append is in flight, or the sync of the shard files that follows it.
    Running,
    /// The shard files could not be synced. The retry reuses the segment that began with this batch.
    Failed(u64),
}

/// Asks the caller to sync the shard files. After that, the segments before the batch `first_kept_batch` can be dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::replication::quorum) struct ShardSyncRequest {
    pub(super) first_kept_batch: u64,
}

/// The driver's end of the journal's thread.
#[derive(Debug)]
pub(in crate::replication::quorum) struct Appender {
    writer: JournalWriter,
    in_flight: bool,
    compaction: Compaction,
    /// The shards whose file could not be written when the last compaction began. Their unapplied frames were copied forward, so the sync
    /// of the shard files skips them. Only `journal.rs` uses this.
    pub(super) carried_shards: BTreeSet<ShardId>,
    /// No compaction before then: the last one failed.
    compact_after: Duration,
    /// How many saves of the peer-disk record were submitted, and how many of them are durable.
    peer_saves_submitted: u64,
    peer_saves_durable: u64,
    /// When the last compaction ended, successfully or not.
    compacted_at: Duration,
    /// Something was appended since the last compaction began.
    has_entries_since_rotation: bool,
    /// Why a batch waits for disk space, and since when.
    full_reason_and_since: Option<(String, Duration)>,
    /// The disk has been full for so long that even deletions are refused.
    refuses_deletions: bool,
    /// The journal's thread has ended: nothing will become durable any more.
    is_dead: bool,
}

impl Appender {
    pub(in crate::replication::quorum) fn new(writer: JournalWriter) -> Self {
        Self {
            writer,
            in_flight: false,
            compaction: Compaction::Idle,
            carried_shards: BTreeSet::new(),
            compact_after: Duration::ZERO,
            peer_saves_submitted: 0,
            peer_saves_durable: 0,
            compacted_at: Duration::ZERO,
            has_entries_since_rotation: true,
            full_reason_and_since: None,
            refuses_deletions: false,
            is_dead: false,
        }
    }

    /// Why nothing can be stored now.
    pub(super) fn full_error(&self) -> Option<&str> {
        self.full_reason_and_since.as_ref().map(|(why, _)| why.as_str())
    }

    /// Why nothing can be stored, if that has lasted so long that even deletions are refused.
    pub(super) fn deletions_refused_error(&self) -> Option<&str> {
        self.full_error().filter(|_| self.refuses_deletions)
    }

    /// Updates `refuses_deletions`. If `compact_early`, compacts even if there are few old segments.
    pub(super) fn on_slow_tick(&mut self, now: Now, compact_early: bool) -> Option<ShardSyncRequest> {
        self.refuses_deletions = self
            .full_reason_and_since
            .as_ref()
            .is_some_and(|(_, since)| now.monotonic >= *since + DELETIONS_REFUSED_AFTER);
        let is_due = compact_early && now.monotonic >= self.compacted_at + LOW_SPACE_COMPACTION_INTERVAL;
        if is_due { self.compact(self.has_entries_since_rotation) } else { None }
    }

    /// True once nothing will be durable any more.
    pub(super) fn is_dead(&self) -> bool {
        self.is_dead
    }

    pub(super) fn on_failed(&mut self) {
        self.is_dead = true;
    }

    /// Whether a batch is in flight.
    pub(super) fn is_busy(&self) -> bool {
        self.in_flight
    }

    pub(super) fn set_observer(&self, is_observer: bool) {
        self.writer.set_observer(is_observer);
    }

    /// Whether the next append begins a compaction.
    pub(super) fn is_about_to_rotate(&self) -> bool {
        self.compaction == Compaction::Due && !self.in_flight
    }

    /// Restarts the compaction in progress. That is needed if one more shard's file has become unusable, because the new segment lacks that
    /// shard's frames.
    pub(super) fn rotate_again(&mut self) {
        self.compaction = Compaction::Due;
    }

    /// Submits the acceptor's pending entries, unless a batch is already in flight. `kept` is everything else that a rotation has to copy
    /// forward. If the time is known, the ceiling advances with the batch.
    pub(super) fn append(&mut self, acceptor: &mut Acceptor, kept: Vec<Entry>, now: Option<Now>) {
        let rotate = self.compaction == Compaction::Due;
        if self.in_flight || !(acceptor.needs_flush() || rotate) {
            return;
        }
        if let Some(now) = now {
            acceptor.extend_ceiling(now);
        }
        let (mut entries, lsn) = acceptor.take_entries();
        self.has_entries_since_rotation = !rotate;
        if rotate {
            self.compaction = Compaction::Running;
            entries.push(Entry::Ceiling(acceptor.ceiling()));
            entries.extend(acceptor.entries_to_rewrite());
            entries.extend(kept);
        }
        self.in_flight = self.writer.submit(Submission::Append { entries, lsn, rotate });
    }

    /// Submits all that is left, before the journal is closed.
    pub(super) fn append_last(&mut self, acceptor: &mut Acceptor) {
        let (entries, lsn) = acceptor.take_entries();
        if !entries.is_empty() {
            self.writer.submit(Submission::Append { entries, lsn, rotate: false });
        }
    }

    /// Handles a durable batch. `rotated_at` is its number if it began a compaction's new segment.
    pub(super) fn on_durable(
        &mut self,
        now: Now,
        rotated_at: Option<u64>,
        closed_segments: usize,
    ) -> Option<ShardSyncRequest> {
        self.in_flight = false;
        if let Some(first_kept_batch) = rotated_at {
            return Some(ShardSyncRequest { first_kept_batch });
        }
        if now.monotonic < self.compact_after {
            return None;
        }
        self.compact(closed_segments >= COMPACT_AT_SEGMENTS)
    }

    /// Retries a compaction that failed, or schedules a new one if that `is_worthwhile`.
    fn compact(&mut self, is_worthwhile: bool) -> Option<ShardSyncRequest> {
        match self.compaction {
            Compaction::Failed(first_kept_batch) => {
                self.compaction = Compaction::Running;
                return Some(ShardSyncRequest { first_kept_batch });
            }
            Compaction::Idle if is_worthwhile => self.compaction = Compaction::Due,
            Compaction::Idle | Compaction::Due | Compaction::Running => {}
        }
        None
    }

    /// Handles the end of the shard files' sync. On success, drops the segments before batch `first_kept_batch`. Otherwise schedules a
    /// retry.
    pub(super) fn on_shard_files_synced(&mut self, now: Now, first_kept_batch: u64, result: Result<(), store::Error>) {
        self.compacted_at = now.monotonic;
        match result {
            Ok(()) => {
                self.compaction = Compaction::Idle;
                self.writer.submit(Submission::DropBefore(first_kept_batch));
            }
            Err(error) => {
                self.compaction = Compaction::Failed(first_kept_batch);
                self.compact_after = now.monotonic + COMPACT_RETRY;
                tracing::warn!(%error, "the shard files could not be synced; the journal keeps its segments");
            }
        }
    }

    pub(super) fn on_full(&mut self, now: Now, error: &JournalError) {
        tracing::error!(%error, "the disk is full: the journal waits for free space");
        self.full_reason_and_since = Some((
            format!("disk full, even for deletions: remove other files, or enlarge the volume ({error})"),
            now.monotonic,
        ));
    }

    pub(super) fn on_free_space(&mut self) {
        tracing::info!("the journal has free space again");
        (self.full_reason_and_since, self.refuses_deletions) = (None, false);
    }

    /// Saves the peer-disk record, if one is given. Returns the number of the latest save, unless that is durable already.
    pub(super) fn save_peer_disks(&mut self, record: Option<PeerDiskRecords>) -> Option<u64> {
        if let Some(record) = record
            && self.writer.submit(Submission::Remember(record))
        {
            self.peer_saves_submitted += 1;
        }
        (self.peer_saves_submitted > self.peer_saves_durable).then_some(self.peer_saves_submitted)
    }

    /// Counts one more durable save of the peer-disk record, and returns the total.
    pub(super) fn on_peer_disks_saved(&mut self) -> u64 {
        self.peer_saves_durable += 1;
        self.peer_saves_durable
    }

    /// Submits a change of the node header that nothing waits for.
    pub(super) fn submit_header_change(&mut self, change: Submission) {
        self.writer.submit(change);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::OsClock;
    use crate::replication::journal::{Durability, Journal, JournalConfig, WriterEvent};
    use crate::replication::register::{AcceptorConfig, Address, Lineage, LocalWrite, Lsn, Record, Restored};
    use crate::store::update::Op;
    use crate::types::{Ballot, Key, ShardId, Value};

    /// Regression: a ceiling, vote or refusal that was only in an old segment was removed with it, so a restarted node broke its
    /// promises. The test journals one of each and a local write, compacts, and expects all four after reopening.
    #[tokio::test]
    async fn what_is_needed_of_old_segments_is_in_the_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let address = |key| Address { shard: ShardId::parse("acme", "a").unwrap(), key: Key::parse(key).unwrap() };
        let (op, ceiling) = (Op::Put(Value::from("v")), Ballot(1 << 40));
        let vote = Record { ballot: Ballot(7), upd: Ballot(7), op: op.clone(), lineage: Lineage::default() };
        let own = Entry::Local(address("own"), LocalWrite { upd: Ballot(8), op });
        let (mut journal, _) = Journal::open(JournalConfig::at(dir.path()), 1).unwrap();
        let refused = Entry::Refused(address("k").shard, Ballot(5));
        let old = [Entry::Ceiling(ceiling), Entry::Accepted(address("k"), vote.clone()), refused, own.clone()];
        journal.append(&old, Lsn(4)).unwrap();
        let (events, mut written) = tokio::sync::mpsc::unbounded_channel();
        let mut appender = Appender::new(JournalWriter::spawn(journal, OsClock::shared(), events).unwrap());
        let refused = [(address("k").shard, Ballot(5))].into();
        let restored = Restored { ceiling, pending: vec![(address("k"), vote)], refused, bundles: Vec::new() };
        let mut acceptor = Acceptor::new(AcceptorConfig::default(), restored);
        let now = Now { wall: 0, monotonic: Duration::ZERO };
        assert_eq!(appender.on_durable(now, None, COMPACT_AT_SEGMENTS), None);
        appender.append(&mut acceptor, vec![own], Some(now));
        let Some(WriterEvent::Durable { rotated_at: Some(at), .. }) = written.recv().await else {
            panic!("expected a durable batch that began a segment")
        };
        appender.on_shard_files_synced(now, at, Ok(()));
        drop(appender);
        let (journal, recovered) = Journal::open(JournalConfig::at(dir.path()), 1).unwrap();
        assert_eq!((journal.closed_segments(), recovered.damage), (1, None), "the old segment is removed");
        assert_eq!(recovered.restored.ceiling, ceiling);
        assert_eq!(recovered.restored.refused.len(), 1);
        assert_eq!((recovered.restored.pending.len(), recovered.outbox.len()), (1, 1));
    }

    /// Regression: a shard file that could not be synced cost a new segment every ten seconds, until the disk was full.
    #[test]
    fn a_compaction_that_failed_is_tried_again_with_the_segment_it_has() {
        let dir = tempfile::tempdir().unwrap();
        let config =
            JournalConfig { segment_bytes: 1 << 16, durability: Durability::Os, ..JournalConfig::at(dir.path()) };
        let (journal, _) = Journal::open(config, 1).unwrap();
        let (events, _written) = tokio::sync::mpsc::unbounded_channel();
        let mut appender = Appender::new(JournalWriter::spawn(journal, OsClock::shared(), events).unwrap());
        let mut acceptor = Acceptor::new(AcceptorConfig::default(), Restored::default());
        let at = |seconds| Now { wall: 0, monotonic: Duration::from_secs(seconds) };
        let sync_request = Some(ShardSyncRequest { first_kept_batch: 7 });
        assert_eq!(appender.on_durable(at(0), None, COMPACT_AT_SEGMENTS), None);
        appender.append(&mut acceptor, Vec::new(), Some(at(0)));
        assert_eq!(appender.on_durable(at(0), Some(7), COMPACT_AT_SEGMENTS), sync_request);
        // The new segment began at batch 7. After each failed sync, nothing is retried within `COMPACT_RETRY`. Then the sync is requested
        // again for the same batch, and not a second time while it runs.
        for round in 1..4 {
            appender.on_shard_files_synced(at(round * 20), 7, Err(store::Error::Timeout));
            assert_eq!(
                appender.on_durable(at(round * 20 + 1), None, COMPACT_AT_SEGMENTS),
                None,
                "no retry before `COMPACT_RETRY`"
            );
            assert_eq!(appender.on_durable(at(round * 20 + 11), None, COMPACT_AT_SEGMENTS), sync_request);
            assert_eq!(
                appender.on_durable(at(round * 20 + 19), None, COMPACT_AT_SEGMENTS),
                None,
                "no second sync while one runs"
            );
        }
        appender.on_shard_files_synced(at(100), 7, Ok(()));
        assert_eq!((appender.on_durable(at(111), None, 0), appender.compaction), (None, Compaction::Idle));
    }
}
