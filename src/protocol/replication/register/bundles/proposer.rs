//! The proposer's side of rounds over several keys (rule 14 of docs/protocol.md). A round either runs a client's transaction or settles a
//! *bundle*, the records of one transaction, that was left unfinished. A read-only transaction tries a plain Read first. Otherwise the
//! *steps*, each a request to the replicas and their answers, are:
//!
//! 1. Prepare: a majority promises, and reports each key's record (its *base*) and any unsettled bundle on it (a *write intent*).
//! 2. Accept: it votes for such a bundle, if that may be chosen, or else for a *try*: one evaluation of the transaction on the bases.
//! 3. Learn: it notes on disk that the bundle is chosen. The bundle is then *settled*, and its records become rows.
//!
//! A round that loses backs off and prepares again. A *heavy* round, one with messages of 1 MiB or more, gets longer timeouts.
//! A round of a *large* transaction (over 128 keys or 4 MiB) also *claims* its keys: acceptors refuse other rounds on them (`claims.rs`).
//!
//! `round.rs` has a round's state: `wanted` is the work that it is to do, `load` its message size and claim, and `electors` the shard's
//! replicas. A handler takes the round out of `transactions.running`, and puts it back unless it has ended.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::heavy::{BUNDLE_BYTES_MAX, slowest_transfer, too_heavy};
use super::resolve::{BaseState, Promise, Resolved, resolve, snapshot};
use super::round::{
    BundleAttempt, BundleOutcome, BundlePhase, BundleRound, Payload, PendingTransaction, Purpose, Transactions, Voting,
};
use super::timing::end_of_claim;
use super::waiting::Reserved;
use super::{Bundle, BundleBody, BundleMessage, address};
use crate::clock::Now;
use crate::replication::Decision;
use crate::replication::register::action::Action;
use crate::replication::register::contention::{OnLoss, crowded_out, find_quorum, wait_after};
use crate::replication::register::message::{Address, Refusal};
use crate::replication::register::proposer::Proposer;
use crate::replication::register::record::Record;
use crate::replication::register::round::{Base, KeyQueue, OpId, Phase as OneKey};
use crate::store::Rejection;
use crate::store::transaction::{Transacted, Transaction};
use crate::store::update::Op;
use crate::types::{Ballot, Key, RoundKind, ShardId};

/// The most transactions that may wait for other transactions of this node on the same keys.
const WAITING_MAX: usize = 4_096;

/// How many Reads a read-only transaction sends before it falls back to a Prepare, which holds up writers.
const READS_MAX: u32 = 4;

/// A heavy round may go on after its deadline for this many times the transfer time of its largest message on the slowest link.
const PROLONGED_STEPS: u32 = 8;

impl Proposer {
    /// Submits a client's transaction over keys of `shard`. The outcome is returned later, as an action.
    pub fn transact(&mut self, now: Now, shard: ShardId, id: OpId, transaction: Transaction, deadline: Duration) {
        self.transact_with(now, shard, id, transaction, deadline, OnLoss::Retry);
    }

    /// Like `transact`. `on_loss` says what becomes of the transaction if it loses to another node's round.
    pub fn transact_with(
        &mut self,
        now: Now,
        shard: ShardId,
        id: OpId,
        transaction: Transaction,
        deadline: Duration,
        on_loss: OnLoss,
    ) {
        if let Err(why) = self.find_quorum(&shard) {
            return self.actions.push(Action::Transacted(id, Decision::Reject(why)));
        }
        if self.transactions.waiting.len() >= WAITING_MAX {
            let why = Rejection::Busy(format!("{WAITING_MAX} transactions wait for others on the same keys"));
            return self.actions.push(Action::Transacted(id, Decision::Reject(why)));
        }
        // A large transaction claims its keys, so an outbid first Prepare does not count as a loss.
        let (purpose, on_loss) = (Purpose::Client(id), if transaction.is_large() { OnLoss::Retry } else { on_loss });
        self.transactions.waiting.push_back(PendingTransaction {
            on_loss,
            ..PendingTransaction::new(shard, transaction, purpose, deadline)
        });
        self.begin_waiting(now);
    }

    /// Settles the bundles with intents on these keys, unless a round of this node already has one of the keys. No client waits for it.
    /// `here` means that the intents are on this node, so the quorum has to include its answer.
    pub fn settle_bundles(&mut self, now: Now, shard: &ShardId, keys: Vec<Key>, here: bool, deadline: Duration) {
        self.begin_settling(now, PendingTransaction::settling(shard, keys, here.then_some(self.config.me), deadline));
    }

    /// Like `settle_bundles`, for the bundle that has an intent on this key on the replica `voter`. The quorum has to include its answer.
    pub(in crate::replication::register) fn settle_bundle_of(
        &mut self,
        now: Now,
        voter: usize,
        address: Address,
        deadline: Duration,
    ) {
        self.begin_settling(
            now,
            PendingTransaction::settling(&address.shard, vec![address.key], Some(voter), deadline),
        );
    }

    fn begin_settling(&mut self, now: Now, wanted: PendingTransaction) {
        let is_free = wanted.addresses().all(|address| !self.transactions.is_busy(&address));
        if is_free && self.find_quorum(&wanted.shard).is_ok() {
            self.begin(now, wanted);
        }
    }

    /// Whether a transaction or a settling round of this node has the key.
    pub fn is_bundling(&self, shard: &ShardId, key: &Key) -> bool {
        self.transactions.is_busy(&address(shard, key))
    }

    /// Whether the round of this ballot has yet to hear what its keys hold.
    pub fn awaits_votes(&self, ballot: Ballot) -> bool {
        let phase = self.transactions.running.get(&ballot).map(|round| &round.phase);
        matches!(phase, Some(BundlePhase::Reading(_) | BundlePhase::Preparing(_)))
    }

    /// Starts the waiting transactions whose keys are all free. If two share a key, the older goes first.
    fn begin_waiting(&mut self, now: Now) {
        let mut reserved = Reserved::default();
        let mut position = 0;
        loop {
            let Transactions { waiting, busy, .. } = &mut self.transactions;
            let Some(wanted) = waiting.get_mut(position) else { break };
            if reserved.holds_up(wanted, busy) {
                reserved.add(wanted);
                position += 1;
            } else if let Some(wanted) = self.transactions.waiting.remove(position) {
                self.begin(now, wanted);
            }
        }
    }

    /// Marks the keys as busy, and starts a round: with a Read for a client's read-only transaction, and otherwise with a Prepare.
    fn begin(&mut self, now: Now, wanted: PendingTransaction) {
        let keys = wanted.keys.to_vec();
        self.transactions.busy.extend(wanted.addresses());
        let electors = self.config.electorate.on(&wanted.shard);
        let round = BundleRound {
            wanted,
            electors,
            keys,
            phase: BundlePhase::BackingOff,
            tries: Vec::new(),
            retries: 0,
            has_lost: false,
            asked: Arc::default(),
            refused: BTreeSet::new(),
            lost: None,
            step_began: Duration::ZERO,
            step_deadline: Duration::ZERO,
            load: Payload::default(),
        };
        match round.wanted.purpose {
            Purpose::Client(_) if round.wanted.transaction.is_read() => self.read_all(now, round),
            _ => self.prepare_all(now, round),
        }
    }

    fn read_all(&mut self, now: Now, mut round: BundleRound) {
        let number = self.clock.issue(now.wall);
        round.phase = BundlePhase::Reading(BTreeMap::new());
        let body = BundleBody::Read { round: number, keys: round.keys.clone() };
        self.ask_all(now, number, round, body);
    }

    /// Starts the round over: gives up its claim, if it has one, and sends a Prepare.
    fn prepare_all(&mut self, now: Now, mut round: BundleRound) {
        self.release_claim(&mut round);
        self.send_prepare(now, round);
    }

    /// Sends a Prepare at a new ballot. A large round's Prepare also *claims* its keys, so that acceptors refuse other rounds: see
    /// `claims.rs`.
    fn send_prepare(&mut self, now: Now, mut round: BundleRound) {
        let kind = if round.may_claim() { RoundKind::Claim } else { RoundKind::Bundle };
        let is_rival = |other: &BundleRound| other.load.claim.is_some() && other.shares_a_key_with(&round);
        if kind == RoundKind::Claim && self.transactions.running.values().any(is_rival) {
            // Another round of this node claims one of the keys. Wait for it, because acceptors cannot tell two claims of one node apart.
            self.back_off(now, &mut round);
            self.transactions.running.insert(self.clock.issue(now.wall), round);
            return;
        }
        let ballot = self.clock.issue_for(kind, now.wall);
        round.load.claim = (kind == RoundKind::Claim).then_some(ballot);
        round.phase = BundlePhase::Preparing(BTreeMap::new());
        let body = BundleBody::Prepare { ballot, keys: round.keys.clone() };
        self.ask_all(now, ballot, round, body);
    }

    /// Queues the request of the round's next step, sets its timeout, and puts the round back among the running ones under `ballot`.
    fn ask_all(&mut self, now: Now, ballot: Ballot, mut round: BundleRound, body: BundleBody) {
        round.asked = Arc::clone(&self.reachable);
        round.refused.clear();
        round.step_began = now.monotonic;
        let message = BundleMessage { shard: round.wanted.shard.clone(), body };
        round.load.bytes = round.load.bytes.max(message.weight()).max(round.key_cost());
        self.time_step(now, &mut round);
        self.actions.push(Action::AskAll { ballot, message });
        self.transactions.running.insert(ballot, round);
    }

    /// Handles an answer from the replica numbered `voter`.
    pub fn on_bundle_message(&mut self, now: Now, voter: usize, message: BundleMessage) {
        let ballot = message.ballot();
        if let BundleBody::Refused { above, .. } = &message.body {
            // Move the clock past the ballot that won, so that the next try is higher.
            let _ = self.clock.merge(*above, now.wall);
        }
        let Some(mut round) = self.transactions.running.remove(&ballot) else { return };
        if message.weight() > round.load.bytes && !matches!(round.phase, BundlePhase::BackingOff) {
            round.load.bytes = message.weight();
            if round.load.is_heavy() {
                // The answers of the other replicas are just as large, so extend the timeout.
                self.time_step(now, &mut round);
            }
        }
        // A round that settles one replica's intent needs that replica's promise, in addition to a majority.
        let must_hear = match round.wanted.purpose {
            Purpose::Settle { must_hear } => must_hear.filter(|voter| round.electors.replicas.contains(voter)),
            Purpose::Client(_) => None,
        };
        match (message.body, &mut round.phase) {
            (BundleBody::Held { votes, .. }, BundlePhase::Reading(held)) => {
                held.insert(voter, votes);
                return self.try_answer_read(now, ballot, round);
            }
            (BundleBody::Promised { votes, bundles, .. }, BundlePhase::Preparing(promises)) => {
                promises.insert(voter, Promise { votes, bundles });
                let has = |voter| promises.contains_key(&voter);
                if round.electors.quorums.is_met(has) && must_hear.is_none_or(has) {
                    if !round.load.is_heavy() {
                        self.transactions.step_time.note(now.monotonic.saturating_sub(round.step_began));
                    }
                    return self.on_promised(now, ballot, round);
                }
            }
            (BundleBody::Accepted(_), BundlePhase::Accepting(voting)) => {
                voting.yes.insert(voter);
                if round.electors.quorums.is_met(|voter| voting.yes.contains(&voter)) {
                    let (bundle, answers) = (voting.bundle.clone(), voting.answers);
                    round.phase =
                        BundlePhase::Learning(Voting { bundle: bundle.clone(), answers, yes: BTreeSet::new() });
                    return self.ask_all(now, ballot, round, BundleBody::Learn(bundle));
                }
            }
            (BundleBody::Noted(_), BundlePhase::Learning(voting)) => {
                voting.yes.insert(voter);
                if round.electors.quorums.is_met(|voter| voting.yes.contains(&voter)) {
                    return self.settled(now, round);
                }
            }
            (BundleBody::Refused { why, above, .. }, phase)
                if !matches!(phase, BundlePhase::BackingOff) && !phase.has(voter) =>
            {
                let is_preparing = matches!(phase, BundlePhase::Preparing(_));
                round.refused.insert(voter);
                if matches!(phase, BundlePhase::Reading(_)) {
                    return self.try_answer_read(now, ballot, round);
                }
                // A claiming round cannot finish without this replica, and its claim blocks other rounds, so it gives up the step at once.
                let holds_up_others = round.load.claim.is_some() && must_hear == Some(voter);
                if must_hear == Some(voter) && voter != self.config.me && is_preparing {
                    // Either that replica has no open vote any more, or it will ask again.
                    return self.end(now, &round, None);
                }
                if !round.may_succeed() || holds_up_others {
                    return self.on_step_refused(now, ballot, round, why, above);
                }
                // The others may still form a majority, but one of them may be dead: shorten the wait for them.
                if !round.load.is_heavy() && !round.may_claim() {
                    round.step_deadline = round
                        .step_deadline
                        .min(now.monotonic + wait_after(why, self.config.step_timeout, round.load.timeouts));
                }
            }
            _ => {}
        }
        self.transactions.running.insert(ballot, round);
    }

    /// The current step cannot succeed. The round prepares again at once, ends, or backs off. `above` is the ballot that outbid it.
    fn on_step_refused(&mut self, now: Now, ballot: Ballot, mut round: BundleRound, why: Refusal, above: Ballot) {
        let is_first_claim = round.load.claim.is_some() && round.load.outbid_claim.is_none();
        if why == Refusal::Outbid && is_first_claim && matches!(round.phase, BundlePhase::Preparing(_)) {
            // On a busy key a long Prepare is always outbid by the time it arrives. Its claim still keeps other rounds away, so prepare
            // again at once, without giving the claim up.
            round.load.outbid_claim = round.load.claim.take();
            return self.send_prepare(now, round);
        }
        round.has_lost = matches!(why, Refusal::Outbid | Refusal::Bundled);
        // A try that may still take effect forbids a rejection, which would tell the client that nothing was written.
        let is_open = round.tries.iter().any(|one| one.took_effect != Some(false));
        // A first loss need not mean a rival: the promise floor of a restarted replica is ahead of the clock, and also outbids.
        let has_rival = round.retries > 0 || (above.kind() == RoundKind::Bundle && above.nanos() <= now.wall);
        if round.has_lost && has_rival && round.wanted.on_loss == OnLoss::Return && !is_open {
            return self.end(now, &round, Some(Decision::Reject(crowded_out())));
        }
        if !round.has_lost {
            // The refusal was not caused by another round, so a claim does not help, and another node may do better. Resetting the size
            // makes the round no longer heavy, so a settling round stops claiming.
            round.load.bytes = 0;
        }
        self.back_off(now, &mut round);
        self.transactions.running.insert(ballot, round);
    }

    /// Answers a read-only transaction as soon as a majority agrees on what its keys hold. This needs no promises.
    fn try_answer_read(&mut self, now: Now, ballot: Ballot, mut round: BundleRound) {
        let BundlePhase::Reading(held) = &round.phase else { return };
        let bases = snapshot(&round.keys, held, &round.electors.quorums);
        if let Some(bases) = bases {
            if bases.values().any(|base| base.has_expired(ballot)) {
                // The deletion of an expired value has to be written (rule 15 of docs/protocol.md).
                return self.prepare_all(now, round);
            }
            let transacted = self.evaluate(&round, &bases, ballot);
            return self.answer_from(now, &round, &bases, transacted);
        }
        // No agreement yet. Wait for the remaining answers; with all of them in, read again, and in the end fall back to a Prepare.
        if !round.asked.iter().all(|voter| held.contains_key(voter) || round.refused.contains(voter)) {
            self.transactions.running.insert(ballot, round);
        } else if round.retries + 1 < READS_MAX {
            round.retries += 1;
            self.read_all(now, round);
        } else {
            round.retries = 0;
            self.prepare_all(now, round);
        }
    }

    fn evaluate(&self, round: &BundleRound, bases: &BTreeMap<Key, Base>, ballot: Ballot) -> Transacted {
        let before = bases.iter().map(|(key, base)| (key.clone(), (base.row(), base.version()))).collect();
        round.wanted.transaction.evaluate(&before, ballot, self.config.value_bytes_max)
    }

    /// Answers from records that are already chosen, and commits them here, so that later local reads are no older.
    fn answer_from(&mut self, now: Now, round: &BundleRound, bases: &BTreeMap<Key, Base>, transacted: Transacted) {
        for (key, base) in bases {
            self.chosen(&address(&round.wanted.shard, key), base, Vec::new());
        }
        self.end(now, round, Some(Decision::Accept(transacted)));
    }

    /// Takes the next step after a majority has promised.
    fn on_promised(&mut self, now: Now, ballot: Ballot, mut round: BundleRound) {
        let BundlePhase::Preparing(promises) = &round.phase else { return };
        let quorums = &round.electors.quorums;
        match resolve(&round.keys, promises, quorums) {
            // An open bundle has keys that were not prepared: prepare again with them, if they fit into one round.
            Some(Resolved::Wider { all, latest })
                if all.len() <= self.transactions.width_for(&round.wanted, latest.records.len()) =>
            {
                round.keys = all.into_iter().collect();
                self.prepare_all(now, round);
            }
            // A bundle may be chosen, so it is completed first. If it is this round's own try, settling it answers the client.
            Some(Resolved::Complete(found, base_state)) => {
                let bases = self.adopt_base_state(&round, base_state);
                if let Some(transacted) = round.resolve_earlier_tries(&bases) {
                    return self.answer_from(now, &round, &bases, transacted);
                }
                let own = round.tries.iter_mut().enumerate().find(|(_, one)| one.ballots.first() == Some(&found.id));
                let answers = own.map(|(index, one)| {
                    one.ballots.push(ballot);
                    index
                });
                self.accept_all(now, ballot, round, found.again(ballot), answers);
            }
            Some(Resolved::Ready(base_state)) => self.decide_on(now, ballot, round, base_state),
            Some(Resolved::Wider { latest, .. }) if self.may_yield(&round, &latest) => {
                self.yield_to(now, round, &latest);
            }
            Some(Resolved::Wider { .. }) | None => {
                self.back_off(now, &mut round);
                self.transactions.running.insert(ballot, round);
            }
        }
    }

    /// Whether the round may yield to a *clearing* round, which only settles this bundle (`wanted.clears`). Only a round that has sent no
    /// try can start over. A round that is itself clearing a bundle backs off first: if different majorities report two bundles, it would
    /// alternate between them without a pause.
    fn may_yield(&self, round: &BundleRound, bundle: &Bundle) -> bool {
        let is_free = |key: &Key| round.wanted.has(key) || !self.is_bundling(&round.wanted.shard, key);
        round.tries.is_empty() && (round.wanted.clears.is_none() || round.retries > 0) && bundle.keys().all(is_free)
    }

    /// The blocking bundles have too many keys for one Prepare. The round waits while the latest is settled, using only that bundle's keys.
    fn yield_to(&mut self, now: Now, round: BundleRound, latest: &Bundle) {
        self.free_keys(now, &round);
        let settling =
            PendingTransaction::settling(&latest.shard, latest.keys().cloned().collect(), None, round.wanted.deadline);
        let clears = Some(latest.ballot);
        if round.wanted.clears.is_some() {
            // The new round replaces this one and inherits its deadline, so that clearing rounds do not pile up.
            self.begin_settling(now, PendingTransaction { clears, deadline: round.wanted.deadline, ..settling });
        } else {
            self.begin_settling(now, PendingTransaction { clears, ..settling });
            self.transactions.waiting.push_front(round.wanted);
        }
        self.begin_waiting(now);
    }

    /// Returns the base state of the transaction's own keys. Also announces the bundles that took effect, since some replicas
    /// may still have their intents.
    fn adopt_base_state(&mut self, round: &BundleRound, base_state: BaseState) -> BTreeMap<Key, Base> {
        let BaseState { mut bases, took, .. } = base_state;
        let announcements =
            took.into_iter().map(|bundle| Action::Settled { bundle, noted: BTreeSet::new(), ended: None });
        self.actions.extend(announcements);
        // Leave out the other keys. If every round wrote them again, their lineages would soon be too short to show the fate of any try.
        bases.retain(|key, _| round.wanted.has(key));
        bases
    }

    /// Asks for votes on the bundle. `answers` is the index of this round's try that it carries, or `None` for another proposer's bundle.
    fn accept_all(&mut self, now: Now, ballot: Ballot, mut round: BundleRound, bundle: Bundle, answers: Option<usize>) {
        round.phase = BundlePhase::Accepting(Voting { bundle: bundle.clone(), answers, yes: BTreeSet::new() });
        self.ask_all(now, ballot, round, BundleBody::Accept(bundle));
    }

    /// Evaluates the transaction on what its keys hold.
    fn decide_on(&mut self, now: Now, ballot: Ballot, mut round: BundleRound, base_state: BaseState) {
        let (is_certain, is_snapshot) = (base_state.is_certain, base_state.is_snapshot);
        let bases = self.adopt_base_state(&round, base_state);
        // If an earlier try may or may not have taken effect, evaluating again could apply the transaction twice.
        let fate = round.fate(&bases);
        if let BundleOutcome::Unknown = fate {
            return self.end(now, &round, Some(Decision::Timeout));
        }
        let has_expired = bases.values().any(|base| base.has_expired(ballot));
        let (transacted, mut writes) = match fate {
            // An earlier try took effect, so its writes are already there.
            BundleOutcome::TookEffect(index) => match round.tries.get(index) {
                Some(one) => (one.transacted.clone(), BTreeMap::new()),
                None => return,
            },
            _ => {
                let transacted = self.evaluate(&round, &bases, ballot);
                let writes = round.wanted.transaction.writes(&transacted).map(|(key, op)| (key.clone(), op)).collect();
                (transacted, writes)
            }
        };
        let took_effect = matches!(fate, BundleOutcome::TookEffect(_));
        // An answer must reflect the state at one moment. A round that only settles has no client to answer.
        let is_certain =
            is_certain && (is_snapshot || took_effect || matches!(round.wanted.purpose, Purpose::Settle { .. }));
        let is_settled = round.tries.is_empty() || took_effect;
        let is_clear = round.wanted.clears.is_none_or(|bundle| bases.values().all(|base| base.ballot >= bundle));
        // Answer without a vote only if nothing needs writing: no change, no uncertain base, no open try, no intent left to supersede
        // (`is_clear`), and no expired value to delete.
        if writes.is_empty() && is_certain && is_settled && is_clear && !has_expired {
            return self.answer_from(now, &round, &bases, transacted);
        }
        // Otherwise every key gets a record. A key that was only read keeps its value and version, so the vote also confirms the read.
        let record = |(key, base): (Key, Base)| {
            let written = writes.remove(&key).or_else(|| base.has_expired(ballot).then_some(Op::Del));
            let (upd, op) = match (written, &base.record) {
                (Some(op), _) => (ballot, op),
                (None, Some((upd, op))) => (*upd, op.clone()),
                // The transaction relied on the key being absent, which is voted on as a deletion.
                (None, None) => (ballot, Op::Del),
            };
            (key, Record { ballot, upd, op, lineage: base.descendants() })
        };
        let records = bases.into_iter().map(record).collect();
        let bundle = Bundle { shard: round.wanted.shard.clone(), id: ballot, ballot, records };
        if bundle.weight() > BUNDLE_BYTES_MAX && matches!(round.wanted.purpose, Purpose::Client(_)) {
            let is_unsent = round.tries.is_empty();
            let decision = if is_unsent { Decision::Reject(too_heavy(bundle.weight())) } else { Decision::Timeout };
            return self.end(now, &round, Some(decision));
        }
        round.tries.push(BundleAttempt { ballots: vec![ballot], transacted, took_effect: None });
        let answers = round.tries.len() - 1;
        self.accept_all(now, ballot, round, bundle, Some(answers));
    }

    /// A majority has noted that the bundle is chosen.
    fn settled(&mut self, now: Now, mut round: BundleRound) {
        let BundlePhase::Learning(Voting { bundle, answers, yes, .. }) =
            std::mem::replace(&mut round.phase, BundlePhase::BackingOff)
        else {
            return;
        };
        let answers = answers.and_then(|index| round.tries.get(index)).map(|one| one.transacted.clone());
        let has_answer = answers.is_some();
        let ended = match round.wanted.purpose {
            Purpose::Client(id) => answers.map(|transacted| (id, transacted)),
            Purpose::Settle { .. } => None,
        };
        self.actions.push(Action::Settled { bundle, noted: yes, ended });
        if has_answer {
            self.end(now, &round, None);
        } else {
            // That was another proposer's bundle. The round starts over with its own keys.
            round.keys = round.wanted.keys.to_vec();
            round.load.bytes = 0;
            self.prepare_all(now, round);
        }
    }

    /// Learns that another node has settled this bundle. If it is a try of a round that is backing off, that round ends without another
    /// Prepare, which would outbid the other node's next round. Returns the answer to give the client once the bundle is visible here.
    pub fn on_settled_elsewhere(&mut self, now: Now, bundle: &Bundle) -> Option<(OpId, Transacted)> {
        let running = &mut self.transactions.running;
        let (ballot, ended) = running.iter().find_map(|(ballot, round)| Some((*ballot, round.ended_by(bundle)?)))?;
        let round = running.remove(&ballot)?;
        self.end(now, &round, None);
        Some(ended)
    }

    /// Ends the round, and starts whatever waits for its keys.
    pub(super) fn end(&mut self, now: Now, round: &BundleRound, decision: Option<Decision<Transacted>>) {
        if let (Some(decision), Purpose::Client(id)) = (decision, round.wanted.purpose) {
            self.actions.push(Action::Transacted(id, decision));
        }
        self.free_keys(now, round);
        self.begin_waiting(now);
    }

    /// Gives up the round's claim, and lets this node's other rounds use its keys.
    fn free_keys(&mut self, now: Now, round: &BundleRound) {
        self.actions.extend(end_of_claim(round));
        for address in round.wanted.addresses() {
            self.transactions.busy.remove(&address);
            self.release(now, address);
        }
    }

    /// Lets time pass: see [`Proposer::on_tick`].
    pub(in crate::replication::register) fn tick_transactions(&mut self, now: Now) {
        if self.transactions.is_idle() {
            return;
        }
        let is_late = |wanted: &PendingTransaction| wanted.deadline <= now.monotonic;
        let (late, waiting): (VecDeque<_>, _) =
            std::mem::take(&mut self.transactions.waiting).into_iter().partition(is_late);
        self.transactions.waiting = waiting;
        for PendingTransaction { shard, purpose, .. } in late {
            if let Purpose::Client(id) = purpose {
                let why = self.find_quorum(&shard).err().unwrap_or_else(crowded_out);
                self.actions.push(Action::Transacted(id, Decision::Reject(why)));
            }
        }
        // A running round is over at its deadline, or if it lost its quorum before any try. After a try, the outcome is unknown: a timeout.
        let is_over = |round: &BundleRound| is_late(&round.wanted) || round.tries.is_empty() && round.lost.is_some();
        let is_due = |round: &BundleRound| round.step_deadline <= now.monotonic || is_over(round);
        let due: Vec<Ballot> =
            self.transactions.running.iter().filter(|(_, round)| is_due(round)).map(|(ballot, _)| *ballot).collect();
        for ballot in due {
            let Some(mut round) = self.transactions.running.remove(&ballot) else { continue };
            if is_over(&round) {
                let decision = if round.tries.is_empty() {
                    let late = || match round.has_lost {
                        true => crowded_out(),
                        false => self.why_late(&round.wanted.shard, matches!(round.phase, BundlePhase::BackingOff)),
                    };
                    Decision::Reject(round.lost.take().unwrap_or_else(late))
                } else {
                    Decision::Timeout
                };
                self.end_late(now, ballot, round, decision);
            } else {
                // Either a back-off has ended, or a step got too few answers in time. Only the latter counts as a timeout.
                if !matches!(round.phase, BundlePhase::BackingOff) {
                    round.retries += 1;
                    round.has_lost = false;
                    round.load.timeouts += 1;
                }
                self.prepare_all(now, round);
            }
        }
    }

    /// Answers the client of a round whose deadline has passed. A round with a heavy bundle continues without its client,
    /// because a new round would have no more time than this one had.
    fn end_late(&mut self, now: Now, ballot: Ballot, mut round: BundleRound, decision: Decision<Transacted>) {
        let is_voting = matches!(round.phase, BundlePhase::Accepting(_) | BundlePhase::Learning(_));
        let is_of_use = round.frees_heavy() || (round.load.is_heavy() && is_voting);
        if !is_of_use || round.load.is_prolonged || self.find_quorum(&round.wanted.shard).is_err() {
            return self.end(now, &round, Some(decision));
        }
        if let Purpose::Client(id) = round.wanted.purpose {
            self.actions.push(Action::Transacted(id, decision));
            round.wanted.purpose = Purpose::Settle { must_hear: None };
            round.wanted.transaction = Transaction::read(round.wanted.keys.to_vec());
        }
        round.load.is_prolonged = true;
        round.wanted.deadline = now.monotonic + slowest_transfer(round.load.bytes) * PROLONGED_STEPS;
        self.transactions.running.insert(ballot, round);
    }

    /// Restarts all rounds after a change of voters. See [`Proposer::set_electorate`].
    pub(in crate::replication::register) fn recall_transactions(&mut self, now: Now) {
        for round in self.transactions.running.values_mut() {
            round.electors = self.config.electorate.on(&round.wanted.shard);
            round.phase = BundlePhase::BackingOff;
            round.step_deadline = now.monotonic;
        }
    }

    /// Reacts to a change in the reachable replicas: see [`Proposer::set_reachable`]. If too few are left, a round that has not
    /// yet asked for votes ends at the next tick, even if they are back by then.
    pub(in crate::replication::register) fn check_transactions(&mut self) {
        let (electorate, reachable) = (&self.config.electorate, &self.reachable);
        for round in self.transactions.running.values_mut() {
            if !round.asked.is_subset(reachable) {
                Arc::make_mut(&mut round.asked).retain(|replica| reachable.contains(replica));
                if round.load.is_heavy() && !round.may_succeed() {
                    // Retry now: the timeout of a heavy step is long.
                    (round.phase, round.step_deadline) = (BundlePhase::BackingOff, Duration::ZERO);
                }
            }
            if round.tries.is_empty() && round.lost.is_none() {
                round.lost = find_quorum(electorate, &round.wanted.shard, reachable).err();
            }
        }
    }

    /// Resumes the single-key updates of a key that a transaction has released.
    fn release(&mut self, now: Now, address: Address) {
        match self.keys.get_mut(&address) {
            Some(KeyQueue { round: Some(round), .. }) if matches!(round.phase, OneKey::BackingOff) => {
                round.step_deadline = now.monotonic;
            }
            Some(KeyQueue { round: None, waiting }) if !waiting.is_empty() => {
                self.actions.push(Action::Start(address));
            }
            _ => {}
        }
    }
}
