//! The state of a proposer's rounds over several keys. `proposer.rs` beside this file drives the rounds.
//!
//! - A round's *job* is a client's transaction, or else the settling of a transaction that was left unfinished.
//! - A *bundle* is the records of one transaction. Until it is settled, it has a *write intent* on each of its keys.
//! - A *step* is one request to the replicas, and the wait for their answers. A round's *phase* is its current step, or a back-off.
//! - A *try* is one evaluation of the transaction, sent out for votes as a bundle (`tries.rs`).
//! - A *transaction* is *large* if it has over 128 keys or 4 MiB. This is known from the start.
//! - A *round* is *heavy* once one of its messages has 1 MiB or more, which may be due to another transaction's bundle that it has found.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::heavy::{HEAVY_BYTES, processing_time_of_keys};
use super::resolve::Promise;
use super::tries::BundleTry;
use super::{BUNDLE_KEYS_MAX, Bundle, LEGACY_ROUND_KEYS_MAX, address};
use crate::cluster::placement::ReplicaSet;
use crate::replication::register::base::Base;
use crate::replication::register::contention::{OnConflict, StepTime};
use crate::replication::register::message::{Address, Refusal};
use crate::replication::register::record::{Record, Vote};
use crate::replication::register::updates::OpId;
use crate::store::Rejection;
use crate::store::transaction::{BASELINE_KEYS_MAX, KEY_COST_BYTES, SMALL_KEYS_MAX, Transaction, TransactionOutcome};
use crate::store::update::Row;
use crate::types::{Ballot, Key, KeyMap, ShardId};

/// The rounds over several keys of one proposer.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(in crate::replication::register) struct Transactions {
    /// The rounds in flight, by their latest ballot.
    pub(super) running: BTreeMap<Ballot, Box<BundleRound>>,
    /// The jobs whose keys another job of this node is using, oldest first.
    pub(super) waiting: VecDeque<RoundJob>,
    /// The keys of the running rounds, each with the number of rounds that have it. Only a pipeline makes that more than one.
    pub(super) busy: KeyMap<Address, usize>,
    /// A waiting job has free keys, and lets a single-key round begin first (`pipeline.rs`).
    pub(super) yields_to_updates: bool,
    /// For the driver to load (`withheld.rs`).
    pub(super) wanted_values: Vec<WantedValues>,
    /// A moving average of how long a majority takes to promise.
    pub(super) step_time: StepTime,
    /// Overrides `keys_max_for`, so that model checks reach that limit with few keys.
    #[cfg(test)]
    pub(super) keys_max_override: Option<usize>,
}

#[cfg(test)]
impl std::hash::Hash for Transactions {
    /// Hashes the state that decides future behaviour. Timeouts are left out.
    fn hash<H: std::hash::Hasher>(&self, into: &mut H) {
        for (ballot, round) in &self.running {
            let BundleRound { job, keys, phase, tries, refused, conditional, accepted_by, predecessors, .. } = &**round;
            (ballot, &job.transaction, job.purpose, job.clears_bundle, keys, phase, tries, refused).hash(into);
            (conditional, accepted_by, predecessors).hash(into);
        }
        (self.waiting.len(), self.yields_to_updates).hash(into);
        self.waiting.iter().for_each(|job| (&job.transaction, job.purpose, job.may_be_successor).hash(into));
    }
}

impl Transactions {
    /// Whether a running job of this node has the key. A single-key round would only collide with it.
    pub(in crate::replication::register) fn is_busy(&self, address: &Address) -> bool {
        self.busy.contains_key(address)
    }

    /// Notes what a chosen record shows about the tries on its key. This cannot wait: while a round backs off, a busy node writes
    /// more records than a lineage holds.
    pub(in crate::replication::register) fn on_chosen(&mut self, address: &Address, record: &Record) {
        if self.busy.is_empty() || !self.is_busy(address) {
            return;
        }
        let has_key = |round: &&mut BundleRound| round.job.shard == address.shard && round.job.has_key(&address.key);
        for attempt in self.running.values_mut().map(Box::as_mut).filter(has_key).flat_map(|round| &mut round.tries) {
            attempt.on_chosen(&Base::chosen(record));
        }
    }

    /// How many keys a round may prepare after it has found another bundle with `found_keys` keys.
    pub(super) fn keys_max_for(&self, job: &RoundJob, found_keys: usize) -> usize {
        #[cfg(test)]
        if let Some(keys_max) = self.keys_max_override {
            return keys_max;
        }
        // Each size exists only from its protocol level on. Seeing one proves that no node is left that needs a lower limit.
        match job.keys.len().max(found_keys) {
            keys if keys > BASELINE_KEYS_MAX => BUNDLE_KEYS_MAX,
            keys if keys > SMALL_KEYS_MAX || job.is_large => 2 * BASELINE_KEYS_MAX,
            _ => LEGACY_ROUND_KEYS_MAX,
        }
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

/// The work that a round is to do.
#[derive(Debug, Clone)]
pub(super) struct RoundJob {
    pub(super) shard: ShardId,
    pub(super) transaction: Transaction,
    pub(super) purpose: Purpose,
    pub(super) deadline: Duration,
    /// The keys of the transaction, sorted.
    pub(super) keys: Arc<[Key]>,
    /// The transaction has over 128 keys or 4 MiB.
    pub(super) is_large: bool,
    /// Whether a round that a rival outbids retries, or returns to its caller, which can forward the work to a home.
    pub(super) on_conflict: OnConflict,
    /// Set if the job's purpose is to remove the write intents of the bundle with this ballot.
    ///
    /// Completing that bundle would remove them, but the majority that answers this round may not report it. So unless every key already
    /// has a record at or above this ballot, the round writes the keys again. A newer record removes an intent on any replica.
    pub(super) clears_bundle: Option<Ballot>,
    /// Whether it may begin before the rounds on its keys are settled (`pipeline.rs`).
    pub(super) may_be_successor: bool,
    /// While the job waits: the index in `keys` of the key that blocked it last.
    pub(super) blocked_at: usize,
}

impl RoundJob {
    pub(super) fn new(shard: ShardId, transaction: Transaction, purpose: Purpose, deadline: Duration) -> Self {
        let (keys, is_large) = (transaction.keys().into_iter().cloned().collect(), transaction.is_large());
        Self {
            shard,
            transaction,
            purpose,
            deadline,
            keys,
            is_large,
            on_conflict: OnConflict::Retry,
            clears_bundle: None,
            may_be_successor: false,
            blocked_at: 0,
        }
    }

    /// The work of settling the bundles with intents on these keys. It takes the form of a read without a client.
    pub(super) fn settling(
        shard: &ShardId,
        keys: Vec<Key>,
        required_replica: Option<usize>,
        deadline: Duration,
    ) -> Self {
        let deadline = deadline + processing_time_of_keys(keys.len());
        Self::new(shard.clone(), Transaction::read(keys), Purpose::Settle { required_replica }, deadline)
    }

    pub(super) fn has_client(&self) -> bool {
        matches!(self.purpose, Purpose::Client(_))
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = Address> {
        self.keys.iter().map(|key| address(&self.shard, key))
    }

    pub(super) fn has_key(&self, key: &Key) -> bool {
        self.keys.binary_search(key).is_ok()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Purpose {
    /// Runs this client's transaction.
    Client(OpId),
    /// Settles the bundles that have intents on the keys.
    Settle {
        /// The replica that has the intent, if known. The quorum has to include its answer.
        required_replica: Option<usize>,
    },
}

/// A round in flight.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct BundleRound {
    pub(super) job: RoundJob,
    /// The shard's replicas, and which sets of them are a quorum.
    pub(super) replica_set: Arc<ReplicaSet>,
    /// The keys to prepare: those of the transaction, plus those of bundles that were found on them.
    pub(super) keys: Vec<Key>,
    pub(super) phase: BundlePhase,
    pub(super) conditional: Conditional,
    /// The ballots of this node's chosen bundles that had some of its keys when it began (`pipeline.rs`).
    pub(super) predecessors: Vec<Ballot>,
    /// While the round learns: the replicas that have accepted its bundle.
    pub(super) accepted_by: BTreeSet<usize>,
    pub(super) tries: Vec<BundleTry>,
    pub(super) value_load: ValueLoad,
    /// The withheld values that were loaded. A retry needs only those that have changed.
    pub(super) loaded: BTreeMap<Key, Row>,
    /// How often the round has started over.
    pub(super) retries: u32,
    /// The last step failed because of a rival round, and not for missing answers or another refusal.
    pub(super) was_outbid: bool,
    /// The last step that failed was refused, and did not time out.
    pub(super) was_refused: bool,
    /// The members that have been reachable ever since the last request was sent. Of the replicas, only those can still answer.
    pub(super) can_answer: Arc<BTreeSet<usize>>,
    /// The replicas that refused the current step.
    pub(super) refused: BTreeSet<usize>,
    /// The last of those refusals that a rival has caused, with the ballot to exceed, if it has shortened the step.
    pub(super) rival_refusal: Option<(Refusal, Ballot)>,
    /// Set if too few replicas were reachable before the round had asked for any vote.
    pub(super) quorum_error: Option<Rejection>,
    pub(super) step_began: Duration,
    pub(super) step_deadline: Duration,
    /// How many steps got too few answers in time.
    pub(super) timeouts: u32,
    /// The estimated size of the round's largest message so far, sent or received. Many keys count as bytes too (`keys_as_bytes`).
    pub(super) message_bytes: usize,
    /// The ballot under which the round has *claimed* its keys, so that acceptors refuse other rounds on them: see `claims.rs`.
    pub(super) claim: Option<Ballot>,
    /// The previous claim, whose Prepare was outbid. It keeps other rounds away until the next Prepare arrives.
    pub(super) previous_claim: Option<Ballot>,
    /// The round has already had its deadline extended, which happens at most once.
    pub(super) is_prolonged: bool,
    /// It has to complete a bundle that rivals keep taking from each other.
    pub(super) has_contested_bundle: bool,
    /// A withheld value was overwritten before it was loaded.
    pub(super) has_missed_a_value: bool,
}

/// The current step of a round. Answers are kept by the replica's slot.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) enum BundlePhase {
    /// Waits before the next Prepare.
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

/// How far a round is with a conditional Accept (`conditional.rs`). Only its first ballot can have one.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) enum Conditional {
    /// No Prepare has left yet.
    Untried,
    AwaitsOwnPromise,
    /// None has accepted it yet. These replicas have only promised, this node's own included.
    Sent(BTreeMap<usize, Promise>),
    /// Another replica has accepted it.
    Confirmed,
    /// It is chosen, and this node's replica has noted that, so the next bundle may build on it (`pipeline.rs`).
    AllowsSuccessors,
    No,
}

/// How far the current step is with the values that replicas have withheld (`withheld.rs`). It asks for them once at most.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueLoad {
    NotAsked,
    Pending,
    Done,
}

/// A round waits for values that the replicas have withheld.
#[derive(Debug, Clone)]
pub struct WantedValues {
    /// Identifies the round.
    pub ballot: Ballot,
    /// The shard of the keys.
    pub shard: ShardId,
    /// The version that is wanted of each key.
    pub versions: BTreeMap<Key, Ballot>,
    /// Some of the keys are only those of an unfinished transaction that the round has found.
    pub has_others_keys: bool,
    /// The slots of the replicas that have answered.
    pub replicas: Vec<usize>,
    /// If the round only reads: the versions that all its keys had at one moment, in their order. `None` stands for no value.
    pub snapshot: Option<Vec<Option<Ballot>>>,
}

/// A bundle in its Accept or Learn step.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) struct Voting {
    pub(super) bundle: Bundle,
    /// The index of the round's try that this bundle is. `None` for another proposer's bundle.
    pub(super) own_try: Option<usize>,
    /// The replicas that have agreed to the step.
    pub(super) agreed: BTreeSet<usize>,
}

impl BundlePhase {
    /// Whether this replica has agreed to the current step.
    pub(super) fn has_agreed(&self, voter: usize) -> bool {
        match self {
            Self::BackingOff => false,
            Self::Reading(replies) => replies.contains_key(&voter),
            Self::Preparing(promises) => promises.contains_key(&voter),
            Self::Accepting(voting) | Self::Learning(voting) => voting.agreed.contains(&voter),
        }
    }
}

impl BundleRound {
    /// A round that has not sent anything yet.
    pub(super) fn new(job: RoundJob, electors: Arc<ReplicaSet>) -> Self {
        Self {
            keys: job.keys.to_vec(),
            job,
            replica_set: electors,
            phase: BundlePhase::BackingOff,
            conditional: Conditional::Untried,
            predecessors: Vec::new(),
            accepted_by: BTreeSet::new(),
            tries: Vec::new(),
            value_load: ValueLoad::NotAsked,
            loaded: BTreeMap::new(),
            retries: 0,
            was_outbid: false,
            was_refused: false,
            can_answer: Arc::default(),
            refused: BTreeSet::new(),
            rival_refusal: None,
            quorum_error: None,
            step_began: Duration::ZERO,
            step_deadline: Duration::ZERO,
            timeouts: 0,
            message_bytes: 0,
            claim: None,
            previous_claim: None,
            is_prolonged: false,
            has_contested_bundle: false,
            has_missed_a_value: false,
        }
    }

    pub(super) fn is_backing_off(&self) -> bool {
        matches!(self.phase, BundlePhase::BackingOff)
    }

    /// The replica whose intent this round settles, if any. Its promise is needed in addition to a majority.
    pub(super) fn required_replica(&self) -> Option<usize> {
        match self.job.purpose {
            Purpose::Settle { required_replica } => {
                required_replica.filter(|voter| self.replica_set.replicas.contains(voter))
            }
            Purpose::Client(_) => None,
        }
    }

    /// Whether the round's messages are so large, 1 MiB or more, that a step's timeout has to grow with their size.
    pub(super) fn is_heavy(&self) -> bool {
        self.message_bytes >= HEAVY_BYTES
    }

    /// Whether the round's only job is to settle a heavy bundle.
    pub(super) fn settles_heavy_bundle(&self) -> bool {
        self.is_heavy() && matches!(self.job.purpose, Purpose::Settle { .. })
    }

    /// Whether the round claims its keys, to keep rivals from outbidding it.
    pub(super) fn may_claim(&self) -> bool {
        self.settles_heavy_bundle() || self.has_contested_bundle || self.has_missed_a_value || self.job.is_large
    }

    /// Forgets the reasons for a claim that another proposer's bundle has given.
    pub(super) fn stop_claiming_to_settle(&mut self) {
        (self.message_bytes, self.has_contested_bundle) = (0, false);
    }

    /// What handling the round's keys costs in each step, counted as bytes. No message of the round counts as less.
    pub(super) fn keys_as_bytes(&self) -> usize {
        self.keys.len() * KEY_COST_BYTES
    }

    pub(super) fn shares_a_key_with(&self, other: &Self) -> bool {
        self.job.shard == other.job.shard && self.keys.iter().any(|key| other.keys.binary_search(key).is_ok())
    }

    /// Whether the replicas that were asked, and have not refused, are still enough for the present step.
    pub(super) fn may_succeed(&self) -> bool {
        let may_agree = |voter| self.can_answer.contains(&voter) && !self.refused.contains(&voter);
        self.replica_set.quorums.is_met(may_agree)
    }

    /// Lets a round that is backing off end early, if another node has completed one of its tries as the bundle `settled`. Returns the
    /// round's client and its answer.
    ///
    /// This applies only to `OnConflict::ReturnToCaller`, whose caller can forward further work to a home. For other jobs an early answer
    /// would start this node's next round at once, and that would outbid the other node.
    pub(super) fn answer_if_own_try(&self, settled: &Bundle) -> Option<(OpId, TransactionOutcome)> {
        let Purpose::Client(id) = self.job.purpose else { return None };
        if self.job.on_conflict != OnConflict::ReturnToCaller || !self.is_backing_off() {
            return None;
        }
        let own_try = self.tries.iter().find(|attempt| attempt.is_bundle(settled))?;
        Some((id, own_try.outcome.clone()))
    }
}
