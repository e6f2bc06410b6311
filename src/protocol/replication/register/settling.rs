//! Rounds that have no client: they find out what became of an open vote (rule 7).

use std::time::Duration;

use super::action::Action;
use super::contention::OnLoss;
use super::message::Address;
use super::proposer::Proposer;
use super::round::{OpId, Pending, Round};
use crate::clock::Now;
use crate::store::update::Update;
use crate::types::{Ballot, RoundKind};

impl Proposer {
    /// Finds out what became of a record that this node accepted and never heard of again (rule 7). Nobody is told;
    /// where it was chosen, or has to be, it comes out as [`Action::Chosen`].
    pub fn settle(&mut self, address: Address, id: OpId, deadline: Duration) {
        if self.find_quorum(&address.shard).is_err() || self.keys.contains_key(&address) {
            return;
        }
        let queue = self.keys.entry(address.clone()).or_default();
        queue.waiting.push_back(Pending {
            id,
            update: Update::read(),
            deadline,
            settles: Some(self.config.me),
            on_loss: OnLoss::Retry,
        });
        self.actions.push(Action::Start(address));
    }

    /// The same for the vote that another replica gave at `ballot`, whose disk is ahead of time. The vote is heard, so it is completed if
    /// it may have been chosen. Otherwise the key's record is chosen once more, above it.
    pub fn settle_for(
        &mut self,
        now: Now,
        voter: usize,
        (address, ballot): (Address, Ballot),
        id: OpId,
        deadline: Duration,
    ) {
        if ballot.kind() != RoundKind::Single {
            return self.settle_bundle_of(now, voter, address, deadline);
        }
        let is_free = !self.keys.contains_key(&address) && !self.transactions.is_busy(&address);
        if is_free && self.find_quorum(&address.shard).is_ok() {
            let (update, settles) = (Update::read_above(ballot), Some(voter));
            let pending = Pending { id, update, deadline, settles, on_loss: OnLoss::Retry };
            self.keys.entry(address.clone()).or_default().waiting.push_back(pending);
            self.actions.push(Action::Start(address));
        }
    }
}

impl Round {
    /// Another replica has refused. If the round is to settle its vote, that is open no more, or it asks again: clients whose updates have
    /// joined the round must not wait for it. False if that leaves the round nobody.
    pub(super) fn give_up_settling_for(&mut self, voter: usize) -> bool {
        let before = self.updates.len();
        self.updates.retain(|pending| pending.settles != Some(voter));
        self.updates.len() == before || !self.is_idle()
    }
}
