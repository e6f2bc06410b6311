//! The state of a node that forwards commands on hot keys: the batches that wait to be sent, and its *receipts* (the rows in which
//! their outcomes are recorded).

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::command::{CommandResult, QueuedCommand};
use crate::api::error::ApiError;
use crate::replication::forwarding::ReceiptHandle;
use crate::store::{Frame, Subscriber};
use crate::types::{Key, KeyMap, NodeId, Org, ShardId};

/// The most forwarded batches in flight for one shard. More than one, so that a slow script does not delay other keys.
const FORWARDS_MAX: usize = 3;
/// The most scripts that are remembered as sent.
const SENT_SCRIPTS_MAX: usize = 4_096;

/// The forwarding state of all shards. Times are by the monotonic clock.
#[derive(Default)]
pub(super) struct Outbound {
    by_shard: Mutex<HashMap<ShardId, ShardOutbound>>,
    pub(super) receipt_watches: Arc<ReceiptWatches>,
    /// A hash of each script that was sent, with its home and org. A mistake costs a round trip.
    sent_scripts: Mutex<HashSet<u64>>,
}

#[derive(Default)]
struct ShardOutbound {
    waiting: VecDeque<OutboundBatch>,
    /// The number of forwarder tasks, which send batches to the home and wait for the results. Each has its own receipt.
    forwarders: usize,
    /// Receipts that no forwarder is using. Reusing them keeps their rows few.
    idle: Vec<ReceiptHandle>,
}

/// Commands to forward. The origin holds their latches until the result is known.
pub(super) struct OutboundBatch {
    pub(super) commands: Vec<Arc<QueuedCommand>>,
    pub(super) bytes: usize,
    /// The hot keys because of which the commands are forwarded.
    pub(super) hot_keys: Vec<Key>,
    /// Notified if the result is overdue (`overdue.rs`).
    pub(super) overdue: Arc<Notify>,
    pub(super) result_tx: oneshot::Sender<Result<ForwardResult, ApiError>>,
}

/// The result of an [`OutboundBatch`].
pub(super) struct ForwardResult {
    /// The results of a prefix of its commands. The other commands have not run.
    pub(super) results: Vec<CommandResult>,
    /// The first command without a result has to run on this node.
    pub(super) next_runs_locally: bool,
}

impl ForwardResult {
    /// The first commands have these results. Any others may be forwarded again.
    pub(super) fn of(results: Vec<CommandResult>) -> Self {
        Self { results, next_runs_locally: false }
    }

    /// No command has run, and they may be forwarded again.
    pub(super) fn try_again() -> Self {
        Self::of(Vec::new())
    }

    /// No command has run, and the first has to run on this node.
    pub(super) fn run_locally() -> Self {
        Self { results: Vec::new(), next_runs_locally: true }
    }
}

impl Outbound {
    /// Queues a batch. Returns true if the caller has to start a forwarder task. A batch that `may_wait` leaves with the next
    /// request of a running one.
    pub(super) fn push(&self, shard: &ShardId, batch: OutboundBatch, may_wait: bool) -> bool {
        let mut by_shard = self.by_shard.lock();
        let outbound = by_shard.entry(shard.clone()).or_default();
        outbound.waiting.push_back(batch);
        // If batches were waiting already, the task that takes them takes this one too, or comes back for it.
        let is_needed = outbound.waiting.len() == 1 && outbound.forwarders < if may_wait { 1 } else { FORWARDS_MAX };
        outbound.forwarders += usize::from(is_needed);
        is_needed
    }

    /// For a batch that has waited long enough. Returns true if the caller has to start a further forwarder task.
    pub(super) fn add_forwarder(&self, shard: &ShardId) -> bool {
        let mut by_shard = self.by_shard.lock();
        let Some(outbound) = by_shard.get_mut(shard) else { return false };
        let is_needed = !outbound.waiting.is_empty() && outbound.forwarders < FORWARDS_MAX;
        outbound.forwarders += usize::from(is_needed);
        is_needed
    }

    /// Takes the batches to forward together next. If none are returned, the calling task has to end.
    pub(super) fn take_batches(&self, shard: &ShardId, bytes_max: usize) -> Vec<OutboundBatch> {
        let mut by_shard = self.by_shard.lock();
        let Some(outbound) = by_shard.get_mut(shard) else { return Vec::new() };
        let (mut batches, mut bytes) = (Vec::new(), 0);
        while let Some(batch) = outbound.waiting.pop_front_if(|next| bytes == 0 || bytes + next.bytes <= bytes_max) {
            bytes += batch.bytes;
            batches.push(batch);
        }
        outbound.forwarders -= usize::from(batches.is_empty());
        batches
    }

    /// Whether the home is about to get this script for the first time, as far as this node remembers.
    pub(super) fn is_new_script(&self, home: &NodeId, org: &Org, text: &[u8]) -> bool {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((home, org, crc32c::crc32c(text)));
        let mut sent = self.sent_scripts.lock();
        if sent.len() >= SENT_SCRIPTS_MAX {
            sent.clear();
        }
        sent.insert(hash)
    }

    /// An idle receipt, or else a new one.
    pub(super) fn take_receipt(&self, shard: &ShardId, now: Duration) -> ReceiptHandle {
        let mut by_shard = self.by_shard.lock();
        let idle = by_shard.get_mut(shard).and_then(|outbound| {
            outbound.idle.retain(|receipt| receipt.is_usable(now));
            outbound.idle.pop()
        });
        idle.unwrap_or_else(|| {
            // This is rare: a good moment to drop the state of shards that no longer forward.
            by_shard.retain(|_, other| other.forwarders > 0 || other.idle.iter().any(|receipt| receipt.is_usable(now)));
            ReceiptHandle::new(rand::random(), now)
        })
    }

    pub(super) fn return_receipt(&self, shard: &ShardId, receipt: ReceiptHandle) {
        self.by_shard.lock().entry(shard.clone()).or_default().idle.push(receipt);
    }

    /// Called if a forwarder task has ended early. Drops the queued batches, so that none waits for that task.
    pub(super) fn on_forwarder_lost(&self, shard: &ShardId) {
        let waiting = self.by_shard.lock().get_mut(shard).map(|outbound| {
            outbound.forwarders -= 1;
            std::mem::take(&mut outbound.waiting)
        });
        drop(waiting);
    }
}

/// Notifies a forwarder when this node's copy gets a new version of the receipt that it waits for.
#[derive(Default)]
pub(super) struct ReceiptWatches(Mutex<KeyMap<Key, Arc<Notify>>>);

pub(super) struct ReceiptWatch<'a> {
    notifiers: &'a ReceiptWatches,
    key: Key,
    pub(super) notifier: Arc<Notify>,
}

impl ReceiptWatches {
    pub(super) fn listen(&self, key: &Key) -> ReceiptWatch<'_> {
        let notifier = Arc::<Notify>::default();
        self.0.lock().insert(key.clone(), Arc::clone(&notifier));
        ReceiptWatch { notifiers: self, key: key.clone(), notifier }
    }
}

impl Subscriber for ReceiptWatches {
    fn on_commit(&self, frame: &Frame) {
        if frame.key.is_internal()
            && let Some(notifier) = self.0.lock().get(&frame.key)
        {
            notifier.notify_one();
        }
    }
}

impl Drop for ReceiptWatch<'_> {
    fn drop(&mut self) {
        self.notifiers.0.lock().remove(&self.key);
    }
}
