//! The state of a proposer's rounds over several keys: each round's transaction, its current phase, and what is known of its earlier tries.
//! `proposer.rs` beside this file drives the rounds.
//!
//! A *try* is one evaluation of the transaction, sent out for votes as a *bundle* of records. A try that got too few votes may still be
//! completed by another node, so a retry must find out what became of it, or the transaction could take effect twice. It looks at each
//! key's *base*, the highest record that a majority reports, and at that record's *lineage*, the ballots that it was built on. The base
//! either descends from the try, or has bypassed it, or its lineage is too short to tell (`Descent`).
//!
//! A *step* is one phase of a round: a request to the replicas, and their answers. An accepted bundle leaves a write *intent* on each of
//! its keys until it is settled. A round that finds one *widens*: it prepares that bundle's keys too, in order to settle it.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::heavy::{HEAVY_BYTES, processing_time, transfer_time};
use super::resolve::Promise;
use super::{BUNDLE_KEYS_MAX, Bundle, NARROW_KEYS_MAX, address};
use crate::cluster::placement::Electors;
use crate::replication::register::contention::{OnLoss, StepTime};
use crate::replication::register::message::Address;
use crate::replication::register::record::{Descent, Record, Vote};
use crate::replication::register::round::{Base, OpId};
use crate::store::Rejection;
use crate::store::transaction::{KEY_COST_BYTES, SMALL_KEYS_MAX, Transacted, Transaction};
use crate::types::{Ballot, Key, ShardId};

/// The rounds over several keys of one proposer.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(in crate::replication::register) struct Transactions {
    /// The rounds in flight, by their latest ballot.
    pub(super) running: BTreeMap<Ballot, BundleRound>,
    pub(super) waiting: VecDeque<PendingTransaction>,
    /// The keys of the running rounds.
    pub(super) busy: HashSet<Address>,
    /// A moving average of how long a majority takes to promise.
    pub(super) step_time: StepTime,
    /// For model checks, which have few keys: no round widens beyond this many.
    #[cfg(test)]
    pub(super) width_max: Option<usize>,
}

#[cfg(test)]
impl std::hash::Hash for Transactions {
    /// Hashes the state that decides future behaviour. Timeouts are left out.
    fn hash<H: std::hash::Hasher>(&self, into: &mut H) {
        for (ballot, BundleRound { wanted, keys, phase, tries, refused, .. }) in &self.running {
            (ballot, &wanted.transaction, wanted.purpose, wanted.clears, keys, phase, tries, refused).hash(into);
        }
        self.waiting.len().hash(into);
        self.waiting.iter().for_each(|wanted| (&wanted.transaction, wanted.purpose).hash(into));
    }
}

impl Transactions {
    /// Whether a running transaction of this node has the key. A single-key round would only collide with it.
    pub(in crate::replication::register) fn is_busy(&self, address: &Address) -> bool {
        self.busy.contains(address)
    }

    /// Notes what a chosen record shows about the tries on its key. This cannot wait: while a round backs off, a busy node writes
    /// more records than a lineage holds.
    pub(in crate::replication::register) fn on_chosen(&mut self, address: &Address, record: &Record) {
        if self.busy.is_empty() || !self.is_busy(address) {
            return;
        }
        let has_key = |round: &&mut BundleRound| round.wanted.shard == address.shard && round.wanted.has(&address.key);
        for one in self.running.values_mut().filter(has_key).flat_map(|round| &mut round.tries) {
            let chosen = Base::chosen(record);
            if one.descent(&chosen) == Descent::Descends {
                one.took_effect = Some(true);
            } else if one.is_superseded_by(&chosen) {
                one.took_effect.get_or_insert(false);
            }
        }
    }

    /// How many keys a round may prepare after it has found a bundle with `met_keys` keys. Nodes before protocol level 4 can read only
    /// `NARROW_KEYS_MAX`. A large transaction or bundle exists only from that level on, so it allows the higher limit.
    pub(super) fn width_for(&self, wanted: &PendingTransaction, met_keys: usize) -> usize {
        #[cfg(test)]
        if let Some(width) = self.width_max {
            return width;
        }
        if wanted.is_large || met_keys > SMALL_KEYS_MAX { BUNDLE_KEYS_MAX } else { NARROW_KEYS_MAX }
    }

    /// Whether an answer of this round is still of use.
    #[cfg(test)]
    pub(super) fn waits_for(&self, ballot: Ballot) -> bool {
        self.running.contains_key(&ballot)
    }

    pub(in crate::replication::register) fn is_idle(&self) -> bool {
        self.running.is_empty() && self.waiting.is_empty()
    }
}

/// A pending transaction: the work that a round is to do.
#[derive(Debug, Clone)]
pub(super) struct PendingTransaction {
    pub(super) shard: ShardId,
    pub(super) transaction: Transaction,
    pub(super) purpose: Purpose,
    pub(super) deadline: Duration,
    /// The keys of the transaction, sorted.
    pub(super) keys: Arc<[Key]>,
    /// It exceeds the limits of a small transaction, in keys or in bytes.
    pub(super) is_large: bool,
    /// Whether a round that loses to a rival retries, or returns to its caller, which can forward the work to a home.
    pub(super) on_loss: OnLoss,
    /// The ballot of a bundle that this round is to clear away. The majority that answers may not know that bundle, so keys with a
    /// lower ballot are written again.
    pub(super) clears: Option<Ballot>,
    /// While it waits: the index of the key that blocked it last.
    pub(super) held_at: usize,
}

impl PendingTransaction {
    pub(super) fn new(shard: ShardId, transaction: Transaction, purpose: Purpose, deadline: Duration) -> Self {
        let (keys, is_large) = (transaction.keys().into_iter().cloned().collect(), transaction.is_large());
        Self { shard, transaction, purpose, deadline, keys, is_large, on_loss: OnLoss::Retry, clears: None, held_at: 0 }
    }

    /// The work of settling the bundles with intents on these keys. It takes the form of a read without a client.
    pub(super) fn settling(shard: &ShardId, keys: Vec<Key>, must_hear: Option<usize>, deadline: Duration) -> Self {
        let deadline = deadline + processing_time(keys.len(), 0);
        Self::new(shard.clone(), Transaction::read(keys), Purpose::Settle { must_hear }, deadline)
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = Address> {
        self.keys.iter().map(|key| address(&self.shard, key))
    }

    pub(super) fn has(&self, key: &Key) -> bool {
        self.keys.binary_search(key).is_ok()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Purpose {
    Client(OpId),
    /// Settles the bundles that have intents on the keys.
    Settle {
        /// The replica that has the intent, if known. The quorum has to include its answer.
        must_hear: Option<usize>,
    },
}

/// One evaluation of a transaction that was sent out for votes.
#[derive(Debug, Clone, Hash)]
pub(super) struct BundleAttempt {
    /// Every ballot under which it was sent. The first is the id of its bundle.
    pub(super) ballots: Vec<Ballot>,
    /// The result of the evaluation, which answers the client if this try takes effect.
    pub(super) transacted: Transacted,
    /// Whether it took effect, if a chosen record showed that while its lineage still reached back far enough.
    pub(super) took_effect: Option<bool>,
}

/// A round in flight.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct BundleRound {
    pub(super) wanted: PendingTransaction,
    pub(super) electors: Arc<Electors>,
    /// The keys to prepare: those of the transaction, plus those of bundles that were found on them.
    pub(super) keys: Vec<Key>,
    pub(super) phase: BundlePhase,
    pub(super) tries: Vec<BundleAttempt>,
    /// How often the round has started over.
    pub(super) retries: u32,
    /// The last retry was caused by a loss to another round, not by missing answers.
    pub(super) has_lost: bool,
    /// The replicas that can still answer: those that have been reachable ever since the last request was sent.
    pub(super) asked: Arc<BTreeSet<usize>>,
    /// The replicas that refused the current step.
    pub(super) refused: BTreeSet<usize>,
    /// Set if too few replicas were reachable before the round had asked for any vote.
    pub(super) lost: Option<Rejection>,
    pub(super) step_began: Duration,
    pub(super) step_deadline: Duration,
    pub(super) load: Payload,
}

/// The size of a round's messages, and the timeouts and claims that depend on it.
#[derive(Debug, Clone, Default)]
pub(super) struct Payload {
    /// The size of the round's largest message so far.
    pub(super) bytes: usize,
    /// Steps that got no answer in time.
    pub(super) timeouts: u32,
    /// The ballot under which the round has *claimed* its keys, so that acceptors refuse other rounds on them: see `claims.rs`.
    pub(super) claim: Option<Ballot>,
    /// The previous claim, whose Prepare was outbid. It keeps other rounds away until the next Prepare arrives.
    pub(super) outbid_claim: Option<Ballot>,
    /// The round has continued past its first deadline.
    pub(super) is_prolonged: bool,
}

impl Payload {
    /// Whether the messages are so large that a step's timeout has to grow with their size.
    pub(super) fn is_heavy(&self) -> bool {
        self.bytes >= HEAVY_BYTES
    }

    /// How much longer than usual a step may take: the transfer time of its bytes, doubled for each timeout so far, up to 64 times.
    pub(super) fn extra_timeout(&self) -> Duration {
        transfer_time(self.bytes) * (1 << self.timeouts.min(6))
    }
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) enum BundlePhase {
    BackingOff,
    /// Asks what the keys hold.
    Reading(BTreeMap<usize, Vec<Vote>>),
    /// Asks for promises.
    Preparing(BTreeMap<usize, Promise>),
    /// Asks for votes.
    Accepting(Voting),
    /// The bundle is chosen. Asks the replicas to note that.
    Learning(Voting),
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) struct Voting {
    pub(super) bundle: Bundle,
    /// The index of the try whose result answers the client once the bundle is settled. `None` for another proposer's bundle.
    pub(super) answers: Option<usize>,
    pub(super) yes: BTreeSet<usize>,
}

impl BundlePhase {
    /// Whether this replica has agreed to the current step.
    pub(super) fn has(&self, voter: usize) -> bool {
        match self {
            Self::BackingOff => false,
            Self::Reading(held) => held.contains_key(&voter),
            Self::Preparing(promises) => promises.contains_key(&voter),
            Self::Accepting(voting) | Self::Learning(voting) => voting.yes.contains(&voter),
        }
    }
}

/// What became of a transaction's earlier tries.
pub(super) enum BundleOutcome {
    TookEffect(usize),
    /// None of the tries took effect, and none ever will.
    Passed,
    Unknown,
}

impl BundleAttempt {
    /// Whether the try can never take effect, because this chosen record is above it and was not built on it.
    fn is_superseded_by(&self, chosen: &Base) -> bool {
        self.ballots.iter().all(|ballot| *ballot < chosen.ballot) && self.descent(chosen) == Descent::Bypassed
    }

    /// Whether the record of one of the try's keys was built on the try.
    fn descent(&self, base: &Base) -> Descent {
        let Some((upd, _)) = &base.record else {
            // The key is absent as of a GC floor. A try below that floor may have been deleted and collected since.
            return if self.ballots.iter().any(|ballot| *ballot <= base.ballot) {
                Descent::Unknown
            } else {
                Descent::Bypassed
            };
        };
        // The record's version is the try's id, so the try itself wrote this value.
        if self.ballots.first() == Some(upd) {
            return Descent::Descends;
        }
        // Otherwise look in the lineage for each ballot of the try. One match proves descent; "bypassed" needs that verdict for all.
        let before = self.ballots.iter().filter(|ballot| **ballot <= base.ballot);
        let descents: Vec<_> = before.map(|ballot| base.lineage.descent(base.ballot, *ballot)).collect();
        let if_any = |descent| descents.contains(&descent).then_some(descent);
        if_any(Descent::Descends).or(if_any(Descent::Unknown)).unwrap_or(Descent::Bypassed)
    }
}

impl BundleRound {
    /// Whether the round's only job is to settle a heavy bundle.
    pub(super) fn frees_heavy(&self) -> bool {
        self.load.is_heavy() && matches!(self.wanted.purpose, Purpose::Settle { .. })
    }

    pub(super) fn may_claim(&self) -> bool {
        self.frees_heavy() || self.wanted.is_large
    }

    /// The minimum cost of each step, in bytes.
    pub(super) fn key_cost(&self) -> usize {
        self.keys.len() * KEY_COST_BYTES
    }

    pub(super) fn shares_a_key_with(&self, other: &Self) -> bool {
        self.wanted.shard == other.wanted.shard && self.keys.iter().any(|key| other.keys.binary_search(key).is_ok())
    }

    /// Whether the replicas that were asked, and have not refused, are still enough for the present step.
    pub(super) fn may_succeed(&self) -> bool {
        let may_agree = |voter| self.asked.contains(&voter) && !self.refused.contains(&voter);
        self.electors.quorums.is_met(may_agree)
    }

    /// The round's client and its answer, if `settled` is one of its tries, which another node has completed while this round backs off.
    ///
    /// Only for `OnLoss::Return`, whose caller can forward further work to a home. Otherwise an early answer would start this node's next
    /// round at once, and that would outbid the other node.
    pub(super) fn ended_by(&self, settled: &Bundle) -> Option<(OpId, Transacted)> {
        let PendingTransaction { purpose: Purpose::Client(id), on_loss: OnLoss::Return, .. } = self.wanted else {
            return None;
        };
        if !matches!(self.phase, BundlePhase::BackingOff) {
            return None;
        }
        let own = self.tries.iter().find(|one| one.ballots.first() == Some(&settled.id))?;
        Some((id, own.transacted.clone()))
    }

    /// Finds out what became of the tries. A try takes effect on all of its keys or on none, so one key would be enough. All are checked,
    /// because some lineages may no longer reach back far enough.
    pub(super) fn fate(&self, bases: &BTreeMap<Key, Base>) -> BundleOutcome {
        let mut fate = BundleOutcome::Passed;
        for (index, one) in self.tries.iter().enumerate() {
            let descents: Vec<_> = bases.values().map(|base| one.descent(base)).collect();
            if descents.contains(&Descent::Descends) {
                return BundleOutcome::TookEffect(index);
            }
            // No base descends from the try. One that bypasses it proves that it failed; otherwise use what was noted earlier, if anything.
            match one.took_effect {
                _ if descents.contains(&Descent::Bypassed) => {}
                Some(true) => return BundleOutcome::TookEffect(index),
                Some(false) => {}
                None => fate = BundleOutcome::Unknown,
            }
        }
        fate
    }

    /// Draws the final conclusions about earlier tries now, before further writes push them out of the lineages. Drops the tries
    /// that can never take effect. If one took effect, returns its answer.
    pub(super) fn resolve_earlier_tries(&mut self, bases: &BTreeMap<Key, Base>) -> Option<Transacted> {
        // A `proven` base is known to be chosen, and not merely accepted.
        let chosen = || bases.values().filter(|base| base.proven);
        let took_effect = |one: &&BundleAttempt| chosen().any(|base| one.descent(base) == Descent::Descends);
        if chosen().count() == bases.len()
            && let Some(one) = self.tries.iter().find(took_effect)
        {
            return Some(one.transacted.clone());
        }
        self.tries.retain(|one| !chosen().any(|base| one.is_superseded_by(base)));
        None
    }
}
