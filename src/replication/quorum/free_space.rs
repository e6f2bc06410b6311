//! Helper tasks that make the store measure free disk space and reclaim it. See `store/directory/disk_budget.rs`.
//!
//! They sleep on an `IdleTimer`, which lengthens their pauses while the node is idle.

use std::sync::Arc;
use std::time::Duration;

use super::idle::IdleTimer;
use crate::blocking;
use crate::store::{FreeSpace, Store};

const CHECK_EVERY: Duration = Duration::from_millis(200);
const SHRINK_EVERY: Duration = Duration::from_millis(500);
/// The smallest margin: what a few deletions need in a shard's log. It matters only with the tiny journal segments of a simulation.
const MARGIN_BYTES_MIN: u64 = 64 * 1024;

/// Reserves a margin of the disk for deletions: a quarter of a journal segment. With the usual segments of 32 MiB, that is 8 MiB.
pub(crate) async fn reserve_margin(store: Arc<Store>, segment_bytes: u64) {
    // It fails only while the node stops.
    let _ = blocking::run(move || store.reserve_deletion_space(MARGIN_BYTES_MIN.max(segment_bytes / 4))).await;
}

/// Measures the free space periodically, until the driver ends.
pub(crate) async fn monitor(store: Arc<Store>, idle: IdleTimer) {
    loop {
        idle.sleep(CHECK_EVERY).await;
        let store = Arc::clone(&store);
        if blocking::run(move || store.check_free_space()).await.is_err() {
            return;
        }
    }
}

/// Shrinks shard files until the driver ends: all of them once space gets tight, and after that those that are written.
pub(crate) async fn shrink(store: Arc<Store>, idle: IdleTimer) {
    let mut has_queued_all = false;
    loop {
        let store = Arc::clone(&store);
        let step = blocking::run(move || (queue_all_once_space_is_tight(&store, has_queued_all), store.shrink()));
        let Ok((has_queued_all_now, has_more_to_free)) = step.await else { return };
        has_queued_all = has_queued_all_now;
        if !has_more_to_free {
            idle.sleep(SHRINK_EVERY).await;
        }
    }
}

/// Queues all shards for shrinking if space is tight, unless `has_queued_all` says that this was done since it got tight. Returns the new
/// value of `has_queued_all`.
fn queue_all_once_space_is_tight(store: &Store, has_queued_all: bool) -> bool {
    if store.free_space() == FreeSpace::Plenty {
        return false;
    }
    if has_queued_all {
        return true;
    }
    store.schedule_shrink_all().is_ok()
}
