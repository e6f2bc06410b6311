//! Redis connections without a socket, for a node in a simulation.

use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite};

use super::admission::backlog::{REPLIES_BYTES_MAX, REPLIES_TOTAL_BYTES_MAX, WaitingReplies};
use super::gate::Gate;
use super::guest::Guest;
use super::listener::CONNECTIONS_MAX;
use super::presence::Presence;
use super::resp::{self, Shared};
use super::service::Service;

/// The state that one node's in-memory connections share. No access rules apply to them.
#[derive(Clone)]
pub struct RespInMemory {
    service: Arc<Service>,
    gate: Arc<Gate>,
    shared: Arc<Shared>,
    replies: Arc<WaitingReplies>,
}

impl RespInMemory {
    #[must_use]
    pub fn new(service: Arc<Service>) -> Self {
        let shared = Shared::new(Path::new("memory"), CONNECTIONS_MAX, &service);
        let replies = WaitingReplies::new(REPLIES_BYTES_MAX, service.pools.replies(REPLIES_TOTAL_BYTES_MAX));
        Self { service, gate: Gate::open(), shared, replies }
    }

    /// Serves one connection until its input ends.
    pub async fn serve(self, mut stream: impl AsyncRead + AsyncWrite + Unpin) {
        let guest = Guest::new(self.service, self.gate, None, Presence::InMemory);
        resp::serve(&mut stream, BytesMut::new(), guest, self.shared, self.replies.backlog()).await;
    }
}
