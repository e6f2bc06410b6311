//! Discovery and failure detection: which nodes are up, and at which addresses. Runs the chitchat library over this program's transport.
//!
//! Each node publishes a *card* (`GossipedState`), its address and state. chitchat spreads the cards and tells live nodes from silent ones.
//! Finding nodes is this module's job, in two tasks:
//!
//! - `look_up_seeds` resolves and dials the *seeds*, the configured addresses to try first.
//! - `supervise` runs a `GossipSession` (`session.rs`), which publishes this node's card, reads the others', gossips with connected peers,
//!   and dials every voter at the address in its card. So one seed is enough, and a node that moved is found again.
//!
//! With many observers, gossip changes from a full mesh to a *star*, in which observers talk only to voters (`star.rs`). An *incarnation*
//! is one start of a node, which chitchat numbers with a *generation*.
//!
//! Gossip has no part in agreement, on purpose. It is second-hand information, good for dialling, for display, and for refusing an element
//! that another node could not take.

mod dial;
mod digest;
mod session;
mod socket;
mod star;
mod state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::dial::DialList;
pub use self::dial::{ADDRESSES_PER_SEED_MAX, Dns, LOOKUP_INTERVAL, Resolve};
pub use self::digest::GOSSIP_BYTES_MAX;
use self::session::GossipSession;
use self::socket::{GossipChannel, SocketOpener};
pub(crate) use self::star::MESH_OBSERVERS_MAX;
pub use self::state::GossipedState;
use super::status::{ValueBound, Vitals};
use crate::transport::Transport;
use crate::types::NodeId;

/// The most other nodes that gossip tracks. Further nodes are left out, with a warning in the log.
pub const PEERS_MAX: usize = 1024;
/// How many seeds may be configured.
pub const SEEDS_MAX: usize = 256;
/// How long chitchat remembers a silent incarnation of a node. Short, as a node in a crash loop leaves one per start,
/// and all that are remembered travel in every message.
const DEAD_REMEMBERED_FOR: Duration = Duration::from_secs(120);
/// How often to gossip, unless configured otherwise.
pub const GOSSIP_INTERVAL: Duration = Duration::from_millis(500);
/// How many of the low bits of a generation count restarts of the gossip alone; the others are the time of its start.
const RESTART_BITS: u32 = 16;

/// Why gossip could not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Too many seeds.
    #[error("{0} seeds, more than {SEEDS_MAX}: name fewer in [peer] seeds, one that answers is enough")]
    TooManySeeds(usize),
    /// A seed without a port, or without a host.
    #[error("the seed {0:?} is not host:port: correct [peer] seeds")]
    BadSeed(String),
    /// The start time is too large to leave bits for the restart count in a generation.
    #[error("the clock shows {0} ms since 1970, which is beyond what a generation can hold: set it right")]
    TooLate(u64),
    /// chitchat failed to start.
    #[error("could not start to gossip as {node}: {reason}")]
    Start {
        node: NodeId,
        /// What chitchat said.
        reason: String,
    },
}

/// The settings of gossip.
#[derive(Debug, Clone)]
pub struct Config {
    pub node: NodeId,
    /// Where others reach it.
    pub advertise: SocketAddr,
    /// When this incarnation began, in Unix milliseconds. It is unique and rises with each start of the node, on whatever
    /// disk. The boot counter would not do, because a replacement disk counts from 1 again.
    pub since_ms: u64,
    /// Gossip of another cluster is ignored.
    pub cluster_id: String,
    /// `host:port` of nodes to dial first. Names are looked up at once, and then every `lookup_interval`.
    pub seeds: Vec<String>,
    /// How often seeds are looked up; [`LOOKUP_INTERVAL`] except in tests.
    pub lookup_interval: Duration,
    /// The nodes to dial at the addresses in their cards. Other nodes are shown but not dialled.
    pub voters: Vec<NodeId>,
    /// How often to gossip.
    pub interval: Duration,
}

/// Another node, by its latest incarnation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub node: NodeId,
    /// The state that it published last.
    pub card: GossipedState,
    /// Whether its gossip still comes, and it has not said that it leaves.
    pub live: bool,
    /// Where it says it is.
    pub address: SocketAddr,
}

/// This node's part in the gossip. Dropping it stops it.
pub struct Gossip {
    shared: Arc<GossipState>,
    peers: watch::Receiver<Arc<Vec<Peer>>>,
    stop: CancellationToken,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

/// What the `Gossip` handle and its background tasks share.
struct GossipState {
    config: Config,
    transport: Arc<dyn Transport>,
    /// Carries chitchat's messages over the transport.
    channel: Arc<GossipChannel>,
    dialer: DialList,
    /// What this node currently publishes.
    own_state: Mutex<OwnState>,
    /// Wakes the session to spread a change of this node's state.
    changed: Notify,
    peers: watch::Sender<Arc<Vec<Peer>>>,
    peer_details: Mutex<BTreeMap<NodeId, PeerDetails>>,
}

/// What a peer publishes beside its card.
struct PeerDetails {
    version: Option<String>,
    vitals: Option<String>,
    value_bytes_max: Option<usize>,
}

impl PeerDetails {
    fn read(state: &NodeState) -> Self {
        Self {
            version: state.get(state::VERSION).filter(|version| state::is_version(version)).map(str::to_owned),
            value_bytes_max: state.get(state::VALUE_BYTES_MAX).and_then(|bytes| bytes.parse().ok()),
            vitals: state.get(state::VITALS).filter(|json| json.len() <= state::VITALS_BYTES_MAX).map(str::to_owned),
        }
    }
}

/// What this node publishes, and what it knows of the membership. Set through `Gossip`, and read at every exchange.
#[derive(Clone)]
struct OwnState {
    card: GossipedState,
    /// Its resource usage, as JSON.
    vitals: Option<String>,
    value_bytes_max: Option<usize>,
    /// Whether it has announced that it is shutting down.
    is_leaving: bool,
    voters: BTreeSet<NodeId>,
    observers: usize,
}

impl Gossip {
    /// Begins to look seeds up, to dial and to gossip `card`; takes the gossip that arrives from `inbox`.
    pub async fn start(
        config: Config,
        transport: Arc<dyn Transport>,
        inbox: mpsc::Receiver<(SocketAddr, Bytes)>,
        card: GossipedState,
    ) -> Result<Arc<Self>, Error> {
        Self::start_with_resolver(config, transport, inbox, card, Arc::new(Dns)).await
    }

    /// Starts gossip with a resolver of the caller's.
    pub async fn start_with_resolver(
        config: Config,
        transport: Arc<dyn Transport>,
        inbox: mpsc::Receiver<(SocketAddr, Bytes)>,
        card: GossipedState,
        resolver: Arc<dyn Resolve>,
    ) -> Result<Arc<Self>, Error> {
        check(&config)?;
        let (sender, peers) = watch::channel(Arc::default());
        let own_state = OwnState {
            card,
            vitals: None,
            value_bytes_max: None,
            is_leaving: false,
            voters: config.voters.iter().cloned().collect(),
            observers: 0,
        };
        let shared = Arc::new(GossipState {
            channel: Arc::new(GossipChannel::new(config.cluster_id.clone(), transport.clone(), inbox)),
            dialer: DialList::new(transport.clone(), config.advertise),
            transport,
            own_state: Mutex::new(own_state),
            changed: Notify::new(),
            peers: sender,
            peer_details: Mutex::default(),
            config,
        });
        let stop = CancellationToken::new();
        let first = shared.open(0).await?;
        let tasks = vec![
            tokio::spawn(supervise(shared.clone(), first, stop.clone())),
            tokio::spawn(look_up_seeds(shared.clone(), resolver, stop.clone())),
        ];
        Ok(Arc::new(Self { shared, peers, stop, tasks: Mutex::new(tasks) }))
    }

    /// Publishes this card from now on. Only the changed fields are sent, at once. Meant to be called about once a second.
    pub fn publish(&self, card: GossipedState) {
        let mut own_state = self.shared.own_state.lock();
        own_state.card = card;
        // In a star it travels with the next interval's gossip.
        if own_state.observers <= MESH_OBSERVERS_MAX {
            self.shared.changed.notify_one();
        }
    }

    /// Sets the number of nodes without a vote.
    pub(crate) fn set_observers(&self, observers: usize) {
        self.shared.own_state.lock().observers = observers;
    }

    /// Sets the voters, which are dialled at the addresses in their cards from now on.
    pub fn set_voters(&self, voters: impl IntoIterator<Item = NodeId>) {
        self.shared.own_state.lock().voters = voters.into_iter().collect();
        self.shared.changed.notify_one();
    }

    /// Every other node heard of, in the order of their names, each by its latest incarnation. A voter that fell
    /// silent stays in the list with its last card; another node is forgotten after a while.
    #[must_use]
    pub fn peers(&self) -> Vec<Peer> {
        self.peers.borrow().to_vec()
    }

    /// The program version of each of [`Gossip::peers`] that publishes it.
    pub(crate) fn versions(&self) -> BTreeMap<NodeId, String> {
        let by_node = self.shared.peer_details.lock();
        by_node.iter().filter_map(|(node, details)| Some((node.clone(), details.version.clone()?))).collect()
    }

    /// The resource usage of each of [`Gossip::peers`] that publishes it.
    pub(crate) fn vitals(&self) -> BTreeMap<NodeId, Vitals> {
        let read = |details: &PeerDetails| serde_json::from_str::<Vitals>(details.vitals.as_deref()?).ok();
        self.shared
            .peer_details
            .lock()
            .iter()
            .filter_map(|(node, details)| Some((node.clone(), read(details)?)))
            .collect()
    }

    /// Sets this node's resource usage, which is sent with the next gossip.
    pub(crate) fn set_vitals(&self, vitals: &Vitals) {
        self.shared.own_state.lock().vitals = serde_json::to_string(vitals).ok();
    }

    pub(crate) fn set_value_bytes_max(&self, bytes: usize) {
        self.shared.own_state.lock().value_bytes_max = Some(bytes);
    }

    /// The lowest `value_size_max` of the live peers. One that has only just started may not have published its own yet.
    pub(crate) fn lowest_value_bound(&self) -> Option<ValueBound> {
        let peers = Arc::clone(&self.peers.borrow());
        let details = self.shared.peer_details.lock();
        let bound_of = |peer: &Peer| {
            Some(ValueBound { node: peer.node.clone(), bytes: details.get(&peer.node)?.value_bytes_max? })
        };
        peers.iter().filter(|peer| peer.live).filter_map(bound_of).min_by_key(|bound| bound.bytes)
    }

    /// False for the first moments, in which the transport has no address to dial.
    pub(crate) fn has_looked_up_seeds(&self) -> bool {
        self.shared.dialer.has_looked_up(&self.shared.config.seeds)
    }

    /// Follows [`Gossip::peers`].
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<Vec<Peer>>> {
        self.peers.clone()
    }

    /// How many messages and cards could not be read so far.
    #[must_use]
    pub fn malformed(&self) -> u64 {
        self.shared.channel.malformed()
    }

    /// Tells the others that this node leaves, so that they need not find out by its silence; takes two intervals.
    pub async fn leave(&self) {
        self.shared.own_state.lock().is_leaving = true;
        self.shared.changed.notify_one();
        tokio::time::sleep(self.shared.config.interval * 2).await;
    }

    /// Stops gossiping and looking seeds up; dialled addresses stay dialled, as the transport is closed by its owner.
    pub async fn close(&self) {
        self.stop.cancel();
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            // A task that panicked has nothing left to stop.
            let _ = task.await;
        }
    }
}

impl Drop for Gossip {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

fn check(config: &Config) -> Result<(), Error> {
    if config.seeds.len() > SEEDS_MAX {
        return Err(Error::TooManySeeds(config.seeds.len()));
    }
    let is_host_port =
        |seed: &str| seed.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    if let Some(bad) = config.seeds.iter().find(|seed| !is_host_port(seed)) {
        return Err(Error::BadSeed(bad.clone()));
    }
    if config.since_ms > u64::MAX >> RESTART_BITS {
        return Err(Error::TooLate(config.since_ms));
    }
    Ok(())
}

/// Resolves the seeds at every lookup interval until stopped. At first, a lookup that has not helped is repeated sooner.
async fn look_up_seeds(shared: Arc<GossipState>, resolver: Arc<dyn Resolve>, stop: CancellationToken) {
    let mut ticks = tokio::time::interval(shared.config.lookup_interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut lookups = 0;
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let looked_up = stop.run_until_cancelled(shared.dialer.look_up(&shared.config.seeds, &*resolver)).await;
        if looked_up.is_none() {
            return;
        }
        if let Some(&pause) = dial::EARLY_PAUSES.get(lookups).filter(|_| shared.dialer.wants_lookup()) {
            ticks.reset_after(Duration::from_secs(pause).min(shared.config.lookup_interval));
        }
        lookups += 1;
        if lookups == dial::LOOKUPS_BEFORE_WARNING {
            shared.dialer.warn_of_unknown_seeds();
        }
    }
}

/// Runs one session after another. chitchat asserts invariants of its messages, so a damaged message may stop its server. The next session
/// gossips as a later generation, since peers ignore heartbeats lower than those they have seen.
async fn supervise(shared: Arc<GossipState>, first: ChitchatHandle, stop: CancellationToken) {
    let mut handle = first;
    for restart in 1..1 << RESTART_BITS {
        let session = GossipSession::new(shared.clone(), handle);
        let reason = match tokio::spawn(session.run(stop.clone())).await {
            Ok(Ok(())) => return,
            Ok(Err(reason)) => reason,
            Err(error) => error.to_string(),
        };
        tracing::error!(reason, restart, "the gossip ended; it is started again");
        if stop.run_until_cancelled(tokio::time::sleep(shared.config.interval)).await.is_none() {
            return;
        }
        match shared.open(restart).await {
            Ok(next) => handle = next,
            Err(error) => {
                tracing::error!(%error, "gossip stays off: peers that move are found by their seeds alone");
                return;
            }
        }
    }
    tracing::error!("gossip ended too often and stays off: restart this node");
}

impl GossipState {
    /// Starts a chitchat server with this node's card. `restart` is how many servers of this process came before it.
    async fn open(&self, restart: u64) -> Result<ChitchatHandle, Error> {
        let config = &self.config;
        let id = ChitchatId::new(config.node.as_str(), (config.since_ms << RESTART_BITS) | restart, config.advertise);
        let detector = FailureDetectorConfig {
            initial_interval: config.interval * 2,
            max_interval: config.interval * 20,
            dead_node_grace_period: DEAD_REMEMBERED_FOR,
            ..FailureDetectorConfig::default()
        };
        let chitchat = ChitchatConfig {
            chitchat_id: id,
            cluster_id: config.cluster_id.clone(),
            gossip_interval: config.interval,
            listen_addr: config.advertise,
            // This module dials the seeds itself, and gossip follows the connections.
            seed_nodes: Vec::new(),
            failure_detector_config: detector,
            marked_for_deletion_grace_period: DEAD_REMEMBERED_FOR,
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let own_state = self.own_state.lock().clone();
        let pairs = own_state
            .card
            .pairs(own_state.is_leaving)
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect();
        let opener = SocketOpener::new(self.channel.clone());
        let handle = chitchat::spawn_chitchat(chitchat, pairs, &opener)
            .await
            .map_err(|e| Error::Start { node: config.node.clone(), reason: format!("{e:#}") })?;
        opener.serve(handle.chitchat());
        Ok(handle)
    }
}
