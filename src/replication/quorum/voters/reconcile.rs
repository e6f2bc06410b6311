//! Keeps the voters equal to the pods of a `StatefulSet` by requesting ordinary changes of voters. `cluster/wanted.rs` decides
//! which.
//!
//! The *pod count* is the `StatefulSet`'s `replicas`. It is read from the Kubernetes API before each change, not from the pod's own
//! configuration, which is outdated during a rollout. So all nodes act on the same number, and a node that cannot read it requests nothing.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;

use crate::clock::OsClock;
use crate::cluster::change::VoterChange;
use crate::cluster::status::Scaling;
use crate::cluster::wanted::{WantedVoters, ordinal};
use crate::replication::quorum::QuorumReplicator;
use crate::telemetry;
use crate::types::{NodeId, Slot};

/// The pause between two passes of the loop: at rest, and while a change is due or the node stops.
const PAUSE: Duration = Duration::from_secs(3);
const BUSY_PAUSE: Duration = Duration::from_millis(500);
/// Any voter may request a removal. So that they do not all ask at once, each waits this long for every voter that ranks before it.
const STAGGER: Duration = Duration::from_secs(2);
/// How long a pod whose vote was removed by an operator or a hook waits before it asks again. It may be about to stop.
const REMOVED_PAUSE: Duration = Duration::from_secs(20);
/// How long a stopping voter waits for an API that is busy or down, before it goes by the pod count that it read last. This leaves time for
/// a change of voters within the chart's grace period of 60 s.
const OUTAGE_WAIT_MAX: Duration = Duration::from_secs(45);
/// The same if the API denies the read, as after an uninstallation, or has never answered this node.
const DENIAL_WAIT_MAX: Duration = Duration::from_secs(4);
/// The longest `Retry-After` that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);

/// A failed read from Kubernetes' API.
#[derive(Debug, Clone)]
pub(crate) struct ReadFailure {
    pub(crate) why: String,
    pub(crate) cause: ReadFailureCause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadFailureCause {
    NoAnswer,
    /// The API is overloaded or failing. `retry_after` is zero if it asks for no pause.
    Busy {
        retry_after: Duration,
    },
    /// An answer that asking again is unlikely to change.
    Denied,
}

impl QuorumReplicator {
    /// From now on, a change that would give this node a vote fails, whichever node is asked for it.
    pub(crate) fn refuse_votes(&self) {
        self.copies.refuses_votes.store(true, Ordering::Relaxed);
    }
}

/// How far this node's shutdown has come: whether it has asked to stop, and whether it may.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Departure {
    NotAsked,
    Asked,
    Allowed,
}

/// The reconciliation loop of one pod.
pub(crate) struct Reconciler {
    set: String,
    departure: watch::Sender<Departure>,
    scaling: parking_lot::Mutex<Scaling>,
}

/// What one pass of the loop leaves to the next.
#[derive(Default)]
struct LoopState {
    /// The pod count, as last read.
    pod_count: usize,
    api_has_answered: bool,
    /// The change that is due, and for how long it has been.
    due: Option<(VoterChange, Duration)>,
    /// This node has been a ready voter since it started. If it has no vote now, the vote was removed.
    has_voted: bool,
    /// This node has requested its own vote, which may arrive at any moment.
    awaits_vote: bool,
}

impl LoopState {
    /// Returns how long a stopping voter may wait for a better answer.
    fn record_read(&mut self, pod_count: &Result<usize, ReadFailure>) -> Duration {
        let read = pod_count.as_ref().map_err(|failure| failure.cause);
        self.api_has_answered |= read != Err(ReadFailureCause::NoAnswer);
        match read {
            Ok(count) => {
                self.pod_count = *count;
                Duration::ZERO
            }
            Err(cause) if cause == ReadFailureCause::Denied || !self.api_has_answered => DENIAL_WAIT_MAX,
            Err(_) => OUTAGE_WAIT_MAX,
        }
    }

    fn record_own_vote(&mut self, replicator: &QuorumReplicator, is_voter: bool) {
        if is_voter && replicator.status().ready().is_ok() {
            self.has_voted = true;
        }
        // The wait for a vote ends once it has arrived, or the change that would bring it has failed.
        if is_voter || replicator.change_status().is_none_or(|change| change.failed) {
            self.awaits_vote = false;
        }
    }

    /// Requests `change` once it has been due for long enough. `rank` is the number of voters that may request it before this node.
    async fn request_when_due(
        &mut self,
        replicator: &QuorumReplicator,
        change: VoterChange,
        rank: usize,
        is_voter: bool,
    ) {
        let waited = match self.due.take() {
            Some((due, waited)) if due == change => waited,
            _ => Duration::ZERO,
        };
        let vote_was_removed = self.has_voted && !is_voter;
        let required_wait =
            if vote_was_removed { REMOVED_PAUSE } else { STAGGER * u32::try_from(rank).unwrap_or(u32::MAX) };
        if waited >= required_wait {
            match replicator.change(change.clone()).await {
                // A node without a vote only ever requests its own.
                Ok(()) => self.awaits_vote = !is_voter,
                Err(error) => tracing::debug!(%change, %error, "following the StatefulSet; it is tried again"),
            }
        }
        self.due = Some((change, waited + BUSY_PAUSE));
    }
}

impl Reconciler {
    /// None if `node` is no pod of the set.
    pub(crate) fn new(set: &str, node: &NodeId) -> Option<Self> {
        ordinal(set, node.as_str())?;
        let departure = watch::Sender::new(Departure::NotAsked);
        Some(Self { set: set.to_owned(), departure, scaling: parking_lot::Mutex::default() })
    }

    pub(crate) fn scaling(&self) -> Scaling {
        self.scaling.lock().clone()
    }

    /// Waits until no scale-down needs this node's vote. It requests no changes afterwards.
    pub(crate) async fn wait_until_may_stop(&self) {
        self.departure.send_replace(Departure::Asked);
        // Cannot fail: this reconciler holds the sender.
        let _ = self.departure.subscribe().wait_for(|departure| *departure == Departure::Allowed).await;
    }

    /// Runs until the node may depart.
    pub(crate) async fn run<F>(&self, replicator: &QuorumReplicator, read_pod_count: impl Fn() -> F)
    where
        F: Future<Output = Result<usize, ReadFailure>>,
    {
        let (mut state, mut departure) = (LoopState::default(), self.departure.subscribe());
        let mut installed = replicator.membership();
        let (clock, mut stopping_since) = (OsClock::shared(), None);
        loop {
            // Check the signal before the read, so that the read sees the scale-down that caused it.
            let is_stopping = *departure.borrow_and_update() != Departure::NotAsked;
            stopping_since = stopping_since.or(is_stopping.then(|| clock.monotonic()));
            let pod_count = read_pod_count().await;
            let stopping_for = stopping_since.map(|since| clock.monotonic().saturating_sub(since));
            let epoch = installed.borrow().epoch();
            let must_stay = self.reconcile_once(replicator, &mut state, &pod_count, stopping_for).await;
            if is_stopping && !must_stay {
                self.departure.send_replace(Departure::Allowed);
                return;
            }
            let is_busy = is_stopping || state.due.is_some();
            let mut pause = if is_busy { BUSY_PAUSE } else { PAUSE };
            if let Err(ReadFailure { cause: ReadFailureCause::Busy { retry_after }, .. }) = pod_count {
                pause = retry_after.clamp(pause, RETRY_AFTER_MAX);
            }
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                _ = departure.changed() => {}
                // A new epoch may call for the next change.
                true = async { installed.wait_for(|current| current.epoch() != epoch).await.is_ok() } => {}
            }
        }
    }

    /// One pass of the loop, with the pod count that was just read. Returns true if this node must not stop yet.
    async fn reconcile_once(
        &self,
        replicator: &QuorumReplicator,
        state: &mut LoopState,
        pod_count: &Result<usize, ReadFailure>,
        stopping_for: Option<Duration>,
    ) -> bool {
        let membership = replicator.handshake.membership();
        let own_slot = replicator.handshake.slot().map(Slot::replica);
        // A peer whose disk has lost promises (`forgot`) cannot vote, so it does not count as connected.
        let peers = replicator.status().peers.into_iter().filter(|peer| peer.live && !peer.forgot);
        let connected: BTreeSet<_> = peers.map(|peer| peer.slot).chain(own_slot).collect();
        let wait_max = state.record_read(pod_count);
        let wanted =
            WantedVoters { set: &self.set, pod_count: state.pod_count, membership: &membership, connected: &connected };
        self.publish_status(pod_count, &wanted);

        let Some(me) = own_slot.and_then(|slot| membership.member(slot)) else { return false };
        let is_voter = membership.is_voter(me.slot_index());
        state.record_own_vote(replicator, is_voter);
        // A stopping node does not ask for a vote of its own.
        let may_request = pod_count.is_ok() && (is_voter || stopping_for.is_none());
        match wanted.next_change(me) {
            Some((change, rank)) if may_request => state.request_when_due(replicator, change, rank, is_voter).await,
            _ => state.due = None,
        }

        // The signal to stop mostly comes before the scale-down that caused it has been read.
        let should_retry_read = is_voter && stopping_for.is_some_and(|time| time < wait_max);
        wanted.must_stay(me) || state.awaits_vote || should_retry_read
    }

    /// Updates the scaling status and its gauge, and logs the status if it has changed.
    fn publish_status(&self, pod_count: &Result<usize, ReadFailure>, wanted: &WantedVoters<'_>) {
        let mut status = Scaling::default();
        status.replicas = pod_count.as_ref().ok().map(|count| *count as u64);
        status.mismatch = match pod_count {
            Ok(_) => wanted.mismatch(),
            Err(ReadFailure { why, .. }) => {
                Some(format!("votes do not follow pods, as StatefulSet {} cannot be read: {why}", self.set))
            }
        };
        metrics::gauge!(telemetry::VOTERS_MISMATCH).set(f64::from(u8::from(status.mismatch.is_some())));
        if std::mem::replace(&mut *self.scaling.lock(), status.clone()) != status {
            match status.mismatch {
                Some(mismatch) => tracing::warn!("{mismatch}"),
                None => tracing::info!(replicas = status.replicas, "the StatefulSet asks for no change of voters"),
            }
        }
    }
}
