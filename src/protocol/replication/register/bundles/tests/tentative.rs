//! Rule 28 in the simulated cluster of the tests of transactions: a node that is no replica journals a write before that is chosen.
//!
//! Such a node, like a replica, may show a record while its journal lacks the news that the record is chosen. So the world checks that a
//! crash takes nothing from a node's local reads: they show what they showed before, or wait for a record that will.

use std::collections::BTreeMap;
use std::time::Duration;

use super::world::{Effect, Fault, SETTLE_BATCH_MAX, SETTLING_OP, VOTERS, World, address, key, shard};
use super::{TEST_TIMEOUT, adds_to};
use crate::replication::register::{Address, Bundle, Learned, OnConflict, Record};
use crate::types::{Ballot, Key};

pub(super) const READ_GONE_BACK: &str = "a crash has taken a record from local reads";

/// What a node's crashes mean for its local reads.
#[derive(Clone, Default, Hash)]
pub(super) struct LocalReads {
    /// The highest ballot that each key had on the node at a crash.
    shown: BTreeMap<Key, Ballot>,
    /// The open records that the last restart found. Reads of a key wait until it has that ballot.
    held: BTreeMap<Key, Ballot>,
}

impl World {
    /// Whether node `n` has a copy of the shard, but is no replica of it.
    pub(super) fn is_only_learner(&self, n: usize) -> bool {
        !self.is_voter(n) && self.learners.as_ref().is_some_and(|learners| learners.contains(&n))
    }

    /// Whether some local reads of node `n` wait for a record from before its restart.
    pub(super) fn holds_reads(&self, n: usize) -> bool {
        self.nodes[n].local_reads.held.iter().any(|(key, held)| self.stored(n, key).ballot() < *held)
    }

    /// Node `n` has proposed this record.
    pub(super) fn journal_tentative_record(&mut self, n: usize, address: &Address, record: Record) {
        if self.is_only_learner(n) && !self.holds_reads(n) {
            let (now, stored) = (self.now(n), self.stored(n, &address.key));
            drop(self.nodes[n].acceptor.on_accept(now, address, record, &stored).unwrap());
            self.on_tentative_taken(n);
        }
    }

    /// Node `n` is a learner of this bundle.
    pub(super) fn journal_tentative_bundle(&mut self, n: usize, bundle: Bundle) {
        if !self.holds_reads(n) {
            let (now, ballot) = (self.now(n), bundle.ballot);
            let stored: Vec<_> = bundle.keys().map(|key| self.stored(n, key)).collect();
            drop(self.nodes[n].acceptor.on_accept_all(now, bundle, &stored).unwrap());
            self.on_tentative_taken(n);
            self.advance_learner(n, ballot);
        }
    }

    fn on_tentative_taken(&mut self, n: usize) {
        if self.fault == Some(Fault::TentativeNotJournalled) {
            self.nodes[n].acceptor.take_entries();
        }
    }

    /// Shows the tentative record of node `n` that has this ballot, which is chosen. Does nothing if the node has no such record.
    pub(super) fn commit_tentative_record(&mut self, n: usize, address: &Address, ballot: Ballot) {
        let stored = self.stored(n, &address.key);
        if self.is_only_learner(n)
            && let Learned::Commit(commit) = self.nodes[n].acceptor.on_commit(address, ballot, &stored)
        {
            self.run_when_durable(n, commit.map(|commit| Effect::Commit(vec![commit])));
        }
    }

    /// Node `n` is about to crash.
    pub(super) fn remember_shown_rows(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        for (key, row) in &node.table.rows {
            raise(&mut node.local_reads.shown, key, row.ballot);
        }
    }

    /// Node `n` has restarted.
    pub(super) fn hold_reads(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        node.local_reads.held.clear();
        if self.fault != Some(Fault::ReadsNotHeld) {
            for (address, ballot) in node.acceptor.all_pending() {
                raise(&mut node.local_reads.held, &address.key, ballot);
            }
        }
    }

    /// Node `n` has dropped these records, so its reads no longer wait for them.
    pub(super) fn release_reads(&mut self, n: usize, dropped: &[(Address, Ballot)]) {
        let is_dropped =
            |key: &Key, held| dropped.iter().any(|(address, ballot)| address.key == *key && *ballot >= held);
        self.nodes[n].local_reads.held.retain(|key, held| !is_dropped(key, *held));
    }

    /// Whether some node's local read may now show an older record than before a crash.
    pub(super) fn has_local_read_gone_back(&self) -> bool {
        self.nodes.iter().any(|node| {
            let LocalReads { shown, held } = &node.local_reads;
            let earliest_read = |key| node.table.get(key).ballot().max(held.get(key).copied().unwrap_or_default());
            shown.iter().any(|(key, shown)| earliest_read(key) < *shown)
        })
    }

    /// Node `n`, which is no replica, has heard nothing of its tentative records for too long. Rounds decide those from before a
    /// restart, and the others are dropped.
    pub(super) fn end_tentative(&mut self, n: usize, timeout: Duration) {
        let (now, needs_rounds) = (self.now(n), self.holds_reads(n) && self.fault != Some(Fault::HeldRecordDropped));
        let acceptor = &mut self.nodes[n].acceptor;
        let records = acceptor.stale_votes(now.monotonic, SETTLE_BATCH_MAX);
        let bundles = acceptor.stale_bundles(now.monotonic, SETTLE_BATCH_MAX).into_iter().filter_map(|(_, keys)| {
            let ballot = keys.iter().filter_map(|key| acceptor.write_intent_ballot(&address(key))).min()?;
            Some((keys, ballot))
        });
        let stale: Vec<_> =
            records.into_iter().map(|(address, ballot)| (vec![address.key], ballot)).chain(bundles).collect();
        for (keys, ballot) in stale {
            if needs_rounds {
                let node = &mut self.nodes[n];
                keys.iter().for_each(|key| node.acceptor.on_stored(&address(key), node.table.get(key).ballot()));
                node.proposer.settle_tentative(now, &shard(), keys, ballot, SETTLING_OP, now.monotonic + timeout);
            } else {
                let dropped = self.nodes[n].acceptor.drop_tentative(&address(&keys[0]), ballot);
                self.release_reads(n, &dropped);
            }
        }
        self.run_node(n);
    }
}

fn raise(ballots: &mut BTreeMap<Key, Ballot>, key: &Key, ballot: Ballot) {
    let highest = ballots.entry(key.clone()).or_default();
    *highest = ballot.max(*highest);
}

/// Node 3 shows a transaction, and crashes before its journal says that this is settled. Right after its restart, it becomes a voter.
fn restart_as_voter(fault: Option<Fault>) -> World {
    let learner = VOTERS;
    let mut world = World {
        has_conditional_accepts: true,
        on_conflict: OnConflict::ReturnToCaller,
        learners: Some([learner].into()),
        ..World::new(VOTERS + 1, fault)
    };
    world.transact(0, adds_to(&["x", "y"]), TEST_TIMEOUT);
    while world.nodes[learner].table.rows.is_empty() {
        world.flush_local();
        world.deliver_first();
    }
    world.crash(learner);
    world.network.clear();
    world.change_voters(0b1111);
    world.install_latest_epoch(learner);
    world
}

#[test]
fn a_record_from_before_a_restart_is_decided_although_its_node_has_become_a_replica() {
    assert!(restart_as_voter(Some(Fault::HeldRecordDropped)).has_local_read_gone_back());
    let mut world = restart_as_voter(None);
    assert!(world.holds_reads(VOTERS) && !world.has_local_read_gone_back());
    world.run_until_idle();
    assert!(!world.holds_reads(VOTERS) && world.stored(VOTERS, &key("x")).row.is_some());
}
