//! Submits entries to the journal, and handles the replies of the journal's thread.
//!
//! The journal is compacted in three steps (`appender.rs`):
//!
//! 1. A *rotation* begins a new segment, which repeats all entries that are still needed.
//! 2. The shard files are synced. A stalled or lost file cannot take its frames, so those were *carried* into the new segment in step 1.
//! 3. The old segments are removed.
//!
//! The journal's thread also writes the node header, a small file with facts about this disk and its peers' disks.

use std::collections::BTreeSet;

use super::Files;
use super::appender::ShardSyncRequest;
use crate::clock::Now;
use crate::cluster::memory::PeerDiskRecords;
use crate::replication::journal::{JournalError, Submission};
use crate::replication::quorum::input::Input;
use crate::replication::register::{Acceptor, Address, Entry, Lineage, Record};
use crate::store::{self, StoredRow};
use crate::types::ShardId;

impl Files {
    /// Submits the acceptor's entries to the journal. `to_keep` yields what the rest of the driver still needs from old segments. It is
    /// called only for a rotation. `now` is `None` while the node is unsure of the cluster's time.
    pub(crate) fn append(&mut self, now: Option<Now>, acceptor: &mut Acceptor, to_keep: impl FnOnce() -> Vec<Entry>) {
        if !self.journal.is_busy() {
            self.store.on_journal_batch();
        }
        let mut kept = Vec::new();
        if self.journal.is_about_to_rotate() {
            self.journal.carried_shards = self.shards_to_carry();
            kept = to_keep();
            for shard in &self.journal.carried_shards {
                for (key, StoredRow { op, upd, ballot }) in self.store.unapplied(shard) {
                    let record = Record { ballot, upd, op, lineage: Lineage::default() };
                    kept.push(Entry::Chosen(Address { shard: shard.clone(), key }, record));
                }
            }
        }
        self.journal.append(acceptor, kept, now);
    }

    /// Says whether this node is an observer, or yet to join as one. Its journal is then kept small.
    pub(crate) fn set_observer(&self, is_observer: bool) {
        self.journal.set_observer(is_observer);
    }

    /// Submits all that is left, before the journal is closed.
    pub(crate) fn append_last(&mut self, acceptor: &mut Acceptor) {
        self.journal.append_last(acceptor);
    }

    /// The shards whose file is stalled or lost, so that a new segment has to repeat their unapplied frames.
    fn shards_to_carry(&self) -> BTreeSet<ShardId> {
        self.store.stalled().into_iter().chain(self.lost.keys().cloned()).collect()
    }

    /// Handles a batch that has become durable. `rotated_at` is its number if it began a new segment. `closed_segments` counts the old
    /// segments. If it is time to sync the shard files, returns the argument for [`Files::sync_shard_files`].
    pub(crate) fn on_durable(
        &mut self,
        now: Now,
        rotated_at: Option<u64>,
        closed_segments: usize,
    ) -> Option<ShardSyncRequest> {
        self.journal.on_durable(now, rotated_at, closed_segments)
    }

    /// Syncs the shard files on another thread, so that the journal can drop the batches numbered below `first_kept_batch`. The result
    /// comes back to `on_shard_files_synced`.
    pub(crate) fn sync_shard_files(&self, ShardSyncRequest { first_kept_batch }: ShardSyncRequest) {
        let (store, inputs) = (self.store.clone(), self.inputs.clone());
        let carried = self.journal.carried_shards.clone();
        tokio::spawn(async move {
            let synced = crate::blocking::run(move || store.sync_all_but(&carried)).await;
            let result = synced.unwrap_or(Err(store::Error::Closed));
            // The send fails only during shutdown.
            let _ = inputs.send(Input::ShardFilesSynced { before: first_kept_batch, result }).await;
        });
    }

    pub(crate) fn on_shard_files_synced(&mut self, now: Now, first_kept_batch: u64, result: Result<(), store::Error>) {
        // Another file has stalled or failed since the segment began, so a new segment has to carry its frames too.
        if result.is_err() && !self.shards_to_carry().is_subset(&self.journal.carried_shards) {
            return self.journal.rotate_again();
        }
        self.journal.on_shard_files_synced(now, first_kept_batch, result);
    }

    pub(crate) fn on_journal_full(&mut self, now: Now, error: &JournalError) {
        self.journal.on_full(now, error);
        self.readiness_changed = true;
    }

    /// Handles the news that the journal has disk space again, after `on_journal_full`.
    pub(crate) fn on_journal_has_space(&mut self) {
        self.journal.on_free_space();
        self.readiness_changed = true;
    }

    pub(crate) fn on_journal_failed(&mut self) {
        self.journal.on_failed();
    }

    /// True once nothing will be durable any more.
    pub(crate) fn is_journal_dead(&self) -> bool {
        self.journal.is_dead()
    }

    /// Saves the *peer-disk record*, this node's record of its peers' disks, if one is given. Returns the number of the latest save, unless
    /// that is durable already. A newly connected peer's votes count only after that save: otherwise a restart could hide that the peer's
    /// disk was replaced.
    pub(crate) fn save_peer_disks(&mut self, record: Option<PeerDiskRecords>) -> Option<u64> {
        self.journal.save_peer_disks(record)
    }

    /// Counts one more durable save of the peer-disk record, and returns the total.
    pub(crate) fn on_peer_disks_saved(&mut self) -> u64 {
        self.journal.on_peer_disks_saved()
    }

    /// Records in the node header that the peers know this node's name with another disk.
    pub(crate) fn record_displaced(&mut self, why: String) {
        self.journal.submit_header_change(Submission::Displace(why));
    }

    /// Records durably that this disk has caught up, as of this epoch, on all shards that its node replicates.
    pub(crate) fn record_caught_up(&mut self, epoch: u64) {
        let caught_up = Submission::Level(epoch);
        self.journal.submit_header_change(caught_up);
    }

    /// Records durably that this disk must not vote any more, and why.
    pub(crate) fn record_fenced(&mut self, why: &str) {
        let fenced = Submission::Bar(why.to_owned());
        self.journal.submit_header_change(fenced);
    }
}
