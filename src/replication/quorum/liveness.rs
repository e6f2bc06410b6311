//! Judges whether a peer answers calls, and so which replica is the best to call. Forwarded commands, nodes without a copy and the homes
//! of garbage share this judge, so a dead replica is found once. Its verdict is only a hint: two homes at once merely collide.
//!
//! - A peer is *silent* once it has sent nothing on a call for as long as the caller's [`Patience`]. It stays so exactly until it answers
//!   a ping, or its connection ends. So after a pause all nodes return to it at the same moment. A node that turns to the next home
//!   passes this verdict on, so that the next home does not wait for the silent one too.
//! - A peer is *unfit* for a fixed time after it has said that it cannot serve, or has broken a call off.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Sleep;

use super::calls::{AnswerParts, PeerCaller};
use crate::cluster::membership::{Member, Membership};
use crate::replication::peer_protocol::PeerMessage;
use crate::timers::{Patience, UNFIT_FOR};
use crate::types::{Key, NodeId, ShardId};

/// The shard's *home* among the replicas that are eligible: the one that does the work which any of them could do.
pub(super) fn shard_home<'a>(
    membership: &'a Membership,
    shard: &ShardId,
    is_eligible: impl Fn(&Member) -> bool,
) -> Option<&'a Member> {
    membership.home(shard, &home_key(), is_eligible)
}

/// `Membership::home` ranks the replicas for one key. A fixed key gives the whole shard one home.
fn home_key() -> Key {
    Key::internal(format_args!("home"))
}

/// Why a call has no further part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoAnswer {
    Silent,
    /// The peer or the connection has ended the call.
    Ended,
    /// The request is too long for the peer's release, or for the memory of either node. It has had no effect.
    Refused,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PeerFault {
    Silent,
    Unfit,
}

pub(crate) struct Liveness {
    caller: PeerCaller,
    faults: Mutex<BTreeSet<(NodeId, PeerFault)>>,
}

impl Liveness {
    pub(super) fn new(caller: PeerCaller) -> Arc<Self> {
        Arc::new(Self { caller, faults: Mutex::default() })
    }

    /// Makes a call on which the peer must not fall silent.
    pub(crate) async fn call(
        self: &Arc<Self>,
        node: &NodeId,
        patience: Patience,
        message: &PeerMessage,
        payload: &[u8],
    ) -> Result<WatchedCall, NoAnswer> {
        let opened = self.caller.call(node, message, payload);
        let mut silence = Silence::new(patience);
        let parts = self.unless_silent(node, &mut silence, opened).await?.map_err(|_| NoAnswer::Ended)?;
        Ok(WatchedCall { liveness: Arc::clone(self), node: node.clone(), silence, parts })
    }

    /// Whether the peer answers a ping within the `patience`, or without one, before its connection ends.
    pub(crate) async fn answers_ping(self: &Arc<Self>, node: &NodeId, patience: Option<Patience>) -> bool {
        match patience {
            Some(patience) => {
                self.unless_silent(node, &mut Silence::new(patience), self.caller.ping(node)).await == Ok(true)
            }
            None => self.caller.ping(node).await,
        }
    }

    /// The shard's home among the replicas that are connected and `is_eligible`. `None` if that is this node, or there is none.
    pub(crate) fn home(&self, shard: &ShardId, is_eligible: impl Fn(&NodeId) -> bool) -> Option<NodeId> {
        self.first_for(shard, &home_key(), is_eligible)
    }

    fn first_for(&self, shard: &ShardId, key: &Key, is_eligible: impl Fn(&NodeId) -> bool) -> Option<NodeId> {
        let (membership, links, me) =
            (self.caller.handshake.membership(), self.caller.links(), self.caller.handshake.node());
        let is_candidate =
            |node: &NodeId| *node == me || (links.iter().any(|link| link.node == *node) && is_eligible(node));
        membership
            .home(shard, key, |member| is_candidate(&member.node))
            .map(|home| home.node.clone())
            .filter(|home| *home != me)
    }

    /// The same among those that are neither silent nor unfit, and not in `except`.
    pub(crate) fn best_replica(&self, shard: &ShardId, except: &[NodeId]) -> Option<NodeId> {
        self.best_replica_for(shard, &home_key(), except)
    }

    /// The same by the ranking of another key, for work that is to be spread.
    pub(crate) fn best_replica_for(&self, shard: &ShardId, key: &Key, except: &[NodeId]) -> Option<NodeId> {
        let faults = self.faults.lock().clone();
        self.first_for(shard, key, |node| !except.contains(node) && faults.iter().all(|(faulty, _)| faulty != node))
    }

    pub(super) fn is_silent(&self, node: &NodeId) -> bool {
        self.faults.lock().contains(&(node.clone(), PeerFault::Silent))
    }

    pub(crate) fn silent_peers(&self) -> Vec<NodeId> {
        let faults = self.faults.lock();
        faults.iter().filter(|(_, fault)| *fault == PeerFault::Silent).map(|(node, _)| node.clone()).collect()
    }

    /// This node has found the peer silent, or another node says that it has.
    pub(crate) fn on_silent(self: &Arc<Self>, node: &NodeId) {
        let (caller, to) = (self.caller.clone(), node.clone());
        self.avoid_until(node, PeerFault::Silent, async move { caller.ping(&to).await });
    }

    pub(crate) fn on_unfit(self: &Arc<Self>, node: &NodeId) {
        self.avoid_until(node, PeerFault::Unfit, tokio::time::sleep(UNFIT_FOR));
    }

    pub(crate) fn round_trip(&self, node: &NodeId) -> Option<Duration> {
        self.caller.links().iter().find(|link| link.node == *node).map(|link| link.round_trip)
    }

    /// Waits for as long as the node may say nothing, and judges nothing.
    pub(crate) async fn outwait(&self, node: &NodeId, patience: Patience) {
        Silence::new(patience).outlast_patience(|| self.round_trip(node)).await;
    }

    async fn unless_silent<T>(
        self: &Arc<Self>,
        node: &NodeId,
        silence: &mut Silence,
        awaited: impl Future<Output = T>,
    ) -> Result<T, NoAnswer> {
        let output = tokio::select! {
            biased;
            output = awaited => Ok(output),
            () = silence.outlast_patience(|| self.round_trip(node)) => Err(NoAnswer::Silent),
        };
        *silence = Silence::new(silence.patience);
        output.inspect_err(|_| self.on_silent(node))
    }

    fn avoid_until(self: &Arc<Self>, node: &NodeId, fault: PeerFault, end: impl Future + Send + 'static) {
        let (this, entry) = (Arc::downgrade(self), (node.clone(), fault));
        if self.faults.lock().insert(entry.clone()) {
            tokio::spawn(async move {
                end.await;
                this.upgrade().map(|this| this.faults.lock().remove(&entry))
            });
        }
    }
}

/// The time for which a peer has said nothing. Heartbeats are counted, not time, so that a pause of this node is not blamed on the other.
struct Silence {
    patience: Patience,
    missed: u32,
    next_heartbeat: Option<Pin<Box<Sleep>>>,
}

impl Silence {
    fn new(patience: Patience) -> Self {
        Self { patience, missed: 0, next_heartbeat: None }
    }

    /// Returns once the patience is used up. If it is cancelled, the next wait goes on where this one was.
    async fn outlast_patience(&mut self, round_trip: impl Fn() -> Option<Duration>) {
        let Patience { heartbeat, missed_max } = self.patience;
        while self.missed < missed_max {
            let transit =
                if self.missed + 1 == missed_max { 2 * round_trip().unwrap_or_default() } else { Duration::ZERO };
            self.next_heartbeat.get_or_insert_with(|| Box::pin(tokio::time::sleep(heartbeat + transit))).await;
            (self.missed, self.next_heartbeat) = (self.missed + 1, None);
        }
    }
}

/// A call whose peer is judged by how promptly it answers. Dropping it ends the call.
pub(crate) struct WatchedCall {
    liveness: Arc<Liveness>,
    node: NodeId,
    silence: Silence,
    parts: AnswerParts,
}

impl WatchedCall {
    /// The next part of the answer. Cancel-safe, and a wait that was cancelled still counts against the peer.
    pub(crate) async fn next(&mut self) -> Result<Bytes, NoAnswer> {
        let part = self.liveness.unless_silent(&self.node, &mut self.silence, self.parts.recv()).await?;
        part.and_then(Result::ok).ok_or(NoAnswer::Ended)
    }

    pub(crate) fn set_patience(&mut self, patience: Patience) {
        self.silence = Silence::new(patience);
    }

    pub(crate) fn node(&self) -> &NodeId {
        &self.node
    }

    /// The peer has answered that it cannot serve.
    pub(crate) fn on_unfit(&self) {
        self.liveness.on_unfit(&self.node);
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.parts.is_closed()
    }
}
