//! Slows the writers of a shard to the pace of a task that frees space in it, such as eviction or expiry. That task holds a
//! [`Throttle`] and grants *credit* in bytes. Writers spend the credit, and wait while there is none.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::types::{KeyMap, ShardId};

/// The approximate size of a row besides its key and value: its version and its index entries.
pub(crate) const ROW_OVERHEAD_BYTES: u64 = 64;

/// The active throttles of all shards. A shard may have several, one for each task.
#[derive(Debug, Default)]
pub(crate) struct Throttles {
    by_shard: Mutex<KeyMap<ShardId, Vec<Arc<Credit>>>>,
    /// The total number of throttles, so that writes skip the lock while there are none.
    count: AtomicUsize,
}

#[derive(Debug, Default)]
struct Credit {
    /// Negative after a write that cost more than was left: a debt that later grants pay first.
    bytes: AtomicI64,
    granted: Notify,
    spent: Notify,
}

/// A throttle on one shard. Dropping it releases the writers.
#[derive(Debug)]
pub(crate) struct Throttle {
    all: Arc<Throttles>,
    shard: ShardId,
    credit: Arc<Credit>,
}

/// Converts to a credit, capped so that a few additions cannot overflow.
fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX).min(i64::MAX / 4)
}

impl Throttles {
    /// Starts a throttle, with no credit at first.
    pub(crate) fn begin(self: &Arc<Self>, shard: &ShardId) -> Throttle {
        let credit = Arc::<Credit>::default();
        self.by_shard.lock().entry(shard.clone()).or_default().push(Arc::clone(&credit));
        self.count.fetch_add(1, Ordering::Relaxed);
        Throttle { all: Arc::clone(self), shard: shard.clone(), credit }
    }

    /// The credit of one of the shard's throttles that has none left, if there is such a throttle.
    fn exhausted(&self, shard: &ShardId) -> Option<Arc<Credit>> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        self.by_shard.lock().get(shard)?.iter().find(|credit| credit.is_exhausted()).cloned()
    }

    pub(crate) fn is_exhausted(&self, shard: &ShardId) -> bool {
        self.exhausted(shard).is_some()
    }

    /// Waits until every throttle of the shard has credit.
    pub(crate) async fn wait_for_credit(&self, shard: &ShardId) {
        while let Some(credit) = self.exhausted(shard) {
            let granted = credit.granted.notified();
            if credit.is_exhausted() {
                granted.await;
            }
        }
    }

    /// Charges an admitted write with this many bytes of keys and values.
    pub(crate) fn spend(&self, shard: &ShardId, bytes: u64) {
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let cost = signed(bytes.saturating_add(ROW_OVERHEAD_BYTES));
        for credit in self.by_shard.lock().get(shard).into_iter().flatten() {
            // The credit before this write was positive and at most its cost, so this write used it up.
            if (1..=cost).contains(&credit.bytes.fetch_sub(cost, Ordering::SeqCst)) {
                credit.spent.notify_one();
            }
        }
    }
}

impl Credit {
    fn is_exhausted(&self) -> bool {
        self.bytes.load(Ordering::SeqCst) <= 0
    }
}

impl Throttle {
    /// Replaces the current credit or debt.
    pub(crate) fn set(&self, bytes: u64) {
        self.credit.bytes.store(signed(bytes), Ordering::SeqCst);
        self.credit.granted.notify_waiters();
    }

    /// Adds to the credit. A debt is paid off first.
    pub(crate) fn grant(&self, bytes: u64) {
        self.credit.bytes.fetch_add(signed(bytes), Ordering::SeqCst);
        self.credit.granted.notify_waiters();
    }

    /// Waits until a write has taken the last of the credit.
    pub(crate) async fn wait_until_spent(&self) {
        self.credit.spent.notified().await;
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        let mut by_shard = self.all.by_shard.lock();
        let Some(credits) = by_shard.get_mut(&self.shard) else { return };
        credits.retain(|credit| !Arc::ptr_eq(credit, &self.credit));
        if credits.is_empty() {
            by_shard.remove(&self.shard);
        }
        drop(by_shard);
        self.all.count.fetch_sub(1, Ordering::Relaxed);
        self.set(u64::MAX);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_writer_needs_the_credit_of_each_throttle_of_its_shard() {
        let (all, [shard, other]) =
            (Arc::<Throttles>::default(), ["a", "b"].map(|name| ShardId::parse("o", name).unwrap()));
        let [first, second] = [all.begin(&shard), all.begin(&shard)];
        let mut waits = Box::pin(all.wait_for_credit(&shard));
        first.set(100);
        assert!((&mut waits).now_or_never().is_none() && !all.is_exhausted(&other));
        drop(second);
        assert!(waits.now_or_never().is_some() && first.wait_until_spent().now_or_never().is_none());
        // This write costs 100 bytes plus the row overhead, so it leaves a debt. A grant of just the overhead brings the credit to zero.
        all.spend(&shard, 100);
        assert!(all.is_exhausted(&shard) && first.wait_until_spent().now_or_never().is_some());
        first.grant(ROW_OVERHEAD_BYTES);
        assert!(all.is_exhausted(&shard), "that pays the debt");
        drop(first);
        assert!(!all.is_exhausted(&shard) && all.by_shard.lock().is_empty());
    }
}
