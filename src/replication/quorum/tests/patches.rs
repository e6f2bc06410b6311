//! Tests of patches: what is sent to a peer that already has most of a value.

use std::sync::atomic::AtomicUsize;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::*;
use crate::transport::memory::Words;
use crate::types::ValueType;

const VALUE_BYTES: usize = 16 << 10;
const WRITES: usize = 20;

/// Counts the bytes of all batches.
#[derive(Default)]
struct ByteMeter(AtomicUsize);

impl NetworkModel for ByteMeter {
    fn said(&self, _: &NodeId, words: Words, bytes: Bytes) -> Bytes {
        self.0.fetch_add(if words == Words::Message { bytes.len() } else { 0 }, Ordering::Relaxed);
        bytes
    }
}

/// A collection's value: random bytes from `seed`, with the bytes up to index `number` set to 1.
fn value(seed: u64, number: usize) -> Value {
    let mut bytes = vec![0; VALUE_BYTES];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes[..=number].fill(1);
    Value::from(bytes).of_kind(ValueType::Set)
}

/// The first node writes one key in a round of its own, or two in a transaction. Each of `nodes` comes to have that.
async fn write(nodes: &[Node], number: usize, is_bundle: bool) {
    let rows = [("k", value(1, number)), ("l", value(2, number))];
    let rows = &rows[..=usize::from(is_bundle)];
    let then: Vec<_> = rows.iter().map(|(name, value)| (key(name), Change::Put(value.clone()))).collect();
    if is_bundle {
        let ended = nodes[0].transact(Transaction { then, ..Transaction::default() }, TEST_TIMEOUT).await;
        assert!(matches!(ended, Decision::Accept(_)), "{ended:?}");
    } else {
        nodes[0].accepted("k", Update { change: then[0].1.clone(), ..put("") }).await;
    }
    for node in nodes {
        for (name, value) in rows {
            until("it is there", async || node.local(name).await.is_some_and(|row| row.value == *value)).await;
        }
    }
}

/// How many times its own size a write takes on the wire.
async fn times_sent(versions: Versions, is_bundle: bool) -> f64 {
    let meter = Arc::<ByteMeter>::default();
    let opts = NodeOptions { versions, ..NodeOptions::default() };
    let cluster = Cluster::start_unconnected(Network::under(meter.clone()), opts).await.connected().await;
    write(&cluster.nodes, 0, is_bundle).await;
    meter.0.store(0, Ordering::Relaxed);
    for number in 1..=WRITES {
        write(&cluster.nodes, number, is_bundle).await;
    }
    meter.0.load(Ordering::Relaxed) as f64 / (WRITES * VALUE_BYTES * (1 + usize::from(is_bundle))) as f64
}

/// Regression: each peer got all of a collection with every change, and the pages of a large one went five times.
#[tokio::test(start_paused = true)]
async fn current_peers_get_patches_and_older_ones_full_values() {
    for is_bundle in [false, true] {
        let times = times_sent(PROTOCOL_VERSIONS, is_bundle).await;
        assert!(times < 0.5, "{times} in a bundle: {is_bundle}");
        assert!(times_sent(Versions { min: 1, max: 6 }, is_bundle).await >= 2.0);
    }
}

/// The write needs the vote of a replica whose row has the right version and other bytes, as another program may leave it.
#[tokio::test(start_paused = true)]
async fn a_peer_with_another_base_gets_the_whole_value() {
    let cluster =
        Cluster::start_unconnected(Network::new(), NodeOptions { voters: &NAMES[..2], ..NodeOptions::default() }).await;
    let cluster = cluster.connected().await;
    let upd = Ballot(1 << 12);
    for (node, seed) in cluster.nodes.iter().zip([1, 9]) {
        node.manager.on_commit(&frame("k", Op::Put(value(seed, 0)), upd));
    }
    write(&cluster.nodes, 1, false).await;
}
