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

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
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
use link::{MemoryLink, Wire, carry, run};
pub use network_model::{Fate, KEEP_ALIVE, NetworkModel, TrafficKind};
use network_model::{PerfectNetwork, pass};

// The name that was released.
#[doc(hidden)]
pub use network_model::TrafficKind as Words;

// The name that was released.
#[doc(hidden)]
pub use network_model::NetworkModel as Weather;

/// Short, because redialling costs nothing here and a test should not wait.
const BACKOFF_MAX: Duration = Duration::from_millis(200);
/// How long `close` waits for queued messages to be delivered.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for a peer to answer a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// What connects the nodes of one test.
pub struct Network {
    model: Arc<dyn NetworkModel>,
    world: Mutex<World>,
}

/// How the peers of a killed node learn of its death.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// Its links break at once, as when its host answers for it with stateless resets.
    Reset,
    /// Its peers find it silent, after [`NetworkModel::idle_limit`]; at once if there is none.
    Silent,
}

/// Which nodes are on the network, and which pairs are cut off from each other.
#[derive(Default)]
struct World {
    nodes: HashMap<SocketAddr, Weak<NetworkState>>,
    addrs: HashMap<NodeId, SocketAddr>,
    cuts: HashSet<(NodeId, NodeId)>,
    /// How many addresses were handed out.
    joined: u16,
}

/// A node's transport on a [`Network`]. Dropping it closes it.
pub struct MemoryTransport {
    shared: Arc<NetworkState>,
}

/// One node's state on the network.
struct NetworkState {
    network: Arc<Network>,
    /// Runs all that this node does here.
    handle: Handle,
    /// Killed: nothing that still happens to it concerns its peers.
    dead: AtomicBool,
    node: NodeId,
    /// A random id of this node's process.
    run: u64,
    addr: SocketAddr,
    handshake: Arc<dyn Handshake>,
    registry: Registry<MemoryLink>,
    dialer: Dialer,
    refusals: Refusals,
    inbox: InboxSender,
}

impl Network {
    /// A network without nodes, where everything arrives at once and in order.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Self::under(Arc::new(PerfectNetwork))
    }

    /// A network without nodes, with this fault model.
    #[must_use]
    pub fn under(model: Arc<dyn NetworkModel>) -> Arc<Self> {
        Arc::new(Self { model, world: Mutex::default() })
    }

    /// Adds a node, which lives on the runtime that this is called on. A name keeps its address once its former holder is
    /// gone.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn join(self: &Arc<Self>, node: NodeId, handshake: Arc<dyn Handshake>) -> (Arc<MemoryTransport>, Inbox) {
        let (to_inbox, inbox) = Inbox::channel();
        let mut world = self.world.lock();
        let addr = world.address_for(&node);
        let shared = Arc::new(NetworkState {
            network: Arc::clone(self),
            handle: Handle::current(),
            dead: AtomicBool::new(false),
            node,
            run: rand::random(),
            addr,
            handshake,
            registry: Registry::new(),
            dialer: Dialer::new(BACKOFF_MAX),
            refusals: Refusals::new(),
            inbox: to_inbox,
        });
        world.nodes.insert(addr, Arc::downgrade(&shared));
        (Arc::new(MemoryTransport { shared }), inbox)
    }

    /// Cuts what connects two nodes, in both directions, until [`Self::heal`]; their connection ends at once.
    pub fn cut(&self, a: &NodeId, b: &NodeId) {
        let mut world = self.world.lock();
        world.cuts.insert(pair(a, b));
        let nodes: Vec<_> = world.nodes.values().filter_map(Weak::upgrade).collect();
        drop(world);
        for node in nodes.iter().filter(|node| node.node == *a) {
            if let Some(link) = node.registry.get(b) {
                link.wire.cut("it is silent");
            }
        }
    }

    /// Restores what [`Self::cut`] cut.
    pub fn heal(&self, a: &NodeId, b: &NodeId) {
        self.world.lock().cuts.remove(&pair(a, b));
    }

    /// Kills the nodes of that name, before their runtime is dropped. Their unsent messages are lost and their open calls
    /// break. The next node with that name counts as another process.
    pub fn kill(&self, node: &NodeId, ending: Ending) {
        let mut world = self.world.lock();
        let held: Vec<_> = world.nodes.values().filter_map(Weak::upgrade).filter(|held| held.node == *node).collect();
        for killed in held {
            killed.dead.store(true, Ordering::Release);
            killed.dialer.close();
            world.nodes.remove(&killed.addr);
            for link in killed.registry.all() {
                link.abandon();
                if ending == Ending::Reset || self.model.idle_limit().is_none() {
                    link.wire.cut("its process is gone");
                }
            }
        }
    }

    /// The node at `addr`, unless there is none or it is cut off from `from`.
    fn reach(&self, from: &NodeId, addr: SocketAddr) -> Option<Arc<NetworkState>> {
        let world = self.world.lock();
        let peer = world.nodes.get(&addr)?.upgrade()?;
        (!world.cuts.contains(&pair(from, &peer.node))).then_some(peer)
    }

    /// Removes the node, unless another node has taken its address since.
    fn leave(&self, node: &Arc<NetworkState>) {
        let mut world = self.world.lock();
        if world.nodes.get(&node.addr).is_some_and(|held| std::ptr::eq(held.as_ptr(), Arc::as_ptr(node))) {
            world.nodes.remove(&node.addr);
        }
    }
}

impl World {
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

impl Connector for NetworkState {
    type Link = MemoryLink;

    async fn attempt(self: Arc<Self>, addr: SocketAddr) -> DialOutcome {
        timeout(HANDSHAKE_TIMEOUT, self.shake_hands(addr)).await.unwrap_or(DialOutcome::Failed)
    }

    fn registry(&self) -> &Registry<MemoryLink> {
        &self.registry
    }
}

impl NetworkState {
    fn model(&self) -> &dyn NetworkModel {
        &*self.network.model
    }

    /// What this node sends, after the network model has had the chance to rewrite it.
    fn said(&self, words: TrafficKind, bytes: Bytes) -> Bytes {
        self.model().said(&self.node, words, bytes)
    }

    fn hello(&self, peer: &NodeId) -> Bytes {
        self.said(TrafficKind::Hello, self.handshake.hello(peer))
    }

    fn is_dead(&self) -> bool {
        self.dead.load(Ordering::Acquire)
    }

    /// Simulates dialling `addr`: waits out the round trips, has both nodes check each other's hello, and connects them.
    async fn shake_hands(self: Arc<Self>, addr: SocketAddr) -> DialOutcome {
        let Some(peer) = self.network.reach(&self.node, addr) else { return DialOutcome::Failed };
        if peer.run == self.run {
            return DialOutcome::Myself;
        }
        // One round trip for TLS, one for the hellos.
        for _ in 0..2 {
            pass(self.model(), &self.node, &peer.node).await;
            pass(self.model(), &peer.node, &self.node).await;
        }
        // Note which node is at this address. Below, `to_peer` and `to_us` are the two hellos, and `theirs` and `ours` the verdicts.
        self.registry.found(addr, &peer.node);
        let to_peer = self.hello(&peer.node);
        // A paused peer does not answer.
        let answer = peer.handle.spawn(Arc::clone(&peer).answer(Arc::clone(&self), to_peer.clone()));
        let Ok((theirs, to_us)) = answer.await else { return DialOutcome::Failed };
        let ours = self.accepts_hello(&peer, &to_us);
        if !(ours && theirs) {
            return DialOutcome::Refused;
        }
        if peer.node < self.node {
            connect_pair(&peer, to_peer, &self, to_us)
        } else {
            connect_pair(&self, to_us, &peer, to_peer)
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
            self.refusals.note(ConnectionStage::Hello, peer.addr, Some(&peer.node), reason);
            peer.refusals.note(ConnectionStage::TheirHello, self.addr, Some(&self.node), reason);
        }
        verdict.is_ok()
    }
}

/// Connects two nodes that have accepted each other's hellos, and hands each the other's hello. The node with the `smaller` name decides
/// whether the link is kept (`registry.rs`).
fn connect_pair(
    smaller: &Arc<NetworkState>,
    to_smaller: Bytes,
    larger: &Arc<NetworkState>,
    to_larger: Bytes,
) -> DialOutcome {
    let wire = Arc::new(Wire::default());
    // The connection's random id. 0 would mean none.
    let token = rand::random_range(1..=u64::MAX);
    // The two ends of the link: `down` belongs to the smaller node, and `up` to the larger.
    let (down, up) = (MemoryLink::to(larger, token, &wire), MemoryLink::to(smaller, token, &wire));
    // One handshake at a time, or two could be registered in opposite orders at the two ends.
    let world = smaller.network.world.lock();
    if smaller.is_dead() || larger.is_dead() || world.cuts.contains(&pair(&smaller.node, &larger.node)) {
        return DialOutcome::Failed;
    }
    // The smaller node decides from what the larger knows, and the larger follows. Each gets the link that the new one replaces, if any.
    let known = larger.registry.knowledge(&smaller.node);
    let before = match smaller.registry.admit(&down, known) {
        Registration::Kept(before) => before,
        Registration::Duplicate => return DialOutcome::Connected,
        Registration::TooMany => return DialOutcome::Refused,
    };
    let Registration::Kept(before_larger) = larger.registry.obey(&up) else {
        wire.cut("no room for another peer");
        smaller.registry.remove(&down);
        return DialOutcome::Refused;
    };
    drop(world);
    smaller.handle.spawn(run(Arc::clone(smaller), Arc::clone(&down), Arc::clone(&up), to_smaller, before));
    larger.handle.spawn(run(Arc::clone(larger), up, down, to_larger, before_larger));
    DialOutcome::Connected
}

impl MemoryTransport {
    /// Leaves the network and ends all links at once, without waiting for queued messages as `close` does.
    fn shut(&self) {
        self.shared.dialer.close();
        if self.shared.is_dead() {
            return;
        }
        self.shared.network.leave(&self.shared);
        for link in self.shared.registry.all() {
            link.wire.cut("leaving");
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

    fn greet_again(&self, node: &NodeId) {
        if let Some(link) = self.shared.registry.get(node) {
            link.wire.cut("its hello is to be judged anew");
        }
    }

    fn send(&self, to: &NodeId, message: Bytes) -> Result<(), SendError> {
        let link = self.shared.registry.get(to).ok_or(SendError::NotConnected)?;
        link.queue(Lane::Protocol).push(self.shared.said(TrafficKind::Message, message))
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
        let request = self.shared.said(TrafficKind::Request, request);
        let permit = tokio::select! {
            permit = Arc::clone(&link.calls).acquire_owned() => permit.map_err(|_| link.broken())?,
            () = link.wire.cut.cancelled() => return Err(link.broken()),
        };
        let (to_caller, answers) = mpsc::channel(CALL_ANSWERS_MAX);
        self.shared.handle.spawn(carry(Arc::clone(&self.shared), link, request, to_caller, permit));
        Ok(answers)
    }

    fn links(&self) -> Vec<Link> {
        let links = self.shared.registry.all();
        let describe = |link: &Arc<MemoryLink>| Link {
            node: link.node.clone(),
            addr: link.addr,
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
        links.iter().for_each(|link| link.finish());
        let flush = async {
            for link in &links {
                link.flushed.cancelled().await;
            }
        };
        let _ = timeout(FLUSH_TIMEOUT, flush).await;
        self.shut();
    }
}

impl Drop for MemoryTransport {
    fn drop(&mut self) {
        self.shut();
    }
}
