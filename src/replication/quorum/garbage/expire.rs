//! Deletes expired values in the background (rule 15 of docs/protocol.md). Reads already hide them.
//!
//! Each key is deleted by its home. Safety does not depend on that: if two nodes delete a key at once, the second finds nothing.
//!
//! Keys go in *groups* (`groups.rs`). A *turn* is one time slice of this work on one shard.
//!
//! ```text
//!   shards that are due ──► first turn: no backlog? ── yes ──► deleted at once
//!                                 │ no
//!                                 └──► backlog: one group in each turn, then a pause
//! ```
//!
//! First turns and backlogs each have a round-robin queue, so no first turn waits for a backlog. After each group of a backlog, the task
//! sleeps many times as long as the deletion took. That leaves most of a node's time to its clients, and slows deletions under load. It
//! does not sleep if disk space is tight.
//!
//! The expired fields of hashes (`fields.rs`) have a third queue, so that no key waits for them.
//!
//! A shard whose events are [awaited](super::awaited_expiry) gets one first turn after the other instead. Each takes the values that have
//! expired last, so that no key waits behind an earlier mass of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use metrics::counter;

use super::awaited_expiry::{is_awaited, notify_replicas};
use super::fields;
use super::groups::{BYTES_MAX, KEYS_MAX, delete_group, sleep_unless_disk_is_tight, split_into_groups};
use super::homes::Homes;
use super::round_robin::RoundRobin;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::store::expiry::{ExpiryOrder, ExpiryScan};
use crate::telemetry;
use crate::types::{Key, ShardId};

/// How often this node looks for shards that are due. Clients wait for the events of expiry. It is less than an idle voter's tick, so that
/// such a node looks at each tick, and wakes for nothing else.
const CHECK_EVERY: Duration = Duration::from_millis(400);
/// If another home has left a value for this long, the replicas are asked whether they have the rows.
const OVERDUE_AFTER: Duration = Duration::from_secs(2);
/// How many first turns run at once.
const FIRST_TURNS_MAX: usize = 4;
/// The most groups that a first turn deletes.
const FIRST_GROUPS_MAX: usize = SCANNED_MAX / KEYS_MAX;
/// After a deletion, a shard without a backlog sleeps as long as the deletion took, but at most this long.
const FIRST_PAUSE_MAX: Duration = Duration::from_millis(50);
/// How many backlogs keep their list of keys between turns. The others are scanned again in each turn.
const CACHED_SCANS_MAX: usize = 8;
/// How many values a scan of a backlog returns if its list cannot be kept.
const UNCACHED_SCANNED_MAX: usize = 600;
/// How many values any other scan returns. A shard with that many has a backlog.
pub(super) const SCANNED_MAX: usize = 5_000;
/// After a deletion the task sleeps this many times as long as it took. A million values are then gone in about an
/// hour.
const PAUSE_FACTOR: f64 = 64.0;
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The sleeps shrink with the age of the expired values, and reach zero at this age, which means that the backlog keeps
/// growing.
const NO_PAUSE_AGE: Duration = Duration::from_secs(2 * 3600);

/// The expired keys that a scan of a shard found for this node to delete.
#[derive(Default)]
pub(super) struct ExpiredKeys {
    pub(super) groups: VecDeque<Vec<Key>>,
    /// Bytes of the keys and values of all groups, at the time of the scan.
    pub(super) bytes: usize,
    /// The hashes with expired fields.
    hashes: Vec<Key>,
    /// How long ago the first value or field expired.
    age: Duration,
    /// The scan stopped at its limit.
    has_more: bool,
    /// With those of other homes, they are enough for a backlog.
    is_many: bool,
}

impl ExpiredKeys {
    fn is_backlog(&self) -> bool {
        self.has_more || self.groups.len() > FIRST_GROUPS_MAX
    }
}

/// What a shard's first turn has done.
enum FirstTurn {
    Deleted {
        hashes: Vec<Key>,
    },
    /// It found no values for this node to delete, or too many for a first turn.
    OnlyScanned(ExpiredKeys),
}

/// The shards that wait for a turn.
struct TurnQueues {
    first_turns: RoundRobin,
    backlogs: RoundRobin,
    purges: RoundRobin,
    /// The shards that are in each queue, or in one of its turns.
    with_first_turn: BTreeSet<ShardId>,
    with_backlog: BTreeSet<ShardId>,
    with_purge: BTreeSet<ShardId>,
    /// The keys that remain of a backlog's last scan, for its next turn.
    cached_scans: BTreeMap<ShardId, ExpiredKeys>,
}

impl TurnQueues {
    fn new() -> Self {
        Self {
            // An org's newest shard gets every second turn, so that it need not wait behind a long queue.
            first_turns: RoundRobin::from_both_ends(FIRST_TURNS_MAX),
            backlogs: RoundRobin::in_order(),
            purges: RoundRobin::in_order(),
            with_first_turn: BTreeSet::new(),
            with_backlog: BTreeSet::new(),
            with_purge: BTreeSet::new(),
            cached_scans: BTreeMap::new(),
        }
    }

    /// Queues a shard that has expired values for its first turn. One with a backlog gets that only if it `is_awaited`.
    fn add(&mut self, shard: ShardId, is_awaited: impl Fn(&ShardId) -> bool) {
        if (!self.with_backlog.contains(&shard) || is_awaited(&shard)) && self.with_first_turn.insert(shard.clone()) {
            self.first_turns.enqueue(shard);
        }
    }

    fn end_first_turn(&mut self, shard: ShardId, result: Result<FirstTurn, HelperError>) {
        let remaining = result.map(|turn| match turn {
            FirstTurn::Deleted { hashes } => ExpiredKeys { hashes, ..ExpiredKeys::default() },
            FirstTurn::OnlyScanned(found) => {
                self.first_turns.note_cheap_turn(&shard.org);
                found
            }
        });
        self.first_turns.end_turn(&shard);
        self.with_first_turn.remove(&shard);
        self.requeue(shard, remaining);
    }

    fn end_backlog_turn(&mut self, shard: ShardId, remaining: Result<ExpiredKeys, HelperError>) {
        self.backlogs.end_turn(&shard);
        self.with_backlog.remove(&shard);
        self.requeue(shard, remaining);
    }

    fn end_purge_turn(&mut self, shard: &ShardId, result: Result<(), HelperError>) {
        self.purges.end_turn(shard);
        self.with_purge.remove(shard);
        if let Err(error) = result {
            tracing::debug!(%shard, %error, "expired fields are removed later");
        }
    }

    /// Queues the shard for a purge if its turn has found expired fields, and as a backlog if it has left expired values. Otherwise, or after an
    /// error, it waits until it is due again.
    fn requeue(&mut self, shard: ShardId, remaining: Result<ExpiredKeys, HelperError>) {
        let mut remaining = remaining.unwrap_or_else(|error| {
            tracing::debug!(%shard, %error, "expired values are deleted later");
            ExpiredKeys::default()
        });
        if !std::mem::take(&mut remaining.hashes).is_empty() && self.with_purge.insert(shard.clone()) {
            self.purges.enqueue(shard.clone());
        }
        if (remaining.groups.is_empty() && !remaining.has_more) || !self.with_backlog.insert(shard.clone()) {
            return;
        }
        if !remaining.groups.is_empty() && self.can_cache_scan() {
            self.cached_scans.insert(shard.clone(), remaining);
        }
        self.backlogs.enqueue(shard);
    }

    fn can_cache_scan(&self) -> bool {
        self.cached_scans.len() < CACHED_SCANS_MAX
    }
}

/// Deletes what has expired, until the driver ends.
pub(in crate::replication::quorum) async fn delete_expired(handles: Handles) {
    let handles = &handles;
    let mut queues = TurnQueues::new();
    let (mut running_first_turns, mut running_backlog_turns) = (FuturesUnordered::new(), FuturesUnordered::new());
    let mut running_purges = FuturesUnordered::new();
    let mut check_timer = tokio::time::interval(CHECK_EVERY);
    check_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    check_timer.reset();
    loop {
        while let Some(shard) = queues.first_turns.begin_turn() {
            running_first_turns.push(async move { (first_turn(handles, &shard).await, shard) });
        }
        while let Some(shard) = queues.backlogs.begin_turn() {
            let cached = queues.cached_scans.remove(&shard);
            // A long scan pays only if its result can be kept for the next turns.
            let limit = if queues.can_cache_scan() { SCANNED_MAX } else { UNCACHED_SCANNED_MAX };
            running_backlog_turns.push(async move { (backlog_turn(handles, &shard, cached, limit).await, shard) });
        }
        while let Some(shard) = queues.purges.begin_turn() {
            running_purges.push(async move { (purge_turn(handles, &shard).await, shard) });
        }
        tokio::select! {
            biased;
            _ = handles.idle.delay_while_idle().then(|()| check_timer.tick()) => {
                for shard in handles.store.shards_with_expired() {
                    queues.add(shard, |shard| is_awaited(handles, shard));
                }
            }
            Some((remaining, shard)) = running_backlog_turns.next() => queues.end_backlog_turn(shard, remaining),
            Some((result, shard)) = running_first_turns.next() => queues.end_first_turn(shard, result),
            Some((result, shard)) = running_purges.next() => queues.end_purge_turn(&shard, result),
        }
    }
}

/// Deletes a shard's expired values unless they are a backlog that nobody waits for.
async fn first_turn(handles: &Handles, shard: &ShardId) -> Result<FirstTurn, HelperError> {
    let is_awaited = is_awaited(handles, shard);
    let order = if is_awaited { ExpiryOrder::LatestFirst } else { ExpiryOrder::EarliestFirst };
    let found = scan_expired(handles, shard, order, SCANNED_MAX).await?;
    if found.is_many || found.age >= OVERDUE_AFTER {
        notify_replicas(handles, shard);
    }
    if found.groups.is_empty() || (found.is_backlog() && !is_awaited) {
        return Ok(FirstTurn::OnlyScanned(found));
    }
    for keys in found.groups.into_iter().take(FIRST_GROUPS_MAX) {
        let Some(took) = delete(handles, shard, keys).await? else { break };
        sleep_unless_disk_is_tight(handles, took.min(FIRST_PAUSE_MAX)).await;
    }
    Ok(FirstTurn::Deleted { hashes: found.hashes })
}

/// Removes expired fields. It scans again, so that no list of keys is kept for the shards that wait.
async fn purge_turn(handles: &Handles, shard: &ShardId) -> Result<(), HelperError> {
    let found = scan_expired(handles, shard, ExpiryOrder::EarliestFirst, SCANNED_MAX).await?;
    fields::purge(handles, shard, found.hashes).await
}

/// Deletes one group from the `cached` scan, or from a new one, and returns the remaining keys. If it makes no progress it returns none,
/// so that the shard gets no turn until it is due again.
async fn backlog_turn(
    handles: &Handles,
    shard: &ShardId,
    cached: Option<ExpiredKeys>,
    limit: usize,
) -> Result<ExpiredKeys, HelperError> {
    if is_awaited(handles, shard) {
        return Ok(ExpiredKeys::default());
    }
    let mut found = match cached {
        Some(found) => found,
        None => scan_expired(handles, shard, ExpiryOrder::EarliestFirst, limit).await?,
    };
    let Some(keys) = found.groups.pop_front() else { return Ok(ExpiredKeys::default()) };
    let count = keys.len();
    let Some(took) = delete(handles, shard, keys).await? else { return Ok(ExpiredKeys::default()) };
    let pause =
        if found.is_backlog() { pause_after_deletion(took, count, found.age) } else { took.min(FIRST_PAUSE_MAX) };
    sleep_unless_disk_is_tight(handles, pause).await;
    Ok(found)
}

/// Scans for up to `limit` expired values, and keeps those whose home is this node.
pub(super) async fn scan_expired(
    handles: &Handles,
    shard: &ShardId,
    order: ExpiryOrder,
    limit: usize,
) -> Result<ExpiredKeys, HelperError> {
    let Some(copy) = handles.store.find(shard).await? else { return Ok(ExpiredKeys::default()) };
    let shared_copy = Arc::clone(&copy);
    let ExpiryScan { values: mut expired, hashes } =
        blocking(move || shared_copy.expired_in_order(order, limit)).await?;
    if expired.is_empty() && hashes.is_empty() {
        return Ok(ExpiredKeys::default());
    }
    let first = expired.iter().chain(&hashes).min_by_key(|value| value.expires);
    let age = first.map_or(0, |first| handles.store.time().saturating_sub(first.expires.0));
    let age = Duration::from_nanos(u64::try_from(age).unwrap_or(0));
    let has_more = expired.len() >= limit;
    let is_many = has_more || expired.iter().map(|value| value.bytes).sum::<usize>() > FIRST_GROUPS_MAX * BYTES_MAX / 2;
    if is_many {
        copy.keep_due();
    }
    let mut homes = Homes::of(handles, shard).await;
    if age >= OVERDUE_AFTER && first.is_some_and(|first| !homes.is_own(&first.key)) {
        homes.exclude_incomplete(handles).await;
    }
    expired.retain(|value| homes.is_own(&value.key));
    let hashes = hashes.into_iter().map(|hash| hash.key).filter(|key| homes.is_own(key)).collect();
    let bytes = expired.iter().map(|value| value.bytes).sum();
    let groups = split_into_groups(expired.into_iter().map(|value| (value.key, value.bytes))).into();
    Ok(ExpiredKeys { groups, bytes, hashes, age, has_more, is_many })
}

/// Deletes the expired ones among these keys. Returns how long that took, or `None` if the transaction was not
/// accepted.
pub(super) async fn delete(
    handles: &Handles,
    shard: &ShardId,
    keys: Vec<Key>,
) -> Result<Option<Duration>, HelperError> {
    let count = keys.len();
    let Some(took) = delete_group(handles, shard, keys).await? else { return Ok(None) };
    counter!(telemetry::EXPIRED).increment(count as u64);
    handles.store.removed().expired.fetch_add(count as u64, Ordering::Relaxed);
    Ok(Some(took))
}

/// How long to sleep after a deletion, given its duration, its number of keys, and how long ago the first one expired.
fn pause_after_deletion(took: Duration, keys: usize, age: Duration) -> Duration {
    let share_of_full_group = keys as f64 / KEYS_MAX as f64;
    // Falls from 1 for values that have just expired to 0 at the age `NO_PAUSE_AGE`.
    let age_factor = 1.0 - age.div_duration_f64(NO_PAUSE_AGE).min(1.0);
    took.mul_f64(PAUSE_FACTOR * share_of_full_group * age_factor).min(PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_are_shorter_the_longer_ago_values_expired() {
        let pause_after_deletion = |took, keys, age| pause_after_deletion(Duration::from_millis(took), keys, age);
        assert_eq!(pause_after_deletion(10, KEYS_MAX, Duration::ZERO), Duration::from_millis(640));
        assert_eq!(pause_after_deletion(10, KEYS_MAX / 2, NO_PAUSE_AGE / 2), Duration::from_millis(160));
        assert_eq!(pause_after_deletion(10, KEYS_MAX, NO_PAUSE_AGE * 2), Duration::ZERO);
        assert_eq!(pause_after_deletion(60_000, KEYS_MAX, Duration::ZERO), PAUSE_MAX);
    }
}
