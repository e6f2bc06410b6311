//! The keyspace section of `INFO`: the keys of the selected database, and of the others that the caller may read.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::api::access::Want;
use crate::api::error::ApiError;
use crate::api::resp::context::Context;
use crate::store::KeyCounts;
use crate::types::{KeyMap, ShardId};

/// A count that took so long stands for so many times as long.
const COSTLY_FROM: Duration = Duration::from_millis(10);
const KEPT_FOR_COUNTS: u32 = 20;

/// The last counts of large shards, each with the time until which it stands.
#[derive(Debug, Default)]
pub(super) struct KeptCounts(Mutex<KeyMap<ShardId, (Duration, KeyCounts)>>);

impl KeptCounts {
    fn get(&self, shard: &ShardId, now: Duration) -> Option<KeyCounts> {
        self.0.lock().get(shard).filter(|(until, _)| now < *until).map(|(_, counts)| *counts)
    }

    fn keep(&self, shard: ShardId, counts: KeyCounts, now: Duration, took: Duration) {
        if took >= COSTLY_FROM {
            let mut kept = self.0.lock();
            kept.retain(|_, (until, _)| now < *until);
            kept.insert(shard, (now + took * KEPT_FOR_COUNTS, counts));
        }
    }
}

fn line(database: u8, KeyCounts { keys, expiring, mean_ttl }: KeyCounts) -> Option<String> {
    (keys > 0).then(|| format!("db{database}:keys={keys},expires={expiring},avg_ttl={}", mean_ttl.as_millis()))
}

/// For a client that asks for this section. It counts as one operation.
pub(super) async fn exact(mut context: Context) -> Result<Vec<String>, ApiError> {
    let (selected, mut lines) = (context.keyspace.shard.clone(), Vec::new());
    context.guest.check(Want::Read(&selected))?;
    context.guest.prepay(&selected, 1)?;
    let (guest, service) = (&context.guest, context.guest.service());
    for keyspace in context.keyspace.databases().into_iter().filter(|keyspace| guest.may(Want::Read(&keyspace.shard))) {
        let Some(found) = service.find_current(&keyspace.shard).await? else { continue };
        let counts = service.blocking(Some(&selected.org), move |_| found.key_counts()).await?;
        lines.extend(line(keyspace.database(), counts));
    }
    Ok(lines)
}

/// For a plain `INFO`, which client libraries send when they connect. It fetches no shard and never fails: what cannot be counted in a
/// request's time is left out.
pub(super) async fn at_hand(context: &Context) -> Vec<String> {
    let (guest, service) = (&context.guest, context.guest.service());
    let (deadline, mut lines) = (guest.deadline(guest.timeout(None)), Vec::new());
    for keyspace in context.keyspace.databases() {
        let shard = &keyspace.shard;
        if guest.may(Want::Read(shard)) && service.replicator.holds(shard) {
            let counted = tokio::time::timeout(deadline.left(), count_or_recall(context, shard)).await;
            lines.extend(counted.ok().flatten().and_then(|counts| line(keyspace.database(), counts)));
        }
    }
    lines
}

async fn count_or_recall(context: &Context, shard: &ShardId) -> Option<KeyCounts> {
    let (service, shared) = (context.guest.service(), Arc::clone(&context.shared));
    let (found, clock) = (service.store().find(shard).await.ok()??, Arc::clone(&service.clock));
    // It is kept also where its caller has not waited for it.
    let count = move |_: &_| {
        let began = clock.monotonic();
        if let Some(kept) = shared.key_counts.get(found.id(), began) {
            return Ok(kept);
        }
        let (counts, now) = (found.key_counts()?, clock.monotonic());
        shared.key_counts.keep(found.id().clone(), counts, now, now.saturating_sub(began));
        Ok(counts)
    };
    service.blocking(Some(&shard.org), count).await.ok()
}
