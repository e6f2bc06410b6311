//! Tests that need real QUIC: which peers are admitted, the effect of garbage packets, how a restart looks to a peer, certificate files,
//! and the limits on peers and handshakes.
//!
//! The helpers are from `transport::tests`. `up` and `down` expect the next event to be that a peer has connected or disconnected.
//! `refusal(text)` waits for a refused connection whose reason contains the text.

mod handshakes;
mod rotation;
mod slow;

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rcgen::{BasicConstraints, Certificate, CertificateParams, IsCa, Issuer, KeyPair};
use tokio::runtime::Runtime;

use super::handshake_limiter::HANDSHAKES_PER_HOST_MAX;
use super::link::QuicLink;
use super::{Config, Error, QuicTransport};
use crate::timers::KEEP_ALIVE;
use crate::transport::tests::{
    Harness, OverQuic, QuicPeer, TEST_TIMEOUT, default_handshake, node, step_the_clock, until, with_timeout,
};
use crate::transport::{Event, INBOX_EVENTS_MAX, PEERS_MAX, Transport as _, tls};

/// Settings for node `name`, with `key` as the shared secret in its key file.
fn with_key(harness: &OverQuic, name: &str, key: &str) -> Config {
    let identity = tls::Identity::KeyFile(harness.file(&format!("key of {name}"), key));
    Config { identity, ..harness.config(name) }
}

impl QuicPeer {
    /// Begins a connection with this node's certificate, on which no hello is ever sent.
    fn connect_silently(&self, to: SocketAddr) -> quinn::Connecting {
        let shared = &self.transport.shared;
        shared.endpoint.connect_with(shared.client.read().clone(), to, "x").unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_with_another_key_is_refused_on_both_ends() {
    let harness = OverQuic::default();
    let mut a = harness.start("a").await;
    let mut b = harness.start_with(with_key(&harness, "b", "another secret of sufficient length")).await;
    b.transport.dial(a.addr);
    assert_eq!(a.refusal("same key_file").await.node, None, "a name that is not proven is not shown");
    b.refusal("same key_file").await;
    // Dialling in the other direction connects nothing either, while a node with the right key is admitted.
    a.transport.dial(b.addr);
    let mut c = harness.start("c").await;
    c.connect(&mut a).await;
    assert!(b.inbox.events.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn white_space_around_the_secret_does_not_matter_but_its_length_does() {
    let harness = OverQuic::default();
    let mut a = harness.start("a").await;
    let mut b = harness.start_with(with_key(&harness, "b", "  the secret of these tests\r\n\n")).await;
    b.connect(&mut a).await;
    let start = |key: String| {
        let config = with_key(&harness, "c", &key);
        QuicTransport::start(config, default_handshake()).map(drop).unwrap_err().to_string()
    };
    // The padding to 40 bytes is white space, and does not count.
    assert!(start(format!("{:>40}", "fifteen bytes..")).contains("holds 15 bytes, too few"));
    let too_short = start("short".to_owned());
    assert!(too_short.contains("at most 4096 in the whole file"), "the limit is on the file, not a line: {too_short}");
    assert!(start("x".repeat(4097)).contains("more than 4096 bytes"));
    let missing = Config { identity: tls::Identity::KeyFile("/nowhere/key".into()), ..harness.config("c") };
    let error = QuicTransport::start(missing, default_handshake()).map(drop).unwrap_err();
    assert!(matches!(error, Error::Identity(tls::Error::Read { .. })), "{error}");
}

#[tokio::test(start_paused = true)]
async fn any_node_name_passes_through_a_certificate() {
    let harness = OverQuic::default();
    let longest = format!("Pod_1@x.{}", "Y".repeat(120));
    let (mut a, mut b) = harness.connected("a", &longest).await;
    a.assert_delivers(&mut b, "x").await;
    b.assert_delivers(&mut a, "y").await;
}

#[tokio::test(start_paused = true)]
async fn noise_on_the_port_does_nothing() {
    let harness = OverQuic::default();
    let (mut a, mut b) = harness.connected("a", "b").await;
    let noise = UdpSocket::bind(("127.0.0.1", 0)).unwrap();
    // Random packets whose first byte looks like a short QUIC header (0x40), a long one (0xc0, 0xff), or neither.
    for size in [0, 1, 20, 40, 500, 1200, 1472] {
        for first in [0x00, 0x40, 0xc0, 0xff_u8] {
            let mut packet: Vec<u8> = (0..size).map(|_| rand::random()).collect();
            packet.iter_mut().take(1).for_each(|byte| *byte = first);
            noise.send_to(&packet, a.addr).unwrap();
        }
    }
    a.assert_delivers(&mut b, "x").await;
    b.assert_delivers(&mut a, "y").await;
    assert!(a.transport.refusals().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_message_that_cannot_be_read_closes_the_connection_with_the_reason() {
    // A stream begins with the number of its lane, the kind of traffic that it carries. The cases are the protocol lane (1) with the
    // largest possible length prefix, and a lane that does not exist.
    for (bytes, reason) in [(&[1_u8, 0xff, 0xff, 0xff, 0xff][..], "a message of 4294967295 bytes"), (&[9], "lane 9")] {
        let harness = OverQuic::default();
        let (mut a, mut b) = harness.connected("a", "b").await;
        let link = a.transport.shared.registry.get(&b.node).unwrap();
        let mut stream = link.connection.open_uni().await.unwrap();
        stream.write_all(bytes).await.unwrap();
        for reported_reason in [a.down("b").await, b.down("a").await] {
            assert!(reported_reason.contains(reason), "{reported_reason}");
        }
        a.up("b").await;
    }
}

/// The node that accepted a connection keeps it alive with datagrams. So the connection is never idle for long enough that QUIC has to send
/// its own pings.
#[tokio::test(start_paused = true)]
async fn keep_alive_datagrams_replace_quic_pings() {
    let harness = OverQuic::default();
    let (mut voter, mut observer) = (harness.start("voter").await, harness.start("observer").await);
    observer.connect(&mut voter).await;
    let connection = voter.transport.shared.registry.get(&observer.node).unwrap().connection.clone();
    let pings = || connection.stats().frame_tx.ping + connection.stats().frame_rx.ping;
    // A new connection probes its path with pings.
    tokio::time::sleep(KEEP_ALIVE).await;
    let pings_before = pings();
    tokio::time::sleep(20 * KEEP_ALIVE).await;
    assert!(connection.close_reason().is_none());
    assert!(connection.stats().frame_tx.datagram >= 20);
    assert_eq!(connection.stats().frame_rx.datagram, 0, "the dialling node sends none");
    // QUIC alone would send about 20. A datagram that the kernel delivers late causes one.
    assert!(pings() - pings_before < 10, "{} pings", pings() - pings_before);
}

#[tokio::test(start_paused = true)]
async fn a_connection_without_a_hello_is_closed() {
    let harness = OverQuic::default();
    let a = harness.start("a").await;
    let mut b = harness.start("b").await;
    let silent = a.connect_silently(b.addr).await.unwrap();
    let error = with_timeout("the close", silent.closed()).await;
    assert!(error.to_string().contains("no hello within"), "{error}");
    assert!(b.inbox.events.try_recv().is_err());
}

/// A runtime whose clock stands still while it is not run.
fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap()
}

/// Runs both runtimes alternately, a millisecond at a time, until the condition holds.
fn run_until(runtimes: [&Runtime; 2], what: &str, condition: impl Fn() -> bool) {
    for _ in 0..TEST_TIMEOUT.as_millis() {
        if condition() {
            return;
        }
        for runtime in runtimes {
            runtime.block_on(async { tokio::time::sleep(Duration::from_millis(1)).await });
        }
    }
    panic!("timed out waiting for {what}");
}

/// Runs both runtimes until each of two nodes, one on each runtime, has an event. The first event of a node is its new connection.
fn run_until_connected(runtimes: [&Runtime; 2], nodes: [&QuicPeer; 2]) {
    run_until(runtimes, "a connection", || nodes.iter().all(|node| !node.inbox.events.is_empty()));
}

/// Node b has a runtime of its own, `peer_runtime`, so that it can be killed without closing its connection. `step_the_clock` advances the
/// paused clock in small steps, so that it does not jump to a timeout.
#[test]
fn a_restart_of_a_killed_peer_is_noticed_before_the_idle_timeout() {
    let harness = OverQuic::default();
    let (own_runtime, peer_runtime) = (runtime(), runtime());
    let mut a = own_runtime.block_on(harness.start("a"));
    let mut b = peer_runtime.block_on(harness.start("b"));
    own_runtime.block_on(async { a.transport.dial(b.addr) });
    run_until_connected([&own_runtime, &peer_runtime], [&a, &b]);
    own_runtime.block_on(a.up("b"));
    peer_runtime.block_on(b.up("a"));
    // With its runtime gone, the node sends nothing more.
    drop(peer_runtime);
    drop(b);
    own_runtime.block_on(async {
        step_the_clock();
        let mut b = harness.start("b").await;
        assert_eq!(a.down("b").await, "it has restarted");
        a.up("b").await;
        b.up("a").await;
    });
}

/// A peer is killed, restarts, and dials the survivor, which still holds the old connection. The node with the smaller name decides which
/// connection is kept, so the test runs with both orders of names.
#[test]
fn a_killed_peer_that_dials_first_replaces_its_former_connection() {
    for (survivor_name, victim_name) in [("a", "b"), ("b", "a")] {
        let harness = OverQuic::default();
        let (own_runtime, peer_runtime) = (runtime(), runtime());
        let mut survivor = own_runtime.block_on(harness.start(survivor_name));
        let mut victim = peer_runtime.block_on(harness.start(victim_name));
        peer_runtime.block_on(async { victim.transport.dial(survivor.addr) });
        run_until_connected([&own_runtime, &peer_runtime], [&survivor, &victim]);
        peer_runtime.block_on(victim.up(survivor_name));
        own_runtime.block_on(survivor.up(victim_name));
        // Send more than the inbox holds. The old connection's messages and its `Down` must still come before the new connection's `Up`.
        (0..2 * INBOX_EVENTS_MAX).for_each(|n| victim.send(&survivor, format!("{n}")));
        run_until([&own_runtime, &peer_runtime], "a full inbox", || survivor.inbox.events.len() == INBOX_EVENTS_MAX);
        drop(peer_runtime);
        drop(victim);
        own_runtime.block_on(async {
            step_the_clock();
            let mut restarted = harness.start(victim_name).await;
            restarted.transport.dial(survivor.addr);
            restarted.up(survivor_name).await;
            let down = loop {
                match survivor.event().await {
                    Event::Message { .. } => (),
                    other => break other,
                }
            };
            assert!(matches!(down, Event::Down { .. }), "{down:?}");
            survivor.up(victim_name).await;
            restarted.assert_delivers(&mut survivor, "x").await;
        });
    }
}

/// A node that listens on `[::]` recognizes itself at its IPv4 address, and reports the addresses of IPv4 peers in IPv4 form.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dual_stack_socket_knows_itself_and_its_ipv4_peers() {
    let harness = OverQuic::default();
    let config = Config { listen: "[::]:0".parse().unwrap(), ..harness.config("a") };
    let mut a = harness.start_with(config).await;
    let mut b = harness.start("b").await;
    let a_addr = SocketAddr::from(([127, 0, 0, 1], a.addr.port()));
    let outcome = crate::transport::dialer::Connector::attempt(Arc::clone(&a.transport.shared), a_addr).await;
    assert_eq!(outcome, crate::transport::dialer::DialOutcome::Myself);
    a.transport.dial(a_addr);
    a.connect(&mut b).await;
    assert_eq!(a.transport.links()[0].addr, b.addr);
    b.transport.gossip(a_addr, Bytes::from_static(b"x")).unwrap();
    assert_eq!(with_timeout("gossip", a.inbox.gossip.recv()).await.unwrap().0, b.addr);
    assert!(a.transport.refusals().is_empty() && a.inbox.events.try_recv().is_err());
}

/// A CA such as an administrator's own tools make.
struct Authority {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let pem = params.self_signed(&key).unwrap().pem();
        Self { pem, issuer: Issuer::new(params, key) }
    }

    /// Certificate and key for a node.
    fn sign(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) -> (Certificate, KeyPair) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        change(&mut params);
        (params.signed_by(&key, &self.issuer).unwrap(), key)
    }

    /// Settings for node `name`, with a certificate of this CA for the name `certified`. It trusts the CAs in the PEM text `trusted`.
    fn config(&self, harness: &OverQuic, name: &str, certified: &str, trusted: &str) -> Config {
        let (cert, key) = self.sign(certified, |_| ());
        let identity = tls::Identity::Pem {
            ca: harness.file(&format!("{name}-ca.pem"), trusted),
            cert: harness.file(&format!("{name}.pem"), cert.pem()),
            key: harness.file(&format!("{name}-key.pem"), key.serialize_pem()),
        };
        Config { identity, reload_every: Duration::from_millis(20), ..harness.config(name) }
    }
}

#[tokio::test(start_paused = true)]
async fn pem_files_are_read_again_and_broken_ones_do_no_harm() {
    let harness = OverQuic::default();
    let (old, new) = (Authority::new(), Authority::new());
    // At first a trusts only the old CA, so it refuses b. The reason is worded as for a wrong key file.
    let both = format!("{}{}", old.pem, new.pem);
    let mut a = harness.start_with(old.config(&harness, "a", "a", &old.pem)).await;
    let mut b = harness.start_with(new.config(&harness, "b", "b", &both)).await;
    b.transport.dial(a.addr);
    a.refusal("same key_file").await;
    b.refusal("same key_file").await;

    // A broken CA file is reported, and the previous one stays in use.
    harness.file("a-ca.pem", "-----BEGIN CERTIFICATE-----\nnonsense\n");
    until("a reload error", || a.transport.reload_error()).await;
    let mut c = harness.start_with(old.config(&harness, "c", "c", &old.pem)).await;
    c.connect(&mut a).await;

    // Once a trusts both CAs it admits b, and its existing connection to c survives the reload.
    harness.file("a-ca.pem", &both);
    until("a successful reload", || a.transport.reload_error().is_none().then_some(())).await;
    b.transport.forget(a.addr);
    b.connect(&mut a).await;
    a.assert_delivers(&mut c, "sent over the connection from before the reload").await;
    assert!(!matches!(a.inbox.events.try_recv(), Ok(Event::Down { .. })));
}

#[tokio::test(start_paused = true)]
async fn wrong_certificates_are_found_at_start() {
    let harness = OverQuic::default();
    let (ours, others) = (Authority::new(), Authority::new());
    let error = |config: Config| match QuicTransport::start(config, default_handshake()) {
        Err(Error::Identity(error)) => error,
        Err(error) => panic!("{error}"),
        Ok(_) => panic!("the transport should have refused to start"),
    };
    // In turn: a certificate for another name, one from an untrusted CA, an empty CA file, and a key that does not match.
    let other_name = error(ours.config(&harness, "a", "b", &ours.pem)).to_string();
    assert!(other_name.contains(".pem cannot be used: the certificate is for node b"), "{other_name}");
    assert!(error(ours.config(&harness, "a", "a", &others.pem)).to_string().contains("no authority in the CA file"));
    assert!(matches!(error(ours.config(&harness, "a", "a", "")), tls::Error::Pem { what: "CA file", .. }));
    let config = ours.config(&harness, "a", "a", &ours.pem);
    harness.file("a-key.pem", ours.sign("a", |_| ()).1.serialize_pem());
    assert!(error(config).to_string().contains("a-key.pem cannot be used: it is not the key"));
}

#[tokio::test(start_paused = true)]
async fn the_error_for_a_port_in_use_names_the_address() {
    let harness = OverQuic::default();
    let a = harness.start("a").await;
    let config = Config { listen: a.addr, ..harness.config("b") };
    let error = QuicTransport::start(config, default_handshake()).map(drop).unwrap_err().to_string();
    assert!(error.contains(&a.addr.to_string()), "{error}");
}

/// Regression: the connection of a peer over the limit was closed without a reason, so nothing explained why it had no peers.
#[tokio::test(start_paused = true)]
async fn a_peer_over_the_limit_is_told_the_limit() {
    let harness = OverQuic::default();
    let (b, a) = harness.connected("b", "a").await;
    let connection = a.transport.shared.registry.get(&b.node).unwrap().connection.clone();
    // Fill a's table of peers with dummy links that all share the connection to b. Their numbers do not matter.
    let (process_id, token, queue_bytes_max, dropped) = (1, 1, 1, metrics::Counter::noop());
    for n in 1..PEERS_MAX {
        let other = node(&format!("n{n}"));
        let link = QuicLink::new(connection.clone(), other, b.addr, process_id, token, &dropped, queue_bytes_max);
        a.transport.shared.registry.register_unconditionally(&Arc::new(link));
    }
    let c = harness.start("c").await;
    c.transport.dial(a.addr);
    let bound = format!("a node has at most {PEERS_MAX}");
    assert_eq!(a.refusal(&bound).await.node, Some(c.node.clone()));
    assert_eq!(c.refusal(&bound).await.node, Some(a.node.clone()));
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_connections_is_bounded_and_others_still_connect() {
    const FLOOD: usize = 150;
    let harness = OverQuic::default();
    let a = harness.start("a").await;
    let mut b = harness.start("b").await;
    // Each connection shows a valid certificate but sends no hello, so its handshake stays in progress until it times out.
    let mut flood = tokio::task::JoinSet::new();
    for _ in 0..FLOOD {
        let connecting = a.connect_silently(b.addr);
        flood.spawn(async move { tokio::time::timeout(Duration::from_secs(2), connecting).await });
    }
    let mut open = Vec::new();
    while let Some(ended) = flood.join_next().await {
        open.extend(ended.unwrap().ok().and_then(Result::ok));
    }
    assert!(!open.is_empty() && open.len() <= HANDSHAKES_PER_HOST_MAX, "{} in progress", open.len());
    let mut c = harness.start("c").await;
    c.connect(&mut b).await;
}
