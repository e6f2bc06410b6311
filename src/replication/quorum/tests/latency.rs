//! How long clients wait, by the paused clock. Tests of real processes show that the same waits end, and bound none of them.

use std::cell::Cell;
use std::sync::atomic::AtomicBool;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::*;

/// Many round trips and syncs, and less than any of a node's timeouts.
const AT_ONCE: Duration = Duration::from_millis(100);
/// What a request has by default.
const TIMEOUT: Duration = Duration::from_secs(2);
const ONE_WAY: Duration = Duration::from_millis(1);

/// Loses what goes to one node, or comes from it, without a word.
struct Partition {
    node: NodeId,
    is_deaf: AtomicBool,
    is_mute: AtomicBool,
}

impl Partition {
    async fn of(name: &str) -> (Arc<Self>, Cluster) {
        let partition = Arc::new(Self { node: node(name), is_deaf: false.into(), is_mute: false.into() });
        (partition.clone(), Cluster::start_on(Network::under(partition)).await)
    }

    fn begin(&self, is_deaf: bool, is_mute: bool) {
        self.is_deaf.store(is_deaf, Ordering::Relaxed);
        self.is_mute.store(is_mute, Ordering::Relaxed);
    }
}

impl Weather for Partition {
    fn message(&self, from: &NodeId, to: &NodeId, _: Lane, _: usize) -> Fate {
        self.packet(from, to).map_or(Fate::Lost, Fate::Arrives)
    }

    fn packet(&self, from: &NodeId, to: &NodeId) -> Option<Duration> {
        let is_lost = |node: &NodeId, is: &AtomicBool| *node == self.node && is.load(Ordering::Relaxed);
        (!is_lost(to, &self.is_deaf) && !is_lost(from, &self.is_mute)).then_some(ONE_WAY)
    }

    /// As QUIC's.
    fn idle_limit(&self) -> Option<Duration> {
        Some(Duration::from_secs(3))
    }
}

/// To its peers, a node that was killed or stopped is one that says nothing while it still counts as there.
#[tokio::test(start_paused = true)]
async fn a_peer_that_falls_silent_delays_no_write() {
    let (partition, cluster) = Partition::of("c").await;
    let writer = &cluster.nodes[0];
    writer.accepted("k", put("before")).await;
    partition.begin(true, true);
    for n in 0..100 {
        let name = if n % 2 == 0 { "k".to_owned() } else { format!("new{n}") };
        timeout(AT_ONCE, writer.accepted(&name, put("v"))).await.expect("a write waited");
    }
    assert_eq!(writer.replicator.status().reachable, 3, "the silence was noticed too early to prove anything");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_knows_that_it_has_no_majority_refuses_at_once() {
    let (partition, cluster) = Partition::of("a").await;
    partition.begin(true, true);
    cluster.nodes[0].reaches(1).await;
    let refused = timeout(AT_ONCE, cluster.nodes[0].update("k", put("v"))).await;
    assert!(matches!(refused, Ok(Decision::Reject(Rejection::NoQuorum(_)))), "{refused:?}");
}

/// One of the three is the key's home, whose loss costs the others most.
#[tokio::test(start_paused = true)]
async fn a_majority_goes_on_with_a_contended_key_within_ten_seconds_of_a_partition() {
    let ten_writes = async |node: &Node| {
        let mut done = 0;
        while done < 10 {
            let proposal = Proposal { shard: shard(), key: key("k"), update: put("v"), timeout: Some(TIMEOUT) };
            done += usize::from(matches!(node.replicator.propose(proposal).await, Decision::Accept(_)));
            tokio::time::sleep(ONE_WAY).await;
        }
    };
    for (n, name) in NAMES.into_iter().enumerate() {
        let (partition, cluster) = Partition::of(name).await;
        for (is_deaf, is_mute) in [(true, true), (true, false), (false, true)] {
            join_all(cluster.nodes.iter().map(ten_writes)).await;
            partition.begin(is_deaf, is_mute);
            let went_on = timeout(Duration::from_secs(10), join_all(cluster.all_but(n).map(ten_writes))).await;
            assert!(went_on.is_ok(), "{name} deaf: {is_deaf}, mute: {is_mute}");
            partition.begin(false, false);
            join_all(cluster.nodes.iter().map(|node| node.reaches(NAMES.len()))).await;
        }
    }
}

/// Random pauses alone let one node win all the time: clients of the two others ended without an answer.
#[tokio::test(start_paused = true)]
async fn every_node_gets_its_share_of_contended_transactions() {
    const ALL: usize = 300;
    let cluster = Cluster::start_with_latency(1).await;
    let done: [Cell<usize>; 3] = Default::default();
    let write = async |n: usize, client: usize| {
        while done.iter().map(Cell::get).sum::<usize>() < ALL {
            let other = format!("other/{}", (client + done[n].get()) % 4);
            if let Decision::Accept(_) = cluster.nodes[n].puts_both(["same", &other], "v", TIMEOUT).await {
                done[n].update(|count| count + 1);
            }
            tokio::time::sleep(ONE_WAY).await;
        }
    };
    let ended = timeout(PATIENCE, join_all((0..24).map(|client| write(client % 3, client / 3)))).await;
    let all: usize = done.iter().map(Cell::get).sum();
    assert!(ended.is_ok() && done.iter().all(|done| done.get() * 6 > all), "{done:?}");
}
