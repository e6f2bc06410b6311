//! The Paxos proposer: the part of a node that runs rounds on behalf of its clients (rules 4-6 of docs/protocol.md). It
//! runs at most one round per key, and folds the updates that wait for a key into a single round.
//!
//! An update waits in its key's queue until the driver calls `start`. Answers then arrive through `on_message`, timeouts through `on_tick`,
//! and all effects leave through `take_actions`. A round prepares, evaluates its updates on the *base* (the highest record that a majority
//! reports), and asks for votes on the result, a *try*. Its tries together are its *attempt*. A *direct* round skips the Prepare. A
//! `proven` base is certainly chosen. `round.rs` has a round's state. A *step* is one request to the replicas and the wait for its
//! answers. To *recall* a round is to abandon its step, so that it can retry with a new ballot. A round *loses* if other rounds keep it
//! from a majority. Rule numbers refer to docs/protocol.md.

use std::collections::BTreeSet;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use super::acceptor::Acceptor;
use super::action::{Action, take_all};
use super::bundles::Transactions;
use super::contention::{OnLoss, crowded_out, find_quorum, unanswered, wait_after};
use super::message::{Address, Body, Message, Refusal};
use super::proposer_config::ProposerConfig;
use super::record::Record;
use super::round::{
    Attempt, AttemptOutcome, Base, Carried, KeyQueue, OpId, Pending, Phase, RecordInVote, Round, Try, VoteTally,
    WithoutWrite, decisions, fold,
};
use crate::clock::{HybridClock, Now};
use crate::cluster::placement::{Electorate, Electors};
use crate::replication::Decision;
use crate::store::update::{Outcome, Update};
use crate::store::{Rejection, Stored};
use crate::types::{Ballot, KeyMap, RoundKind, ShardId, Slot};

/// How many tries of one round lose before its key counts as contended.
const CONTENDED_AFTER_TRIES: u32 = 2;

/// How many tries in a row may be refused as too far ahead before the client gets an error. If clocks are set while nodes run,
/// the replicas briefly disagree about the time. With the back-off this is about half a second.
const AHEAD_AFTER_TRIES: u32 = 10;

/// The error for a client whose update the other replicas refuse because its ballot is too far ahead.
pub const REFUSED_AS_AHEAD: &str = "the other replicas refuse this node's numbers as more than max_skew ahead of their clocks: set \
    the clock that is wrong; `outrigger status` shows how far they are apart";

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
    pub(super) clock: HybridClock,
    pub(super) keys: KeyMap<Address, KeyQueue>,
    /// A direct round may only follow a record whose ballot was issued after this one (rule 5).
    pub(super) direct_after: Ballot,
    pub(super) transactions: Transactions,
    pub(super) reachable: Arc<BTreeSet<usize>>,
    /// The state of the random generator for back-offs.
    random: u64,
    pub(super) counts: ProposerCounts,
    pub(super) actions: Vec<Action>,
}

impl Proposer {
    /// A proposer that issues ballots from `clock`.
    #[must_use]
    pub fn new(config: ProposerConfig, clock: HybridClock) -> Self {
        let (random, direct_after) = (config.seed, clock.latest());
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
        }
    }

    /// What is to be done, in order.
    pub fn take_actions(&mut self) -> Vec<Action> {
        take_all(&mut self.actions)
    }

    /// Takes the request that [`Proposer::start`] has just queued for this key, ahead of the other actions.
    pub fn take_question(&mut self, address: &Address) -> Option<(Ballot, Message)> {
        match self.actions.pop_if(|last| matches!(last, Action::Ask { message, .. } if message.address == *address)) {
            Some(Action::Ask { ballot, message }) => Some((ballot, message)),
            _ => None,
        }
    }

    /// Whether the key's round of this ballot is still under way.
    pub fn is_asking(&self, address: &Address, ballot: Ballot) -> bool {
        self.keys.get(address).and_then(|queue| queue.round.as_ref()).is_some_and(|round| round.ballot == ballot)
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
            self.begin_with_prepares();
        }
        self.reachable = Arc::new(replicas);
        self.check_transactions();
        for (address, queue) in &mut self.keys {
            if let Some(round) = &mut queue.round {
                round.lose_all_but(&self.reachable);
            }
            let Err(why) = find_quorum(&self.config.electorate, &address.shard, &self.reachable) else { continue };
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
        self.begin_with_prepares();
    }

    /// Switches to the voters of a new epoch. Each key needs a Prepare again, and rounds in flight start over, because
    /// votes of two epochs do not add up. The replicas to ask are set by [`Proposer::set_reachable`].
    pub fn set_electorate(&mut self, now: Now, electorate: impl Into<Electorate>) {
        self.config.electorate = electorate.into();
        // Drop requests that were prepared with the former voters. Two changes later, they could miss what was chosen since.
        self.actions.retain(|action| !matches!(action, Action::Ask { .. } | Action::AskAll { .. }));
        self.begin_with_prepares();
        self.recall_transactions(now);
        for (address, queue) in &mut self.keys {
            let Some(round) = &mut queue.round else { continue };
            round.electors = self.config.electorate.on(&address.shard);
            round.recall();
            round.step_deadline = now.monotonic;
        }
    }

    /// Submits a client's update. The decision is returned as an action, at the latest one tick after `deadline`.
    pub fn propose(&mut self, address: Address, id: OpId, update: Update, deadline: Duration) {
        self.propose_with(address, id, update, deadline, OnLoss::Retry);
    }

    /// Like `propose`. `on_loss` says what becomes of the update if its round keeps losing to other nodes.
    pub fn propose_with(&mut self, address: Address, id: OpId, update: Update, deadline: Duration, on_loss: OnLoss) {
        if let Err(why) = self.find_quorum(&address.shard) {
            return self.actions.push(Action::Decide(id, Decision::Reject(why)));
        }
        let queue = self.keys.entry(address.clone()).or_insert_with(KeyQueue::for_one);
        if queue.waiting.len() >= self.config.queue_max {
            let why = Rejection::Busy(format!("{} updates wait for this key already", queue.waiting.len()));
            return self.actions.push(Action::Decide(id, Decision::Reject(why)));
        }
        queue.waiting.push_back(Pending { id, update, deadline, settles: None, on_loss });
        if queue.round.is_none() && queue.waiting.len() == 1 && !self.transactions.is_busy(&address) {
            self.actions.push(Action::Start(address));
        }
    }

    /// Begins a round for the key's waiting updates. `stored` is what the node's shard file holds of the key. The round
    /// writes a version above `own`, which is the version of a local write that waits here.
    pub fn start(&mut self, now: Now, address: &Address, acceptor: &mut Acceptor, stored: &Stored, own: Ballot) {
        let held = acceptor.peek(address, stored);
        // The ballot of a direct round, if the proposer and this node's acceptor both allow one. The acceptor then promises it.
        let next = held.as_ref().and_then(|held| {
            let next = self.next_direct(now, address, held, own)?;
            acceptor.may_go_on(address, held.ballot, next, stored).then_some(next)
        });
        self.begin_round(now, address, held, next);
    }

    /// Begins a round. `held` is this node's record of the key. It is a direct round if `next` gives its ballot.
    pub(super) fn begin_round(&mut self, now: Now, address: &Address, held: Option<Record>, next: Option<Ballot>) {
        if self.transactions.is_busy(address) {
            // It begins when that transaction has ended.
            return;
        }
        let Some(queue) = self.keys.get_mut(address).filter(|queue| queue.round.is_none()) else { return };
        let take = queue.waiting.len().min(self.config.fold_max);
        let updates: Vec<Pending> = queue.waiting.drain(..take).collect();
        if updates.is_empty() {
            self.keys.remove(address);
            return;
        }
        let only_reads = updates.iter().all(|pending| pending.update.is_read());
        let mut round = Box::new(Round {
            electors: self.config.electorate.on(&address.shard),
            ballot: Ballot::ZERO,
            phase: Phase::BackingOff,
            updates,
            attempt: None,
            held,
            tries: 0,
            timeouts: 0,
            has_lost: false,
            asked: Arc::clone(&self.reachable),
            step_deadline: Duration::ZERO,
        });
        if only_reads {
            self.read(now, address, &mut round);
        } else if !next.is_some_and(|next| self.begin_directly(now, address, &mut round, next)) {
            self.prepare(now, address, &mut round);
        }
        self.put_back(address, round);
    }

    /// Learns that [`Action::Start`] failed. The key's waiting updates have stored nothing, and are rejected.
    pub fn not_begun(&mut self, address: &Address, why: &Rejection) {
        let Some(queue) = self.keys.get_mut(address).filter(|queue| queue.round.is_none()) else { return };
        let ended = queue.waiting.drain(..).map(|pending| Action::Decide(pending.id, Decision::Reject(why.clone())));
        self.actions.extend(ended);
        self.keys.remove(address);
    }

    /// Handles an answer from the replica numbered `voter`.
    pub fn on_message(&mut self, now: Now, voter: usize, message: Message) {
        let Message { address, body } = message;
        if let Body::Accepted { ballot, .. } = body {
            return self.on_accepted(address, ballot, voter);
        }
        let Some(mut round) = self.keys.get_mut(&address).and_then(|queue| queue.round.take()) else { return };
        // A round that settles one replica's open vote needs that replica's answer, in addition to a majority.
        let required = round.updates.iter().find_map(|pending| pending.settles);
        // False if the round is over. Answers to an earlier ballot or phase are ignored.
        let continues = match body {
            Body::Promised { ballot, vote } if ballot == round.ballot => match &mut round.phase {
                Phase::Preparing(tally) => {
                    tally.add(voter, vote);
                    let base = tally.base(&round.electors.quorums, required, round.held.as_ref());
                    base.is_none_or(|base| self.build_on(now, &address, &mut round, &base))
                }
                _ => true,
            },
            Body::Held { round: asked, vote } if asked == round.ballot => match &mut round.phase {
                Phase::Reading(tally) => {
                    tally.add(voter, vote);
                    let base = tally.base(&round.electors.quorums, required, round.held.as_ref());
                    base.is_none_or(|base| self.answer_reads(now, &address, &mut round, &base))
                }
                _ => true,
            },

            Body::Refused { ballot, above, why } if ballot == round.ballot => {
                // If that ballot is too far ahead to follow, the only consequence is that the next try is refused too.
                let _ = self.clock.merge(above, now.wall);
                (voter == self.config.me || round.give_up_settling_for(voter))
                    && self.on_refused(now, &address, &mut round, voter, why)
            }
            _ => true,
        };
        if continues {
            self.put_back(&address, round);
        } else {
            self.finish(&address);
        }
    }

    /// Learns of a chosen record, which may show what became of earlier tries.
    pub fn on_chosen(&mut self, address: &Address, record: &Record) {
        if let Some(round) = self.keys.get_mut(address).and_then(|queue| queue.round.as_mut()) {
            round.resolve_earlier_tries(record);
        }
        self.transactions.on_chosen(address, record);
    }

    /// Advances time: ends the updates whose deadline has passed, and retries the steps that got no answer.
    pub fn on_tick(&mut self, now: Now) {
        self.tick_transactions(now);
        let is_due = |(_, queue): &(&Address, &KeyQueue)| queue.is_due(now.monotonic);
        let due: Vec<Address> = self.keys.iter().filter(is_due).map(|(address, _)| address.clone()).collect();
        for address in due {
            self.expire(now, &address);
            let Some(queue) = self.keys.get_mut(&address) else { continue };
            let Some(mut round) = queue.round.take_if(|round| round.step_deadline <= now.monotonic) else { continue };
            // The deadline has passed: either a step got too few answers (`is_late`), or a back-off is over.
            let is_late = !matches!(round.phase, Phase::BackingOff);
            if is_late {
                round.has_lost = round.is_outvoted();
                round.timeouts += 1;
            }
            if round.is_waiting_for_promises() {
                round.tries += 1;
                // Repeat the same ballot, so that a late answer to the first Prepare counts for this one too.
                self.ask_to_promise(now, &address, &mut round);
            } else {
                round.recall();
                if is_late && !self.return_losers(&mut round) {
                    self.finish(&address);
                    continue;
                }
                round.tries += 1;
                self.prepare(now, &address, &mut round);
            }
            self.put_back(&address, round);
        }
    }

    /// If a recalled round keeps losing, rejects the updates whose `OnLoss` forbids more retries. Returns false if no update is left.
    fn return_losers(&mut self, round: &mut Round) -> bool {
        if !round.has_lost || round.tries == 0 {
            return true;
        }
        let returned = round.take_returned();
        let is_left_idle = !returned.is_empty() && round.is_idle();
        self.actions.extend(returned.into_iter().map(|id| Action::Decide(id, Decision::Reject(crowded_out()))));
        !is_left_idle
    }

    fn read(&mut self, now: Now, address: &Address, round: &mut Round) {
        round.ballot = self.clock.issue(now.wall);
        round.phase = Phase::Reading(VoteTally::default());
        self.ask(now, address, round, |round, holds| Body::Read { round, holds });
    }

    fn prepare(&mut self, now: Now, address: &Address, round: &mut Round) {
        self.counts.prepared += 1;
        if let Some(held) = &round.held {
            // If that ballot is too far ahead to follow, the other replicas refuse it too.
            let _ = self.clock.merge(held.ballot, now.wall);
        }
        round.ballot = self.clock.issue_for(RoundKind::Single, now.wall);
        round.phase = Phase::Preparing(VoteTally::default());
        self.ask_to_promise(now, address, round);
    }

    fn ask_to_promise(&mut self, now: Now, address: &Address, round: &mut Round) {
        self.ask(now, address, round, |ballot, holds| Body::Prepare { ballot, holds });
    }

    /// Queues a request to all replicas, and sets the step's timeout, which doubles with each retry up to 16 times the first. `body` builds
    /// the request from the round's ballot and the version that this node holds.
    fn ask(
        &mut self,
        now: Now,
        address: &Address,
        round: &mut Round,
        body: impl FnOnce(Ballot, Option<Ballot>) -> Body,
    ) {
        round.step_deadline = now.monotonic + self.config.step_timeout * (1 << round.tries.min(4));
        round.asked = Arc::clone(&self.reachable);
        let holds = round.held.as_ref().map(|held| held.upd);
        let message = Message { address: address.clone(), body: body(round.ballot, holds) };
        self.actions.push(Action::Ask { ballot: round.ballot, message });
    }

    /// Continues after a Prepare, from the highest record in a majority's promises. If that base includes an earlier try, the try stands:
    /// evaluating again would apply the updates twice. Returns false if the round is over.
    fn build_on(&mut self, now: Now, address: &Address, round: &mut Round, base: &Base) -> bool {
        let mut attempt = round.attempt.take().unwrap_or_default();
        match attempt.fate(base) {
            AttemptOutcome::TookEffect(index) if base.proven => {
                self.chosen(address, base, attempt.outcomes(index));
                return false;
            }
            AttemptOutcome::TookEffect(index) => return self.resume(now, address, round, base, attempt, index),
            AttemptOutcome::Unknown => {
                let ids = attempt.updates().into_iter().map(|pending| pending.id);
                self.actions.extend(ids.map(|id| Action::Decide(id, Decision::Timeout)));
                return false;
            }
            AttemptOutcome::Bypassed => {}
        }
        // No try is in the base, so evaluate the updates on it.
        let updates = if attempt.tries.is_empty() { std::mem::take(&mut round.updates) } else { attempt.updates() };
        attempt = attempt.still_open_after(base);
        let folded = fold(updates, base, round.ballot, self.config.value_bytes_max);
        let (ballot, outcomes) = (round.ballot, folded.outcomes);
        if let Some((upd, op)) = folded.written {
            let record = Record { ballot, upd, op, lineage: base.descendants() };
            self.accept_write(now, address, round, record, attempt, outcomes);
            return true;
        }
        // The updates write nothing, but their answers hold only once the base is chosen and no earlier try can take effect.
        match base.without_write(ballot, least(&outcomes), !attempt.tries.is_empty()) {
            WithoutWrite::Answer => {
                self.chosen(address, base, outcomes);
                false
            }
            WithoutWrite::Unknown => {
                let ids = outcomes.into_iter().map(|(pending, _)| pending.id);
                self.actions.extend(ids.map(|id| Action::Decide(id, Decision::Timeout)));
                false
            }
            // The base may not be chosen yet, so have it voted on again before answering.
            WithoutWrite::Complete(record) => {
                self.accept(now, address, round, record, Carried::Answers(outcomes));
                true
            }
            // Have a new record chosen, as one more try, so that no earlier try can take effect afterwards.
            WithoutWrite::Supersede(record) => {
                let index = attempt.tries.len();
                attempt.tries.push(Try { upd: ballot, ballots: vec![ballot], outcomes });
                self.accept(now, address, round, record, Carried::Write(attempt, index));
                true
            }
        }
    }

    /// Asks for votes on a base that contains this round's own earlier try, number `index`, but is not known to be chosen.
    fn resume(
        &mut self,
        now: Now,
        address: &Address,
        round: &mut Round,
        base: &Base,
        mut attempt: Attempt,
        index: usize,
    ) -> bool {
        let Some(record) = base.again(round.ballot) else { return false };
        if let Some(one) = attempt.tries.get_mut(index) {
            one.ballots.push(round.ballot);
        }
        self.accept(now, address, round, record, Carried::Write(attempt, index));
        true
    }

    /// Adds the record to the attempt as a new try, and asks for votes on it.
    pub(super) fn accept_write(
        &mut self,
        now: Now,
        address: &Address,
        round: &mut Round,
        record: Record,
        mut attempt: Attempt,
        outcomes: Vec<(Pending, Outcome)>,
    ) {
        let index = attempt.tries.len();
        attempt.tries.push(Try { upd: record.upd, ballots: vec![record.ballot], outcomes });
        self.accept(now, address, round, record, Carried::Write(attempt, index));
    }

    /// Sends the Accept for `record`. `carried` has the answers that the clients get once it is chosen.
    fn accept(&mut self, now: Now, address: &Address, round: &mut Round, record: Record, carried: Carried) {
        let body = Body::Accept { record: record.clone(), next: None };
        round.phase = Phase::Accepting(RecordInVote {
            record,
            votes: BTreeSet::new(),
            refused: std::collections::BTreeMap::new(),
            carried,
        });
        self.ask(now, address, round, |_, _| body);
    }

    /// Answers quorum reads after a Read (rule 6). It falls back to a Prepare unless the base is certainly chosen, as new as the readers
    /// need, and not expired. Returns false if the round is over.
    fn answer_reads(&mut self, now: Now, address: &Address, round: &mut Round, base: &Base) -> bool {
        let is_old = round.updates.iter().any(|pending| base.ballot < pending.update.least());
        if !base.proven || is_old || base.has_expired(round.ballot) {
            self.prepare(now, address, round);
            return true;
        }
        let updates = std::mem::take(&mut round.updates);
        let folded = fold(updates, base, Ballot::ZERO, self.config.value_bytes_max);
        self.chosen(address, base, folded.outcomes);
        false
    }

    /// Counts a vote. With a majority the record is chosen, and the key's next round starts if updates wait.
    fn on_accepted(&mut self, address: Address, ballot: Ballot, voter: usize) {
        let Entry::Occupied(mut queue) = self.keys.entry(address) else { return };
        let is_chosen = |round: &mut Box<Round>| round.ballot == ballot && round.count_vote(voter);
        let Some(round) = queue.get_mut().round.take_if(is_chosen) else { return };
        let Phase::Accepting(RecordInVote { record, carried, .. }) = round.phase else { return };
        let outcomes = match carried {
            Carried::Write(attempt, took_effect) => attempt.outcomes(took_effect),
            Carried::Answers(outcomes) => outcomes,
        };
        let next = (!queue.get().waiting.is_empty()).then(|| queue.key().clone());
        let address = next.clone().unwrap_or_else(|| queue.remove_entry().0);
        self.actions.push(Action::Chosen { address, record, announce: true, decisions: decisions(outcomes) });
        self.actions.extend(next.map(Action::Start));
    }

    /// Counts a refusal, and backs off once no majority is possible. Returns false if the round is over.
    fn on_refused(&mut self, now: Now, address: &Address, round: &mut Round, voter: usize, why: Refusal) -> bool {
        let refused = match &mut round.phase {
            Phase::Preparing(tally) | Phase::Reading(tally) => &mut tally.refused,
            Phase::Accepting(in_vote) => &mut in_vote.refused,
            Phase::BackingOff => return true,
        };
        refused.insert(voter, why);
        // As long as those asked that have not refused can still make a majority, the round goes on.
        let may_agree = |voter| round.asked.contains(&voter) && !refused.contains_key(&voter);
        if round.electors.quorums.is_met(may_agree) {
            round.step_deadline =
                round.step_deadline.min(now.monotonic + wait_after(why, self.config.step_timeout, round.timeouts));
            return true;
        }
        self.counts.refused += 1;
        // The step has failed. Settle a bundle that keeps blocking the key, or report the key as contended. Then back off.
        round.has_lost = refused.values().all(|why| matches!(why, Refusal::Outbid | Refusal::Bundled));
        let is_ahead = refused.values().all(|why| *why == Refusal::ClockAhead);
        if refused.values().any(|why| *why == Refusal::Bundled) {
            // The bundle will be settled in a moment, unless its proposer is gone.
            if round.tries > 0 {
                let deadline = now.monotonic + self.config.step_timeout * 4;
                self.settle_bundles(now, &address.shard, vec![address.key.clone()], false, deadline);
            }
        } else if !is_ahead && round.tries + 1 >= CONTENDED_AFTER_TRIES {
            self.actions.push(Action::Contended(address.clone()));
        }
        round.recall();
        if !self.return_losers(round) {
            return false;
        }
        if is_ahead && round.tries + 1 >= AHEAD_AFTER_TRIES {
            let why = Rejection::Refused(REFUSED_AS_AHEAD.to_owned());
            let ids: Vec<OpId> = round.updates.drain(..).map(|pending| pending.id).collect();
            self.actions.extend(ids.into_iter().map(|id| Action::Decide(id, Decision::Reject(why.clone()))));
            if round.is_idle() {
                return false;
            }
        }
        // Back off for a random time. The bound doubles with each try, up to 64 times the first.
        let longest = self.config.back_off * (1 << round.tries.min(6));
        round.tries += 1;
        round.step_deadline = now.monotonic + longest.mul_f64(self.next_random());
        true
    }

    /// Answers the clients from a base that is already chosen, and has that record committed here.
    pub(super) fn chosen(&mut self, address: &Address, base: &Base, outcomes: Vec<(Pending, Outcome)>) {
        let decisions = decisions(outcomes);
        // Rebuild the base's record, if there is one. It is announced unless a replica already knows it as chosen (`flagged`).
        match base.again(base.ballot) {
            Some(record) => {
                let record = Record { lineage: base.lineage.clone(), ..record };
                let action = Action::Chosen { address: address.clone(), record, announce: !base.flagged, decisions };
                self.actions.push(action);
            }
            None => self.actions.extend(decisions.into_iter().map(|(id, decision)| Action::Decide(id, decision))),
        }
    }

    /// Ends the key's updates whose deadline has passed: as a timeout if their write may have been sent, and otherwise as a rejection.
    fn expire(&mut self, now: Now, address: &Address) {
        let why = Decision::Reject(match self.keys.get(address).and_then(|queue| queue.round.as_ref()) {
            Some(round) if round.has_lost => crowded_out(),
            round => self.why_late(&address.shard, round.is_some_and(|round| matches!(round.phase, Phase::BackingOff))),
        });
        let Some(queue) = self.keys.get_mut(address) else { return };
        let late = queue.waiting.iter().filter(|pending| pending.deadline <= now.monotonic).map(|pending| pending.id);
        let mut unsent: Vec<OpId> = late.collect();
        queue.waiting.retain(|pending| pending.deadline > now.monotonic);
        if let Some(round) = &mut queue.round {
            let (unknown, unwritten) = round.expire(now.monotonic);
            self.actions.extend(unknown.into_iter().map(|id| Action::Decide(id, Decision::Timeout)));
            unsent.extend(unwritten);
        }
        self.actions.extend(unsent.into_iter().map(|id| Action::Decide(id, why.clone())));
        let is_over = queue.round.as_deref().map_or(queue.waiting.is_empty(), Round::is_idle);
        if is_over {
            queue.round = None;
            self.finish(address);
        }
    }

    fn put_back(&mut self, address: &Address, round: Box<Round>) {
        self.keys.entry(address.clone()).or_default().round = Some(round);
    }

    /// The key has no round any more: begins the next, or forgets the key.
    fn finish(&mut self, address: &Address) {
        match self.keys.get(address) {
            Some(queue) if queue.waiting.is_empty() => {
                self.keys.remove(address);
            }
            Some(_) => self.actions.push(Action::Start(address.clone())),
            None => {}
        }
    }

    fn drop_idle(&mut self) {
        self.keys.retain(|_, queue| {
            if queue.round.as_deref().is_some_and(Round::is_idle) {
                queue.round = None;
            }
            queue.round.is_some() || !queue.waiting.is_empty()
        });
    }

    /// Whether enough replicas of this shard are reachable. If not, the error says what is missing.
    pub fn find_quorum(&self, shard: &ShardId) -> Result<(), Rejection> {
        find_quorum(&self.config.electorate, shard, &self.reachable)
    }

    /// The voters that decide on this shard.
    pub fn electors(&self, shard: &ShardId) -> Arc<Electors> {
        self.config.electorate.on(shard)
    }

    /// The rejection for a round that timed out without losing to another round. It may have been `refused` for another reason.
    pub(super) fn why_late(&self, shard: &ShardId, is_refused: bool) -> Rejection {
        self.find_quorum(shard).err().unwrap_or_else(|| match is_refused {
            true => Rejection::NoQuorum(format!(
                "too many replicas of {shard} refuse to vote; `outrigger status` says why. Nothing was stored"
            )),
            false => unanswered(),
        })
    }

    /// SplitMix64 (Steele, Lea, Flood, 2014), as a fraction of one.
    pub(super) fn next_random(&mut self) -> f64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let top = u32::try_from((z ^ (z >> 31)) >> 32).unwrap_or(u32::MAX);
        f64::from(top) / f64::from(u32::MAX)
    }
}

/// The lowest ballot that a record must have for these updates to be answered from it.
fn least(outcomes: &[(Pending, Outcome)]) -> Ballot {
    outcomes.iter().map(|(pending, _)| pending.update.least()).max().unwrap_or_default()
}
