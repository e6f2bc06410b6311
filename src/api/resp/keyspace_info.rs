//! The keyspace section of `INFO`: key counts of the selected database, and of the other databases that the caller may read.
//!
//! Each Redis database is one shard. `exact` counts them anew, and `best_effort` may use cached counts.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::api::access::Permission;
use crate::api::error::ApiError;
use crate::api::resp::context::Context;
use crate::store::KeyCounts;
use crate::types::{KeyMap, ShardId};

/// A count that took at least this long is cached.
const CACHE_THRESHOLD: Duration = Duration::from_millis(10);
/// A cached count stays valid for this many times as long as it took.
const CACHE_TTL_FACTOR: u32 = 20;

/// A plain `INFO` waits at most this long for counts. After that it reports the last known ones.
const BEST_EFFORT_TIMEOUT: Duration = Duration::from_millis(250);
/// The most large shards whose last counts are cached.
const CACHED_SHARDS_MAX: usize = 1_024;

/// The cache of key counts. Counting is slow under a flood of writes or expiries, and client libraries send `INFO` whenever they connect.
#[derive(Debug, Default)]
pub(super) struct KeyCountCache {
    /// The last counts of large shards, each with the time until which it is valid.
    last: Mutex<KeyMap<ShardId, (Duration, KeyCounts)>>,
    /// One count runs at a time, however many clients connect at once.
    counting: Arc<tokio::sync::Mutex<()>>,
}

impl KeyCountCache {
    fn get(&self, shard: &ShardId, now: Duration) -> Option<KeyCounts> {
        self.last.lock().get(shard).filter(|(until, _)| now < *until).map(|(_, counts)| *counts)
    }

    fn insert(&self, shard: ShardId, counts: KeyCounts, now: Duration, took: Duration) {
        let mut last = self.last.lock();
        last.remove(&shard);
        if last.len() >= CACHED_SHARDS_MAX {
            last.retain(|_, (until, _)| now < *until);
        }
        if took >= CACHE_THRESHOLD && last.len() < CACHED_SHARDS_MAX {
            last.insert(shard, (now + took * CACHE_TTL_FACTOR, counts));
        }
    }
}

fn line(database: u8, KeyCounts { keys, expiring, mean_ttl }: KeyCounts) -> Option<String> {
    (keys > 0).then(|| format!("db{database}:keys={keys},expires={expiring},avg_ttl={}", mean_ttl.as_millis()))
}

/// The lines for a client that asks for this section by name. Charged as one operation.
pub(super) async fn exact(mut context: Context) -> Result<Vec<String>, ApiError> {
    let (selected, mut lines) = (context.keyspace.shard.clone(), Vec::new());
    context.caller.check(Permission::Read(&selected))?;
    context.caller.prepay(&selected, 1)?;
    let (caller, service) = (&context.caller, context.caller.service());
    for keyspace in
        context.keyspace.databases().into_iter().filter(|keyspace| caller.may(Permission::Read(&keyspace.shard)))
    {
        lines.extend(line(keyspace.database(), service.key_counts(&keyspace.shard).await?));
    }
    Ok(lines)
}

/// The lines for a plain `INFO`, which client libraries send when they connect. Fetches no shard and never fails. A database is left
/// out if it cannot be counted in time and has no earlier count.
pub(super) async fn best_effort(context: &Context) -> Vec<String> {
    let (caller, service) = (&context.caller, context.caller.service());
    let (deadline, mut lines) = (caller.deadline(BEST_EFFORT_TIMEOUT), Vec::new());
    for keyspace in context.keyspace.databases() {
        let shard = &keyspace.shard;
        if caller.may(Permission::Read(shard))
            && (service.replicator.has_or_is_fetching_copy(shard) || service.replicator.is_remote(shard))
        {
            let counted = tokio::time::timeout(deadline.left(), cached_or_count(context, shard)).await;
            // Asking for time zero returns the cached count even if it is out of date.
            let counted = counted.unwrap_or_else(|_| context.shared.key_counts.get(shard, Duration::ZERO));
            lines.extend(counted.and_then(|counts| line(keyspace.database(), counts)));
        }
    }
    lines
}

/// The shard's cached count if that is still valid, or else a new one.
async fn cached_or_count(context: &Context, shard: &ShardId) -> Option<KeyCounts> {
    let (service, shared) = (context.caller.service(), Arc::clone(&context.shared));
    if service.replicator.is_remote(shard) {
        return service.remote_key_counts(shard, false).await.ok();
    }
    let (found, clock) = (service.store().find(shard).await.ok()??, Arc::clone(&service.clock));
    let permit = Arc::clone(&shared.key_counts.counting).lock_owned().await;
    if let Some(cached) = shared.key_counts.get(shard, clock.monotonic()) {
        return Some(cached);
    }
    // The count is cached even if the caller has stopped waiting for it.
    let count = move |_: &_| {
        let (_permit, began) = (permit, clock.monotonic());
        let (counts, now) = (found.key_counts()?, clock.monotonic());
        shared.key_counts.insert(found.id().clone(), counts, now, now.saturating_sub(began));
        Ok(counts)
    };
    service.blocking(Some(&shard.org), count).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_takes_a_new_shard_only_once_a_count_has_expired() {
        let cache = KeyCountCache::default();
        let shard = |number: usize| ShardId::parse("org", &format!("n{number}")).unwrap();
        for number in 0..=CACHED_SHARDS_MAX {
            cache.insert(shard(number), KeyCounts::default(), Duration::ZERO, CACHE_THRESHOLD);
        }
        assert_eq!(cache.last.lock().len(), CACHED_SHARDS_MAX);
        let later = CACHE_THRESHOLD * CACHE_TTL_FACTOR;
        cache.insert(shard(CACHED_SHARDS_MAX), KeyCounts::default(), later, CACHE_THRESHOLD);
        assert!(cache.get(&shard(CACHED_SHARDS_MAX), later).is_some());
    }
}
