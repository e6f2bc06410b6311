//! The registry of connections: the one connection to each peer, and the decision which of two to keep.
//!
//! Two nodes may dial each other at the same moment. One may also have restarted, or have closed a connection that the other still
//! considers open. So that both keep the same connection, only the node with the smaller name decides. For each new connection:
//!
//! 1. The larger node reports its `PeerReport`: the token (a random id) of the last connection that it kept, and whether that is still
//!    open.
//! 2. The smaller node keeps the new connection if it has no open one, if the peer has restarted, or if the report shows that the peer has
//!    lost the current one (`admit`). Otherwise it closes the new one as a duplicate. A report that names an older token proves nothing,
//!    since the peer may not have heard of the current connection yet.
//! 3. If it keeps the connection, it sends the token, and the larger node replaces whatever connection it had (`register_unconditionally`).
//!
//! A peer's `Down` event must come before its next `Up`. So the registry remembers a closed connection until its end has been reported, and
//! hands it to the successor to wait for.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::watch;

use super::PEERS_MAX;
use crate::types::NodeId;

/// One connection, as far as the registry is concerned.
pub(super) trait LiveConnection: Send + Sync + 'static {
    fn node(&self) -> &NodeId;
    /// The peer's address.
    fn addr(&self) -> SocketAddr;
    /// Identifies the peer's process: a random number that it drew when it started. Another number means that it has restarted.
    fn process_id(&self) -> u64;
    /// The connection's number, drawn by the smaller of the two nodes.
    fn token(&self) -> u64;
    /// True once nothing can be sent any more.
    fn is_closed(&self) -> bool;
    /// Closes it because another connection replaces it.
    fn replace(&self);
}

/// What the larger node knows when it asks the smaller to keep a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PeerReport {
    /// The last token it learnt from this peer; 0 is none.
    pub(super) last_token: u64,
    /// Whether that connection is still open, as far as it knows.
    pub(super) is_open: bool,
}

/// The result of registering a connection.
pub(super) enum Registration<L> {
    /// It is kept. The connection that it replaces, if any, goes down first.
    Kept(Option<Arc<L>>),
    /// Another connection to the peer is kept instead.
    Duplicate,
    /// More peers than [`PEERS_MAX`].
    TooMany,
}

pub(super) struct Registry<L> {
    inner: RwLock<RegistryState<L>>,
    changed: watch::Sender<()>,
}

struct RegistryState<L> {
    peers: HashMap<NodeId, PeerEntry<L>>,
    /// The nodes that answered at the addresses that this node dials.
    dialled: HashMap<SocketAddr, NodeId>,
}

struct PeerEntry<L> {
    /// The current connection.
    link: Option<Arc<L>>,
    /// The previous connection, until its end has been reported.
    ending: Option<Arc<L>>,
    /// The token of the latest connection that was kept; 0 if none.
    last_token: u64,
}

impl<L> RegistryState<L> {
    /// Whether `node` can have an entry. The entries of disconnected peers do not count, since `put` evicts them.
    fn has_capacity(&self, node: &NodeId) -> bool {
        self.peers.len() < PEERS_MAX
            || self.peers.contains_key(node)
            || self.peers.values().any(|peer| !peer.is_connected())
    }
}

impl<L> PeerEntry<L> {
    fn is_connected(&self) -> bool {
        self.link.is_some() || self.ending.is_some()
    }
}

impl<L: LiveConnection> Registry<L> {
    pub(super) fn new() -> Self {
        let inner = RegistryState { peers: HashMap::new(), dialled: HashMap::new() };
        Self { inner: RwLock::new(inner), changed: watch::Sender::new(()) }
    }

    /// The connection to `node`. It may have ended a moment ago, but checking that would cost every sender a lock.
    pub(super) fn get(&self, node: &NodeId) -> Option<Arc<L>> {
        self.inner.read().peers.get(node)?.link.clone()
    }

    /// The connection to the node at `addr`: the one with that remote address, or else the one to the node that answered a dial there.
    pub(super) fn at(&self, addr: SocketAddr) -> Option<Arc<L>> {
        let inner = self.inner.read();
        let seen = inner.peers.values().filter_map(|peer| peer.link.as_ref()).find(|link| link.addr() == addr);
        seen.or_else(|| inner.peers.get(inner.dialled.get(&addr)?)?.link.as_ref()).cloned()
    }

    /// All open connections.
    pub(super) fn all(&self) -> Vec<Arc<L>> {
        let inner = self.inner.read();
        inner.peers.values().filter_map(|peer| peer.link.clone()).filter(|link| !link.is_closed()).collect()
    }

    /// Notes which node answered at an address that this node dials.
    pub(super) fn record_address(&self, addr: SocketAddr, node: &NodeId) {
        self.inner.write().dialled.insert(addr, node.clone());
    }

    /// Forgets which node answered there.
    pub(super) fn forget(&self, addr: SocketAddr) {
        self.inner.write().dialled.remove(&addr);
    }

    /// Notifies of every connection that comes or goes.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// What this node, being the larger, knows of its connection to `node`.
    pub(super) fn report_for(&self, node: &NodeId) -> PeerReport {
        let inner = self.inner.read();
        let Some(peer) = inner.peers.get(node) else { return PeerReport { last_token: 0, is_open: false } };
        let is_open = peer.link.as_ref().is_some_and(|link| !link.is_closed());
        PeerReport { last_token: peer.last_token, is_open }
    }

    /// Whether a connection to `node` fits within the limit. A peer over the limit is refused before it relies on the connection.
    pub(super) fn has_capacity(&self, node: &NodeId) -> bool {
        self.inner.read().has_capacity(node)
    }

    /// Decides, on the node with the smaller name, whether to keep the new connection `link`. `report` is the peer's report.
    pub(super) fn admit(&self, link: &Arc<L>, report: PeerReport) -> Registration<L> {
        self.put(link, |old| {
            // The peer knew the current connection, and has seen it close.
            let lost = report.last_token == old.token() && !report.is_open;
            old.is_closed() || old.process_id() != link.process_id() || lost
        })
    }

    /// Keeps `link`, as the other node has decided.
    pub(super) fn register_unconditionally(&self, link: &Arc<L>) -> Registration<L> {
        self.put(link, |_| true)
    }

    /// Makes `link` the connection to its peer, unless there already is one for which `is_replaceable` is false.
    fn put(&self, link: &Arc<L>, is_replaceable: impl FnOnce(&L) -> bool) -> Registration<L> {
        let mut inner = self.inner.write();
        if !inner.has_capacity(link.node()) {
            return Registration::TooMany;
        }
        // The table is full: evict the entries of disconnected peers.
        if inner.peers.len() >= PEERS_MAX && !inner.peers.contains_key(link.node()) {
            inner.peers.retain(|_, peer| peer.is_connected());
        }
        let peer =
            inner.peers.entry(link.node().clone()).or_insert(PeerEntry { link: None, ending: None, last_token: 0 });
        if let Some(old) = &peer.link
            && !is_replaceable(old)
        {
            return Registration::Duplicate;
        }
        peer.last_token = link.token();
        let ending = peer.ending.take();
        let old = peer.link.replace(Arc::clone(link));
        drop(inner);
        if let Some(old) = &old {
            old.replace();
        }
        self.changed.send_replace(());
        // The new connection waits for its direct predecessor only. If that is `old`, then `old` itself waits for `ending`.
        Registration::Kept(old.or(ending))
    }

    /// Removes `link`, if it is still the current connection. Its successor waits for it until [`Self::on_down_reported`].
    pub(super) fn remove(&self, link: &Arc<L>) {
        let mut inner = self.inner.write();
        if let Some(peer) = inner.peers.get_mut(link.node())
            && peer.link.as_ref().is_some_and(|registered| Arc::ptr_eq(registered, link))
        {
            peer.ending = peer.link.take();
        }
        drop(inner);
        self.changed.send_replace(());
    }

    /// Learns that the end of `link` has been reported, and drops the last reference to it.
    pub(super) fn on_down_reported(&self, link: &Arc<L>) {
        let mut inner = self.inner.write();
        if let Some(peer) = inner.peers.get_mut(link.node())
            && peer.ending.as_ref().is_some_and(|registered| Arc::ptr_eq(registered, link))
        {
            peer.ending = None;
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    pub(in crate::transport) struct Fake {
        node: NodeId,
        process_id: u64,
        token: u64,
        closed: AtomicBool,
    }

    impl LiveConnection for Fake {
        fn node(&self) -> &NodeId {
            &self.node
        }
        fn addr(&self) -> SocketAddr {
            SocketAddr::from(([127, 0, 0, 1], 7117))
        }
        fn process_id(&self) -> u64 {
            self.process_id
        }
        fn token(&self) -> u64 {
            self.token
        }
        fn is_closed(&self) -> bool {
            self.closed.load(Ordering::Relaxed)
        }
        fn replace(&self) {
            self.closed.store(true, Ordering::Relaxed);
        }
    }

    /// A connection to node b, with the id of b's process and the connection's token.
    fn link(process_id: u64, token: u64) -> Arc<Fake> {
        Arc::new(Fake { node: NodeId::parse("b").unwrap(), process_id, token, closed: AtomicBool::new(false) })
    }

    /// The report of a peer that has not heard of any connection yet.
    const NO_CONNECTION_YET: PeerReport = PeerReport { last_token: 0, is_open: false };

    #[test]
    fn the_first_of_two_simultaneous_connections_is_kept() {
        let registry = Registry::new();
        let (first, second) = (link(1, 10), link(1, 11));
        assert!(matches!(registry.admit(&first, NO_CONNECTION_YET), Registration::Kept(None)));
        assert!(
            matches!(registry.admit(&second, NO_CONNECTION_YET), Registration::Duplicate),
            "the peer has not heard of token 10 yet"
        );
        let knows = PeerReport { last_token: 10, is_open: true };
        assert!(matches!(registry.admit(&second, knows), Registration::Duplicate));
        assert!(!first.is_closed());
    }

    #[test]
    fn a_connection_that_the_peer_has_lost_gives_way() {
        let registry = Registry::new();
        let (first, second, third) = (link(1, 10), link(1, 11), link(2, 12));
        assert!(matches!(registry.admit(&first, NO_CONNECTION_YET), Registration::Kept(None)));
        let lost = PeerReport { last_token: 10, is_open: false };
        assert!(matches!(registry.admit(&second, lost), Registration::Kept(Some(old)) if old.token == 10));
        assert!(first.is_closed());
        // The peer has restarted (process 2), so the new connection wins whatever its report says.
        assert!(
            matches!(registry.admit(&third, NO_CONNECTION_YET), Registration::Kept(Some(_))),
            "its process is a new one"
        );
    }

    #[test]
    fn a_new_connection_waits_until_the_end_of_the_old_one_is_reported() {
        let registry = Registry::new();
        let (first, second, third) = (link(1, 10), link(2, 11), link(3, 12));
        registry.register_unconditionally(&first);
        registry.remove(&first);
        assert!(registry.get(first.node()).is_none());
        assert!(
            matches!(registry.admit(&second, NO_CONNECTION_YET), Registration::Kept(Some(before)) if before.token == 10)
        );
        registry.on_down_reported(&first);
        registry.remove(&second);
        registry.on_down_reported(&second);
        assert!(matches!(registry.register_unconditionally(&third), Registration::Kept(None)));
    }

    #[test]
    fn a_peer_over_the_limit_is_refused_until_another_disconnects() {
        let registry = Registry::new();
        let peer = |n: usize| {
            let node = NodeId::parse(&format!("n{n}")).unwrap();
            Arc::new(Fake { node, process_id: 1, token: 10, closed: AtomicBool::new(false) })
        };
        let peers: Vec<_> = (0..=PEERS_MAX).map(peer).collect();
        let (one_more, others) = peers.split_last().unwrap();
        for peer in others {
            assert!(
                registry.has_capacity(peer.node())
                    && matches!(registry.admit(peer, NO_CONNECTION_YET), Registration::Kept(None))
            );
        }
        assert!(!registry.has_capacity(one_more.node()));
        assert!(matches!(registry.admit(one_more, NO_CONNECTION_YET), Registration::TooMany));
        // A peer that is already connected still fits.
        assert!(registry.has_capacity(others[7].node()), "a connected peer still fits");
        registry.remove(&others[7]);
        registry.on_down_reported(&others[7]);
        assert!(registry.has_capacity(one_more.node()));
        assert!(matches!(registry.admit(one_more, NO_CONNECTION_YET), Registration::Kept(None)));
    }

    #[test]
    fn removing_a_replaced_connection_leaves_its_successor() {
        let registry = Registry::new();
        let (first, second) = (link(1, 10), link(1, 11));
        registry.register_unconditionally(&first);
        registry.register_unconditionally(&second);
        registry.remove(&first);
        assert_eq!(registry.get(first.node()).map(|link| link.token), Some(11));
        assert_eq!(registry.report_for(first.node()), PeerReport { last_token: 11, is_open: true });
        registry.remove(&second);
        assert_eq!(registry.report_for(first.node()), PeerReport { last_token: 11, is_open: false });
    }
}
