//! A lease on the home's latches, for a batch on hot keys that cannot be shipped. It would never get between the home's batches otherwise.
//!
//! A hint: the batch's conditions decide, also if its lease is over.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, mpsc, oneshot};

use super::command::{CommandWork, EntrySource, LatchName, QueueEntry, QueuedCommand};
use super::home::{tell, with_heartbeat};
use super::runner::enqueue;
use super::shipment::{HomeAnswer, PeerRequest};
use super::shipper::SILENCE_MAX;
use super::state::RunningBatch;
use crate::api::resp::context::Context;
use crate::messagepack;
use crate::transport::CallError;
use crate::types::{Key, ShardId};

const KEYS_MAX: usize = 128;
/// The first attempt under a lease may be made with a copy that lags.
const ATTEMPTS: u32 = 3;

/// Dropping it ends it.
pub(super) struct HomeLease {
    call: mpsc::Receiver<Result<Bytes, CallError>>,
}

impl HomeLease {
    /// For a batch whose attempts take so long each. None if this node is the home, or the home grants none.
    pub(super) async fn take(batch: &RunningBatch, mut keys: Vec<Key>, attempt: Duration) -> Option<Self> {
        let RunningBatch { service, shard, .. } = batch;
        let (peers, outbound) = (service.peers.get()?, &batch.executor().outbound);
        let home = peers.home(shard, |node| !outbound.is_passed_over(node, service.monotonic()))?;
        let patience = SILENCE_MAX + 2 * home.round_trip;
        keys.truncate(KEYS_MAX);
        let request = PeerRequest::Lease(shard.clone(), keys, patience + ATTEMPTS * attempt);
        let granted = async {
            let mut call = tokio::time::timeout(patience, peers.call(&home.node, &request)).await.ok()?.ok()?;
            loop {
                let answer = tokio::time::timeout(patience, call.recv()).await.ok()??.ok()?;
                match messagepack::decode(&answer).ok()? {
                    HomeAnswer::Working => {}
                    HomeAnswer::Granted => return Some(Self { call }),
                    _ => return None,
                }
            }
        };
        let granted = granted.await;
        if granted.is_none() {
            outbound.pass_over(&home.node, service.monotonic());
        }
        granted
    }

    pub(super) fn is_over(&self) -> bool {
        self.call.is_closed()
    }
}

/// The home's part.
pub(super) async fn grant(
    context: Context,
    shard: ShardId,
    mut keys: Vec<Key>,
    period: Duration,
    answers: &mpsc::Sender<Bytes>,
) -> Option<()> {
    keys.sort_unstable();
    keys.dedup();
    let (service, shared) = (Arc::clone(context.guest.service()), Arc::clone(&context.shared));
    let latches = keys.iter().map(|key| LatchName::of(&shard, key)).collect();
    let (granted, (answer, mut refused)) = (Arc::<Notify>::default(), oneshot::channel());
    let command = QueuedCommand::new(context, shard, keys, CommandWork::Lease { granted: Arc::clone(&granted) });
    let mut entry = QueueEntry::new(EntrySource::Client(command, answer), service.monotonic());
    (entry.is_alone, entry.stays) = (true, true);
    enqueue(&shared.executor, latches, entry);
    tokio::select! {
        biased;
        _ = &mut refused => return None,
        waited = with_heartbeat(answers, granted.notified()) => waited?,
    }
    tell(answers, HomeAnswer::Granted).await?;
    tokio::time::timeout(service.timeout(Some(period)), answers.closed()).await.ok()
}

/// If the batch's first entry is a lease, waits for its end, and is true.
pub(super) async fn serve(batch: &mut RunningBatch) -> bool {
    let Some(EntrySource::Client(command, answer)) = batch.entry_mut(0).map(|entry| &mut entry.source) else {
        return false;
    };
    let CommandWork::Lease { granted } = &command.work else { return false };
    granted.notify_one();
    answer.closed().await;
    batch.take_first().is_some()
}
