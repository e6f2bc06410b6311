//! A member's background tasks. They pass news between gossip, the driver and the service, and keep the gauges current.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::task::JoinSet;

use super::log::LogMember;
use super::view::NodeView;
use crate::api::{Peers, Service, messages};
use crate::cluster::gossip::{self, Gossip};
use crate::cluster::status::{Role, StatusSource};
use crate::disk::Disk;
use crate::replication::{QuorumReplicator, journal};
use crate::types::NodeId;
use crate::{blocking, telemetry};

/// How often the node's gossip state is refreshed, and idle shards are closed.
const HOUSEKEEPING_EVERY: Duration = Duration::from_secs(1);
/// How often a node checks that its data directory still exists.
const DIRECTORY_CHECK_EVERY: Duration = Duration::from_millis(250);

/// Spawns the tasks, which end when the result is dropped.
pub(super) fn spawn_tasks(view: &Arc<NodeView>, service: &Arc<Service>, has_peers: bool) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(run_housekeeping(view.clone()).boxed());
    if has_peers {
        let peers = Peers::new(view.replicator.clone(), view.log.get().map(LogMember::voters));
        tasks.spawn(messages::serve_peers(service.clone(), &peers).boxed());
        tasks.spawn(messages::follow_peers(service.clone(), peers.clone(), view.handshake.connections()).boxed());
        service.set_peers(peers);
        tasks.spawn(log_quorum_changes(view.clone()).boxed());
    }
    if let Some(gossip) = view.gossip.read().clone() {
        tasks.spawn(view.replicator.clone().ensure_founding_id().boxed());
        tasks.spawn(report_leaving_peers(gossip.clone(), view.replicator.clone()).boxed());
        tasks.spawn(report_voters(view.node.clone(), gossip, service.clone(), view.replicator.clone()).boxed());
    }
    tasks
}

/// Stops this node from voting if its data directory is deleted or moved away.
pub(super) async fn watch_directory(view: Arc<NodeView>, disk: Arc<dyn Disk>) {
    let journal_position = || view.handshake.disk_state().position;
    let (first_position, mut misses) = (journal_position(), 0);
    // Require two misses in a row: one listing may miss both a new segment and the old one that is being deleted.
    while misses < 2 {
        view.replicator.idle.sleep(DIRECTORY_CHECK_EVERY).await;
        // Missing segments count only once the journal has written a batch since this watch began.
        let has_batches = journal_position() > first_position;
        let (disk, path) = (disk.clone(), view.store.root_dir().to_owned());
        let is_gone = blocking::run(move || journal::is_gone(&*disk, &path, has_batches)).await;
        misses = if is_gone.unwrap_or(false) { misses + 1 } else { 0 };
    }
    view.replicator.report_journal_lost(journal::GONE.to_owned()).await;
}

/// Logs a line when the quorum is lost, and one when it is back. The wait for the first quorum is part of the start, and gets none.
async fn log_quorum_changes(view: Arc<NodeView>) {
    let (mut status, mut was_lost) = (view.replicator.watch(), false);
    while status.wait_for(|status| status.no_quorum.is_none() && status.not_joined.is_none()).await.is_ok() {
        if was_lost {
            tracing::info!("the quorum is back");
        }
        let Ok(Some(reason)) =
            status.wait_for(|status| status.no_quorum.is_some()).await.map(|lost| lost.no_quorum.clone())
        else {
            return;
        };
        if view.draining.load(Ordering::Relaxed) {
            return;
        }
        tracing::warn!(reason, "the quorum is lost: writes fail until it is back");
        was_lost = true;
    }
}

/// Reports to the driver which peers are leaving or silent, as soon as gossip knows.
async fn report_leaving_peers(gossip: Arc<Gossip>, replicator: Arc<QuorumReplicator>) {
    let mut peers = gossip.watch();
    let mut reported = Vec::new();
    while peers.changed().await.is_ok() {
        let gone = |peer: &gossip::Peer| (!peer.live).then(|| peer.node.clone());
        let leaving_peers: Vec<_> = peers.borrow_and_update().iter().filter_map(gone).collect();
        if leaving_peers != reported {
            replicator.stop_forwarding_to(leaving_peers.clone()).await;
            reported = leaving_peers;
        }
    }
}

/// Reports the current voters to gossip and to the pub/sub relay.
async fn report_voters(node: NodeId, gossip: Arc<Gossip>, service: Arc<Service>, replicator: Arc<QuorumReplicator>) {
    let mut membership = replicator.membership();
    loop {
        let current = membership.borrow_and_update().clone();
        gossip.set_voters(current.voter_names());
        service.messages.set_voters(&node, current.voter_names()).await;
        if membership.changed().await.is_err() {
            return;
        }
    }
}

/// Publishes the state of the voters as metrics.
fn update_voter_gauges(view: &NodeView) {
    let (membership, role) = (view.handshake.membership(), view.own_status(&view.replicator.status()).role);
    metrics::gauge!(telemetry::EPOCH).set(membership.epoch() as f64);
    // Joint: a change of voters is under way, and both the old and the new ones must agree.
    metrics::gauge!(telemetry::JOINT).set(f64::from(u8::from(membership.is_joint())));
    metrics::gauge!(telemetry::VOTES).set(f64::from(u8::from(role == Role::Voter)));
    metrics::gauge!(telemetry::MEMBERS).set(membership.members().len() as f64);
    metrics::gauge!(telemetry::VOTERS).set(membership.voter_count() as f64);
    let live_peers = view.replicator.watch().borrow().peers.iter().filter(|peer| peer.live && peer.is_voter).count();
    metrics::gauge!(telemetry::VOTERS_LIVE).set((live_peers + usize::from(role == Role::Voter)) as f64);
}

/// Periodically refreshes this node's gossip state, has the peers' digests compared with its own, closes idle shards, and updates gauges.
async fn run_housekeeping(view: Arc<NodeView>) {
    let ready = metrics::gauge!(telemetry::READY);
    loop {
        ready.set(if view.ready().is_ok() { 1.0 } else { 0.0 });
        update_voter_gauges(&view);
        if let Some(log) = view.log.get() {
            metrics::gauge!(telemetry::LOST_SHARDS).set(log.store.shards_missing_rows().len() as f64);
        }
        for link in view.transport.links() {
            let Some(peer) = view.handshake.metric_label(&link.node) else { continue };
            let seconds = link.round_trip.as_secs_f64();
            metrics::gauge!(telemetry::PEER_ROUND_TRIP, "peer" => peer).set(seconds);
        }
        if let Some(gossip) = view.gossip.read().clone() {
            exchange_gossip(&view, &gossip);
        }
        let store = view.clients_store().clone();
        // Closing a shard checkpoints it, which must not block this task's thread.
        let evicting = blocking::run(move || store.evict_idle());
        // The work is cancelled if the process is ending.
        if evicting.await.is_err_and(|error| error.is_panic()) {
            tracing::error!("closing idle shards panicked; they stay open");
        }
        view.replicator.idle.sleep(HOUSEKEEPING_EVERY).await;
    }
}

/// Publishes this node's state, and passes the peers' states on to the handshake and the driver. Gossip calls such a state a `card`.
fn exchange_gossip(view: &NodeView, gossip: &Gossip) {
    let own_state = view.gossiped_state();
    let own_root_digest = own_state.root;
    gossip.set_observers(view.handshake.observers_expected());
    gossip.publish(own_state);
    let peers = gossip.peers();
    // The handshake remembers how far each peer's disk has come, to notice if it later loses data.
    for peer in &peers {
        view.handshake.on_gossip(&peer.node, &peer.card.figures());
    }
    // A root digest is one hash over all rows of a node. The driver compares rows with the peers whose digests differ.
    let peer_root_digests = peers.into_iter().filter(|peer| peer.live).map(|peer| (peer.node, peer.card.root));
    view.replicator.compare_root_digests(own_root_digest, peer_root_digests.collect());
}
