//! The transport over QUIC: one UDP socket, mutual TLS 1.3, one connection per pair of nodes.
//!
//! ```text
//!   endpoint.rs  socket and limits      handshake.rs  hello, verdict: a connection becomes a link
//!   lanes.rs     what a link carries    calls.rs    a stream per call
//!   streams.rs                          streams in both directions
//!   handshake_limiter.rs                the limit on handshakes in progress
//!   keep_alive.rs                       the keep-alives of all accepted connections
//!   key_check.rs                        whether links could be made again after a change of keys
//!   link.rs, shared.rs                  what all of these use
//! ```
//!
//! A *hello* is the first message, in which a node describes itself. A *link* is a connection whose ends have accepted each other's hello.
//! It has two *lanes* for one-way messages, one for the protocol and one for gossip. A *call* is a request with a stream of answers.
//!
//! Streams: the first bidirectional one carries the hellos; each lane is a unidirectional stream that begins with the
//! lane's number; each further bidirectional one is a call. All carry messages as `wire.rs` frames them. Only
//! the files under `quic/` know quinn's types.

mod calls;
mod close;
mod endpoint;
mod handshake;
mod handshake_limiter;
mod keep_alive;
mod key_check;
mod lanes;
mod link;
mod runtime;
mod shared;
mod streams;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use outrigger_log::{GroupId, Stream};
use parking_lot::{Mutex, RwLock};
use tokio::sync::mpsc;
use tokio::time::timeout;

use self::close::SHUTTING_DOWN;
pub use self::shared::{Config, Error};
use self::shared::{QuicMetrics, QuicState};
use super::dialer::Dialer;
use super::refusal::Refusals;
use super::registry::Registry;
use super::{CallError, Handshake, Inbox, Lane, Link, Refusal, SendError, Transport, canonical};
use crate::timers::REDIAL_MAX;
use crate::types::NodeId;

/// How long [`Transport::close`] takes at most.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's transport over QUIC. Dropping it closes it without waiting for anything.
pub struct QuicTransport {
    shared: Arc<QuicState>,
}

impl QuicTransport {
    /// Listens, and accepts peers from now on. Must be called on a tokio runtime.
    pub fn start(config: Config, handshake: Arc<dyn Handshake>) -> Result<(Arc<Self>, Inbox), Error> {
        Self::start_with_queues(config, handshake, super::LANE_BYTES_MAX)
    }

    /// [`QuicTransport::start`], with this limit on the bytes that wait in each lane to a peer.
    pub(crate) fn start_with_queues(
        config: Config,
        handshake: Arc<dyn Handshake>,
        queue_bytes_max: usize,
    ) -> Result<(Arc<Self>, Inbox), Error> {
        // `sources` holds the contents of the key or certificate files, from which the TLS configurations are built.
        let sources = config.identity.read()?;
        sources.warn_of_suspicious_keys();
        let configs = endpoint::configure(&sources, &config.node)?;
        let endpoint = endpoint::open(&config, configs.server)?;
        let local_addr = endpoint.local_addr().map_err(|source| Error::Listen { listen: config.listen, source })?;
        let (to_inbox, inbox) = Inbox::channel();
        let shared = Arc::new(QuicState {
            node: config.node,
            process_id: rand::random(),
            local_addr,
            endpoint,
            client: RwLock::new(configs.client),
            handshake,
            registry: Registry::new(),
            dialer: Dialer::new(REDIAL_MAX),
            refusals: Refusals::new(),
            identity_reloads: AtomicU64::new(0),
            reload_error: Mutex::default(),
            inbox: to_inbox,
            streams: parking_lot::Mutex::default(),
            metrics: QuicMetrics::new(),
            queue_bytes_max,
        });
        tokio::spawn(handshake::accept(Arc::clone(&shared)));
        tokio::spawn(keep_alive::send_together(Arc::downgrade(&shared)));
        shared.metrics.set_certificate_expiry(configs.expires);
        shared.metrics.outdated.set(0.0);
        tokio::spawn(key_check::check_links(Arc::downgrade(&shared), config.reload_every));
        tokio::spawn(endpoint::reload(Arc::downgrade(&shared), config.identity, sources, config.reload_every));
        Ok((Arc::new(Self { shared }), inbox))
    }

    /// How often changed key or certificate files were taken into use since the start.
    #[must_use]
    pub fn identity_changes(&self) -> u64 {
        self.shared.identity_reloads.load(Ordering::Relaxed)
    }

    /// Why the current key or certificate files cannot be used, in which case the previous ones still are. `None` if all is well.
    #[must_use]
    pub fn reload_error(&self) -> Option<String> {
        self.shared.reload_error.lock().clone()
    }
}

#[async_trait]
impl Transport for QuicTransport {
    fn local_addr(&self) -> SocketAddr {
        self.shared.local_addr
    }

    fn dial(&self, addr: SocketAddr) {
        let addr = canonical(addr);
        if addr != self.shared.local_addr {
            self.shared.dialer.dial(Arc::clone(&self.shared), addr);
        }
    }

    fn forget(&self, addr: SocketAddr) {
        let addr = canonical(addr);
        self.shared.dialer.forget(addr);
        self.shared.registry.forget(addr);
    }

    fn redial(&self) {
        self.shared.dialer.redial();
    }

    fn awaits_connection(&self) -> bool {
        self.shared.dialer.awaits_connection(&self.shared.registry)
    }

    fn greet_again(&self, node: &NodeId) {
        if let Some(link) = self.shared.registry.get(node) {
            link.close(close::REPLACED, "its hello is to be judged anew");
        }
    }

    fn send(&self, to: &NodeId, message: Bytes) -> Result<(), SendError> {
        self.send_sharing(to, message, 1)
    }

    fn send_sharing(&self, to: &NodeId, message: Bytes, peers: usize) -> Result<(), SendError> {
        self.shared
            .registry
            .get(to)
            .ok_or(SendError::NotConnected)?
            .queue(Lane::Protocol)
            .push_with_shared_limit(message, peers)
    }

    fn gossip(&self, to: SocketAddr, message: Bytes) -> Result<(), SendError> {
        self.shared.registry.at(canonical(to)).ok_or(SendError::NotConnected)?.queue(Lane::Gossip).push(message)
    }

    async fn call(&self, to: &NodeId, request: Bytes) -> Result<mpsc::Receiver<Result<Bytes, CallError>>, CallError> {
        let link = self.shared.registry.get(to).ok_or_else(|| CallError::NotConnected(to.clone()))?;
        calls::ask(&link, request).await
    }

    async fn open_stream(&self, to: &NodeId, group: GroupId) -> Result<Stream, CallError> {
        let link = self.shared.registry.get(to).ok_or_else(|| CallError::NotConnected(to.clone()))?;
        streams::open(&link, group).await.map_err(|error| CallError::Broken(to.clone(), error.to_string()))
    }

    fn accept_streams(&self, group: GroupId, accepted: mpsc::Sender<Stream>) {
        self.shared.streams.lock()[group] = Some(accepted);
    }

    fn links(&self) -> Vec<Link> {
        self.shared.registry.all().iter().map(|link| link.describe()).collect()
    }

    fn refusals(&self) -> Vec<Refusal> {
        self.shared.refusals.all()
    }

    fn key_mismatches(&self) -> Vec<NodeId> {
        let links = self.shared.registry.all().into_iter();
        links.filter(|link| link.has_key_mismatch.load(Ordering::Relaxed)).map(|link| link.node.clone()).collect()
    }

    async fn close(&self) {
        // Stop dialing and accepting. Half of the timeout is for sending what is queued, and half for closing the connections.
        self.shared.dialer.close();
        self.shared.endpoint.set_server_config(None);
        let links = self.shared.registry.all();
        let flush = async {
            for link in &links {
                link.close_queues();
            }
            for link in &links {
                link.flushed().await;
            }
        };
        let _ = timeout(CLOSE_TIMEOUT / 2, flush).await;
        self.shared.endpoint.close(SHUTTING_DOWN.into(), super::LEAVING.as_bytes());
        let _ = timeout(CLOSE_TIMEOUT / 2, self.shared.endpoint.wait_idle()).await;
    }
}

impl Drop for QuicTransport {
    fn drop(&mut self) {
        self.shared.dialer.close();
        self.shared.endpoint.close(SHUTTING_DOWN.into(), super::LEAVING.as_bytes());
    }
}
