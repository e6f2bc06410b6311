//! One run of the gossip: at every interval and on every change, it publishes this node's state, reads the other nodes', and starts
//! exchanges with peers. chitchat is the gossip library, and `shared.channel` carries its messages over this node's transport.
//!
//! - A *card* is the state that a node publishes (`GossipedState`). Beside it a node publishes its version and its resource usage
//!   (`vitals`).
//! - An *incarnation* is one start of a node, which chitchat numbers with a *generation*.
//! - An exchange begins with a *SYN*, a message with a *digest*: the list of the state versions that its sender knows, one entry per node.
//! - A small cluster gossips as a full *mesh*. In a *star*, which a large fleet uses, observers talk only to voters (`star.rs`).

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use chitchat::{Chitchat, ChitchatHandle, ChitchatId, NodeState, Version};
use tokio_util::sync::CancellationToken;

use super::star::Star;
use super::state::{self, GossipedState};
use super::{GossipState, OwnState, PEERS_MAX, Peer, PeerDetails};
use crate::transport::Link;
use crate::types::NodeId;

/// The most digest entries that are sent at once for one change. Each peer that is notified at once gets a digest of all nodes, so this
/// limit covers every peer in a cluster of 32. In a larger cluster the rest hear of the change later, from other nodes or in round-robin
/// order.
const ENTRIES_AT_ONCE_MAX: usize = 1024;

/// What woke the session for an exchange.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExchangeCause {
    Interval,
    /// This node's own state has changed.
    OwnState,
    /// Another node's state has changed.
    PeerState,
}

/// One run of chitchat's server.
pub(super) struct GossipSession {
    shared: Arc<GossipState>,
    handle: ChitchatHandle,
    /// The malformed cards that were counted already, by incarnation and version.
    counted_as_malformed: HashSet<(ChitchatId, Version)>,
    /// The round-robin position: which live peer is next to be notified of a change.
    next_index: usize,
    /// Counts intervals in a star. It starts at random, so that observers which have started together do not gossip together.
    intervals: usize,
    /// The voters' addresses, as last sent to the observers of a star.
    voter_addresses: Vec<SocketAddr>,
}

impl GossipSession {
    pub(super) fn new(shared: Arc<GossipState>, handle: ChitchatHandle) -> Self {
        Self {
            shared,
            handle,
            counted_as_malformed: HashSet::new(),
            next_index: 0,
            intervals: rand::random::<u8>().into(),
            voter_addresses: Vec::new(),
        }
    }

    /// Runs until it is stopped; an error says why the server has ended before.
    pub(super) async fn run(mut self, stop: CancellationToken) -> Result<(), String> {
        let mut ticks = tokio::time::interval(self.shared.config.interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut live_nodes = self.handle.chitchat().lock().await.live_nodes_watcher();
        let mut terminated = std::pin::pin!(self.handle.termination_watcher());
        loop {
            let is_star = self.shared.channel.is_star();
            let cause = tokio::select! {
                () = stop.cancelled() => break,
                ended = &mut terminated => {
                    return Err(ended.err().map_or_else(|| "it stopped".to_owned(), |e| format!("{e:#}")));
                }
                () = self.shared.changed.notified() => ExchangeCause::OwnState,
                _ = ticks.tick() => ExchangeCause::Interval,
                // An error would mean that the server is gone, which the branch above reports with the reason.
                Ok(()) = live_nodes.changed(), if !is_star => ExchangeCause::PeerState,
            };
            self.exchange(cause).await;
        }
        // Whatever error it ends with, it has ended.
        let _ = self.handle.shutdown().await;
        Ok(())
    }

    /// Publishes this node's state, reads that of the other nodes, and starts the exchanges that are due.
    async fn exchange(&mut self, cause: ExchangeCause) {
        let own_state = self.shared.own_state.lock().clone();
        let chitchat = self.handle.chitchat();
        let mut chitchat = chitchat.lock().await;
        publish_own_state(&own_state, &mut chitchat);
        let GossipView { peers, names } = self.read_peers(&chitchat, &own_state.voters);
        self.shared.channel.set_names(names);
        let voter_addresses_changed = self.dial_voters(&peers, &own_state.voters);

        let star =
            Star { me: self.shared.config.node.clone(), voters: own_state.voters, observers: own_state.observers };
        self.shared.channel.set_star(star.clone());
        let own_state_changed = cause == ExchangeCause::OwnState;
        if self.shared.channel.is_star() {
            // Only a voter's new address, or this node's departure, is sent to all peers at once.
            let is_urgent = voter_addresses_changed || (own_state.is_leaving && own_state_changed);
            self.gossip_in_star(&star, &peers, cause, is_urgent, &chitchat);
        } else {
            self.gossip_in_mesh(&peers, own_state_changed);
        }
        drop(chitchat);
        self.publish_peer_list(peers);
    }

    /// Dials the voters at the addresses in their cards. Returns whether those addresses have changed.
    fn dial_voters(&mut self, peers: &[Peer], voters: &BTreeSet<NodeId>) -> bool {
        let addresses: Vec<_> =
            peers.iter().filter(|peer| voters.contains(&peer.node)).map(|peer| peer.address).collect();
        self.shared.dialer.set_voters(addresses.iter().copied());
        let have_changed = self.voter_addresses != addresses;
        self.voter_addresses = addresses;
        have_changed
    }

    /// Wakes the watchers of the peer list, if it has changed.
    fn publish_peer_list(&self, peers: Vec<Peer>) {
        self.shared.peers.send_if_modified(|published| {
            let has_changed = **published != peers;
            if has_changed {
                *published = Arc::new(peers);
            }
            has_changed
        });
    }

    /// chitchat only picks peers that it knows to be live. This starts an exchange with the connected peers that it
    /// does not consider live, and with some live ones too if this node `has_change` to spread.
    fn gossip_in_mesh(&mut self, peers: &[Peer], has_change: bool) {
        let (live_links, mut to_contact): (Vec<_>, Vec<_>) =
            self.shared.transport.links().into_iter().partition(|link| is_live_peer(link, peers));
        if has_change {
            to_contact.extend(round_robin(live_links, ENTRIES_AT_ONCE_MAX / (peers.len() + 1), &mut self.next_index));
        }
        for link in to_contact {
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
            let nodes_in_digest = star.scope(&link.node);
            self.shared.channel.send_syn(link, &nodes_in_digest, chitchat);
        }
    }

    /// Builds the list of peers from chitchat's states, with one incarnation per node.
    fn read_peers(&mut self, chitchat: &Chitchat, voters: &BTreeSet<NodeId>) -> GossipView {
        let live: HashSet<&ChitchatId> = chitchat.live_nodes().collect();
        let mut malformed_now = HashSet::new();
        let mut best: BTreeMap<NodeId, BestIncarnation> = BTreeMap::new();
        let mut names = HashMap::new();
        let mut peer_details = self.shared.peer_details.lock();
        // Live nodes first, so that dead ones do not push them over the limit.
        let mut states: Vec<_> =
            chitchat.node_states().iter().map(|(id, state)| (live.contains(id), id, state)).collect();
        states.sort_by_key(|(is_live, ..)| !is_live);
        for (is_live, id, state) in states {
            let (node, card, is_leaving) = match read_card(id, state) {
                Ok(Some(complete)) => complete,
                Ok(None) => continue,
                Err(what) => {
                    let card_version = (id.clone(), state.max_version());
                    self.count_malformed_once(&card_version, what);
                    malformed_now.insert(card_version);
                    continue;
                }
            };
            if node == self.shared.config.node {
                continue;
            }
            if best.len() >= PEERS_MAX && !best.contains_key(&node) {
                if is_live {
                    self.shared.channel.log_too_many(node.as_str());
                }
                continue;
            }
            names.entry(id.gossip_advertise_addr).or_insert_with(|| node.clone());
            let rank = IncarnationRank { is_live, generation: id.generation_id };
            if best.get(&node).is_none_or(|so_far| rank >= so_far.rank) {
                peer_details.insert(node.clone(), PeerDetails::read(state));
                let address = card.address;
                let peer = Peer { node: node.clone(), card, live: is_live && !is_leaving, address };
                best.insert(node, BestIncarnation { rank, peer });
            }
        }
        self.counted_as_malformed = malformed_now;
        // A voter that chitchat has dropped stays in the list with its last card.
        for voter in self.shared.peers.borrow().iter().filter(|peer| voters.contains(&peer.node)) {
            best.entry(voter.node.clone()).or_insert_with(|| BestIncarnation {
                rank: IncarnationRank::default(),
                peer: Peer { live: false, ..voter.clone() },
            });
        }
        peer_details.retain(|node, _| best.contains_key(node));
        GossipView { peers: best.into_values().map(|incarnation| incarnation.peer).collect(), names }
    }

    /// Logs and counts a malformed card, unless an earlier exchange has done so. `what` names the malformed part.
    fn count_malformed_once(&self, card_version: &(ChitchatId, Version), what: &str) {
        if !self.counted_as_malformed.contains(card_version) {
            let (id, _) = card_version;
            tracing::debug!(node = ?id, what, "a malformed card, ignored");
            self.shared.channel.count_malformed();
        }
    }
}

/// Sets all keys of this node's state. chitchat ignores those that are unchanged. Setting them all overwrites stale values from an earlier
/// session, which peers may gossip back to this node.
fn publish_own_state(own_state: &OwnState, chitchat: &mut Chitchat) {
    for (key, value) in own_state.card.pairs(own_state.is_leaving) {
        chitchat.self_node_state().set(key, value);
    }
    chitchat.self_node_state().set(state::VERSION, env!("CARGO_PKG_VERSION"));
    if let Some(bytes) = own_state.value_bytes_max {
        chitchat.self_node_state().set(state::VALUE_BYTES_MAX, bytes);
    }
    if let Some(vitals) = &own_state.vitals {
        chitchat.self_node_state().set(state::VITALS, vitals);
    }
}

/// Whether gossip shows the node at the other end of `link` as live. `peers` is sorted by name.
fn is_live_peer(link: &Link, peers: &[Peer]) -> bool {
    let found = peers.binary_search_by(|peer| peer.node.cmp(&link.node));
    found.is_ok_and(|index| peers.get(index).is_some_and(|peer| peer.live))
}

/// Round robin: up to `count_max` items of `items` (at least one), beginning at index `next_index`, which is advanced past them.
pub(super) fn round_robin<T: Clone>(items: Vec<T>, count_max: usize, next_index: &mut usize) -> Vec<T> {
    let count = items.len().min(count_max.max(1));
    let first = *next_index % items.len().max(1);
    *next_index = first + count;
    items.into_iter().cycle().skip(first).take(count).collect()
}

/// Orders the incarnations of one node. A live one outranks a silent one whatever their generations, because the clock may have been set
/// back in between.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct IncarnationRank {
    is_live: bool,
    generation: u64,
}

/// A node's incarnation with the highest rank so far.
struct BestIncarnation {
    rank: IncarnationRank,
    peer: Peer,
}

/// What gossip knows at one moment.
struct GossipView {
    peers: Vec<Peer>,
    /// Which node gossips from which advertised address.
    names: HashMap<SocketAddr, NodeId>,
}

/// A node's name, its card, and whether it is leaving. `None` until all of the card has arrived. An error names the malformed part.
fn read_card(id: &ChitchatId, state: &NodeState) -> Result<Option<(NodeId, GossipedState, bool)>, &'static str> {
    let node = NodeId::parse(&id.node_id).map_err(|_| "name")?;
    Ok(GossipedState::read(state.key_values())?.map(|(card, is_leaving)| (node, card, is_leaving)))
}
