//! A batch on hot keys normally runs at the shard's home node. One that cannot be forwarded runs here, and would always lose to the home's
//! back-to-back batches. So it takes a *lease*: the home holds its own latches (per-key locks) of those keys for a while, and runs nothing
//! on them.
//!
//! Safety does not depend on the lease: the conditions of the batch's write decide, even if the lease has expired.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::forwarded_batch::{HomeAnswer, PeerRequest};
use super::forwarder::SILENCE_MAX;
use super::state::RunningBatch;
use crate::messagepack;
use crate::transport::CallError;
use crate::types::Key;

/// The most keys that one lease covers.
const KEYS_MAX: usize = 128;
/// How many attempts a lease allows time for. The first attempt may run on a lagging copy.
const ATTEMPTS: u32 = 3;

/// A granted lease. Dropping it ends the lease.
pub(super) struct HomeLease {
    /// The answers of the request to the home. The lease lasts while this stream is open.
    call: mpsc::Receiver<Result<Bytes, CallError>>,
}

impl HomeLease {
    /// Requests a lease for a batch that needs the time `attempt` per attempt. `None` if this node is the home, or the home grants
    /// none.
    pub(super) async fn request(batch: &RunningBatch, mut keys: Vec<Key>, attempt: Duration) -> Option<Self> {
        let RunningBatch { service, shard, .. } = batch;
        let (peers, outbound) = (service.peers.get()?, &batch.executor().outbound);
        // A node is *avoided* for a while after it has failed a request, as below. It is then not chosen as the home.
        let home = peers.home(shard, |node| !outbound.is_avoided(node, service.monotonic()))?;
        // How long to wait for each answer. While the home waits for its latches, it sends `Working` to show that it is alive.
        let silence_max = SILENCE_MAX + 2 * home.round_trip;
        keys.truncate(KEYS_MAX);
        let request = PeerRequest::Lease(shard.clone(), keys, silence_max + ATTEMPTS * attempt);
        let granted = async {
            let mut call = tokio::time::timeout(silence_max, peers.call(&home.node, &request)).await.ok()?.ok()?;
            loop {
                let answer = tokio::time::timeout(silence_max, call.recv()).await.ok()??.ok()?;
                match messagepack::decode(&answer).ok()? {
                    HomeAnswer::Working => {}
                    HomeAnswer::Granted => return Some(Self { call }),
                    _ => return None,
                }
            }
        };
        let granted = granted.await;
        if granted.is_none() {
            outbound.avoid(&home.node, service.monotonic());
        }
        granted
    }

    pub(super) fn has_ended(&self) -> bool {
        self.call.is_closed()
    }
}
