//! Coordinates the garbage collection of old tombstones, the rows that deletions leave, on all replicas of a shard (rule 10 of
//! docs/protocol.md).
//!
//! A tombstone keeps an older write from bringing its key back. So it is kept for a *grace period*, and then dropped only once no such
//! write can take effect. A *collection* picks a ballot G from one grace period ago as the shard's new *GC floor*, and takes three steps:
//!
//! 1. Every replica durably refuses all ballots up to G, and settles its open votes among them. Nothing more can be chosen up to G.
//! 2. The coordinator catches up with every replica, and then they with it. If recent changes do not suffice for that, the digests of
//!    their rows up to G are compared until they agree. Either way, each replica then has all that was chosen up to G.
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
use crate::replication::catch_up::FetchPurpose;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::catch_up::fetch::fetch;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::input::Replicas;
use crate::replication::quorum::peer_client::PeerClient;
use crate::replication::tombstone_gc::{Agreement, COMPARISONS_MAX, Schedule};
use crate::replication::wire::GcRound;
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
    /// A replica already has a GC floor at least as high.
    Waiting,
    TimedOut,
    /// A replica does not have all rows yet.
    Different,
}

/// Garbage-collects tombstones that are older than `grace`, until the driver ends.
pub(in crate::replication::quorum) async fn collect(handles: Handles, grace: Duration) {
    let check_interval = (grace / CHECKS_PER_GRACE).clamp(CHECK_EVERY_MIN, CHECK_EVERY_MAX);
    let mut collector = Collector {
        schedule: Schedule::new(grace),
        oldest: BTreeMap::new(),
        count_gauge: gauge!(telemetry::TOMBSTONES),
        age_gauge: gauge!(telemetry::TOMBSTONE_AGE),
        handles,
    };
    // A restart brings back step 1's refusals from the journal. Those that a shard's GC floor covers by now are not needed.
    if let Err(error) = floors::drop_covered_refusals(&collector.handles).await {
        tracing::debug!(%error, "refusals that may not be needed any more are kept");
    }
    loop {
        tokio::time::sleep(check_interval).await;
        collector.count().await;
        let now = collector.handles.clock.now();
        // A tombstone's ballot is a timestamp, and so normally gives its age. That fails if ballots are in the future, after clocks were
        // wrong. For that case, record the ceiling now: all ballots below it are at least as old as this sample. Once the sample is old
        // enough, its ceiling can serve as the GC floor.
        collector.schedule.sample_ceiling(now, collector.handles.handshake.durable_ceiling());
        let (due, floor) = collector.schedule.due(now);
        for shard in due {
            collect_shard(&collector.handles, &shard, floor).await;
            // Whatever the outcome, skip the shard for a few checks: an attempt may make every replica read all its rows.
            let skip_until = collector.handles.clock.monotonic() + check_interval * SKIPPED_CHECKS;
            collector.schedule.postpone(&shard, skip_until);
        }
    }
}

/// Requests to collect a shard's tombstones before the usual grace period is over, each with its own period. Shards that are caches use
/// this.
#[derive(Debug, Default)]
pub(in crate::replication::quorum) struct EarlyRequests {
    /// The grace period that was last requested for each shard.
    graces: Mutex<BTreeMap<ShardId, Duration>>,
    /// Wakes `collect_early`.
    requested: Notify,
}

impl EarlyRequests {
    pub(in crate::replication::quorum) fn request(&self, shard: &ShardId, grace: Duration) {
        self.graces.lock().insert(shard.clone(), grace);
        self.requested.notify_one();
    }
}

/// Serves the requests for early collection, until the driver ends.
pub(in crate::replication::quorum) async fn collect_early(handles: Handles, requests: Arc<EarlyRequests>) {
    loop {
        requests.requested.notified().await;
        let graces = std::mem::take(&mut *requests.graces.lock());
        for (shard, grace) in graces {
            let floor = gc_floor_at(handles.clock.now().wall.saturating_sub(nanos(grace)));
            collect_shard(&handles, &shard, floor).await;
        }
    }
}

/// The GC floor for a time, in nanoseconds. Ballots are timestamps. `overwritten` rounds down to an odd number, which no round's ballot is,
/// so that no proposer mistakes the floor for its own write.
fn gc_floor_at(time: i64) -> Ballot {
    Ballot(time).overwritten()
}

/// The state of the periodic task.
struct Collector {
    handles: Handles,
    /// Each shard's tombstone count and oldest tombstone, from which it follows when the shard is due.
    schedule: Schedule,
    /// The ballot of each shard's oldest tombstone, at its last count.
    oldest: BTreeMap<ShardId, Option<Ballot>>,
    /// The number of tombstones on this node.
    count_gauge: Gauge,
    /// The age of the oldest tombstone, in seconds.
    age_gauge: Gauge,
}

impl Collector {
    /// Counts this node's tombstones and updates the metrics.
    async fn count(&mut self) {
        let with_tombstones = self.handles.store.summaries_with_tombstones();
        // The schedule forgets all other shards, and returns those whose tombstones have changed since they were last counted.
        let to_recount = self.schedule.retain_and_list_uncounted(&with_tombstones);
        self.oldest.retain(|shard, _| with_tombstones.contains_key(shard));
        self.handles.gc_failures.lock().retain(|shard| with_tombstones.contains_key(shard));
        for shard in to_recount {
            let oldest = self.oldest.remove(&shard).flatten();
            let tombstone_checksum = with_tombstones.get(&shard).map_or(0, |summary| summary.sum.dead);
            let counted = match self.handles.store.find(&shard).await {
                Ok(Some(copy)) => blocking(move || copy.recount_tombstones(oldest)).await,
                Ok(None) => continue,
                Err(error) => Err(error.into()),
            };
            match counted {
                Ok(tombstones) => {
                    self.oldest.insert(shard.clone(), tombstones.oldest);
                    self.schedule.record_count(shard, tombstone_checksum, tombstones);
                }
                Err(HelperError::Store(store::Error::Closed) | HelperError::Stopping) => {}
                Err(error) => tracing::debug!(%shard, %error, "deletions could not be counted"),
            }
        }
        self.count_gauge.set(self.schedule.total() as f64);
        self.age_gauge.set(self.schedule.age(self.handles.clock.now()).as_secs_f64());
    }
}

/// Collects one shard up to this GC floor if that is this node's job, and records the outcome in the metrics and the log.
pub(super) async fn collect_shard(handles: &Handles, shard: &ShardId, floor: Ballot) {
    let forget_failures = || handles.gc_failures.lock().retain(|other| other != shard);
    let collected = match floors::peers_if_coordinator(handles, shard).await {
        Ok(Some(Replicas { peers, epoch })) => {
            let gc_round = GcRound { shard: shard.clone(), floor, epoch };
            let ended = tokio::time::timeout(COLLECT_WITHIN, run_steps(handles, &gc_round, &peers)).await;
            ended.unwrap_or(Ok(Collected::TimedOut))
        }
        // Another node is the shard's home, a replica is unreachable, the voters are changing, or this node has stopped voting.
        Ok(None) => return forget_failures(),
        Err(error) => Err(error),
    };
    let outcome = match &collected {
        Ok(Collected::Done) => "done",
        Ok(Collected::Waiting | Collected::TimedOut) => "waiting",
        Ok(Collected::Different) => "different",
        Err(_) => "failed",
    };
    metrics::counter!(telemetry::COLLECTIONS, "outcome" => outcome).increment(1);
    if matches!(collected, Ok(Collected::Done | Collected::Waiting)) {
        forget_failures();
    } else if handles.gc_failures.lock().add(shard) {
        let why = match &collected {
            Err(error) => error.to_string(),
            Ok(Collected::TimedOut) => format!("it took more than {COLLECT_WITHIN:?}"),
            Ok(_) => "the replicas' old rows differ".to_owned(),
        };
        tracing::warn!(
            %shard, why,
            "the tombstones of this shard keep failing to be collected; see docs/alerts.md on OutriggerCollectionFailing"
        );
    }
    match collected {
        Ok(outcome) => tracing::debug!(%shard, %floor, ?outcome, "old tombstones were checked"),
        Err(error) => tracing::debug!(%shard, %floor, %error, "old deletions are remembered for longer"),
    }
}

/// Runs the three steps of a collection (see the top of the file), on this node and on the other replicas, `peers`.
async fn run_steps(handles: &Handles, gc_round: &GcRound, peers: &[NodeId]) -> Result<Collected, HelperError> {
    let peers: Vec<_> = peers.iter().map(|peer| PeerClient::new(peer, handles)).collect();
    // Step 1: all replicas refuse old ballots. Each answers with its current GC floor and the id of its disk.
    let mine = floors::refuse_old_ballots(handles, gc_round).await?;
    let theirs = try_join_all(peers.iter().map(|peer| peer.refuse_old_ballots(gc_round))).await?;
    let highest_floor = theirs.iter().map(|refused| refused.floor).fold(mine.floor, Ballot::max);
    if highest_floor >= gc_round.floor {
        return Ok(Collected::Waiting);
    }
    // Step 2.
    let are_floors_equal = theirs.iter().all(|refused| refused.floor == mine.floor);
    let have_caught_up = are_floors_equal && exchange_changes(handles, gc_round, &peers).await.is_ok();
    if !have_caught_up && !old_rows_agree(handles, gc_round, &peers, highest_floor).await? {
        return Ok(Collected::Different);
    }
    // Step 3: raise the floors. A replica whose disk was replaced since step 1 declines, because the new disk was not compared.
    floors::raise_gc_floor(handles, gc_round, mine.storage_id).await?;
    try_join_all(peers.iter().zip(&theirs).map(|(peer, refused)| peer.raise_gc_floor(gc_round, refused.storage_id)))
        .await?;
    Ok(Collected::Done)
}

/// Gives every replica each row that any of them has, or a newer one, without a read of the whole shard.
async fn exchange_changes(handles: &Handles, gc_round: &GcRound, peers: &[PeerClient<'_>]) -> Result<(), HelperError> {
    for peer in peers {
        fetch(handles, peer.node, &gc_round.shard, FetchPurpose::Collection).await?;
    }
    let request = PeerMessage::CatchUp(gc_round.clone());
    try_join_all(peers.iter().map(|peer| peer.send_acked(&request))).await.map(drop)
}

/// Compares the replicas' digests of their old rows, in up to `COMPARISONS_MAX` passes. The digests leave out the tombstones up to
/// `highest_floor`, because some replica has dropped those already.
///
/// A digest has one checksum for each bucket of keys. New writes replace old rows at a different moment on each replica, so all buckets
/// seldom agree at once. It is enough that each bucket has agreed in some pass.
async fn old_rows_agree(
    handles: &Handles,
    gc_round: &GcRound,
    peers: &[PeerClient<'_>],
    highest_floor: Ballot,
) -> Result<bool, HelperError> {
    let mut agreement = Agreement::default();
    for pass in 0..COMPARISONS_MAX {
        if pass > 0 {
            tokio::time::sleep(RECHECK_PAUSE).await;
        }
        let mut digests = try_join_all(peers.iter().map(|peer| peer.old_rows_digest(gc_round, highest_floor))).await?;
        digests.push(floors::old_rows_digest(handles, gc_round, highest_floor).await?);
        let every_bucket_has_agreed = agreement.compare(&digests);
        if every_bucket_has_agreed {
            return Ok(true);
        }
    }
    Ok(false)
}
