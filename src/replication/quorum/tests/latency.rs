//! Tests of how long clients wait when the network fails. They run on the paused clock, so their bounds do not depend on the machine.

use std::cell::Cell;
use std::sync::atomic::AtomicBool;

use futures_util::future::join_all;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;

use super::*;

/// The default timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long a side with a majority may take to make progress, whatever happens to the rest.
const PROGRESS_WITHIN: Duration = Duration::from_secs(10);
/// The network's delay in one direction.
const ONE_WAY: Duration = Duration::from_millis(1);

/// Silently drops all traffic to and from one node.
struct Partition {
    node: NodeId,
    drops_inbound: AtomicBool,
    drops_outbound: AtomicBool,
}

impl Partition {
    /// Starts a cluster of a, b and c in which the node `name` can be cut off. Nothing is dropped until `begin`.
    async fn of(name: &str) -> (Arc<Self>, Cluster) {
        let partition = Arc::new(Self { node: node(name), drops_inbound: false.into(), drops_outbound: false.into() });
        (partition.clone(), Cluster::start_on(Network::with_model(partition)).await)
    }

    /// From now on the node receives nothing if it `drops_inbound`, and what it sends is lost if it `drops_outbound`.
    fn begin(&self, drops_inbound: bool, drops_outbound: bool) {
        self.drops_inbound.store(drops_inbound, Ordering::Relaxed);
        self.drops_outbound.store(drops_outbound, Ordering::Relaxed);
    }
}

impl NetworkModel for Partition {
    fn message(&self, from: &NodeId, to: &NodeId, _: Lane, _: usize) -> MessageOutcome {
        self.packet(from, to).map_or(MessageOutcome::Lost, MessageOutcome::Arrives)
    }

    fn packet(&self, from: &NodeId, to: &NodeId) -> Option<Duration> {
        let is_lost = |node: &NodeId, is: &AtomicBool| *node == self.node && is.load(Ordering::Relaxed);
        (!is_lost(to, &self.drops_inbound) && !is_lost(from, &self.drops_outbound)).then_some(ONE_WAY)
    }

    /// A connection closes after this much silence, as with QUIC.
    fn idle_limit(&self) -> Option<Duration> {
        Some(Duration::from_secs(3))
    }
}

/// Loses this share of the packets to and from node `c`, or on all links if `is_everywhere`. A lost packet is sent again after
/// `again_after`, as QUIC does, so a loss only delays a message.
struct Loss {
    share: f64,
    is_everywhere: bool,
    again_after: Duration,
    rng: Mutex<StdRng>,
}

impl NetworkModel for Loss {
    fn message(&self, from: &NodeId, to: &NodeId, _: Lane, _: usize) -> MessageOutcome {
        let is_hit = self.is_everywhere || [from, to].contains(&&node("c"));
        let losses = std::iter::repeat(()).take_while(|()| is_hit && self.rng.lock().random_bool(self.share));
        MessageOutcome::Arrives(ONE_WAY + losses.map(|()| self.again_after).sum::<Duration>())
    }
}

/// Waits until ten writes of one key are acknowledged.
async fn ten_writes(node: &Node) {
    let mut done = 0;
    while done < 10 {
        let proposal = Proposal { shard: shard(), key: key("k"), update: put("v"), timeout: Some(TIMEOUT) };
        done += usize::from(matches!(node.replicator.propose(proposal).await, Decision::Accept(_)));
        tokio::time::sleep(ONE_WAY).await;
    }
}

/// To its peers, a killed or stopped node is silent but still counts as connected.
#[tokio::test(start_paused = true)]
async fn a_peer_that_falls_silent_delays_no_write() {
    let (partition, cluster) = Partition::of("c").await;
    let writer = &cluster.nodes[0];
    writer.update_ok("k", put("before")).await;
    partition.begin(true, true);
    for n in 0..100 {
        let name = if n % 2 == 0 { "k".to_owned() } else { format!("new{n}") };
        timeout(AT_ONCE, writer.update_ok(&name, put("v"))).await.expect("a write waited");
    }
    // The test proves something only if c still counted as reachable during all the writes.
    assert_eq!(writer.replicator.status().reachable, 3, "the silence was noticed too early to prove anything");
}

/// One of the two peers is lagging, and gets no Read or Prepare that the other has answered.
#[tokio::test(start_paused = true)]
async fn a_lagging_peer_takes_the_place_of_a_silent_one() {
    for silent in ["b", "c"] {
        let (partition, cluster) = Partition::of(silent).await;
        let writer = &cluster.nodes[0];
        ten_writes(writer).await;
        partition.begin(true, true);
        for update in [Update::read(), put("v")] {
            timeout(20 * ONE_WAY, writer.update_ok("new", update)).await.expect("a request was dropped");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_majority_notices_within_twenty_seconds_and_then_refuses_at_once() {
    for (drops_inbound, drops_outbound) in [(true, true), (true, false), (false, true)] {
        let (partition, cluster) = Partition::of("a").await;
        partition.begin(drops_inbound, drops_outbound);
        let noticed = timeout(Duration::from_secs(20), cluster.nodes[0].wait_reachable(1)).await;
        let refused = timeout(AT_ONCE, cluster.nodes[0].update("k", put("v"))).await;
        let is_refused = matches!(refused, Ok(Decision::Reject(Rejection::NoQuorum(_))));
        assert!(
            noticed.is_ok() && is_refused,
            "drops inbound: {drops_inbound}, outbound: {drops_outbound}: {refused:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_is_set_is_noticed_within_five_seconds() {
    let cluster = Cluster::start().await;
    // Node a's wall clock jumps 300 s ahead. The node must begin to correct its time.
    cluster.nodes[0].clock.set_skew_seconds(300);
    let corrected = cluster.nodes[0].wait_for_status("corrected", |status| status.clock_correction_us != 0);
    timeout(Duration::from_secs(5), corrected).await.expect("noticed in time");
}

#[tokio::test(start_paused = true)]
async fn all_make_progress_within_ten_seconds_on_links_that_lose_packets_flap_or_are_slow() {
    let loss = |share, is_everywhere, millis| -> Arc<dyn NetworkModel> {
        let (again_after, rng) = (Duration::from_millis(millis), Mutex::new(StdRng::seed_from_u64(1)));
        Arc::new(Loss { share, is_everywhere, again_after, rng })
    };
    // Each case has a name, a network, and how many nodes write. `loss` takes the share of lost packets, whether all links lose them or
    // only c's, and the milliseconds until a retransmission.
    for (links, network_model, writers) in [
        ("lossy", loss(0.2, true, 30), 3),
        ("flapping", loss(0.5, false, 350), 2),
        ("slow", Arc::new(Bandwidth { bytes_per_second: 32_000 }), 3),
    ] {
        let cluster = Cluster::start_on(Network::with_model(network_model)).await;
        let progress = timeout(PROGRESS_WITHIN, join_all(cluster.nodes[..writers].iter().map(ten_writes))).await;
        assert!(progress.is_ok(), "{links}");
    }
}

#[tokio::test(start_paused = true)]
async fn three_of_five_make_progress_within_ten_seconds() {
    let partition = Arc::new(Partition { node: node("a"), drops_inbound: false.into(), drops_outbound: false.into() });
    let opts = NodeOptions { voters: &["a", "b", "c", "d", "e"], ..NodeOptions::default() };
    let cluster = Cluster::start_unconnected(Network::with_model(partition.clone()), opts).await.connected().await;
    join_all(cluster.nodes.iter().map(ten_writes)).await;
    partition.begin(true, true);
    // Node a has fallen silent, and b (index 1) now loses its links. The other three are still a majority.
    cluster.isolate(1);
    timeout(PROGRESS_WITHIN, join_all(cluster.nodes[2..].iter().map(ten_writes))).await.expect("they go on");
}

/// Each of the three nodes is cut off in turn.
#[tokio::test(start_paused = true)]
async fn a_majority_goes_on_with_a_contended_key_within_ten_seconds_of_a_partition() {
    for (n, name) in NAMES.into_iter().enumerate() {
        let (partition, cluster) = Partition::of(name).await;
        for (drops_inbound, drops_outbound) in [(true, true), (true, false), (false, true)] {
            join_all(cluster.nodes.iter().map(ten_writes)).await;
            partition.begin(drops_inbound, drops_outbound);
            let progress = timeout(PROGRESS_WITHIN, join_all(cluster.all_but(n).map(ten_writes))).await;
            assert!(progress.is_ok(), "{name} drops inbound: {drops_inbound}, outbound: {drops_outbound}");
            partition.begin(false, false);
            join_all(cluster.nodes.iter().map(|node| node.wait_reachable(NAMES.len()))).await;
        }
    }
}

/// Eight clients on each of three nodes run transactions that all write the key "same". Each node must complete more than a sixth of them,
/// half of its fair share. If the back-off were shorter than a transaction, one node would always win.
#[tokio::test(start_paused = true)]
async fn every_node_gets_its_share_of_contended_transactions() {
    const ALL: usize = 300;
    // Simulated nodes tick at the same instants. With rounds of few ticks, many would begin together, and the highest slot wins a tie.
    let cluster = Cluster::start_with_latency_ms(5).await;
    let done: [Cell<usize>; 3] = Default::default();
    let write = async |n: usize, client: usize| {
        while done.iter().map(Cell::get).sum::<usize>() < ALL {
            let other = format!("other/{}", (client + done[n].get()) % 4);
            if let Decision::Accept(_) = cluster.nodes[n].put_both(["same", &other], "v", TIMEOUT).await {
                done[n].update(|count| count + 1);
            }
            tokio::time::sleep(ONE_WAY).await;
        }
    };
    let ended = timeout(TEST_TIMEOUT, join_all((0..24).map(|client| write(client % 3, client / 3)))).await;
    let all: usize = done.iter().map(Cell::get).sum();
    assert!(ended.is_ok() && done.iter().all(|done| done.get() * 6 > all), "{done:?}");
}

/// Rule 21. An idle node begins with a Prepare.
#[tokio::test(start_paused = true)]
async fn a_busy_replica_of_three_needs_two_round_trips_for_a_transaction() {
    const ONE_WAY_MILLIS: u64 = 20;
    let cluster = Cluster::start_with_latency_ms(ONE_WAY_MILLIS).await;
    let round_trips = async |names: [&str; 2]| {
        let transaction =
            Transaction { then: names.map(|name| (key(name), Change::Add(1))).to_vec(), ..Transaction::default() };
        let began = cluster.nodes[0].clock.monotonic();
        let decision = cluster.nodes[0].replicator.try_transact(&shard(), transaction, Some(TIMEOUT), None).await;
        assert!(matches!(decision, Ok(Decision::Accept(_))), "{decision:?}");
        (cluster.nodes[0].clock.monotonic() - began).as_millis() / u128::from(2 * ONE_WAY_MILLIS)
    };
    round_trips(["a", "b"]).await;
    assert_eq!([round_trips(["a", "b"]).await, round_trips(["b", "new"]).await], [2, 2]);
    tokio::time::sleep(TIMEOUT).await;
    assert_eq!(round_trips(["a", "b"]).await, 3);
    cluster.nodes[2].wait_for_value("b", "4").await;
}
