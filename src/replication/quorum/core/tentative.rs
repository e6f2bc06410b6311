//! *Tentative* records (rule 28 of docs/protocol.md). A node that has a copy of a shard, and is no replica of it, journals its clients' writes
//! while the replicas vote on them. It can then show a write as soon as that is chosen, without a sync of its own in between.
//!
//! The acceptor keeps them as it keeps votes, but nobody is told of them.

use super::requests::forward_target;
use super::{Core, Task};
use crate::clock::Now;
use crate::replication::quorum::copies::CopyState;
use crate::replication::quorum::copy_requests::prefetch;
use crate::replication::quorum::handles::Handles;
use crate::replication::register::{Address, Bundle, Record};
use crate::store::update::Op;
use crate::store::{LargeValues, Stored};
use crate::timers::SETTLE_ROUND_TIMEOUT;
use crate::types::{Ballot, Key, ShardId};

impl Core {
    /// Whether an Accept of this shard asks for no vote here.
    pub(super) fn is_only_learner(&self, shard: &ShardId) -> bool {
        self.members.me().is_some() && !self.rounds.is_replica(self.members.me(), shard)
    }

    /// None is taken while those from before a restart are undecided, which thus need no mark of their own.
    fn takes_tentative<'a>(&self, shard: &ShardId, ops: impl IntoIterator<Item = &'a Op>) -> bool {
        self.is_only_learner(shard)
            && !shard.is_system()
            && self.handles.copies.state_of(shard) == Some(CopyState::Complete)
            && self.files.unsettled_keys() == 0
            && self.members.active_slot().is_some()
            && self.rounds.can_store_records(&self.files)
            && self.files.has_space_for(shard, ops)
    }

    /// Journals a record that this node has proposed.
    pub(super) fn journal_tentative_record(&mut self, now: Now, address: &Address, record: &Record) {
        if self.takes_tentative(&address.shard, [&record.op])
            && let Some(stored) = self.stored_without_waiting(&address.shard, std::slice::from_ref(&address.key))
            && let Some(stored) = stored.first()
            && let Err(broken) = self.rounds.journal_tentative_record(now, address, record.clone(), stored)
        {
            self.on_rule_violation(&broken);
        }
    }

    /// Journals a bundle of which this node is a learner.
    pub(super) fn journal_tentative_bundle(&mut self, now: Now, bundle: Bundle) {
        let (shard, ballot, keys) = (bundle.shard.clone(), bundle.ballot, bundle.keys().cloned().collect::<Vec<_>>());
        if self.takes_tentative(&shard, bundle.records.iter().map(|(_, record)| &record.op))
            && let Some(stored) = self.stored_without_waiting(&shard, &keys)
        {
            match self.rounds.journal_tentative_bundle(now, bundle, &stored) {
                Ok(()) => self.advance_learner(now, &shard, ballot),
                Err(broken) => self.on_rule_violation(&broken),
            }
        }
    }

    /// A write whose rows are in a closed or slow file is journalled once it is chosen.
    fn stored_without_waiting(&mut self, shard: &ShardId, keys: &[Key]) -> Option<Vec<Stored>> {
        if self.handles.store.would_block(shard, || keys.to_vec()) {
            return None;
        }
        Some(self.rounds.read_rows(shard, keys, LargeValues::IfFew, &mut self.files).ok()??.stored)
    }

    /// Ends a tentative record or bundle whose outcome has not been heard for too long. It has this `ballot`, and these `keys`.
    ///
    /// One from before a restart may have been acknowledged, and a copy has to show that write. A round decides it if the copy is
    /// complete and peers take this node's ballots. Otherwise a new fetch of the copy takes its place. Any other is dropped: if it is
    /// chosen after all, it arrives like another node's write.
    pub(super) fn end_tentative(&mut self, now: Now, shard: &ShardId, keys: Vec<Key>, ballot: Ballot) {
        let address = |key: &Key| Address { shard: shard.clone(), key: key.clone() };
        let Some(first) = keys.first().map(address) else { return };
        let Handles { store, copies, first_copy_tx, .. } = &self.handles;
        if !store.has_unsettled_keys(shard) || shard.is_system() || copies.is_remote(shard) {
            self.rounds.drop_tentative(&first, ballot, &mut self.files);
            // The acceptor has ignored the commits of lower ballots, as it does for a vote that it is going to settle.
            self.files.mark_record_dropped();
        } else if self.has_complete_copy(shard) && forward_target(now, &first, &self.members, &self.rounds).is_none() {
            // The round commits nothing for a key whose tombstone is collected. The copy's GC floor settles that.
            keys.iter().for_each(|key| self.run_task(now, Task::CloseVotes(address(key))));
            let deadline = now.monotonic + SETTLE_ROUND_TIMEOUT;
            self.rounds.settle_tentative(now, shard, keys, ballot, self.requests.next_op_id(), deadline);
        } else {
            copies.set_incomplete(shard);
            prefetch(first_copy_tx, shard);
        }
    }

    /// Drops all tentative records and bundles of the shard.
    pub(super) fn drop_tentative_in(&mut self, shard: &ShardId) {
        if self.is_only_learner(shard) {
            self.rounds.drop_votes_unless(|other| other != shard, &mut self.files);
        }
    }
}
