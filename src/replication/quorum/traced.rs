//! Tracing spans for updates: one for each phase of the rounds on their keys, and one for each replica's vote in that phase.
//!
//! This module only observes the proposer's requests and the answers to them. Neither the register nor the peers know of it. While
//! nothing is traced, each hook costs one test for an empty list.
//!
//! An update's *steps* are consecutive child spans: the waits before its round, the phases of the round, and the commit. A span ends when
//! it is dropped, so it starts with the outcome that holds if no answer comes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use self::RoundMessageKind::{Phase, Refused};
use crate::cluster::placement::ReplicaSet;
use crate::replication::Decision;
use crate::replication::register::{Address, Body, BundleBody, BundleMessage, Message, OpId, Refusal};
use crate::store::Rejection;
use crate::traces::{SpanParent, TraceSpan};
use crate::types::{Ballot, Key, NodeId, ShardId};

/// Updates that are traced at once. Every request and answer is compared with each.
const UPDATES_MAX: usize = 256;
/// Maximum number of rounds with awaited votes.
const ROUNDS_MAX: usize = 4_096;
/// How long a vote is waited for, even if its round has reached a quorum without it.
const VOTE_TIMEOUT: Duration = Duration::from_secs(10);
const OUTCOME: &str = "outrigger.outcome";
const REPLICA: &str = "outrigger.replica";

/// The tracing state of one update.
#[derive(Debug)]
pub(super) struct TracedUpdate {
    parent: SpanParent,
    shard: ShardId,
    /// The keys whose rounds the update waits for.
    keys: BTreeSet<Key>,
    /// The span of the current step.
    step: TraceSpan,
    /// The votes so far, if the current step is a phase of a round.
    tally: Option<PhaseTally>,
}

/// The votes of one phase. `electors` says which replicas make a quorum, and `agreed` has the slots of those that said yes.
#[derive(Debug)]
struct PhaseTally {
    ballot: Ballot,
    phase: RoundPhase,
    electors: Arc<ReplicaSet>,
    agreed: BTreeSet<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RoundPhase {
    Read,
    Prepare,
    Accept,
    /// Only for bundles: the replicas note durably that the bundle is chosen.
    Learn,
}

impl RoundPhase {
    fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Prepare => "prepare",
            Self::Accept => "accept",
            Self::Learn => "learn",
        }
    }
}

/// A request or an answer, as far as a trace cares.
#[derive(Debug, Clone, Copy)]
pub(super) struct RoundMessage<'a> {
    shard: &'a ShardId,
    /// None in an answer about several keys.
    key: Option<&'a Key>,
    ballot: Ballot,
    kind: RoundMessageKind,
}

#[derive(Debug, Clone, Copy)]
enum RoundMessageKind {
    /// A request of this phase, or a replica's yes to it.
    Phase(RoundPhase),
    /// A replica's no. It does not say which phase it refuses.
    Refused(Refusal),
}

impl<'a> RoundMessage<'a> {
    pub(super) fn of_key(message: &'a Message) -> Option<Self> {
        // The answer to a `Read` is `Held`, to a `Prepare` `Promised`, and to an `Accept` `Accepted`.
        let (ballot, kind) = match &message.body {
            Body::Read { round, .. } | Body::Held { round, .. } => (*round, Phase(RoundPhase::Read)),
            Body::Prepare { ballot, .. } | Body::Promised { ballot, .. } => (*ballot, Phase(RoundPhase::Prepare)),
            Body::Accept { record, .. } => (record.ballot, Phase(RoundPhase::Accept)),
            Body::Accepted { ballot, .. } => (*ballot, Phase(RoundPhase::Accept)),
            Body::Refused { ballot, why, .. } => (*ballot, Refused(*why)),
            _ => return None,
        };
        let Address { shard, key } = &message.address;
        Some(Self { shard, key: Some(key), ballot, kind })
    }

    pub(super) fn of_bundle(message: &'a BundleMessage) -> Option<Self> {
        // The answers are named as for one key. That to a `Learn` is `Noted`.
        let (key, kind) = match &message.body {
            BundleBody::Read { keys, .. } => (keys.first(), Phase(RoundPhase::Read)),
            BundleBody::Prepare { keys, .. } => (keys.first(), Phase(RoundPhase::Prepare)),
            BundleBody::Accept(bundle) => (bundle.keys().next(), Phase(RoundPhase::Accept)),
            BundleBody::Learn(bundle) => (bundle.keys().next(), Phase(RoundPhase::Learn)),
            BundleBody::Held { .. } => (None, Phase(RoundPhase::Read)),
            BundleBody::Promised { .. } => match message.body.as_conditional_accept() {
                Some(bundle) => (bundle.keys().next(), Phase(RoundPhase::Accept)),
                None => (None, Phase(RoundPhase::Prepare)),
            },
            BundleBody::Accepted(_) => (None, Phase(RoundPhase::Accept)),
            BundleBody::Noted(_) => (None, Phase(RoundPhase::Learn)),
            BundleBody::Refused { why, .. } => (None, Refused(*why)),
            BundleBody::Settled(_) | BundleBody::Chosen(_) => return None,
        };
        Some(Self { shard: &message.shard, key, ballot: message.ballot(), kind })
    }
}

/// A replica that is asked.
pub(super) struct AskedReplica {
    pub(super) slot: usize,
    pub(super) node: NodeId,
    pub(super) is_reachable: bool,
}

/// The open span of one replica's vote. It ends with the replica's answer, or at `until`.
#[derive(Debug)]
struct AwaitedVote {
    /// Needed to match an answer, because rounds on different keys may have the same ballot.
    address: Address,
    phase: RoundPhase,
    slot: usize,
    until: Duration,
    span: TraceSpan,
}

impl TracedUpdate {
    /// `span` lasts until the client has its decision.
    pub(super) fn new(span: &mut TraceSpan, shard: &ShardId, keys: BTreeSet<Key>) -> Self {
        span.set_text("outrigger.shard", shard.to_string());
        let parent = span.as_parent().clone();
        Self { step: parent.child("wait for driver"), parent, shard: shard.clone(), keys, tally: None }
    }

    /// Ends the span of the current step, and starts that of the next.
    fn begin_step(&mut self, step: &'static str) {
        self.tally = None;
        self.step = self.parent.child(step);
    }
}

/// Notes how an update has ended.
pub(super) fn note_decision<T>(span: &mut TraceSpan, decision: &Decision<T>) {
    match decision {
        Decision::Accept(_) => {}
        Decision::Timeout => span.fail("timeout"),
        Decision::Reject(Rejection::Refused(_)) => span.fail("rejected"),
        Decision::Reject(Rejection::NoQuorum(_)) => span.fail("no-quorum"),
        Decision::Reject(Rejection::Busy(_)) => span.fail("busy"),
        Decision::Reject(Rejection::DiskFull(_)) => span.fail("disk-full"),
    }
}

/// All traced updates of the driver, and the votes that their rounds still wait for, by ballot.
#[derive(Debug, Default)]
pub(super) struct TracedRounds {
    updates: Vec<(OpId, TracedUpdate)>,
    votes: BTreeMap<Ballot, Vec<AwaitedVote>>,
}

impl TracedRounds {
    pub(super) fn has_updates(&self) -> bool {
        !self.updates.is_empty()
    }

    pub(super) fn awaits_votes(&self) -> bool {
        !self.votes.is_empty()
    }

    /// The driver has taken the update in, and may have sent it on to its key's `home`.
    pub(super) fn on_admitted(&mut self, id: OpId, mut update: TracedUpdate, home: Option<&NodeId>) {
        if self.updates.len() >= UPDATES_MAX {
            return update.parent.count_dropped();
        }
        match home {
            Some(home) => {
                update.begin_step("forward");
                update.step.set_text(REPLICA, home.to_string());
            }
            // The update waits for no round.
            None if update.keys.is_empty() => update.begin_step("wait for journal"),
            None => update.begin_step("wait for round"),
        }
        self.updates.push((id, update));
    }

    /// A request is being sent. Each traced update on its key goes on to that phase, and gets a span for each replica's vote.
    pub(super) fn on_request(
        &mut self,
        now: Duration,
        request: RoundMessage<'_>,
        electors: &Arc<ReplicaSet>,
        replicas: impl Fn() -> Vec<AskedReplica>,
    ) {
        let RoundMessage { shard, key: Some(key), ballot, kind: Phase(phase) } = request else { return };
        for (_, update) in
            self.updates.iter_mut().filter(|(_, update)| update.keys.contains(key) && update.shard == *shard)
        {
            // A request is repeated while its answers are missing.
            if update.tally.as_ref().is_some_and(|tally| (tally.ballot, tally.phase) == (ballot, phase)) {
                continue;
            }
            update.begin_step(phase.name());
            update.step.set_text(OUTCOME, "no majority");
            update.tally = Some(PhaseTally { ballot, phase, electors: Arc::clone(electors), agreed: BTreeSet::new() });
            if self.votes.len() >= ROUNDS_MAX {
                update.parent.count_dropped();
                continue;
            }
            for AskedReplica { slot, node, is_reachable } in replicas() {
                let mut span = update.step.as_parent().child("vote");
                span.set_text(REPLICA, node.to_string());
                span.set_text(OUTCOME, if is_reachable { "no answer" } else { "unreachable" });
                if is_reachable {
                    let address = Address { shard: shard.clone(), key: key.clone() };
                    let vote = AwaitedVote { address, phase, slot, until: now + VOTE_TIMEOUT, span };
                    self.votes.entry(ballot).or_default().push(vote);
                }
            }
        }
    }

    /// The replica in slot `from` has answered. Ends the span of its vote, and marks the phase once a quorum has agreed.
    pub(super) fn on_answer(&mut self, from: usize, answer: RoundMessage<'_>) {
        if !self.votes.contains_key(&answer.ballot) {
            return;
        }
        self.end_vote_spans(from, answer);
        if let Phase(phase) = answer.kind {
            self.count_yes(from, phase, answer);
        }
    }

    /// Ends the spans of the votes that this answer settles.
    fn end_vote_spans(&mut self, from: usize, RoundMessage { shard, key, ballot, kind }: RoundMessage<'_>) {
        let Some(votes) = self.votes.get_mut(&ballot) else { return };
        let is_from_replica = |vote: &AwaitedVote| {
            vote.slot == from && vote.address.shard == *shard && key.is_none_or(|key| vote.address.key == *key)
        };
        let (phase, outcome) = match kind {
            Phase(phase) => (phase, "yes"),
            Refused(why) => {
                // A refusal names no phase. A replica answers in order, so it belongs to the oldest unanswered request.
                let Some(oldest) = votes.iter().find(|vote| is_from_replica(vote)) else { return };
                (oldest.phase, refusal_label(why))
            }
        };
        for mut vote in votes.extract_if(.., |vote| is_from_replica(vote) && vote.phase == phase) {
            vote.span.set_text(OUTCOME, outcome);
        }
        if votes.is_empty() {
            self.votes.remove(&ballot);
        }
    }

    /// Counts a replica's yes for each update that is in this phase of this round.
    fn count_yes(&mut self, from: usize, phase: RoundPhase, RoundMessage { shard, key, ballot, .. }: RoundMessage<'_>) {
        for (_, update) in &mut self.updates {
            let Some(tally) = &mut update.tally else { continue };
            let is_same_phase = tally.ballot == ballot && tally.phase == phase;
            if is_same_phase && update.shard == *shard && key.is_none_or(|key| update.keys.contains(key)) {
                tally.agreed.insert(from);
                if tally.electors.quorums.is_met(|slot| tally.agreed.contains(&slot)) {
                    update.step.set_text(OUTCOME, "majority");
                }
            }
        }
    }

    /// Moves chosen updates to their last step, becoming visible on this node. Later rounds on their keys do not belong
    /// to them.
    pub(super) fn on_chosen(&mut self, is_chosen: impl Fn(OpId) -> bool) {
        for (_, update) in self.updates.iter_mut().filter(|(id, _)| is_chosen(*id)) {
            update.keys.clear();
            update.begin_step("commit");
        }
    }

    /// Ends the spans of updates whose clients have been answered.
    pub(super) fn end_answered(&mut self, is_waiting: impl Fn(OpId) -> bool) {
        self.updates.retain(|(id, _)| is_waiting(*id));
    }

    pub(super) fn end_overdue_votes(&mut self, now: Duration) {
        self.votes.retain(|_, votes| {
            votes.retain(|vote| vote.until > now);
            !votes.is_empty()
        });
    }
}

/// The outcome that a vote's span shows for a refusal.
fn refusal_label(why: Refusal) -> &'static str {
    match why {
        Refusal::Outbid => "refused: outbid",
        Refusal::ClockAhead => "refused: clock ahead",
        Refusal::Barred => "refused: must not vote",
        Refusal::Full => "refused: full",
        Refusal::Bundled => "refused: transaction under way",
    }
}
