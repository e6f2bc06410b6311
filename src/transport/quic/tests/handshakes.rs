//! Tests of the QUIC handshake with bad peers: invalid certificates, replayed packets, and connections that stay silent.
//!
//! After the TLS handshake, each end sends its *hello*: a length of 4 bytes, the random id of its process in 8 bytes, and the content. A
//! node closes a connection that brings no hello within 3 s. `soon(what, future)` awaits the future, and fails the test on a timeout.
//! `a.inbox.events` is empty if node a has reported no connection and no message.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, date_time_ymd};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use super::super::Config;
use super::super::handshake_limiter::HANDSHAKES_PER_HOST_MAX;
use super::Authority;
use crate::transport::tests::{Harness as _, OverQuic, QuicPeer, soon, until};
use crate::transport::{HELLO_BYTES_MAX, Transport as _, tls};

/// A peer's certificate chain and key.
struct Papers {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Authority {
    /// Credentials for node b from this certificate authority, after this `change` to the certificate.
    fn papers(&self, change: impl FnOnce(&mut CertificateParams)) -> Papers {
        let (certificate, key) = self.sign("b", change);
        Papers { chain: vec![certificate.der().clone()], key: PrivateKeyDer::try_from(key.serialize_der()).unwrap() }
    }
}

/// A verifier that accepts any server.
#[derive(Debug)]
struct Credulous;

impl ServerCertVerifier for Credulous {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519, SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

/// A client that presents its certificate, if it has one, to any server, and that would resume a session.
fn client(papers: Option<&Papers>) -> quinn::ClientConfig {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Credulous));
    let mut config = match papers {
        Some(papers) => builder.with_client_auth_cert(papers.chain.clone(), papers.key.clone_key()).unwrap(),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![tls::ALPN.to_vec()];
    config.enable_early_data = true;
    quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(config).unwrap()))
}

/// A server that presents this certificate, asks for none, and allows early data.
fn server(papers: &Papers) -> quinn::ServerConfig {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(papers.chain.clone(), papers.key.clone_key())
        .unwrap();
    config.alpn_protocols = vec![tls::ALPN.to_vec()];
    config.max_early_data_size = u32::MAX;
    quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(config).unwrap()))
}

fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

fn endpoint() -> quinn::Endpoint {
    quinn::Endpoint::client(loopback()).unwrap()
}

/// Starts node a, which trusts only the authority `ours`.
async fn guarded(harness: &OverQuic, ours: &Authority) -> QuicPeer {
    // The arguments are the node's name, the name in its certificate, and the authorities that it trusts.
    harness.start_with(ours.config(harness, "a", "a", &ours.pem)).await
}

/// Checks that `a` refuses a peer that dials it with these credentials. `what` names the case.
async fn refused_when_dialling(what: &str, mut a: QuicPeer, papers: Option<&Papers>) {
    let endpoint = endpoint();
    // A client is through with its handshake before the server has looked at its certificate.
    if let Ok(connection) = soon(what, endpoint.connect_with(client(papers), a.addr, "x").unwrap()).await {
        let error = soon(what, connection.closed()).await;
        assert!(matches!(error, quinn::ConnectionError::ConnectionClosed(_)), "{what}: {error}");
    }
    let refusal = a.refusal("its certificate was not accepted").await;
    assert!(refusal.node.is_none() && refusal.reason.contains("same key_file"), "{what}: {refusal:?}");
    assert!(a.inbox.events.try_recv().is_err(), "{what}");
}

/// Checks that node a refuses a peer with these credentials when a is the one that dials.
async fn refused_when_dialled(what: &str, ours: &Authority, papers: &Papers) {
    let harness = OverQuic::default();
    let mut a = guarded(&harness, ours).await;
    let endpoint = quinn::Endpoint::server(server(papers), loopback()).unwrap();
    a.transport.dial(endpoint.local_addr().unwrap());
    let connecting = soon(what, endpoint.accept()).await.unwrap().accept().unwrap();
    assert!(soon(what, connecting).await.is_err(), "{what}");
    a.refusal("its certificate was not accepted").await;
    assert!(a.inbox.events.try_recv().is_err(), "{what}");
}

#[tokio::test(start_paused = true)]
async fn invalid_certificates_are_refused_whichever_side_dialled() {
    let (ours, others) = (Authority::new(), Authority::new());
    // Certificates that are invalid for a client and for a server. The last one's common name is not a valid node name.
    let both = [
        ("of another CA", others.papers(|_| ())),
        ("expired", ours.papers(|params| params.not_after = date_time_ymd(2020, 1, 1))),
        ("not valid yet", ours.papers(|params| params.not_before = date_time_ymd(4000, 1, 1))),
        ("no node's", ours.papers(|params| params.distinguished_name.push(DnType::CommonName, "not a name"))),
    ];
    for (what, papers) in &both {
        refused_when_dialling(what, guarded(&OverQuic::default(), &ours).await, Some(papers)).await;
        refused_when_dialled(what, &ours, papers).await;
    }
    let only = |usage| ours.papers(|params| params.extended_key_usages = vec![usage]);
    let (servers, clients) = (only(ExtendedKeyUsagePurpose::ServerAuth), only(ExtendedKeyUsagePurpose::ClientAuth));
    refused_when_dialling("for servers only", guarded(&OverQuic::default(), &ours).await, Some(&servers)).await;
    refused_when_dialled("for clients only", &ours, &clients).await;
    // A peer with a valid certificate passes the TLS handshake. It is closed only because it sends no hello.
    let harness = OverQuic::default();
    let a = guarded(&harness, &ours).await;
    let endpoint = endpoint();
    let connecting = endpoint.connect_with(client(Some(&ours.papers(|_| ()))), a.addr, "x").unwrap();
    let error = soon("the close", soon("the handshake", connecting).await.unwrap().closed()).await;
    assert!(error.to_string().contains("no hello within"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_peer_without_a_certificate_gets_nowhere() {
    refused_when_dialling("no certificate", OverQuic::default().start("a").await, None).await;
}

/// Any host that saw early data (0-RTT) could replay it. So a node issues no session tickets, and uses none.
#[tokio::test(start_paused = true)]
async fn a_node_neither_accepts_nor_sends_early_data() {
    let (harness, ours) = (OverQuic::default(), Authority::new());
    let a = guarded(&harness, &ours).await;
    let (endpoint, client) = (endpoint(), client(Some(&ours.papers(|_| ()))));
    // The connection closes three seconds later, after any ticket would have arrived.
    let first = soon("the handshake", endpoint.connect_with(client.clone(), a.addr, "x").unwrap()).await.unwrap();
    soon("the close", first.closed()).await;
    assert!(endpoint.connect_with(client.clone(), a.addr, "x").unwrap().into_0rtt().is_err());

    // Now against a server that does issue tickets. The test's client can then send early data, but a node's client (`nodes`) cannot.
    let nodes = a.transport.shared.client.read().clone();
    for (config, is_early) in [(client, true), (nodes, false)] {
        // Each client gets its own server, or leftovers of one client's second connection would often arrive before the other's first.
        let eager = quinn::Endpoint::server(server(&ours.papers(|_| ())), loopback()).unwrap();
        let to = eager.local_addr().unwrap();
        let (connecting, incoming) = (endpoint.connect_with(config.clone(), to, "x").unwrap(), eager.accept());
        let (first, theirs) = tokio::join!(connecting, async { incoming.await.unwrap().accept().unwrap().await });
        let (first, theirs) = (first.unwrap(), theirs.unwrap());
        // The server's stream arrives after its tickets, so waiting for the stream waits for them too.
        theirs.open_uni().await.unwrap().write_all(b"x").await.unwrap();
        soon("a stream", first.accept_uni()).await.unwrap();
        assert_eq!(endpoint.connect_with(config, to, "x").unwrap().into_0rtt().is_ok(), is_early);
    }
}

/// A proxy that forwards packets, and keeps a copy of what the dialling end sent.
struct Tap {
    addr: SocketAddr,
    /// The socket that is connected to the server. `addr` is the address to dial instead of the server's.
    behind: Arc<UdpSocket>,
    heard: Arc<Mutex<Vec<Vec<u8>>>>,
    _tasks: JoinSet<()>,
}

impl Tap {
    /// Starts a proxy in front of `server`.
    async fn before(server: SocketAddr) -> Self {
        let socket = async || Arc::new(UdpSocket::bind(loopback()).await.unwrap());
        let (front, behind) = (socket().await, socket().await);
        behind.connect(server).await.unwrap();
        let addr = front.local_addr().unwrap();
        let heard = Arc::new(Mutex::new(Vec::new()));
        let dialling: Arc<Mutex<Option<SocketAddr>>> = Arc::default();
        let mut tasks = JoinSet::new();
        let (from, to, copies) = (Arc::clone(&front), Arc::clone(&behind), Arc::clone(&heard));
        let who = Arc::clone(&dialling);
        tasks.spawn(async move {
            let mut packet = vec![0; 65_536];
            while let Ok((bytes, addr)) = from.recv_from(&mut packet).await {
                *who.lock() = Some(addr);
                copies.lock().push(packet[..bytes].to_vec());
                let _ = to.send(&packet[..bytes]).await;
            }
        });
        let (from, to) = (Arc::clone(&behind), front);
        tasks.spawn(async move {
            let mut packet = vec![0; 65_536];
            while let Ok(bytes) = from.recv(&mut packet).await {
                let addr = *dialling.lock();
                if let Some(addr) = addr {
                    let _ = to.send_to(&packet[..bytes], addr).await;
                }
            }
        });
        Self { addr, behind, heard, _tasks: tasks }
    }

    /// Replays to the server all that the dialling end sent. Returns the number of packets.
    async fn says_it_again(&self) -> usize {
        let copies = self.heard.lock().clone();
        for packet in &copies {
            self.behind.send(packet).await.unwrap();
        }
        copies.len()
    }
}

/// A host that sees a node's packets can replay them, during the connection or after it. Neither has any effect: a packet
/// number counts only once, and each connection has its own keys, to which both ends contribute.
#[tokio::test(start_paused = true)]
async fn replayed_packets_have_no_effect() {
    let harness = OverQuic::default();
    let mut a = harness.start("a").await;
    let mut b = harness.start("b").await;
    let tap = Tap::before(b.addr).await;
    // Node a connects to b through the proxy, and b receives the message "x". The replay must not deliver it a second time.
    a.meets_at(tap.addr, &mut b).await;
    a.tells(&mut b, "x").await;
    assert!(tap.says_it_again().await >= 3);
    a.send(&b, "y");
    assert_eq!(b.message("a").await, "y", "and not x again");
    a.transport.close().await;
    b.down("a").await;

    // Replay after the connection has closed. Node b must still accept c, and report no connection of a.
    tap.says_it_again().await;
    let mut c = harness.start("c").await;
    c.meets(&mut b).await;
    // A silent connection that begins later times out after the replayed handshake does.
    let silent = c.connects_silently(b.addr);
    soon("its end", soon("a handshake", silent).await.unwrap().closed()).await;
    assert!(b.inbox.events.try_recv().is_err());
    assert!(b.transport.links().iter().all(|link| link.node.as_str() == "c"));
}

/// Connects with a valid certificate, sends these first bytes, and returns how the connection ends. With a `pace` above zero, they are sent
/// one at a time, that far apart.
async fn says(a: &QuicPeer, ours: &Authority, first: &[u8], pace: Duration) -> String {
    let (endpoint, papers) = (endpoint(), ours.papers(|_| ()));
    let connecting = endpoint.connect_with(client(Some(&papers)), a.addr, "x").unwrap();
    let connection = soon("the handshake", connecting).await.unwrap();
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    let speaking = async {
        for bytes in first.chunks(if pace.is_zero() { first.len() } else { 1 }) {
            tokio::time::sleep(pace).await;
            if send.write_all(bytes).await.is_err() {
                break;
            }
        }
    };
    let (_, ended) = tokio::join!(speaking, soon("the close", connection.closed()));
    ended.to_string()
}

#[tokio::test(start_paused = true)]
async fn a_hello_that_is_too_large_or_takes_too_long_ends_the_connection() {
    let (harness, ours) = (OverQuic::default(), Authority::new());
    let mut a = guarded(&harness, &ours).await;
    let claims = |bytes: usize| u32::try_from(bytes).unwrap().to_be_bytes();
    // Send only a length (`claims`) above the limit, which is the 8 bytes of the process id plus the largest content.
    for bytes in [8 + HELLO_BYTES_MAX + 1, u32::MAX as usize] {
        let ended = says(&a, &ours, &claims(bytes), Duration::ZERO).await;
        assert!(ended.contains(&format!("a message of {bytes} bytes")), "{ended}");
    }
    // Each byte comes soon after the one before, and all of them would take a minute.
    let slow = [claims(1200).as_slice(), &[0; 1200]].concat();
    let ended = says(&a, &ours, &slow, Duration::from_millis(50)).await;
    assert!(ended.contains("no hello within"), "{ended}");
    // Three bytes are too few for the process id, which the error calls "a number".
    let ended = says(&a, &ours, &[claims(3).as_slice(), b"abc"].concat(), Duration::ZERO).await;
    assert!(ended.contains("a hello without a number"), "{ended}");
    assert!(a.inbox.events.try_recv().is_err());
}

/// Regression: one host took all handshake slots with silent connections, and other nodes got in only by luck.
/// `a_flood_of_connections_is_bounded_and_passes` shows that it cannot. This test shows it by the effect: while one host
/// keeps opening silent connections, a node on another host connects.
#[tokio::test(start_paused = true)]
async fn a_host_that_opens_connections_and_says_nothing_keeps_nobody_else_out() {
    const AT_ONCE: usize = 100;
    let (harness, ours) = (OverQuic::default(), Authority::new());
    let mut a = guarded(&harness, &ours).await;
    let (papers, to, loiterers) = (client(Some(&ours.papers(|_| ()))), a.addr, endpoint());
    let open = Arc::new(tokio::sync::Semaphore::new(0));
    let mut crowd = JoinSet::new();
    for _ in 0..AT_ONCE {
        let (papers, loiterers, open) = (papers.clone(), loiterers.clone(), Arc::clone(&open));
        crowd.spawn(async move {
            loop {
                if let Ok(connection) = loiterers.connect_with(papers.clone(), to, "x").unwrap().await {
                    open.add_permits(1);
                    connection.closed().await;
                }
            }
        });
    }
    // `open` counts the silent connections so far. Wait until there have been as many as one host may have at once.
    until("a crowd", || (open.available_permits() >= HANDSHAKES_PER_HOST_MAX).then_some(())).await;
    let elsewhere = SocketAddr::new(IpAddr::from([127, 0, 0, 2]), 0);
    let config = Config { listen: elsewhere, ..ours.config(&harness, "c", "c", &ours.pem) };
    let mut c = harness.start_with(config).await;
    c.meets(&mut a).await;
    crowd.shutdown().await;
}
