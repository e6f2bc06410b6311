//! Anticipatory scheduling: after a batch on a hot key, the next one waits briefly for the clients that were just answered.
//!
//! Clients that send a command for each reply otherwise fall into two groups, each of which waits out the other's round. A wait that was in
//! vain is not repeated for a while, so other clients lose little.

use super::queue_entry::LatchName;
use super::state::{Anticipation, RunningBatch};
use crate::api::execution::command::Address;
use crate::timers::HOME_PATIENCE;
use crate::types::Key;

/// After a wait in vain, the key's batches go without one for this many times as long.
const REST_FACTOR: u32 = 16;

impl RunningBatch {
    /// The batch begins, and has this `hot` key.
    pub(super) fn anticipate(&mut self, hot: &Key) {
        let latch = LatchName::of(&self.shard, hot);
        self.anticipation = Some(Anticipation {
            hot: Address { shard: self.shard.clone(), key: hot.clone() },
            entries: self.latched.entries.iter().filter(|queued| queued.latches.contains(&latch)).count(),
            waiters: None,
            batch_began: self.service.monotonic(),
        });
    }

    /// From the first call on, entries that come for the hot key count as clients that are back. Returns how many entries are to wait in the end.
    pub(super) fn expect_clients_back(&mut self) -> usize {
        let Some(Anticipation { hot, entries, waiters, .. }) = &mut self.anticipation else { return 0 };
        *entries
            + *waiters.get_or_insert_with(|| self.executor.schedule.lock().waiters_of(&LatchName::Key(hot.clone())))
    }

    /// Waits until as many entries have come for the hot key as the batch has, or for half as long as the batch has taken. Cancel-safe.
    pub(super) async fn await_clients(&mut self) {
        let (expected, began) = (self.expect_clients_back(), self.service.monotonic());
        let Self { executor, service, anticipation: Some(Anticipation { hot, batch_began, .. }), .. } = self else {
            return;
        };
        // A lone client has nobody to share a batch with.
        if expected < 2 || !executor.hot_keys.lock().may_anticipate(hot, began) {
            return;
        }
        let latch = LatchName::Key(hot.clone());
        let all_back = std::future::poll_fn(|context| executor.schedule.lock().poll_waiters(&latch, expected, context));
        let wait_max = (began.saturating_sub(*batch_began) / 2).min(HOME_PATIENCE.heartbeat);
        if tokio::time::timeout(wait_max, all_back).await.is_err() {
            let now = service.monotonic();
            executor.hot_keys.lock().stop_anticipating(hot, now + now.saturating_sub(began) * REST_FACTOR);
        }
    }

    /// The same after the batch's end. Meanwhile it keeps only the hot key's latch.
    pub(super) async fn await_clients_after_end(&mut self) {
        let Some(Anticipation { hot, .. }) = self.anticipation.as_ref().filter(|_| self.latched.entries.is_empty())
        else {
            return;
        };
        let is_hot = |held: &LatchName| matches!(held, LatchName::Key(at) if at == hot);
        let ready = self.executor.schedule.lock().release(&mut self.latched, 0, is_hot);
        self.executor.start_all(ready);
        Box::pin(self.await_clients()).await;
    }
}
