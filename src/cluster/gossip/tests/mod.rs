//! Tests of gossip between complete nodes, over an in-memory network with a paused clock. The test over QUIC uses real time, and waits only
//! for events. chitchat is the gossip library.
//!
//! - A *card* is the state that a node publishes about itself (`GossipedState`).
//! - A *seed* is a configured address or name that a node dials to find its first peers.
//! - An *incarnation* is one run of a node, from a start to its stop.
//! - An *ACK* is a message of chitchat that carries updates of cards. Some tests encode damaged ones themselves.

mod fake_network;
mod large;
mod older;

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use self::fake_network::{FakeTransport, Net};
use super::session::round_robin;
use super::*;
use crate::cluster::membership::fixtures::node;
use crate::transport::memory::Network;
use crate::transport::quic::{self, QuicTransport};
use crate::transport::{Handshake, Inbox, tls};
use crate::types::{Ballot, Slot, StorageId};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// What chitchat's messages begin with: its magic number in two bytes, and the version of its protocol.
const MESSAGE_HEADER: [u8; 3] = [0x53, 0xb0, 0];

/// The loopback address with this port.
fn loopback(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

/// The card of a node at `address` whose data directory was opened `boot` times.
fn card(address: SocketAddr, boot: u64) -> GossipedState {
    GossipedState {
        address,
        storage_id: StorageId(u64::from(address.port())),
        slot: Slot::new(1),
        epoch: 1,
        ceiling: Ballot(5),
        protocol: 1,
        boot,
        open_shards: 0,
        pending_frames: 0,
        run: 1,
        position: 0,
        lag_frames: 0,
        ready: false,
        root: None,
    }
}

/// A node's settings in the cluster "blue", whose voters are a, b and c. `since_ms` is its start time.
fn config(name: &str, address: SocketAddr, since_ms: u64, seeds: &[&str]) -> Config {
    Config {
        node: node(name),
        advertise: address,
        since_ms,
        cluster_id: "blue".into(),
        seeds: seeds.iter().map(|seed| (*seed).to_owned()).collect(),
        lookup_interval: Duration::from_millis(20),
        voters: ["a", "b", "c"].map(node).to_vec(),
        interval: Duration::from_millis(20),
    }
}

/// Starts a node. These tests use start times of 1, 2 and so on, so the start time also serves as the boot count in its first card.
async fn start(net: &Arc<Net>, config: Config) -> Arc<Gossip> {
    let (transport, inbox) = net.join(&config.node, config.advertise);
    let card = card(config.advertise, config.since_ms);
    Gossip::start(config, transport, inbox, card).await.unwrap()
}

/// Waits until `gossip` shows what `wanted` asks for.
async fn until(gossip: &Gossip, wanted: impl Fn(&[Peer]) -> bool) -> Arc<Vec<Peer>> {
    let mut peers = gossip.watch();
    let waited = tokio::time::timeout(TEST_TIMEOUT, peers.wait_for(|peers| wanted(peers))).await;
    match waited {
        Ok(peers) => peers.unwrap().clone(),
        Err(_) => panic!("still {:#?}", gossip.peers()),
    }
}

fn live(peers: &[Peer]) -> Vec<&str> {
    peers.iter().filter(|peer| peer.live).map(|peer| peer.node.as_str()).collect()
}

/// Waits until each shows all others as live, and nobody else. They are given in the order of their names.
async fn all_hear_each_other(all: &[&Gossip]) {
    let names = || all.iter().map(|gossip| &gossip.shared.config.node).map(NodeId::as_str);
    for (gossip, own) in all.iter().zip(names()) {
        until(gossip, |peers| live(peers).into_iter().eq(names().filter(|name| *name != own))).await;
    }
}

/// `a` at port 1, and `b` at port 2 with that as its seed, once they hear each other.
async fn two_nodes() -> (Arc<Net>, Arc<Gossip>, Arc<Gossip>) {
    let net = Arc::new(Net::default());
    let a = start(&net, config("a", loopback(1), 1, &[])).await;
    let b = start(&net, config("b", loopback(2), 1, &[&loopback(1).to_string()])).await;
    all_hear_each_other(&[&a, &b]).await;
    (net, a, b)
}

#[tokio::test(start_paused = true)]
async fn three_nodes_find_each_other_from_one_seed() {
    let net = Arc::new(Net::default());
    // All nodes have a's address as their seed, even a itself, as when they share one configuration file.
    let seed = loopback(1).to_string();
    let [a, b, c] = [("a", 1), ("b", 2), ("c", 3)].map(|(name, port)| config(name, loopback(port), 1, &[&seed]));
    let (a, b, c) = (start(&net, a).await, start(&net, b).await, start(&net, c).await);
    until(&a, |peers| live(peers) == ["b", "c"]).await;
    until(&b, |peers| live(peers) == ["a", "c"]).await;
    let peers_of_c = until(&c, |peers| live(peers) == ["a", "b"]).await;
    assert_eq!(peers_of_c[1], Peer { node: node("b"), card: card(loopback(2), 1), live: true, address: loopback(2) });
    // b and c know of each other by gossip alone, and yet dial each other; nobody dials itself.
    assert_eq!(net.dialled(loopback(1)), [loopback(2), loopback(3)]);
    assert_eq!(net.dialled(loopback(2)), [loopback(1), loopback(3)]);
    assert_eq!(net.dialled(loopback(3)), [loopback(1), loopback(2)]);

    // A changed card reaches both peers.
    let published = GossipedState { ready: true, open_shards: 7, ceiling: Ballot(6), ..card(loopback(2), 1) };
    b.publish(published.clone());
    until(&a, |peers| peers.iter().any(|peer| peer.card == published)).await;
    until(&c, |peers| peers.iter().any(|peer| peer.card == published)).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_leaves_is_shown_as_gone_until_it_restarts() {
    let (net, a, b) = two_nodes().await;
    let seed = loopback(1).to_string();
    b.leave().await;
    let after_leaving = until(&a, |peers| live(peers).is_empty()).await;
    assert_eq!((after_leaving.len(), after_leaving[0].card.boot), (1, 1), "its last card is still shown");
    b.close().await;
    net.leave(loopback(2));

    let _b = start(&net, config("b", loopback(2), 2, &[&seed])).await;
    let after_restart = until(&a, |peers| live(peers) == ["b"] && peers[0].card.boot == 2).await;
    // The restarted b replaces its earlier incarnation, and is not listed twice.
    assert_eq!(after_restart.len(), 1, "only one incarnation is listed");
}

/// Regression: a node that came back with an empty disk counted its boots from 1 again, and was taken for its earlier incarnation.
/// Its peers used its old card, and did not notice when its new disk was rolled back.
#[tokio::test(start_paused = true)]
async fn a_node_on_another_disk_is_another_incarnation() {
    let (net, a, b) = two_nodes().await;
    let seed = loopback(1).to_string();
    b.publish(GossipedState { position: 900, ..card(loopback(2), 1) });
    until(&a, |peers| live(peers) == ["b"] && peers[0].card.position == 900).await;
    b.close().await;
    net.leave(loopback(2));
    // On its new disk, b's boot count is 1 again. Only its start time is later.
    let b = start(&net, Config { since_ms: 2, ..config("b", loopback(2), 1, &[&seed]) }).await;
    b.publish(GossipedState { storage_id: StorageId(77), position: 3, ..card(loopback(2), 1) });
    let after_restart =
        until(&a, |peers| peers.iter().any(|peer| peer.live && peer.card.storage_id == StorageId(77))).await;
    assert_eq!((after_restart.len(), after_restart[0].card.position), (1, 3));
}

#[tokio::test(start_paused = true)]
async fn a_silent_node_is_dead_and_a_moved_one_is_dialled_where_it_went() {
    let net = Arc::new(Net::default());
    let seed = loopback(1).to_string();
    let a = start(&net, config("a", loopback(1), 1, &[])).await;
    let c = start(&net, config("c", loopback(3), 1, &[&seed])).await;
    let b = start(&net, config("b", loopback(2), 1, &[&seed])).await;
    until(&a, |peers| live(peers) == ["b", "c"]).await;
    until(&c, |peers| live(peers) == ["a", "b"]).await;
    // b stops without `leave`, as if killed, so its peers have to notice its silence.
    b.close().await;
    net.leave(loopback(2));
    until(&a, |peers| live(peers) == ["c"]).await;
    assert!(net.dialled(loopback(1)).contains(&loopback(2)), "a voter may come back where it was");

    let _b = start(&net, config("b", loopback(22), 2, &[&seed])).await;
    for (gossip, me, other) in [(&a, loopback(1), loopback(3)), (&c, loopback(3), loopback(1))] {
        until(gossip, |peers| peers.iter().any(|peer| peer.live && peer.address == loopback(22))).await;
        assert_eq!(net.dialled(me), [other, loopback(22)], "the new address, and no longer the old one");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_vote_is_shown_but_not_dialled() {
    let net = Arc::new(Net::default());
    let a = start(&net, config("a", loopback(1), 1, &[])).await;
    let _x = start(&net, config("x", loopback(9), 1, &[&loopback(1).to_string()])).await;
    until(&a, |peers| live(peers) == ["x"]).await;
    assert_eq!(net.dialled(loopback(1)), []);
    a.set_voters(["a", "x"].map(node));
    until_true(|| net.dialled(loopback(1)) == [loopback(9)]).await;
}

/// b advertises port 22, but its connection has port 2. Once b is connected, gossip for port 22 must be routed to that connection.
#[tokio::test(start_paused = true)]
async fn gossip_to_an_advertised_address_takes_the_connection_that_its_node_has() {
    let net = Arc::new(Net::default());
    let (a, inbox) = net.join(&node("a"), loopback(1));
    let (b, _inbox) = net.join(&node("b"), loopback(2));
    let channel = GossipChannel::new("blue".into(), a, inbox);
    channel.set_names([(loopback(22), node("b"))].into());
    assert_eq!(channel.route(loopback(22)), loopback(22), "not connected yet");
    b.dial(loopback(1));
    assert_eq!(channel.route(loopback(22)), loopback(2));
    assert_eq!(channel.route(loopback(33)), loopback(33), "nobody is known to advertise it");
}

#[test]
fn round_robin_reaches_every_node_once() {
    let mut next_index = 0;
    assert!(round_robin(Vec::<usize>::new(), 10, &mut next_index).is_empty());
    // Each call picks up to `count_max` of 70 nodes, but at least one. After `calls` calls, every node was picked exactly once.
    for (count_max, calls) in [(100, 1), (10, 7), (1, 70), (0, 70)] {
        let mut picked: Vec<_> =
            (0..calls).flat_map(|_| round_robin((0..70).collect(), count_max, &mut next_index)).collect();
        picked.sort_unstable();
        assert!(picked.into_iter().eq(0..70), "{count_max} at once");
    }
}

#[tokio::test(start_paused = true)]
async fn another_cluster_is_ignored() {
    let net = Arc::new(Net::default());
    let seed = loopback(1).to_string();
    let a = start(&net, config("a", loopback(1), 1, &[])).await;
    let c = start(&net, Config { cluster_id: "green".into(), ..config("c", loopback(3), 1, &[&seed]) }).await;
    // Let a and c exchange several messages. Even then neither lists the other: a's only peer is b, and c has none.
    until_true(|| net.received(loopback(3), loopback(1)) >= 5 && net.received(loopback(1), loopback(3)) >= 5).await;
    let _b = start(&net, config("b", loopback(2), 1, &[&seed])).await;
    until(&a, |peers| live(peers) == ["b"]).await;
    assert_eq!((a.peers().len(), c.peers().len()), (1, 0));
}

/// Polls a condition that no channel reports, at the pace of the gossip.
async fn until_true(condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, waiting).await.unwrap();
}

/// A fake resolver: names and their current addresses.
#[derive(Default)]
struct Names {
    known: Mutex<HashMap<String, Vec<SocketAddr>>>,
    lookups: AtomicUsize,
}

#[async_trait]
impl Resolve for Names {
    async fn resolve(&self, seed: &str) -> io::Result<Vec<SocketAddr>> {
        let found = self.known.lock().get(seed).cloned();
        self.lookups.fetch_add(1, Ordering::SeqCst);
        found.ok_or_else(|| io::Error::other("no such name"))
    }
}

#[tokio::test(start_paused = true)]
async fn names_are_looked_up_again_as_they_change() {
    let net = Arc::new(Net::default());
    let names = Arc::new(Names::default());
    let config = config("a", loopback(1), 1, &["pods:7117"]);
    let (transport, inbox) = net.join(&config.node, config.advertise);
    let _a = Gossip::start_with_resolver(config, transport, inbox, card(loopback(1), 1), names.clone()).await.unwrap();
    let point_to = |addresses: &[u16]| {
        let addresses = addresses.iter().copied().map(loopback).collect();
        names.known.lock().insert("pods:7117".to_owned(), addresses);
    };
    let dialled = || net.dialled(loopback(1));
    // Waits until two more lookups have begun. The first of them has then finished, and its result is applied.
    let looked_up = || async {
        let before = names.lookups.load(Ordering::SeqCst);
        until_true(|| names.lookups.load(Ordering::SeqCst) >= before + 2).await;
    };

    looked_up().await;
    assert_eq!(dialled(), [], "the name is not known yet");
    // The node's own address (port 1) and port 0 are never dialled.
    point_to(&[2, 3, 1, 0]);
    until_true(|| dialled() == [loopback(2), loopback(3)]).await;
    point_to(&[3, 4]);
    until_true(|| dialled() == [loopback(3), loopback(4)]).await;
    // Neither a failed lookup nor an empty result changes what is dialled.
    names.known.lock().clear();
    looked_up().await;
    assert_eq!(dialled(), [loopback(3), loopback(4)], "a failed lookup keeps the dialled addresses");
    point_to(&[]);
    looked_up().await;
    assert_eq!(dialled(), [loopback(3), loopback(4)]);
}

/// DNS may answer from its cache, with the addresses of pods that are gone.
#[tokio::test(start_paused = true)]
async fn a_name_is_soon_looked_up_again_while_none_of_its_addresses_answers() {
    let (net, names) = (Arc::new(Net::default()), Arc::new(Names::default()));
    let config = Config { lookup_interval: LOOKUP_INTERVAL, ..config("a", loopback(1), 1, &["pods:7117"]) };
    let (transport, inbox) = net.join(&config.node, config.advertise);
    names.known.lock().insert("pods:7117".to_owned(), vec![loopback(2)]);
    let _a = Gossip::start_with_resolver(config, transport, inbox, card(loopback(1), 1), names.clone()).await.unwrap();
    tokio::time::sleep(LOOKUP_INTERVAL / 2).await;
    assert!(names.lookups.load(Ordering::SeqCst) > 1);
}

#[tokio::test(start_paused = true)]
async fn one_address_in_two_forms_is_dialled_once() {
    let net = Arc::new(Net::default());
    let (transport, _inbox) = net.join(&node("a"), loopback(1));
    let mapped = |port: u16| format!("[::ffff:127.0.0.1]:{port}").parse().unwrap();
    let names = Names::default();
    names.known.lock().insert("both:1".to_owned(), vec![loopback(2), mapped(2), mapped(1)]);
    let dialer = DialList::new(transport, loopback(1));
    dialer.set_voters([mapped(2), mapped(3)].into_iter());
    dialer.look_up(&["both:1".to_owned()], &names).await;
    assert_eq!(net.dialled(loopback(1)), [loopback(2), loopback(3)]);
}

#[tokio::test(start_paused = true)]
async fn a_seed_dials_no_more_addresses_than_its_bound() {
    let net = Arc::new(Net::default());
    let (transport, _inbox) = net.join(&node("a"), loopback(1));
    let names = Names::default();
    names.known.lock().insert("many:1".to_owned(), (100..1000).map(loopback).collect());
    let dialer = DialList::new(transport, loopback(1));
    dialer.look_up(&["many:1".to_owned()], &names).await;
    assert_eq!(net.dialled(loopback(1)).len(), ADDRESSES_PER_SEED_MAX);
}

#[tokio::test(start_paused = true)]
async fn unreadable_gossip_does_no_harm() {
    let (net, a, b) = two_nodes().await;

    // The message to damage describes an unknown node, z: a damaged message may still parse, and must not overwrite the card of a or b.
    let valid = bad_ack("z", "key", 1, 1).to_vec();
    let mut random = SmallRng::seed_from_u64(7);
    let send = |bytes: Vec<u8>| {
        assert!(net.inject(loopback(2), loopback(1), bytes), "the inbox must have space for the message");
    };
    // Send an oversized message, then random bytes, truncated messages, and messages with one byte changed.
    send(vec![0; GOSSIP_BYTES_MAX + 1]);
    for round in 0..200 {
        let mut bytes = valid.clone();
        match round % 3 {
            0 => bytes = (0..random.random_range(0..300)).map(|_| random.random()).collect(),
            1 => bytes.truncate(random.random_range(0..valid.len())),
            _ => {
                let index = random.random_range(0..valid.len());
                bytes[index] = random.random();
            }
        }
        send(bytes);
        tokio::task::yield_now().await;
    }
    // Gossip still works afterwards.
    let published = GossipedState { open_shards: 77, ..card(loopback(2), 1) };
    b.publish(published.clone());
    until(&a, |peers| live(peers) == ["b"] && peers[0].card == published).await;
}

/// A *session* is one run of chitchat's server. If a message makes it panic, the node starts a new session, and cards flow in both
/// directions again.
#[tokio::test(start_paused = true)]
async fn gossip_restarts_after_a_message_makes_chitchat_panic() {
    let (net, a, b) = two_nodes().await;

    // This ACK claims a highest version that is below the version of its own key, which makes chitchat panic.
    assert!(net.inject(loopback(2), loopback(1), bad_ack("b", "open_shards", 1_000_009, 1_000_007)));
    let published = GossipedState { open_shards: 78, ..card(loopback(1), 1) };
    a.publish(published.clone());
    until(&b, |peers| live(peers) == ["a"] && peers[0].card == published).await;
    b.publish(GossipedState { lag_frames: 3, ..card(loopback(2), 1) });
    until(&a, |peers| live(peers) == ["b"] && peers[0].card.lag_frames == 3).await;
}

#[tokio::test(start_paused = true)]
async fn malformed_cards_are_ignored_until_they_are_well_formed() {
    let (net, a, b) = two_nodes().await;
    let before = a.peers();
    // b is cut off, or it would hear of its bad card and correct it.
    net.leave(loopback(2));
    assert!(net.inject(loopback(2), loopback(1), bad_ack("b", "slot", 1_009, 1_009)));
    until_true(|| a.malformed() > 0).await;
    let shown = until(&a, |peers| live(peers).is_empty()).await;
    assert_eq!(shown[0].card, before[0].card, "the last good card");
    assert_eq!(a.malformed(), 1, "counted once");
    drop(b);
    let _b = start(&net, config("b", loopback(2), 2, &[&loopback(1).to_string()])).await;
    until(&a, |peers| live(peers) == ["b"] && peers[0].card.boot == 2).await;
}

// The tags of the operations in an ACK.
const BEGIN_NODE: u8 = 0;
const SET_KEY: u8 = 1;
const SET_MAX_VERSION: u8 = 2;

/// Encodes the part of an ACK that describes a node. `keys` has each key with its value and its version.
fn encode_node_delta(name: &str, address: SocketAddr, keys: &[(&str, &str, u64)]) -> Vec<u8> {
    const KEY_IS_NOT_DELETED: u8 = 0;
    // The generation of a node whose start time is 1, and whose gossip has never restarted.
    let generation = 1 << RESTART_BITS;
    let (last_gc_version, delta_from_version) = (0_u64, 0_u64);

    let mut ops = vec![BEGIN_NODE];
    ChitchatId::new(name, generation, address).serialize(&mut ops);
    last_gc_version.serialize(&mut ops);
    delta_from_version.serialize(&mut ops);
    for (key, value, version) in keys {
        ops.push(SET_KEY);
        [key, value].iter().for_each(|text| text.to_string().serialize(&mut ops));
        version.serialize(&mut ops);
        ops.push(KEY_IS_NOT_DELETED);
    }
    ops
}

/// Wraps encoded updates in an ACK message of chitchat.
fn ack(ops: &[u8]) -> Bytes {
    const ACK: u8 = 2;
    const UNCOMPRESSED: u8 = 2;
    const END_OF_BLOCKS: u8 = 0;
    let length = u16::try_from(ops.len()).unwrap().to_le_bytes();
    [&MESSAGE_HEADER[..], &[ACK, UNCOMPRESSED], &length, ops, &[END_OF_BLOCKS]].concat().into()
}

/// An ACK that sets `key` in the card of `name` to the text `bad` at `version`, and declares `max_version` as that node's highest version.
fn bad_ack(name: &str, key: &str, version: u64, max_version: u64) -> Bytes {
    let mut ops = encode_node_delta(name, loopback(2), &[(key, "bad", version)]);
    ops.push(SET_MAX_VERSION);
    max_version.serialize(&mut ops);
    ack(&ops)
}

/// A handshake that accepts every peer.
struct AcceptAll;

impl Handshake for AcceptAll {
    fn hello(&self, _peer: &NodeId) -> Bytes {
        Bytes::new()
    }

    fn check(&self, _peer: &NodeId, _hello: &[u8]) -> Result<(), String> {
        Ok(())
    }
}

/// A node with a real transport.
async fn start_over_quic(name: &str, boot: u64, key: &Path, seeds: &[&str]) -> (Arc<Gossip>, Arc<QuicTransport>) {
    let identity = tls::Identity::KeyFile(key.to_owned());
    let quic = quic::Config::new(node(name), loopback(0), identity, [7; 32]);
    let (transport, inbox) = QuicTransport::start(quic, Arc::new(AcceptAll)).unwrap();
    let config = config(name, transport.local_addr(), boot, seeds);
    let card = card(config.advertise, boot);
    (Gossip::start(config, transport.clone(), only_gossip(inbox), card).await.unwrap(), transport)
}

/// Reads and drops whatever else arrives.
fn only_gossip(inbox: Inbox) -> mpsc::Receiver<(SocketAddr, Bytes)> {
    let Inbox { mut events, mut calls, gossip } = inbox;
    tokio::spawn(async move { while events.recv().await.is_some() {} });
    tokio::spawn(async move { while calls.recv().await.is_some() {} });
    gossip
}

/// b restarts on a new port, and a and c must find it there.
#[tokio::test]
async fn nodes_find_each_other_over_quic_and_one_that_moved_is_found_again() {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(key.path(), "a secret of more than thirty-two bytes, for everyone").unwrap();
    let (a, a_transport) = start_over_quic("a", 1, key.path(), &[]).await;
    // The one seed by name, as a pod would have it.
    let seed = format!("localhost:{}", a_transport.local_addr().port());
    let (b, b_transport) = start_over_quic("b", 1, key.path(), &[&seed]).await;
    let (c, c_transport) = start_over_quic("c", 1, key.path(), &[&seed]).await;
    all_hear_each_other(&[&a, &b, &c]).await;
    until_true(|| [&a_transport, &b_transport, &c_transport].iter().all(|transport| transport.links().len() == 2))
        .await;

    b.leave().await;
    b.close().await;
    b_transport.close().await;
    until(&a, |peers| live(peers) == ["c"]).await;
    until(&c, |peers| live(peers) == ["a"]).await;
    let (b, b_transport) = start_over_quic("b", 2, key.path(), &[&seed]).await;
    let moved = b_transport.local_addr();
    for gossip in [&a, &c] {
        until(gossip, |peers| peers.iter().any(|peer| peer.live && peer.address == moved && peer.card.boot == 2)).await;
    }
    until(&b, |peers| live(peers) == ["a", "c"]).await;
    until_true(|| [&a_transport, &b_transport, &c_transport].iter().all(|transport| transport.links().len() == 2))
        .await;
}

#[tokio::test(start_paused = true)]
async fn partitioned_nodes_count_as_dead_and_recover_when_the_network_heals() {
    let network = Network::new();
    let names = ["a", "b", "c"].map(node);
    let endpoints = names.clone().map(|name| network.join(name, Arc::new(AcceptAll)));
    let seed = endpoints[0].0.local_addr().to_string();
    let (mut gossips, mut transports) = (Vec::new(), Vec::new());
    for (name, (transport, inbox)) in names.iter().zip(endpoints) {
        let config = config(name.as_str(), transport.local_addr(), 1, &[&seed]);
        let card = card(config.advertise, 1);
        let gossip = Gossip::start(config, transport.clone(), only_gossip(inbox), card).await.unwrap();
        gossips.push(gossip);
        transports.push(transport);
    }
    let [a, b, c] = &gossips[..] else { panic!("expected three nodes") };
    all_hear_each_other(&[a, b, c]).await;

    network.cut(&names[0], &names[2]);
    network.cut(&names[1], &names[2]);
    until(a, |peers| live(peers) == ["b"]).await;
    until(c, |peers| live(peers).is_empty()).await;
    let published = GossipedState { open_shards: 9, ..card(transports[2].local_addr(), 1) };
    c.publish(published.clone());
    network.heal(&names[0], &names[2]);
    network.heal(&names[1], &names[2]);
    for gossip in [a, b] {
        until(gossip, |peers| peers.iter().any(|peer| peer.live && peer.card == published)).await;
    }
    until(c, |peers| live(peers) == ["a", "b"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_configuration_that_cannot_work_is_refused() {
    let net = Arc::new(Net::default());
    let refused = async |change: fn(&mut Config)| {
        let mut config = config("a", loopback(1), 1, &[]);
        change(&mut config);
        let (transport, inbox) = net.join(&config.node, loopback(1));
        Gossip::start(config, transport, inbox, card(loopback(1), 1)).await.err().unwrap()
    };
    assert!(matches!(refused(|c| c.seeds = vec!["pods".into()]).await, Error::BadSeed(_)));
    assert!(matches!(refused(|c| c.seeds = vec![":1".into()]).await, Error::BadSeed(_)));
    assert!(matches!(refused(|c| c.seeds = vec!["a:1".into(); SEEDS_MAX + 1]).await, Error::TooManySeeds(_)));
    // This start time is too large for a generation.
    assert!(matches!(refused(|c| c.since_ms = u64::MAX).await, Error::TooLate(_)));
}
