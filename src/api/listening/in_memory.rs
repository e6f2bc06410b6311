//! Redis connections without a socket, for a node in a simulation.

use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite};

use super::listener::CONNECTIONS_MAX;
use super::presence::ClientProbe;
use crate::api::access::authorizer::Authorizer;
use crate::api::access::caller::Caller;
use crate::api::admission::backlog::{REPLIES_BYTES_MAX, REPLIES_TOTAL_BYTES_MAX, WaitingReplies};
use crate::api::execution::service::Service;
use crate::api::resp::{self, Shared};

/// The state that one node's in-memory connections share. No access rules apply to them.
#[derive(Clone)]
pub struct RespInMemory {
    service: Arc<Service>,
    authorizer: Arc<Authorizer>,
    shared: Arc<Shared>,
    replies: Arc<WaitingReplies>,
}

impl RespInMemory {
    #[must_use]
    pub fn new(service: Arc<Service>) -> Self {
        let shared = Shared::new(Path::new("memory"), CONNECTIONS_MAX, &service);
        let replies =
            WaitingReplies::new(REPLIES_BYTES_MAX, service.pools.socket_output_buffers(REPLIES_TOTAL_BYTES_MAX));
        Self { service, authorizer: Authorizer::open(), shared, replies }
    }

    /// Serves one connection until its input ends.
    pub async fn serve(self, mut stream: impl AsyncRead + AsyncWrite + Unpin) {
        let caller = Caller::new(self.service, self.authorizer, None, ClientProbe::InMemory);
        resp::serve(&mut stream, BytesMut::new(), caller, self.shared, self.replies.backlog(), None).await;
    }
}
