//! Tests of the QUIC handshake with bad peers: invalid certificates, replayed packets, and connections that stay silent.
//!
//! After the TLS handshake, each end sends its *hello*: a length of 4 bytes, the random id of its process in 8 bytes, and the content. A
//! node closes a connection that brings no hello within 3 s. `a.inbox.events` is empty if node a has reported no connection and no message.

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
use crate::transport::tests::{Harness as _, OverQuic, QuicPeer, until, with_timeout};
use crate::transport::{HELLO_BYTES_MAX, Transport as _, tls};

/// quinn requires a server name, but nothing checks it.
const SERVER_NAME: &str = "x";

/// A peer's certificate chain and key.
struct Credentials {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Authority {
    /// Credentials for node b from this certificate authority, after this `change` to the certificate.
    fn credentials(&self, change: impl FnOnce(&mut CertificateParams)) -> Credentials {
        let (certificate, key) = self.sign("b", change);
        Credentials {
            chain: vec![certificate.der().clone()],
            key: PrivateKeyDer::try_from(key.serialize_der()).unwrap(),
        }
    }
}

/// A verifier that accepts any server.
#[derive(Debug)]
struct AcceptAnyServer;

impl ServerCertVerifier for AcceptAnyServer {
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
fn client(credentials: Option<&Credentials>) -> quinn::ClientConfig {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer));
    let mut config = match credentials {
        Some(credentials) => {
            builder.with_client_auth_cert(credentials.chain.clone(), credentials.key.clone_key()).unwrap()
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![tls::ALPN.to_vec()];
    config.enable_early_data = true;
    quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(config).unwrap()))
}

/// A server that presents this certificate, asks for none, and allows early data.
fn server(credentials: &Credentials) -> quinn::ServerConfig {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(credentials.chain.clone(), credentials.key.clone_key())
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

/// Starts node a, which trusts only the authority `trusted`.
async fn start_node_a(harness: &OverQuic, trusted: &Authority) -> QuicPeer {
    // The arguments are the node's name, the name in its certificate, and the authorities that it trusts.
    harness.start_with(trusted.config(harness, "a", "a", &trusted.pem)).await
}

/// Checks that `a` refuses a peer that dials it with these credentials. `case` names the case.
async fn assert_inbound_refused(case: &str, mut a: QuicPeer, credentials: Option<&Credentials>) {
    let endpoint = endpoint();
    // A client is through with its handshake before the server has looked at its certificate.
    if let Ok(connection) =
        with_timeout(case, endpoint.connect_with(client(credentials), a.addr, SERVER_NAME).unwrap()).await
    {
        let error = with_timeout(case, connection.closed()).await;
        assert!(matches!(error, quinn::ConnectionError::ConnectionClosed(_)), "{case}: {error}");
    }
    let refusal = a.refusal("its certificate was not accepted").await;
    assert!(refusal.node.is_none() && refusal.reason.contains("same key_file"), "{case}: {refusal:?}");
    assert!(a.inbox.events.try_recv().is_err(), "{case}");
}

/// Checks that node a refuses a peer with these credentials when a is the one that dials.
async fn assert_outbound_refused(case: &str, trusted: &Authority, credentials: &Credentials) {
    let harness = OverQuic::default();
    let mut a = start_node_a(&harness, trusted).await;
    let endpoint = quinn::Endpoint::server(server(credentials), loopback()).unwrap();
    a.transport.dial(endpoint.local_addr().unwrap());
    let connecting = with_timeout(case, endpoint.accept()).await.unwrap().accept().unwrap();
    assert!(with_timeout(case, connecting).await.is_err(), "{case}");
    a.refusal("its certificate was not accepted").await;
    assert!(a.inbox.events.try_recv().is_err(), "{case}");
}

#[tokio::test(start_paused = true)]
async fn invalid_certificates_are_refused_whichever_side_dialled() {
    let (trusted, untrusted) = (Authority::new(), Authority::new());
    // Certificates that are invalid for a client and for a server. The last one's common name is not a valid node name.
    let invalid = [
        ("of another CA", untrusted.credentials(|_| ())),
        ("expired", trusted.credentials(|params| params.not_after = date_time_ymd(2020, 1, 1))),
        ("not valid yet", trusted.credentials(|params| params.not_before = date_time_ymd(4000, 1, 1))),
        (
            "with an invalid name",
            trusted.credentials(|params| params.distinguished_name.push(DnType::CommonName, "not a name")),
        ),
    ];
    for (case, credentials) in &invalid {
        assert_inbound_refused(case, start_node_a(&OverQuic::default(), &trusted).await, Some(credentials)).await;
        assert_outbound_refused(case, &trusted, credentials).await;
    }
    let only = |usage| trusted.credentials(|params| params.extended_key_usages = vec![usage]);
    let (servers, clients) = (only(ExtendedKeyUsagePurpose::ServerAuth), only(ExtendedKeyUsagePurpose::ClientAuth));
    assert_inbound_refused("for servers only", start_node_a(&OverQuic::default(), &trusted).await, Some(&servers))
        .await;
    assert_outbound_refused("for clients only", &trusted, &clients).await;
    // A peer with a valid certificate passes the TLS handshake. It is closed only because it sends no hello.
    let harness = OverQuic::default();
    let a = start_node_a(&harness, &trusted).await;
    let endpoint = endpoint();
    let connecting = endpoint.connect_with(client(Some(&trusted.credentials(|_| ()))), a.addr, SERVER_NAME).unwrap();
    let error = with_timeout("the close", with_timeout("the handshake", connecting).await.unwrap().closed()).await;
    assert!(error.to_string().contains("no hello within"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_peer_without_a_certificate_is_refused() {
    assert_inbound_refused("no certificate", OverQuic::default().start("a").await, None).await;
}

/// Any host that saw early data (0-RTT) could replay it. So a node issues no session tickets, and uses none.
#[tokio::test(start_paused = true)]
async fn a_node_neither_accepts_nor_sends_early_data() {
    let (harness, trusted) = (OverQuic::default(), Authority::new());
    let a = start_node_a(&harness, &trusted).await;
    let (endpoint, client) = (endpoint(), client(Some(&trusted.credentials(|_| ()))));
    // The connection closes three seconds later, after any ticket would have arrived.
    let first = with_timeout("the handshake", endpoint.connect_with(client.clone(), a.addr, SERVER_NAME).unwrap())
        .await
        .unwrap();
    with_timeout("the close", first.closed()).await;
    assert!(endpoint.connect_with(client.clone(), a.addr, SERVER_NAME).unwrap().into_0rtt().is_err());

    // Now against a server that does issue tickets. The test's client can then send early data, but a node's client cannot.
    let node_client = a.transport.shared.client.read().clone();
    for (config, can_send_early_data) in [(client, true), (node_client, false)] {
        // Each client gets its own server, or leftovers of one client's second connection would often arrive before the other's first.
        let ticket_server = quinn::Endpoint::server(server(&trusted.credentials(|_| ())), loopback()).unwrap();
        let to = ticket_server.local_addr().unwrap();
        let (connecting, incoming) =
            (endpoint.connect_with(config.clone(), to, SERVER_NAME).unwrap(), ticket_server.accept());
        let (first, server_side) = tokio::join!(connecting, async { incoming.await.unwrap().accept().unwrap().await });
        let (first, server_side) = (first.unwrap(), server_side.unwrap());
        // The server's stream arrives after its tickets, so waiting for the stream waits for them too.
        server_side.open_uni().await.unwrap().write_all(b"x").await.unwrap();
        with_timeout("a stream", first.accept_uni()).await.unwrap();
        assert_eq!(endpoint.connect_with(config, to, SERVER_NAME).unwrap().into_0rtt().is_ok(), can_send_early_data);
    }
}

/// A proxy that forwards packets, and keeps a copy of what the dialling end sent.
struct RecordingProxy {
    addr: SocketAddr,
    /// The socket that is connected to the server. `addr` is the address to dial instead of the server's.
    to_server: Arc<UdpSocket>,
    captured: Arc<Mutex<Vec<Vec<u8>>>>,
    _tasks: JoinSet<()>,
}

impl RecordingProxy {
    /// Starts a proxy in front of `server`.
    async fn in_front_of(server: SocketAddr) -> Self {
        let socket = async || Arc::new(UdpSocket::bind(loopback()).await.unwrap());
        let (to_client, to_server) = (socket().await, socket().await);
        to_server.connect(server).await.unwrap();
        let addr = to_client.local_addr().unwrap();
        let captured = Arc::new(Mutex::new(Vec::new()));
        let client_addr: Arc<Mutex<Option<SocketAddr>>> = Arc::default();
        let mut tasks = JoinSet::new();
        let (from, to, copies) = (Arc::clone(&to_client), Arc::clone(&to_server), Arc::clone(&captured));
        let last_sender = Arc::clone(&client_addr);
        tasks.spawn(async move {
            let mut packet = vec![0; 65_536];
            while let Ok((bytes, addr)) = from.recv_from(&mut packet).await {
                *last_sender.lock() = Some(addr);
                copies.lock().push(packet[..bytes].to_vec());
                let _ = to.send(&packet[..bytes]).await;
            }
        });
        let (from, to) = (Arc::clone(&to_server), to_client);
        tasks.spawn(async move {
            let mut packet = vec![0; 65_536];
            while let Ok(bytes) = from.recv(&mut packet).await {
                let addr = *client_addr.lock();
                if let Some(addr) = addr {
                    let _ = to.send_to(&packet[..bytes], addr).await;
                }
            }
        });
        Self { addr, to_server, captured, _tasks: tasks }
    }

    /// Replays to the server all that the dialling end sent. Returns the number of packets.
    async fn replay(&self) -> usize {
        let copies = self.captured.lock().clone();
        for packet in &copies {
            self.to_server.send(packet).await.unwrap();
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
    let proxy = RecordingProxy::in_front_of(b.addr).await;
    // Node a connects to b through the proxy, and b receives the message "x". The replay must not deliver it a second time.
    a.connect_at(proxy.addr, &mut b).await;
    a.assert_delivers(&mut b, "x").await;
    assert!(proxy.replay().await >= 3);
    a.send(&b, "y");
    assert_eq!(b.message("a").await, "y", "the replay must not deliver x a second time");
    a.transport.close().await;
    b.down("a").await;

    // Replay after the connection has closed. Node b must still accept c, and report no connection of a.
    proxy.replay().await;
    let mut c = harness.start("c").await;
    c.connect(&mut b).await;
    // The replayed handshake has to time out before the last checks. As a timer, open a silent connection now, and wait until b closes it.
    let silent = c.connect_silently(b.addr);
    with_timeout("its end", with_timeout("a handshake", silent).await.unwrap().closed()).await;
    assert!(b.inbox.events.try_recv().is_err());
    assert!(b.transport.links().iter().all(|link| link.node.as_str() == "c"));
}

/// Connects with a valid certificate, sends these bytes as its hello, and returns how the connection ends. With a `pace` above zero, they
/// are sent one at a time, that far apart.
async fn send_hello_bytes(a: &QuicPeer, trusted: &Authority, bytes_to_send: &[u8], pace: Duration) -> String {
    let (endpoint, credentials) = (endpoint(), trusted.credentials(|_| ()));
    let connecting = endpoint.connect_with(client(Some(&credentials)), a.addr, SERVER_NAME).unwrap();
    let connection = with_timeout("the handshake", connecting).await.unwrap();
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    let sending = async {
        for bytes in bytes_to_send.chunks(if pace.is_zero() { bytes_to_send.len() } else { 1 }) {
            tokio::time::sleep(pace).await;
            if send.write_all(bytes).await.is_err() {
                break;
            }
        }
    };
    let (_, close_reason) = tokio::join!(sending, with_timeout("the close", connection.closed()));
    close_reason.to_string()
}

#[tokio::test(start_paused = true)]
async fn a_hello_that_is_too_large_or_takes_too_long_ends_the_connection() {
    let (harness, trusted) = (OverQuic::default(), Authority::new());
    let mut a = start_node_a(&harness, &trusted).await;
    let length_prefix = |bytes: usize| u32::try_from(bytes).unwrap().to_be_bytes();
    // Send only a length above the limit, which is the 8 bytes of the process id plus the largest content.
    for bytes in [8 + HELLO_BYTES_MAX + 1, u32::MAX as usize] {
        let close_reason = send_hello_bytes(&a, &trusted, &length_prefix(bytes), Duration::ZERO).await;
        assert!(close_reason.contains(&format!("a message of {bytes} bytes")), "{close_reason}");
    }
    // Each byte comes soon after the one before, and all of them would take a minute.
    let slow = [length_prefix(1200).as_slice(), &[0; 1200]].concat();
    let close_reason = send_hello_bytes(&a, &trusted, &slow, Duration::from_millis(50)).await;
    assert!(close_reason.contains("no hello within"), "{close_reason}");
    // Three bytes are too few for the process id, which the error calls "a number".
    let close_reason =
        send_hello_bytes(&a, &trusted, &[length_prefix(3).as_slice(), b"abc"].concat(), Duration::ZERO).await;
    assert!(close_reason.contains("a hello without a number"), "{close_reason}");
    assert!(a.inbox.events.try_recv().is_err());
}

/// Regression: one host took all handshake slots with silent connections, and other nodes got in only by luck.
/// `a_flood_of_connections_is_bounded_and_others_still_connect` shows that it cannot. This test shows it by the effect: while one host
/// keeps opening silent connections, a node on another host connects.
#[tokio::test(start_paused = true)]
async fn silent_connections_from_one_host_do_not_lock_out_other_hosts() {
    const AT_ONCE: usize = 100;
    let (harness, trusted) = (OverQuic::default(), Authority::new());
    let mut a = start_node_a(&harness, &trusted).await;
    let (config, to, silent_host) = (client(Some(&trusted.credentials(|_| ()))), a.addr, endpoint());
    let open = Arc::new(tokio::sync::Semaphore::new(0));
    let mut silent_clients = JoinSet::new();
    for _ in 0..AT_ONCE {
        let (config, silent_host, open) = (config.clone(), silent_host.clone(), Arc::clone(&open));
        silent_clients.spawn(async move {
            loop {
                if let Ok(connection) = silent_host.connect_with(config.clone(), to, SERVER_NAME).unwrap().await {
                    open.add_permits(1);
                    connection.closed().await;
                }
            }
        });
    }
    // `open` counts the silent connections so far. Wait until there have been as many as one host may have at once.
    until("the silent connections", || (open.available_permits() >= HANDSHAKES_PER_HOST_MAX).then_some(())).await;
    let elsewhere = SocketAddr::new(IpAddr::from([127, 0, 0, 2]), 0);
    let config = Config { listen: elsewhere, ..trusted.config(&harness, "c", "c", &trusted.pem) };
    let mut c = harness.start_with(config).await;
    c.connect(&mut a).await;
    silent_clients.shutdown().await;
}
