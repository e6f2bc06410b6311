//! Tests of QUIC over a link that is slower than the nodes can send.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use crate::transport::Transport as _;
use crate::transport::tests::{Harness, OverQuic, QuicPeer, until, with_timeout};

/// 10 Mbit/s, as bytes per tick.
const BYTES_PER_TICK: usize = 2_500;
const TICK: Duration = Duration::from_millis(2);
/// How many packets a router keeps before it drops: a tenth of a second.
const ROUTER_PACKETS_MAX: usize = 86;
const DATAGRAM_BYTES_MAX: usize = 65_536;

/// A UDP proxy in front of one node, which limits the speed in both directions. Its socket `near` faces the dialing node, and `far` the
/// node behind it.
struct SlowLink {
    /// Where to dial it.
    addr: SocketAddr,
    /// How many bytes came back from the node.
    bytes_from_node: Arc<AtomicUsize>,
}

impl SlowLink {
    async fn to(node: SocketAddr) -> Self {
        let near = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let far = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        far.connect(node).await.unwrap();
        let addr = near.local_addr().unwrap();
        let (to_node, from_caller) = mpsc::channel(ROUTER_PACKETS_MAX);
        let (to_caller, from_node) = mpsc::channel(ROUTER_PACKETS_MAX);
        let (bytes_to_node, bytes_from_node) = (Arc::default(), Arc::default());
        let (near_in, far_in) = (Arc::clone(&near), Arc::clone(&far));
        tokio::spawn(async move {
            let mut packet = vec![0; DATAGRAM_BYTES_MAX];
            // The first packet tells where the answers go.
            let (bytes, caller) = near_in.recv_from(&mut packet).await.unwrap();
            near_in.connect(caller).await.unwrap();
            let _ = to_node.try_send(packet[..bytes].to_vec());
            tokio::spawn(receive_packets(far_in, to_caller));
            receive_packets(near_in, to_node).await;
        });
        tokio::spawn(forward_packets(from_caller, far, bytes_to_node));
        tokio::spawn(forward_packets(from_node, near, Arc::clone(&bytes_from_node)));
        Self { addr, bytes_from_node }
    }

    fn bytes_from_node(&self) -> usize {
        self.bytes_from_node.load(Ordering::Relaxed)
    }
}

/// Puts the packets that arrive at the socket into the router's queue.
async fn receive_packets(socket: Arc<UdpSocket>, router: mpsc::Sender<Vec<u8>>) {
    let mut packet = vec![0; DATAGRAM_BYTES_MAX];
    while !router.is_closed() {
        if let Ok(bytes) = socket.recv(&mut packet).await {
            // A packet that finds the queue full is lost, as in a real router.
            let _ = router.try_send(packet[..bytes].to_vec());
        }
    }
}

/// Sends the queued packets at the link's speed, and counts their bytes in `passed`.
async fn forward_packets(mut router: mpsc::Receiver<Vec<u8>>, socket: Arc<UdpSocket>, passed: Arc<AtomicUsize>) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut credit = 0;
    while let Some(packet) = router.recv().await {
        while credit < packet.len() {
            ticks.tick().await;
            credit += BYTES_PER_TICK;
        }
        credit -= packet.len();
        let _ = socket.send(&packet).await;
        passed.fetch_add(packet.len(), Ordering::Relaxed);
    }
}

const CALLS: usize = 16;
const ANSWER_BYTES: usize = 1024 * 1024;

/// Saturates the link: `a` makes `CALLS` calls, and `b` sends an endless stream of large answers to each.
async fn ask_for_bulk(a: &QuicPeer, b: &mut QuicPeer) {
    for _ in 0..CALLS {
        let mut answers = a.transport.call(&b.node, Bytes::from_static(b"bulk")).await.unwrap();
        let call = with_timeout("a call", b.inbox.calls.recv()).await.unwrap();
        let answer = Bytes::from(vec![7; ANSWER_BYTES]);
        tokio::spawn(async move { while call.answers.send(answer.clone()).await.is_ok() {} });
        tokio::spawn(async move { while matches!(answers.recv().await, Some(Ok(_))) {} });
    }
}

/// The most bulk data that may arrive ahead of a small message. The link carries this much in 1.7 s, and a write waits 2 s for its votes.
const PASSED_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Regression: sixteen answers of a mebibyte filled quinn's send window for the whole connection. A vote or a small call then
/// waited until part of them had arrived: up to 17 seconds, while a write waits for only two.
#[tokio::test(start_paused = true)]
async fn votes_and_small_calls_do_not_wait_for_bulk_on_a_slow_link() {
    let harness = OverQuic::default();
    let (mut a, mut b) = (harness.start("a").await, harness.start("b").await);
    let link = SlowLink::to(b.addr).await;
    a.connect_at(link.addr, &mut b).await;
    ask_for_bulk(&a, &mut b).await;
    until("bulk", || (link.bytes_from_node() > ANSWER_BYTES).then_some(())).await;
    // Delay is measured in the bytes that cross the link meanwhile. `assert_delivers` sends a message and waits until it has arrived.
    for round in 0..10 {
        let before = link.bytes_from_node();
        b.assert_delivers(&mut a, "a vote").await;
        let passed = link.bytes_from_node() - before;
        assert!(passed < PASSED_BYTES_MAX, "{round}: {passed} bytes of bulk before a vote");

        let before = link.bytes_from_node();
        let mut answers = b.transport.call(&a.node, Bytes::from_static(b"small")).await.unwrap();
        let call = with_timeout("a call", a.inbox.calls.recv()).await.unwrap();
        call.answers.send(call.request.clone()).await.unwrap();
        assert_eq!(with_timeout("an answer", answers.recv()).await.unwrap().unwrap(), "small");
        let passed = link.bytes_from_node() - before;
        assert!(passed < PASSED_BYTES_MAX, "{round}: {passed} bytes of bulk before a small call");
    }
}
