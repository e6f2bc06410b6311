//! Makes a call to a peer in the version of the protocol that it speaks, and keeps the handlers of the calls that `api/` serves.

use std::sync::{Arc, OnceLock, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::mpsc;

use super::handshake::NodeHandshake;
use crate::replication::peer_protocol::PeerMessage;
use crate::transport::{Call, CallError, Link, Transport};
use crate::types::{NodeId, ShardId};

/// The parts of a call's answer. Dropping this ends the call.
pub(crate) type AnswerParts = mpsc::Receiver<Result<Bytes, CallError>>;

/// Makes calls. It does not keep the transport alive, so that the handle of a stopped replicator holds no port.
#[derive(Clone)]
pub(super) struct PeerCaller {
    transport: Weak<dyn Transport>,
    pub(super) handshake: Arc<NodeHandshake>,
}

impl PeerCaller {
    pub(super) fn new(transport: &Arc<dyn Transport>, handshake: Arc<NodeHandshake>) -> Self {
        Self { transport: Arc::downgrade(transport), handshake }
    }

    /// Sends `message`, and behind it the `payload` that only the calls of `api/` have.
    pub(super) async fn call(
        &self,
        to: &NodeId,
        message: &PeerMessage,
        payload: &[u8],
    ) -> Result<AnswerParts, CallError> {
        let transport = self.transport.upgrade().ok_or_else(|| CallError::NotConnected(to.clone()))?;
        let mut request = message.encode_call().map_err(|why| CallError::Broken(to.clone(), why.to_string()))?;
        request.extend_from_slice(payload);
        transport.call(to, request.into()).await
    }

    /// Whether the peer answers before its connection ends.
    pub(super) async fn ping(&self, to: &NodeId) -> bool {
        let Ok(mut parts) = self.call(to, &PeerMessage::Ping, &[]).await else { return false };
        matches!(parts.recv().await, Some(Ok(_)))
    }

    pub(super) fn links(&self) -> Vec<Link> {
        self.transport.upgrade().map(|transport| transport.links()).unwrap_or_default()
    }
}

/// What the driver turns to in `api/`: mostly a handler for each kind of call that is served there.
#[derive(Default)]
pub(crate) struct ApiHandlers {
    pub(crate) commands: ApiHandler,
    pub(crate) remote_shard: ApiHandler,
    pub(crate) long_request: ApiHandler,
    pub(crate) query: ApiHandler,
    pub(crate) access_times: ApiHandler,
    pub(crate) publications: ApiHandler,
    pub(crate) watch_keeper: OnceLock<Weak<dyn WatchKeeper>>,
}

/// Keeps a shard's watches going while this node gives up its copy.
#[async_trait]
pub(crate) trait WatchKeeper: Send + Sync {
    /// Has a replica report the shard's changes, and calls `make_remote` at a moment at which none is missed. False if it has not.
    async fn move_watches(self: Arc<Self>, shard: &ShardId, make_remote: &(dyn Fn() + Sync)) -> bool;
}

type HandleCall = Box<dyn Fn(Call) + Send + Sync>;

/// A call that comes before its handler is set ends without an answer.
#[derive(Default)]
pub(crate) struct ApiHandler(RwLock<Option<HandleCall>>);

impl ApiHandler {
    /// `handle` gets each call with its payload as the request. It must not wait.
    pub(crate) fn set(&self, handle: impl Fn(Call) + Send + Sync + 'static) {
        *self.0.write() = Some(Box::new(handle));
    }

    pub(crate) fn handle(&self, call: Call) {
        if let Some(handle) = &*self.0.read() {
            handle(call);
        }
    }
}
