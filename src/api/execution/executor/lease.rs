//! A batch on hot keys normally runs at the shard's home node. One that cannot be forwarded runs here, and would always lose to the home's
//! back-to-back batches. So it takes a *lease*: the home holds its own latches (per-key locks) of those keys for a while, and runs nothing
//! on them.
//!
//! Safety does not depend on the lease: the conditions of the batch's write decide, even if the lease has expired.

use std::time::Duration;

use super::forwarded_batch::{HomeAnswer, PeerRequest, first_hot_keys};
use super::state::RunningBatch;
use crate::messagepack;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::{NoAnswer, WatchedCall};
use crate::timers::HOME_PATIENCE;
use crate::types::Key;

/// How many attempts a lease allows time for. The first attempt may run on a lagging copy.
const ATTEMPTS: u32 = 3;

/// A granted lease. Dropping it ends the lease.
pub(super) struct HomeLease {
    /// The answers of the request to the home. The lease lasts while this stream is open.
    call: WatchedCall,
}

impl HomeLease {
    /// Requests a lease for a batch that needs the time `attempt` per attempt. `None` if this node is the home, or the home grants
    /// none.
    pub(super) async fn request(batch: &RunningBatch, keys: Vec<Key>, attempt: Duration) -> Option<Self> {
        let RunningBatch { service, shard, executor, .. } = batch;
        let (peers, home) = (service.peers.get()?, executor.home(shard)?);
        let period = HOME_PATIENCE.total() + peers.liveness().round_trip(&home)?.saturating_mul(2) + ATTEMPTS * attempt;
        let request = PeerRequest::Lease(shard.clone(), first_hot_keys(keys), period);
        let granted = async {
            let mut call = service.call_watched(&PeerMessage::Commands, &home, HOME_PATIENCE, &request).await?;
            loop {
                let answer = call.next().await?;
                match messagepack::decode(&answer) {
                    // The home waits for its latches.
                    Ok(HomeAnswer::Working) => {}
                    Ok(HomeAnswer::Granted) => return Ok(Self { call }),
                    _ => return Err(NoAnswer::Ended),
                }
            }
        };
        let lease = granted.await;
        if matches!(lease, Err(NoAnswer::Ended)) {
            peers.liveness().on_unfit(&home);
        }
        lease.ok()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.call.has_ended()
    }
}
