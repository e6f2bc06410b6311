//! Coordinates the garbage collection of old tombstones, the rows that deletions leave, on all replicas of a shard (rule 10 of
//! docs/protocol.md).
//!
//! A tombstone keeps an older write from bringing its key back. So it is kept for a *grace period*, and then dropped only once no such
//! write can take effect. A *collection* picks a ballot G from one grace period ago as the shard's new *GC floor*, and takes three steps:
//!
//! 1. Every replica durably refuses all ballots up to G, and settles its open votes among them. Nothing more can be chosen up to G.
//! 2. The replicas' digests of their rows up to G are compared until they agree. Then each replica has all that was chosen up to G.
//! 3. Every replica raises its GC floor to G and drops the tombstones up to it. That is safe now: if a record up to G arrives late
//!    for a key that has no row, the key must have been deleted since, so the record is ignored.
//!
//! Steps 1 and 2 need all replicas. An interruption does no harm: a refusal only stops old rounds, and replicas that missed step 3 adopt
//! the floor when they next compare rows. The shard's home coordinates, but two nodes that do so at once do no harm either.
//!
//! Two tasks start collections, each one shard at a time. `collect` periodically counts tombstones and takes the shards that are due.
//! `collect_early` serves shards that are used as caches, which ask for a shorter grace period. `floors.rs` has each replica's side of the
//! steps.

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
const SKIPPED_CHECKS: u32 = 4;
/// Pause between two comparisons of old rows, so that commits in flight can arrive.
const RECHECK_PAUSE: Duration = Duration::from_millis(300);
/// How long one shard may take.
const COLLECT_WITHIN: Duration = Duration::from_secs(120);

/// The outcome of collecting one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Collected {
    Done,
    /// Nothing was dropped for now: the attempt timed out, or a replica already has a GC floor at least as high.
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
    // A restart brings back step 1's refusals from the journal. Those that a shard's GC floor covers by now are not needed.
    if let Err(error) = floors::drop_covered_refusals(&collector.handles).await {
        tracing::debug!(%error, "refusals that may not be needed any more are kept");
    }
    loop {
        tokio::time::sleep(every).await;
        collector.count().await;
        let now = collector.handles.clock.now();
        // A ballot normally shows its age. If ballots are ahead of the clock, the schedule estimates ages from these samples of the
        // ceiling.
        collector.schedule.note(now, collector.handles.handshake.figures().ceiling);
        let (due, floor) = collector.schedule.due(now);
        for shard in due {
            collect_shard(&collector.handles, &shard, floor).await;
            // Whatever the outcome, skip the shard for a few checks: an attempt makes every replica read all its rows.
            let until = collector.handles.clock.monotonic() + every * SKIPPED_CHECKS;
            collector.schedule.put_off(&shard, until);
        }
    }
}

/// Requests to collect a shard's tombstones before the usual grace period is over, each with its own period. Shards that are caches use
/// this.
#[derive(Debug, Default)]
pub(in crate::replication::quorum) struct EarlyOrders {
    /// The grace period that was last requested for each shard.
    graces: Mutex<BTreeMap<ShardId, Duration>>,
    /// Wakes `collect_early`.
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
            // A ballot is a timestamp, so this is the ballot of `grace` ago. `overwritten` turns it into one that no round can have, so
            // that no proposer mistakes the floor for its own write.
            let floor = Ballot(handles.clock.now().wall.saturating_sub(nanos(grace))).overwritten();
            collect_shard(&handles, &shard, floor).await;
        }
    }
}

/// The state of the periodic task.
struct Collector {
    handles: Handles,
    /// Each shard's tombstone count and oldest tombstone, from which it follows when the shard is due.
    schedule: Schedule,
    /// The number of tombstones on this node.
    held: Gauge,
    /// The age of the oldest tombstone, in seconds.
    age: Gauge,
}

impl Collector {
    /// Counts this node's tombstones and updates the metrics.
    async fn count(&mut self) {
        // The summaries of the shards that hold tombstones. `sum.dead` in a summary is the checksum of those tombstones.
        let remembering = self.handles.manager.remembering();
        // `keep` drops all other shards from the schedule, and returns shards whose checksum has changed since they were last counted.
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

/// Collects one shard up to this GC floor if that is this node's job, and records the outcome in the metrics and the log.
async fn collect_shard(handles: &Handles, shard: &ShardId, floor: Ballot) {
    let collected = match floors::replicas(handles, shard).await {
        Ok(Some(Replicas { peers, epoch })) => {
            let collection = Collection { shard: shard.clone(), floor, epoch };
            let forgotten = tokio::time::timeout(COLLECT_WITHIN, forget(handles, &collection, &peers)).await;
            forgotten.unwrap_or(Ok(Collected::Waiting))
        }
        // Another node is the shard's home, a replica is unreachable, the voters are changing, or this node has stopped voting.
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

/// Runs the three steps of a collection (see the top of the file), on this node and on the other replicas, `peers`.
async fn forget(handles: &Handles, collection: &Collection, peers: &[NodeId]) -> Result<Collected, HelperError> {
    // A client for requests to each peer.
    let with = || peers.iter().map(|peer| PeerComparison::new(peer, handles));
    // Step 1: all replicas refuse old ballots. Each answers with its current GC floor and the id of its disk.
    let mine = floors::refuse(handles, collection).await?;
    let theirs = try_join_all(with().map(async |with| with.refuse(collection).await)).await?;
    // The highest GC floor that any replica has already. That replica has dropped the tombstones up to it, so the digests omit them.
    let above = theirs.iter().map(|refused| refused.floor).fold(mine.floor, Ballot::max);
    if above >= collection.floor {
        return Ok(Collected::Waiting);
    }
    // Step 2: compare digests. New writes replace old rows at a different moment on each replica, so all buckets (a digest has one sum for
    // each bucket of keys) seldom agree at once. `agreement` remembers the buckets that have agreed in any pass, and returns true once that
    // is all of them.
    let mut agreement = Agreement::default();
    let mut passes = 0;
    while {
        let mut digests = try_join_all(with().map(async |with| with.old_rows_digest(collection, above).await)).await?;
        digests.push(floors::old_rows_digest(handles, collection, above).await?);
        !agreement.look(&digests)
    } {
        passes += 1;
        if passes == LOOKS_MAX {
            return Ok(Collected::Different);
        }
        tokio::time::sleep(RECHECK_PAUSE).await;
    }
    // Step 3: raise the floors. A replica whose disk was replaced since step 1 declines, because the new disk was not compared.
    floors::forget(handles, collection, mine.storage_id).await?;
    let each = with().zip(&theirs).map(async |(with, refused)| with.forget(collection, refused.storage_id).await);
    try_join_all(each).await?;
    Ok(Collected::Done)
}
