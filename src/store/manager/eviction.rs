//! Evicts *idle* shards, which are those that have not been used for `idle_evict_after`. First their files are closed, then their state is
//! dropped from memory.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{LoadedShards, Store, clone_handles};
use crate::blocking::{self, Worker};
use crate::store::Error;
use crate::store::directory::disk_budget::FreeSpace;
use crate::store::shard::context::StoreContext;
use crate::store::shard::{CloseMode, Shard};
use crate::store::sqlite::writer::LeftoverWal;

/// With more shards than this in memory, closed ones are dropped even if they were used recently.
const LOADED_SHARDS_SOFT_MAX: usize = 32_768;

/// How many write-ahead logs of closed shards one eviction pass checkpoints.
const CHECKPOINTS_PER_PASS: usize = 32;

/// The evictor runs ten times per `idle_evict_after`, with an interval within these bounds.
const EVICT_EVERY_MIN: Duration = Duration::from_millis(10);
const EVICT_EVERY_MAX: Duration = Duration::from_secs(60);

impl Store {
    /// Closes the shards that are not held, and were not used for [`idle_evict_after`](crate::store::StoreConfig::idle_evict_after).
    /// The store also does that by itself, at most a tenth of that time or a minute late, whichever is less. Blocking: it syncs what
    /// it closes.
    pub fn evict_idle(&self) {
        evict_idle(&self.context, &self.shards);
    }

    /// Starts the thread that closes idle shards until the store is closed. A simulation has no threads, and gets none.
    pub(super) fn start_evictor(&self) -> Result<(), Error> {
        if blocking::is_inline() {
            return Ok(());
        }
        // The thread must not hold the store: the owner that drops the store has to close it and join this thread.
        let (context, shards) = (Arc::clone(&self.context), Arc::clone(&self.shards));
        let interval = (context.config.idle_evict_after / 10).clamp(EVICT_EVERY_MIN, EVICT_EVERY_MAX);
        let evictor = Worker::start("evict", async move {
            loop {
                context.apply_queue.sleep_unless_stopped(interval).await;
                if context.is_closed() {
                    return;
                }
                evict_idle(&context, &shards);
            }
        });
        let evictor = evictor.map_err(|source| Error::io("starting the evictor for", self.root_dir(), source))?;
        self.workers.lock().push(evictor);
        Ok(())
    }
}

/// One pass of the evictor over the shards in memory (`loaded_shards`). It trims the change feed and the row cache, closes unused files,
/// checkpoints the write-ahead logs that closed files have left, and drops the state of closed shards.
fn evict_idle(context: &StoreContext, loaded_shards: &LoadedShards) {
    context.feed.expire();
    let now = context.clock.monotonic();
    context.cache.shrink_if_due(now);
    let is_past_idle_time = |shard: &Shard| now.saturating_sub(shard.last_used()) >= context.config.idle_evict_after;
    let shards = clone_handles(loaded_shards);
    // Clear the row cache if all shards are idle. The system shard does not count: the cluster's configuration in it is read all the time.
    if shards.iter().all(|shard| shard.id().is_system() || is_past_idle_time(shard)) {
        context.cache.clear();
        context.change_log.clear();
    }
    let mut checkpoints_left = CHECKPOINTS_PER_PASS;
    for shard in &shards {
        if is_past_idle_time(shard) {
            let _open_close_lock = shard.state.open_close_lock.lock();
            if shard.is_open() {
                shard.close_if_idle(CloseMode::Sync);
            }
            if checkpoints_left > 0 && !shard.is_open() && *shard.state.leftover_wal.lock() != LeftoverWal::None {
                checkpoints_left -= 1;
                shard.checkpoint_leftover_wal();
            }
        }
    }
    let are_too_many = shards.len() > LOADED_SHARDS_SOFT_MAX;
    drop(shards);
    // Close the files that appliers have opened beyond the limit on open files.
    context.open_files.trim();
    // Drop the state of closed shards. Keeping it saves reads of the file, so a shard that is not idle goes only if there are too many.
    let can_drop = |shard: &Shard| {
        // The state records the free pages in the file. While disk space is short, writes are admitted on the strength of that record.
        let has_needed_free_pages = context.disk_budget.free_space() != FreeSpace::Plenty
            && shard.state.reusable_bytes.load(Ordering::Relaxed) > 0;
        shard.can_unload() && (are_too_many || (is_past_idle_time(shard) && !has_needed_free_pages))
    };
    let has_other_handles = |shard: &Shard| Arc::strong_count(&shard.state) > 1;
    loaded_shards.write().retain(|_, shard| has_other_handles(shard) || !can_drop(shard));
}

#[cfg(test)]
mod tests {
    use crate::store::StoredRow;
    use crate::store::tests::store_with_manual_clock;
    use crate::store::update::Op;
    use crate::types::{Ballot, Key, ShardId, Value};

    /// Background work reads the cluster's configuration all the time. That must not keep other shards' rows in the cache.
    #[test]
    fn rows_that_nobody_used_for_long_leave_memory() {
        let (_dir, clock, store) = store_with_manual_clock();
        let (generation, key) = (store.context.cache.new_generation(), Key::parse("k").unwrap());
        let [used, system] = [ShardId::parse("acme", "a").unwrap(), ShardId::system()].map(|id| store.shard(&id));
        used.touch();
        let op = Op::Put(Value::from(vec![0; 1 << 20]));
        store.context.cache.insert(generation, &key, Some(StoredRow { ballot: Ballot(1), upd: Ballot(1), op }));
        // The first pass keeps the row, because its shard was just used. By the second, only the system shard has been used recently.
        for is_kept in [true, false] {
            system.touch();
            store.evict_idle();
            assert_eq!(store.context.cache.get(generation, &key).into_hit().is_some(), is_kept);
            clock.advance(store.context.config.idle_evict_after);
        }
    }
}
