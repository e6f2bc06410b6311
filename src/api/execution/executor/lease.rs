//! A batch on hot keys normally runs at the shard's home node. One that cannot be forwarded runs here, and would always lose to the home's
//! back-to-back batches. So it takes a *lease*: the home holds its own latches (per-key locks) of those keys for a while, and runs nothing
//! on them.
//!
//! Safety does not depend on the lease: the conditions of the batch's write decide, even if the lease has expired.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::forwarded_batch::{HomeAnswer, PeerRequest};
use super::liveness::{HEARTBEAT, MISSED_HEARTBEATS_MAX, unless_silent};
use super::state::RunningBatch;
use crate::api::execution::peers::CallKind;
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
        let RunningBatch { service, shard, executor, .. } = batch;
        let (peers, home) = (service.peers.get()?, executor.home(shard)?);
        keys.truncate(KEYS_MAX);
        let period = HEARTBEAT * MISSED_HEARTBEATS_MAX + 2 * home.round_trip + ATTEMPTS * attempt;
        let request = PeerRequest::Lease(shard.clone(), keys, period);
        // The outer `None` is silence. While the home waits for its latches, it sends `Working`.
        let answered = async {
            let Ok(mut call) =
                unless_silent(home.round_trip, peers.call(CallKind::COMMANDS, &home.node, &request)).await?
            else {
                return Some(None);
            };
            loop {
                let answer = unless_silent(home.round_trip, call.recv()).await?;
                match answer.and_then(|answer| messagepack::decode(&answer.ok()?).ok()) {
                    Some(HomeAnswer::Working) => {}
                    Some(HomeAnswer::Granted) => return Some(Some(Self { call })),
                    _ => return Some(None),
                }
            }
        };
        match answered.await {
            Some(Some(lease)) => return Some(lease),
            Some(None) => executor.on_home_unfit(&home.node),
            None => executor.on_home_silent(&home.node),
        }
        None
    }

    pub(super) fn has_ended(&self) -> bool {
        self.call.is_closed()
    }
}
