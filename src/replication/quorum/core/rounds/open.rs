//! Tracks this node's undecided (*open*) votes, and the helper tasks that wait until they are committed here. Waiting speeds
//! nothing up: a record's proposer commits it, and if the proposer is gone, it is completed like any stale vote.
//!
//! The votes that are open when this node installs a joint epoch are *inherited*: the change of voters waits until they are decided.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use tokio::sync::oneshot;

use super::Rounds;
use crate::cluster::membership::Membership;
use crate::replication::quorum::core::files::Files;
use crate::replication::register::Address;
use crate::types::{Ballot, ShardId};

/// Maximum number of waiting helpers. Further ones are refused.
const WAITERS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Waiters(Vec<OpenVotes>);

/// The records that one helper waits for. A commit of the key at that ballot or a higher one settles the record,
/// because a later record builds on what was chosen before.
#[derive(Debug)]
struct OpenVotes {
    records: HashMap<Address, Ballot>,
    done: oneshot::Sender<()>,
}

impl Waiters {
    /// Drops each waiter that waits for a key that `is_stuck`. Its helper sees a closed channel instead of a confirmation.
    fn turn_away(&mut self, is_stuck: impl Fn(&Address) -> bool) {
        self.0.retain(|open| !open.records.keys().any(&is_stuck));
    }

    /// Takes note of a commit; returns the waiters that have nothing left to wait for.
    fn settled(&mut self, address: &Address, ballot: Ballot) -> Vec<oneshot::Sender<()>> {
        for open in &mut self.0 {
            if open.records.get(address).is_some_and(|record| *record <= ballot) {
                open.records.remove(address);
            }
        }
        let is_over = |open: &mut OpenVotes| open.records.is_empty() || open.done.is_closed();
        self.0.extract_if(.., is_over).map(|open| open.done).collect()
    }
}

impl Rounds {
    /// Replies once all records of `shard` that were accepted here so far, up to that ballot, are visible.
    pub(crate) fn settle_upto(&mut self, shard: &ShardId, upto: Ballot, done: oneshot::Sender<()>) {
        let records = self.acceptor.pending_of(shard).filter(|(_, ballot)| *ballot <= upto).collect();
        self.settle_records(records, done);
    }

    /// Replies once each of these records, or a later one of its key, is visible.
    fn settle_records(&mut self, records: HashMap<Address, Ballot>, done: oneshot::Sender<()>) {
        self.waiters.0.retain(|open| !open.done.is_closed());
        // `confirm` signals `done` once all that is on its way to the journal is durable. Beyond the limit, `done` is dropped.
        if records.is_empty() {
            self.confirm(done);
        } else if self.waiters.0.len() < WAITERS_MAX {
            self.waiters.0.push(OpenVotes { records, done });
        }
    }

    /// Up to `limit` votes that have been open since before the time `before`.
    pub(crate) fn stale(&mut self, before: Duration, limit: usize) -> Vec<(Address, Ballot)> {
        self.acceptor.stale(before, limit)
    }

    /// Records that the key is decided up to this ballot. Answers the helpers that waited only for that, and notifies the store.
    pub(crate) fn settled(&mut self, address: &Address, ballot: Ballot, files: &mut Files) {
        for done in self.waiters.settled(address, ballot) {
            self.confirm(done);
        }
        files.settle(address, ballot);
    }

    /// Called when this node installs an epoch. A joint epoch has to wait for the votes that are undecided now.
    pub(crate) fn inherit_votes(&mut self, membership: &Membership) {
        self.inherited = if membership.is_joint() { self.acceptor.all_pending().collect() } else { BTreeMap::new() };
    }

    /// Replies once all votes that this node cast before it installed the joint epoch are decided.
    pub(crate) fn settle_inherited(&mut self, done: oneshot::Sender<()>) {
        let open = self.inherited.iter().map(|(address, ballot)| (address.clone(), *ballot)).collect();
        self.settle_records(open, done);
    }

    /// Removes what is settled from what the joint epoch waits for.
    pub(super) fn inherited_settled(&mut self, address: &Address, ballot: Ballot) {
        if self.inherited.get(address).is_some_and(|open| *open <= ballot) {
            self.inherited.remove(address);
        }
    }

    /// The joint epoch no longer waits for votes that are stuck. They stay open, and the new replicas settle them
    /// (rule 7 of docs/protocol.md).
    pub(crate) fn give_up_inherited(&mut self, is_stuck: impl Fn(&Address) -> bool) {
        self.inherited.retain(|address, _| !is_stuck(address));
        self.waiters.turn_away(is_stuck);
    }

    /// Drops this node's votes on shards that it no longer replicates. The new replicas know their outcome. `me` is this node's slot.
    pub(crate) fn let_votes_go(&mut self, me: Option<usize>, membership: &Membership, files: &mut Files) {
        let Some(me) = me else { return };
        let gone = self.acceptor.let_go(|shard| membership.is_replica(shard, me));
        for (address, ballot) in gone {
            self.inherited_settled(&address, ballot);
            self.settled(&address, ballot, files);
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
        let (done, mut waits) = oneshot::channel();
        let records = HashMap::from([(address("k"), Ballot(5)), (address("l"), Ballot(7))]);
        let mut waiters = Waiters(vec![OpenVotes { records, done }]);
        assert!(waiters.settled(&address("k"), Ballot(4)).is_empty());
        assert!(waiters.settled(&address("l"), Ballot(9)).is_empty());
        assert!(waiters.settled(&address("l"), Ballot(9)).is_empty(), "a key counts once");
        assert!(waits.try_recv().is_err());
        let over = waiters.settled(&address("k"), Ballot(5));
        assert_eq!((over.len(), waiters.0.len()), (1, 0));
    }
}
