//! An in-process transport for tests and simulation. It has no sockets and no TLS, but the same hellos, limits and
//! events as the real one. Links can be cut, and [`NetworkModel`] injects network faults.
//!
//! Each end of a link pulls from the other end's queues, so unread messages wait at the sender, as they would with
//! QUIC. All of a node's work here runs on that node's runtime. So the nodes of one network may have separate runtimes
//! and clocks, and pause or die with their runtime.
//!
//! A *hello* is the first message of a connection, by which a node accepts or refuses its peer. A *link* is one node's end of a connection,
//! and both ends share a `Wire`. Each node's `Registry` holds its links, and its `Dialer` keeps dialling the addresses that it was given.

mod link;
mod network_model;
mod streams;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use outrigger_log::{GroupId, PerGroup, Stream};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::dialer::{Connector, DialOutcome, Dialer};
use super::refusal::{ConnectionStage, Refusals, too_many_peers};
use super::registry::{Registration, Registry};
use super::{
    CALL_ANSWERS_MAX, CallError, HELLO_BYTES_MAX, Handshake, Inbox, InboxSender, Lane, Link, REQUEST_BYTES_MAX,
    Refusal, SendError, Transport,
};
use crate::types::NodeId;
use link::{MemoryLink, Wire, run_call, run_link_end};
pub use network_model::{KEEP_ALIVE, MessageOutcome, NetworkModel, TrafficKind};
use network_model::{PerfectNetwork, deliver_packet};

/// Short, because redialling costs nothing here and a test should not wait.
const BACKOFF_MAX: Duration = Duration::from_millis(200);
/// How long `close` waits for queued messages to be delivered.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for a peer to answer a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// What connects the nodes of one test.
pub struct Network {
    model: Arc<dyn NetworkModel>,
    topology: Mutex<Topology>,
}

/// How the peers of a killed node learn of its death.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KillMode {
    /// Its links break at once, as when its host answers for it with stateless resets.
    Reset,
    /// Its peers find it silent, after [`NetworkModel::idle_limit`]; at once if there is none.
    Silent,
}

/// Which nodes are on the network, and which pairs are cut off from each other.
#[derive(Default)]
struct Topology {
    nodes: HashMap<SocketAddr, Weak<MemoryNode>>,
    addrs: HashMap<NodeId, SocketAddr>,
    cuts: HashSet<(NodeId, NodeId)>,
    /// How many addresses were handed out.
    joined: u16,
}

/// A node's transport on a [`Network`]. Dropping it closes it.
pub struct MemoryTransport {
    shared: Arc<MemoryNode>,
}

/// One node's state on the network.
struct MemoryNode {
    network: Arc<Network>,
    /// Runs all that this node does here.
    handle: Handle,
    /// Killed: nothing that still happens to it concerns its peers.
    dead: AtomicBool,
    node: NodeId,
    /// Random. It tells a restarted node from its former self.
    process_id: u64,
    addr: SocketAddr,
    handshake: Arc<dyn Handshake>,
    registry: Registry<MemoryLink>,
    dialer: Dialer,
    refusals: Refusals,
    inbox: InboxSender,
    /// Takes the streams that peers open.
    streams: Mutex<PerGroup<Option<mpsc::Sender<Stream>>>>,
}

impl Network {
    /// A network without nodes, where everything arrives at once and in order.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Self::with_model(Arc::new(PerfectNetwork))
    }

    /// A network without nodes, with this fault model.
    #[must_use]
    pub fn with_model(model: Arc<dyn NetworkModel>) -> Arc<Self> {
        Arc::new(Self { model, topology: Mutex::default() })
    }

    /// Adds a node, which lives on the runtime that this is called on. A name keeps its address once its former holder is
    /// gone.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn join(self: &Arc<Self>, node: NodeId, handshake: Arc<dyn Handshake>) -> (Arc<MemoryTransport>, Inbox) {
        let (to_inbox, inbox) = Inbox::channel();
        let mut topology = self.topology.lock();
        let addr = topology.address_for(&node);
        let shared = Arc::new(MemoryNode {
            network: Arc::clone(self),
            handle: Handle::current(),
            dead: AtomicBool::new(false),
            node,
            process_id: rand::random(),
            addr,
            handshake,
            registry: Registry::new(),
            dialer: Dialer::new(BACKOFF_MAX),
            refusals: Refusals::new(),
            inbox: to_inbox,
            streams: Mutex::default(),
        });
        topology.nodes.insert(addr, Arc::downgrade(&shared));
        (Arc::new(MemoryTransport { shared }), inbox)
    }

    /// Cuts what connects two nodes, in both directions, until [`Self::heal`]; their connection ends at once.
    pub fn cut(&self, a: &NodeId, b: &NodeId) {
        let mut topology = self.topology.lock();
        topology.cuts.insert(pair(a, b));
        let nodes: Vec<_> = topology.nodes.values().filter_map(Weak::upgrade).collect();
        drop(topology);
        for node in nodes.iter().filter(|node| node.node == *a) {
            if let Some(link) = node.registry.get(b) {
                link.wire.cut("it is silent");
            }
        }
    }

    /// Restores what [`Self::cut`] cut.
    pub fn heal(&self, a: &NodeId, b: &NodeId) {
        self.topology.lock().cuts.remove(&pair(a, b));
    }

    /// Kills the nodes of that name, before their runtime is dropped. Their unsent messages are lost and their open calls
    /// break. The next node with that name counts as another process.
    pub fn kill(&self, node: &NodeId, ending: KillMode) {
        let mut topology = self.topology.lock();
        let same_named_nodes: Vec<_> =
            topology.nodes.values().filter_map(Weak::upgrade).filter(|joined_node| joined_node.node == *node).collect();
        for killed in same_named_nodes {
            killed.dead.store(true, Ordering::Release);
            killed.dialer.close();
            topology.nodes.remove(&killed.addr);
            for link in killed.registry.all() {
                link.close_and_clear();
                if ending == KillMode::Reset || self.model.idle_limit().is_none() {
                    link.wire.cut("its process is gone");
                }
            }
        }
    }

    /// The node at `addr`, unless there is none or it is cut off from `from`.
    fn reach(&self, from: &NodeId, addr: SocketAddr) -> Option<Arc<MemoryNode>> {
        let topology = self.topology.lock();
        let peer = topology.nodes.get(&addr)?.upgrade()?;
        (!topology.cuts.contains(&pair(from, &peer.node))).then_some(peer)
    }

    /// Removes the node, unless another node has taken its address since.
    fn leave(&self, node: &Arc<MemoryNode>) {
        let mut topology = self.topology.lock();
        if topology
            .nodes
            .get(&node.addr)
            .is_some_and(|joined_node| std::ptr::eq(joined_node.as_ptr(), Arc::as_ptr(node)))
        {
            topology.nodes.remove(&node.addr);
        }
    }
}

impl Topology {
    /// The address that this name had before, if it is free. Otherwise a new, made-up one.
    fn address_for(&mut self, node: &NodeId) -> SocketAddr {
        if let Some(addr) = self.addrs.get(node)
            && !self.nodes.contains_key(addr)
        {
            return *addr;
        }
        self.joined += 1;
        let [high, low] = self.joined.to_be_bytes();
        let addr = SocketAddr::from(([10, 0, high, low], 7117));
        self.addrs.insert(node.clone(), addr);
        addr
    }
}

/// The two names in sorted order, so that a cut is found from either side.
fn pair(a: &NodeId, b: &NodeId) -> (NodeId, NodeId) {
    (a.min(b).clone(), a.max(b).clone())
}

impl Connector for MemoryNode {
    type Link = MemoryLink;

    async fn attempt(self: Arc<Self>, addr: SocketAddr) -> DialOutcome {
        timeout(HANDSHAKE_TIMEOUT, self.shake_hands(addr)).await.unwrap_or(DialOutcome::Failed)
    }

    fn registry(&self) -> &Registry<MemoryLink> {
        &self.registry
    }
}

impl MemoryNode {
    fn model(&self) -> &dyn NetworkModel {
        &*self.network.model
    }

    /// What this node sends, after the network model has had the chance to rewrite it.
    fn rewrite_outgoing(&self, kind: TrafficKind, bytes: Bytes) -> Bytes {
        self.model().said(&self.node, kind, bytes)
    }

    fn hello(&self, peer: &NodeId) -> Bytes {
        self.rewrite_outgoing(TrafficKind::Hello, self.handshake.hello(peer))
    }

    fn is_dead(&self) -> bool {
        self.dead.load(Ordering::Acquire)
    }

    /// Simulates dialling `addr`: waits out the round trips, has both nodes check each other's hello, and connects them.
    async fn shake_hands(self: Arc<Self>, addr: SocketAddr) -> DialOutcome {
        let Some(peer) = self.network.reach(&self.node, addr) else { return DialOutcome::Failed };
        if peer.process_id == self.process_id {
            return DialOutcome::Myself;
        }
        // One round trip for TLS, one for the hellos.
        for _ in 0..2 {
            deliver_packet(self.model(), &self.node, &peer.node).await;
            deliver_packet(self.model(), &peer.node, &self.node).await;
        }
        self.registry.record_address(addr, &peer.node);
        let own_hello = self.hello(&peer.node);
        // A paused peer does not answer.
        let answer = peer.handle.spawn(Arc::clone(&peer).answer(Arc::clone(&self), own_hello.clone()));
        let Ok((peer_accepts, peer_hello)) = answer.await else { return DialOutcome::Failed };
        let we_accept = self.accepts_hello(&peer, &peer_hello);
        if !(we_accept && peer_accepts) {
            return DialOutcome::Refused;
        }
        if peer.node < self.node {
            connect_pair(&peer, own_hello, &self, peer_hello)
        } else {
            connect_pair(&self, peer_hello, &peer, own_hello)
        }
    }

    /// Whether this node accepts the hello of a dialling node, and its own hello in reply.
    async fn answer(self: Arc<Self>, dialer: Arc<Self>, hello: Bytes) -> (bool, Bytes) {
        (self.accepts_hello(&dialer, &hello), self.hello(&dialer.node))
    }

    /// Whether this node accepts the peer's hello. A refusal is noted at both ends.
    fn accepts_hello(&self, peer: &Self, hello: &[u8]) -> bool {
        let verdict = if peer.node == self.node {
            Err(format!("two nodes are called {}", self.node))
        } else if hello.len() > HELLO_BYTES_MAX {
            Err(format!("a hello of {} bytes", hello.len()))
        } else if !self.registry.has_capacity(&peer.node) {
            Err(too_many_peers())
        } else {
            self.handshake.check(&peer.node, hello)
        };
        if let Err(reason) = &verdict {
            self.refusals.record(ConnectionStage::Hello, peer.addr, Some(&peer.node), reason);
            let explained = peer.handshake.explain_refusal(&self.node, reason);
            peer.refusals.record(ConnectionStage::TheirHello, self.addr, Some(&self.node), &explained);
        }
        verdict.is_ok()
    }
}

/// Connects two nodes that have accepted each other's hellos, and hands each the other's hello. The node with the `smaller` name decides
/// whether the link is kept (`registry.rs`).
fn connect_pair(
    smaller: &Arc<MemoryNode>,
    hello_to_smaller: Bytes,
    larger: &Arc<MemoryNode>,
    hello_to_larger: Bytes,
) -> DialOutcome {
    let wire = Arc::new(Wire::default());
    // The connection's random id. 0 would mean none.
    let token = rand::random_range(1..=u64::MAX);
    let smaller_end = MemoryLink::to(larger, token, &wire);
    let larger_end = MemoryLink::to(smaller, token, &wire);
    // One handshake at a time, or two could be registered in opposite orders at the two ends.
    let topology = smaller.network.topology.lock();
    if smaller.is_dead() || larger.is_dead() || topology.cuts.contains(&pair(&smaller.node, &larger.node)) {
        return DialOutcome::Failed;
    }
    // The smaller node decides, from the larger one's report on their previous link. The larger follows.
    let report = larger.registry.report_for(&smaller.node);
    let replaced_at_smaller = match smaller.registry.admit(&smaller_end, report) {
        Registration::Kept(replaced) => replaced,
        Registration::Duplicate => return DialOutcome::Connected,
        Registration::TooMany => return DialOutcome::Refused,
    };
    let Registration::Kept(replaced_at_larger) = larger.registry.register_unconditionally(&larger_end) else {
        wire.cut("no room for another peer");
        smaller.registry.remove(&smaller_end);
        return DialOutcome::Refused;
    };
    drop(topology);
    smaller.handle.spawn(run_link_end(
        Arc::clone(smaller),
        Arc::clone(&smaller_end),
        Arc::clone(&larger_end),
        hello_to_smaller,
        replaced_at_smaller,
    ));
    larger.handle.spawn(run_link_end(Arc::clone(larger), larger_end, smaller_end, hello_to_larger, replaced_at_larger));
    DialOutcome::Connected
}

impl MemoryTransport {
    /// Leaves the network and ends all links at once, without waiting for queued messages as `close` does.
    fn abort(&self) {
        self.shared.dialer.close();
        if self.shared.is_dead() {
            return;
        }
        self.shared.network.leave(&self.shared);
        for link in self.shared.registry.all() {
            link.wire.cut(super::LEAVING);
        }
    }
}

#[async_trait]
impl Transport for MemoryTransport {
    fn local_addr(&self) -> SocketAddr {
        self.shared.addr
    }

    fn dial(&self, addr: SocketAddr) {
        if addr != self.shared.addr {
            self.shared.dialer.dial(Arc::clone(&self.shared), addr);
        }
    }

    fn forget(&self, addr: SocketAddr) {
        self.shared.dialer.forget(addr);
        self.shared.registry.forget(addr);
    }

    fn redial(&self) {
        self.shared.dialer.redial();
    }

    fn awaits_connection(&self) -> bool {
        self.shared.dialer.awaits_connection(&self.shared.registry)
    }

    fn greet_again(&self, node: &NodeId) {
        if let Some(link) = self.shared.registry.get(node) {
            link.wire.cut("its hello is to be judged anew");
        }
    }

    fn send(&self, to: &NodeId, message: Bytes) -> Result<(), SendError> {
        let link = self.shared.registry.get(to).ok_or(SendError::NotConnected)?;
        link.queue(Lane::Protocol).push(self.shared.rewrite_outgoing(TrafficKind::Message, message))
    }

    fn gossip(&self, to: SocketAddr, message: Bytes) -> Result<(), SendError> {
        self.shared.registry.at(to).ok_or(SendError::NotConnected)?.queue(Lane::Gossip).push(message)
    }

    async fn call(&self, to: &NodeId, request: Bytes) -> Result<mpsc::Receiver<Result<Bytes, CallError>>, CallError> {
        let not_connected = || CallError::NotConnected(to.clone());
        if request.len() > REQUEST_BYTES_MAX {
            return Err(CallError::TooLarge { bytes: request.len() });
        }
        let link = self.shared.registry.get(to).ok_or_else(not_connected)?;
        let request = self.shared.rewrite_outgoing(TrafficKind::Request, request);
        let permit = link.permit(&link.calls).await?;
        let (to_caller, answers) = mpsc::channel(CALL_ANSWERS_MAX);
        self.shared.handle.spawn(run_call(Arc::clone(&self.shared), link, request, to_caller, permit));
        Ok(answers)
    }

    async fn open_stream(&self, to: &NodeId, group: GroupId) -> Result<Stream, CallError> {
        let link = self.shared.registry.get(to).ok_or_else(|| CallError::NotConnected(to.clone()))?;
        let permit = link.permit(&link.streams).await?;
        Ok(streams::open(&self.shared, link, group, permit))
    }

    fn accept_streams(&self, group: GroupId, accepted: mpsc::Sender<Stream>) {
        self.shared.streams.lock()[group] = Some(accepted);
    }

    fn links(&self) -> Vec<Link> {
        let links = self.shared.registry.all();
        let describe = |link: &Arc<MemoryLink>| Link {
            node: link.peer_name.clone(),
            addr: link.peer_addr,
            round_trip: self.shared.model().round_trip(),
        };
        links.iter().map(describe).collect()
    }

    fn refusals(&self) -> Vec<Refusal> {
        self.shared.refusals.all()
    }

    async fn close(&self) {
        self.shared.dialer.close();
        let links = self.shared.registry.all();
        links.iter().for_each(|link| link.close_queues());
        let flush = async {
            for link in &links {
                link.flushed.wait().await;
            }
        };
        let _ = timeout(FLUSH_TIMEOUT, flush).await;
        self.abort();
    }
}

impl Drop for MemoryTransport {
    fn drop(&mut self) {
        self.abort();
    }
}
