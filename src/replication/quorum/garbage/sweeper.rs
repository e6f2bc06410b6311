//! The task that gives shards their time slices for deleting orphaned pages (`orphans.rs`).
//!
//! A scan reads all anchors of a shard, so *routine* scans are rare (`sweep_plan.rs`). Clients could fill the disk between two of them. So a
//! shard is *urgent* once it has got many new anchors since its last scan, and for as long as it has a backlog. Urgent shards do not rest, and
//! several are swept at once, because their writers are throttled only during their time slices.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};

use super::orphans::{RECHECK_AFTER, sweep_shard};
use super::sweep_plan::{SweepOutcome, SweepPlan};
use crate::clock::Clock as _;
use crate::replication::quorum::handles::Handles;
use crate::store::FreeSpace;
use crate::types::ShardId;

/// How often the task asks the store which shards have something to sweep.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// After a routine scan, the next shard's waits this many times as long as that took, unless disk space is tight.
const SCAN_PAUSE_FACTOR: u32 = 20;
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(10);
/// The most urgent shards that are swept at once: as many as a Redis client has databases.
const URGENT_MAX: usize = 16;

/// Sweeps until the driver ends.
pub(in crate::replication::quorum) async fn sweep_orphans(handles: Handles) {
    let handles = &handles;
    let (mut plan, mut routine, mut urgent) = (SweepPlan::new(), FuturesUnordered::new(), FuturesUnordered::new());
    let (mut check, mut pause) = (Box::pin(handles.idle.sleep(CHECK_EVERY)), FuturesUnordered::new());
    loop {
        while urgent.len() < URGENT_MAX
            && let Some(shard) = plan.begin_urgent()
        {
            urgent.push(run_time_slice(handles, shard));
        }
        if routine.is_empty() && pause.is_empty() {
            routine.extend(plan.begin_routine(handles.clock.monotonic()).map(|shard| run_time_slice(handles, shard)));
        }
        tokio::select! {
            biased;
            () = &mut check => {
                check.set(handles.idle.sleep(CHECK_EVERY));
                plan.update(handles.clock.monotonic(), handles.store.take_shards_to_sweep());
            }
            Some((shard, outcome)) = urgent.next() => plan.end(handles.clock.monotonic(), shard, outcome),
            Some((shard, outcome)) = routine.next() => {
                plan.end(handles.clock.monotonic(), shard, outcome);
                if handles.store.free_space() == FreeSpace::Plenty {
                    pause.push(tokio::time::sleep((outcome.scan_took * SCAN_PAUSE_FACTOR).min(SCAN_PAUSE_MAX)));
                }
            }
            Some(()) = pause.next() => {}
        }
    }
}

async fn run_time_slice(handles: &Handles, shard: ShardId) -> (ShardId, SweepOutcome) {
    let outcome = sweep_shard(handles, &shard).await.unwrap_or_else(|error| {
        tracing::debug!(%shard, %error, "the pages of deleted collections are deleted later");
        SweepOutcome { scan_took: Duration::ZERO, again_after: Some(RECHECK_AFTER) }
    });
    (shard, outcome)
}
