//! Keeps the voters equal to the pods of a `StatefulSet` by requesting ordinary changes of voters. `cluster/wanted.rs` decides
//! which.
//!
//! The number of replicas is read again before each change, and all nodes read the same object. So no node acts on a setting
//! that a rollout has yet to replace, and a node that cannot read the object requests nothing.
//!
//! In this file, *replicas* is the `StatefulSet`'s number of pods, and a *round* is one pass of the loop, not a Paxos round.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;

use crate::cluster::change::VoterChange;
use crate::cluster::status::Scaling;
use crate::cluster::wanted::{WantedVoters, ordinal};
use crate::replication::quorum::QuorumReplicator;
use crate::telemetry;
use crate::types::{NodeId, Slot};

/// The pause between two rounds: at rest, and while a change is due or the node stops.
const PAUSE: Duration = Duration::from_secs(3);
const BUSY_PAUSE: Duration = Duration::from_millis(500);
/// Any voter may request a removal. So that they do not all ask at once, each waits this long for every voter that ranks before it.
const PRECEDENCE: Duration = Duration::from_secs(2);
/// How long a pod whose vote was removed by an operator or a hook waits before it asks again. It may be about to stop.
const REMOVED_PAUSE: Duration = Duration::from_secs(20);
/// After this many failed reads in a row, a stopping voter uses the number of replicas that it read last.
const FAILED_READS_MAX: usize = 4;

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

/// What one round leaves to the next.
#[derive(Default)]
struct RoundMemory {
    /// The number of replicas, as last read.
    replicas: usize,
    failed_reads: usize,
    /// The change that is due, and for how long it has been.
    due: Option<(VoterChange, Duration)>,
    /// This node has been a ready voter since it started. If it has no vote now, the vote was removed.
    has_voted: bool,
    /// This node has requested its own vote, which may arrive at any moment.
    awaits_vote: bool,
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
    pub(crate) async fn depart(&self) {
        self.departure.send_replace(Departure::Asked);
        // Cannot fail: this reconciler holds the sender.
        let _ = self.departure.subscribe().wait_for(|departure| *departure == Departure::Allowed).await;
    }

    /// Runs until the node may depart.
    pub(crate) async fn run<F>(&self, replicator: &QuorumReplicator, read_replicas: impl Fn() -> F)
    where
        F: Future<Output = Result<usize, String>>,
    {
        let (mut memory, mut departure) = (RoundMemory::default(), self.departure.subscribe());
        let mut installed = replicator.membership();
        loop {
            // Check the signal before the read, so that the read sees the scale-down that caused it.
            let is_stopping = *departure.borrow_and_update() != Departure::NotAsked;
            let read = read_replicas().await;
            let epoch = installed.borrow().epoch();
            let must_stay = self.round(replicator, &mut memory, read, is_stopping).await;
            if is_stopping && !must_stay {
                self.departure.send_replace(Departure::Allowed);
                return;
            }
            let is_busy = is_stopping || memory.due.is_some();
            tokio::select! {
                () = tokio::time::sleep(if is_busy { BUSY_PAUSE } else { PAUSE }) => {}
                _ = departure.changed() => {}
                true = async { installed.wait_for(|now| now.epoch() != epoch).await.is_ok() } => {}
            }
        }
    }

    /// Requests the change that is due. Returns true if this node must not stop yet.
    async fn round(
        &self,
        replicator: &QuorumReplicator,
        memory: &mut RoundMemory,
        read: Result<usize, String>,
        is_stopping: bool,
    ) -> bool {
        let (membership, slot) = (replicator.handshake.membership(), replicator.handshake.slot().map(Slot::replica));
        // A peer whose disk has lost promises (`forgot`) cannot vote, so it does not count as connected.
        let peers = replicator.status().peers.into_iter().filter(|peer| peer.live && !peer.forgot);
        let connected: BTreeSet<_> = peers.map(|peer| peer.slot).chain(slot).collect();
        memory.replicas = *read.as_ref().unwrap_or(&memory.replicas);
        memory.failed_reads = if read.is_ok() { 0 } else { memory.failed_reads.saturating_add(1) };
        let wanted =
            WantedVoters { set: &self.set, replicas: memory.replicas, membership: &membership, connected: &connected };
        self.show(&read, &wanted);
        let Some(me) = slot.and_then(|slot| membership.member(slot)) else { return false };
        let votes = membership.is_voter(me.replica());
        memory.has_voted |= votes && replicator.status().ready().is_ok();
        memory.awaits_vote &= !votes && replicator.change_status().is_some_and(|change| !change.failed);

        let due_before = memory.due.take();
        // A stopping node does not ask for a vote of its own.
        let may_order = read.is_ok() && (votes || !is_stopping);
        if let Some((change, precedence)) = wanted.next_change(me).filter(|_| may_order) {
            let waited = due_before.filter(|(due, _)| *due == change).map_or(Duration::ZERO, |(_, time)| time);
            let turn = PRECEDENCE * u32::try_from(precedence).unwrap_or(u32::MAX);
            if waited >= if memory.has_voted && !votes { REMOVED_PAUSE } else { turn } {
                match replicator.change(change.clone()).await {
                    Ok(()) => memory.awaits_vote = !votes,
                    Err(error) => tracing::debug!(%change, %error, "following the StatefulSet; it is tried again"),
                }
            }
            memory.due = Some((change, waited + BUSY_PAUSE));
        }
        // Stay while a scale-down needs this vote, while a requested vote may still arrive, or to retry a read of the `StatefulSet`.
        wanted.must_stay(me) || memory.awaits_vote || (votes && (1..FAILED_READS_MAX).contains(&memory.failed_reads))
    }

    /// Updates the scaling status and its gauge, and logs the status if it has changed.
    fn show(&self, read: &Result<usize, String>, wanted: &WantedVoters<'_>) {
        let mut now = Scaling::default();
        now.replicas = read.as_ref().ok().map(|replicas| *replicas as u64);
        now.mismatch = match read {
            Ok(_) => wanted.mismatch(),
            Err(why) => Some(format!("votes do not follow pods, as StatefulSet {} cannot be read: {why}", self.set)),
        };
        metrics::gauge!(telemetry::VOTERS_MISMATCH).set(f64::from(u8::from(now.mismatch.is_some())));
        if std::mem::replace(&mut *self.scaling.lock(), now.clone()) != now {
            match now.mismatch {
                Some(mismatch) => tracing::warn!("{mismatch}"),
                None => tracing::info!(replicas = now.replicas, "the StatefulSet asks for no change of voters"),
            }
        }
    }
}
