//! Lets background tasks wait until some of this node's undecided votes are *settled*: until the record, or a later one of its key, is
//! visible here. Garbage collection, comparisons of rows and changes of voters do that, because they need every record that may have been
//! chosen.
//!
//! This file only waits. A vote is settled by its proposer or, if that is gone, by `requests/stale.rs`.
//!
//! *Pre-joint* votes are those that were undecided when this node installed a joint epoch. The change of voters waits for them.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use tokio::sync::oneshot;

use super::Rounds;
use crate::cluster::membership::Membership;
use crate::replication::quorum::core::files::Files;
use crate::replication::register::Address;
use crate::types::{Ballot, ShardId};

/// Maximum number of waiting tasks. Further ones are refused.
const WAITERS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Waiters(Vec<VoteWaiter>);

/// The records that one task waits for. A commit of the key at that ballot or a higher one settles the record,
/// because a later record builds on what was chosen before.
#[derive(Debug)]
struct VoteWaiter {
    records: HashMap<Address, Ballot>,
    done: oneshot::Sender<()>,
}

impl Waiters {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Drops each waiter that waits for a key that `is_stuck`. Its task sees a closed channel instead of a confirmation.
    fn drop_stuck(&mut self, is_stuck: impl Fn(&Address) -> bool) {
        self.0.retain(|waiter| !waiter.records.keys().any(&is_stuck));
    }

    /// Handles a commit. Returns the waiters that have nothing left to wait for.
    fn on_settled(&mut self, address: &Address, ballot: Ballot) -> Vec<oneshot::Sender<()>> {
        for waiter in &mut self.0 {
            if waiter.records.get(address).is_some_and(|record| *record <= ballot) {
                waiter.records.remove(address);
            }
        }
        let is_finished = |waiter: &mut VoteWaiter| waiter.records.is_empty() || waiter.done.is_closed();
        self.0.extract_if(.., is_finished).map(|waiter| waiter.done).collect()
    }
}

impl Rounds {
    /// Replies once all records of `shard` that were accepted here so far, up to that ballot, are visible.
    pub(crate) fn notify_when_settled_upto(&mut self, shard: &ShardId, upto: Ballot, done: oneshot::Sender<()>) {
        let records = self.acceptor.pending_of(shard).filter(|(_, ballot)| *ballot <= upto).collect();
        self.notify_when_settled(records, done);
    }

    /// Replies once each of these records, or a later one of its key, is visible.
    fn notify_when_settled(&mut self, records: HashMap<Address, Ballot>, done: oneshot::Sender<()>) {
        self.waiters.0.retain(|waiter| !waiter.done.is_closed());
        // Beyond the limit, `done` is dropped.
        if records.is_empty() {
            self.notify_when_durable(done);
        } else if self.waiters.0.len() < WAITERS_MAX {
            self.waiters.0.push(VoteWaiter { records, done });
        }
    }

    /// Up to `limit` votes that have been undecided since before the time `before`.
    pub(crate) fn stale_votes(&mut self, before: Duration, limit: usize) -> Vec<(Address, Ballot)> {
        self.acceptor.stale_votes(before, limit)
    }

    /// Records that the key is settled up to this ballot. Notifies the tasks that waited only for that, and releases local reads.
    pub(crate) fn mark_settled(&mut self, address: &Address, ballot: Ballot, files: &mut Files) {
        if self.pre_joint_votes.get(address).is_some_and(|vote| *vote <= ballot) {
            self.pre_joint_votes.remove(address);
        }
        for done in self.waiters.on_settled(address, ballot) {
            self.notify_when_durable(done);
        }
        files.release_reads(address, ballot);
    }

    /// Called when this node installs an epoch. A joint epoch has to wait for the votes that are undecided now.
    pub(crate) fn remember_pre_joint_votes(&mut self, membership: &Membership) {
        self.pre_joint_votes =
            if membership.is_joint() { self.acceptor.all_pending().collect() } else { BTreeMap::new() };
    }

    /// Replies once all votes that this node cast before it installed the joint epoch are decided.
    pub(crate) fn notify_when_pre_joint_votes_settled(&mut self, done: oneshot::Sender<()>) {
        let votes = self.pre_joint_votes.iter().map(|(address, ballot)| (address.clone(), *ballot)).collect();
        self.notify_when_settled(votes, done);
    }

    /// Stops waiting for the votes that are *stuck* because their shard has lost its majority. They stay undecided, and the new replicas
    /// settle them (rule 7 of docs/protocol.md).
    pub(crate) fn give_up_pre_joint_votes(&mut self, is_stuck: impl Fn(&Address) -> bool) {
        self.pre_joint_votes.retain(|address, _| !is_stuck(address));
        self.waiters.drop_stuck(is_stuck);
    }

    /// Drops the open votes and tentative records of all shards but those that are kept. The replicas know the outcomes.
    pub(crate) fn drop_votes_unless(&mut self, is_kept: impl Fn(&ShardId) -> bool, files: &mut Files) {
        let dropped = self.acceptor.drop_votes_of_former_shards(is_kept);
        self.on_votes_dropped(dropped, files);
    }

    pub(crate) fn drop_tentative(&mut self, address: &Address, ballot: Ballot, files: &mut Files) {
        let dropped = self.acceptor.drop_tentative(address, ballot);
        self.on_votes_dropped(dropped, files);
    }

    /// Drops this node's votes up to a GC floor that it adopts.
    pub(crate) fn drop_votes_upto(&mut self, shard: &ShardId, floor: Ballot, files: &mut Files) {
        let dropped = self.acceptor.drop_votes_upto(shard, floor);
        self.on_votes_dropped(dropped, files);
    }

    fn on_votes_dropped(&mut self, dropped: Vec<(Address, Ballot)>, files: &mut Files) {
        for (address, ballot) in dropped {
            self.mark_settled(&address, ballot, files);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Key;

    #[test]
    fn a_commit_at_or_above_the_record_settles_it_and_one_below_does_not() {
        let address = |key: &str| Address { shard: ShardId::parse("", "a").unwrap(), key: Key::parse(key).unwrap() };
        let (done, mut reply) = oneshot::channel();
        let records = HashMap::from([(address("k"), Ballot(5)), (address("l"), Ballot(7))]);
        let mut waiters = Waiters(vec![VoteWaiter { records, done }]);
        assert!(waiters.on_settled(&address("k"), Ballot(4)).is_empty());
        assert!(waiters.on_settled(&address("l"), Ballot(9)).is_empty());
        assert!(waiters.on_settled(&address("l"), Ballot(9)).is_empty(), "a key counts once");
        assert!(reply.try_recv().is_err());
        let finished = waiters.on_settled(&address("k"), Ballot(5));
        assert_eq!((finished.len(), waiters.0.len()), (1, 0));
    }
}
