//! Background rounds without a client, which find out whether an open vote was chosen and complete it if necessary (rule 7 of
//! docs/protocol.md). An *open* vote is a record that a replica has accepted without learning the outcome. Such a round is queued as a
//! read whose `settles_vote_of` names that replica, which the quorum then has to include.

use std::time::Duration;

use super::action::Action;
use super::contention::OnLoss;
use super::message::Address;
use super::proposer::Proposer;
use super::round::{Round, RoundStatus};
use super::updates::{OpId, Pending};
use crate::clock::Now;
use crate::store::update::Update;
use crate::types::{Ballot, RoundKind};

impl Proposer {
    /// Finds out what became of a record that this node accepted and never heard of again. No client waits for
    /// the result. If the record was chosen, or has to be completed, it is returned as [`Action::Chosen`].
    pub fn settle(&mut self, address: Address, id: OpId, deadline: Duration) {
        if self.find_quorum(&address.shard).is_err() || self.keys.contains_key(&address) {
            return;
        }
        let queue = self.keys.entry(address.clone()).or_default();
        queue.waiting.push_back(Pending {
            id,
            update: Update::read(),
            deadline,
            settles_vote_of: Some(self.config.me),
            on_loss: OnLoss::Retry,
        });
        self.actions.push(Action::Start(address));
    }

    /// Like `settle`, for the vote at `ballot` of another replica, `voter`. That replica cannot run the round itself, because its ballots
    /// are too far ahead of the other nodes' clocks. The quorum includes it, so the vote is completed if it may have been chosen.
    /// Otherwise the key's record is chosen once more, above the vote.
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
        let is_free = !self.keys.contains_key(&address) && !self.transactions.is_busy(&address);
        if is_free && self.find_quorum(&address.shard).is_ok() {
            let (update, settles) = (Update::read_above(ballot), Some(voter));
            let pending = Pending { id, update, deadline, settles_vote_of: settles, on_loss: OnLoss::Retry };
            self.keys.entry(address.clone()).or_default().waiting.push_back(pending);
            self.actions.push(Action::Start(address));
        }
    }
}

impl Round {
    /// Handles a refusal by another replica. If the round was to settle that replica's vote, it gives that up: either the vote is no longer
    /// open or the replica will ask again, and clients that joined the round must not wait.
    pub(super) fn stop_settling_vote_of(&mut self, voter: usize) -> RoundStatus {
        let count_before = self.updates.len();
        self.updates.retain(|pending| pending.settles_vote_of != Some(voter));
        let has_removed_last_client = self.updates.len() < count_before && self.is_idle();
        if has_removed_last_client { RoundStatus::Ended } else { RoundStatus::Running }
    }
}
