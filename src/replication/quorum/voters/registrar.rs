//! Maintains the list of observers: assigns slots, and removes observers that leave or have vanished.
//!
//! All queued requests go into one write, so a fleet that starts or stops at once does not contend for the register.
//!
//! The *register* is the key that holds the cluster's configuration. There are three tasks: `serve` writes the requested changes,
//! `deregister_vanished` looks for absent observers, and `leave` deregisters this node when it stops.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{mpsc, oneshot};

use super::register::{unavailable, update_membership};
use crate::clock::Clock as _;
use crate::cluster::change::ChangeError;
use crate::cluster::membership::{MEMBERS_MAX, Member, Membership};
use crate::cluster::observers::{Absences, MemberChange};
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::handles::{Handles, connected};
use crate::replication::quorum::peer_client::PeerClient;
use crate::timers::ASK_NEXT_VOTER_AFTER;
use crate::timers::REGISTRAR_CALL_TIMEOUT;
use crate::types::NodeId;

/// Capacity of the request queue: one for each member.
pub(in crate::replication::quorum) const QUEUED_MAX: usize = MEMBERS_MAX;
/// How often a voter looks for observers that have vanished.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// The pause after a write, per member. The cost of a write grows with the length of the list.
const PAUSE_PER_MEMBER: Duration = Duration::from_micros(500);

pub(in crate::replication::quorum) type Registrar = mpsc::Sender<QueuedChange>;
type QueuedChange = (MemberChange, oneshot::Sender<Result<(), ChangeError>>);

/// Asks one of the `voters` after the other, until `ask` yields something. A slow voter's request stays open while the next is asked.
pub(super) async fn ask_any_voter<T, F: Future<Output = Option<T>>>(
    membership: &Membership,
    voters: impl Fn() -> Vec<NodeId>,
    ask: impl Fn(NodeId) -> F,
) -> Option<T> {
    let ask_next_after = ASK_NEXT_VOTER_AFTER + pause_after_write(membership);
    let (mut asked, mut pending) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        pending.extend(voters().into_iter().find(|voter| asked.insert(voter.clone())).map(&ask));
        match tokio::time::timeout(ask_next_after, pending.next()).await {
            Ok(Some(None)) | Err(_) => {}
            Ok(ended) => return ended.flatten(),
        }
    }
}

fn pause_after_write(membership: &Membership) -> Duration {
    PAUSE_PER_MEMBER.mul_f64(membership.members().len() as f64)
}

/// Queues the change for `serve`, and waits until it is written.
pub(in crate::replication::quorum) async fn submit(
    registrar: &Registrar,
    change: MemberChange,
) -> Result<(), ChangeError> {
    let busy = || unavailable("too many nodes join and leave at once, or this one is shutting down");
    let (reply, done) = oneshot::channel();
    registrar.try_send((change, reply)).map_err(|_| busy())?;
    done.await.map_err(|_| busy())?
}

/// Writes the queued joins and departures to the configuration. If the member list would overflow, observers that no voter is
/// connected to may give up their slots. Ends with the driver.
pub(in crate::replication::quorum) async fn serve(mut requests: mpsc::Receiver<QueuedChange>, handles: Handles) {
    let mut waiting = Vec::new();
    while requests.recv_many(&mut waiting, QUEUED_MAX).await > 0 {
        let (changes, replies): (Vec<_>, Vec<_>) = waiting.drain(..).unzip();
        let known = handles.handshake.membership();
        let mut absent = Vec::new();
        if known.members().len() + changes.len() > MEMBERS_MAX
            && let Some(present) = present_anywhere(&handles, &known).await
        {
            absent.extend(known.observers().filter(|member| !present.contains(&member.slot_index())).cloned());
        }
        let written = update_membership(&handles, |current| Ok(Some(current.with_changes(&changes, &absent)))).await;
        for (change, reply) in changes.iter().zip(replies) {
            // A node that has gone needs no answer.
            let _ = reply.send(written.clone().and_then(|written| check(change, &written)));
        }
        tokio::time::sleep(pause_after_write(&known)).await;
    }
}

/// Whether the written configuration contains the change, or why it does not.
fn check(change: &MemberChange, written: &Membership) -> Result<(), ChangeError> {
    match change {
        _ if change.is_done_in(written) => Ok(()),
        MemberChange::Join(..) => Err(unavailable(format!("a cluster has {MEMBERS_MAX} members at most; stop some"))),
        MemberChange::Leave(node, _) => Err(unavailable(format!("{node} has a vote"))),
    }
}

/// Removes the observers that no voter has seen for a long time. Ends with the driver.
pub(in crate::replication::quorum) async fn deregister_vanished(handles: Handles) {
    let mut absences = Absences::default();
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let (known, now) = (handles.handshake.membership(), handles.clock.monotonic());
        if !handles.own_slot().is_some_and(|me| known.is_voter(me)) {
            absences = Absences::default();
            continue;
        }
        // Check this node's own connections first. The other voters are asked only if some observer seems overdue.
        if absences.overdue(now, &known, &connected(&handles).await).is_empty() {
            continue;
        }
        let Some(present) = present_anywhere(&handles, &known).await else { continue };
        let gone = absences.overdue(now, &known, &present);
        match update_membership(&handles, |current| Ok(Some(current.without_observers(|member| gone.contains(member)))))
            .await
        {
            Ok(_) => tracing::info!(observers = gone.len(), "observers that have vanished are deregistered"),
            Err(error) => tracing::warn!(%error, "deregistering observers failed; it is tried again"),
        }
    }
}

/// The members that this node or a voter in reach is connected to. None if one of those voters is silent.
async fn present_anywhere(handles: &Handles, membership: &Membership) -> Option<BTreeSet<usize>> {
    let mut present = connected(handles).await;
    let is_other =
        |voter: &&Member| present.contains(&voter.slot_index()) && handles.own_slot() != Some(voter.slot_index());
    let ask = |voter: &Member| tokio::time::timeout(REGISTRAR_CALL_TIMEOUT, present_at(voter.node.clone(), handles));
    let asked: Vec<_> = membership.voters().filter(is_other).map(ask).collect();
    for slots in join_all(asked).await {
        present.extend(slots.ok()??);
    }
    Some(present)
}

/// The slots of the members that `voter` is connected to. `None` if it does not answer.
async fn present_at(voter: NodeId, handles: &Handles) -> Option<Vec<usize>> {
    PeerClient::new(&voter, handles).ask(&PeerMessage::ListConnected).await.ok()?.next_of().await.ok()?
}

/// Waits for the `shutdown` signal, and then deregisters this node, unless it has a vote. Dropping `_done` lets the shutdown go on.
/// If no voter confirms, the node is later removed as vanished.
pub(in crate::replication::quorum) async fn leave(mut shutdown: mpsc::Receiver<oneshot::Sender<()>>, handles: Handles) {
    let Some(_done) = shutdown.recv().await else { return };
    let membership = handles.handshake.membership();
    if membership.has_vote(&handles.handshake.node()) || handles.own_slot().is_none() {
        return;
    }
    let request = PeerMessage::Leave(handles.handshake.disk_id());
    let ask = async |voter: NodeId| {
        tokio::time::timeout(REGISTRAR_CALL_TIMEOUT, PeerClient::new(&voter, &handles).send_acked(&request))
            .await
            .ok()?
            .ok()
    };
    if ask_any_voter(&membership, || membership.voter_names(), ask).await.is_some() {
        tracing::info!("this observer has left the list of members");
    }
}
