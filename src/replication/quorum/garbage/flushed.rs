//! Deletes the values that a flush has left in the files (rule 31 of docs/protocol.md). Reads already hide them.
//!
//! Each key is deleted by its home, by the same transactions as an expired value. Then the shard's GC floor is raised above the
//! flush's version. Once a replica with that floor finds no flushed value, the floor says all that the flush did, and the configuration
//! forgets the flush.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};

use super::collect::collect_shard;
use super::groups::{delete_group, sleep_unless_disk_is_tight, split_into_groups};
use super::homes::Homes;
use crate::cluster::flushes::FlushInForce;
use crate::cluster::membership::Membership;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::voters::register::update_membership;
use crate::store::Shard;
use crate::telemetry;
use crate::types::{Ballot, ShardId};

/// The pause between two passes over the shards that have a flush.
const PASS_EVERY: Duration = Duration::from_secs(5);
/// How many shards are swept at once.
const SHARDS_AT_ONCE: usize = 2;
/// How many rows one step of a pass reads.
const STEP_ROWS: usize = 4_096;
/// After a deletion the task sleeps this many times as long as it took. That leaves most of a node's time to its clients.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Sweeps the shards that this node replicates, until the driver ends.
pub(in crate::replication::quorum) async fn sweep_flushed(handles: Handles) {
    let (handles, mut changes) = (&handles, handles.membership.subscribe());
    let own_flushes = |membership: &Membership| -> Vec<(ShardId, FlushInForce)> {
        let is_own = |shard| handles.own_slot().is_some_and(|me| membership.is_replica(shard, me));
        let own = membership.flushes().in_force().iter().filter(|(shard, _)| is_own(shard));
        own.map(|(shard, flush)| (shard.clone(), flush.clone())).collect()
    };
    loop {
        let Ok(flushes) = changes.wait_for(|seen| !own_flushes(seen).is_empty()).await.map(|seen| own_flushes(&seen))
        else {
            return;
        };
        let sweep = |(shard, flush): (ShardId, FlushInForce)| async move {
            if let Err(error) = sweep_shard(handles, &shard, &flush).await {
                tracing::debug!(%shard, %error, "flushed values are deleted later");
            }
        };
        stream::iter(flushes).for_each_concurrent(SHARDS_AT_ONCE, sweep).await;
        tokio::time::sleep(PASS_EVERY).await;
    }
}

async fn sweep_shard(handles: &Handles, shard: &ShardId, flush: &FlushInForce) -> Result<(), HelperError> {
    let copy = handles.store.get(shard).await?;
    // Under such a floor this copy has every flushed value that is left, and none is proposed above it.
    let has_floor = copy.gc_floor() > flush.version;
    let shared = Arc::clone(&copy);
    let needs_pass = has_floor || blocking(move || shared.has_flushed_values()).await?;
    if needs_pass && delete_own_share(handles, &copy).await? {
        return Ok(());
    }
    if has_floor {
        let forget = |current: &Membership| Ok(current.forget_flush(shard, flush));
        update_membership(handles, forget).await.map_err(|why| HelperError::MembershipChange(why.to_string()))?;
        tracing::info!(%shard, "the rows of a flush are deleted");
    } else {
        collect_shard(handles, shard, Ballot(flush.version.0 + 1)).await;
    }
    Ok(())
}

/// One pass over the file. Returns whether it has found a flushed value, of whatever home.
async fn delete_own_share(handles: &Handles, copy: &Arc<Shard>) -> Result<bool, HelperError> {
    let (mut after, mut found_any) = (None, false);
    loop {
        let shared = Arc::clone(copy);
        let (mut values, last) = blocking(move || shared.flushed_values(after.as_ref(), STEP_ROWS)).await?;
        if !values.is_empty() {
            found_any = true;
            let mut homes = Homes::of(handles, copy.id()).await;
            homes.exclude_incomplete(handles).await;
            values.retain(|(key, _)| homes.is_own(key));
        }
        for keys in split_into_groups(values) {
            handles.wait_for_apply_backlog().await;
            let count = keys.len() as u64;
            // What was not deleted is found again, so that one busy key does not hold up all behind it.
            match delete_group(handles, copy.id(), keys).await? {
                Some(took) => {
                    metrics::counter!(telemetry::FLUSHED).increment(count);
                    sleep_unless_disk_is_tight(handles, (took * PAUSE_FACTOR).min(PAUSE_MAX)).await;
                }
                None => tokio::time::sleep(PAUSE_MAX).await,
            }
        }
        after = last;
        if after.is_none() {
            return Ok(found_any);
        }
    }
}
