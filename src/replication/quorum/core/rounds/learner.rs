//! The learner: commits chosen records through the journal, and serves them to peers that pull them.
//!
//! A peer *pulls* a record if it has learned that the record is chosen, but does not have it. Peers are given by their slots. `stored` is
//! always what this node's store has of the key: its committed row, and the shard's GC floor.

use super::Rounds;
use crate::clock::Now;
use crate::replication::quorum::core::effect::Effect;
use crate::replication::quorum::core::files::Files;
use crate::replication::register::{Address, Body, Commit, Learned, Message, Record, Sealed};
use crate::replication::wire::ROWS_BYTES_PER_ANSWER;
use crate::store::{self, Stored, StoredRow};
use crate::types::{Ballot, Key, ShardId};

/// The most keys with pulls that wait for their record to be committed here. Further pulls are dropped.
const PULLS_MAX: usize = 65_536;

impl Rounds {
    /// Learns that the key's record of this ballot is chosen. The caller passes a resulting `Learned::Commit` to [`Rounds::seal_commit`].
    pub(crate) fn on_commit(&mut self, address: &Address, ballot: Ballot, stored: &Stored) -> Learned {
        self.acceptor.on_commit(address, ballot, stored)
    }

    /// Commits a chosen record that this node did not vote for. Returns `None` if it is already here.
    pub(crate) fn install(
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
        self.inherited_settled(&commit.address, commit.record.ballot);
    }

    /// Called if the store already has the record chosen at this ballot, or a later one. Closes the votes up to that ballot.
    pub(crate) fn on_stored(&mut self, address: &Address, ballot: Ballot, files: &mut Files) {
        self.acceptor.on_stored(address, ballot);
        self.settled(address, ballot, files);
    }

    /// Reads the stored row of each key. A stored row is settled, even if the journal left its vote undecided at a restart.
    /// Returns `None` if the shard's file has to be opened first.
    pub(crate) fn stored_all(
        &mut self,
        shard: &ShardId,
        keys: &[Key],
        files: &mut Files,
    ) -> Result<Option<Vec<Stored>>, store::Error> {
        let mut all = Vec::with_capacity(keys.len());
        for key in keys {
            let address = Address { shard: shard.clone(), key: key.clone() };
            let Some(stored) = files.stored(&address)? else { return Ok(None) };
            self.settled(&address, stored.ballot(), files);
            all.push(stored);
        }
        Ok(Some(all))
    }

    /// Handles a peer's request for the record chosen at this ballot. Returns the answer if the record is already here.
    pub(crate) fn on_pull(
        &mut self,
        from: usize,
        address: Address,
        ballot: Ballot,
        stored: &Stored,
    ) -> Option<Message> {
        match stored.row.as_ref().filter(|row| row.ballot >= ballot) {
            Some(row) => {
                let body = Body::Chosen { record: self.acceptor.record_of(&address, row.clone()) };
                return Some(Message { address, body });
            }
            // The key has since been deleted and garbage-collected. The next comparison will show that.
            None if stored.ballot() >= ballot => {}
            // Chosen, but not on this disk yet: answered when it is.
            None if self.pulls.len() < PULLS_MAX => {
                let pulled = self.pulls.entry(address).or_default().entry(from).or_default();
                *pulled = ballot.max(*pulled);
            }
            None => {}
        }
        None
    }

    /// Removes the waiting pulls that a record of this ballot answers, and returns their peers.
    pub(crate) fn take_pulls(&mut self, address: &Address, ballot: Ballot) -> Vec<usize> {
        let Some(pulling) = self.pulls.get_mut(address) else { return Vec::new() };
        let answered = pulling.extract_if(.., |_, pulled| *pulled <= ballot).map(|(to, _)| to).collect();
        if pulling.is_empty() {
            self.pulls.remove(address);
        }
        answered
    }

    /// Adds lineages to rows for a peer, so that it can detect writes that it has missed. If a row was overwritten after it was read, only
    /// the newer row's lineage is known. That row is then sent instead, unless the answer would grow by more than `ROWS_BYTES_PER_ANSWER`.
    pub(crate) fn records(&self, shard: &ShardId, rows: Vec<(Key, StoredRow)>, files: &Files) -> Vec<(Key, Record)> {
        let mut room = ROWS_BYTES_PER_ANSWER;
        let record = |(key, mut row): (Key, StoredRow)| {
            let address = Address { shard: shard.clone(), key };
            if self.acceptor.is_superseded(&address, row.ballot)
                && let Ok(Some(Stored { row: Some(newer), .. })) = files.stored(&address)
                && let Some(left) = (room + row.op.weight()).checked_sub(newer.op.weight())
            {
                (row, room) = (newer, left);
            }
            let record = self.acceptor.record_of(&address, row);
            (address.key, record)
        };
        rows.into_iter().map(record).collect()
    }
}
