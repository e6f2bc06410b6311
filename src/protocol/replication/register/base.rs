//! Finds the *base* of a round: the highest record among the answers of a majority of the replicas. The round evaluates its updates on
//! the base, and its new record builds on it (rule 4 of docs/protocol.md).
//!
//! A *try* is a record that a round has sent out for votes. A try that got too few votes is *open* while it can still be chosen, which
//! happens if another proposer finds it and completes it.

use std::collections::BTreeMap;

use super::message::Refusal;
use super::record::{Lineage, Record, Vote};
use crate::clock::Now;
use crate::cluster::membership::Quorums;
use crate::store::field_expiry::{is_due, value_at};
use crate::store::is_flushed;
use crate::store::update::{Op, Row};
use crate::types::Ballot;

/// The time by which the round of `ballot` judges expiry (rule 15). The ballot alone would not do: it has to exceed floors and other
/// ballots, which may lie in the future.
pub(super) fn round_time(ballot: Ballot, now: Now) -> i64 {
    ballot.nanos().min(now.wall)
}

/// The highest record among a majority's answers about a key, or the key's absence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Base {
    /// The record's ballot. For an absent key, the GC floor.
    pub(super) ballot: Ballot,
    /// The ballots that the record was built on.
    pub(super) lineage: Lineage,
    /// The record's version and effect. `None` if the key has no record, not even a tombstone.
    pub(super) version_and_op: Option<(Ballot, Op)>,
    /// It is certainly chosen: a replica has said so, or a majority has reported this same ballot (rule 4).
    pub(super) is_chosen: bool,
    /// This node need not announce it as chosen: a replica has said that it is, or there is no record to announce.
    pub(super) reported_chosen: bool,
    /// Values up to this version count as deleted (rule 31). Zero until [`Self::after_flush`].
    pub(super) flushed_up_to: Ballot,
}

/// The answers to one Prepare or Read, by voter.
#[derive(Debug, Clone, Default)]
pub(super) struct VoteTally {
    pub(super) votes: BTreeMap<usize, Vote>,
    pub(super) refused: BTreeMap<usize, Refusal>,
}

impl VoteTally {
    pub(super) fn add(&mut self, voter: usize, vote: Vote) {
        self.votes.insert(voter, vote);
    }

    /// The base, or `None` while answers are missing or no answer has the value.
    ///
    /// - `required_replica` has to be among the replicas that have answered, in addition to a majority.
    /// - Votes leave out a value that the proposer already has, so `local_record`, this node's record of the key, supplies it.
    pub(super) fn base(
        &self,
        quorums: &Quorums,
        required_replica: Option<usize>,
        local_record: Option<&Record>,
    ) -> Option<Base> {
        let has_answered = |voter| self.votes.contains_key(&voter);
        if !quorums.is_met(has_answered) || !required_replica.is_none_or(has_answered) {
            return None;
        }
        // At equal ballots a record ranks above an absence.
        let highest = self.votes.values().max_by_key(|vote| (vote.ballot(), matches!(vote, Vote::Record { .. })))?;
        let ballot = highest.ballot();
        let Vote::Record { upd, .. } = highest else {
            // The highest vote is an absence, whose ballot is that replica's GC floor. No record is chosen above it.
            return Some(Base {
                ballot,
                lineage: Lineage::default(),
                version_and_op: None,
                is_chosen: true,
                reported_chosen: true,
                flushed_up_to: Ballot::ZERO,
            });
        };

        // All votes at the highest ballot are for the same record, so any of them may supply its value.
        let highest_votes = || self.votes.values().filter(|vote| vote.ballot() == ballot);
        let reported_ops = highest_votes().filter_map(|vote| match vote {
            Vote::Record { op, .. } => op.as_ref(),
            Vote::Absent(_) => None,
        });
        let local_op = local_record.filter(|local| local.upd == *upd).map(|local| &local.op);
        let op = reported_ops.chain(local_op).next()?.clone();

        let reported_chosen = highest_votes().any(Vote::is_chosen);
        let has_highest_vote = |voter| self.votes.get(&voter).is_some_and(|vote| vote.ballot() == ballot);
        let is_chosen = reported_chosen || quorums.is_met(has_highest_vote);

        // A replica that has forgotten the lineage of a committed row sends an empty one, so take the longest.
        let lineages = highest_votes().filter_map(|vote| match vote {
            Vote::Record { lineage, .. } => Some(lineage),
            Vote::Absent(_) => None,
        });
        let lineage = lineages.max_by_key(|lineage| lineage.len()).cloned().unwrap_or_default();
        Some(Base {
            ballot,
            lineage,
            version_and_op: Some((*upd, op)),
            is_chosen,
            reported_chosen,
            flushed_up_to: Ballot::ZERO,
        })
    }
}

impl Base {
    /// A record that is known to be chosen.
    pub(super) fn chosen(record: &Record) -> Self {
        let Record { ballot, upd, op, lineage } = record.clone();
        Self {
            ballot,
            lineage,
            version_and_op: Some((upd, op)),
            is_chosen: true,
            reported_chosen: true,
            flushed_up_to: Ballot::ZERO,
        }
    }

    /// The base as updates see it after a flush of this `version`. Its record stays as it is, so that tries are still found in it.
    pub(super) fn after_flush(self, version: Ballot) -> Self {
        Self { flushed_up_to: version, ..self }
    }

    /// The version of the key's last change: that of its record, or else the GC floor, up to which tombstones are gone. A flush is a change
    /// of every key.
    pub(super) fn version(&self) -> Ballot {
        self.version_and_op.as_ref().map_or(self.ballot, |(upd, _)| *upd).max(self.flushed_up_to)
    }

    pub(super) fn row(&self) -> Option<Row> {
        let (upd, op) = self.version_and_op.as_ref().filter(|(upd, _)| !is_flushed(*upd, self.flushed_up_to))?;
        Some(Row { value: op.value()?.clone(), upd: *upd })
    }

    /// The base as a record. `None` if the key is absent.
    pub(super) fn to_record(&self) -> Option<Record> {
        let (upd, op) = self.version_and_op.clone()?;
        Some(Record { ballot: self.ballot, upd, op, lineage: self.lineage.clone() })
    }

    /// The lineage of a new record that builds on this one.
    pub(super) fn child_lineage(&self) -> Lineage {
        Lineage::built_on(self.ballot, &self.lineage)
    }

    /// The base's record under a new ballot, with its version unchanged. Choosing it completes a write that may be unfinished.
    pub(super) fn reproposed_at(&self, ballot: Ballot) -> Option<Record> {
        let (upd, op) = self.version_and_op.clone()?;
        Some(Record { ballot, upd, op, lineage: self.child_lineage() }.after_flush(self.flushed_up_to))
    }

    /// Decides how to answer updates that write nothing, such as reads and failed conditions, in the round of `ballot`. Their answers
    /// come from this base, and are valid only once three things hold:
    ///
    /// - The base is chosen.
    /// - The chosen record's ballot is at least `min_ballot`. That is zero, except for a read made by `Update::read_above`.
    /// - The round has no open try.
    pub(super) fn plan_without_write(&self, ballot: Ballot, min_ballot: Ballot, has_open_try: bool) -> NoWritePlan {
        let is_chosen_too_low = self.is_chosen && self.ballot < min_ballot;
        if self.is_chosen && !is_chosen_too_low && !has_open_try {
            return NoWritePlan::AnswerNow;
        }
        // The answers become valid once the same state is chosen again, at `ballot`.
        let record = match self.reproposed_at(ballot) {
            Some(record) => record,
            // The key is absent, and the read asks for a record above `min_ballot`. A deletion is that record.
            None if is_chosen_too_low => self.deletion(ballot),
            // The key is absent, and a try is open. There is no record to propose again, so the try stays open.
            None => return NoWritePlan::Unknown,
        };
        if has_open_try { NoWritePlan::SupersedeTries(record) } else { NoWritePlan::AnswerOnceChosen(record) }
    }

    /// The key's absence, written as a deletion.
    pub(super) fn deletion(&self, ballot: Ballot) -> Record {
        Record { ballot, upd: ballot, op: Op::Del, lineage: self.child_lineage() }
    }

    /// Whether its value, or a field of that, may have expired by this [`round_time`].
    pub(super) fn has_expired(&self, time: i64) -> bool {
        let value = self.version_and_op.as_ref().and_then(|(_, op)| op.value());
        value.is_some_and(|value| is_due(value, time))
    }

    /// What a round of this ballot writes unasked, and at which version: the deletion of a value that was flushed or has expired, or a hash
    /// without its expired fields.
    pub(super) fn due_write(&self, ballot: Ballot, time: i64) -> Option<(Ballot, Op)> {
        let (upd, op) = self.version_and_op.as_ref()?;
        let value = op.value()?;
        if is_flushed(*upd, self.flushed_up_to) {
            return Some((self.flushed_up_to, Op::Del));
        }
        self.has_expired(time).then(|| (ballot, value_at(value.clone(), time).map_or(Op::Del, Op::Put)))
    }
}

/// The next step of a round whose updates write nothing.
pub(super) enum NoWritePlan {
    /// The base is chosen, so the clients are answered now.
    AnswerNow,
    /// The clients are answered once this record, which repeats the base, is chosen.
    AnswerOnceChosen(Record),
    /// Like `AnswerOnceChosen`, and choosing this record also rules out the round's open tries. It counts as one more try.
    SupersedeTries(Record),
    /// A try stays open, so the clients are told that the outcome is unknown.
    Unknown,
}
