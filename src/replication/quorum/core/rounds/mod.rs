//! This node's roles in Paxos (proposer, acceptor and learner), and their effects that wait for the journal. This part uses
//! [`Files`] but knows nothing of peers or clients: it returns the messages that it wants sent.
//!
//! A *sealed* effect, such as an answer, is held back until the journal entries that it depends on are on disk. A record is *visible*
//! once the store has it, so that local reads return it. A copy of a shard is *inconsistent* while it may hold only part of a transaction.

mod gaps;
mod learner;
mod open;
mod proposals;
mod votes;

use std::collections::BTreeMap;

use metrics::{Counter, Gauge};
use tokio::sync::oneshot;

use self::gaps::InconsistentCopies;
use self::open::Waiters;
use super::effect::Effect;
use super::files::Files;
use crate::clock::Now;
use crate::replication::register::{Acceptor, Address, Claims, Durable, Entry, Proposer, Sealed, SealedQueue};
use crate::telemetry;
use crate::types::{Ballot, KeyMap, ShardId};

/// The limit on undecided votes: records that this node has accepted and does not know to be chosen. At the limit it is overloaded.
const PENDING_FRAMES_MAX: usize = 65_536;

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
    inherited: BTreeMap<Address, Ballot>,
    /// Callers that wait until certain undecided votes are decided (`open.rs`).
    waiters: Waiters,
    /// A round has found a chosen record that is not visible here yet, and no single-key client waits for it. The next answer that
    /// passes `hold_for_reads` may rest on that record, and so has to wait for the journal.
    has_read_ahead: bool,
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
            inherited: BTreeMap::new(),
            waiters: Waiters::default(),
            has_read_ahead: false,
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

    pub(crate) fn is_replica(&self, slot: Option<usize>, shard: &ShardId) -> bool {
        slot.is_some_and(|slot| self.proposer.electors(shard).replicas.contains(&slot))
    }

    /// Whether a record chosen by others can be accepted now and will soon be on this disk, provided that it
    /// [fits](Files::fits).
    pub(crate) fn has_capacity(&self, files: &Files) -> bool {
        !files.is_journal_dead() && files.blocked().is_none() && !self.is_overloaded(files)
    }

    pub(crate) fn is_overloaded(&self, files: &Files) -> bool {
        self.has_too_many_votes(files) || self.waits_for_disk(files)
    }

    /// Whether too many votes are undecided. Only rounds reduce their number, so such a node still takes part in rounds
    /// that complete one.
    fn has_too_many_votes(&self, files: &Files) -> bool {
        self.acceptor.pending() >= PENDING_FRAMES_MAX || self.acceptor.pending_bytes() >= files.memory().undecided
    }

    fn waits_for_disk(&self, files: &Files) -> bool {
        // Repeated writes of the same few keys grow only the pending journal entries, not the store's backlog.
        self.acceptor.entries_bytes() >= files.memory().journal || files.is_overloaded()
    }

    /// Holds an effect until the journal entries that it depends on are durable. Returns it at once if they already
    /// are.
    #[must_use]
    pub(crate) fn hold(&mut self, sealed: Sealed<Effect>) -> Option<Effect> {
        self.sealed.push(sealed)
    }

    /// Seals an effect until the durable ceiling covers a ballot that was issued here. No replica may hear of the ballot
    /// before that.
    pub(crate) fn after_ceiling(&mut self, now: Now, ballot: Ballot, effect: Effect) -> Sealed<Effect> {
        self.acceptor.seal(ballot, now, effect)
    }

    /// Seals an effect until all that is on its way to the journal now is durable, and so visible.
    pub(crate) fn after_all(&mut self, effect: Effect) -> Sealed<Effect> {
        self.acceptor.after_all(effect)
    }

    pub(crate) fn note_read_ahead(&mut self) {
        self.has_read_ahead = true;
    }

    /// Holds the answer to a read-only transaction until the rows that it read are visible here. Returns it at once if they
    /// already are.
    #[must_use]
    pub(crate) fn hold_for_reads(&mut self, answer: Effect) -> Option<Effect> {
        if !std::mem::take(&mut self.has_read_ahead) {
            return Some(answer);
        }
        let sealed = self.after_all(answer);
        self.hold(sealed)
    }

    /// Signals `done` once all that is on its way to the journal now is durable.
    pub(crate) fn confirm(&mut self, done: oneshot::Sender<()>) {
        let sealed = self.after_all(Effect::Done(done));
        if let Some(Effect::Done(done)) = self.hold(sealed) {
            // A caller that has gone needs no answer.
            let _ = done.send(());
        }
    }

    /// Submits the pending entries to the journal. `outbox` is called if a new segment has to repeat the local writes. `now` is
    /// `None` while the clock is not trusted.
    pub(crate) fn append(&mut self, now: Option<Now>, outbox: impl FnOnce() -> Vec<Entry>, files: &mut Files) {
        files.append(now, &mut self.acceptor, || self.inconsistent.entries().chain(outbox()).collect());
    }

    /// Returns the effects that waited for this much of the journal.
    pub(crate) fn on_durable(&mut self, durable: Durable) -> impl Iterator<Item = Effect> + use<> {
        self.acceptor.on_durable(durable);
        self.sealed.release(durable)
    }

    /// Sets the *horizon*: how far the voters' ballots have come. Ballots follow the time, and one too far ahead of the clock is refused.
    /// If the horizon is ahead of the clock, ballots are compared with the horizon instead.
    pub(crate) fn set_horizon(&mut self, horizon: Ballot) {
        self.acceptor.set_horizon(horizon);
        self.proposer.set_horizon(horizon);
    }

    /// While the clock is not trusted, the ceiling follows the ballots in use and not the clock (rule 11 of docs/protocol.md).
    pub(crate) fn set_time_in_doubt(&mut self, is_in_doubt: bool) {
        self.acceptor.set_time_in_doubt(is_in_doubt);
    }

    pub(crate) fn on_slow_tick(&mut self, now: Now) {
        // Have the journal write the entries that nothing waits for, too.
        self.acceptor.hasten();
        self.acceptor.on_slow_tick(now);
    }

    pub(crate) fn show_metrics(&self) {
        let counts = self.proposer.counts();
        self.metrics.prepared.absolute(counts.prepared);
        self.metrics.direct.absolute(counts.direct);
        self.metrics.refused.absolute(counts.refused);
        self.metrics.pending.set(self.acceptor.pending() as f64);
    }

    /// Ends the fetches for inconsistent copies, and hands the journal its last entries.
    pub(crate) fn finish(&mut self, files: &mut Files) {
        self.note_repaired();
        self.inconsistent = InconsistentCopies::default();
        files.append_last(&mut self.acceptor);
    }
}
