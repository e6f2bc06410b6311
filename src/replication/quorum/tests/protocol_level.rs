//! Tests of raising the protocol level, the oldest protocol version that a member may speak, while members are older or away.
//!
//! The voters a, b and c have the indexes 0 to 2. Nodes with the versions `FROM_LEVEL_1` found their cluster at level 1 (`BASE`), admit older
//! peers, and raise the level only on request. An *older* node is one whose hello claims version 3.

use std::sync::atomic::AtomicUsize;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::replication::register::{Body, Message};
use crate::transport::memory::TrafficKind;

/// Level 4, which allows transactions of more than 128 keys.
const LEVEL: ProtocolLevel = ProtocolLevel::LARGE_TRANSACTIONS;
const FROM_LEVEL_1: Versions = Versions { min: 1, max: 14 };
const BOTH_WAYS: &str = "roll all nodes to 0.5.0 first, or stop all nodes and start the new program";

fn speaking(versions: Versions) -> NodeOptions<'static> {
    NodeOptions { versions, ..NodeOptions::default() }
}

impl Cluster {
    async fn start_at_base_level(network: Arc<Network>) -> Self {
        Self::start_unconnected(network, speaking(FROM_LEVEL_1)).await.connected().await
    }

    /// Restarts voter `n` with these versions.
    async fn restart_speaking(&mut self, n: usize, versions: Versions) {
        self.opts.versions = versions;
        self.restart(n).await;
    }

    /// Leaves c stopped, and last seen with version 3.
    async fn stop_c_as_older(&mut self) {
        self.stop(2).await;
        let wait_for_c = async |live| {
            for voter in &self.nodes[..2] {
                voter.wait_for_peer("c", live).await;
            }
        };
        wait_for_c(false).await;
        let older = self.start_older(self.dirs[2].path(), "c").await;
        wait_for_c(true).await;
        older.stop().await;
    }

    /// Starts a node whose hello claims version 3.
    async fn start_older(&self, dir: &Path, name: &str) -> Node {
        let opts = speaking(Versions { min: 1, max: 3 });
        let older = Node::start_as(&self.network, dir, name, opts).await;
        older.dial(&self.nodes);
        older
    }
}

impl Node {
    async fn wait_for_level(&self, level: ProtocolLevel) {
        wait_until("the level is raised", async || self.replicator.protocol_level() == level).await;
    }

    /// Asserts that raising the level is refused, with a reason that starts with `obstacle`.
    async fn assert_raise_refused(&self, obstacle: &str) {
        let refused = self.replicator.raise_protocol(LEVEL).await;
        assert!(matches!(&refused, Err(Rejection::Refused(why)) if why.starts_with(obstacle)), "{refused:?}");
        assert_eq!(self.replicator.protocol_level(), ProtocolLevel::BASE);
    }

    /// Waits until this node reports the peer as connected if `live`, and as disconnected otherwise.
    async fn wait_for_peer(&self, name: &str, live: bool) {
        let condition = |peer: &PeerStatus| peer.node == node(name) && peer.live == live;
        self.wait_for_status(name, |status| status.peers.iter().any(condition)).await;
    }

    /// Waits until this node has recorded a refused connection whose reason names both ways to upgrade.
    async fn wait_until_refused(&self) {
        let has_refused = async || self.transport.refusals().iter().any(|refusal| refusal.reason.contains(BOTH_WAYS));
        wait_until("the older node is refused", has_refused).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_cluster_and_a_single_node_begin_at_level_10() {
    let cluster = Cluster::start().await;
    for node in &cluster.nodes {
        assert_eq!(node.replicator.protocol_level(), ProtocolLevel::STREAMS);
    }
    // The founding has written it, at the time 0, and no raise has followed.
    let system = cluster.nodes[0].store.get(&ShardId::system()).await.unwrap();
    assert!(system.stored(&Key::configuration()).unwrap().unwrap().upd.nanos() < 1_000_000_000);

    let dir = tempfile::tempdir().unwrap();
    let lone = Node::start_alone(dir.path()).await;
    assert_eq!(lone.replicator.protocol_level(), ProtocolLevel::STREAMS);
    lone.update_ok("k", put("v")).await;
    lone.stop().await;
    assert_eq!(journal_at(dir.path()).header().peers().required, ProtocolLevel::STREAMS);
}

#[tokio::test(start_paused = true)]
async fn an_earlier_cluster_rises_by_itself_and_nodes_that_were_away_learn_it() {
    let (mut cluster, dir) = (Cluster::start_at_base_level(Network::new()).await, tempfile::tempdir().unwrap());
    let start_observer = async |cluster: &Cluster, versions| {
        let observer = Node::start_as(&cluster.network, dir.path(), "d", speaking(versions)).await;
        observer.dial(&cluster.nodes);
        observer
    };
    let observer = start_observer(&cluster, FROM_LEVEL_1).await;
    observer.wait_ready().await;
    tokio::time::sleep(TEST_TIMEOUT).await;
    assert_eq!(observer.replicator.protocol_level(), ProtocolLevel::BASE);
    observer.stop().await;
    cluster.stop(2).await;

    cluster.restart_speaking(0, PROTOCOL_VERSIONS).await;
    cluster.nodes[1].wait_for_level(ProtocolLevel::STREAMS).await;
    // The hellos of this build begin at version 14 whatever level it knows, so they do not show that these two have missed the raise.
    cluster.start_node(2).await;
    let observer = start_observer(&cluster, PROTOCOL_VERSIONS).await;
    for node in [&cluster.nodes[2], &observer] {
        node.wait_for_level(ProtocolLevel::STREAMS).await;
        assert_eq!(node.replicator.membership().borrow().epoch(), 1);
    }
    cluster.put_everywhere("k", "v").await;
}

/// Loses all batches while it is set, but keeps the connections.
#[derive(Default)]
struct LostBatches(std::sync::atomic::AtomicBool);

impl NetworkModel for LostBatches {
    fn message(&self, _: &NodeId, _: &NodeId, _: Lane, _: usize) -> MessageOutcome {
        if self.0.load(Ordering::SeqCst) { MessageOutcome::Lost } else { MessageOutcome::Arrives(Duration::ZERO) }
    }
}

#[tokio::test(start_paused = true)]
async fn a_raise_whose_messages_are_lost_is_tried_again() {
    let model = Arc::new(LostBatches::default());
    let mut cluster = Cluster::start_at_base_level(Network::with_model(model.clone())).await;
    model.0.store(true, Ordering::SeqCst);
    cluster.restart_speaking(0, PROTOCOL_VERSIONS).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(cluster.nodes[0].replicator.protocol_level(), ProtocolLevel::BASE);
    model.0.store(false, Ordering::SeqCst);
    cluster.nodes[0].wait_for_level(ProtocolLevel::STREAMS).await;
}

/// Pods may be upgraded before the voters, and need the level to forward their commands.
#[tokio::test(start_paused = true)]
async fn an_observer_raises_the_level_of_earlier_voters() {
    let (cluster, dir) = (Cluster::start_at_base_level(Network::new()).await, tempfile::tempdir().unwrap());
    let observer = Node::start(&cluster.network, dir.path(), "d", &NAMES).await;
    observer.dial(&cluster.nodes);
    for node in cluster.nodes.iter().chain([&observer]) {
        node.wait_for_level(ProtocolLevel::STREAMS).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopped_older_voter_holds_the_level_back_until_it_is_upgraded_or_removed() {
    for is_removed in [false, true] {
        let mut cluster = Cluster::start_at_base_level(Network::new()).await;
        cluster.stop_c_as_older().await;
        for n in 0..2 {
            cluster.restart_speaking(n, PROTOCOL_VERSIONS).await;
        }
        let a = &cluster.nodes[0];
        a.wait_ready().await;
        a.update_ok("k", put("plain writes go on")).await;
        tokio::time::sleep(TEST_TIMEOUT).await;
        a.assert_raise_refused("c speaks version 3;").await;
        if is_removed {
            a.replicator.change(VoterChange::Remove(node("c"))).await.unwrap();
        } else {
            cluster.start_node(2).await;
        }
        for voter in &cluster.nodes[..2] {
            voter.wait_for_level(ProtocolLevel::STREAMS).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_is_started_among_older_nodes_keeps_its_way_back() {
    // With one voter, b is an observer.
    for voters in [&["a", "b"][..], &["a"]] {
        let (network, dirs) = (Network::new(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
        let start = async |n: usize, versions| {
            Node::start_as(&network, dirs[n].path(), NAMES[n], NodeOptions { voters, ..speaking(versions) }).await
        };
        let older = Versions { min: 1, max: 3 };
        let (a, b) = (start(0, older).await, start(1, older).await);
        b.dial([&a]);
        b.wait_ready().await;
        a.wait_ready().await;
        a.stop().await;

        let a = start(0, PROTOCOL_VERSIONS).await;
        a.dial([&b]);
        a.wait_until_refused().await;
        tokio::time::sleep(TEST_TIMEOUT).await;
        let refusals = a.transport.refusals();
        assert!(refusals.iter().all(|refusal| refusal.reason.contains(BOTH_WAYS)), "{refusals:?}");
        a.stop().await;
        assert_eq!(journal_at(dirs[0].path()).header().peers().required, ProtocolLevel::BASE);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopped_voters_version_is_learned_from_peers_even_after_their_restart() {
    let mut cluster = Cluster::start_at_base_level(Network::new()).await;
    cluster.stop(2).await;
    cluster.restart(0).await;
    cluster.restart(1).await;
    // The observer d has never met the stopped voter c. Only a and b, which have restarted, can tell it c's version.
    let d = cluster.join("d", &NAMES).await;
    cluster.nodes[d].wait_ready().await;
    cluster.nodes[d].wait_for_level(ProtocolLevel::STREAMS).await;
    // Start c again. All nodes learn the level, and raising it has begun no new epoch.
    cluster.start_node(2).await;
    for node in &cluster.nodes {
        node.wait_for_level(ProtocolLevel::STREAMS).await;
        assert_eq!(node.replicator.membership().borrow().epoch(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn an_older_observer_holds_the_level_back_while_it_is_connected_and_is_refused_then() {
    let (cluster, dir) = (Cluster::start_at_base_level(Network::new()).await, tempfile::tempdir().unwrap());
    let (a, older) = (&cluster.nodes[0], cluster.start_older(dir.path(), "d").await);
    a.wait_for_peer("d", true).await;
    a.assert_raise_refused("d speaks version 3;").await;
    // A transaction of 129 keys needs the higher level, so it is refused.
    let reads = |count: usize| Transaction::read((0..count).map(|n| key(&n.to_string())));
    assert!(matches!(a.transact(reads(128), TEST_TIMEOUT).await, Decision::Accept(_)));
    assert!(matches!(a.transact(reads(129), TEST_TIMEOUT).await, Decision::Reject(Rejection::Refused(_))));
    // Once the observer has stopped, the level can be raised. When it returns, it is refused.
    older.wait_ready().await;
    older.stop().await;
    a.wait_for_peer("d", false).await;
    a.replicator.raise_protocol(LEVEL).await.unwrap();
    cluster.start_older(dir.path(), "d").await.wait_until_refused().await;
}

#[tokio::test(start_paused = true)]
async fn a_rollback_that_only_another_voter_saw_holds_the_level_back() {
    let mut cluster = Cluster::start_at_base_level(Network::new()).await;
    // c is rolled back to version 3 while it is cut off from a, so only b sees that. a must refuse the raise all the same.
    cluster.cut("a", "c");
    cluster.stop(2).await;
    cluster.nodes[0].wait_for_peer("c", false).await;
    cluster.nodes[1].wait_for_peer("c", false).await;
    let _older = cluster.start_older(cluster.dirs[2].path(), "c").await;
    cluster.nodes[1].wait_for_peer("c", true).await;
    cluster.nodes[0].assert_raise_refused("c speaks version 3;").await;
}

#[tokio::test(start_paused = true)]
async fn an_older_node_that_connected_just_before_the_raise_is_disconnected() {
    let (cluster, dir) = (Cluster::start_at_base_level(Network::new()).await, tempfile::tempdir().unwrap());
    let (a, older) = (&cluster.nodes[0], cluster.start_older(dir.path(), "d").await);
    a.wait_for_peer("d", true).await;
    // Write the raised level straight into the configuration, as a node would that had checked the versions before d connected.
    let update =
        Update::put(Value::from(a.replicator.membership().borrow().with_protocol_level_at_least(LEVEL).encode()));
    let proposal =
        Proposal { shard: ShardId::system(), key: Key::configuration(), update, timeout: Some(TEST_TIMEOUT) };
    assert!(matches!(a.replicator.propose(proposal).await, Decision::Accept(_)));
    a.wait_for_peer("d", false).await;
    wait_until("its next hello is refused", async || !older.transport.refusals().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_lone_node_keeps_its_level_without_a_configuration_and_hands_it_to_its_first_peer() {
    let (network, dirs) = (Network::new(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
    let opts = NodeOptions { voters: &["a"], ..speaking(FROM_LEVEL_1) };
    let lone = Node::start_as(&network, dirs[0].path(), "a", opts).await;
    lone.replicator.raise_protocol(LEVEL).await.unwrap();
    lone.stop().await;
    let lone = Node::start_as(&network, dirs[0].path(), "a", opts).await;
    assert_eq!(lone.replicator.protocol_level(), LEVEL);
    // The level has survived the restart, although the configuration's register was never written.
    assert!(!lone.replicator.membership().borrow().is_stored());
    let peer = Node::start(&network, dirs[1].path(), "b", &["a"]).await;
    peer.dial([&lone]);
    peer.wait_for_level(LEVEL).await;
}

/// Delays each message by a random time, and watches the configurations that nodes spread.
struct Race {
    random: parking_lot::Mutex<StdRng>,
    /// Whether they lose their lineages, as with nodes before 0.4.0.
    drops_lineages: bool,
    /// How many with a raised level were sent without one.
    sent_without_lineage: AtomicUsize,
}

impl NetworkModel for Race {
    fn message(&self, _: &NodeId, _: &NodeId, _: Lane, _: usize) -> MessageOutcome {
        MessageOutcome::Arrives(Duration::from_millis(self.random.lock().random_range(0..4)))
    }

    fn said(&self, _: &NodeId, _: TrafficKind, bytes: Bytes) -> Bytes {
        let Ok(mut batch) = PeerBatch::decode(&bytes) else { return bytes };
        let [Message { body: Body::Chosen { record }, .. }] = batch.messages.as_mut_slice() else { return bytes };
        let membership = Membership::decode(record.op.value().unwrap().as_bytes()).unwrap();
        let lineage = std::mem::take(&mut record.lineage);
        if membership.protocol_level() > ProtocolLevel::BASE && lineage == Lineage::default() {
            self.sent_without_lineage.fetch_add(1, Ordering::Relaxed);
        }
        if self.drops_lineages { batch.encode(Vec::new()).unwrap() } else { bytes }
    }
}

/// Regression: when the pods of a new cluster sent their first queue commands together, some got `NOQUORUM`. The winner's configuration
/// reached them without its lineage, so they could not tell that their own write had lost.
#[tokio::test(start_paused = true)]
async fn nodes_that_raise_the_level_together_all_succeed() {
    for seed in 0..6 {
        let random = StdRng::seed_from_u64(seed).into();
        let race = Arc::new(Race { random, drops_lineages: seed % 3 != 0, sent_without_lineage: 0.into() });
        let mut cluster = Cluster::start_at_base_level(Network::with_model(race.clone())).await;
        for number in 0..2 + 2 * seed {
            let observer = cluster.join(&format!("observer-{number}"), &NAMES).await;
            cluster.nodes[observer].wait_ready().await;
        }
        let raise_all = async |node: &Node| {
            for level in [LEVEL, ProtocolLevel::TYPED_VALUES, ProtocolLevel::PAGED_VALUES, ProtocolLevel::STREAMS] {
                let raised = tokio::time::timeout(Duration::from_secs(1), node.replicator.raise_protocol(level)).await;
                assert!(
                    matches!(raised, Ok(Ok(()))) && node.replicator.protocol_level() >= level,
                    "seed {seed}: {raised:?}"
                );
            }
        };
        futures_util::future::join_all(cluster.nodes.iter().map(raise_all)).await;
        assert!(race.drops_lineages || race.sent_without_lineage.load(Ordering::Relaxed) == 0, "seed {seed}");
        cluster.stop_all().await;
    }
}
