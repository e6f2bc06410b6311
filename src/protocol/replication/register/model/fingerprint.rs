//! Fingerprints, by which the model checker's search recognizes states that behave the same in every future. A fingerprint is a 128-bit
//! hash of everything that decides behaviour. There is one function for each part of a node's state.
//!
//! - Fields that are not hashed are left out on purpose, so that more states count as the same. Among them are deadlines, counters,
//!   back-off and configuration.
//! - A journal position (`Lsn`) is hashed as its distance from the last synced position, for the same reason.
//! - Small constants such as `0_u8` tag enum variants, so that different states do not hash the same bytes.
//!
//! A *pending* update is a client's update that waits for a round. A *try* is one evaluation of such updates that was sent out for votes.

use std::collections::HashMap;
use std::hash::{Hash, Hasher};

use super::node::{Effect, Node};
use crate::replication::Decision;
use crate::replication::journal::Replay;
use crate::replication::register::acceptor::{Acceptor, KeyState};
use crate::replication::register::proposer::Proposer;
use crate::replication::register::round::{
    KeyQueue, PendingUpdate, Phase, Round, TryHistory, VoteTally, WaitingClients,
};
use crate::replication::register::{Address, Entry, Lsn};
use crate::store::StoredRow;
use crate::store::update::{Outcome, Row};
use crate::types::{Ballot, ShardId};

/// Marks the end of a list whose length is not hashed.
const END_OF_LIST: u8 = 0xff;

/// A fast hasher of 128 bits. It need not resist crafted collisions, because it hashes only the search's own states.
#[derive(Debug, Clone, Copy)]
pub(in crate::replication::register) struct Fingerprint(u128);

impl Default for Fingerprint {
    fn default() -> Self {
        Self(0x243f_6a88_85a3_08d3_1319_8a2e_0370_7344)
    }
}

impl Fingerprint {
    pub(in crate::replication::register) fn of(value: &impl Hash) -> u128 {
        let mut hasher = Self::default();
        value.hash(&mut hasher);
        hasher.finish_u128()
    }

    pub(in crate::replication::register) fn finish_u128(self) -> u128 {
        let mixed = (self.0 ^ (self.0 >> 59)).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        mixed ^ (mixed >> 67)
    }
}

impl Hasher for Fingerprint {
    fn finish(&self) -> u64 {
        self.finish_u128() as u64
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word));
        }
    }

    fn write_u64(&mut self, word: u64) {
        let mixed = (self.0 ^ u128::from(word)).wrapping_mul(0xda94_2042_e4dd_58b5_9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ (mixed >> 64);
    }

    fn write_u8(&mut self, word: u8) {
        self.write_u64(u64::from(word));
    }

    fn write_u32(&mut self, word: u32) {
        self.write_u64(u64::from(word));
    }

    fn write_i64(&mut self, word: i64) {
        self.write_u64(word as u64);
    }

    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }
}

/// Hashes a map in the order of its keys, with `hash_value` for the values.
fn hash_map_sorted<V, S>(
    map: &HashMap<Address, V, S>,
    into: &mut Fingerprint,
    mut hash_value: impl FnMut(&V, &mut Fingerprint),
) {
    into.write_usize(map.len());
    // The model has one shard, so the key alone identifies an entry.
    let hash_key_and_value = |(address, value): (&Address, &V)| {
        address.key.hash(into);
        hash_value(value, into);
    };
    // Most maps have at most one entry, and need no allocation for sorting.
    if map.len() <= 1 {
        map.iter().for_each(hash_key_and_value);
    } else {
        let mut sorted: Vec<_> = map.iter().collect();
        sorted.sort_unstable_by_key(|(address, _)| &address.key);
        sorted.into_iter().for_each(hash_key_and_value);
    }
}

/// Hashes an acceptor and a proposer with their bundles, for a node whose disk syncs instantly: every journal position counts as durable.
pub(in crate::replication::register) fn hash_acceptor_and_proposer(
    acceptor: &Acceptor,
    proposer: &Proposer,
    into: &mut Fingerprint,
) {
    hash_acceptor(acceptor, Lsn(u64::MAX), into);
    acceptor.bundles.hash(into);
    hash_proposer(proposer, into);
    proposer.transactions.hash(into);
}

/// Hashes what a restart would find in the journal.
pub(in crate::replication::register) fn hash_replay(disk: &Replay, into: &mut Fingerprint) {
    disk.ceiling.hash(into);
    hash_map_sorted(&disk.pending, into, |record, into| record.hash(into));
    hash_map_sorted(&disk.chosen, into, |record, into| record.hash(into));
    let mut bundles: Vec<_> = disk.bundles.iter().collect();
    bundles.sort_unstable_by_key(|(id, _)| *id);
    bundles.hash(into);
}

/// The fingerprint of a node in the model of a single key. It has no bundles, but its journal may have unsynced entries.
pub(super) fn of_node(node: &Node) -> u128 {
    let mut into = Fingerprint::default();
    let durable = node.sealed.durable.lsn();
    hash_acceptor(&node.acceptor, durable, &mut into);
    hash_proposer(&node.proposer, &mut into);
    hash_map_sorted(&node.stored, &mut into, hash_stored_row);
    // The effects that wait for a sync.
    for (lsn, effects) in &node.sealed.waiting {
        entries_until_durable(*lsn, durable).hash(&mut into);
        for effect in effects {
            match effect {
                Effect::Send(to, message) => (0_u8, to, &message.body).hash(&mut into),
                Effect::Commit(commit) => (1_u8, &commit.record).hash(&mut into),
                Effect::AcknowledgeLocalWrite(id, upd) => (2_u8, id, upd).hash(&mut into),
            }
        }
    }
    // What a restart would find in the journal. The outbox holds local writes that are not yet chosen.
    node.disk.ceiling.hash(&mut into);
    hash_map_sorted(&node.disk.pending, &mut into, |record, into| record.hash(into));
    hash_map_sorted(&node.disk.chosen, &mut into, |record, into| record.hash(into));
    hash_map_sorted(&node.disk.outbox, &mut into, |write, into| write.hash(into));
    node.outbox.hash_state(&mut into);
    for entry in &node.unsynced {
        hash_entry(entry, &mut into);
    }
    // The clients that are answered once the record with this ballot is visible.
    for (ballot, decisions) in &node.waiting {
        ballot.hash(&mut into);
        for (id, decision) in decisions {
            id.hash(&mut into);
            hash_decision(decision, &mut into);
        }
    }
    (&node.row_requests, node.wall, node.installed, node.gc_floor).hash(&mut into);
    hash_refused_ballot(&node.disk.refused, &mut into);
    (node.flush_version(), node.may_report.then(|| node.acceptor.highest_ballot(node.now()))).hash(&mut into);
    into.finish_u128()
}

/// How many journal entries are yet to be synced before `lsn` is durable.
fn entries_until_durable(lsn: Lsn, durable: Lsn) -> u64 {
    lsn.0.saturating_sub(durable.0)
}

fn hash_entry(entry: &Entry, into: &mut Fingerprint) {
    match entry {
        Entry::Accepted(_, record) => (0_u8, record).hash(into),
        Entry::Chosen(_, record) => (1_u8, record).hash(into),
        Entry::Committed(_, ballot) => (2_u8, ballot).hash(into),
        Entry::Ceiling(ceiling) => (3_u8, ceiling).hash(into),
        Entry::Local(_, write) => (4_u8, write).hash(into),
        Entry::Refused(_, upto) => (5_u8, upto).hash(into),
        Entry::Dropped(_, ballot) => (6_u8, ballot).hash(into),
        Entry::Bundled(_) | Entry::Noted(..) | Entry::Settled(..) => {
            unreachable!("these are entries of bundles, which need several keys")
        }
    }
}

fn hash_stored_row(row: &StoredRow, into: &mut Fingerprint) {
    (row.ballot, row.upd, &row.op).hash(into);
}

fn hash_acceptor(acceptor: &Acceptor, durable: Lsn, into: &mut Fingerprint) {
    (acceptor.promise_floor, acceptor.ceiling).hash(into);
    acceptor
        .ceilings_appended
        .iter()
        .for_each(|(ceiling, lsn)| (ceiling, entries_until_durable(*lsn, durable)).hash(into));
    hash_map_sorted(&acceptor.keys, into, |KeyState { promised, pending }, into| {
        promised.hash(into);
        if let Some(pending) = pending {
            (&pending.record, entries_until_durable(pending.lsn, durable), pending.chosen).hash(into);
        }
    });
    // The cache of lineages has two generations, and only the newer one is hashed.
    hash_map_sorted(&acceptor.lineages.young, into, |lineage, into| lineage.hash(into));
    hash_refused_ballot(&acceptor.refused_upto_by_shard, into);
}

/// Hashes the ballot up to which the acceptor refuses all rounds on the shard, if there is one.
fn hash_refused_ballot(refused: &HashMap<ShardId, Ballot>, into: &mut Fingerprint) {
    assert!(refused.len() <= 1, "the model has one shard");
    refused.values().next().hash(into);
}

fn hash_proposer(proposer: &Proposer, into: &mut Fingerprint) {
    // The next ballot that the clock would issue stands for the clock's whole state.
    proposer.clock.clone().issue(0).hash(into);
    // The ballot after which a record lets the next round skip its Prepare.
    proposer.direct_after.hash(into);
    hash_map_sorted(&proposer.keys, into, |KeyQueue { round, waiting }, into| {
        for pending in waiting {
            hash_pending(pending, into);
        }
        END_OF_LIST.hash(into);
        if let Some(round) = round {
            hash_round(round, into);
        }
    });
}

fn hash_pending(pending: &PendingUpdate, into: &mut Fingerprint) {
    (pending.id, pending.settles_vote_of).hash(into);
}

fn hash_round(round: &Round, into: &mut Fingerprint) {
    (round.ballot, &round.local_record, round.updates.len()).hash(into);
    for pending in &round.updates {
        hash_pending(pending, into);
    }
    if let Some(history) = &round.earlier_tries {
        hash_try_history(history, into);
    }
    match &round.phase {
        Phase::BackingOff => 0_u8.hash(into),
        Phase::Reading(tally) => hash_tally(1, tally, into),
        Phase::Preparing(tally) => hash_tally(2, tally, into),
        Phase::Accepting(accept_phase) => {
            (3_u8, &accept_phase.record, &accept_phase.votes, &accept_phase.refused).hash(into);
            match &accept_phase.waiters {
                WaitingClients::Write(history, index) => {
                    index.hash(into);
                    hash_try_history(history, into);
                }
                WaitingClients::Answers(outcomes) => hash_outcomes(outcomes, into),
            }
        }
    }
}

fn hash_tally(phase_tag: u8, tally: &VoteTally, into: &mut Fingerprint) {
    (phase_tag, &tally.votes, &tally.refused).hash(into);
}

fn hash_try_history(history: &TryHistory, into: &mut Fingerprint) {
    history.took_effect.hash(into);
    history.tries.len().hash(into);
    for earlier_try in &history.tries {
        (earlier_try.upd, &earlier_try.ballots).hash(into);
        hash_outcomes(&earlier_try.outcomes, into);
    }
}

fn hash_outcomes(outcomes: &[(PendingUpdate, Outcome)], into: &mut Fingerprint) {
    outcomes.len().hash(into);
    for (pending, outcome) in outcomes {
        hash_pending(pending, into);
        hash_outcome(outcome, into);
    }
}

pub(in crate::replication::register) fn hash_outcome(outcome: &Outcome, into: &mut Fingerprint) {
    let hash_row = |row: &Option<Row>, into: &mut Fingerprint| match row {
        None => 0_u8.hash(into),
        Some(row) => (1_u8, row.value.as_bytes(), row.upd).hash(into),
    };
    std::mem::discriminant(&outcome.verdict).hash(into);
    hash_row(&outcome.before, into);
    hash_row(&outcome.after, into);
}

fn hash_decision(decision: &Decision, into: &mut Fingerprint) {
    match decision {
        Decision::Accept(outcome) => hash_outcome(outcome, into),
        Decision::Reject(_) => 1_u8.hash(into),
        Decision::Timeout => 2_u8.hash(into),
    }
}

/// Otherwise the search of transactions could take a state of one key for that of another, and skip it.
#[test]
fn maps_that_differ_only_in_their_one_key_have_different_fingerprints() {
    let fingerprint_with_key = |name| {
        let address = Address { key: crate::types::Key::parse(name).unwrap(), ..super::node::address() };
        let mut into = Fingerprint::default();
        hash_map_sorted(&HashMap::from([(address, 1_u8)]), &mut into, |value, into| value.hash(into));
        into.finish_u128()
    };
    assert_ne!(fingerprint_with_key("x"), fingerprint_with_key("y"));
}
