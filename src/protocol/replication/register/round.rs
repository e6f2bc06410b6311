//! The state of one Paxos round on one key. [`Proposer`](super::Proposer) drives it.
//!
//! A round goes through *steps* (`Phase`), each a request to the replicas and the wait for their answers: a Read or a Prepare, and then an
//! Accept. If a step fails, the round backs off and starts over with a higher ballot. A record that it has sent out for votes is a *try*.
//! A try may take effect even after its step has failed, so the round keeps its tries (`tries.rs`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::base::Base;
pub(super) use super::base::VoteTally;
use super::contention::OnConflict;
use super::message::Refusal;
use super::record::Record;
pub(super) use super::tries::TryHistory;
use super::updates::OpId;
pub(super) use super::updates::PendingUpdate;
use crate::cluster::placement::ReplicaSet;
use crate::store::update::Outcome;
use crate::types::Ballot;

/// What an event has done to a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(super) enum RoundStatus {
    Running,
    /// No client waits for it any more.
    Ended,
}

/// The clients whose deadline has passed.
pub(super) struct ExpiredClients {
    /// Their write was sent out, and may still take effect.
    pub(super) maybe_written: Vec<OpId>,
    /// They have certainly written nothing.
    pub(super) unwritten: Vec<OpId>,
}

/// The clients that wait for a record, and how to answer them once it is chosen.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) enum WaitingClients {
    /// They wrote. Once the record is chosen, the try with this index has taken effect.
    Write(TryHistory, usize),
    /// They wrote nothing, and their answers are valid once the record is chosen.
    Answers(Vec<(PendingUpdate, Outcome)>),
}

impl WaitingClients {
    /// The updates of the waiting clients.
    fn clients(&self) -> &[(PendingUpdate, Outcome)] {
        match self {
            Self::Write(history, _) => history.last_outcomes(),
            Self::Answers(outcomes) => outcomes,
        }
    }
}

/// A record that was sent out to be voted on.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct RecordInVote {
    pub(super) record: Record,
    /// The replicas that said yes.
    pub(super) votes: BTreeSet<usize>,
    pub(super) refused: BTreeMap<usize, Refusal>,
    pub(super) waiters: WaitingClients,
}

/// The current step of a round.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) enum Phase {
    /// The last step has failed, and the round waits before it starts over.
    BackingOff,
    /// Asks for the replicas' records, without a promise. All updates are reads.
    Reading(VoteTally),
    /// Asks for promises.
    Preparing(VoteTally),
    /// Asks for votes.
    Accepting(RecordInVote),
}

impl Phase {
    /// The replicas that have refused this step, with their reasons. `None` during a back-off.
    pub(super) fn refusals_mut(&mut self) -> Option<&mut BTreeMap<usize, Refusal>> {
        match self {
            Self::Preparing(tally) | Self::Reading(tally) => Some(&mut tally.refused),
            Self::Accepting(in_vote) => Some(&mut in_vote.refused),
            Self::BackingOff => None,
        }
    }
}

/// A round in flight.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Round {
    /// The shard's replicas, and which sets of them are a quorum.
    pub(super) replica_set: Arc<ReplicaSet>,
    /// Identifies the round in messages.
    pub(super) ballot: Ballot,
    pub(super) phase: Phase,
    /// Updates not yet evaluated, or to be evaluated again.
    pub(super) updates: Vec<PendingUpdate>,
    /// The tries of abandoned Accepts, which may yet take effect. During an Accept they are in `phase` instead.
    pub(super) earlier_tries: Option<TryHistory>,
    /// This node's record of the key when the round began.
    pub(super) local_record: Option<Record>,
    /// How often the round has started over.
    pub(super) retries: u32,
    /// How many of those retries were caused by missing answers.
    pub(super) timeouts: u32,
    /// The last step failed because of a rival round, and not for missing answers or another refusal.
    pub(super) was_outbid: bool,
    /// The last step that failed was refused, and did not time out.
    pub(super) was_refused: bool,
    /// The replicas that can still answer: those that have been reachable ever since the last request was sent.
    pub(super) can_answer: Arc<BTreeSet<usize>>,
    /// When the round starts over, unless it has made progress.
    pub(super) step_deadline: Duration,
}

impl Round {
    /// Learns which replicas are reachable now. A replica that was disconnected meanwhile will not answer an earlier request, and one that
    /// has connected since was never sent it.
    pub(super) fn retain_reachable(&mut self, reachable: &BTreeSet<usize>) {
        if !self.can_answer.is_subset(reachable) {
            Arc::make_mut(&mut self.can_answer).retain(|replica| reachable.contains(replica));
        }
    }

    /// The version of the key that this node already has. Requests name it, so that the replicas need not send its value.
    pub(super) fn local_version(&self) -> Option<Ballot> {
        self.local_record.as_ref().map(|record| record.upd)
    }

    /// The replica whose open vote this round settles, if any. Its answer is needed in addition to a majority.
    pub(super) fn required_replica(&self) -> Option<usize> {
        self.updates.iter().find_map(|pending| pending.settles_vote_of)
    }

    /// Counts a replica's vote for the round's record. Returns true once the record is chosen.
    pub(super) fn count_vote(&mut self, voter: usize) -> bool {
        let Phase::Accepting(in_vote) = &mut self.phase else { return false };
        in_vote.votes.insert(voter);
        self.replica_set.quorums.is_met(|voter| in_vote.votes.contains(&voter))
    }

    /// Abandons the current step, so that a new ballot can be tried. A record that was sent may still be chosen, so its try is kept.
    pub(super) fn abandon_step(&mut self) {
        let Phase::Accepting(in_vote) = std::mem::replace(&mut self.phase, Phase::BackingOff) else { return };
        match in_vote.waiters {
            WaitingClients::Write(history, _) => self.earlier_tries = Some(history),
            WaitingClients::Answers(outcomes) => self.updates.extend(outcomes.into_iter().map(|(pending, _)| pending)),
        }
    }

    /// Removes the updates that go [back to their callers](OnConflict::ReturnToCaller) instead of being retried, and returns their ids.
    /// An update stays if one of its tries took effect, or still may.
    pub(super) fn remove_non_retrying(&mut self) -> Vec<OpId> {
        let is_non_retrying = |pending: &PendingUpdate| pending.on_conflict == OnConflict::ReturnToCaller;
        let mut ids = match &mut self.earlier_tries {
            Some(history) if history.took_effect.is_none() && !history.has_open_try() => {
                history.remove_updates(is_non_retrying)
            }
            _ => Vec::new(),
        };
        ids.extend(self.updates.extract_if(.., |pending| is_non_retrying(pending)).map(|pending| pending.id));
        ids
    }

    /// Notes what a chosen record of the key proves about the round's tries.
    pub(super) fn on_chosen(&mut self, chosen: &Record) {
        let history = match &mut self.phase {
            Phase::Accepting(RecordInVote { waiters: WaitingClients::Write(history, _), .. }) => Some(history),
            _ => self.earlier_tries.as_mut(),
        };
        if let Some(history) = history {
            history.on_chosen(&Base::chosen(chosen));
        }
    }

    /// Whether the round's Prepare lacks answers, and no replica has refused it.
    pub(super) fn is_waiting_for_promises(&self) -> bool {
        matches!(&self.phase, Phase::Preparing(tally) if tally.refused.is_empty())
    }

    /// Whether rival rounds are the reason why the step has not succeeded: a majority has answered, some replicas have refused, and
    /// every refusal is due to a rival.
    pub(super) fn is_blocked_by_rivals(&self) -> bool {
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
            && refused.values().all(|why| why.is_due_to_rival())
            && self.replica_set.quorums.is_met(|voter| has_agreed(voter) || refused.contains_key(&voter))
    }

    /// The updates of all clients that wait for this round: those not yet evaluated, those in the current Accept, and those of
    /// abandoned Accepts.
    fn clients(&self) -> impl Iterator<Item = &PendingUpdate> {
        let in_vote = match &self.phase {
            Phase::Accepting(in_vote) => in_vote.waiters.clients(),
            _ => &[],
        };
        let abandoned = self.earlier_tries.as_ref().map(TryHistory::last_outcomes).unwrap_or_default();
        self.updates.iter().chain(in_vote.iter().chain(abandoned).map(|(pending, _)| pending))
    }

    /// Whether no client waits for the round any more.
    pub(super) fn has_no_clients(&self) -> bool {
        self.clients().next().is_none()
    }

    /// When the step times out, or a client's deadline passes. Zero if the round has no client left.
    fn due_at(&self) -> Duration {
        self.step_deadline.min(self.clients().map(|pending| pending.deadline).min().unwrap_or_default())
    }

    /// Removes the clients whose deadline has passed.
    pub(super) fn remove_expired(&mut self, now: Duration) -> ExpiredClients {
        let is_late = |pending: &PendingUpdate| pending.deadline <= now;
        let not_evaluated = self.updates.extract_if(.., |pending| is_late(pending));
        let mut unwritten: Vec<OpId> = not_evaluated.map(|pending| pending.id).collect();
        let mut maybe_written =
            self.earlier_tries.as_mut().map(|history| history.remove_updates(is_late)).unwrap_or_default();
        if let Phase::Accepting(in_vote) = &mut self.phase {
            match &mut in_vote.waiters {
                WaitingClients::Write(history, _) => maybe_written.extend(history.remove_updates(is_late)),
                WaitingClients::Answers(outcomes) => {
                    let late = outcomes.extract_if(.., |(pending, _)| is_late(pending));
                    unwritten.extend(late.map(|(pending, _)| pending.id));
                }
            }
        }
        ExpiredClients { maybe_written, unwritten }
    }
}

/// The updates of one key, and its round.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct KeyQueue {
    pub(super) round: Option<Box<Round>>,
    pub(super) waiting: VecDeque<PendingUpdate>,
}

impl KeyQueue {
    /// An empty queue with capacity for one update, since most keys have only one at a time.
    pub(super) fn with_capacity_one() -> Self {
        Self { round: None, waiting: VecDeque::with_capacity(1) }
    }

    /// From when on the proposer's timer has work to do for this key.
    pub(super) fn due_at(&self) -> Duration {
        let of_round = self.round.as_deref().map(Round::due_at).unwrap_or_default();
        self.waiting.iter().map(|pending| pending.deadline).fold(of_round, Duration::min)
    }
}
