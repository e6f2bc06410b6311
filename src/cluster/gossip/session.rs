//! One run of the gossip: at every interval and on every change, it publishes this node's state, reads the other nodes', and starts
//! exchanges with peers. chitchat is the gossip library.
//!
//! - A *card* is the state that a node publishes (`GossipedState`).
//! - An *incarnation* is one start of a node, which chitchat numbers with a *generation*.
//! - A small cluster gossips as a full *mesh*. In a *star*, which a large fleet uses, observers talk only to voters (`star.rs`).

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use chitchat::{Chitchat, ChitchatHandle, ChitchatId, NodeState, Version};
use tokio_util::sync::CancellationToken;

use super::star::{MESH_OBSERVERS_MAX, Star};
use super::state::{self, GossipedState};
use super::{GossipState, PEERS_MAX, Peer, PeerDetails};
use crate::transport::Link;
use crate::types::NodeId;

/// The most digest entries that are sent at once for one change. A *digest* is chitchat's list of the state versions that a node knows,
/// with one entry per node. Each peer that is notified at once gets a digest of all nodes, so this limit covers every peer in a cluster of
/// 32. In a larger cluster the rest hear of the change later, from other nodes or in round-robin order.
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
    malformed: HashSet<(ChitchatId, Version)>,
    /// The round-robin position: which live peer is next to be notified of a change.
    turn: usize,
    /// Counts intervals in a star. It starts at random, so that observers which have started together do not gossip together.
    intervals: usize,
    /// The voters' addresses, as last sent to the observers of a star.
    voters_at: Vec<SocketAddr>,
}

impl GossipSession {
    pub(super) fn new(shared: Arc<GossipState>, handle: ChitchatHandle) -> Self {
        Self {
            shared,
            handle,
            malformed: HashSet::new(),
            turn: 0,
            intervals: rand::random::<u8>().into(),
            voters_at: Vec::new(),
        }
    }

    /// Runs until it is stopped; an error says why the server has ended before.
    pub(super) async fn run(mut self, stop: CancellationToken) -> Result<(), String> {
        let mut ticks = tokio::time::interval(self.shared.config.interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut live_nodes = self.handle.chitchat().lock().await.live_nodes_watcher();
        let mut terminated = std::pin::pin!(self.handle.termination_watcher());
        loop {
            let is_star = self.shared.own_state.lock().observers > MESH_OBSERVERS_MAX;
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

    /// Publishes this node's state, and reads that of the other nodes.
    async fn exchange(&mut self, cause: ExchangeCause) {
        let own_state = self.shared.own_state.lock().clone();
        let chitchat = self.handle.chitchat();
        let mut chitchat = chitchat.lock().await;
        // All keys, every time: chitchat drops those that did not change, and a value that came back from a peer's
        // memory of an earlier session is overruled.
        for (key, value) in own_state.card.pairs(own_state.left) {
            chitchat.self_node_state().set(key, value);
        }
        chitchat.self_node_state().set(state::VERSION, env!("CARGO_PKG_VERSION"));
        if let Some(vitals) = &own_state.vitals {
            chitchat.self_node_state().set(state::VITALS, vitals);
        }
        // Read the peers' cards, and dial the voters at the addresses in them.
        let view = self.view(&chitchat, &own_state.voters);
        self.shared.channel.set_names(view.names);
        let voters = view.peers.iter().filter(|peer| own_state.voters.contains(&peer.node));
        let voters_at: Vec<_> = voters.map(|peer| peer.address).collect();
        self.shared.dialer.set_voters(voters_at.iter().copied());
        let has_moved = self.voters_at != voters_at;
        self.voters_at = voters_at;
        // Start exchanges with peers. In a star, only a voter's new address or this node's departure is sent to all at once.
        let star = (own_state.observers > MESH_OBSERVERS_MAX)
            .then(|| Star { me: self.shared.config.node.clone(), voters: own_state.voters });
        self.shared.channel.set_star(star.clone());
        match star {
            Some(star) => {
                let is_urgent = has_moved || (own_state.left && cause == ExchangeCause::OwnState);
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
        let (live_links, mut to_contact): (Vec<_>, Vec<_>) =
            self.shared.transport.links().into_iter().partition(|link| is_live_peer(link, peers));
        if at_once {
            to_contact.extend(round_robin(live_links, ENTRIES_AT_ONCE_MAX / (peers.len() + 1), &mut self.turn));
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
            self.shared.channel.send_syn(link, &star.scope(&link.node), chitchat);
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
        states.sort_by_key(|(is_live, ..)| !is_live);
        for (is_live, id, state) in states {
            let (node, card, left) = match read_card(id, state) {
                Ok(Some(known)) => known,
                Ok(None) => continue,
                Err(what) => {
                    let key = (id.clone(), state.max_version());
                    if !self.malformed.contains(&key) {
                        tracing::debug!(node = ?id, what, "a malformed card, ignored");
                        self.shared.channel.count_malformed();
                    }
                    malformed.insert(key);
                    continue;
                }
            };
            if node == self.shared.config.node {
                continue;
            }
            if latest.len() >= PEERS_MAX && !latest.contains_key(&node) {
                if is_live {
                    self.shared.channel.log_too_many(node.as_str());
                }
                continue;
            }
            names.entry(id.gossip_advertise_addr).or_insert_with(|| node.clone());
            // A live incarnation outranks a silent one, whatever their generations: the clock may have been set back in between.
            let rank = (is_live, id.generation_id);
            if latest.get(&node).is_none_or(|(is_live, generation, _)| rank >= (*is_live, *generation)) {
                peer_details.insert(node.clone(), PeerDetails::read(state));
                let address = card.address;
                latest.insert(node.clone(), (is_live, rank.1, Peer { node, card, live: is_live && !left, address }));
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
pub(super) fn round_robin<T: Clone>(all: Vec<T>, most: usize, turn: &mut usize) -> Vec<T> {
    let count = all.len().min(most.max(1));
    let first = *turn % all.len().max(1);
    *turn = first + count;
    all.into_iter().cycle().skip(first).take(count).collect()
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
    Ok(GossipedState::read(state.key_values())?.map(|(card, left)| (node, card, left)))
}
