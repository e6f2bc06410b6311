//! Values that expire: what clients see of them, and what the file keeps.
//!
//! The helpers are in `mod.rs`, and `START_TIME` is the time at which the test clock starts. `wait_applied` followed by
//! `invalidate_cached_rows` moves all rows into the file and invalidates the row cache, so that the next read has to use the file.

use super::*;
use crate::store::expiry::Expired;
use crate::store::update::{Change, Update, Verdict};
use crate::store::{ListQuery, PageQuery};
use crate::types::Expiry;

const SECOND: i64 = 1_000_000_000;

/// Writes a value that expires this many seconds after the clock's start.
async fn put_for(shard: &Shard, name: &str, seconds: i64) {
    let value = Value::from("v").expiring(Some(Expiry(START_TIME + seconds * SECOND)));
    shard.update(&key(name), Update::put(value), None).await.unwrap();
}

#[tokio::test]
async fn an_expired_value_is_not_shown_and_found_again_after_a_restart() {
    let (dir, clock, store) = store_with_manual_clock();
    let shard = store.get(&shard_a()).await.unwrap();
    for (name, seconds) in [("early", 10), ("late", 20)] {
        put_for(&shard, name, seconds).await;
    }
    shard.put("never", "v").await.unwrap();
    // Returns the visible keys, after checking that every way to list, count or read keys agrees on them.
    let shown = async |shard: &Shard| {
        let listed: Vec<_> = listed(shard, "").await.into_iter().map(|(key, _)| key).collect();
        let keys = PageQuery { keys_only: true, ..PageQuery::prefix("") };
        let paged: Vec<_> = shard.page(&keys).unwrap().items.into_iter().map(|item| item.key.to_string()).collect();
        assert_eq!(paged, listed);
        let mut walked = Vec::new();
        let walk = shard.walk(&ListQuery::prefix(""), |item| {
            walked.push(item.key.to_string());
            std::ops::ControlFlow::Continue(())
        });
        walk.unwrap();
        assert_eq!(walked, listed);
        let mut scanned: Vec<_> = shard.walk_keys(0, 10).unwrap().keys.iter().map(Key::to_string).collect();
        scanned.sort();
        assert_eq!(scanned, listed);
        assert_eq!(shard.stats().unwrap().keys, listed.len() as u64);
        for name in ["early", "late", "never"] {
            assert_eq!(value_of(shard, name).is_some(), listed.iter().any(|key| key == name), "{name}");
        }
        listed
    };
    assert_eq!(shown(&shard).await, ["early", "late", "never"]);
    assert!(store.shards_with_expired().is_empty());
    clock.advance(Duration::from_millis(10_001));
    assert_eq!(shown(&shard).await, ["late", "never"], "from memory");
    shard.wait_applied();
    shard.overlay().invalidate_cached_rows();
    assert_eq!(shown(&shard).await, ["late", "never"], "from the file");
    drop(shard);
    store.close().await.unwrap();

    // After a restart, the store learns of the expired value when it opens the shard. The row is still stored (6 bytes of key and value).
    let store = Store::with_config(StoreConfig::at(dir.path()), clock.clone()).unwrap();
    assert!(store.shards_with_expired().is_empty(), "not opened yet");
    let shard = store.get(&shard_a()).await.unwrap();
    assert_eq!(shown(&shard).await, ["late", "never"]);
    assert_eq!(store.shards_with_expired(), [shard_a()]);
    assert_eq!(
        shard.expired(10).unwrap(),
        [Expired { key: key("early"), expires: Expiry(START_TIME + 10 * SECOND), bytes: 6 }]
    );
    // An update that only reads finds no value, and replaces the expired row with a tombstone. `late` has not expired yet.
    let outcome = shard.update(&key("early"), Update::read(), None).await.unwrap();
    assert_eq!((outcome.verdict, outcome.before), (Verdict::Unchanged, None));
    assert_eq!(shard.stored(&key("early")).unwrap().unwrap().op, Op::Del);
    assert_eq!(shard.expired(10).unwrap(), []);
    assert!(store.shards_with_expired().is_empty(), "the next expires later");

    // With its expiry removed, `late` outlives its 20 seconds.
    let outcome = shard.update(&key("late"), Update::always(Change::Expire(None)), None).await.unwrap();
    assert_eq!(outcome.after.unwrap().value, Value::from("v"));
    clock.advance(Duration::from_secs(60));
    shard.wait_applied();
    shard.overlay().invalidate_cached_rows();
    assert_eq!(shown(&shard).await, ["late", "never"], "it never expires any more");
    assert_eq!(shard.expired(10).unwrap(), []);
}

/// Frames that wait for the file override its rows: for the reads behind `SCAN` and `DBSIZE`, and for the time of the next check.
#[test]
fn frames_in_memory_decide_what_has_expired() {
    let (_dir, clock, store) = store_with_manual_clock();
    let shard = store.open(&shard_a()).unwrap();
    let put = |name, seconds: i64, upd| {
        let value = Value::from("v").expiring(Some(Expiry(START_TIME + seconds * SECOND)));
        commit(&store, &frame(shard.id(), name, Op::Put(value), upd, upd));
    };
    for (name, seconds) in [("renewed", 1), ("filed", 2), ("shortened", 100)] {
        put(name, seconds, 1);
    }
    shard.wait_applied();
    // The following frames stay in the overlay. After 4 s only `renewed` is alive, although the file says that only `shortened` is.
    let _held = shard.hold_applier();
    for (name, seconds) in [("renewed", 5), ("shortened", 1), ("new", 3)] {
        put(name, seconds, 2);
    }
    clock.advance(Duration::from_secs(4));
    // A new scan (cursor 0) and one under way must both see that. So must the count, and the random key (7 is the random number).
    for cursor in [0, 100] {
        assert_eq!(shard.walk_keys(cursor, 10).unwrap().keys, [key("renewed")]);
    }
    assert_eq!((shard.stats().unwrap().keys, shard.random_key(7).unwrap()), (1, Some(key("renewed"))));
    let expired: Vec<_> = shard.expired(10).unwrap().into_iter().map(|value| value.key).collect();
    assert_eq!(expired, ["shortened", "filed", "new"].map(key));
    // `expired` has returned all that is due, so the shard needs no check until `renewed` expires, at 5 s.
    assert!(store.shards_with_expired().is_empty());
    clock.advance(Duration::from_secs(1));
    assert_eq!(store.shards_with_expired(), [shard_a()]);
}

#[tokio::test]
async fn lists_of_shards_leave_out_what_expired_in_a_closed_file() {
    let (_dir, clock, store) = store_with_manual_clock();
    let shard = store.get(&shard_a()).await.unwrap();
    put_for(&shard, "k", 10).await;
    store.close_shard(&shard).await.unwrap();
    // The shard's count of keys, and whether it has any value.
    let listed = || (store.figures(&shard_a()).unwrap().unwrap().stats.keys, store.is_non_empty(&shard_a()));
    assert_eq!(listed(), (1, true));
    clock.advance(Duration::from_secs(10));
    assert_eq!(listed(), (0, false));
}

/// `value_size` reads a value of up to 4,096 bytes in full, and caches its row. The Paxos round that follows relies on that cached row.
#[tokio::test]
async fn a_size_lookup_caches_a_small_row_and_does_not_read_a_large_one() {
    let (_dir, store, shard) = opened();
    let of = |bytes| Op::Put(Value::from(vec![7; bytes]).expiring(Some(Expiry(START_TIME))));
    for (name, op, bytes) in [("small", of(4096), 4096), ("large", of(4097), 4097), ("deleted", Op::Del, 0)] {
        commit(&store, &frame(shard.id(), name, op, 1, 2));
        shard.wait_applied();
        let row = shard.stored(&key(name)).unwrap();
        shard.overlay().invalidate_cached_rows();
        assert_eq!(shard.value_bytes(&key(name)), bytes);
        // The row cache now has the row, unless it is the large one.
        assert_eq!(
            shard.overlay().cached_row(shard.overlay().file_version(), &key(name)).into_hit(),
            (name != "large").then_some(row)
        );
    }
}

/// Values expire by the cluster's time, which may differ from the machine's clock. `adjust_expiry_clock` takes a correction to add to that
/// clock, and the highest known ballot, whose timestamp is a lower bound on the time.
#[tokio::test]
async fn time_follows_the_cluster() {
    let (_dir, _clock, store) = store_with_manual_clock();
    assert_eq!(store.time(), START_TIME);
    store.adjust_expiry_clock(-5 * SECOND, Ballot::ZERO);
    assert_eq!(store.time(), START_TIME - 5 * SECOND, "the clock is five seconds ahead of the others'");
    let hour = Ballot::at(START_TIME + 3_600 * SECOND, crate::types::Slot::new(0).unwrap());
    store.adjust_expiry_clock(0, hour);
    assert_eq!(store.time(), hour.nanos(), "the time must follow a ballot that is an hour ahead");
}

/// Regression: deletions that gathered in memory counted as a backlog of expired values, for which writers are throttled.
#[test]
fn values_whose_deletions_wait_for_the_file_are_no_backlog() {
    let (_dir, store, shard) = opened();
    let write = |n, op, ballot| commit(&store, &frame(&shard_a(), &format!("k{n}"), op, ballot, ballot));
    (0..2_100).for_each(|n| write(n, Op::Put(Value::from("vv").expiring(Some(Expiry(START_TIME)))), 1));
    shard.wait_applied();
    assert_eq!(shard.expired_in_file(2_000).unwrap(), (2_000, 4_000));
    let _held = shard.hold_applier();
    (3..2_100).for_each(|n| write(n, Op::Del, 2));
    assert_eq!((shard.expired_in_file(2_000).unwrap(), shard.expired(2_000).unwrap().len()), ((3, 6), 3));
}
