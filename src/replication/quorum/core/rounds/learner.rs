//! The learner's part of `Rounds`: passes the news of chosen records to the acceptor, and serves those records to peers that pull them.
//!
//! A chosen record takes three steps:
//!
//! 1. `on_commit` or `install_record` learns of it.
//! 2. [`Rounds::seal_commit`] (`gaps.rs`) makes it an effect that waits for the journal.
//! 3. Once the store has it, the core calls `on_visible`.
//!
//! Terms:
//!
//! - A peer *pulls* a record if it has learned that the record is chosen, but does not have it. Peers are given by their slots.
//! - `files` is the journal and the shard files. `stored` is what they have of a key: its committed row, and the shard's GC floor.
//!   `stored.ballot()` is the row's ballot, or that floor if the key has no row.
//! - `mark_settled` (`open.rs`) wakes the tasks and the local reads that waited for this node's vote on a key to be decided.

use super::Rounds;
use crate::clock::Now;
use crate::replication::quorum::core::effect::Effect;
use crate::replication::quorum::core::files::Files;
use crate::replication::register::{Address, Body, Commit, Learned, Message, Record, Sealed};
use crate::replication::wire::ROWS_BYTES_PER_ANSWER;
use crate::store::{self, BoundedRows, LargeValues, Stored, StoredRow};
use crate::types::{Ballot, Key, ShardId};

/// The most keys with pulls that wait for their record to be committed here. Further pulls are dropped.
const PULLS_MAX: usize = 65_536;

impl Rounds {
    /// Learns that the key's record of this ballot is chosen. The caller passes a resulting `Learned::Commit` to [`Rounds::seal_commit`].
    pub(crate) fn on_commit(&mut self, address: &Address, ballot: Ballot, stored: &Stored) -> Learned {
        self.acceptor.on_commit(address, ballot, stored)
    }

    /// Commits a chosen record that this node did not vote for. Returns `None` if it is already here.
    pub(crate) fn install_record(
        &mut self,
        now: Now,
        address: &Address,
        record: Record,
        stored: &Stored,
        files: &Files,
    ) -> Option<Sealed<Effect>> {
        let commit = self.acceptor.install(now, address, record, stored)?;
        Some(self.seal_commit(commit, stored, files))
    }

    /// Called when a chosen record has reached the store, so that reads see it.
    pub(crate) fn on_visible(&mut self, commit: &Commit) {
        self.acceptor.on_applied(commit);
        self.proposer.on_chosen(&commit.address, &commit.record);
    }

    /// Learns of a chosen record of a remote shard.
    pub(crate) fn on_chosen_without_copy(
        &mut self,
        now: Now,
        Commit { address, record }: &Commit,
        ends_local_write: bool,
    ) {
        self.proposer.observe(now, record.ballot);
        self.proposer.on_chosen(address, record);
        if ends_local_write {
            self.acceptor.journal_end_of_local_write(address, record);
        }
    }

    /// Called if the store already has the record chosen at this ballot, or a later one. Closes the votes up to that ballot.
    pub(crate) fn on_already_stored(&mut self, address: &Address, ballot: Ballot, files: &mut Files) {
        self.acceptor.on_stored(address, ballot);
        self.mark_settled(address, ballot, files);
    }

    /// Reads the committed row of each key, and marks the votes that these rows cover as settled. Returns `None` if the shard's file has to
    /// be opened first.
    pub(crate) fn read_rows(
        &mut self,
        shard: &ShardId,
        keys: &[Key],
        large_values: LargeValues,
        files: &mut Files,
    ) -> Result<Option<BoundedRows>, store::Error> {
        let Some(rows) = files.all_stored(shard, keys, large_values)? else { return Ok(None) };
        if files.unsettled_keys() > 0 || !self.waiters.is_empty() {
            for (key, stored) in keys.iter().zip(&rows.stored) {
                self.mark_settled(&Address { shard: shard.clone(), key: key.clone() }, stored.ballot(), files);
            }
        }
        Ok(Some(rows))
    }

    /// Handles a peer's request for the record chosen at this ballot. Returns the answer if the record is already here.
    pub(crate) fn on_pull(
        &mut self,
        from: usize,
        address: Address,
        ballot: Ballot,
        stored: &Stored,
    ) -> Option<Message> {
        if let Some(row) = stored.row.as_ref().filter(|row| row.ballot >= ballot) {
            let body = Body::Chosen { record: self.acceptor.record_of(&address, row.clone()) };
            return Some(Message { address, body });
        }
        // If the key has since been deleted and garbage-collected, the peer learns that from its next comparison of rows.
        let is_garbage_collected = stored.ballot() >= ballot;
        // Otherwise the record is not on this disk yet, and the pull waits until it is.
        if !is_garbage_collected && self.pulls.len() < PULLS_MAX {
            let needed_ballot_by_peer = self.pulls.entry(address).or_default();
            let needed_ballot = needed_ballot_by_peer.entry(from).or_default();
            *needed_ballot = ballot.max(*needed_ballot);
        }
        None
    }

    /// Removes the waiting pulls that a record of this ballot answers, and returns their peers.
    pub(crate) fn take_pulls(&mut self, address: &Address, ballot: Ballot) -> Vec<usize> {
        let Some(needed_ballot_by_peer) = self.pulls.get_mut(address) else { return Vec::new() };
        let answered = needed_ballot_by_peer.extract_if(.., |_, needed| *needed <= ballot).map(|(to, _)| to).collect();
        if needed_ballot_by_peer.is_empty() {
            self.pulls.remove(address);
        }
        answered
    }

    /// Turns rows into records for a peer, by adding their lineages. Those let the peer detect writes that it has missed.
    ///
    /// The acceptor knows only the lineage of a key's newest row. So a row that was overwritten since the caller read it is replaced by
    /// the newer one, as long as the answer does not grow by more than `ROWS_BYTES_PER_ANSWER`.
    pub(crate) fn with_lineages(
        &self,
        shard: &ShardId,
        rows: Vec<(Key, StoredRow)>,
        files: &Files,
    ) -> Vec<(Key, Record)> {
        let mut spare_bytes = ROWS_BYTES_PER_ANSWER;
        let to_record = |(key, mut row): (Key, StoredRow)| {
            let address = Address { shard: shard.clone(), key };
            if self.acceptor.is_superseded(&address, row.ballot)
                && let Ok(Some(Stored { row: Some(newer), .. })) = files.stored(&address)
            {
                let (old_bytes, new_bytes) = (row.op.value_bytes(), newer.op.value_bytes());
                if new_bytes <= old_bytes + spare_bytes {
                    spare_bytes = old_bytes + spare_bytes - new_bytes;
                    row = newer;
                }
            }
            let record = self.acceptor.record_of(&address, row);
            (address.key, record)
        };
        rows.into_iter().map(to_record).collect()
    }
}
