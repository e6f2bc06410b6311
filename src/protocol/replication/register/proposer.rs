//! The Paxos proposer: the part of a node that runs rounds on behalf of its clients (rules 4-6 of docs/protocol.md). It runs at most one
//! round per key, and the updates that wait for a key share one round.
//!
//! An update waits in its key's queue until the driver calls `start`. Answers then arrive through `on_message`, and all effects leave
//! through `take_actions`. A round has these *steps*, each a request to the replicas and the wait for their answers:
//!
//! 1. Prepare. The highest record among a majority's answers is the *base* (`base.rs`). A round of reads alone tries a Read instead.
//! 2. Accept. The updates are evaluated on the base (`fold`), and the resulting record is sent out for votes. Such a record is a *try*.
//!
//! Some rounds have no client, and settle a vote that one replica has left open (`settling.rs`). They need the answer of that *required
//! replica* in addition to a majority. The *electorate* says which replicas each shard has, and which sets of them are a quorum.
//!
//! This file has the steps that succeed. `retry.rs` handles refusals and timeouts, and `timing.rs` decides how long to wait.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::acceptor::Acceptor;
use super::action::Action;
use super::base::{Base, NoWritePlan, VoteTally, round_time};
use super::bundles::Transactions;
use super::contention::{OnConflict, check_quorum};
use super::message::{Address, Body, Message};
use super::proposer_config::ProposerConfig;
use super::record::{Record, Vote};
use super::round::{KeyQueue, Phase, RecordInVote, Round, RoundStatus, WaitingClients};
use super::take_all::take_all;
use super::tries::{Try, TryHistory, TrySearch};
use super::updates::{OpId, PendingUpdate, decisions, fold, min_chosen_ballot};
use crate::clock::{HybridClock, Now};
use crate::cluster::placement::{ReplicaLookup, ReplicaSet};
use crate::replication::Decision;
use crate::store::update::{Outcome, Update};
use crate::store::{Rejection, Stored};
use crate::types::{Ballot, KeyMap, RoundKind, ShardId, Slot};

/// Counts since the start, for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProposerCounts {
    /// Rounds that began with a prepare.
    pub prepared: u64,
    /// Direct rounds, which skipped the Prepare (rule 5).
    pub direct: u64,
    /// Rounds that lost to another.
    pub refused: u64,
}

/// The proposer of one node, for all its keys.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct Proposer {
    pub(super) config: ProposerConfig,
    /// Issues this node's ballots.
    pub(super) clock: HybridClock,
    /// The keys that have a round or waiting updates.
    pub(super) keys: KeyMap<Address, KeyQueue>,
    /// Only a record whose ballot was issued after this one lets the key's next round skip the Prepare (`direct.rs`).
    pub(super) direct_after: Ballot,
    /// The rounds over several keys (`bundles/`).
    pub(super) transactions: Transactions,
    /// The slots of the reachable replicas, this node included.
    pub(super) reachable: Arc<BTreeSet<usize>>,
    /// The state of the random generator for back-offs.
    pub(super) random: u64,
    pub(super) counts: ProposerCounts,
    pub(super) actions: Vec<Action>,
    /// See [`Proposer::take_returned`].
    pub(super) returned: BTreeSet<OpId>,
}

impl Proposer {
    /// A proposer that issues ballots from `clock`.
    #[must_use]
    pub fn new(config: ProposerConfig, clock: HybridClock) -> Self {
        let (random, direct_after) = (config.seed, clock.highest_ballot());
        Self {
            config,
            clock,
            keys: KeyMap::default(),
            direct_after,
            transactions: Transactions::default(),
            reachable: Arc::default(),
            random,
            counts: ProposerCounts::default(),
            actions: Vec::new(),
            returned: BTreeSet::new(),
        }
    }

    /// Whether this request was rejected only because of [`OnConflict::ReturnToCaller`]. To be asked once for each rejection.
    pub fn take_returned(&mut self, id: OpId) -> bool {
        self.returned.remove(&id)
    }

    /// Takes the effects that the driver has to carry out, in order.
    pub fn take_actions(&mut self) -> Vec<Action> {
        take_all(&mut self.actions)
    }

    /// Takes the request that [`Proposer::start`] has just queued for this key, ahead of the other actions.
    pub fn take_request(&mut self, address: &Address) -> Option<(Ballot, Message)> {
        match self.actions.pop_if(|last| matches!(last, Action::Ask { message, .. } if message.address == *address)) {
            Some(Action::Ask { ballot, message }) => Some((ballot, message)),
            _ => None,
        }
    }

    /// Whether the key's round of this ballot is still under way.
    pub fn is_round_active(&self, address: &Address, ballot: Ballot) -> bool {
        self.keys.get(address).and_then(|queue| queue.round.as_ref()).is_some_and(|round| round.ballot == ballot)
    }

    /// Whether this is a Read or a Prepare whose answers no round would count any more.
    pub fn is_obsolete(&self, request: &Message) -> bool {
        let (Body::Read { round: ballot, .. } | Body::Prepare { ballot, .. }) = request.body else { return false };
        let round = self.keys.get(&request.address).and_then(|queue| queue.round.as_ref());
        !round.is_some_and(|round| {
            round.ballot == ballot && matches!(round.phase, Phase::Reading(_) | Phase::Preparing(_))
        })
    }

    /// Counts since the start.
    #[must_use]
    pub fn counts(&self) -> ProposerCounts {
        self.counts
    }

    /// Learns of another proposer's ballot, so that this node issues no ballot with an earlier time (rule 11).
    pub fn observe(&mut self, now: Now, ballot: Ballot) {
        // A ballot that is implausibly far ahead is ignored.
        let _ = self.clock.follow(ballot, now.wall);
    }

    /// True while any key has a round or a queue, so that time matters.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        !self.keys.is_empty() || !self.transactions.is_idle()
    }

    /// Sets the reachable replicas, this node included. Without a majority no round begins, and updates that have
    /// stored nothing yet are rejected at once.
    pub fn set_reachable(&mut self, replicas: BTreeSet<usize>) {
        if *self.reachable != replicas {
            self.require_prepares();
        }
        self.reachable = Arc::new(replicas);
        self.on_reachable_changed_for_bundles();
        for (address, queue) in &mut self.keys {
            if let Some(round) = &mut queue.round {
                round.retain_reachable(&self.reachable);
            }
            let Err(why) = check_quorum(&self.config.electorate, &address.shard, &self.reachable) else { continue };
            let unwritten = queue.round.iter_mut().flat_map(|round| round.updates.drain(..));
            let ended = queue.waiting.drain(..).chain(unwritten);
            let ended = ended.map(|pending| Action::Decide(pending.id, Decision::Reject(why.clone())));
            self.actions.extend(ended);
        }
        self.drop_idle();
    }

    /// Proposes under another slot from now on. Whatever is in flight goes on under the ballots that it has.
    pub fn set_slot(&mut self, slot: Slot) {
        self.config.me = slot.replica();
        self.clock.set_slot(slot);
        self.require_prepares();
    }

    /// Switches to the voters of a new epoch. Each key needs a Prepare again, and rounds in flight start over, because
    /// votes of two epochs do not add up. The replicas to ask are set by [`Proposer::set_reachable`].
    pub fn set_electorate(&mut self, now: Now, electorate: impl Into<ReplicaLookup>) {
        self.config.electorate = electorate.into();
        // Drop the unsent requests of the former voters. After two changes of voters, their majority need not overlap the current one.
        self.actions.retain(|action| !matches!(action, Action::Ask { .. } | Action::AskAll { .. }));
        self.require_prepares();
        self.restart_bundle_rounds(now);
        for (address, queue) in &mut self.keys {
            let Some(round) = &mut queue.round else { continue };
            round.replica_set = self.config.electorate.for_shard(&address.shard);
            round.abandon_step();
            round.step_deadline = now.monotonic;
        }
        self.end_direct_rounds_behind_flushes();
    }

    /// Submits a client's update. The decision is returned as an action, at the latest one tick after `deadline`.
    pub fn propose(&mut self, address: Address, id: OpId, update: Update, deadline: Duration) {
        self.propose_with(address, id, update, deadline, OnConflict::Retry);
    }

    /// Like `propose`. `on_conflict` says what becomes of the update if other nodes' rounds keep outbidding its round.
    pub fn propose_with(
        &mut self,
        address: Address,
        id: OpId,
        update: Update,
        deadline: Duration,
        on_conflict: OnConflict,
    ) {
        if let Err(why) = self.check_quorum(&address.shard) {
            return self.actions.push(Action::Decide(id, Decision::Reject(why)));
        }
        let queue = self.keys.entry(address.clone()).or_insert_with(KeyQueue::with_capacity_one);
        if queue.waiting.len() >= self.config.queue_max {
            let why = Rejection::Busy(format!("{} updates wait for this key already", queue.waiting.len()));
            return self.actions.push(Action::Decide(id, Decision::Reject(why)));
        }
        queue.waiting.push_back(PendingUpdate { id, update, deadline, settles_vote_of: None, on_conflict });
        if queue.round.is_none() && queue.waiting.len() == 1 && !self.transactions.is_busy(&address) {
            self.actions.push(Action::Start(address));
        }
    }

    /// Begins a round for the key's waiting updates. `stored` is what the node's shard file holds of the key. `local_write_version` is
    /// that of a local write (rule 9) which waits on this node, or zero. The round writes a higher version.
    pub fn start(
        &mut self,
        now: Now,
        address: &Address,
        acceptor: &mut Acceptor,
        stored: &Stored,
        local_write_version: Ballot,
    ) {
        let local_record = acceptor.peek(address, stored);
        // The round skips the Prepare if the proposer and this node's acceptor both allow it.
        let direct_ballot = local_record.as_ref().and_then(|record| {
            let ballot = self.direct_ballot(now, address, record, local_write_version)?;
            acceptor.try_promise_direct_round(address, record.ballot, ballot, stored).then_some(ballot)
        });
        self.begin_round(now, address, local_record, direct_ballot);
    }

    /// Like [`Proposer::start`], on a node without a copy (rule 23). `known` is any chosen record of the key, whose value the replicas then
    /// need not send. It may be older than one that this node has forgotten, so the round is never direct.
    pub fn start_without_copy(&mut self, now: Now, address: &Address, known: Option<Record>) {
        self.begin_round(now, address, known, None);
    }

    /// Begins a round. `local_record` is this node's record of the key. With a `direct_ballot`, the round may skip the Prepare.
    pub(super) fn begin_round(
        &mut self,
        now: Now,
        address: &Address,
        local_record: Option<Record>,
        direct_ballot: Option<Ballot>,
    ) {
        if self.transactions.is_busy(address) {
            // The round begins when the transaction that uses the key has ended.
            return;
        }
        let Some(queue) = self.keys.get_mut(address).filter(|queue| queue.round.is_none()) else { return };
        let count = queue.waiting.len().min(self.config.fold_max);
        let updates: Vec<PendingUpdate> = queue.waiting.drain(..count).collect();
        if updates.is_empty() {
            self.keys.remove(address);
            return;
        }
        let only_reads = updates.iter().all(|pending| pending.update.is_read());
        let mut round = Box::new(Round {
            replica_set: self.config.electorate.for_shard(&address.shard),
            ballot: Ballot::ZERO,
            phase: Phase::BackingOff,
            updates,
            earlier_tries: None,
            local_record,
            retries: 0,
            timeouts: 0,
            was_outbid: false,
            was_refused: false,
            can_answer: Arc::clone(&self.reachable),
            step_deadline: Duration::ZERO,
        });
        if only_reads {
            self.begin_read(now, address, &mut round);
        } else if !direct_ballot.is_some_and(|ballot| self.try_begin_direct(now, address, &mut round, ballot)) {
            self.begin_prepare(now, address, &mut round);
        }
        self.put_back(address, round);
        self.resume_after_updates(now);
    }

    /// Learns that [`Action::Start`] failed. The key's waiting updates have stored nothing, and are rejected.
    pub fn on_start_failed(&mut self, address: &Address, why: &Rejection) {
        let Some(queue) = self.keys.get_mut(address).filter(|queue| queue.round.is_none()) else { return };
        let ended = queue.waiting.drain(..).map(|pending| Action::Decide(pending.id, Decision::Reject(why.clone())));
        self.actions.extend(ended);
        self.keys.remove(address);
    }

    /// Handles an answer from the replica numbered `voter`. Answers to an earlier ballot or step are ignored.
    pub fn on_message(&mut self, now: Now, voter: usize, message: Message) {
        let Message { address, body } = message;
        if let Body::Accepted { ballot, .. } = body {
            return self.on_accepted(address, ballot, voter);
        }
        let Some(mut round) = self.keys.get_mut(&address).and_then(|queue| queue.round.take()) else { return };
        let status = match body {
            Body::Promised { ballot, vote } if ballot == round.ballot => {
                self.on_promise(now, &address, &mut round, voter, vote)
            }
            // The answer to a Read.
            Body::Held { round: ballot, vote } if ballot == round.ballot => {
                self.on_read_reply(now, &address, &mut round, voter, vote)
            }
            Body::Refused { ballot, above, why } if ballot == round.ballot => {
                // The next ballot has to exceed `above`. If that is too far ahead to follow, the retry is merely refused too.
                let _ = self.clock.merge(above, now.wall);
                self.on_refused(now, &address, &mut round, voter, why)
            }
            _ => RoundStatus::Running,
        };
        match status {
            RoundStatus::Running => self.put_back(&address, round),
            RoundStatus::Ended => self.on_round_ended(&address),
        }
    }

    /// Learns of a chosen record, which may show what became of earlier tries.
    pub fn on_chosen(&mut self, address: &Address, record: &Record) {
        if let Some(round) = self.keys.get_mut(address).and_then(|queue| queue.round.as_mut()) {
            round.on_chosen(record);
        }
        self.transactions.on_chosen(address, record);
    }

    fn begin_read(&mut self, now: Now, address: &Address, round: &mut Round) {
        round.ballot = self.clock.issue(now.wall);
        round.phase = Phase::Reading(VoteTally::default());
        // `holds` is the version that this node already has, whose value the replicas need not send.
        let body = Body::Read { round: round.ballot, holds: round.local_version() };
        self.send_request(now, address, round, body);
    }

    /// Starts the round over with a new ballot.
    pub(super) fn begin_prepare(&mut self, now: Now, address: &Address, round: &mut Round) {
        self.counts.prepared += 1;
        if let Some(local_record) = &round.local_record {
            // The ballot has to exceed that record's. If that is too far ahead to follow, the other replicas would refuse it too.
            let _ = self.clock.merge(local_record.ballot, now.wall);
        }
        round.ballot = self.clock.issue_for(RoundKind::Single, now.wall);
        round.phase = Phase::Preparing(VoteTally::default());
        self.send_prepare(now, address, round);
    }

    pub(super) fn send_prepare(&mut self, now: Now, address: &Address, round: &mut Round) {
        let body = Body::Prepare { ballot: round.ballot, holds: round.local_version() };
        self.send_request(now, address, round, body);
    }

    /// Queues the request of a step for all replicas, and starts the step's timeout.
    fn send_request(&mut self, now: Now, address: &Address, round: &mut Round, body: Body) {
        self.set_step_deadline(now, round, &body);
        round.can_answer = Arc::clone(&self.reachable);
        if matches!(body, Body::Read { .. }) || !self.awaits_flush(&address.shard) {
            self.actions
                .push(Action::Ask { ballot: round.ballot, message: Message { address: address.clone(), body } });
        }
    }

    /// Counts an answer to a Read. With a majority, the reads are answered from the base (rule 6), or else fall back to a Prepare.
    fn on_read_reply(
        &mut self,
        now: Now,
        address: &Address,
        round: &mut Round,
        voter: usize,
        vote: Vote,
    ) -> RoundStatus {
        let required_replica = round.required_replica();
        let Phase::Reading(tally) = &mut round.phase else { return RoundStatus::Running };
        tally.add(voter, vote);
        let Some(base) = tally.base(&round.replica_set.quorums, required_replica, round.local_record.as_ref()) else {
            return RoundStatus::Running;
        };
        let base = self.after_flush(address, base);
        // A read made by `Update::read_above` names the lowest ballot that the record must have.
        let is_too_old = round.updates.iter().any(|pending| base.ballot < pending.update.min_chosen_ballot());
        // A Read writes nothing, so it cannot complete a record, raise its ballot or delete an expired value.
        if !base.is_chosen || is_too_old || base.has_expired(round_time(round.ballot, now)) {
            self.begin_prepare(now, address, round);
            return RoundStatus::Running;
        }
        // Reads write no version, and the expiry was checked above, so the evaluation needs no ballot and no time.
        let updates = std::mem::take(&mut round.updates);
        let folded = fold(updates, &base, Ballot::ZERO, 0, self.config.value_bytes_max);
        self.answer_from_chosen(address, &base, folded.outcomes);
        RoundStatus::Ended
    }

    /// Counts a promise. With a majority, the round continues from the base.
    fn on_promise(&mut self, now: Now, address: &Address, round: &mut Round, voter: usize, vote: Vote) -> RoundStatus {
        let required_replica = round.required_replica();
        let Phase::Preparing(tally) = &mut round.phase else { return RoundStatus::Running };
        tally.add(voter, vote);
        let Some(base) = tally.base(&round.replica_set.quorums, required_replica, round.local_record.as_ref()) else {
            return RoundStatus::Running;
        };
        let base = self.after_flush(address, base);
        let history = round.earlier_tries.take().unwrap_or_default();
        // If the base includes an earlier try, that try stands. Evaluating again would apply the updates twice.
        let found = history.search(&base);
        match found {
            TrySearch::TookEffect(index) if base.is_chosen => {
                self.answer_from_chosen(address, &base, history.into_outcomes(index));
                RoundStatus::Ended
            }
            TrySearch::TookEffect(index) => self.complete_own_try(now, address, round, &base, history, index),
            // The base's lineage does not reach back to the tries.
            TrySearch::Unknown => {
                self.report_unknown(history.updates().into_iter().map(|pending| pending.id));
                RoundStatus::Ended
            }
            TrySearch::NoneInBase => self.evaluate_on_base(now, address, round, &base, history),
        }
    }

    /// Evaluates the updates on a base that includes none of the round's earlier tries, and asks for votes on the result if need be.
    fn evaluate_on_base(
        &mut self,
        now: Now,
        address: &Address,
        round: &mut Round,
        base: &Base,
        history: TryHistory,
    ) -> RoundStatus {
        // The first try moves the updates out of the round, so a retry takes them from the history.
        let updates = if history.tries.is_empty() { std::mem::take(&mut round.updates) } else { history.updates() };
        let mut history = history.emptied_if_no_try_is_open(base);
        let folded = fold(updates, base, round.ballot, round_time(round.ballot, now), self.config.value_bytes_max);
        let (ballot, outcomes) = (round.ballot, folded.outcomes);
        if let Some((upd, op)) = folded.written {
            let record = Record { ballot, upd, op, lineage: base.child_lineage() };
            self.send_new_try(now, address, round, record, history, outcomes);
            return RoundStatus::Running;
        }
        // The updates write nothing, but their answers hold only once the base is chosen and no earlier try can take effect.
        let has_open_try = !history.tries.is_empty();
        let min_ballot = min_chosen_ballot(&outcomes);
        match base.plan_without_write(ballot, min_ballot, has_open_try) {
            NoWritePlan::AnswerNow => {
                self.answer_from_chosen(address, base, outcomes);
                RoundStatus::Ended
            }
            // An earlier try may still take effect, and nothing rules it out.
            NoWritePlan::Unknown => {
                self.report_unknown(outcomes.into_iter().map(|(pending, _)| pending.id));
                RoundStatus::Ended
            }
            // The base is not known to be chosen, or is below `min_ballot`. Have it chosen again at this round's ballot.
            NoWritePlan::AnswerOnceChosen(record) => {
                self.send_accept(now, address, round, record, WaitingClients::Answers(outcomes));
                RoundStatus::Running
            }
            // Have the base chosen again, which rules out the earlier tries. This is a try too, since an earlier one may win instead.
            NoWritePlan::SupersedeTries(record) => {
                let index = history.tries.len();
                history.tries.push(Try { upd: ballot, ballots: vec![ballot], outcomes });
                self.send_accept(now, address, round, record, WaitingClients::Write(history, index));
                RoundStatus::Running
            }
        }
    }

    /// Asks for votes on a base that includes this round's own earlier try, number `index`, but is not known to be chosen.
    fn complete_own_try(
        &mut self,
        now: Now,
        address: &Address,
        round: &mut Round,
        base: &Base,
        mut history: TryHistory,
        index: usize,
    ) -> RoundStatus {
        let Some(record) = base.reproposed_at(round.ballot) else { return RoundStatus::Ended };
        if let Some(attempt) = history.tries.get_mut(index) {
            attempt.ballots.push(round.ballot);
        }
        self.send_accept(now, address, round, record, WaitingClients::Write(history, index));
        RoundStatus::Running
    }

    /// Adds the record to the history as a new try, and asks for votes on it.
    pub(super) fn send_new_try(
        &mut self,
        now: Now,
        address: &Address,
        round: &mut Round,
        record: Record,
        mut history: TryHistory,
        outcomes: Vec<(PendingUpdate, Outcome)>,
    ) {
        let index = history.tries.len();
        history.tries.push(Try { upd: record.upd, ballots: vec![record.ballot], outcomes });
        self.send_accept(now, address, round, record, WaitingClients::Write(history, index));
    }

    /// Sends the Accept for `record`. The `waiters` are answered once it is chosen.
    fn send_accept(&mut self, now: Now, address: &Address, round: &mut Round, record: Record, waiters: WaitingClients) {
        // Only nodes of release 0.1.0 set `next`.
        let body = Body::Accept { record: record.clone(), next: None };
        round.phase =
            Phase::Accepting(RecordInVote { record, votes: BTreeSet::new(), refused: BTreeMap::new(), waiters });
        self.send_request(now, address, round, body);
    }

    /// Counts a vote. With a majority the record is chosen, and the key's next round starts if updates wait.
    fn on_accepted(&mut self, address: Address, ballot: Ballot, voter: usize) {
        let Entry::Occupied(mut queue) = self.keys.entry(address) else { return };
        let completes_majority = |round: &mut Box<Round>| round.ballot == ballot && round.count_vote(voter);
        let Some(round) = queue.get_mut().round.take_if(completes_majority) else { return };
        let Phase::Accepting(in_vote) = round.phase else { return };
        let outcomes = match in_vote.waiters {
            WaitingClients::Write(history, index) => history.into_outcomes(index),
            WaitingClients::Answers(outcomes) => outcomes,
        };
        // The key's queue stays if further updates wait in it, and is removed otherwise.
        let next_start = (!queue.get().waiting.is_empty()).then(|| queue.key().clone());
        let address = next_start.clone().unwrap_or_else(|| queue.remove_entry().0);
        self.actions.push(Action::Chosen {
            address,
            record: in_vote.record,
            announce: true,
            decisions: decisions(outcomes),
        });
        self.actions.extend(next_start.map(Action::Start));
    }

    /// Answers the clients from a base that is already chosen. Its record, if it has one, is committed here first.
    pub(super) fn answer_from_chosen(
        &mut self,
        address: &Address,
        base: &Base,
        outcomes: Vec<(PendingUpdate, Outcome)>,
    ) {
        let decisions = decisions(outcomes);
        match base.to_record() {
            Some(record) => {
                let announce = !base.reported_chosen;
                self.actions.push(Action::Chosen { address: address.clone(), record, announce, decisions });
            }
            None => self.actions.extend(decisions.into_iter().map(|(id, decision)| Action::Decide(id, decision))),
        }
    }

    /// Tells these clients that their updates may or may not have taken effect.
    pub(super) fn report_unknown(&mut self, ids: impl IntoIterator<Item = OpId>) {
        self.actions.extend(ids.into_iter().map(|id| Action::Decide(id, Decision::Timeout)));
    }

    /// Returns a round to its key's queue. A handler takes the round out while it works on it.
    pub(super) fn put_back(&mut self, address: &Address, round: Box<Round>) {
        self.keys.entry(address.clone()).or_default().round = Some(round);
    }

    /// The key has no round any more. Asks for the next one if updates wait, and otherwise drops the key's queue.
    pub(super) fn on_round_ended(&mut self, address: &Address) {
        match self.keys.get(address) {
            Some(queue) if queue.waiting.is_empty() => {
                self.keys.remove(address);
            }
            Some(_) => self.actions.push(Action::Start(address.clone())),
            None => {}
        }
    }

    /// Drops the rounds and the queues for which no client waits.
    fn drop_idle(&mut self) {
        self.keys.retain(|_, queue| {
            if queue.round.as_deref().is_some_and(Round::has_no_clients) {
                queue.round = None;
            }
            queue.round.is_some() || !queue.waiting.is_empty()
        });
    }

    /// Checks that enough replicas of this shard are reachable. If not, the error says what is missing.
    pub fn check_quorum(&self, shard: &ShardId) -> Result<(), Rejection> {
        check_quorum(&self.config.electorate, shard, &self.reachable)
    }

    /// The shard's replicas, and which sets of them are a quorum.
    pub fn electors(&self, shard: &ShardId) -> Arc<ReplicaSet> {
        self.config.electorate.for_shard(shard)
    }
}
