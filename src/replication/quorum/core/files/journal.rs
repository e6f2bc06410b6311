//! Submits entries to the journal and handles the replies of its thread. All shard files are synced before old segments are
//! removed. A stalled or lost file cannot take its frames, so those are carried over into the new segment.
//!
//! Beginning a new segment is a *rotation*. `self.disk` is the driver's side of the journal, and `self.manager` is the store. `has_news`
//! says that the node's readiness may have changed. The last methods have the journal's thread record facts about this disk and its peers.

use std::collections::BTreeSet;

use super::Files;
use crate::clock::Now;
use crate::cluster::memory::PeerMemory;
use crate::replication::journal::{JournalError, Submission};
use crate::replication::quorum::input::Input;
use crate::replication::register::{Acceptor, Address, Entry, Lineage, Record};
use crate::store::{self, StoredRow};
use crate::types::ShardId;

impl Files {
    /// Submits the acceptor's entries to the journal. `to_keep` yields what the rest of the driver still needs from old segments. It is
    /// called only for a rotation. `now` is `None` while the node is unsure of the cluster's time.
    pub(crate) fn append(&mut self, now: Option<Now>, acceptor: &mut Acceptor, to_keep: impl FnOnce() -> Vec<Entry>) {
        let mut kept = Vec::new();
        if self.disk.is_about_to_rotate() {
            self.disk.carried = self.to_carry();
            kept = to_keep();
            for shard in &self.disk.carried {
                for (key, StoredRow { op, upd, ballot }) in self.manager.unapplied(shard) {
                    let record = Record { ballot, upd, op, lineage: Lineage::default() };
                    kept.push(Entry::Chosen(Address { shard: shard.clone(), key }, record));
                }
            }
        }
        // Once the store has seen a value that expires, the journal gets a mark that this data directory has held such values.
        self.disk.needs_mark = self.manager.has_met_expiring();
        self.disk.append(acceptor, kept, now);
    }

    /// Submits all that is left, before the journal is closed.
    pub(crate) fn append_last(&mut self, acceptor: &mut Acceptor) {
        self.disk.append_last(acceptor);
    }

    /// The shards whose file is stalled or lost, so that a new segment has to repeat their unapplied frames.
    fn to_carry(&self) -> BTreeSet<ShardId> {
        self.manager.stalled().into_iter().chain(self.lost.keys().cloned()).collect()
    }

    /// Handles a batch that has become durable. If it is time to sync the shard files, returns the batch number to pass to
    /// [`Files::sync`].
    pub(crate) fn on_durable(&mut self, now: Now, rotated_at: Option<u64>, closed_segments: usize) -> Option<u64> {
        self.disk.on_durable(now, rotated_at, closed_segments)
    }

    /// Syncs the shard files on another thread, so that the journal can drop the batches numbered below `before`. The result comes back
    /// to `on_synced`.
    pub(crate) fn sync(&self, before: u64) {
        let (manager, inputs) = (self.manager.clone(), self.inputs.clone());
        let carried = self.disk.carried.clone();
        tokio::spawn(async move {
            let synced = crate::blocking::spawn(move || manager.sync_all_but(&carried)).await;
            // The send fails only during shutdown.
            let _ = inputs.send(Input::Synced { before, result: synced.unwrap_or(Err(store::Error::Closed)) }).await;
        });
    }

    pub(crate) fn on_synced(&mut self, now: Now, before: u64, result: Result<(), store::Error>) {
        // Another file has stalled or failed since the segment began, so a new segment has to carry its frames too.
        if result.is_err() && !self.to_carry().is_subset(&self.disk.carried) {
            return self.disk.rotate_again();
        }
        self.disk.on_synced(now, before, result);
    }

    pub(crate) fn on_journal_full(&mut self, now: Now, error: &JournalError) {
        self.disk.on_full(now, error);
        self.has_news = true;
    }

    /// Handles the news that the journal has disk space again, after `on_journal_full`.
    pub(crate) fn on_journal_space(&mut self) {
        self.disk.on_free_space();
        self.has_news = true;
    }

    pub(crate) fn on_journal_failed(&mut self) {
        self.disk.on_failed();
    }

    /// True once nothing will be durable any more.
    pub(crate) fn is_journal_dead(&self) -> bool {
        self.disk.is_dead()
    }

    /// Saves the record of the peers' disks, if one is given. Returns `Some(n)` if votes must wait until `n` saves are durable.
    pub(crate) fn remember(&mut self, memory: Option<PeerMemory>) -> Option<u64> {
        self.disk.remember(memory)
    }

    /// Counts one more durable save of the peer memory, and returns the total.
    pub(crate) fn on_remembered(&mut self) -> u64 {
        self.disk.on_remembered()
    }

    /// Records in the node header that the peers know this node's name with another disk.
    pub(crate) fn note_displaced(&mut self, why: String) {
        self.disk.note(Submission::Displace(why));
    }

    /// Records durably that this disk has caught up, as of this epoch, on all shards that its node replicates.
    pub(crate) fn note_caught_up(&mut self, epoch: u64) {
        self.disk.note(Submission::Level(epoch));
    }

    /// Records durably that this disk must not vote any more, and why.
    pub(crate) fn note_fenced(&mut self, why: &str) {
        self.disk.note(Submission::Bar(why.to_owned()));
    }
}
