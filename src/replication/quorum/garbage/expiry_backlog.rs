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

use super::expire::{CHECK_EVERY, ExpiredKeys, SCANNED_MAX, delete, look};
use super::pacing::follow_deletions;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::store::ROW_OVERHEAD_BYTES;
use crate::types::ShardId;

/// The threshold for a backlog, in expired values or in their bytes.
const BACKLOG_VALUES: u64 = 20_000;
const BACKLOG_BYTES: u64 = 16 * 1024 * 1024;
/// A shard counts as growing if it got a value with a time to live within this time.
const ADDED_WITHIN: Duration = Duration::from_secs(10);
/// How many shards are handled at once, and how many deletions are in flight for each.
const SHARDS_MAX: usize = 4;
const DELETIONS_MAX: usize = 4;

/// Finds the shards whose backlog is growing, and works on a few at once. Ends with the driver.
pub(in crate::replication::quorum) async fn keep_up(handles: Handles) {
    // `due` has the shards that wait for their turn, and `begun` those that are being worked on. `looks` times the search for more.
    let (handles, mut due, mut running) = (&handles, BTreeSet::new(), FuturesUnordered::new());
    let (mut begun, mut looks) = (BTreeSet::new(), tokio::time::interval(CHECK_EVERY));
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    looks.reset();
    loop {
        while running.len() < SHARDS_MAX
            && let Some(shard) = due.pop_first()
        {
            begun.insert(ShardId::clone(&shard));
            running.push(async move { (work_off(handles, &shard).await, shard) });
        }
        tokio::select! {
            biased;
            Some((ended, shard)) = running.next() => {
                if let Err(error) = ended {
                    tracing::debug!(%shard, %error, "expired values are deleted later");
                }
                begun.remove(&shard);
            }
            _ = looks.tick() => {
                let shards = handles.manager.shards_with_expired().into_iter();
                due.extend(shards.filter(|shard| !begun.contains(shard) && is_added_to(handles, shard)));
            }
        }
    }
}

/// Whether the shard has recently got a value with a time to live. `manager` is the store.
fn is_added_to(handles: &Handles, shard: &ShardId) -> bool {
    handles.manager.resident(shard).is_some_and(|shard| shard.has_got_expiring_within(ADDED_WITHIN))
}

/// Deletes the shard's expired values without pausing, while it has a backlog and gets more.
async fn work_off(handles: &Handles, shard: &ShardId) -> Result<(), HelperError> {
    let mut throttle = None;
    while is_added_to(handles, shard) {
        // Closed files are not opened for this: a shard that is being written is open.
        let Some(open) = handles.manager.cached(shard) else { break };
        let copy = Arc::clone(&open);
        let (values, bytes) = blocking(move || copy.expired_in_file(2 * BACKLOG_VALUES)).await?;
        let bytes_each = bytes / values.max(1) + ROW_OVERHEAD_BYTES;
        // The backlog, in multiples of the threshold. From two on, writers are throttled.
        match (values / BACKLOG_VALUES).max(bytes / BACKLOG_BYTES) {
            0 => break,
            1 => throttle = None,
            _ => drop(throttle.get_or_insert_with(|| handles.manager.throttles().begin(shard))),
        }
        // Scan for the expired keys whose home is this node. Each of the `groups` is deleted in one transaction.
        let ExpiredKeys { groups, bytes, .. } = look(handles, shard, SCANNED_MAX).await?;
        let keys: usize = groups.iter().map(Vec::len).sum();
        let Some(mean_bytes) = bytes.checked_div(keys) else {
            // Other nodes are the homes of all these keys. Grant credit for their deletions for a moment (`false`: of keys, not pages).
            let Some(throttle) = &throttle else { break };
            follow_deletions(&open, throttle, false, bytes_each).await;
            continue;
        };
        let throttle = throttle.as_ref();
        let deletion = |keys: Vec<_>| async move {
            let freed = keys.len() as u64 * (mean_bytes as u64 + ROW_OVERHEAD_BYTES);
            // `None` means that the transaction was not accepted.
            delete(handles, shard, keys).await?.ok_or(HelperError::TooFewAsked)?;
            // Grant less than was freed, so that the backlog shrinks.
            throttle.iter().for_each(|throttle| throttle.grant(freed * 3 / 4));
            Ok::<_, HelperError>(())
        };
        stream::iter(groups).map(deletion).buffer_unordered(DELETIONS_MAX).try_collect::<()>().await?;
    }
    Ok(())
}
