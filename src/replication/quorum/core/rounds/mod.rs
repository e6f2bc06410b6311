//! `Rounds` holds this node's roles in Paxos (proposer, acceptor and learner), and their effects that wait for the journal. It uses
//! [`Files`], but knows nothing of peers or clients: it returns the messages that it wants sent.
//!
//! - A *sealed* effect, such as an answer, is held back until the journal entries that it depends on are durable.
//! - A record is *visible* once the store has it, so that local reads return it.
//! - A copy of a shard is *inconsistent* while it may hold only part of a transaction.

mod gaps;
mod learner;
mod open;
mod proposals;
mod votes;

use std::collections::BTreeMap;
use std::sync::Arc;

use metrics::{Counter, Gauge};
use tokio::sync::oneshot;

use self::gaps::InconsistentCopies;
use self::open::Waiters;
use super::effect::Effect;
use super::files::Files;
use crate::clock::Now;
use crate::cluster::placement::ReplicaSet;
use crate::replication::register::{Acceptor, Address, Claims, Durable, Entry, OpId, Proposer, Sealed, SealedQueue};
use crate::telemetry;
use crate::types::{Ballot, KeyMap, ShardId};

/// The limit on undecided votes: records that this node has accepted and does not know to be chosen. At the limit it is overloaded.
/// Those of one largest transaction come on top.
const UNDECIDED_VOTES_MAX: usize = 49_152;

pub(super) struct Rounds {
    acceptor: Acceptor,
    proposer: Proposer,
    sealed: SealedQueue<Effect>,
    /// The keys that multi-key rounds have reserved on this acceptor, so that competing rounds back off.
    claims: Claims,
    /// The peers, by slot, that have asked for a record that is chosen but not on this disk yet. Each has the lowest ballot that it
    /// needs.
    pulls: KeyMap<Address, BTreeMap<usize, Ballot>>,
    inconsistent: InconsistentCopies,
    /// The votes that were undecided when the joint epoch (a change of voters) was installed, and still are.
    pre_joint_votes: BTreeMap<Address, Ballot>,
    /// Callers that wait until certain undecided votes are decided (`open.rs`).
    waiters: Waiters,
    /// See [`Rounds::delay_next_read_answer`].
    must_delay_read_answer: bool,
    /// A batch of the journal has become durable since the last slow tick.
    has_synced: bool,
    metrics: RoundMetrics,
}

struct RoundMetrics {
    prepared: Counter,
    /// Rounds that skipped the Prepare, because this node wrote the key last (rule 5 of docs/protocol.md).
    direct: Counter,
    refused: Counter,
    clock_refused: Counter,
    pending: Gauge,
    inconsistent_shards: Gauge,
}

impl Rounds {
    pub(crate) fn new(acceptor: Acceptor, proposer: Proposer) -> Self {
        Self {
            acceptor,
            proposer,
            sealed: SealedQueue::default(),
            claims: Claims::default(),
            pulls: KeyMap::default(),
            inconsistent: InconsistentCopies::default(),
            pre_joint_votes: BTreeMap::new(),
            waiters: Waiters::default(),
            must_delay_read_answer: false,
            has_synced: false,
            metrics: RoundMetrics {
                prepared: metrics::counter!(telemetry::ROUNDS, "kind" => "prepared"),
                direct: metrics::counter!(telemetry::ROUNDS, "kind" => "direct"),
                refused: metrics::counter!(telemetry::ROUNDS_REFUSED),
                clock_refused: metrics::counter!(telemetry::CLOCK_REFUSED),
                pending: metrics::gauge!(telemetry::PENDING_FRAMES),
                inconsistent_shards: metrics::gauge!(telemetry::TORN_SHARDS),
            },
        }
    }

    pub(crate) fn acceptor(&self) -> &Acceptor {
        &self.acceptor
    }

    pub(crate) fn proposer(&self) -> &Proposer {
        &self.proposer
    }

    pub(crate) fn take_returned(&mut self, id: OpId) -> bool {
        self.proposer.take_returned(id)
    }

    /// The slots of the shard's replicas, and which of them form a quorum.
    pub(crate) fn replica_set(&self, shard: &ShardId) -> Arc<ReplicaSet> {
        self.proposer.electors(shard)
    }

    pub(crate) fn is_replica(&self, slot: Option<usize>, shard: &ShardId) -> bool {
        slot.is_some_and(|slot| self.replica_set(shard).replicas.contains(&slot))
    }

    /// Whether the journal and the store can take more chosen records now. Disk space for a given record is a separate check,
    /// [`Files::has_space_for`].
    pub(crate) fn can_store_records(&self, files: &Files) -> bool {
        !files.is_journal_dead() && files.deletions_refused_error().is_none() && !self.is_overloaded(files)
    }

    pub(crate) fn is_overloaded(&self, files: &Files) -> bool {
        self.has_too_many_votes(files) || self.has_disk_backlog(files)
    }

    /// Whether too many votes are undecided. Only rounds reduce their number, so such a node still takes part in rounds
    /// that complete one.
    fn has_too_many_votes(&self, files: &Files) -> bool {
        self.acceptor.pending_count() >= UNDECIDED_VOTES_MAX + files.memory_bounds().transaction_keys()
            || self.acceptor.pending_bytes() >= files.memory_bounds().undecided
    }

    fn has_disk_backlog(&self, files: &Files) -> bool {
        // Repeated writes of the same few keys grow only the pending journal entries, not the store's backlog.
        self.acceptor.entries_bytes() >= files.memory_bounds().journal || files.has_apply_backlog()
    }

    /// Returns the effect if the journal entries that it depends on are durable. Otherwise holds it until they are.
    #[must_use]
    pub(crate) fn release_or_hold(&mut self, sealed: Sealed<Effect>) -> Option<Effect> {
        self.sealed.push(sealed)
    }

    /// Seals an effect until the durable ceiling covers a ballot that was issued here. No replica may hear of the ballot
    /// before that.
    pub(crate) fn seal_until_ceiling_covers(&mut self, now: Now, ballot: Ballot, effect: Effect) -> Sealed<Effect> {
        self.acceptor.seal(ballot, now, effect)
    }

    /// Raises the ceiling if it will soon be reached, without anything waiting for that.
    pub(crate) fn extend_ceiling(&mut self, now: Now) {
        self.acceptor.extend_ceiling(now);
    }

    /// A peer is about to send a Prepare of this ballot.
    pub(crate) fn expect_prepare(&mut self, now: Now, ballot: Ballot, files: &Files) {
        if self.can_store_records(files) {
            self.acceptor.expect_prepare(ballot, now);
        }
    }

    /// Seals an effect until all that is on its way to the journal now is durable, and so visible.
    pub(crate) fn seal_after_pending(&mut self, effect: Effect) -> Sealed<Effect> {
        self.acceptor.seal_until_all_durable(effect)
    }

    /// Called when a round has found a chosen record that is not visible here yet. If a read-only transaction ran that round, its answer
    /// comes next. That answer has to wait for the record, or its client's next local read could return something older.
    pub(crate) fn delay_next_read_answer(&mut self) {
        self.must_delay_read_answer = true;
    }

    /// Returns the answer to a read-only transaction if the rows that it read are visible here. Otherwise holds it until they are.
    #[must_use]
    pub(crate) fn release_or_hold_read_answer(&mut self, answer: Effect) -> Option<Effect> {
        if !std::mem::take(&mut self.must_delay_read_answer) {
            return Some(answer);
        }
        let sealed = self.seal_after_pending(answer);
        self.release_or_hold(sealed)
    }

    /// Signals `done` once all that is on its way to the journal now is durable.
    pub(crate) fn notify_when_durable(&mut self, done: oneshot::Sender<()>) {
        let sealed = self.seal_after_pending(Effect::Notify(done));
        if let Some(Effect::Notify(done)) = self.release_or_hold(sealed) {
            // A caller that has gone needs no answer.
            let _ = done.send(());
        }
    }

    /// Submits the pending entries to the journal. `outbox` is called if a new segment has to repeat the local writes. `now` is
    /// `None` while the clock is not trusted.
    pub(crate) fn submit_to_journal(
        &mut self,
        now: Option<Now>,
        outbox: impl FnOnce() -> Vec<Entry>,
        files: &mut Files,
    ) {
        files.append(now, &mut self.acceptor, || self.inconsistent.entries().chain(outbox()).collect());
    }

    /// Returns the effects that waited for this much of the journal.
    pub(crate) fn on_durable(&mut self, durable: Durable) -> impl Iterator<Item = Effect> + use<> {
        self.has_synced = true;
        self.acceptor.on_durable(durable);
        self.sealed.release(durable)
    }

    /// Sets the *horizon*: the highest ballot that a majority's disks have reached (`protocol/cluster/horizon.rs`). Ballots are timestamps,
    /// and one that is too far ahead of both the clock and the horizon is refused.
    pub(crate) fn set_horizon(&mut self, horizon: Ballot) {
        self.acceptor.set_horizon(horizon);
        self.proposer.set_horizon(horizon);
    }

    /// While the clock is not trusted, the ceiling follows the ballots in use and not the clock (rule 11 of docs/protocol.md).
    pub(crate) fn set_time_in_doubt(&mut self, is_in_doubt: bool) {
        self.acceptor.set_time_in_doubt(is_in_doubt);
    }

    pub(crate) fn on_slow_tick(&mut self, now: Now) {
        // Entries that no effect waits for go with the journal's next batch. They get a sync of their own once the batches have ceased.
        if !std::mem::take(&mut self.has_synced) {
            self.acceptor.request_flush();
        }
        self.acceptor.on_slow_tick(now);
    }

    pub(crate) fn update_metrics(&self) {
        let counts = self.proposer.counts();
        self.metrics.prepared.absolute(counts.prepared);
        self.metrics.direct.absolute(counts.direct);
        self.metrics.refused.absolute(counts.refused);
        self.metrics.pending.set(self.acceptor.pending_count() as f64);
    }

    /// Ends the fetches for inconsistent copies, and hands the journal its last entries.
    pub(crate) fn finish(&mut self, files: &mut Files) {
        // Otherwise the next start would fetch copies that are consistent already.
        self.record_repaired_copies();
        self.inconsistent = InconsistentCopies::default();
        files.append_last(&mut self.acceptor);
    }
}
