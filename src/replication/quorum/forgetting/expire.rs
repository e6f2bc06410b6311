//! Deletes expired values (rule 15), in the background: nobody sees them any more.
//!
//! The home of a key does it. That is a hint: two nodes that do it at once do no harm, as the second finds nothing.
//!
//! A transaction on some keys has those deleted that have expired, as any round does. For many keys that costs half of what
//! a round for each would. After it this node rests for several times as long as it took. So deletions leave most of a node's
//! time to its clients, and the more these need, the slower deletions go. It does not rest where room on the disk is tight.

use std::time::Duration;

use metrics::counter;

use crate::clock::Clock as _;
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Error, Handles, blocking, connected};
use crate::store::Room;
use crate::store::expiry::Expired;
use crate::store::replicator::Decision;
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Condition};
use crate::telemetry;
use crate::types::{Key, ShardId};

/// How often this node looks for expired values.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How many of a shard are looked at each time.
const LOOKED_AT_MAX: usize = 5_000;
/// How many are deleted at once. Others have to wait a little for each such deletion. So many keys a minute disturb fewer of them
/// in large groups: with 24 in each, the p99 of reads rose by four fifths, with 100 by a quarter.
const KEYS_MAX: usize = 100;
/// How many bytes of keys and values are deleted at once. Votes carry them.
const BYTES_MAX: usize = 256 << 10;
/// How long one deletion may take. What was not deleted is found again.
const DELETE_WITHIN: Duration = Duration::from_secs(5);
/// How many times as long as a deletion took this node rests after it. So a million are gone after about an hour.
const REST: f64 = 64.0;
const REST_MAX: Duration = Duration::from_secs(5);
/// The longer ago values expired, the shorter the rests. There are none for what expired so long ago: there is more of it all
/// the time.
const LATE: Duration = Duration::from_secs(2 * 3600);

/// Deletes what has expired, until the driver ends.
pub(in crate::replication::quorum) async fn delete_expired(handles: Handles) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        for shard in handles.manager.shards_with_expired() {
            if let Err(error) = see_to(&handles, &shard).await {
                tracing::debug!(%shard, %error, "expired values are deleted later");
            }
        }
    }
}

async fn see_to(handles: &Handles, shard: &ShardId) -> Result<(), Error> {
    let Some(open) = handles.manager.find(shard).await? else { return Ok(()) };
    let mut expired = blocking(move || open.expired(LOOKED_AT_MAX)).await?;
    let age = expired.first().map_or(0, |first| handles.manager.time().saturating_sub(first.expires.0));
    let age = Duration::from_nanos(u64::try_from(age).unwrap_or(0));
    let (here, membership) = (connected(handles).await, handles.greeter.membership());
    expired.retain(|value| {
        let home = membership.home(shard, &value.key, |member| here.contains(&member.replica()));
        home.is_some_and(|home| home.node == handles.greeter.node())
    });
    for keys in groups(expired) {
        let (began, count) = (handles.clock.now().monotonic, keys.len());
        let (shard, transaction) = (shard.clone(), nothing_on(keys));
        let deletion = |reply| Input::Transact { shard, transaction, timeout: Some(DELETE_WITHIN), reply };
        if let Some(Decision::Accept(_)) = handles.ask(deletion).await? {
            counter!(telemetry::EXPIRED).increment(count as u64);
        }
        let took = handles.clock.now().monotonic.saturating_sub(began);
        if handles.manager.room() == Room::Plenty {
            tokio::time::sleep(rest(took, count, age)).await;
        }
    }
    Ok(())
}

/// How long to rest after a deletion of so many keys, the first of which expired so long ago.
fn rest(took: Duration, keys: usize, age: Duration) -> Duration {
    let share = keys as f64 / KEYS_MAX as f64;
    let patience = 1.0 - age.div_duration_f64(LATE).min(1.0);
    took.mul_f64(REST * share * patience).min(REST_MAX)
}

/// Changes nothing: it deletes a key if that is absent. It may write, so it begins with promises, which a read would ask for only
/// once it has seen that values have expired.
fn nothing_on(keys: Vec<Key>) -> Transaction {
    let then = keys.first().map(|key| (key.clone(), Change::Del)).into_iter().collect();
    let when = keys.into_iter().map(|key| (key, Condition::Absent)).collect();
    Transaction { when, then, ..Transaction::default() }
}

/// Those that are deleted together.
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
