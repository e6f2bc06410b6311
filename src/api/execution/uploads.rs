//! The long requests that this node is sending to other nodes, or receiving from them (`long_requests.rs`).

use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};

use crate::transport::CALLS_PER_PEER_MAX;
use crate::types::NodeId;

/// How many long requests a node sends at once. Each needs a second call for its parts, so they must not take all of a peer's.
const UPLOADS_MAX: usize = CALLS_PER_PEER_MAX / 8;

pub(super) struct RequestUploads {
    pub(super) sending: Semaphore,
    /// Where the parts go of each request that is arriving, by its sender and id.
    pub(super) arriving: Mutex<HashMap<(NodeId, u64), mpsc::Sender<Bytes>>>,
}

impl Default for RequestUploads {
    fn default() -> Self {
        Self { sending: Semaphore::new(UPLOADS_MAX), arriving: Mutex::default() }
    }
}
