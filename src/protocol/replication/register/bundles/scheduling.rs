//! When a proposer's rounds over several keys begin and end. This node uses a key for one *job* at a time: a client's transaction, or the
//! settling of a *bundle* (the records of one transaction) that was left unfinished, and still has *write intents* on its keys.
//!
//! A running job marks its keys as `busy`. Later transactions and single-key updates on those keys wait until it ends. Only a
//! successor may begin a step earlier (`pipeline.rs`).
//!
//! A round prepares the keys of its job, and also those of the unfinished bundles that it finds on them. If that makes too many keys, the
//! round *yields*: its job goes back to the queue, and a *clearing* job runs first. That job takes only the keys of one bundle, and removes
//! the bundle's intents, by completing it or by writing newer records.

use std::collections::hash_map::Entry;
use std::time::Duration;

use super::round::{BundlePhase, BundleRound, Purpose, RoundJob, Transactions};
use super::timing::claim_releases;
use super::waiting::BlockedKeys;
use super::{Bundle, address};
use crate::clock::Now;
use crate::replication::Decision;
use crate::replication::register::action::Action;
use crate::replication::register::contention::OnConflict;
use crate::replication::register::message::Address;
use crate::replication::register::proposer::Proposer;
use crate::replication::register::round::{KeyQueue, Phase};
use crate::replication::register::updates::OpId;
use crate::store::Rejection;
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::types::{Ballot, Key, ShardId};

/// The most transactions that may wait for other transactions of this node on the same keys.
const WAITING_MAX: usize = 4_096;

impl Proposer {
    /// Submits a client's transaction over keys of `shard`. The outcome is returned later, as an action.
    pub fn transact(&mut self, now: Now, shard: ShardId, id: OpId, transaction: Transaction, deadline: Duration) {
        self.transact_with(now, shard, id, transaction, deadline, OnConflict::Retry);
    }

    /// Like `transact`. `on_conflict` says what becomes of the transaction if another node's round outbids it.
    pub fn transact_with(
        &mut self,
        now: Now,
        shard: ShardId,
        id: OpId,
        transaction: Transaction,
        deadline: Duration,
        on_conflict: OnConflict,
    ) {
        if let Err(why) = self.check_quorum(&shard) {
            return self.actions.push(Action::Transacted(id, Decision::Reject(why)));
        }
        if self.transactions.waiting.len() >= WAITING_MAX {
            let why = Rejection::Busy(format!("{WAITING_MAX} transactions wait for others on the same keys"));
            return self.actions.push(Action::Transacted(id, Decision::Reject(why)));
        }
        // A large transaction always retries. Its slow first Prepare is often outbid, but makes the acceptors refuse other rounds on its
        // keys (a *claim*, see `claims.rs`), so that the second succeeds.
        let mut job = RoundJob::new(shard, transaction, Purpose::Client(id), deadline);
        job.on_conflict = if job.is_large { OnConflict::Retry } else { on_conflict };
        job.may_be_successor = job.may_be_conditional();
        self.transactions.waiting.push_back(job);
        self.begin_waiting(now);
    }

    /// Settles the bundles with intents on these keys, unless a round of this node already has one of the keys. No client waits for it.
    /// Set `needs_own_answer` if the intents are on this node: the quorum then has to include this node.
    pub fn settle_bundles(
        &mut self,
        now: Now,
        shard: &ShardId,
        keys: Vec<Key>,
        needs_own_answer: bool,
        deadline: Duration,
    ) {
        let required_replica = needs_own_answer.then_some(self.config.me);
        self.begin_settling(now, RoundJob::settling(shard, keys, required_replica, deadline));
    }

    /// Like `settle_bundles`, for the bundle that has an intent on this key on the replica `voter`. The quorum has to include its answer.
    pub(in crate::replication::register) fn settle_bundle_of(
        &mut self,
        now: Now,
        voter: usize,
        address: Address,
        deadline: Duration,
    ) {
        self.begin_settling(now, RoundJob::settling(&address.shard, vec![address.key], Some(voter), deadline));
    }

    /// [`Proposer::settle_tentative`] for the bundle at `ballot`, which has intents on these keys.
    pub(in crate::replication::register) fn settle_tentative_bundle(
        &mut self,
        now: Now,
        shard: &ShardId,
        keys: Vec<Key>,
        ballot: Ballot,
        deadline: Duration,
    ) {
        let job = RoundJob::settling(shard, keys, None, deadline);
        self.begin_settling(now, RoundJob { clears_bundle: Some(ballot), ..job });
    }

    fn begin_settling(&mut self, now: Now, job: RoundJob) {
        let is_free = job.addresses().all(|address| !self.transactions.is_busy(&address));
        if is_free && self.check_quorum(&job.shard).is_ok() {
            self.begin_job(now, job, Vec::new());
        }
    }

    /// Whether a transaction or a settling round of this node has the key.
    pub fn is_key_in_transaction(&self, shard: &ShardId, key: &Key) -> bool {
        self.transactions.is_busy(&address(shard, key))
    }

    /// Whether the round of this ballot has yet to hear what its keys hold.
    pub fn is_reading_or_preparing(&self, ballot: Ballot) -> bool {
        let phase = self.transactions.running.get(&ballot).map(|round| &round.phase);
        matches!(phase, Some(BundlePhase::Reading(_) | BundlePhase::Preparing(_)))
    }

    /// Whether the round of this ballot waits for the replicas' notes.
    pub fn is_learning(&self, ballot: Ballot) -> bool {
        self.transactions.running.get(&ballot).is_some_and(|round| matches!(round.phase, BundlePhase::Learning(_)))
    }

    /// The client of the transaction whose round has this ballot.
    pub fn client_of(&self, ballot: Ballot) -> Option<OpId> {
        let Purpose::Client(id) = self.transactions.running.get(&ballot)?.job.purpose else { return None };
        Some(id)
    }

    /// The client of the round of this ballot, if its transaction is chosen, and its conditions were met. It comes with the answer that
    /// the client will get once the bundle is settled (rule 26 of docs/protocol.md).
    pub fn outcome_of_chosen(&self, ballot: Ballot) -> Option<(OpId, &TransactionOutcome)> {
        let round = self.transactions.running.get(&ballot)?;
        let BundlePhase::Learning(voting) = &round.phase else { return None };
        let outcome = &round.tries.get(voting.own_try?)?.outcome;
        outcome.succeeded.then_some((self.client_of(ballot)?, outcome))
    }

    /// Starts the waiting transactions whose keys are all free, or held only by predecessors. If two share a key, the older goes first.
    pub(super) fn begin_waiting(&mut self, now: Now) {
        // The keys of the jobs that have to go on waiting. Later jobs must not overtake them.
        let mut blocked_keys = BlockedKeys::default();
        let mut position = 0;
        loop {
            let Transactions { waiting, busy, .. } = &mut self.transactions;
            let Some(job) = waiting.get_mut(position) else { break };
            let is_blocked = blocked_keys.blocks(job, busy);
            let Some(job) = self.transactions.waiting.get(position) else { break };
            let yields = !is_blocked && self.has_to_yield_to_updates(job);
            self.transactions.yields_to_updates |= yields;
            let is_free = !is_blocked && !yields;
            let Some(predecessors) = is_free.then(Vec::new).or_else(|| self.predecessors_for(job, &blocked_keys))
            else {
                blocked_keys.add(job);
                position += 1;
                continue;
            };
            if let Some(job) = self.transactions.waiting.remove(position) {
                self.begin_job(now, job, predecessors);
            }
        }
    }

    /// Marks the job's keys as busy, and starts its round: with a Read for a client's read-only transaction, and otherwise with a Prepare.
    fn begin_job(&mut self, now: Now, job: RoundJob, predecessors: Vec<Ballot>) {
        job.addresses().for_each(|address| *self.transactions.busy.entry(address).or_default() += 1);
        let electors = self.config.electorate.for_shard(&job.shard);
        let round = Box::new(BundleRound { predecessors, ..BundleRound::new(job, electors) });
        match round.job.purpose {
            Purpose::Client(_) if round.job.transaction.is_read() => self.begin_bundle_read(now, round),
            _ => self.begin_bundle_prepare(now, round),
        }
    }

    /// Ends the round, and starts a job that clears `latest`, the newest of the bundles whose keys did not fit into the round.
    pub(super) fn yield_to(&mut self, now: Now, round: Box<BundleRound>, latest: &Bundle) {
        self.free_keys(now, &round);
        let (keys, required_replica) = (latest.keys().cloned().collect(), None);
        let mut clearing = RoundJob::settling(&latest.shard, keys, required_replica, round.job.deadline);
        clearing.clears_bundle = Some(latest.ballot);
        if round.job.clears_bundle.is_some() {
            // This job was only clearing a bundle too, so the new job replaces it. Take back the time that `RoundJob::settling` has added
            // for the keys, or a chain of such jobs would extend the deadline again and again.
            clearing.deadline = round.job.deadline;
            self.begin_settling(now, clearing);
        } else {
            self.begin_settling(now, clearing);
            self.transactions.waiting.push_front(round.job);
        }
        self.begin_waiting(now);
    }

    /// Whether the round may yield to a job that clears this bundle.
    pub(super) fn may_yield(&self, round: &BundleRound, bundle: &Bundle) -> bool {
        // A round that has sent a bundle out for votes (a *try*) has to stay, to find out what becomes of it.
        let has_sent_bundle = !round.tries.is_empty();
        // A round that is itself clearing a bundle backs off once first. If different majorities report two bundles, it would otherwise
        // alternate between them without a pause.
        let must_back_off_first = round.job.clears_bundle.is_some() && round.retries == 0;
        let is_free = |key: &Key| round.job.has_key(key) || !self.is_key_in_transaction(&round.job.shard, key);
        !has_sent_bundle && !must_back_off_first && bundle.keys().all(is_free)
    }

    /// Ends the round, and starts whatever waits for its keys. Its client, if it has one, gets the `decision`, if there is one.
    pub(super) fn end_job(&mut self, now: Now, round: &BundleRound, decision: Option<Decision<TransactionOutcome>>) {
        if let (Some(decision), Purpose::Client(id)) = (decision, round.job.purpose) {
            self.actions.push(Action::Transacted(id, decision));
        }
        self.free_keys(now, round);
        self.begin_waiting(now);
    }

    /// Gives up the round's claim on the acceptors (`claims.rs`), and lets this node's other rounds use its keys.
    pub(super) fn free_keys(&mut self, now: Now, round: &BundleRound) {
        self.actions.extend(claim_releases(round));
        for address in round.job.addresses() {
            let Entry::Occupied(mut rounds) = self.transactions.busy.entry(address) else { continue };
            *rounds.get_mut() -= 1;
            if *rounds.get() == 0 {
                let (address, _) = rounds.remove_entry();
                self.resume_single_key_updates(now, address);
            }
        }
    }

    /// Ends the back-off of the key's single-key round, or asks for a round if updates wait.
    fn resume_single_key_updates(&mut self, now: Now, address: Address) {
        match self.keys.get_mut(&address) {
            Some(KeyQueue { round: Some(round), .. }) if matches!(round.phase, Phase::BackingOff) => {
                round.step_deadline = now.monotonic;
            }
            Some(KeyQueue { round: None, waiting }) if !waiting.is_empty() => {
                self.actions.push(Action::Start(address));
            }
            _ => {}
        }
    }
}
