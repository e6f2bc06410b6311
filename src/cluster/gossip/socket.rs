//! Implements the socket interface of chitchat, the gossip library, on top of this program's own transport.
//!
//! An exchange begins with a *SYN*, which carries the sender's *digest*: the list of the nodes that it knows. chitchat cannot answer a
//! digest that is larger than a UDP datagram. So digests are answered, checked and rewritten here before chitchat sees them (`digest.rs`).
//!
//! A large fleet gossips as a *star*: observers talk only to voters, and only about a few nodes, the exchange's *scope* (`star.rs`).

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
use super::star::{ExchangeScope, Star};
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
pub(super) struct GossipChannel {
    cluster_id: String,
    transport: Arc<dyn Transport>,
    inbox: tokio::sync::Mutex<mpsc::Receiver<(SocketAddr, Bytes)>>,
    /// The node behind each advertised address. A connection may come from a different address than its node advertises.
    names: Mutex<HashMap<SocketAddr, NodeId>>,
    /// `None` until the first exchange.
    star: Mutex<Option<Star>>,
    /// What is ignored, by the reason, to log each once.
    logged: Mutex<BTreeSet<(Ignored, String)>>,
    malformed: AtomicU64,
    malformed_counter: Counter,
}

impl GossipChannel {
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

    pub(super) fn set_star(&self, star: Star) {
        *self.star.lock() = Some(star);
    }

    pub(super) fn is_star(&self) -> bool {
        self.star.lock().as_ref().is_some_and(|star| star.is_needed(|| self.transport.links().len()))
    }

    /// Sends a SYN over `link`, about the nodes of `scope`.
    pub(super) fn send_syn(&self, link: &Link, scope: &ExchangeScope, chitchat: &Chitchat) {
        self.send_to_connection(link.addr, digest::syn(nodes_for_digest(chitchat, scope), &self.cluster_id));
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

    /// Sends to an address that chitchat has named, which may be one that a node advertises instead of that of its connection.
    fn send_to_advertised(&self, to: SocketAddr, message: Vec<u8>) {
        // In a star chitchat only answers, and that goes where the question came from.
        self.send_to_connection(if self.is_star() { to } else { self.route(to) }, message);
    }

    fn send_to_connection(&self, to: SocketAddr, message: Vec<u8>) {
        // Gossip is sent again and again, to everyone: what is lost here is of no consequence.
        if let Err(error) = self.transport.gossip(to, Bytes::from(message)) {
            tracing::trace!(%to, %error, "gossip not sent");
        }
    }

    /// Converts a received message into the form that `chitchat` is to see. `None` if it is to see nothing.
    fn decode(&self, from: SocketAddr, bytes: &Bytes, chitchat: &Chitchat) -> Option<ChitchatMessage> {
        if bytes.len() > GOSSIP_BYTES_MAX {
            if self.should_log(Ignored::TooLarge, &from.to_string()) {
                tracing::warn!(%from, bytes = bytes.len(), "gossip larger than {GOSSIP_BYTES_MAX} bytes, ignored");
            }
            self.count_malformed();
            return None;
        }
        let decoded = if digest::is_digest_message(bytes) {
            DigestMessage::read(bytes).and_then(|message| self.on_digest(from, message, chitchat))
        } else {
            ChitchatMessage::deserialize(&mut &bytes[..]).map(Some)
        };
        decoded.unwrap_or_else(|error| {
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
        mut message: DigestMessage<'_>,
        chitchat: &Chitchat,
    ) -> anyhow::Result<Option<ChitchatMessage>> {
        let scope = self.scope_for(from);
        // Only a SYN, the first message of an exchange, names its cluster.
        if let Some(cluster) = &message.cluster {
            if *cluster != self.cluster_id {
                self.log_other_cluster(from, cluster);
                return Ok(None);
            }
            self.send_to_advertised(from, digest::answer(nodes_for_digest(chitchat, &scope)));
        }
        // Remove the nodes outside the scope, and those with invalid names or over the limit, so that chitchat never learns of them.
        if matches!(scope, ExchangeScope::Only(_)) {
            message.limit_to_scope(chitchat.node_states(), |id| scope.includes(&id.node_id));
        }
        message.drop_invalid_and_excess(chitchat.node_states(), |node, cause| match cause {
            OmissionCause::Name => self.count_malformed(),
            OmissionCause::TooMany => self.log_too_many(node),
        });
        message.into_message().map(Some)
    }

    /// The nodes that an exchange with the peer at this address is about.
    fn scope_for(&self, from: SocketAddr) -> ExchangeScope {
        let star = self.star.lock();
        let links = self.transport.links();
        let Some(star) = star.as_ref().filter(|star| star.is_needed(|| links.len())) else { return ExchangeScope::All };
        match links.into_iter().find(|link| link.addr == from) {
            Some(link) => star.scope(&link.node),
            // The peer has disconnected meanwhile.
            None => ExchangeScope::Only(Vec::new()),
        }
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

/// The nodes to list in a digest: those in `scope` that chitchat is not about to delete.
fn nodes_for_digest<'a>(
    chitchat: &'a Chitchat,
    scope: &ExchangeScope,
) -> impl Iterator<Item = (&'a ChitchatId, &'a NodeState)> {
    let in_scope = move |id: &ChitchatId| scope.includes(&id.node_id);
    let about_to_be_deleted: HashSet<_> = chitchat.scheduled_for_deletion_nodes().filter(|id| in_scope(id)).collect();
    chitchat.node_states().iter().filter(move |(id, _)| in_scope(id) && !about_to_be_deleted.contains(id))
}

/// Opens a [`GossipChannel`]'s socket for one run of chitchat.
pub(super) struct SocketOpener {
    channel: Arc<GossipChannel>,
    chitchat: Arc<SetOnce<SharedChitchat>>,
}

type SharedChitchat = Arc<tokio::sync::Mutex<Chitchat>>;

impl SocketOpener {
    pub(super) fn new(channel: Arc<GossipChannel>) -> Self {
        Self { channel, chitchat: Arc::default() }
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
        Ok(Box::new(GossipSocket { channel: self.channel.clone(), chitchat: self.chitchat.clone(), received: None }))
    }
}

struct GossipSocket {
    channel: Arc<GossipChannel>,
    chitchat: Arc<SetOnce<SharedChitchat>>,
    /// A received message that is not decoded yet. It is kept here because chitchat may cancel its wait at any moment.
    received: Option<(SocketAddr, Bytes)>,
}

#[async_trait]
impl chitchat::transport::Socket for GossipSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        // In a star chitchat must not choose with whom to gossip, so its own SYNs are dropped. `send_syn` opens the exchanges instead.
        if !matches!(message, ChitchatMessage::Syn { .. }) || !self.channel.is_star() {
            self.channel.send_to_advertised(to, message.serialize_to_vec());
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        let chitchat = self.chitchat.wait().await;
        loop {
            if self.received.is_none() {
                self.received = self.channel.inbox.lock().await.recv().await;
            }
            if self.received.is_none() {
                // The transport is closed, as it is while the node drains: nothing will come, and that is no error.
                return std::future::pending().await;
            }
            let chitchat = chitchat.lock().await;
            if let Some((from, bytes)) = self.received.take()
                && let Some(message) = self.channel.decode(from, &bytes, &chitchat)
            {
                return Ok((from, message));
            }
        }
    }
}
