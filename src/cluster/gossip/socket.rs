//! Implements the socket interface of chitchat, the gossip library, on top of this program's own transport.
//!
//! Incoming digests (lists of the nodes that a peer knows) are checked and rewritten here before chitchat sees them; `digest.rs` says why.
//! A *star* is how a large fleet gossips: observers talk only to voters, and only about a few nodes, the exchange's *scope* (`star.rs`).
//!
//! An exchange begins with a *SYN*, which carries the sender's digest. Variables call a message with a digest a `greeting`.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use chitchat::{Chitchat, ChitchatId, ChitchatMessage, Deserializable, NodeState, Serializable};
use metrics::Counter;
use parking_lot::Mutex;
use tokio::sync::{SetOnce, mpsc};

use super::super::hello::CLUSTER_ID_BYTES_MAX;
use super::PEERS_MAX;
use super::digest::{self, DigestMessage, GOSSIP_BYTES_MAX, OmissionCause};
use super::star::Star;
use crate::telemetry;
use crate::transport::{Link, Transport};
use crate::types::NodeId;

/// How many other clusters, and how many nodes over the limit, are named in the log.
const LOGGED_MAX: usize = 16;

/// Why something is ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Ignored {
    OtherCluster,
    TooLarge,
    TooMany,
}

/// The state that all gossip sockets of one node share. It outlives restarts of chitchat's server.
pub(super) struct GossipLine {
    cluster_id: String,
    transport: Arc<dyn Transport>,
    inbox: tokio::sync::Mutex<mpsc::Receiver<(SocketAddr, Bytes)>>,
    /// The node behind each advertised address. A connection may come from a different address than its node advertises.
    names: Mutex<HashMap<SocketAddr, NodeId>>,
    /// `None` unless the fleet gossips as a star.
    star: Mutex<Option<Star>>,
    /// What is ignored, by the reason, to log each once.
    logged: Mutex<BTreeSet<(Ignored, String)>>,
    malformed: AtomicU64,
    malformed_counter: Counter,
}

impl GossipLine {
    pub(super) fn new(
        cluster_id: String,
        transport: Arc<dyn Transport>,
        inbox: mpsc::Receiver<(SocketAddr, Bytes)>,
    ) -> Self {
        Self {
            cluster_id,
            transport,
            inbox: tokio::sync::Mutex::new(inbox),
            names: Mutex::default(),
            star: Mutex::default(),
            logged: Mutex::default(),
            malformed: AtomicU64::new(0),
            malformed_counter: metrics::counter!(telemetry::MESSAGES_MALFORMED),
        }
    }

    /// Replaces what is known of advertised addresses.
    pub(super) fn set_names(&self, names: HashMap<SocketAddr, NodeId>) {
        *self.names.lock() = names;
    }

    pub(super) fn set_star(&self, star: Option<Star>) {
        *self.star.lock() = star;
    }

    /// Sends a SYN over `link`, about the nodes of `scope`, or about all for `None`.
    pub(super) fn greet(&self, link: &Link, scope: Option<&[NodeId]>, chitchat: &Chitchat) {
        self.send_over(link.addr, digest::syn(known(chitchat, scope), &self.cluster_id));
    }

    /// Counts something that could not be read.
    pub(super) fn count_malformed(&self) {
        self.malformed.fetch_add(1, Ordering::Relaxed);
        self.malformed_counter.increment(1);
    }

    /// How much could not be read so far.
    pub(super) fn malformed(&self) -> u64 {
        self.malformed.load(Ordering::Relaxed)
    }

    /// The address of the connection to the node that advertises `to`, or `to` itself if no such node is known.
    pub(super) fn route(&self, to: SocketAddr) -> SocketAddr {
        let name = self.names.lock().get(&to).cloned();
        let Some(name) = name else { return to };
        self.transport.links().into_iter().find(|link| link.node == name).map_or(to, |link| link.addr)
    }

    /// Sends to an address that chitchat has named, which may be an advertised one. `send_over` takes a connection's own address.
    fn send(&self, to: SocketAddr, message: Vec<u8>) {
        // In a star chitchat only answers, and that goes where the question came from.
        self.send_over(if self.star.lock().is_some() { to } else { self.route(to) }, message);
    }

    fn send_over(&self, to: SocketAddr, message: Vec<u8>) {
        // Gossip is sent again and again, to everyone: what is lost here is of no consequence.
        if let Err(error) = self.transport.gossip(to, Bytes::from(message)) {
            tracing::trace!(%to, %error, "gossip not sent");
        }
    }

    /// Converts a received message into the form that `chitchat` is to see. `None` if it is to see nothing.
    fn read(&self, from: SocketAddr, bytes: &Bytes, chitchat: &Chitchat) -> Option<ChitchatMessage> {
        if bytes.len() > GOSSIP_BYTES_MAX {
            if self.should_log(Ignored::TooLarge, &from.to_string()) {
                tracing::warn!(%from, bytes = bytes.len(), "gossip larger than {GOSSIP_BYTES_MAX} bytes, ignored");
            }
            self.count_malformed();
            return None;
        }
        let read = if digest::is_digest_message(bytes) {
            DigestMessage::read(bytes).and_then(|greeting| self.on_digest(from, greeting, chitchat))
        } else {
            ChitchatMessage::deserialize(&mut &bytes[..]).map(Some)
        };
        read.unwrap_or_else(|error| {
            tracing::debug!(%from, %error, "unreadable gossip, ignored");
            self.count_malformed();
            None
        })
    }

    /// Handles a peer's digest. A SYN is answered with this node's digest. Returns the message for `chitchat`, which then sends what the
    /// peer lacks, or `None` if the peer belongs to another cluster.
    fn on_digest(
        &self,
        from: SocketAddr,
        mut greeting: DigestMessage<'_>,
        chitchat: &Chitchat,
    ) -> anyhow::Result<Option<ChitchatMessage>> {
        // `None` means all nodes. In a star, a sender that is no longer connected gets an empty scope.
        let scope = self.star.lock().as_ref().and_then(|star| {
            let link = self.transport.links().into_iter().find(|link| link.addr == from);
            link.map_or(Some(Vec::new()), |link| star.scope(&link.node))
        });
        // Only a SYN, the first message of an exchange, names its cluster.
        if let Some(cluster) = &greeting.cluster {
            if *cluster != self.cluster_id {
                self.log_other_cluster(from, cluster);
                return Ok(None);
            }
            self.send(from, digest::answer(known(chitchat, scope.as_deref())));
        }
        // Remove the nodes outside the scope, and those with invalid names or over the limit, so that chitchat never learns of them.
        if let Some(scope) = &scope {
            greeting.narrow(chitchat.node_states(), |id| is_among(id, scope));
        }
        greeting.fit(chitchat.node_states(), |node, unfit| match unfit {
            OmissionCause::Name => self.count_malformed(),
            OmissionCause::TooMany => self.log_too_many(node),
        });
        greeting.into_message().map(Some)
    }

    /// Whether to log this: true the first time only, and for a limited number of cases.
    fn should_log(&self, why: Ignored, what: &str) -> bool {
        let mut logged = self.logged.lock();
        logged.iter().filter(|(reason, _)| *reason == why).count() < LOGGED_MAX && logged.insert((why, what.to_owned()))
    }

    fn log_other_cluster(&self, from: SocketAddr, cluster: &str) {
        let theirs: String = cluster.chars().take(CLUSTER_ID_BYTES_MAX).collect();
        if self.should_log(Ignored::OtherCluster, &theirs) {
            tracing::warn!(%from, theirs, ours = self.cluster_id, "gossip of another cluster, ignored; check [cluster] id");
        }
    }

    /// Logs a node that gossip leaves out because of the limit.
    pub(super) fn log_too_many(&self, node: &str) {
        if self.should_log(Ignored::TooMany, node) {
            tracing::warn!(
                node,
                "a node too many, which this one does not gossip of: a cluster has at most {PEERS_MAX} nodes beside it, and \
                 each that is gone counts for two more minutes"
            );
        }
    }
}

fn is_among(id: &ChitchatId, nodes: &[NodeId]) -> bool {
    nodes.iter().any(|node| node.as_str() == &*id.node_id)
}

/// The nodes to list in a digest: those in `scope` (all for `None`) that chitchat is not about to delete.
fn known<'a>(
    chitchat: &'a Chitchat,
    scope: Option<&[NodeId]>,
) -> impl Iterator<Item = (&'a ChitchatId, &'a NodeState)> {
    let in_scope = move |id: &ChitchatId| scope.is_none_or(|scope| is_among(id, scope));
    let forgotten: HashSet<_> = chitchat.scheduled_for_deletion_nodes().filter(|id| in_scope(id)).collect();
    chitchat.node_states().iter().filter(move |(id, _)| in_scope(id) && !forgotten.contains(id))
}

/// Opens a [`GossipLine`]'s socket for one run of chitchat.
pub(super) struct SocketOpener {
    line: Arc<GossipLine>,
    chitchat: Arc<SetOnce<SharedChitchat>>,
}

type SharedChitchat = Arc<tokio::sync::Mutex<Chitchat>>;

impl SocketOpener {
    pub(super) fn new(line: Arc<GossipLine>) -> Self {
        Self { line, chitchat: Arc::default() }
    }

    /// Gives the socket the chitchat instance that it serves. The socket receives nothing until then.
    pub(super) fn serve(&self, chitchat: SharedChitchat) {
        // This fails only if it was already set.
        let _ = self.chitchat.set(chitchat);
    }
}

#[async_trait]
impl chitchat::transport::Transport for SocketOpener {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn chitchat::transport::Socket>> {
        Ok(Box::new(GossipSocket { line: self.line.clone(), chitchat: self.chitchat.clone(), received: None }))
    }
}

struct GossipSocket {
    line: Arc<GossipLine>,
    chitchat: Arc<SetOnce<SharedChitchat>>,
    /// A received message that is not decoded yet. It is kept here because chitchat may cancel its wait at any moment.
    received: Option<(SocketAddr, Bytes)>,
}

#[async_trait]
impl chitchat::transport::Socket for GossipSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        // In a star chitchat must not choose with whom to gossip, so its own SYNs are dropped. `greet` opens the exchanges instead.
        if !matches!(message, ChitchatMessage::Syn { .. }) || self.line.star.lock().is_none() {
            self.line.send(to, message.serialize_to_vec());
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        let chitchat = self.chitchat.wait().await;
        loop {
            if self.received.is_none() {
                self.received = self.line.inbox.lock().await.recv().await;
            }
            if self.received.is_none() {
                // The transport is closed, as it is while the node drains: nothing will come, and that is no error.
                return std::future::pending().await;
            }
            let chitchat = chitchat.lock().await;
            if let Some((from, bytes)) = self.received.take()
                && let Some(message) = self.line.read(from, &bytes, &chitchat)
            {
                return Ok((from, message));
            }
        }
    }
}
