//! Anticipatory scheduling: after a batch on a hot key, the next one waits briefly for the clients that were just answered.
//!
//! Clients that send a command for each reply otherwise fall into two groups, each of which waits out the other's round. A wait that was in
//! vain is not repeated for a while, so other clients lose little.

use std::time::Duration;

use super::queue_entry::LatchName;
use super::state::RunningBatch;
use crate::api::execution::command::Address;
use crate::timers::HOME_PATIENCE;
use crate::types::Key;

/// After a wait in vain, the key's batches go without one for this many times as long.
const REST_FACTOR: u32 = 16;

/// What a batch that begins expects to come back: clients of this node, and at the home also the other nodes.
pub(super) struct Anticipation {
    hot: Address,
    entries: usize,
    batch_began: Duration,
}

impl Anticipation {
    pub(super) fn of(batch: &RunningBatch, hot: &Key) -> Self {
        let latch = LatchName::of(&batch.shard, hot);
        let of_key = batch.latched.entries.iter().filter(|queued| queued.latches.contains(&latch));
        Self {
            hot: Address { shard: batch.shard.clone(), key: hot.clone() },
            // Those that are answered early are back by the time that the batch ends.
            entries: of_key.filter(|queued| !queued.entry.is_answered_once_chosen()).count(),
            batch_began: batch.service.monotonic(),
        }
    }

    /// Keeps the hot key's latch until as many entries have come for it as the batch has answered, or for half as long as that took.
    pub(super) async fn wait(self, RunningBatch { executor, service, latched, .. }: &mut RunningBatch) {
        let began = service.monotonic();
        if !latched.entries.is_empty() || !executor.hot_keys.lock().may_anticipate(&self.hot, began) {
            return;
        }
        let latch = LatchName::Key(self.hot.clone());
        let (ready, expected) = {
            let mut schedule = executor.schedule.lock();
            (schedule.release(latched, 0, |held| *held == latch), schedule.waiters_of(&latch) + self.entries)
        };
        executor.start_all(ready);
        let all_back = std::future::poll_fn(|context| executor.schedule.lock().poll_waiters(&latch, expected, context));
        let wait_max = (began.saturating_sub(self.batch_began) / 2).min(HOME_PATIENCE.heartbeat);
        if tokio::time::timeout(wait_max, all_back).await.is_err() {
            let now = service.monotonic();
            executor.hot_keys.lock().stop_anticipating(&self.hot, now + now.saturating_sub(began) * REST_FACTOR);
        }
    }
}
