//! Tests of a cluster whose digests are larger than a UDP datagram. Three nodes are real, and the rest exist only in injected gossip.
//!
//! Gossip uses the chitchat crate. Its *SYN* message carries a *digest*, which here is a list of all nodes that the sender knows. Its *ACK*
//! carries their *cards*, the states that they publish. `net.inject(from, to, bytes)` delivers a forged message. No real node is at port 9.

use super::*;
use crate::types::NAME_BYTES_MAX;

/// The number of simulated nodes: the most that fit beside the three real ones.
const FAKE_NODES: usize = PEERS_MAX - 2;
/// How many are announced at a time, as if by nodes that know a part of the cluster.
const FAKE_NODES_PER_MESSAGE: usize = 100;

/// The encoded SYN of a node that knows the nodes `names`.
fn syn(names: &[String]) -> Bytes {
    let mut bytes = MESSAGE_HEADER.to_vec();
    // The message type: SYN.
    bytes.push(0);
    u16::try_from(names.len()).unwrap().serialize(&mut bytes);
    for name in names {
        ChitchatId::new(name.as_str(), 1 << RESTART_BITS, loopback(9)).serialize(&mut bytes);
        // The node's heartbeat, its last garbage-collected version and its highest version.
        [1_u64, 0, 0].iter().for_each(|number| number.serialize(&mut bytes));
    }
    // The name of the test cluster.
    "blue".to_owned().serialize(&mut bytes);
    Bytes::from(bytes)
}

/// The encoded ACK that gives each of the nodes `names` a card.
fn cards(names: &[String]) -> Bytes {
    let pairs = card(loopback(9), 1).pairs(false);
    let keys: Vec<_> = pairs.iter().zip(1..).map(|((key, value), version)| (*key, value.as_str(), version)).collect();
    ack(&names.iter().flat_map(|name| encode_node_delta(name, loopback(9), &keys)).collect::<Vec<_>>())
}

/// A node's settings with a slower gossip interval. The messages are large, and nodes that sent fifty a second would do nothing else.
fn slow_gossip_config(name: &str, port: u16, seeds: &[&str]) -> Config {
    Config { interval: Duration::from_millis(300), ..config(name, loopback(port), 1, seeds) }
}

/// Regression: from some 600 nodes on, all gossip was larger than a datagram, and was dropped or stopped chitchat's
/// server. No node found a new one any more.
#[tokio::test(start_paused = true)]
async fn nodes_of_a_large_cluster_find_a_new_one() {
    let net = Arc::new(Net::default());
    let seed = loopback(1).to_string();
    let a = start(&net, slow_gossip_config("a", 1, &[])).await;
    let b = start(&net, slow_gossip_config("b", 2, &[&seed])).await;
    all_hear_each_other(&[&a, &b]).await;
    // Names of the greatest length, which make the digests as large as possible.
    let names: Vec<_> = (0..FAKE_NODES).map(|n| format!("{n:0>NAME_BYTES_MAX$}")).collect();
    for some in names.chunks(FAKE_NODES_PER_MESSAGE) {
        assert!(net.inject(loopback(2), loopback(1), syn(some)));
    }

    // A node that joins now must be found, and a change of its card must still spread.
    let c = start(&net, slow_gossip_config("c", 3, &[&seed])).await;
    all_hear_each_other(&[&a, &b, &c]).await;
    let published = GossipedState { open_shards: 7, ..card(loopback(3), 1) };
    c.publish(published.clone());
    until(&b, |peers| peers.iter().any(|peer| peer.card == published)).await;
    assert_eq!([&a, &b, &c].map(|gossip| gossip.malformed()), [0; 3]);
}

/// Regression: the names of replaced pods linger for two minutes. A live node was neither shown nor dialled if its name
/// sorted after a thousand others.
#[tokio::test(start_paused = true)]
async fn dead_nodes_do_not_push_live_ones_over_the_limit() {
    let net = Arc::new(Net::default());
    let a = start(&net, slow_gossip_config("a", 1, &[])).await;
    let gone: Vec<_> = (0..PEERS_MAX).map(|n| format!("gone-{n}")).collect();
    for some in gone.chunks(FAKE_NODES_PER_MESSAGE) {
        assert!(net.inject(loopback(9), loopback(1), syn(some)) && net.inject(loopback(9), loopback(1), cards(some)));
    }
    until(&a, |peers| peers.len() == PEERS_MAX).await;
    let _z = start(&net, slow_gossip_config("z", 2, &[&loopback(1).to_string()])).await;
    let shown = until(&a, |peers| live(peers) == ["z"]).await;
    assert_eq!(shown.len(), PEERS_MAX);
}
