//! Keeps a transaction from taking effect twice when its round is retried.
//!
//! A *try* is one evaluation of the transaction, sent out for votes as a *bundle* of records. A try that got too few votes may still be
//! completed by another node, so a retry must find out what became of it. It looks at each key's *base*, the highest record that a majority
//! reports, and at that record's *lineage*, the latest ballots that it was built on. The base either descends from the try, or has bypassed
//! it, or its lineage is too short to tell (`Ancestry`).

use std::collections::BTreeMap;

use super::Bundle;
use crate::replication::register::base::Base;
use crate::replication::register::record::{Ancestry, Record};
use crate::replication::register::tries::TrySearch;
use crate::store::transaction::TransactionOutcome;
use crate::store::update::Op;
use crate::types::{Ballot, Key};

/// One evaluation of a transaction that was sent out for votes.
#[derive(Debug, Clone, Hash)]
pub(super) struct BundleTry {
    /// Every ballot under which it was sent. The first is the id of its bundle.
    pub(super) ballots: Vec<Ballot>,
    /// The result of the evaluation, which answers the client if this try takes effect.
    pub(super) outcome: TransactionOutcome,
    /// Whether it took effect, if a chosen record showed that while its lineage still reached back far enough.
    pub(super) took_effect: Option<bool>,
}

impl BundleTry {
    /// Whether `bundle` is this try, in any of its rounds.
    pub(super) fn is_bundle(&self, bundle: &Bundle) -> bool {
        self.ballots.first() == Some(&bundle.id)
    }

    /// Whether the try took effect or still may: no chosen record has ruled it out.
    pub(super) fn may_take_effect(&self) -> bool {
        self.took_effect != Some(false)
    }

    /// Notes what a chosen record of one of the try's keys proves about it.
    pub(super) fn on_chosen(&mut self, chosen: &Base) {
        if self.ancestry(chosen) == Ancestry::BuiltOn {
            self.took_effect = Some(true);
        } else if self.is_superseded_by(chosen) {
            self.took_effect.get_or_insert(false);
        }
    }

    /// Whether the try can never take effect, because this chosen record is above it and was not built on it.
    fn is_superseded_by(&self, chosen: &Base) -> bool {
        self.ballots.iter().all(|ballot| *ballot < chosen.ballot) && self.ancestry(chosen) == Ancestry::Bypassed
    }

    /// Whether the base of one of the try's keys was built on the try.
    fn ancestry(&self, base: &Base) -> Ancestry {
        // A base cannot have been built on a higher ballot.
        let mut earlier_ballots = self.ballots.iter().filter(|ballot| **ballot <= base.ballot);
        let Some((upd, _)) = &base.version_and_op else {
            // The key is absent as of a GC floor. A try below that floor may have been deleted and collected since.
            return if earlier_ballots.next().is_some() { Ancestry::Unknown } else { Ancestry::Bypassed };
        };
        // The record's version is the try's id, so the try itself wrote this value.
        if self.ballots.first() == Some(upd) {
            return Ancestry::BuiltOn;
        }
        // Otherwise search the lineage. One of the try's ballots there proves descent. The try is bypassed only if all its ballots are.
        let mut result = Ancestry::Bypassed;
        for ballot in earlier_ballots {
            match base.lineage.ancestry(base.ballot, *ballot) {
                Ancestry::BuiltOn => return Ancestry::BuiltOn,
                Ancestry::Unknown => result = Ancestry::Unknown,
                Ancestry::Bypassed => {}
            }
        }
        result
    }
}

/// Searches the bases of the transaction's keys for its tries. A try takes effect on all of its keys or on none, so one key would be
/// enough. All are checked, because some lineages may no longer reach back far enough.
pub(super) fn search(tries: &[BundleTry], bases: &BTreeMap<Key, Base>) -> TrySearch {
    let mut result = TrySearch::NoneInBase;
    for (index, attempt) in tries.iter().enumerate() {
        let descents: Vec<_> = bases.values().map(|base| attempt.ancestry(base)).collect();
        if descents.contains(&Ancestry::BuiltOn) {
            return TrySearch::TookEffect(index);
        }
        if descents.contains(&Ancestry::Bypassed) {
            continue;
        }
        // No lineage reaches back to the try, so use what an earlier chosen record showed, if anything.
        match attempt.took_effect {
            Some(true) => return TrySearch::TookEffect(index),
            Some(false) => {}
            None => result = TrySearch::Unknown,
        }
    }
    result
}

/// The client's answer, if all bases are certainly chosen and one of them descends from a try.
pub(super) fn proven_answer(tries: &[BundleTry], bases: &BTreeMap<Key, Base>) -> Option<TransactionOutcome> {
    if !bases.values().all(|base| base.is_chosen) {
        return None;
    }
    let took_effect = |attempt: &&BundleTry| bases.values().any(|base| attempt.ancestry(base) == Ancestry::BuiltOn);
    tries.iter().find(took_effect).map(|attempt| attempt.outcome.clone())
}

/// Drops the tries that a chosen base rules out. This is done at once, before further writes push them out of the lineages.
pub(super) fn drop_superseded(tries: &mut Vec<BundleTry>, bases: &BTreeMap<Key, Base>) {
    tries.retain(|attempt| !bases.values().any(|base| base.is_chosen && attempt.is_superseded_by(base)));
}

/// The records of a new bundle at `ballot`: one for every key in `bases`. A key that was only read keeps its value and version, so that
/// the vote also confirms the read.
pub(in super::super) fn new_records(
    ballot: Ballot,
    time: i64,
    bases: BTreeMap<Key, Base>,
    mut writes: BTreeMap<Key, Op>,
) -> Vec<(Key, Record)> {
    let record = |(key, base): (Key, Base)| {
        let written = writes.remove(&key).map(|op| (ballot, op)).or_else(|| base.due_write(ballot, time));
        let (upd, op) = match (written, &base.version_and_op) {
            (Some(written), _) => written,
            (None, Some((upd, op))) => (*upd, op.clone()),
            // The transaction relied on the key being absent, which is voted on as a deletion. Its version is the next above the GC floor,
            // so that it is collected like any other, and overtakes no local write (rule 9).
            (None, None) => (Ballot(base.ballot.0 + 2).min(ballot), Op::Del),
        };
        (key, Record { ballot, upd, op, lineage: base.child_lineage() })
    };
    bases.into_iter().map(record).collect()
}
