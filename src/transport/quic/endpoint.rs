//! The UDP socket, QUIC's limits, and the reloading of certificates while the node runs.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use quinn::EndpointConfig;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn_proto::HashedConnectionIdGenerator;
use ring::{digest, hmac};
use socket2::{Domain, Protocol, Socket, Type};

use super::keep_alive::DATAGRAM_BUFFER_BYTES;
use super::runtime::QuietRuntime;
use super::shared::QuicState;
use super::{Config, Error};
use crate::timers::{IDLE_TIMEOUT, KEEP_ALIVE};
use crate::transport::CALLS_PER_PEER_MAX;
use crate::transport::identity::IdentityContents;
use crate::transport::tls::Identity;
use crate::types::NodeId;

/// First guess of the round trip: nodes are near each other, and a lost first packet should not cost a second.
const INITIAL_RTT: Duration = Duration::from_millis(50);
/// What may be on its way in one stream, unread, in bytes.
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// Bidirectional streams: one for each *call* (a request with its answers), those of the Raft logs, and a few more for the *hello*,
/// a connection's first message.
const BIDI_STREAMS_MAX: u32 = (CALLS_PER_PEER_MAX + outrigger_log::STREAMS_MAX) as u32 + 4;
/// Unidirectional streams: one for each *lane*, so that protocol messages and gossip do not delay each other.
const UNI_STREAMS_MAX: u32 = 2;
/// How much one peer may send unread. Enough for every stream to be full, with requests one way and answers the other,
/// so that unread bulk data cannot block votes.
const WINDOW_BYTES: u32 = STREAM_WINDOW_BYTES * (2 * BIDI_STREAMS_MAX + UNI_STREAMS_MAX);
/// How many bytes one peer may leave unacknowledged. This limit must never be reached: writing a vote would then block behind bulk data,
/// whatever its priority. The streams' own windows bound what is in flight to `WINDOW_BYTES`. The limit is twice that, because quinn counts
/// acknowledged bytes until their whole buffer is freed.
const SEND_WINDOW_BYTES: u64 = 2 * WINDOW_BYTES as u64;
/// The buffer size to ask of the kernel, which may give less. It holds what arrives while this process waits for a core.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// The most incoming connection attempts that wait to be accepted.
const INCOMING_MAX: usize = 256;
/// What each of them, and all of them, may send ahead, in bytes.
const INCOMING_BYTES_MAX: u64 = 16 * 1024;
const INCOMING_BYTES_TOTAL_MAX: u64 = 1024 * 1024;

/// This node's QUIC configuration, for accepting connections and for dialling.
pub(super) struct Configs {
    pub(super) server: quinn::ServerConfig,
    pub(super) client: quinn::ClientConfig,
    /// When this node's certificate expires, in Unix seconds.
    pub(super) expires: i64,
}

/// Builds both configurations from `sources`, the contents of the key and certificate files.
pub(super) fn configure(sources: &IdentityContents, node: &NodeId) -> Result<Configs, Error> {
    let tls = sources.configure(node)?;
    let expires = tls.expires;
    let setup_error = |error: &dyn std::fmt::Display| Error::Setup(error.to_string());
    let transport = Arc::new(transport());

    let crypto = QuicServerConfig::try_from(tls.server).map_err(|error| setup_error(&error))?;
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    server
        .transport_config(Arc::clone(&transport))
        .migration(false)
        .max_incoming(INCOMING_MAX)
        .incoming_buffer_size(INCOMING_BYTES_MAX)
        .incoming_buffer_size_total(INCOMING_BYTES_TOTAL_MAX);

    let crypto = QuicClientConfig::try_from(tls.client).map_err(|error| setup_error(&error))?;
    let mut client = quinn::ClientConfig::new(Arc::new(crypto));
    client.transport_config(transport);
    Ok(Configs { server, client, expires })
}

fn transport() -> quinn::TransportConfig {
    let mut transport = quinn::TransportConfig::default();
    transport
        .max_idle_timeout(IDLE_TIMEOUT.try_into().ok())
        .keep_alive_interval(Some(KEEP_ALIVE))
        .initial_rtt(INITIAL_RTT)
        .max_concurrent_bidi_streams(BIDI_STREAMS_MAX.into())
        .max_concurrent_uni_streams(UNI_STREAMS_MAX.into())
        .stream_receive_window(STREAM_WINDOW_BYTES.into())
        .receive_window(WINDOW_BYTES.into())
        .send_window(SEND_WINDOW_BYTES)
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES);
    transport
}

/// Opens the socket and starts QUIC on it.
pub(super) fn open(config: &Config, server: quinn::ServerConfig) -> Result<quinn::Endpoint, Error> {
    let failed = |source| Error::Listen { listen: config.listen, source };
    let socket = bind(config.listen).map_err(failed)?;
    quinn::Endpoint::new(endpoint_config(&config.reset_key), Some(server), socket, Arc::new(QuietRuntime))
        .map_err(failed)
}

/// Derives the key of the connection ids from `reset_key`, so that they are recognised after a restart. Otherwise packets for the former
/// process would be taken for noise, and never answered with a reset.
fn endpoint_config(reset_key: &[u8; 32]) -> EndpointConfig {
    let ids = digest::digest(&digest::SHA256, &[b"outrigger connection ids".as_slice(), reset_key].concat());
    let ids = ids.as_ref().first_chunk().map_or(0, |head| u64::from_be_bytes(*head));
    let mut config = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, reset_key)));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(ids)));
    config
}

fn bind(listen: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(listen), Type::DGRAM, Some(Protocol::UDP))?;
    if listen.ip().is_unspecified() && listen.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    for result in [socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES), socket.set_send_buffer_size(SOCKET_BUFFER_BYTES)] {
        if let Err(error) = result {
            tracing::debug!(%error, "the UDP socket keeps its default buffers");
        }
    }
    socket.bind(&listen.into())?;
    Ok(socket.into())
}

/// Polls the key and certificate files, and uses changed ones for new connections. Existing connections are left alone.
/// Unusable files are logged once, and the previous ones stay in use.
///
/// A change is applied only after it was read twice. Files that belong together are written one after the other, and a
/// half-written key would be a valid key that no other node has.
pub(super) async fn reload(shared: Weak<QuicState>, identity: Identity, mut active: IdentityContents, every: Duration) {
    // `active` is the contents in use, and `last_read` the changed contents that were read last.
    let mut last_read: Option<IdentityContents> = None;
    loop {
        tokio::time::sleep(every).await;
        let identity = identity.clone();
        let Ok(read) = tokio::task::spawn_blocking(move || identity.read()).await else { continue };
        let Some(shared) = shared.upgrade() else { return };
        let reload_error = match read {
            Err(error) => Some(error.to_string()),
            Ok(sources) if sources == active => None,
            Ok(sources) if last_read.as_ref() == Some(&sources) => match refresh(&shared, &sources) {
                Ok(()) => {
                    active = sources;
                    None
                }
                Err(error) => Some(error.to_string()),
            },
            Ok(sources) => {
                last_read = Some(sources);
                continue;
            }
        };
        report_reload_error(&shared, reload_error);
    }
}

/// Uses these keys and certificates for new connections.
fn refresh(shared: &QuicState, sources: &IdentityContents) -> Result<(), Error> {
    let configs = configure(sources, &shared.node)?;
    shared.endpoint.set_server_config(Some(configs.server));
    *shared.client.write() = configs.client;
    shared.metrics.set_certificate_expiry(configs.expires);
    shared.metrics.changes.increment(1);
    shared.identity_reloads.fetch_add(1, Ordering::Relaxed);
    sources.warn_of_suspicious_keys();
    tracing::info!("key or certificate files changed: new connections use {sources}");
    Ok(())
}

/// Publishes why the changed files cannot be used (`None` if all is well), and logs when that changes.
fn report_reload_error(shared: &QuicState, reload_error: Option<String>) {
    shared.metrics.outdated.set(if reload_error.is_some() { 1.0 } else { 0.0 });
    let former = std::mem::replace(&mut *shared.reload_error.lock(), reload_error.clone());
    match reload_error {
        Some(reload_error) if former.as_ref() != Some(&reload_error) => {
            tracing::error!(
                "changed key or certificate files cannot be used, so the previous ones stay in use: {reload_error}"
            );
        }
        None if former.is_some() => tracing::info!("key and certificate files can be used again"),
        _ => {}
    }
}
