//! Rounds over several keys: what is asked for, how far each is, and what is known of its earlier tries.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::heavy::{HEAVY_BYTES, handling, journey};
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
    /// By their latest ballot.
    pub(super) running: BTreeMap<Ballot, BundleRound>,
    pub(super) waiting: VecDeque<Goal>,
    /// The keys of those that run.
    pub(super) busy: HashSet<Address>,
    pub(super) step_time: StepTime,
    /// For small worlds: no round widens beyond so many keys.
    #[cfg(test)]
    pub(super) width_max: Option<usize>,
}

#[cfg(test)]
impl std::hash::Hash for Transactions {
    /// All that decides what comes next, patience apart.
    fn hash<H: std::hash::Hasher>(&self, into: &mut H) {
        for (ballot, BundleRound { wanted, keys, phase, tries, refused, .. }) in &self.running {
            (ballot, &wanted.transaction, wanted.purpose, wanted.clears, keys, phase, tries, refused).hash(into);
        }
        self.waiting.len().hash(into);
        self.waiting.iter().for_each(|wanted| (&wanted.transaction, wanted.purpose).hash(into));
    }
}

impl Transactions {
    /// Whether the key is one of a transaction that runs here. Rounds of it alone would only collide with that.
    pub(in crate::replication::register) fn is_busy(&self, address: &Address) -> bool {
        self.busy.contains(address)
    }

    /// Notes what a chosen record tells of the tries on its key. A busy node writes more records than a lineage holds while a round
    /// backs off.
    pub(in crate::replication::register) fn on_chosen(&mut self, address: &Address, record: &Record) {
        if self.busy.is_empty() || !self.is_busy(address) {
            return;
        }
        let has_key = |round: &&mut BundleRound| round.wanted.shard == address.shard && round.wanted.has(&address.key);
        for one in self.running.values_mut().filter(has_key).flat_map(|round| &mut round.tries) {
            let chosen = Base::chosen(record);
            if one.descent(&chosen) == Descent::Descends {
                one.took_effect = Some(true);
            } else if one.is_passed_by(&chosen) {
                one.took_effect.get_or_insert(false);
            }
        }
    }

    /// How many keys a round may prepare that has met a bundle of so many. Only a cluster at protocol level 4 has large ones.
    pub(super) fn width_for(&self, wanted: &Goal, met_keys: usize) -> usize {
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

/// What a round is to achieve.
#[derive(Debug, Clone)]
pub(super) struct Goal {
    pub(super) shard: ShardId,
    pub(super) transaction: Transaction,
    pub(super) purpose: Purpose,
    pub(super) deadline: Duration,
    /// Of the transaction, in order.
    pub(super) keys: Arc<[Key]>,
    pub(super) is_large: bool,
    pub(super) on_loss: OnLoss,
    /// The round of a bundle that it is to clear away. A majority may know nothing of that one, so keys below it are written again.
    pub(super) clears: Option<Ballot>,
    /// While it waits: the place of the key that held it up last.
    pub(super) held_at: usize,
}

impl Goal {
    pub(super) fn new(shard: ShardId, transaction: Transaction, purpose: Purpose, deadline: Duration) -> Self {
        let (keys, is_large) = (transaction.keys().into_iter().cloned().collect(), transaction.is_large());
        Self { shard, transaction, purpose, deadline, keys, is_large, on_loss: OnLoss::Retry, clears: None, held_at: 0 }
    }

    pub(super) fn settling(shard: &ShardId, keys: Vec<Key>, must_hear: Option<usize>, deadline: Duration) -> Self {
        let deadline = deadline + handling(keys.len(), 0);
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
    /// Something lies on these keys.
    Settle {
        /// The replica on which it lies, if that is known: its vote has to be among those that are heard.
        must_hear: Option<usize>,
    },
}

/// One evaluation, sent out to be voted on.
#[derive(Debug, Clone, Hash)]
pub(super) struct BundleTry {
    /// Every ballot under which it was; the first is its name.
    pub(super) ballots: Vec<Ballot>,
    pub(super) transacted: Transacted,
    /// Whether it took effect, if a chosen record has told that before the lineages went too far.
    pub(super) took_effect: Option<bool>,
}

/// A round in flight.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct BundleRound {
    pub(super) wanted: Goal,
    pub(super) electors: Arc<Electors>,
    /// What is prepared: more than is wanted where a bundle lay there.
    pub(super) keys: Vec<Key>,
    pub(super) phase: BundlePhase,
    pub(super) tries: Vec<BundleTry>,
    /// How often it began anew.
    pub(super) retries: u32,
    /// The last time that was as it lost to another round, and not for want of answers.
    pub(super) has_lost: bool,
    pub(super) asked: Arc<BTreeSet<usize>>,
    /// Those of them that refused the present step.
    pub(super) refused: BTreeSet<usize>,
    /// There were too few in reach before anybody was asked for a vote.
    pub(super) lost: Option<Rejection>,
    pub(super) step_began: Duration,
    pub(super) step_deadline: Duration,
    pub(super) load: Payload,
}

/// What a round has to carry.
#[derive(Debug, Clone, Default)]
pub(super) struct Payload {
    /// Of its largest message so far.
    pub(super) bytes: usize,
    /// Steps that got no answer in time.
    pub(super) timeouts: u32,
    /// The ballot under which it has claimed its keys: see `claims.rs`.
    pub(super) claim: Option<Ballot>,
    /// The claim before, whose Prepare was outbid. It keeps other rounds away until the next one arrives.
    pub(super) outbid_claim: Option<Ballot>,
    /// It went on past its first deadline.
    pub(super) is_prolonged: bool,
}

impl Payload {
    pub(super) fn is_heavy(&self) -> bool {
        self.bytes >= HEAVY_BYTES
    }

    /// How much longer than usual a step may take.
    pub(super) fn patience(&self) -> Duration {
        journey(self.bytes) * (1 << self.timeouts.min(6))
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
    /// It is chosen, and to be noted.
    Learning(Voting),
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) struct Voting {
    pub(super) bundle: Bundle,
    /// Which try's client is answered when it is settled; none where it is another proposer's.
    pub(super) answers: Option<usize>,
    pub(super) yes: BTreeSet<usize>,
}

impl BundlePhase {
    /// Whether this replica did what was asked of it.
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
pub(super) enum BundleFate {
    TookEffect(usize),
    /// None of them did, or will.
    Passed,
    Unknown,
}

impl BundleTry {
    /// Whether it can never take effect, as this chosen record is above it and was not built on it.
    fn is_passed_by(&self, chosen: &Base) -> bool {
        self.ballots.iter().all(|ballot| *ballot < chosen.ballot) && self.descent(chosen) == Descent::Bypassed
    }

    /// What the record of one of its keys tells of it.
    fn descent(&self, base: &Base) -> Descent {
        let Some((upd, _)) = &base.record else {
            return if self.ballots.iter().any(|ballot| *ballot <= base.ballot) {
                Descent::Unknown
            } else {
                Descent::Bypassed
            };
        };
        if self.ballots.first() == Some(upd) {
            return Descent::Descends;
        }
        let before = self.ballots.iter().filter(|ballot| **ballot <= base.ballot);
        let told: Vec<_> = before.map(|ballot| base.lineage.descent(base.ballot, *ballot)).collect();
        let tells = |descent| told.contains(&descent).then_some(descent);
        tells(Descent::Descends).or(tells(Descent::Unknown)).unwrap_or(Descent::Bypassed)
    }
}

impl BundleRound {
    /// Whether its only job is to free keys of a heavy bundle.
    pub(super) fn frees_heavy(&self) -> bool {
        self.load.is_heavy() && matches!(self.wanted.purpose, Purpose::Settle { .. })
    }

    pub(super) fn may_claim(&self) -> bool {
        self.frees_heavy() || self.wanted.is_large
    }

    /// What each step costs at the least, in bytes.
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

    /// Its client and the answer, if it backs off and this bundle is one of its tries. Not for a round that has no home to go to: its
    /// node's next one would begin at once, and stop the node that has just done its work.
    pub(super) fn ended_by(&self, settled: &Bundle) -> Option<(OpId, Transacted)> {
        let Goal { purpose: Purpose::Client(id), on_loss: OnLoss::Return, .. } = self.wanted else { return None };
        if !matches!(self.phase, BundlePhase::BackingOff) {
            return None;
        }
        let own = self.tries.iter().find(|one| one.ballots.first() == Some(&settled.id))?;
        Some((id, own.transacted.clone()))
    }

    /// Looks at every key that a try had: all of them tell the same, unless too much has happened since.
    pub(super) fn fate(&self, bases: &BTreeMap<Key, Base>) -> BundleFate {
        let mut fate = BundleFate::Passed;
        for (index, one) in self.tries.iter().enumerate() {
            let told: Vec<_> = bases.values().map(|base| one.descent(base)).collect();
            if told.contains(&Descent::Descends) {
                return BundleFate::TookEffect(index);
            }
            match one.took_effect {
                _ if told.contains(&Descent::Bypassed) => {}
                Some(true) => return BundleFate::TookEffect(index),
                Some(false) => {}
                None => fate = BundleFate::Unknown,
            }
        }
        fate
    }

    /// Learns of earlier tries what cannot change any more, before others have written so much that no lineage tells. Forgets those
    /// that never took effect, and returns what one that did is to answer.
    pub(super) fn look_back(&mut self, bases: &BTreeMap<Key, Base>) -> Option<Transacted> {
        let chosen = || bases.values().filter(|base| base.proven);
        let took_effect = |one: &&BundleTry| chosen().any(|base| one.descent(base) == Descent::Descends);
        if chosen().count() == bases.len()
            && let Some(one) = self.tries.iter().find(took_effect)
        {
            return Some(one.transacted.clone());
        }
        self.tries.retain(|one| !chosen().any(|base| one.is_passed_by(base)));
        None
    }
}
