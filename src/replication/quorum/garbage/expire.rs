//! Deletes expired values in the background (rule 15 of docs/protocol.md). Reads already hide them.
//!
//! Each key is deleted by its home. Safety does not depend on that: if two nodes delete a key at once, the second finds nothing.
//!
//! Like any round, a transaction deletes those of its keys that have expired. So an empty transaction on a *group* of keys does the
//! work, at half the cost of one round per key. A *turn* is one time slice of this work on one shard.
//!
//! ```text
//!   shards that are due ──► first turn: few values? ── yes ──► deleted at once
//!                                 │ no
//!                                 └──► backlog: one group in each turn, then a rest
//! ```
//!
//! First turns and backlogs each have a round-robin queue, a [`RoundRobin`], so no first turn waits for a backlog. After each group of a
//! backlog, the task sleeps many times as long as the deletion took. That leaves most of a node's time to its clients, and slows
//! deletions under load. It does not sleep if disk space is tight.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use metrics::counter;

use super::round_robin::RoundRobin;
use crate::clock::Clock as _;
use crate::replication::Decision;
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking, connected};
use crate::replication::register::OnLoss;
use crate::store::FreeSpace;
use crate::store::expiry::Expired;
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Condition};
use crate::telemetry;
use crate::types::{Key, ShardId};

/// How often this node scans for expired values.
pub(super) const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A shard with at least this many expired values has a backlog.
const BACKLOG_MIN: usize = 300;
/// How many first turns run at once.
const FIRST_TURNS_MAX: usize = 4;
/// The most groups that a first turn deletes.
const FIRST_GROUPS_MAX: usize = 3;
/// After a deletion, a first turn sleeps as long as the deletion took, but at most this long.
const FIRST_REST_MAX: Duration = Duration::from_millis(50);
/// How many backlogs keep their list of keys between turns. The others are scanned again in each turn.
const KEPT_MAX: usize = 8;
/// How many values one scan of a backlog returns, if its list can be kept.
pub(super) const SCANNED_MAX: usize = 5_000;
/// Maximum number of keys in one deletion. Each deletion briefly delays other requests, so at the same rate of keys, large groups
/// disturb fewer of them: with 24 keys per group the p99 of reads rose by 80%, with 100 by 25%.
const KEYS_MAX: usize = 100;
/// How many bytes of keys and values are deleted at once. Votes carry them.
const BYTES_MAX: usize = 256 << 10;
/// How long one deletion may take. What was not deleted is found again.
const DELETE_WITHIN: Duration = Duration::from_secs(5);
/// After a deletion the task sleeps this many times as long as it took. A million values are then gone in about an
/// hour.
const REST: f64 = 64.0;
const REST_MAX: Duration = Duration::from_secs(5);
/// The sleeps shrink with the age of the expired values, and reach zero at this age, which means that the backlog keeps
/// growing.
const LATE: Duration = Duration::from_secs(2 * 3600);

/// The expired keys that a scan of a shard found for this node to delete.
#[derive(Default)]
pub(super) struct ExpiredKeys {
    pub(super) groups: VecDeque<Vec<Key>>,
    /// Bytes of the keys and values of all groups, at the time of the scan.
    pub(super) bytes: usize,
    /// How long ago the first value expired.
    age: Duration,
    /// The scan stopped at its limit.
    has_more: bool,
}

/// Deletes what has expired, until the driver ends.
pub(in crate::replication::quorum) async fn delete_expired(handles: Handles) {
    let handles = &handles;
    // `due` queues shards for their first turn, and `backlogs` for later turns, one at a time. `begin` returns a shard whose turn may
    // start, and `end` finishes that turn.
    let (mut due, mut backlogs) = (RoundRobin::from_both_ends(FIRST_TURNS_MAX), RoundRobin::in_order());
    let (mut first_turns, mut backlog_turns) = (FuturesUnordered::new(), FuturesUnordered::new());
    // The shards that are queued or in a turn, and the scan results that are kept for a backlog's next turn.
    let (mut in_round_robin, mut kept) = (BTreeSet::new(), BTreeMap::new());
    let mut looks = tokio::time::interval(CHECK_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    looks.reset();
    loop {
        while let Some(shard) = due.begin() {
            first_turns.push(async move { (first_turn(handles, &shard).await, shard) });
        }
        while let Some(shard) = backlogs.begin() {
            let found = kept.remove(&shard);
            let limit = if kept.len() < KEPT_MAX { SCANNED_MAX } else { 2 * BACKLOG_MIN };
            backlog_turns.push(async move { (backlog_turn(handles, &shard, found, limit).await, shard) });
        }
        // Queue the shards that have become due, or wait for a turn to end. `left` is what that turn found and did not delete. A first turn
        // that only scanned was cheap, and `discount` tells the queue so.
        let (left, shard) = tokio::select! {
            biased;
            _ = looks.tick() => {
                let shards = handles.manager.shards_with_expired().into_iter();
                shards.filter(|shard| in_round_robin.insert(shard.clone())).for_each(|shard| due.join(shard));
                continue;
            }
            Some(ended) = backlog_turns.next() => ended,
            Some((left, shard)) = first_turns.next() => {
                if matches!(left, Ok(Some(_))) {
                    due.discount(&shard.org);
                }
                (left.map(Option::unwrap_or_default), shard)
            }
        };
        due.end(&shard);
        backlogs.end(&shard);
        let left = left.inspect_err(|error| tracing::debug!(%shard, %error, "expired values are deleted later"));
        let left = left.unwrap_or_default();
        if left.groups.is_empty() && !left.has_more {
            in_round_robin.remove(&shard);
            continue;
        }
        if !left.groups.is_empty() && kept.len() < KEPT_MAX {
            kept.insert(shard.clone(), left);
        }
        backlogs.join(shard);
    }
}

/// Deletes a shard's expired values if there are only a few. If it deletes nothing, it returns what its scan found.
async fn first_turn(handles: &Handles, shard: &ShardId) -> Result<Option<ExpiredKeys>, HelperError> {
    let found = look(handles, shard, BACKLOG_MIN).await?;
    if found.has_more || !(1..=FIRST_GROUPS_MAX).contains(&found.groups.len()) {
        return Ok(Some(found));
    }
    for keys in found.groups {
        let Some(took) = delete(handles, shard, keys).await? else { break };
        pause(handles, took.min(FIRST_REST_MAX)).await;
    }
    Ok(None)
}

/// Deletes one group from what was `found` before, or from a new scan. A shard that makes no progress gets no turn until it is due
/// again.
async fn backlog_turn(
    handles: &Handles,
    shard: &ShardId,
    found: Option<ExpiredKeys>,
    limit: usize,
) -> Result<ExpiredKeys, HelperError> {
    let mut found = match found {
        Some(found) => found,
        None => look(handles, shard, limit).await?,
    };
    let Some(keys) = found.groups.pop_front() else { return Ok(ExpiredKeys::default()) };
    let count = keys.len();
    let Some(took) = delete(handles, shard, keys).await? else { return Ok(ExpiredKeys::default()) };
    pause(handles, rest(took, count, found.age)).await;
    Ok(found)
}

/// Scans for up to `limit` expired values, and keeps those whose home is this node.
pub(super) async fn look(handles: &Handles, shard: &ShardId, limit: usize) -> Result<ExpiredKeys, HelperError> {
    let Some(open) = handles.manager.find(shard).await? else { return Ok(ExpiredKeys::default()) };
    let mut expired = blocking(move || open.expired(limit)).await?;
    let Some(first) = expired.first() else { return Ok(ExpiredKeys::default()) };
    let age = Duration::from_nanos(u64::try_from(handles.manager.time().saturating_sub(first.expires.0)).unwrap_or(0));
    let has_more = expired.len() >= limit;
    let (here, membership) = (connected(handles).await, handles.handshake.membership());
    expired.retain(|value| {
        let home = membership.home(shard, &value.key, |member| here.contains(&member.replica()));
        home.is_some_and(|home| home.node == handles.handshake.node())
    });
    let bytes = expired.iter().map(|value| value.bytes).sum();
    Ok(ExpiredKeys { groups: groups(expired).into(), bytes, age, has_more })
}

/// Deletes the expired ones among these keys. Returns how long that took, or `None` if the transaction was not
/// accepted.
pub(super) async fn delete(
    handles: &Handles,
    shard: &ShardId,
    keys: Vec<Key>,
) -> Result<Option<Duration>, HelperError> {
    let (began, count) = (handles.clock.monotonic(), keys.len());
    let (shard, transaction) = (shard.clone(), nothing_on(keys));
    let deletion =
        |reply| Input::Transact { shard, transaction, timeout: Some(DELETE_WITHIN), on_loss: OnLoss::Retry, reply };
    let Some(Decision::Accept(_)) = handles.ask(deletion).await? else { return Ok(None) };
    counter!(telemetry::EXPIRED).increment(count as u64);
    handles.manager.removed().expired.fetch_add(count as u64, Ordering::Relaxed);
    Ok(Some(handles.clock.monotonic().saturating_sub(began)))
}

/// Sleeps, unless disk space is tight.
async fn pause(handles: &Handles, rest: Duration) {
    if handles.manager.free_space() == FreeSpace::Plenty {
        tokio::time::sleep(rest).await;
    }
}

/// How long to sleep after a deletion, given its duration, its number of keys, and how long ago the first one expired.
fn rest(took: Duration, keys: usize, age: Duration) -> Duration {
    let share = keys as f64 / KEYS_MAX as f64;
    // Falls from 1 for values that have just expired to 0 at the age `LATE`.
    let patience = 1.0 - age.div_duration_f64(LATE).min(1.0);
    took.mul_f64(REST * share * patience).min(REST_MAX)
}

/// A transaction on these keys that changes nothing itself: it deletes the first key only if all are absent. That deletion makes it a
/// write, which starts with a Prepare. A read would send the Prepare only after it had seen that values have expired.
fn nothing_on(keys: Vec<Key>) -> Transaction {
    let then = keys.first().map(|key| (key.clone(), Change::Del)).into_iter().collect();
    let when = keys.into_iter().map(|key| (key, Condition::Absent)).collect();
    Transaction { when, then, ..Transaction::default() }
}

/// Splits expired values into groups that are deleted together.
fn groups(expired: Vec<Expired>) -> Vec<Vec<Key>> {
    let mut groups: Vec<Vec<Key>> = Vec::new();
    let mut room = 0;
    for Expired { key, bytes, .. } in expired {
        match groups.last_mut() {
            Some(group) if group.len() < KEYS_MAX && bytes <= room => {
                group.push(key);
                room -= bytes;
            }
            _ => {
                groups.push(vec![key]);
                room = BYTES_MAX.saturating_sub(bytes);
            }
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Expiry;

    #[test]
    fn rests_are_shorter_the_longer_ago_values_expired() {
        let rest = |took, keys, age| rest(Duration::from_millis(took), keys, age);
        assert_eq!(rest(10, KEYS_MAX, Duration::ZERO), Duration::from_millis(640));
        assert_eq!(rest(10, KEYS_MAX / 2, LATE / 2), Duration::from_millis(160));
        assert_eq!(rest(10, KEYS_MAX, LATE * 2), Duration::ZERO);
        assert_eq!(rest(60_000, KEYS_MAX, Duration::ZERO), REST_MAX);
    }

    #[test]
    fn groups_have_few_keys_and_few_bytes() {
        let sizes = |bytes: &[usize]| {
            let expired = bytes.iter().enumerate();
            let expired = expired.map(|(n, &bytes)| Expired {
                key: Key::parse(&format!("k{n}")).unwrap(),
                bytes,
                expires: Expiry(0),
            });
            groups(expired.collect()).iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert!(sizes(&[]).is_empty());
        assert_eq!(sizes(&[10; 250]), [100, 100, 50]);
        assert_eq!(sizes(&[BYTES_MAX, 1, BYTES_MAX * 4, BYTES_MAX - 1, 1, 1]), [1, 1, 1, 2, 1]);
    }
}
