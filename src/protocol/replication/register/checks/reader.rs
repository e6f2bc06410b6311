//! The reader's side of checked reads: gathers the waiting reads of a shard into one check, picks the replicas to ask, and counts their
//! answers. Replicas are named by their slots, and times are monotonic. Safety depends on no time here.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::{CHECK_KEYS_MAX, Check, CheckAnswer, CheckOutcome, ReadVersion};
use crate::cluster::placement::ReplicaSet;
use crate::types::ShardId;

/// The most keys that wait for a check on one node.
const WAITING_KEYS_MAX: usize = 65_536;
/// The other replicas are asked too (*hedging*) after this many usual round trips, but no sooner than `HEDGE_DELAY_MIN`.
const HEDGE_ROUND_TRIPS: u32 = 4;
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(5);
/// A check is never sent again. After this long its reads go on with a round, which is.
const CHECK_TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// What the driver has to do for a [`Checker`].
#[derive(Debug, Clone)]
pub enum CheckAction<T> {
    /// Send the check to this replica. If that is this node, answer it at once.
    Ask(usize, Arc<Check>),
    /// Answer this client.
    End(T, CheckOutcome),
}

/// The replicas that a new check of a shard can go to.
#[derive(Debug, Clone)]
pub struct CheckTargets {
    /// The epoch of `replica_set`.
    pub epoch: u64,
    /// The shard's replicas and their quorums.
    pub replica_set: Arc<ReplicaSet>,
    /// The replicas that can answer a check now.
    pub available: BTreeSet<usize>,
    /// This node's slot.
    pub me: Option<usize>,
}

#[derive(Debug, Clone)]
struct WaitingRead<T> {
    client: T,
    /// Where its versions are in the check.
    positions: Range<usize>,
    deadline: Duration,
}

/// The content of a check that has not left. Only such a one may take more reads.
#[derive(Debug, Clone)]
struct UnsentCheck<T> {
    versions: Vec<ReadVersion>,
    reads: Vec<WaitingRead<T>>,
}

#[derive(Debug, Clone)]
struct SentCheck<T> {
    check: Arc<Check>,
    reads: Vec<WaitingRead<T>>,
    targets: CheckTargets,
    sent_at: Duration,
    asked: BTreeSet<usize>,
    /// The replicas that have vouched for all of `reads`. A read leaves that list as soon as one replica does not.
    vouchers: BTreeSet<usize>,
    /// The replicas that could not be asked, and may still answer a round.
    skipped: BTreeSet<usize>,
    /// A replica has abstained.
    is_refused: bool,
}

/// The checked reads of one node. `T` stands for a read's client.
#[derive(Debug, Clone)]
pub struct Checker<T> {
    last_id: u64,
    unsent: BTreeMap<ShardId, Vec<UnsentCheck<T>>>,
    sent: BTreeMap<u64, SentCheck<T>>,
    waiting_reads: usize,
    waiting_keys: usize,
    /// The replicas that were the first to answer lately. If they are a quorum, no others are asked at first.
    fastest: BTreeSet<usize>,
    /// A moving average of the time that a check takes.
    round_trip: Duration,
    actions: Vec<CheckAction<T>>,
}

impl<T> Checker<T> {
    /// Its checks get ids above `last_id`, which must be at least the highest that this node has ever used.
    #[must_use]
    pub fn new(last_id: u64) -> Self {
        Self {
            last_id,
            unsent: BTreeMap::new(),
            sent: BTreeMap::new(),
            waiting_reads: 0,
            waiting_keys: 0,
            fastest: BTreeSet::new(),
            round_trip: Duration::ZERO,
            actions: Vec::new(),
        }
    }

    /// How many reads have not ended.
    #[must_use]
    pub fn waiting_reads(&self) -> usize {
        self.waiting_reads
    }

    /// Adds a read, all of whose rows have been read, to the shard's next check.
    pub fn add(&mut self, now: Duration, shard: ShardId, versions: Vec<ReadVersion>, timeout: Duration, client: T) {
        let count = versions.len();
        if count > CHECK_KEYS_MAX || self.waiting_keys + count > WAITING_KEYS_MAX {
            return self.actions.push(CheckAction::End(client, CheckOutcome::Unavailable));
        }
        self.waiting_reads += 1;
        self.waiting_keys += count;
        let deadline = now + timeout.min(CHECK_TIMEOUT_MAX);
        let read_at = |start: usize| WaitingRead { client, positions: start..start + count, deadline };
        let checks = self.unsent.entry(shard).or_default();
        match checks.last_mut().filter(|check| check.versions.len() + count <= CHECK_KEYS_MAX) {
            Some(check) => {
                check.reads.push(read_at(check.versions.len()));
                check.versions.extend(versions);
            }
            None => checks.push(UnsentCheck { versions, reads: vec![read_at(0)] }),
        }
    }

    /// Begins the checks of all reads that were added since the last call.
    pub fn flush(&mut self, now: Duration, targets: impl Fn(&ShardId) -> CheckTargets) {
        while let Some((shard, checks)) = self.unsent.pop_first() {
            for UnsentCheck { versions, reads } in checks {
                self.last_id += 1;
                let targets = targets(&shard);
                let check = Arc::new(Check { id: self.last_id, epoch: targets.epoch, shard: shard.clone(), versions });
                let (asked, vouchers, skipped, is_refused) = Default::default();
                self.advance(
                    now,
                    SentCheck { check, reads, targets, sent_at: now, asked, vouchers, skipped, is_refused },
                );
            }
        }
    }

    /// Counts a replica's answer to the check `id`.
    pub fn on_answer(&mut self, now: Duration, from: usize, id: u64, answer: &CheckAnswer) {
        let Some(mut sent) = self.sent.remove(&id) else { return };
        match answer {
            CheckAnswer::Abstains => sent.is_refused |= sent.targets.available.remove(&from),
            CheckAnswer::VouchesExcept(outdated) => {
                let is_outdated = |read: &mut WaitingRead<T>| outdated.iter().any(|at| read.positions.contains(at));
                for read in sent.reads.extract_if(.., is_outdated) {
                    let own = outdated.iter().filter(|at| read.positions.contains(at));
                    let own = own.map(|at| at - read.positions.start).collect();
                    self.end(read, CheckOutcome::Outdated(own));
                }
                sent.vouchers.insert(from);
            }
        }
        self.advance(now, sent);
    }

    /// Stops waiting for a replica that could not be asked for the check `id`.
    pub fn skip_replica(&mut self, now: Duration, replica: usize, id: u64) {
        if let Some(mut sent) = self.sent.remove(&id) {
            sent.skipped.extend(sent.targets.available.take(&replica));
            self.advance(now, sent);
        }
    }

    /// Stops waiting for a replica whose connection has ended.
    pub fn on_replica_lost(&mut self, now: Duration, replica: usize) {
        for mut sent in std::mem::take(&mut self.sent).into_values() {
            sent.targets.available.remove(&replica);
            self.advance(now, sent);
        }
    }

    /// The times from which on [`Checker::on_tick`] has something to do, one for each check.
    pub fn deadlines(&self) -> impl Iterator<Item = Duration> {
        self.sent.values().filter_map(|sent| {
            let hedge = (!sent.targets.available.is_subset(&sent.asked)).then(|| sent.sent_at + self.hedge_delay());
            sent.reads.iter().map(|read| read.deadline).chain(hedge).min()
        })
    }

    fn hedge_delay(&self) -> Duration {
        HEDGE_DELAY_MIN.max(self.round_trip * HEDGE_ROUND_TRIPS)
    }

    /// Ends overdue reads, and asks more replicas for slow checks.
    pub fn on_tick(&mut self, now: Duration) {
        for mut sent in std::mem::take(&mut self.sent).into_values() {
            for read in sent.reads.extract_if(.., |read| read.deadline <= now) {
                self.end(read, CheckOutcome::Unavailable);
            }
            self.advance(now, sent);
        }
    }

    /// Has the next check go to all replicas, to find the fastest anew.
    pub fn forget_fastest(&mut self) {
        self.fastest.clear();
    }

    /// What has become due since the last call.
    pub fn take_actions(&mut self) -> Vec<CheckAction<T>> {
        std::mem::take(&mut self.actions)
    }

    /// Ends the check if its outcome is known. Otherwise asks the replicas that are due, and keeps it.
    fn advance(&mut self, now: Duration, mut sent: SentCheck<T>) {
        let (quorums, age) = (&sent.targets.replica_set.quorums, now.saturating_sub(sent.sent_at));
        let has_vouched = |slot| sent.vouchers.contains(&slot);
        let is_available = |slot| sent.targets.available.contains(&slot);
        if quorums.is_met(has_vouched) {
            self.fastest.retain(|slot| !sent.asked.contains(slot));
            self.fastest.extend(&sent.vouchers);
            self.round_trip = (self.round_trip * 7 + age) / 8;
            return sent.reads.into_iter().for_each(|read| self.end(read, CheckOutcome::Confirmed));
        }
        if sent.reads.is_empty() || !quorums.is_met(|slot| has_vouched(slot) || is_available(slot)) {
            let may_answer_a_round = |slot| has_vouched(slot) || is_available(slot) || sent.skipped.contains(&slot);
            let is_refused = sent.is_refused && !quorums.is_met(may_answer_a_round);
            let outcome = if is_refused { CheckOutcome::Refused } else { CheckOutcome::Unavailable };
            return sent.reads.into_iter().for_each(|read| self.end(read, outcome.clone()));
        }

        // This node's own answer comes first. It costs no message, and may show that the check is in vain.
        let first = sent.targets.me.filter(|me| is_available(*me) && !has_vouched(*me));
        let is_fast = |slot| has_vouched(slot) || (is_available(slot) && self.fastest.contains(&slot));
        let asks_all = age >= self.hedge_delay() || !quorums.is_met(is_fast);
        for &slot in &sent.targets.available {
            if first.map_or(asks_all || is_fast(slot), |me| me == slot) && sent.asked.insert(slot) {
                self.actions.push(CheckAction::Ask(slot, Arc::clone(&sent.check)));
            }
        }
        self.sent.insert(sent.check.id, sent);
    }

    fn end(&mut self, read: WaitingRead<T>, outcome: CheckOutcome) {
        self.waiting_reads -= 1;
        self.waiting_keys -= read.positions.len();
        self.actions.push(CheckAction::End(read.client, outcome));
    }
}
