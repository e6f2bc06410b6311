//! The state of one round on one key, and the pure logic that turns votes into decisions. [`Proposer`](super::Proposer) drives it.
//!
//! A round reads or prepares, and then asks for votes. If it loses, it backs off and starts over with a higher ballot (`Phase`). It
//! evaluates its updates on the *base*, the highest record that a majority reports. Each evaluation that is sent out is a *try*. A retry
//! looks for its earlier tries in the base's *lineage*, the ballots that the base was built on, so that no update counts twice.
//! All tries of the same updates form an *attempt*. A base *bypasses* a try if it was not built on it. Rule numbers refer to
//! docs/protocol.md.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::contention::OnLoss;
use super::message::Refusal;
use super::record::{Descent, Lineage, Record, Vote};
use crate::cluster::membership::Quorums;
use crate::cluster::placement::Electors;
use crate::replication::Decision;
use crate::store::update::{Op, Outcome, Row, Update, Verdict};
use crate::types::Ballot;

/// Names one client's update within a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// A client's update that has not been decided yet.
#[derive(Debug, Clone)]
pub(super) struct Pending {
    pub(super) id: OpId,
    pub(super) update: Update,
    /// When its client stops waiting.
    pub(super) deadline: Duration,
    /// Set if there is no client: the update settles an open vote of the replica in this slot, whose answer the quorum has to include.
    pub(super) settles: Option<usize>,
    pub(super) on_loss: OnLoss,
}

/// The highest vote of a majority, with what it takes to build on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Base {
    pub(super) ballot: Ballot,
    pub(super) lineage: Lineage,
    /// The record's version and effect. `None` if the key was never written.
    pub(super) record: Option<(Ballot, Op)>,
    /// It is certainly chosen: it is `flagged`, or a majority has reported this same ballot (rule 4).
    pub(super) proven: bool,
    /// Some replica already knows that it is chosen.
    pub(super) flagged: bool,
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

    /// The highest vote, once a majority that includes `required` has answered. `held` supplies the value if the votes left it out.
    pub(super) fn base(&self, quorums: &Quorums, required: Option<usize>, held: Option<&Record>) -> Option<Base> {
        if !quorums.is_met(|voter| self.votes.contains_key(&voter))
            || required.is_some_and(|voter| !self.votes.contains_key(&voter))
        {
            return None;
        }
        // At equal ballots a record ranks above an absence. Votes at the highest ballot are of one record, so any may supply the value.
        let highest = self.votes.values().max_by_key(|vote| (vote.ballot(), matches!(vote, Vote::Record { .. })))?;
        let ballot = highest.ballot();
        let alike = || self.votes.values().filter(|vote| vote.ballot() == ballot);
        let Vote::Record { upd, .. } = highest else {
            // The highest vote is an absence, whose ballot is that replica's GC floor. No record is chosen above it.
            return Some(Base { ballot, lineage: Lineage::default(), record: None, proven: true, flagged: true });
        };
        let ops = alike().filter_map(|vote| match vote {
            Vote::Record { op, .. } => op.as_ref(),
            Vote::Absent(_) => None,
        });
        let held = held.filter(|held| held.upd == *upd).map(|held| &held.op);
        let op = ops.chain(held).next()?.clone();
        let flagged = alike().any(Vote::is_chosen);
        let is_alike = |voter| self.votes.get(&voter).is_some_and(|vote| vote.ballot() == ballot);
        let proven = flagged || quorums.is_met(is_alike);
        // A replica that has forgotten the lineage of a committed row sends an empty one: take the longest.
        let lineage = alike().filter_map(|vote| match vote {
            Vote::Record { lineage, .. } => Some(lineage),
            Vote::Absent(_) => None,
        });
        let lineage = lineage.max_by_key(|lineage| lineage.len()).cloned().unwrap_or_default();
        Some(Base { ballot, lineage, record: Some((*upd, op)), proven, flagged })
    }
}

impl Base {
    /// A record that is known to be chosen.
    pub(super) fn chosen(record: &Record) -> Self {
        let Record { ballot, upd, op, lineage } = record.clone();
        Self { ballot, lineage, record: Some((upd, op)), proven: true, flagged: true }
    }

    /// The version of the key's last change: that of its record, or else the GC floor, up to which tombstones are gone.
    pub(super) fn version(&self) -> Ballot {
        self.record.as_ref().map_or(self.ballot, |(upd, _)| *upd)
    }

    pub(super) fn row(&self) -> Option<Row> {
        let (upd, op) = self.record.as_ref()?;
        Some(Row { value: op.value()?.clone(), upd: *upd })
    }

    /// The lineage of a new record that builds on this one.
    pub(super) fn descendants(&self) -> Lineage {
        Lineage::on(self.ballot, &self.lineage)
    }

    /// The base's record under a new ballot, with its version unchanged. Choosing it completes a write that may be unfinished.
    pub(super) fn again(&self, ballot: Ballot) -> Option<Record> {
        let (upd, op) = self.record.clone()?;
        Some(Record { ballot, upd, op, lineage: self.descendants() })
    }

    /// The next step of a round at `ballot` whose updates write nothing. Their answers are valid only once a record is chosen at
    /// or above both this base and `least`, and no earlier try can take effect any more. `has_tried` says that one still may.
    pub(super) fn without_write(&self, ballot: Ballot, least: Ballot, has_tried: bool) -> WithoutWrite {
        // `is_old`: the base is chosen, but the caller needs a record chosen at `least` or above, so it has to be chosen once more.
        let is_old = self.proven && self.ballot < least;
        if self.proven && !is_old && !has_tried {
            return WithoutWrite::Answer;
        }
        match self.again(ballot).or_else(|| is_old.then(|| self.deletion(ballot))) {
            None => WithoutWrite::Unknown,
            Some(record) if has_tried => WithoutWrite::Supersede(record),
            Some(record) => WithoutWrite::Complete(record),
        }
    }

    /// The key's absence, written as a deletion.
    pub(super) fn deletion(&self, ballot: Ballot) -> Record {
        Record { ballot, upd: ballot, op: Op::Del, lineage: self.descendants() }
    }

    /// Whether its value has expired by the time of this ballot (rule 15).
    pub(super) fn has_expired(&self, ballot: Ballot) -> bool {
        let value = self.record.as_ref().and_then(|(_, op)| op.value());
        value.is_some_and(|value| value.has_expired(ballot.nanos()))
    }
}

/// The next step of a round whose updates write nothing.
pub(super) enum WithoutWrite {
    /// The base is chosen: the clients are answered now.
    Answer,
    /// They are answered once this record is chosen.
    Complete(Record),
    /// This record has to be chosen over the round's earlier tries, and counts as one more of them.
    Supersede(Record),
    /// There is no record that would settle the answers.
    Unknown,
}

/// Updates with their outcomes, as evaluated one after the other on one base.
#[derive(Debug, Clone)]
pub(super) struct Folded {
    pub(super) outcomes: Vec<(Pending, Outcome)>,
    /// The version and net effect of the updates. `None` if nothing is written.
    pub(super) written: Option<(Ballot, Op)>,
}

/// Evaluates `updates` in order on `base`, as the round of `ballot` would write them. Only the result of the last write gets the round's
/// version. The intermediate values never become rows, so a later condition on one of them must not hold.
///
/// A value that has expired by the time of `ballot` counts as absent, and its deletion is written if nothing else is. So no
/// client sees it again, whatever its node's clock says (rule 15).
pub(super) fn fold(updates: Vec<Pending>, base: &Base, ballot: Ballot, value_bytes_max: usize) -> Folded {
    let has_expired = base.has_expired(ballot);
    let (mut row, mut version) = (base.row(), base.version());
    let mut outcomes: Vec<(Pending, Outcome)> = Vec::with_capacity(updates.len());
    for pending in updates {
        let outcome = pending.update.evaluate(row, version, ballot, value_bytes_max);
        row = outcome.after.clone();
        if outcome.verdict == Verdict::Written {
            version = pending.update.version(ballot);
        }
        outcomes.push((pending, outcome));
    }
    let Some(last) = outcomes.iter().rposition(|(_, outcome)| outcome.verdict == Verdict::Written) else {
        return Folded { outcomes, written: has_expired.then_some((ballot, Op::Del)) };
    };
    // Rows that a later update of this round replaced get a version that no stored row has.
    for (at, (_, outcome)) in outcomes.iter_mut().enumerate().take(last + 1) {
        let after = outcome.after.as_mut().filter(|_| at < last);
        for row in outcome.before.as_mut().into_iter().chain(after).filter(|row| row.upd == ballot) {
            row.upd = ballot.overwritten();
        }
    }
    // A value that has already expired when it is written is deleted at once.
    let row = row.filter(|row| !row.value.has_expired(ballot.nanos()));
    Folded { outcomes, written: Some((version, row.map_or(Op::Del, |row| Op::Put(row.value)))) }
}

/// The answers for the clients of these updates.
pub(super) fn decisions(outcomes: Vec<(Pending, Outcome)>) -> Vec<(OpId, Decision)> {
    outcomes.into_iter().map(|(pending, outcome)| (pending.id, Decision::Accept(outcome))).collect()
}

/// One evaluation of a round's updates, sent out to be voted on.
#[derive(Debug, Clone)]
pub(super) struct Try {
    /// The version that it writes.
    pub(super) upd: Ballot,
    /// Every ballot under which it was sent out.
    pub(super) ballots: Vec<Ballot>,
    pub(super) outcomes: Vec<(Pending, Outcome)>,
}

/// All tries of the same updates, oldest first. A try that a majority bypassed is kept until a later record is chosen:
/// if a minority accepted it, another proposer may still find it and build on it. At most one try takes effect, because
/// each is built on a base that bypasses the earlier ones.
#[derive(Debug, Clone, Default)]
pub(super) struct Attempt {
    pub(super) tries: Vec<Try>,
    /// The index of the try that a chosen record builds on, once that is known.
    pub(super) took_effect: Option<usize>,
}

/// What the promises of a new majority show about an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AttemptOutcome {
    /// The base is this try itself, or builds on it: once the base is chosen, so is the try.
    TookEffect(usize),
    /// The base includes no try, so only the write that is now built on it will count.
    Bypassed,
    /// The lineage is too short to tell.
    Unknown,
}

impl Attempt {
    /// Whether `base` builds on one of the tries. Checks every ballot that was sent out, not only the latest (rule 4).
    pub(super) fn fate(&self, base: &Base) -> AttemptOutcome {
        if let Some(index) = self.took_effect {
            return AttemptOutcome::TookEffect(index);
        }
        let mut fate = AttemptOutcome::Bypassed;
        for (index, one) in self.tries.iter().enumerate() {
            // A version that is kept across rounds, as that of a local write is, does not show which round wrote it.
            let is_own = one.ballots.contains(&one.upd);
            if is_own && base.record.as_ref().is_some_and(|(upd, _)| *upd == one.upd) {
                return AttemptOutcome::TookEffect(index);
            }
            for ballot in one.ballots.iter().filter(|ballot| **ballot <= base.ballot) {
                // The key is absent as of a GC floor, so the fate of earlier rounds can no longer be known.
                let descent = match base.record {
                    Some(_) => base.lineage.descent(base.ballot, *ballot),
                    None => Descent::Unknown,
                };
                match descent {
                    Descent::Descends => return AttemptOutcome::TookEffect(index),
                    Descent::Unknown => fate = AttemptOutcome::Unknown,
                    Descent::Bypassed => {}
                }
            }
        }
        fate
    }

    /// Notes what a chosen record proves: which try took effect, and which never will. This is done at once, before further writes
    /// push the tries out of the lineage.
    fn resolve_earlier_tries(&mut self, chosen: &Base) {
        if let AttemptOutcome::TookEffect(index) = self.fate(chosen) {
            self.took_effect = Some(index);
        }
        let Base { ballot, lineage, .. } = chosen;
        let is_bypassed =
            |earlier: &Ballot| earlier <= ballot && lineage.descent(*ballot, *earlier) == Descent::Bypassed;
        for one in &mut self.tries {
            one.ballots.retain(|earlier| !is_bypassed(earlier));
        }
    }

    /// The attempt that remains once this base is known. It is empty if no try can take effect any more.
    pub(super) fn still_open_after(mut self, base: &Base) -> Self {
        if base.proven {
            self.resolve_earlier_tries(base);
        }
        if self.is_open() { self } else { Self::default() }
    }

    /// Whether a try may still take effect.
    fn is_open(&self) -> bool {
        self.tries.iter().any(|one| !one.ballots.is_empty())
    }

    /// The updates, with the outcomes of the last try. Every try has the same updates.
    fn clients(&self) -> &[(Pending, Outcome)] {
        self.tries.last().map(|one| one.outcomes.as_slice()).unwrap_or_default()
    }

    /// The updates themselves, to be evaluated again.
    pub(super) fn updates(&self) -> Vec<Pending> {
        self.clients().iter().map(|(pending, _)| pending.clone()).collect()
    }

    /// The outcomes of the try that took effect.
    pub(super) fn outcomes(mut self, took_effect: usize) -> Vec<(Pending, Outcome)> {
        if took_effect < self.tries.len() { self.tries.swap_remove(took_effect).outcomes } else { Vec::new() }
    }

    fn is_idle(&self) -> bool {
        self.clients().is_empty()
    }

    /// Removes the updates that `late` selects from every try, and returns their ids.
    fn expire(&mut self, late: impl Fn(&Pending) -> bool) -> Vec<OpId> {
        let expired = self.updates().into_iter().filter(|pending| late(pending)).map(|pending| pending.id).collect();
        for one in &mut self.tries {
            one.outcomes.retain(|(pending, _)| !late(pending));
        }
        expired
    }
}

/// The clients that wait for a record, and how to answer them once it is chosen.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) enum Carried {
    /// They wrote. Once the record is chosen, the try with this index has taken effect.
    Write(Attempt, usize),
    /// They wrote nothing, and their answers are valid once the record is chosen.
    Answers(Vec<(Pending, Outcome)>),
}

/// A record that was sent out to be voted on.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct RecordInVote {
    pub(super) record: Record,
    /// The replicas that said yes.
    pub(super) votes: BTreeSet<usize>,
    pub(super) refused: BTreeMap<usize, Refusal>,
    pub(super) carried: Carried,
}

/// The current step of a round.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) enum Phase {
    /// The round lost to another, and waits for a random time.
    BackingOff,
    /// Asks what is held, promising nothing: all updates are reads.
    Reading(VoteTally),
    /// Asks for promises.
    Preparing(VoteTally),
    /// Asks for votes.
    Accepting(RecordInVote),
}

/// A round in flight.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Round {
    /// The shard's replicas, and which sets of them are a quorum.
    pub(super) electors: Arc<Electors>,
    /// Identifies the round in messages.
    pub(super) ballot: Ballot,
    pub(super) phase: Phase,
    /// Updates not yet evaluated, or to be evaluated again.
    pub(super) updates: Vec<Pending>,
    /// An earlier write of this round whose fate is open.
    pub(super) attempt: Option<Attempt>,
    /// What this node held when the round began.
    pub(super) held: Option<Record>,
    /// How often the round has started over.
    pub(super) tries: u32,
    /// How many of those retries were caused by missing answers.
    pub(super) timeouts: u32,
    /// The last retry was caused by a loss to another round, not by missing answers.
    pub(super) has_lost: bool,
    /// The replicas that can still answer: those that have been reachable ever since the last request was sent.
    pub(super) asked: Arc<BTreeSet<usize>>,
    /// When the round starts over, unless it has made progress.
    pub(super) step_deadline: Duration,
}

impl Round {
    /// Learns which replicas are reachable now. A replica that was disconnected meanwhile will not answer an earlier request, and one that
    /// has connected since was never sent it.
    pub(super) fn lose_all_but(&mut self, reachable: &BTreeSet<usize>) {
        if !self.asked.is_subset(reachable) {
            Arc::make_mut(&mut self.asked).retain(|replica| reachable.contains(replica));
        }
    }

    /// Takes a replica's vote for its record; true once that is chosen.
    pub(super) fn count_vote(&mut self, voter: usize) -> bool {
        let Phase::Accepting(in_vote) = &mut self.phase else { return false };
        in_vote.votes.insert(voter);
        self.electors.quorums.is_met(|voter| in_vote.votes.contains(&voter))
    }

    /// Abandons the current Accept, so that a new ballot can be tried. The record that was sent may still be chosen.
    pub(super) fn recall(&mut self) {
        let Phase::Accepting(in_vote) = std::mem::replace(&mut self.phase, Phase::BackingOff) else { return };
        match in_vote.carried {
            Carried::Write(attempt, _) => self.attempt = Some(attempt),
            Carried::Answers(outcomes) => self.updates.extend(outcomes.into_iter().map(|(pending, _)| pending)),
        }
    }

    /// After a loss, removes the updates that are to be [returned](OnLoss::Return) to their callers instead of retried, and gives their
    /// ids. An update stays while one of its tries may still take effect.
    pub(super) fn take_returned(&mut self) -> Vec<OpId> {
        let is_returned = |pending: &Pending| pending.on_loss == OnLoss::Return;
        let is_over = |attempt: &&mut Attempt| attempt.took_effect.is_none() && !attempt.is_open();
        let mut ids =
            self.attempt.as_mut().filter(is_over).map_or_else(Vec::new, |attempt| attempt.expire(is_returned));
        ids.extend(self.updates.extract_if(.., |pending| is_returned(pending)).map(|pending| pending.id));
        ids
    }

    /// See [`Attempt::resolve_earlier_tries`].
    pub(super) fn resolve_earlier_tries(&mut self, chosen: &Record) {
        let attempt = match &mut self.phase {
            Phase::Accepting(RecordInVote { carried: Carried::Write(attempt, _), .. }) => Some(attempt),
            _ => self.attempt.as_mut(),
        };
        if let Some(attempt) = attempt {
            attempt.resolve_earlier_tries(&Base::chosen(chosen));
        }
    }

    /// Whether the round's Prepare lacks answers, and no replica has refused it.
    pub(super) fn is_waiting_for_promises(&self) -> bool {
        matches!(&self.phase, Phase::Preparing(tally) if tally.refused.is_empty())
    }

    /// Whether a majority has answered, some of it with refusals, and all refusals are due to other rounds. Waiting for the remaining
    /// replicas is then risky, as they may never answer.
    pub(super) fn is_outvoted(&self) -> bool {
        let refused = match &self.phase {
            Phase::Preparing(tally) | Phase::Reading(tally) => &tally.refused,
            Phase::Accepting(in_vote) => &in_vote.refused,
            Phase::BackingOff => return false,
        };
        let has_agreed = |voter| match &self.phase {
            Phase::Preparing(tally) | Phase::Reading(tally) => tally.votes.contains_key(&voter),
            Phase::Accepting(in_vote) => in_vote.votes.contains(&voter),
            Phase::BackingOff => false,
        };
        !refused.is_empty()
            && refused.values().all(|why| matches!(why, Refusal::Outbid | Refusal::Bundled))
            && self.electors.quorums.is_met(|voter| has_agreed(voter) || refused.contains_key(&voter))
    }

    /// Whether the step has timed out, the round has no client left, or a client's deadline has passed.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        let carried = match &self.phase {
            Phase::Accepting(RecordInVote { carried: Carried::Write(attempt, _), .. }) => attempt.clients(),
            Phase::Accepting(RecordInVote { carried: Carried::Answers(outcomes), .. }) => outcomes.as_slice(),
            _ => &[],
        };
        let open = self.attempt.as_ref().map_or(&[][..], Attempt::clients);
        let mut clients = self.updates.iter().chain(carried.iter().chain(open).map(|(pending, _)| pending));
        self.step_deadline <= now || self.is_idle() || clients.any(|pending| pending.deadline <= now)
    }

    /// Removes the clients whose deadline has passed. Returns those whose write may have been sent, then those that wrote nothing.
    pub(super) fn expire(&mut self, now: Duration) -> (Vec<OpId>, Vec<OpId>) {
        let late = |pending: &Pending| pending.deadline <= now;
        let mut unsent: Vec<OpId> =
            self.updates.extract_if(.., |pending| late(pending)).map(|pending| pending.id).collect();
        let mut unknown = self.attempt.as_mut().map(|attempt| attempt.expire(late)).unwrap_or_default();
        if let Phase::Accepting(RecordInVote { carried, .. }) = &mut self.phase {
            match carried {
                Carried::Write(attempt, _) => unknown.extend(attempt.expire(late)),
                Carried::Answers(outcomes) => {
                    unsent.extend(outcomes.extract_if(.., |(pending, _)| late(pending)).map(|(pending, _)| pending.id));
                }
            }
        }
        (unknown, unsent)
    }

    /// Whether no client waits for the round any more.
    pub(super) fn is_idle(&self) -> bool {
        let is_accepting = match &self.phase {
            Phase::Accepting(RecordInVote { carried: Carried::Write(attempt, _), .. }) => !attempt.is_idle(),
            Phase::Accepting(RecordInVote { carried: Carried::Answers(outcomes), .. }) => !outcomes.is_empty(),
            _ => false,
        };
        self.updates.is_empty() && self.attempt.as_ref().is_none_or(Attempt::is_idle) && !is_accepting
    }
}

/// The updates of one key, and its round.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct KeyQueue {
    pub(super) round: Option<Box<Round>>,
    pub(super) waiting: VecDeque<Pending>,
}

impl KeyQueue {
    /// An empty queue with capacity for one update, since most keys have only one at a time.
    pub(super) fn for_one() -> Self {
        Self { round: None, waiting: VecDeque::with_capacity(1) }
    }

    /// Whether the proposer's timer has work to do for this key.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.waiting.iter().any(|pending| pending.deadline <= now)
            || self.round.as_ref().is_none_or(|round| round.is_due(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Value;

    /// Regression: a local write was retried under another ballot, folded with an increment. The proposer then found its first
    /// record, which another node had completed. The version was the same, so the increment was wrongly taken as done.
    #[test]
    fn the_version_of_a_local_write_does_not_show_which_try_took_effect() {
        let one = |upd, ballot| Try { upd: Ballot(upd), ballots: vec![Ballot(ballot)], outcomes: Vec::new() };
        let attempt = |upd, ballot| Attempt { tries: vec![one(upd, ballot)], took_effect: None };
        let base = |upd, lineage: &[i64]| Base {
            ballot: Ballot(40),
            lineage: Lineage(lineage.iter().copied().map(Ballot).collect()),
            record: Some((Ballot(upd), Op::Put(Value::from("v")))),
            proven: true,
            flagged: true,
        };
        // The try wrote version 5, that of a local write, under ballot 30. Only a 30 in the base's lineage shows that it took effect. In
        // the last case the version is the try's own ballot, which is proof enough.
        assert_eq!(attempt(5, 30).fate(&base(5, &[20, 0])), AttemptOutcome::Bypassed, "written by round 20");
        assert_eq!(attempt(5, 30).fate(&base(5, &[30, 0])), AttemptOutcome::TookEffect(0));
        assert_eq!(attempt(5, 30).fate(&base(5, &[])), AttemptOutcome::Unknown);
        assert_eq!(attempt(30, 30).fate(&base(30, &[])), AttemptOutcome::TookEffect(0), "a version of its own does");
    }

    /// Regression: six clients incremented a counter with `WATCH`. While a loser waited, the others wrote more records than a lineage
    /// holds, and one transaction in 250 ended with an error.
    #[test]
    fn the_outcome_of_a_try_is_remembered_after_it_has_left_the_lineage() {
        let ballots = |of: &[i64]| of.iter().copied().map(Ballot).collect::<Vec<_>>();
        let chosen = |ballot, of: &[i64]| {
            let ballot = Ballot(ballot);
            Base::chosen(&Record { ballot, upd: ballot, op: Op::Del, lineage: Lineage(ballots(of).into()) })
        };
        // A try at ballot 30 first sees a record chosen at 40 with this lineage. Its fate is asked much later, at ballot 900, whose lineage
        // no longer reaches back to it. Returns that fate, and whether the try still has a ballot that was not bypassed.
        let fate = |lineage: &[i64]| {
            let one = Try { upd: Ballot(30), ballots: ballots(&[30]), outcomes: Vec::new() };
            let mut attempt = Attempt { tries: vec![one], took_effect: None };
            attempt.resolve_earlier_tries(&chosen(40, lineage));
            (attempt.fate(&chosen(900, &[800, 700])), attempt.is_open())
        };
        assert_eq!(fate(&[20, 0]), (AttemptOutcome::Bypassed, false));
        assert_eq!(fate(&[30, 20]), (AttemptOutcome::TookEffect(0), true));
        assert_eq!(fate(&[]), (AttemptOutcome::Unknown, true), "a row without its lineage tells nothing");
    }
}
