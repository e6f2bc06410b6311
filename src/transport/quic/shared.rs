//! What all parts of the QUIC transport share: its settings and start-up errors, its socket, its links and its metrics.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use std::{fmt, io};

use parking_lot::{Mutex, RwLock};

use super::link::QuicLink;
use crate::telemetry::{
    CERTIFICATE_EXPIRY, IDENTITY_CHANGES, IDENTITY_OUTDATED, MESSAGES_DROPPED, MESSAGES_MALFORMED, PEERS_LIVE,
};
use crate::transport::dialer::Dialer;
use crate::transport::refusal::Refusals;
use crate::transport::registry::Registry;
use crate::transport::{Handshake, InboxSender, tls};
use crate::types::NodeId;

/// What a node's transport needs to know.
#[derive(Clone)]
pub struct Config {
    /// This node's name; its certificate must be for it.
    pub node: NodeId,
    /// The UDP address to listen on and to dial from. Port 0 takes a free one.
    pub listen: SocketAddr,
    /// Which peers may talk to this node, and how it proves its name.
    pub identity: tls::Identity,
    /// A random key of this node that stays the same across restarts. With it, a restarted node tells its peers that
    /// their old connections are gone, which they would otherwise notice only by a timeout.
    pub reset_key: [u8; 32],
    /// How often the key and certificate files are checked for changes. A change is applied once it has been seen twice.
    pub reload_every: Duration,
}

impl fmt::Debug for Config {
    /// Without the reset key, which is a secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("Config");
        shown.field("node", &self.node).field("listen", &self.listen).field("identity", &self.identity);
        shown.finish_non_exhaustive()
    }
}

impl Config {
    /// Settings with which the key and certificate files are checked for changes every ten seconds.
    #[must_use]
    pub fn new(node: NodeId, listen: SocketAddr, identity: tls::Identity, reset_key: [u8; 32]) -> Self {
        Self { node, listen, identity, reset_key, reload_every: Duration::from_secs(10) }
    }
}

/// Why the transport could not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The certificate or key cannot be used.
    #[error(transparent)]
    Identity(#[from] tls::Error),
    /// The socket cannot be opened.
    #[error("cannot listen on {listen} (UDP): {source}; set [peer] listen to a free address of this machine")]
    Listen { listen: SocketAddr, source: io::Error },
    /// TLS lacks what QUIC needs.
    #[error("cannot set up QUIC: {0}")]
    Setup(String),
}

/// The state that the transport's tasks share.
pub(super) struct QuicState {
    pub(super) node: NodeId,
    /// A random id that distinguishes this process from others with the same name, including earlier runs of this node.
    pub(super) process_id: u64,
    pub(super) local_addr: SocketAddr,
    pub(super) endpoint: quinn::Endpoint,
    /// The settings for new outgoing connections. They are replaced when the key or certificate files change.
    pub(super) client: RwLock<quinn::ClientConfig>,
    /// Supplies this node's hello, the first message on a connection, and checks the peer's.
    pub(super) handshake: Arc<dyn Handshake>,
    /// The current connection (*link*) to each peer.
    pub(super) registry: Registry<QuicLink>,
    pub(super) dialer: Dialer,
    pub(super) refusals: Refusals,
    /// How many times changed key or certificate files were loaded.
    pub(super) identity_reloads: AtomicU64,
    /// Why changed key or certificate files are not in use.
    pub(super) reload_error: Mutex<Option<String>>,
    pub(super) inbox: InboxSender,
    /// Takes the streams that peers open.
    pub(super) streams:
        parking_lot::Mutex<outrigger_log::PerGroup<Option<tokio::sync::mpsc::Sender<outrigger_log::Stream>>>>,
    pub(super) metrics: QuicMetrics,
    /// The byte limit of each send queue. A peer has one for each *lane*, a kind of traffic that must not delay the others.
    pub(super) queue_bytes_max: usize,
}

pub(super) struct QuicMetrics {
    pub(super) live: metrics::Gauge,
    pub(super) dropped: metrics::Counter,
    pub(super) malformed: metrics::Counter,
    expiry: metrics::Gauge,
    /// 1 while the current key or certificate files are unusable, and the previous ones stay in use.
    pub(super) outdated: metrics::Gauge,
    pub(super) changes: metrics::Counter,
}

impl QuicMetrics {
    pub(super) fn new() -> Self {
        Self {
            live: metrics::gauge!(PEERS_LIVE),
            dropped: metrics::counter!(MESSAGES_DROPPED),
            malformed: metrics::counter!(MESSAGES_MALFORMED),
            expiry: metrics::gauge!(CERTIFICATE_EXPIRY),
            outdated: metrics::gauge!(IDENTITY_OUTDATED),
            changes: metrics::counter!(IDENTITY_CHANGES),
        }
    }

    /// Sets the gauge of the certificate's expiry. Unix seconds are small enough to be exact as floating-point numbers.
    pub(super) fn set_certificate_expiry(&self, at: i64) {
        self.expiry.set(at as f64);
    }
}
