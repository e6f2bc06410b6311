//! Coordinates the garbage collection of old tombstones on all replicas of a shard (rule 10). `replication/collection.rs`
//! decides what is due. G is the new *GC floor*: the ballot up to which tombstones are dropped.
//!
//! ```text
//!   Refuse(G) to each ─► Old(G) of each, until all have been alike ─► Forget(G) to each
//! ```
//!
//! The shard's home runs the collection, one shard at a time. That is only a hint: two nodes that run it at once do no harm.
//! All replicas must be reachable for every step but the last. An interrupted collection leaves refusals, or raised floors on
//! some replicas, which the others adopt when they next compare rows. `floors.rs` answers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use metrics::{Gauge, gauge};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::floors;
use crate::clock::{Clock as _, nanos};
use crate::replication::collection::{Agreement, LOOKS_MAX, Schedule};
use crate::replication::quorum::catch_up::rows::PeerComparison;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::input::Replicas;
use crate::replication::wire::Collection;
use crate::store;
use crate::telemetry;
use crate::types::{Ballot, NodeId, ShardId};

/// The number of checks for collectable tombstones per grace period, and bounds on their interval.
const CHECKS_PER_GRACE: u32 = 8;
const CHECK_EVERY_MIN: Duration = Duration::from_millis(100);
const CHECK_EVERY_MAX: Duration = Duration::from_secs(30);
/// For how many checks a shard is skipped after an attempt to collect it.
const PUT_OFF_CHECKS: u32 = 4;
/// Pause between two comparisons of old rows, so that commits in flight can arrive.
const RECHECK_PAUSE: Duration = Duration::from_millis(300);
/// How long one shard may take.
const COLLECT_WITHIN: Duration = Duration::from_secs(120);

/// The outcome of collecting one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Collected {
    Done,
    /// A replica is unreachable, or another node handles the shard.
    Waiting,
    /// A replica does not have all rows yet.
    Different,
}

/// Garbage-collects tombstones that are older than `grace`, until the driver ends.
pub(in crate::replication::quorum) async fn collect(handles: Handles, grace: Duration) {
    let every = (grace / CHECKS_PER_GRACE).clamp(CHECK_EVERY_MIN, CHECK_EVERY_MAX);
    let mut collector = Collector {
        schedule: Schedule::new(grace),
        held: gauge!(telemetry::TOMBSTONES),
        age: gauge!(telemetry::TOMBSTONE_AGE),
        handles,
    };
    if let Err(error) = floors::let_go_of_refusals(&collector.handles).await {
        tracing::debug!(%error, "refusals that may not be needed any more are kept");
    }
    loop {
        tokio::time::sleep(every).await;
        collector.count().await;
        let now = collector.handles.clock.now();
        collector.schedule.note(now, collector.handles.handshake.figures().ceiling);
        let (due, floor) = collector.schedule.due(now);
        for shard in due {
            see_to(&collector.handles, &shard, floor).await;
            let until = collector.handles.clock.monotonic() + every * PUT_OFF_CHECKS;
            collector.schedule.put_off(&shard, until);
        }
    }
}

/// Requests to collect a shard's tombstones before the usual grace period is over, each with its own period. Caches use
/// this.
#[derive(Debug, Default)]
pub(in crate::replication::quorum) struct EarlyOrders {
    graces: Mutex<BTreeMap<ShardId, Duration>>,
    ordered: Notify,
}

impl EarlyOrders {
    pub(in crate::replication::quorum) fn order(&self, shard: &ShardId, grace: Duration) {
        self.graces.lock().insert(shard.clone(), grace);
        self.ordered.notify_one();
    }
}

/// Serves the requests for early collection, until the driver ends.
pub(in crate::replication::quorum) async fn collect_early(handles: Handles, orders: Arc<EarlyOrders>) {
    loop {
        orders.ordered.notified().await;
        let graces = std::mem::take(&mut *orders.graces.lock());
        for (shard, grace) in graces {
            // As in `Schedule::due`, `overwritten` turns the time into a ballot that no round can have.
            let floor = Ballot(handles.clock.now().wall.saturating_sub(nanos(grace))).overwritten();
            see_to(&handles, &shard, floor).await;
        }
    }
}

struct Collector {
    handles: Handles,
    schedule: Schedule,
    held: Gauge,
    age: Gauge,
}

impl Collector {
    /// Counts this node's tombstones and updates the metrics.
    async fn count(&mut self) {
        let remembering = self.handles.manager.remembering();
        for shard in self.schedule.keep(&remembering) {
            let sum = remembering.get(&shard).map_or(0, |summary| summary.sum.dead);
            let counted = match self.handles.manager.find(&shard).await {
                Ok(Some(open)) => blocking(move || open.tombstones()).await,
                Ok(None) => continue,
                Err(error) => Err(error.into()),
            };
            match counted {
                Ok(tombstones) => self.schedule.count(shard, sum, tombstones),
                Err(HelperError::Store(store::Error::Closed) | HelperError::Stopping) => {}
                Err(error) => tracing::debug!(%shard, %error, "deletions could not be counted"),
            }
        }
        self.held.set(self.schedule.total() as f64);
        self.age.set(self.schedule.age(self.handles.clock.now()).as_secs_f64());
    }
}

/// Collects one shard up to this GC floor if that is this node's job, and reports the outcome.
async fn see_to(handles: &Handles, shard: &ShardId, floor: Ballot) {
    let collected = match floors::replicas(handles, shard).await {
        Ok(Some(Replicas { peers, epoch })) => {
            let collection = Collection { shard: shard.clone(), floor, epoch };
            let forgotten = tokio::time::timeout(COLLECT_WITHIN, forget(handles, &collection, &peers)).await;
            forgotten.unwrap_or(Ok(Collected::Waiting))
        }
        Ok(None) => return,
        Err(error) => Err(error),
    };
    let outcome = match &collected {
        Ok(Collected::Done) => "done",
        Ok(Collected::Waiting) => "waiting",
        Ok(Collected::Different) => "different",
        Err(_) => "failed",
    };
    metrics::counter!(telemetry::COLLECTIONS, "outcome" => outcome).increment(1);
    match collected {
        Ok(outcome) => tracing::debug!(%shard, %floor, ?outcome, "old tombstones were checked"),
        Err(error) => tracing::debug!(%shard, %floor, %error, "old deletions are remembered for longer"),
    }
}

/// Runs the three steps in the diagram above, on this node and on the other replicas, `peers`.
async fn forget(handles: &Handles, collection: &Collection, peers: &[NodeId]) -> Result<Collected, HelperError> {
    let with = || peers.iter().map(|peer| PeerComparison::new(peer, handles));
    let mine = floors::refuse(handles, collection).await?;
    let theirs = try_join_all(with().map(async |with| with.refuse(collection).await)).await?;
    // The highest GC floor that any replica has already.
    let above = theirs.iter().map(|refused| refused.floor).fold(mine.floor, Ballot::max);
    if above >= collection.floor {
        return Ok(Collected::Waiting);
    }
    let mut agreement = Agreement::default();
    let mut looks = 0;
    while {
        let mut digests = try_join_all(with().map(async |with| with.old(collection, above).await)).await?;
        digests.push(floors::old(handles, collection, above).await?);
        !agreement.look(&digests)
    } {
        looks += 1;
        if looks == LOOKS_MAX {
            return Ok(Collected::Different);
        }
        tokio::time::sleep(RECHECK_PAUSE).await;
    }
    floors::forget(handles, collection, mine.storage_id).await?;
    let each = with().zip(&theirs).map(async |(with, refused)| with.forget(collection, refused.storage_id).await);
    try_join_all(each).await?;
    Ok(Collected::Done)
}
