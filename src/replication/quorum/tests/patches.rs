//! Tests of delta compression. A *patch* sends a value as its difference to a *base*, an earlier value that the peer already has.

use std::sync::atomic::AtomicUsize;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::*;
use crate::transport::memory::TrafficKind;
use crate::types::ValueType;

const VALUE_BYTES: usize = 16 << 10;
const WRITES: usize = 20;

/// A network model that counts the bytes of all protocol messages. `said` sees all that a node sends, and `TrafficKind` is its kind.
#[derive(Default)]
struct ByteMeter(AtomicUsize);

impl NetworkModel for ByteMeter {
    fn said(&self, _: &NodeId, words: TrafficKind, bytes: Bytes) -> Bytes {
        self.0.fetch_add(if words == TrafficKind::Message { bytes.len() } else { 0 }, Ordering::Relaxed);
        bytes
    }
}

/// A collection's value: random bytes from `seed`, with the bytes up to index `number` set to 1.
fn value(seed: u64, number: usize) -> Value {
    let mut bytes = vec![0; VALUE_BYTES];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes[..=number].fill(1);
    Value::from(bytes).with_type(ValueType::Set)
}

/// The first node writes one key, or two in a transaction if `is_bundle`. Waits until all `nodes` have the new values.
/// The values for consecutive `number`s differ in at most one byte.
async fn write(nodes: &[Node], number: usize, is_bundle: bool) {
    let rows = [("k", value(1, number)), ("l", value(2, number))];
    let rows = &rows[..=usize::from(is_bundle)];
    let then: Vec<_> = rows.iter().map(|(name, value)| (key(name), Change::Put(value.clone()))).collect();
    if is_bundle {
        let ended = nodes[0].transact(Transaction { then, ..Transaction::default() }, TEST_TIMEOUT).await;
        assert!(matches!(ended, Decision::Accept(_)), "{ended:?}");
    } else {
        nodes[0].update_ok("k", Update { change: then[0].1.clone(), ..put("") }).await;
    }
    for node in nodes {
        for (name, value) in rows {
            wait_until("the value has arrived", async || {
                node.read_local(name).await.is_some_and(|row| row.value == *value)
            })
            .await;
        }
    }
}

/// The bytes sent for a series of small changes, divided by the full size of the values written.
async fn amplification(is_bundle: bool) -> f64 {
    let meter = Arc::<ByteMeter>::default();
    let cluster = Cluster::start_on(Network::with_model(meter.clone())).await;
    // The first write gives the peers their bases, and is not counted.
    write(&cluster.nodes, 0, is_bundle).await;
    meter.0.store(0, Ordering::Relaxed);
    for number in 1..=WRITES {
        write(&cluster.nodes, number, is_bundle).await;
    }
    meter.0.load(Ordering::Relaxed) as f64 / (WRITES * VALUE_BYTES * (1 + usize::from(is_bundle))) as f64
}

/// Regression: each peer got all of a collection with every change, and the pages of a large one were sent five times.
#[tokio::test(start_paused = true)]
async fn peers_get_patches() {
    for is_bundle in [false, true] {
        let ratio = amplification(is_bundle).await;
        assert!(ratio < 0.5, "the amplification is {ratio}; in a bundle: {is_bundle}");
    }
}

/// The peer's row has the right version but other bytes, as if another program had changed the file, so the patch cannot be applied.
/// With two voters the write needs that peer's vote, so it succeeds only if the value is then sent in full.
#[tokio::test(start_paused = true)]
async fn a_peer_with_another_base_gets_the_whole_value() {
    let cluster =
        Cluster::start_unconnected(Network::new(), NodeOptions { voters: &NAMES[..2], ..NodeOptions::default() }).await;
    let cluster = cluster.connected().await;
    // Give both nodes a row of the same, arbitrary version, with bytes from different seeds.
    let upd = Ballot(1 << 12);
    for (node, seed) in cluster.nodes.iter().zip([1, 9]) {
        node.store.on_commit(&frame("k", Op::Put(value(seed, 0)), upd));
    }
    write(&cluster.nodes, 1, false).await;
}
