//! The invariants that must hold in every state, checked by an oracle that sees all disks and all clients at once.
//!
//! * **One value per ballot**: no two records are ever sent out to be voted on under one ballot.
//! * **Agreement**: once a majority's disks hold a ballot, every record sent out under a higher one builds on it.
//! * **Persist before reply**: what a message says of its sender is on the sender's disk when it leaves.
//! * **Local state**: a node commits chosen records only, and its ballots and versions only rise.
//! * **Local writes**: the last writer by clock wins, and an acknowledged one is never lost to a crash.
//! * **Linearizability** of the clients' answers, whatever became of the unanswered updates: no acknowledged write is
//!   lost, no increment counts twice, reads never go back, a Reject never took effect. Each newly chosen value counts as
//!   one more read at that moment, so that a wrong value is detected before a client reads it. A flush counts as a deletion.
//!
//! All of this is about one key. The model reports each event to an `on_*` method, in which `n` is a node's index. The first broken
//! invariant is kept in `violation`. A record's *base* is the record that it was built on.

use std::hash::Hash;
use std::rc::Rc;

use super::fingerprint::Fingerprint;
use super::gc::is_gc_floor;
use super::history::{FinalValue, History};
use super::node_set::NodeSet;
use crate::cluster::membership::Quorums;
use crate::replication::Decision;
use crate::replication::journal::Replay;
use crate::replication::register::{Body, LocalWrite, Record, Vote};
use crate::store::update::{Row, Update};
use crate::store::{StoredRow, is_flushed};
use crate::types::{Ballot, Value};

/// A local write on node `n`.
#[derive(Debug, Clone)]
struct LocalWriteState {
    n: usize,
    write: LocalWrite,
    is_acknowledged: bool,
}

/// A record that was sent out to be voted on.
#[derive(Debug, Clone)]
struct Proposal {
    record: Rc<Record>,
    /// The sets of voters that can choose it.
    quorums: Quorums,
    /// The nodes whose disks have held it.
    disks: NodeSet,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Oracle {
    /// Whether internal invariants are checked. False if an injected fault has to be caught from outside: by what clients are told, or
    /// would read at that moment.
    checks_internal: bool,
    history: History,
    local_writes: Vec<LocalWriteState>,
    /// Every record that was sent out for votes, sorted by ballot.
    proposals: Vec<Proposal>,
    /// The new voters, once the change to them is over. What a majority of them holds by then counts as chosen, in
    /// whichever epoch it was proposed, because every later quorum includes one of them.
    new_quorums: Option<Quorums>,
    /// The version of the flush once it is answered, and zero before.
    pub(super) flush_version: Ballot,
    /// The configuration has forgotten the flush, which so hides no value any more.
    is_flush_forgotten: bool,
    pub(super) violation: Option<String>,
}

impl Oracle {
    pub(super) fn new(checks_internal: bool) -> Self {
        Self { checks_internal, ..Self::default() }
    }

    /// Starts the model with a record that is chosen already. `disks` are the nodes that hold it.
    pub(super) fn begin_with(&mut self, record: Record, quorums: Quorums, disks: NodeSet) {
        let row = |value: &Value| Row { value: value.clone(), upd: record.upd };
        self.history.initial_row = record.op.value().map(row);
        self.proposals.push(Proposal { record: Rc::new(record), quorums, disks });
    }

    /// Adds the oracle's state to the fingerprint by which the search recognizes states that it has visited.
    pub(super) fn hash(&self, into: &mut Fingerprint) {
        self.history.hash(into);
        self.flush_version.hash(into);
        for local in &self.local_writes {
            (local.write.upd, local.is_acknowledged).hash(into);
        }
        for proposal in &self.proposals {
            (proposal.record.ballot, proposal.disks).hash(into);
        }
    }

    pub(super) fn violated(&mut self, what: impl FnOnce() -> String) {
        if self.violation.is_none() {
            self.violation = Some(what());
        }
    }

    /// Reports a violation unless an internal invariant `holds`: one that clients cannot observe directly.
    pub(super) fn check_internal(&mut self, holds: bool, what: impl FnOnce() -> String) {
        if self.checks_internal && !holds {
            self.violated(what);
        }
    }

    /// A client sends the scenario's update `number` to node `n`.
    pub(super) fn on_call(&mut self, number: usize, n: usize, update: Rc<Update>) {
        let min_version = self.latest_acknowledged_local_write(n).unwrap_or_default();
        self.history.add_call(number, update, min_version);
    }

    /// A client is answered.
    pub(super) fn on_decision(&mut self, number: usize, decision: Decision) {
        if let Err(violation) = self.history.add_answer(number, decision) {
            self.violated(|| violation);
        }
    }

    pub(super) fn on_flush_call(&mut self) {
        self.history.add_flush_call();
    }

    pub(super) fn on_flush_answer(&mut self, version: Ballot) {
        self.flush_version = version;
        self.history.add_flush_answer();
        self.check_current_value();
    }

    pub(super) fn on_flush_forgotten(&mut self) {
        self.is_flush_forgotten = true;
        self.check_current_value();
    }

    /// Checks that the history explains what a read would find now.
    fn check_current_value(&mut self) {
        let is_visible = |record: &&Record| self.is_flush_forgotten || !is_flushed(record.upd, self.flush_version);
        let value = self.chosen_records().last().filter(is_visible).and_then(|record| record.op.value().cloned());
        if !self.history.is_linearizable(FinalValue::Is(value.as_ref())) {
            let history = self.history.describe();
            self.violated(|| format!("the value chosen now, {value:?}, does not follow: {history}"));
        }
    }

    /// Whether every request so far was carried out and answered.
    pub(super) fn is_all_done(&self) -> bool {
        self.history.is_all_done()
    }

    fn latest_acknowledged_local_write(&self, n: usize) -> Option<Ballot> {
        let acknowledged = self.local_writes.iter().filter(|local| local.n == n && local.is_acknowledged);
        acknowledged.map(|local| local.write.upd).max()
    }

    /// Node `n` makes a local write.
    pub(super) fn on_local_write(&mut self, n: usize, write: LocalWrite) {
        self.local_writes.push(LocalWriteState { n, write, is_acknowledged: false });
        self.local_writes.sort_by_key(|local| local.write.upd);
    }

    pub(super) fn on_local_write_acknowledged(&mut self, upd: Ballot) {
        for local in self.local_writes.iter_mut().filter(|local| local.write.upd == upd) {
            local.is_acknowledged = true;
        }
    }

    /// Checks that node `n` has lost no acknowledged local write. `outbox_version` is the version of the one in its outbox, if any.
    pub(super) fn on_outbox(&mut self, n: usize, outbox_version: Option<Ballot>) {
        let chosen_version = self.chosen_records().map(|record| record.upd).max();
        // A flush is a later writer too.
        let kept_version = outbox_version.max(chosen_version).unwrap_or_default().max(self.flush_version);
        if let Some(lost) = self.latest_acknowledged_local_write(n).filter(|version| *version > kept_version) {
            self.violated(|| format!("local writes: the acknowledged one of version {lost} is lost"));
        }
    }

    /// Checks that the last writer by clock wins: the versions of chosen records only rise, and a local write is never built on a record of
    /// a higher version.
    fn check_last_writer(&mut self, record: &Record) {
        let version = record.upd;
        let chosen_earlier = self.chosen_records().filter(|chosen| chosen.ballot < record.ballot);
        if let Some(earlier_version) = chosen_earlier.map(|chosen| chosen.upd).max()
            && earlier_version > version
        {
            self.violated(|| format!("last writer: version {version} is chosen after {earlier_version}"));
        }
        let local_write = self.local_writes.iter().find(|local| local.write.op == record.op);
        let base = base_ballot(record).and_then(|ballot| self.record_at(ballot));
        if let Some(local_version) = local_write.map(|local| local.write.upd)
            && let Some(base_version) = base.map(|base| base.upd)
            && base_version > local_version
        {
            self.violated(|| format!("last writer: the local write of {local_version} is chosen above {base_version}"));
        }
    }

    /// A record is sent out to be voted on. It is chosen once one of these `quorums` has it on disk.
    pub(super) fn on_proposed(&mut self, record: &Record, quorums: Quorums) {
        match self.proposals.binary_search_by_key(&record.ballot, |proposal| proposal.record.ballot) {
            Ok(at) => {
                let is_same_record = *self.proposals[at].record == *record;
                self.check_internal(is_same_record, || {
                    format!("one value per ballot: {} was sent out for two", record.ballot)
                });
            }
            Err(at) => {
                self.proposals.insert(at, Proposal { record: Rc::new(record.clone()), quorums, disks: NodeSet::NONE });
                for chosen in self.chosen_ballots() {
                    self.check_builds_on(record.ballot, chosen);
                }
            }
        }
    }

    /// A vote has reached the disk of node `n`.
    pub(super) fn on_vote(&mut self, n: usize, ballot: Ballot) {
        let Some(proposal) = self.proposals.iter_mut().find(|proposal| proposal.record.ballot == ballot) else {
            return;
        };
        let before = proposal.clone();
        proposal.disks.insert(n);
        let after = proposal.clone();
        if self.has_quorum(&after) && !self.has_quorum(&before) {
            self.on_chosen(&after.record);
        }
    }

    /// A change of voters is over.
    pub(super) fn on_voters_changed(&mut self, new_quorums: Quorums) {
        let before = self.chosen_ballots();
        self.new_quorums = Some(new_quorums);
        for proposal in self.proposals.clone().iter().filter(|proposal| !before.contains(&proposal.record.ballot)) {
            if self.has_quorum(proposal) {
                self.on_chosen(&proposal.record);
            }
        }
    }

    /// Checks a record that has just become chosen: later records build on it, and its version and value fit the history.
    fn on_chosen(&mut self, record: &Record) {
        let ballot = record.ballot;
        let proposed = self.proposals.iter().map(|proposal| proposal.record.ballot);
        let later_ballots: Vec<Ballot> = proposed.filter(|later| *later > ballot).collect();
        for later in later_ballots {
            self.check_builds_on(later, ballot);
        }
        self.check_last_writer(record);
        if self.chosen_ballots().last() == Some(&ballot) {
            self.check_current_value();
        }
    }

    /// A node believes that the record of this ballot is chosen. Checks that it is.
    pub(super) fn on_learnt(&mut self, ballot: Ballot) {
        let is_chosen = self.is_chosen(ballot);
        self.check_internal(is_chosen, || format!("local state: {ballot} is taken for chosen, and is not"));
    }

    /// Node `n` makes a record visible, in place of the row `before`. The version must not fall, and must rise if the value changes.
    pub(super) fn on_commit(&mut self, n: usize, record: &Record, before: Option<&StoredRow>) {
        self.on_learnt(record.ballot);
        let Some(row) = before.filter(|row| row.ballot <= record.ballot) else { return };
        let rises = row.upd <= record.upd && (row.upd != record.upd || row.op == record.op);
        self.check_internal(rises, || format!("local state: node {n} goes from version {} to {}", row.upd, record.upd));
    }

    /// A message leaves node `n`, whose disk is `disk`.
    pub(super) fn on_sent(&mut self, n: usize, body: &Body, disk: &Replay) {
        // What the disk backs up: a promise if the ceiling covers its ballot, and a vote if the disk has held it or has a chosen record
        // that is at least as new.
        let is_under_ceiling = |ballot: Ballot| ballot <= disk.ceiling;
        let has_chosen_record_at_or_above = |ballot: Ballot| disk.chosen.values().any(|record| record.ballot >= ballot);
        let is_on_disk = |ballot: Ballot| {
            let voted =
                self.proposals.iter().any(|proposal| proposal.record.ballot == ballot && proposal.disks.contains(n));
            voted || has_chosen_record_at_or_above(ballot)
        };
        let is_vote_on_disk = |vote: &Vote| match vote {
            Vote::Absent(_) => true,
            Vote::Record { ballot, .. } => is_on_disk(*ballot),
        };
        let persisted = match body {
            Body::Prepare { ballot, .. } => is_under_ceiling(*ballot),
            Body::Accept { record, .. } => is_under_ceiling(record.ballot),
            Body::Promised { ballot, vote } => is_under_ceiling(*ballot) && is_vote_on_disk(vote),
            Body::Held { vote, .. } => is_vote_on_disk(vote),
            // A row that was learnt as chosen blocks lower ballots by itself, after a restart too.
            Body::Accepted { ballot, .. } => {
                has_chosen_record_at_or_above(*ballot) || is_under_ceiling(*ballot) && is_on_disk(*ballot)
            }
            _ => true,
        };
        self.check_internal(persisted, || {
            format!("persist before reply: node {n} says {body:?}, and its disk does not")
        });
    }

    pub(super) fn is_chosen(&self, ballot: Ballot) -> bool {
        self.chosen_ballots().contains(&ballot)
    }

    fn chosen_ballots(&self) -> Vec<Ballot> {
        self.chosen_records().map(|record| record.ballot).collect()
    }

    pub(super) fn chosen_records(&self) -> impl Iterator<Item = &Record> {
        self.proposals.iter().filter(|proposal| self.has_quorum(proposal)).map(|proposal| &*proposal.record)
    }

    fn record_at(&self, ballot: Ballot) -> Option<&Record> {
        self.proposals.iter().map(|proposal| &*proposal.record).find(|record| record.ballot == ballot)
    }

    /// Whether the record is chosen: a quorum of the voters that decide has had it on disk.
    fn has_quorum(&self, proposal: &Proposal) -> bool {
        let is_met = |quorums: &Quorums| quorums.is_met(|node| proposal.disks.contains(node));
        is_met(&proposal.quorums) || self.new_quorums.as_ref().is_some_and(is_met)
    }

    /// Checks that the record of ballot `later` builds on the chosen one, by following each record back to its base.
    fn check_builds_on(&mut self, later: Ballot, chosen: Ballot) {
        let mut ancestor = Some(later);
        while let Some(ballot) = ancestor.filter(|ballot| *ballot > chosen && !is_gc_floor(*ballot)) {
            ancestor = self.record_at(ballot).and_then(base_ballot);
        }
        // A record that was built on a missing row names the GC floor as its base. That counts as building on all records below the floor.
        // A floor can be told from a round's ballot because it is an odd number.
        let is_floor_above = |ballot: Ballot| ballot > chosen && is_gc_floor(ballot);
        let builds_on = later <= chosen || ancestor == Some(chosen) || ancestor.is_some_and(is_floor_above);
        self.check_internal(builds_on, || format!("agreement: {chosen} is chosen, and {later} does not build on it"));
    }
}

/// The ballot of the record's base: the first in its lineage.
fn base_ballot(record: &Record) -> Option<Ballot> {
    record.lineage.0.first().copied()
}
