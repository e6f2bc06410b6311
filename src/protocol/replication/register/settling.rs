//! Background rounds without a client, which *settle* an open vote: they find out whether it was chosen, and complete it if necessary
//! (rule 7 of docs/protocol.md). An *open* vote is a record that a replica has accepted without learning the outcome.
//!
//! Such a round is queued as a read. Its `settles_vote_of` is the slot of the replica with the vote, which the quorum then has to include.
//! Nothing is queued if the key is in use or no quorum is reachable. The vote then stays open, and the driver asks again later.

use std::time::Duration;

use super::action::Action;
use super::contention::OnConflict;
use super::message::Address;
use super::proposer::Proposer;
use super::round::{Round, RoundStatus};
use super::updates::{OpId, PendingUpdate};
use crate::clock::Now;
use crate::store::update::Update;
use crate::types::{Ballot, Key, RoundKind, ShardId};

impl Proposer {
    /// Finds out what became of a record that this node accepted and never heard of again. No client waits for
    /// the result. If the record was chosen, or has to be completed, it is returned as [`Action::Chosen`].
    pub fn settle(&mut self, address: Address, id: OpId, deadline: Duration) {
        if self.check_quorum(&address.shard).is_err() || self.has_updates_for(&address) {
            return;
        }
        let queue = self.keys.entry(address.clone()).or_default();
        queue.waiting.push_back(PendingUpdate {
            id,
            update: Update::read(),
            deadline,
            settles_vote_of: Some(self.config.me),
            on_conflict: OnConflict::Retry,
        });
        self.actions.push(Action::Start(address));
    }

    /// Like `settle`, for the vote at `ballot` of the replica in the slot `voter`, which cannot run the round itself. Ballots are
    /// timestamps, and acceptors refuse those that lie far in the future. That replica's ballots do, as happens after its clock was ahead.
    ///
    /// The vote is completed if it may have been chosen. Otherwise the key's record is chosen once more, above the vote.
    pub fn settle_for(
        &mut self,
        now: Now,
        voter: usize,
        (address, ballot): (Address, Ballot),
        id: OpId,
        deadline: Duration,
    ) {
        // A ballot of any other kind belongs to a bundle, which needs a round over several keys.
        if ballot.kind() != RoundKind::Single {
            return self.settle_bundle_of(now, voter, address, deadline);
        }
        self.read_above(Some(voter), (address, ballot), id, deadline);
    }

    /// Settles this node's tentative record or bundle at `ballot`, by its keys (rule 28 of docs/protocol.md). The replicas may never have
    /// heard of it, so each key's record is chosen once more if it is lower.
    pub fn settle_tentative(
        &mut self,
        now: Now,
        shard: &ShardId,
        keys: Vec<Key>,
        ballot: Ballot,
        id: OpId,
        deadline: Duration,
    ) {
        match keys.first().filter(|_| ballot.kind() == RoundKind::Single).cloned() {
            Some(key) => self.read_above(None, (Address { shard: shard.clone(), key }, ballot), id, deadline),
            None => self.settle_tentative_bundle(now, shard, keys, ballot, deadline),
        }
    }

    fn read_above(
        &mut self,
        settles_vote_of: Option<usize>,
        (address, ballot): (Address, Ballot),
        id: OpId,
        deadline: Duration,
    ) {
        let is_free = !self.has_updates_for(&address) && !self.transactions.is_busy(&address);
        if is_free && self.check_quorum(&address.shard).is_ok() {
            let update = Update::read_above(ballot);
            let pending = PendingUpdate { id, update, deadline, settles_vote_of, on_conflict: OnConflict::Retry };
            self.keys.entry(address.clone()).or_default().waiting.push_back(pending);
            self.actions.push(Action::Start(address));
        }
    }

    /// Whether updates of the key are queued, or are in a running round.
    pub(super) fn has_updates_for(&self, address: &Address) -> bool {
        self.keys.contains_key(address)
    }
}

impl Round {
    /// Removes the read that was to settle the vote of `voter`, because that replica has refused the round. Either the vote is no longer
    /// open, or the replica will ask again. Clients that joined the round then no longer have to wait for that replica's answer.
    pub(super) fn stop_settling_vote_of(&mut self, voter: usize) -> RoundStatus {
        let count_before = self.updates.len();
        self.updates.retain(|pending| pending.settles_vote_of != Some(voter));
        let has_removed_last_update = self.updates.len() < count_before && self.has_no_clients();
        if has_removed_last_update { RoundStatus::Ended } else { RoundStatus::Running }
    }
}
