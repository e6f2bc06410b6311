//! The transport of a node without peers: it opens no port, and nothing ever arrives.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::mpsc;

use super::{CallError, Inbox, InboxSender, Link, Refusal, SendError, Transport};
use crate::telemetry;
use crate::types::NodeId;

struct NoPeers {
    /// Keeps the inbox open, because its readers take a closed inbox to mean that the node is stopping.
    _inbox: InboxSender,
}

pub(crate) fn start() -> (Arc<dyn Transport>, Inbox) {
    // Register the metric, so that a node without peers shows it as zero.
    metrics::counter!(telemetry::PEERS_REFUSED).increment(0);
    let (sender, inbox) = Inbox::channel();
    (Arc::new(NoPeers { _inbox: sender }), inbox)
}

#[async_trait]
impl Transport for NoPeers {
    fn local_addr(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, 0).into()
    }

    fn dial(&self, _: SocketAddr) {}

    fn forget(&self, _: SocketAddr) {}

    fn send(&self, _: &NodeId, _: Bytes) -> Result<(), SendError> {
        Err(SendError::NotConnected)
    }

    fn gossip(&self, _: SocketAddr, _: Bytes) -> Result<(), SendError> {
        Err(SendError::NotConnected)
    }

    async fn call(&self, to: &NodeId, _: Bytes) -> Result<mpsc::Receiver<Result<Bytes, CallError>>, CallError> {
        Err(CallError::NotConnected(to.clone()))
    }

    fn links(&self) -> Vec<Link> {
        Vec::new()
    }

    fn refusals(&self) -> Vec<Refusal> {
        Vec::new()
    }

    async fn close(&self) {}
}
