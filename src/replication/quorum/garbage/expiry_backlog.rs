//! Keeps up with clients that make values expire faster than [`expire`](super::expire) deletes them at its limited rate.
//!
//! While a shard has a backlog and gets more such values, its replicas delete without pausing. If the backlog still grows to twice
//! the threshold, every node throttles its writers. A backlog that nobody adds to is left to `expire`.
//!
//! Throttled writers wait for *credit*, in bytes, which is granted as values are deleted. Each node deletes only the keys whose home it is.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};

use super::expire::{ExpiredKeys, SCANNED_MAX, delete, scan_expired};
use super::pacing::{DeletedRows, credit_remote_deletions};
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::store::expiry::ExpiryOrder;
use crate::store::{ROW_OVERHEAD_BYTES, Throttle};
use crate::types::ShardId;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The threshold for a backlog, in expired values or in their bytes.
const BACKLOG_VALUES: u64 = 20_000;
const BACKLOG_BYTES: u64 = 16 * 1024 * 1024;
/// A shard counts as growing if it got a value with a time to live within this time.
const ADDED_WITHIN: Duration = Duration::from_secs(10);
/// How many shards are handled at once, and how many deletions are in flight for each.
const SHARDS_MAX: usize = 4;
const DELETIONS_MAX: usize = 4;

/// Finds the shards whose backlog is growing, and works on a few at once. Ends with the driver.
pub(in crate::replication::quorum) async fn drain_backlogs(handles: Handles) {
    let (handles, mut waiting, mut running) = (&handles, BTreeSet::new(), FuturesUnordered::new());
    let (mut in_progress, mut check_timer) = (BTreeSet::new(), tokio::time::interval(CHECK_EVERY));
    check_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    check_timer.reset();
    loop {
        while running.len() < SHARDS_MAX
            && let Some(shard) = waiting.pop_first()
        {
            in_progress.insert(ShardId::clone(&shard));
            running.push(async move { (drain_backlog(handles, &shard).await, shard) });
        }
        tokio::select! {
            biased;
            Some((ended, shard)) = running.next() => {
                if let Err(error) = ended {
                    tracing::debug!(%shard, %error, "expired values are deleted later");
                }
                in_progress.remove(&shard);
            }
            _ = check_timer.tick() => {
                let shards = handles.store.shards_with_expired().into_iter();
                waiting.extend(shards.filter(|shard| !in_progress.contains(shard) && is_growing(handles, shard)));
            }
        }
    }
}

/// Whether the shard has recently got a value with a time to live. A shard that is not in memory has not.
fn is_growing(handles: &Handles, shard: &ShardId) -> bool {
    handles.store.loaded_shard(shard).is_some_and(|shard| shard.had_ttl_write_within(ADDED_WITHIN))
}

/// Deletes the shard's expired values without pausing, while it has a backlog and gets more.
async fn drain_backlog(handles: &Handles, shard: &ShardId) -> Result<(), HelperError> {
    let mut throttle = None;
    while is_growing(handles, shard) {
        // Go on only while the shard's file is open. It is while the shard is being written.
        let Some(copy) = handles.store.get_if_open(shard) else { break };
        let shared_copy = Arc::clone(&copy);
        let (backlog_values, backlog_bytes) = blocking(move || shared_copy.expired_in_file(2 * BACKLOG_VALUES)).await?;
        let times_threshold = (backlog_values / BACKLOG_VALUES).max(backlog_bytes / BACKLOG_BYTES);
        match times_threshold {
            0 => break,
            1 => throttle = None,
            _ => drop(throttle.get_or_insert_with(|| handles.store.throttles().begin(shard))),
        }
        let own_keys = scan_expired(handles, shard, ExpiryOrder::EarliestFirst, SCANNED_MAX).await?;
        if own_keys.groups.is_empty() {
            // Other nodes are the homes of all expired keys, and delete them. Let this node's writers follow their pace.
            let Some(throttle) = &throttle else { break };
            let bytes_per_row = backlog_bytes / backlog_values.max(1) + ROW_OVERHEAD_BYTES;
            credit_remote_deletions(&copy, throttle, DeletedRows::Keys, bytes_per_row).await;
        } else {
            delete_and_grant_credit(handles, shard, own_keys, throttle.as_ref()).await?;
        }
    }
    Ok(())
}

/// Deletes each group of keys in one transaction, a few at once, and grants credit for each. Stops at the first that fails.
async fn delete_and_grant_credit(
    handles: &Handles,
    shard: &ShardId,
    expired: ExpiredKeys,
    throttle: Option<&Throttle>,
) -> Result<(), HelperError> {
    let key_count: usize = expired.groups.iter().map(Vec::len).sum();
    let bytes_per_row = (expired.bytes / key_count.max(1)) as u64 + ROW_OVERHEAD_BYTES;
    let delete_group = |keys: Vec<_>| async move {
        let freed = keys.len() as u64 * bytes_per_row;
        let was_accepted = delete(handles, shard, keys).await?.is_some();
        if !was_accepted {
            // The usual cause is that there is no quorum.
            return Err(HelperError::TooFewAnswers);
        }
        if let Some(throttle) = throttle {
            // Grant less than was freed, so that the backlog shrinks.
            throttle.grant(freed * 3 / 4);
        }
        Ok(())
    };
    stream::iter(expired.groups).map(delete_group).buffer_unordered(DELETIONS_MAX).try_collect::<()>().await
}
