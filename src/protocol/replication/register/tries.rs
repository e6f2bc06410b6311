//! Keeps an update from taking effect twice when its round is retried (rule 4 of docs/protocol.md).
//!
//! - A *try* is one evaluation of a round's updates, sent out for votes as a record.
//! - The *base* of a round is the highest record among a majority's answers.
//! - A record's *lineage* lists the latest ballots that it was built on.
//! - A record *bypasses* a try if it was not built on that try.
//!
//! A try that got too few votes may still take effect, because another proposer may find it on some replica and build on it. So a retry
//! first searches its new base for the earlier tries:
//!
//! - If the base includes a try, the updates are not evaluated again. Unless the base is known to be chosen, it is sent out again under the
//!   new ballot. That is how one try comes to have several ballots.
//! - If the base bypasses all tries, the updates are evaluated again, which makes a new try.

use super::base::Base;
use super::record::Ancestry;
use super::updates::{OpId, PendingUpdate};
use crate::store::update::Outcome;
use crate::types::Ballot;

/// One evaluation of a round's updates, sent out to be voted on.
#[derive(Debug, Clone)]
pub(super) struct Try {
    /// The version that it writes.
    pub(super) upd: Ballot,
    /// Every ballot under which it was sent out, except those that a chosen record has bypassed.
    pub(super) ballots: Vec<Ballot>,
    /// The updates, each with the answer that its client gets if this try takes effect.
    pub(super) outcomes: Vec<(PendingUpdate, Outcome)>,
}

/// All tries of the same updates, oldest first. At most one takes effect, because each is built on a base that bypasses the earlier ones.
///
/// A try that the current base bypasses is kept until a later record is chosen. Until then another proposer may still find it on a
/// minority of the replicas, and build on it.
#[derive(Debug, Clone, Default)]
pub(super) struct TryHistory {
    pub(super) tries: Vec<Try>,
    /// The index of the try that a chosen record builds on, once that is known.
    pub(super) took_effect: Option<usize>,
    /// The first try was a direct round (rule 5).
    pub(super) began_directly: bool,
}

/// What a base shows about the earlier tries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TrySearch {
    /// The base is the try with this index, or builds on it. Once the base is chosen, so is the try.
    TookEffect(usize),
    /// The base includes no try, so it is safe to evaluate the updates again.
    NoneInBase,
    /// The base's lineage does not reach back far enough to tell.
    Unknown,
}

impl TryHistory {
    /// Searches `base` for the tries. Checks every ballot that was sent out, not only the latest (rule 4).
    pub(super) fn search(&self, base: &Base) -> TrySearch {
        if let Some(index) = self.took_effect {
            return TrySearch::TookEffect(index);
        }
        let mut result = TrySearch::NoneInBase;
        for (index, attempt) in self.tries.iter().enumerate() {
            // A try usually writes its own ballot as the version, and the version then identifies the try. A local write is the
            // exception: it keeps its version across retries.
            let version_identifies_try = attempt.ballots.contains(&attempt.upd);
            let base_has_version = base.version_and_op.as_ref().is_some_and(|(upd, _)| *upd == attempt.upd);
            if version_identifies_try && base_has_version {
                return TrySearch::TookEffect(index);
            }
            for ballot in attempt.ballots.iter().filter(|ballot| **ballot <= base.ballot) {
                let ancestry = match base.version_and_op {
                    Some(_) => base.lineage.ancestry(base.ballot, *ballot),
                    // The key is absent as of a GC floor. The try may have been chosen, deleted and garbage-collected since.
                    None => Ancestry::Unknown,
                };
                match ancestry {
                    Ancestry::BuiltOn => return TrySearch::TookEffect(index),
                    Ancestry::Unknown => result = TrySearch::Unknown,
                    Ancestry::Bypassed => {}
                }
            }
        }
        result
    }

    /// Notes what a chosen record proves: which try took effect, and which ballots never will. This is done at once, before further
    /// writes push the tries out of the lineage.
    pub(super) fn on_chosen(&mut self, chosen: &Base) {
        if let TrySearch::TookEffect(index) = self.search(chosen) {
            self.took_effect = Some(index);
        }
        let is_bypassed = |ballot: Ballot| {
            ballot <= chosen.ballot && chosen.lineage.ancestry(chosen.ballot, ballot) == Ancestry::Bypassed
        };
        for attempt in &mut self.tries {
            attempt.ballots.retain(|ballot| !is_bypassed(*ballot));
        }
    }

    /// The history to keep after seeing this base: an empty one if no try can take effect any more.
    pub(super) fn emptied_if_no_try_is_open(mut self, base: &Base) -> Self {
        if base.is_chosen {
            self.on_chosen(base);
        }
        if self.has_open_try() { self } else { Self::default() }
    }

    /// Whether a try may still take effect.
    pub(super) fn has_open_try(&self) -> bool {
        self.tries.iter().any(|attempt| !attempt.ballots.is_empty())
    }

    /// The try of a direct round, unless it can no longer take effect.
    pub(super) fn open_direct_try(&self) -> Option<&Try> {
        self.tries.first().filter(|attempt| self.began_directly && !attempt.ballots.is_empty())
    }

    /// The updates, with the outcomes of the last try. Every try has the same updates.
    pub(super) fn last_outcomes(&self) -> &[(PendingUpdate, Outcome)] {
        self.tries.last().map(|attempt| attempt.outcomes.as_slice()).unwrap_or_default()
    }

    /// The updates themselves, to be evaluated again.
    pub(super) fn updates(&self) -> Vec<PendingUpdate> {
        self.last_outcomes().iter().map(|(pending, _)| pending.clone()).collect()
    }

    /// The outcomes of the try that took effect.
    pub(super) fn into_outcomes(mut self, took_effect: usize) -> Vec<(PendingUpdate, Outcome)> {
        if took_effect < self.tries.len() { self.tries.swap_remove(took_effect).outcomes } else { Vec::new() }
    }

    /// Removes the updates that `should_remove` selects from every try, and returns their ids.
    pub(super) fn remove_updates(&mut self, should_remove: impl Fn(&PendingUpdate) -> bool) -> Vec<OpId> {
        let removed =
            self.updates().into_iter().filter(|pending| should_remove(pending)).map(|pending| pending.id).collect();
        for attempt in &mut self.tries {
            attempt.outcomes.retain(|(pending, _)| !should_remove(pending));
        }
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::register::record::{Lineage, Record};
    use crate::store::update::Op;
    use crate::types::Value;

    /// Regression: a local write was retried under another ballot, folded with an increment. The proposer then found its first
    /// record, which another node had completed. The version was the same, so the increment was wrongly taken as done.
    #[test]
    fn the_version_of_a_local_write_does_not_show_which_try_took_effect() {
        let one_try = |upd, ballot| Try { upd: Ballot(upd), ballots: vec![Ballot(ballot)], outcomes: Vec::new() };
        let history = |upd, ballot| TryHistory { tries: vec![one_try(upd, ballot)], ..TryHistory::default() };
        let base = |upd, lineage: &[i64]| Base {
            ballot: Ballot(40),
            lineage: Lineage(lineage.iter().copied().map(Ballot).collect()),
            version_and_op: Some((Ballot(upd), Op::Put(Value::from("v")))),
            is_chosen: true,
            flushed_up_to: Ballot::ZERO,
            reported_chosen: true,
        };
        // The try wrote version 5, that of a local write, under ballot 30. Only a 30 in the base's lineage shows that it took effect. In
        // the last case the version is the try's own ballot, which is proof enough.
        assert_eq!(
            history(5, 30).search(&base(5, &[20, 0])),
            TrySearch::NoneInBase,
            "round 20 wrote that version, not the try"
        );
        assert_eq!(history(5, 30).search(&base(5, &[30, 0])), TrySearch::TookEffect(0));
        assert_eq!(history(5, 30).search(&base(5, &[])), TrySearch::Unknown);
        assert_eq!(
            history(30, 30).search(&base(30, &[])),
            TrySearch::TookEffect(0),
            "a version that is the try's own ballot proves it"
        );
    }

    /// Regression: six clients incremented a counter with `WATCH`. While a loser waited, the others wrote more records than a lineage
    /// holds, and one transaction in 250 ended with an error.
    #[test]
    fn the_outcome_of_a_try_is_remembered_after_it_has_left_the_lineage() {
        let ballots = |numbers: &[i64]| numbers.iter().copied().map(Ballot).collect::<Vec<_>>();
        let chosen = |ballot, numbers: &[i64]| {
            let ballot = Ballot(ballot);
            Base::chosen(&Record { ballot, upd: ballot, op: Op::Del, lineage: Lineage(ballots(numbers).into()) })
        };
        // A try at ballot 30 first sees a record chosen at 40 with this lineage. It is searched for much later, at ballot 900, whose
        // lineage no longer reaches back to it. Returns the result, and whether the try still has a ballot that was not bypassed.
        let search_later = |lineage: &[i64]| {
            let attempt = Try { upd: Ballot(30), ballots: ballots(&[30]), outcomes: Vec::new() };
            let mut history = TryHistory { tries: vec![attempt], ..TryHistory::default() };
            history.on_chosen(&chosen(40, lineage));
            (history.search(&chosen(900, &[800, 700])), history.has_open_try())
        };
        assert_eq!(search_later(&[20, 0]), (TrySearch::NoneInBase, false));
        assert_eq!(search_later(&[30, 20]), (TrySearch::TookEffect(0), true));
        assert_eq!(search_later(&[]), (TrySearch::Unknown, true), "a row without its lineage tells nothing");
    }
}
