//! The executor's state, shared by all connections, and a batch while it runs.
//!
//! The *schedule* queues commands by the *latches* (locks) of their keys. Commands that wait for the same latches run together, as a
//! *batch*. A key is *hot* while several nodes write it; batches on such keys are forwarded to one node, and wait in `outbound` for that.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::hot_keys::HotKeys;
use super::outbound::Outbound;
use super::queue_entry::{LatchName, QueueEntry};
use super::schedule::{LatchTable, LatchedBatch};
use super::waiters::BlockedClients;
use crate::api::execution::command::Address;
use crate::api::execution::service::Service;
use crate::api::resp::Shared;
use crate::api::resp::shard_counts::ShardCounts;
use crate::types::{Key, ShardId};

#[derive(Default)]
pub(in crate::api::resp) struct Executor {
    pub(super) schedule: Mutex<LatchTable<LatchName, QueueEntry>>,
    pub(super) hot_keys: Mutex<HotKeys>,
    pub(super) outbound: Outbound,
    /// Counts, per shard, the commands that are first in their batch and are computing on another thread.
    pub(super) long_commands: Arc<ShardCounts>,
    /// Each batch that waits for a majority beyond the usual time holds a clone, so the reference count says how many there are.
    pub(super) batches_awaiting_majority: Arc<()>,
    /// When a batch last waited for a majority, by the monotonic clock.
    pub(super) last_outage: Mutex<Duration>,
    pub(in crate::api::resp) blocked_clients: BlockedClients,
}

impl fmt::Debug for Executor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Executor").finish_non_exhaustive()
    }
}

impl Executor {
    pub(in crate::api::resp) fn has_hot_keys(&self, service: &Service) -> bool {
        let hot = self.hot_keys.lock();
        !hot.is_empty() && hot.has_any(service.monotonic())
    }

    /// Whether a plain write of this key has to queue in the schedule, because it would invalidate batches that have read the key. It
    /// does not queue while the shard has a long-running command, which may never end.
    pub(in crate::api::resp) fn must_queue_write(&self, address: &Address, service: &Service) -> bool {
        let is_latched = self.schedule.lock().is_in_use(&LatchName::Key(address.clone()));
        (is_latched || !self.hot_among(service, &address.shard, [&address.key]).is_empty())
            && !self.long_commands.has_any_in(&address.shard)
    }

    pub(super) fn has_overdue_batches(&self) -> bool {
        Arc::strong_count(&self.batches_awaiting_majority) > 1
    }

    /// Marks keys as hot, because other nodes are known to write them too.
    pub(super) fn mark_hot<'a>(&self, service: &Service, shard: &ShardId, keys: impl IntoIterator<Item = &'a Key>) {
        let (now, mut hot) = (service.monotonic(), self.hot_keys.lock());
        keys.into_iter().for_each(|key| hot.mark_hot(Address { shard: shard.clone(), key: key.clone() }, now));
    }

    /// Those of the keys that are hot, sorted and without duplicates.
    pub(super) fn hot_among<'a>(
        &self,
        service: &Service,
        shard: &ShardId,
        keys: impl IntoIterator<Item = &'a Key>,
    ) -> Vec<Key> {
        if !self.has_hot_keys(service) {
            return Vec::new();
        }
        let (now, hot) = (service.monotonic(), self.hot_keys.lock());
        let is_hot = |key: &&Key| hot.is_hot(&Address { shard: shard.clone(), key: (*key).clone() }, now);
        let mut found: Vec<_> = keys.into_iter().filter(is_hot).collect();
        found.sort_unstable();
        found.dedup();
        found.into_iter().cloned().collect()
    }
}

/// A batch that is running. Entries are removed from it as they end.
pub(super) struct RunningBatch {
    pub(super) service: Arc<Service>,
    pub(super) shared: Arc<Shared>,
    pub(super) shard: ShardId,
    pub(super) latched: LatchedBatch<LatchName, QueueEntry>,
}

impl RunningBatch {
    /// Takes the service and the shard from the batch's first command. `None` if there is none.
    pub(super) fn of(latched: LatchedBatch<LatchName, QueueEntry>) -> Option<Self> {
        let first = latched.entries.front()?.entry.commands().first()?;
        let (service, shared) = (Arc::clone(first.context.caller.service()), Arc::clone(&first.context.shared));
        Some(Self { service, shared, shard: first.shard.clone(), latched })
    }

    pub(super) fn executor(&self) -> &Executor {
        &self.shared.executor
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &QueueEntry> {
        self.latched.entries.iter().map(|queued| &queued.entry)
    }

    pub(super) fn entry(&self, index: usize) -> Option<&QueueEntry> {
        self.latched.entries.get(index).map(|queued| &queued.entry)
    }

    pub(super) fn entry_mut(&mut self, index: usize) -> Option<&mut QueueEntry> {
        self.latched.entries.get_mut(index).map(|queued| &mut queued.entry)
    }

    pub(super) fn take_first(&mut self) -> Option<QueueEntry> {
        self.latched.entries.pop_front().map(|queued| queued.entry)
    }

    /// Adds the entries that have arrived in the meantime and wait only for this batch. Returns true if there were any.
    pub(super) fn absorb_waiting(&mut self) -> bool {
        let before = self.latched.entries.len();
        self.shared.executor.schedule.lock().absorb_waiting(&mut self.latched);
        self.latched.entries.len() > before
    }
}
