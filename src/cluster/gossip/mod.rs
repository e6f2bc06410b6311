//! Discovery and failure detection: which nodes are up, and at which addresses. Runs the chitchat library over this program's transport.
//!
//! Each node publishes a *card* (`GossipedState`), its address and state. chitchat spreads the cards and tells live nodes from silent ones.
//! Finding nodes is this module's job, in two tasks:
//!
//! - `look_up_seeds` resolves and dials the *seeds*, the configured addresses to try first.
//! - `supervise` runs a `GossipSession`, which publishes this node's card, reads the others', gossips with connected peers, and dials every
//!   voter at the address in its card. So one seed is enough, and a node that moved is found again.
//!
//! With many observers, gossip changes from a full mesh to a *star*, in which observers talk only to voters (`star.rs`). An *incarnation*
//! is one start of a node, which chitchat numbers with a *generation*.
//!
//! Gossip decides nothing, on purpose. A card is second-hand information, good for dialling and for display.

mod dial;
mod digest;
mod socket;
mod star;
mod state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use chitchat::{Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState, Version};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::dial::DialList;
pub use self::dial::{ADDRESSES_PER_SEED_MAX, Dns, LOOKUP_INTERVAL, Resolve};
pub use self::digest::GOSSIP_BYTES_MAX;
use self::socket::{GossipLine, SocketOpener};
pub(crate) use self::star::MESH_OBSERVERS_MAX;
use self::star::Star;
pub use self::state::GossipedState;
use super::status::Vitals;
use crate::transport::{Link, Transport};
use crate::types::NodeId;

// The name under which the type was released, kept for compatibility.
#[doc(hidden)]
pub use self::state::GossipedState as Card;

/// The most other nodes that gossip tracks. Further nodes are left out, with a warning in the log.
pub const PEERS_MAX: usize = 1024;
/// How many seeds may be configured.
pub const SEEDS_MAX: usize = 256;
/// How long chitchat remembers a silent incarnation of a node. Short, as a node in a crash loop leaves one per start,
/// and all that are remembered travel in every message.
const DEAD_REMEMBERED_FOR: Duration = Duration::from_secs(120);
/// How often to gossip, unless configured otherwise.
pub const GOSSIP_INTERVAL: Duration = Duration::from_millis(500);
/// The most digest entries that are sent at once for one change. A *digest* is chitchat's list of the state versions that a node knows,
/// with one entry per node. Each peer that is notified at once gets a digest of all nodes, so this limit covers every peer in a cluster of
/// 32. In a larger cluster the rest hear of the change later, from other nodes or in round-robin order.
const ENTRIES_AT_ONCE_MAX: usize = 1024;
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
    line: Arc<GossipLine>,
    dialer: DialList,
    /// What this node currently publishes.
    said: Mutex<OwnState>,
    /// Wakes the session to spread a change of this node's state.
    changed: Notify,
    peers: watch::Sender<Arc<Vec<Peer>>>,
    peer_details: Mutex<BTreeMap<NodeId, PeerDetails>>,
}

/// What a peer publishes beside its card, for display only.
struct PeerDetails {
    version: Option<String>,
    vitals: Option<String>,
}

impl PeerDetails {
    fn read(state: &NodeState) -> Self {
        Self {
            version: state.get(state::VERSION).filter(|version| state::is_version(version)).map(str::to_owned),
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
    /// Whether it has announced that it is shutting down.
    left: bool,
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
        let said =
            OwnState { card, vitals: None, left: false, voters: config.voters.iter().cloned().collect(), observers: 0 };
        let shared = Arc::new(GossipState {
            line: Arc::new(GossipLine::new(config.cluster_id.clone(), transport.clone(), inbox)),
            dialer: DialList::new(transport.clone(), config.advertise),
            transport,
            said: Mutex::new(said),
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
    pub fn say(&self, card: GossipedState) {
        let mut said = self.shared.said.lock();
        said.card = card;
        // In a star it travels with the next interval's gossip.
        if said.observers <= MESH_OBSERVERS_MAX {
            self.shared.changed.notify_one();
        }
    }

    /// Sets the number of nodes without a vote.
    pub(crate) fn set_observers(&self, observers: usize) {
        self.shared.said.lock().observers = observers;
    }

    /// Sets the voters, which are dialled at the addresses in their cards from now on.
    pub fn set_voters(&self, voters: impl IntoIterator<Item = NodeId>) {
        self.shared.said.lock().voters = voters.into_iter().collect();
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
        let told = self.shared.peer_details.lock();
        told.iter().filter_map(|(node, told)| Some((node.clone(), told.version.clone()?))).collect()
    }

    /// The resource usage of each of [`Gossip::peers`] that publishes it.
    pub(crate) fn vitals(&self) -> BTreeMap<NodeId, Vitals> {
        let read = |told: &PeerDetails| serde_json::from_str::<Vitals>(told.vitals.as_deref()?).ok();
        self.shared.peer_details.lock().iter().filter_map(|(node, told)| Some((node.clone(), read(told)?))).collect()
    }

    /// Sets this node's resource usage, which is sent with the next gossip.
    pub(crate) fn set_vitals(&self, vitals: &Vitals) {
        self.shared.said.lock().vitals = serde_json::to_string(vitals).ok();
    }

    /// Follows [`Gossip::peers`].
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<Vec<Peer>>> {
        self.peers.clone()
    }

    /// How many messages and cards could not be read so far.
    #[must_use]
    pub fn malformed(&self) -> u64 {
        self.shared.line.malformed()
    }

    /// Tells the others that this node leaves, so that they need not find out by its silence; takes two intervals.
    pub async fn leave(&self) {
        self.shared.said.lock().left = true;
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

/// Resolves the seeds at every lookup interval until stopped. At first, a failed lookup is retried sooner.
async fn look_up_seeds(shared: Arc<GossipState>, resolver: Arc<dyn Resolve>, stop: CancellationToken) {
    let mut ticks = tokio::time::interval(shared.config.lookup_interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut early_pauses = dial::EARLY_PAUSES.into_iter();
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let looked_up = stop.run_until_cancelled(shared.dialer.look_up(&shared.config.seeds, &*resolver)).await;
        if looked_up.is_none() {
            return;
        }
        if let Some(pause) = early_pauses.next().filter(|_| shared.dialer.has_failing_seed()) {
            ticks.reset_after(Duration::from_secs(pause).min(shared.config.lookup_interval));
        }
    }
}

/// Runs one session after another. chitchat asserts invariants of its messages, so a damaged message may stop its server. The next session
/// gossips as a later generation, since peers ignore heartbeats lower than those they have seen.
async fn supervise(shared: Arc<GossipState>, first: ChitchatHandle, stop: CancellationToken) {
    let mut handle = first;
    for restart in 1..1 << RESTART_BITS {
        let session = GossipSession {
            shared: shared.clone(),
            handle,
            malformed: HashSet::new(),
            turn: 0,
            intervals: rand::random::<u8>().into(),
            voters_at: Vec::new(),
        };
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
        let said = self.said.lock().clone();
        let pairs = said.card.pairs(said.left).into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        let opener = SocketOpener::new(self.line.clone());
        let handle = chitchat::spawn_chitchat(chitchat, pairs, &opener)
            .await
            .map_err(|e| Error::Start { node: config.node.clone(), reason: format!("{e:#}") })?;
        opener.serve(handle.chitchat());
        Ok(handle)
    }
}

/// What woke the session for an exchange.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExchangeCause {
    Interval,
    /// This node's own state has changed.
    OwnState,
    /// Another node's state has changed.
    Heard,
}

/// One run of chitchat's server.
struct GossipSession {
    shared: Arc<GossipState>,
    handle: ChitchatHandle,
    /// The malformed cards that were counted already, by incarnation and version.
    malformed: HashSet<(ChitchatId, Version)>,
    /// The round-robin position: which live peer is next to be notified of a change.
    turn: usize,
    /// Counts intervals in a star. It starts at random, so that observers which have started together do not gossip together.
    intervals: usize,
    /// The voters' addresses, as last sent to the observers of a star.
    voters_at: Vec<SocketAddr>,
}

impl GossipSession {
    /// Runs until it is stopped; an error says why the server has ended before.
    async fn run(mut self, stop: CancellationToken) -> Result<(), String> {
        let mut ticks = tokio::time::interval(self.shared.config.interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut heard = self.handle.chitchat().lock().await.live_nodes_watcher();
        let mut terminated = std::pin::pin!(self.handle.termination_watcher());
        loop {
            let is_star = self.shared.said.lock().observers > MESH_OBSERVERS_MAX;
            let cause = tokio::select! {
                () = stop.cancelled() => break,
                ended = &mut terminated => {
                    return Err(ended.err().map_or_else(|| "it stopped".to_owned(), |e| format!("{e:#}")));
                }
                () = self.shared.changed.notified() => ExchangeCause::OwnState,
                _ = ticks.tick() => ExchangeCause::Interval,
                // An error would mean that the server is gone, which the branch above reports with the reason.
                Ok(()) = heard.changed(), if !is_star => ExchangeCause::Heard,
            };
            self.exchange(cause).await;
        }
        // Whatever error it ends with, it has ended.
        let _ = self.handle.shutdown().await;
        Ok(())
    }

    /// Publishes this node's state, and reads that of the other nodes.
    async fn exchange(&mut self, cause: ExchangeCause) {
        let said = self.shared.said.lock().clone();
        let chitchat = self.handle.chitchat();
        let mut chitchat = chitchat.lock().await;
        // All keys, every time: chitchat drops those that did not change, and a value that came back from a peer's
        // memory of an earlier session is overruled.
        for (key, value) in said.card.pairs(said.left) {
            chitchat.self_node_state().set(key, value);
        }
        chitchat.self_node_state().set(state::VERSION, env!("CARGO_PKG_VERSION"));
        if let Some(vitals) = &said.vitals {
            chitchat.self_node_state().set(state::VITALS, vitals);
        }
        // Read the peers' cards, and dial the voters at the addresses in them.
        let view = self.view(&chitchat, &said.voters);
        self.shared.line.set_names(view.names);
        let voters = view.peers.iter().filter(|peer| said.voters.contains(&peer.node));
        let voters_at: Vec<_> = voters.map(|peer| peer.address).collect();
        self.shared.dialer.set_voters(voters_at.iter().copied());
        let has_moved = self.voters_at != voters_at;
        self.voters_at = voters_at;
        // Start exchanges with peers. In a star, only a voter's new address or this node's departure is sent to all at once.
        let star = (said.observers > MESH_OBSERVERS_MAX)
            .then(|| Star { me: self.shared.config.node.clone(), voters: said.voters });
        self.shared.line.set_star(star.clone());
        match star {
            Some(star) => {
                let is_urgent = has_moved || (said.left && cause == ExchangeCause::OwnState);
                self.gossip_in_star(&star, &view.peers, cause, is_urgent, &chitchat);
            }
            None => self.gossip_in_mesh(&view.peers, cause == ExchangeCause::OwnState),
        }
        drop(chitchat);
        // Wake the watchers of the peer list only if it has changed.
        self.shared.peers.send_if_modified(|peers| {
            let changed = **peers != view.peers;
            if changed {
                *peers = Arc::new(view.peers);
            }
            changed
        });
    }

    /// chitchat only picks peers that it knows to be live. This starts an exchange with the connected peers that it
    /// does not consider live, and with some live ones too if there is a change to spread `at_once`.
    fn gossip_in_mesh(&mut self, peers: &[Peer], at_once: bool) {
        let (heard, mut greeted): (Vec<_>, Vec<_>) =
            self.shared.transport.links().into_iter().partition(|link| is_live_peer(link, peers));
        if at_once {
            greeted.extend(round_robin(heard, ENTRIES_AT_ONCE_MAX / (peers.len() + 1), &mut self.turn));
        }
        for link in greeted {
            // It fails only when the server has ended, which `run` notices.
            let _ = self.handle.gossip(link.addr);
        }
    }

    /// Gossips as part of a star. If the change `is_urgent`, every peer is notified at once.
    fn gossip_in_star(
        &mut self,
        star: &Star,
        peers: &[Peer],
        cause: ExchangeCause,
        is_urgent: bool,
        chitchat: &Chitchat,
    ) {
        let (links, is_interval) = (self.shared.transport.links(), cause == ExchangeCause::Interval);
        self.intervals += usize::from(is_interval);
        // The voter, if any, that this node gossips with in this interval.
        let voter = star.voter_due(self.intervals, |voter| links.iter().any(|link| link.node == *voter));
        // Due in this interval: a fellow voter, that one voter, and any connected peer that gossip does not show as live.
        let is_due =
            |link: &Link| star.is_among_voters(&link.node) || voter == Some(&link.node) || !is_live_peer(link, peers);
        for link in links.iter().filter(|link| is_urgent || (is_interval && is_due(link))) {
            self.shared.line.greet(link, star.scope(&link.node).as_deref(), chitchat);
        }
    }

    /// Builds the list of peers from chitchat's states, with one incarnation per node. Counts each malformed card once.
    fn view(&mut self, chitchat: &Chitchat, voters: &BTreeSet<NodeId>) -> GossipView {
        let live: HashSet<&ChitchatId> = chitchat.live_nodes().collect();
        let mut malformed = HashSet::new();
        // Each node's best incarnation so far: whether it is live, its generation, and its state.
        let mut latest: BTreeMap<NodeId, (bool, u64, Peer)> = BTreeMap::new();
        let mut names = HashMap::new();
        let mut peer_details = self.shared.peer_details.lock();
        // Live nodes first, so that dead ones do not push them over the limit.
        let mut states: Vec<_> =
            chitchat.node_states().iter().map(|(id, state)| (live.contains(id), id, state)).collect();
        states.sort_by_key(|(heard, ..)| !heard);
        for (heard, id, state) in states {
            let (node, card, left) = match read(id, state) {
                Ok(Some(known)) => known,
                Ok(None) => continue,
                Err(what) => {
                    let key = (id.clone(), state.max_version());
                    if !self.malformed.contains(&key) {
                        tracing::debug!(node = ?id, what, "a malformed card, ignored");
                        self.shared.line.count_malformed();
                    }
                    malformed.insert(key);
                    continue;
                }
            };
            if node == self.shared.config.node {
                continue;
            }
            if latest.len() >= PEERS_MAX && !latest.contains_key(&node) {
                if heard {
                    self.shared.line.log_too_many(node.as_str());
                }
                continue;
            }
            names.entry(id.gossip_advertise_addr).or_insert_with(|| node.clone());
            // A live incarnation outranks a silent one, whatever their generations: the clock may have been set back in between.
            let rank = (heard, id.generation_id);
            if latest.get(&node).is_none_or(|(heard, generation, _)| rank >= (*heard, *generation)) {
                peer_details.insert(node.clone(), PeerDetails::read(state));
                let address = card.address;
                latest.insert(node.clone(), (heard, rank.1, Peer { node, card, live: heard && !left, address }));
            }
        }
        self.malformed = malformed;
        // A voter that chitchat has dropped stays in the list with its last card.
        for known in self.shared.peers.borrow().iter().filter(|peer| voters.contains(&peer.node)) {
            let silent = || (false, 0, Peer { live: false, ..known.clone() });
            latest.entry(known.node.clone()).or_insert_with(silent);
        }
        peer_details.retain(|node, _| latest.contains_key(node));
        GossipView { peers: latest.into_values().map(|(_, _, peer)| peer).collect(), names }
    }
}

/// Whether gossip shows the node at the other end of `link` as live. `peers` is sorted by name.
fn is_live_peer(link: &Link, peers: &[Peer]) -> bool {
    let found = peers.binary_search_by(|peer| peer.node.cmp(&link.node));
    found.is_ok_and(|at| peers.get(at).is_some_and(|peer| peer.live))
}

/// Round robin: up to `most` items of `all` (at least one), beginning at index `turn`, which is advanced past them.
fn round_robin<T: Clone>(all: Vec<T>, most: usize, turn: &mut usize) -> Vec<T> {
    let told = all.len().min(most.max(1));
    let first = *turn % all.len().max(1);
    *turn = first + told;
    all.into_iter().cycle().skip(first).take(told).collect()
}

/// What gossip knows at one moment.
struct GossipView {
    peers: Vec<Peer>,
    /// Which node gossips from which advertised address.
    names: HashMap<SocketAddr, NodeId>,
}

/// A node's name, its card, and whether it is leaving. `None` until all of the card has arrived. An error names the malformed part.
fn read(id: &ChitchatId, state: &NodeState) -> Result<Option<(NodeId, GossipedState, bool)>, &'static str> {
    let node = NodeId::parse(&id.node_id).map_err(|_| "name")?;
    Ok(GossipedState::read(state.key_values())?.map(|(card, left)| (node, card, left)))
}
