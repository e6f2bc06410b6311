//! Tests of gossip with a node of an earlier version, which leaves the whole exchange to chitchat, the gossip library.
//! The current version rewrites chitchat's messages on their way in and out. Plain chitchat stands in for the older node.

use chitchat::Chitchat;

use super::*;

/// A chitchat transport that hands out one socket, which passes messages on without rewriting them.
struct PlainTransport(Mutex<Option<PlainSocket>>);

/// A chitchat socket on the test network.
struct PlainSocket {
    transport: Arc<FakeTransport>,
    inbox: mpsc::Receiver<(SocketAddr, Bytes)>,
}

#[async_trait]
impl chitchat::transport::Transport for PlainTransport {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn chitchat::transport::Socket>> {
        Ok(Box::new(self.0.lock().take().unwrap()))
    }
}

#[async_trait]
impl chitchat::transport::Socket for PlainSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let _ = self.transport.gossip(to, Bytes::from(message.serialize_to_vec()));
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        let Some((from, bytes)) = self.inbox.recv().await else { return std::future::pending().await };
        Ok((from, ChitchatMessage::deserialize(&mut &bytes[..])?))
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_of_both_versions_learn_of_all_nodes() {
    let net = Arc::new(Net::default());
    let seed = loopback(1).to_string();
    // a and c run the current version. The 1 after the address is the node's start time.
    let a = start(&net, config("a", loopback(1), 1, &[])).await;
    let c = start(&net, config("c", loopback(3), 1, &[&seed])).await;

    // b is the older node. Like c, it knows only a at first.
    let (transport, inbox) = net.join(&node("b"), loopback(2));
    transport.dial(loopback(1));
    let interval = Duration::from_millis(20);
    let detector = FailureDetectorConfig { initial_interval: interval * 2, ..FailureDetectorConfig::default() };
    // The id's number is chitchat's generation: the start time, 1, above the bits that count restarts. "blue" is the cluster of a and c.
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new("b", 1 << RESTART_BITS, loopback(2)),
        cluster_id: "blue".into(),
        gossip_interval: interval,
        listen_addr: loopback(2),
        seed_nodes: vec![seed],
        failure_detector_config: detector,
        marked_for_deletion_grace_period: DEAD_REMEMBERED_FOR,
        catchup_callback: None,
        extra_liveness_predicate: None,
    };
    // `card` makes the state that a node gossips about itself. `false` means that the node is not leaving.
    let pairs = card(loopback(2), 1).pairs(false).into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
    let plain = PlainTransport(Mutex::new(Some(PlainSocket { transport, inbox })));
    let b = chitchat::spawn_chitchat(config, pairs, &plain).await.unwrap();

    // The current nodes learn of the older one, and of each other.
    until(&a, |peers| live(peers) == ["b", "c"]).await;
    until(&c, |peers| live(peers) == ["a", "b"]).await;
    // The other direction: c changes its state. b must come to see the new state, and all three nodes as alive.
    let published = GossipedState { open_shards: 7, ..card(loopback(3), 1) };
    c.publish(published.clone());
    let has_seen_state = async |chitchat: Arc<tokio::sync::Mutex<Chitchat>>| {
        let chitchat = chitchat.lock().await;
        let of_c = chitchat.node_states().iter().find(|(id, _)| &*id.node_id == "c");
        let card = of_c.map(|(_, state)| GossipedState::read(state.key_values()));
        card == Some(Ok(Some((published.clone(), false)))) && chitchat.live_nodes().count() == 3
    };
    let waiting = async {
        while !has_seen_state(b.chitchat()).await {
            tokio::time::sleep(interval).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, waiting).await.unwrap();
    b.shutdown().await.unwrap();
}
