//! The counts that a file keeps equal those of its rows, whatever has happened to the file.

use proptest::prelude::*;
use rusqlite::Connection;

use super::*;
use crate::store::sqlite::{queries, schema};
use crate::types::Expiry;

const SECOND: i64 = 1_000_000_000;

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn counts_follow_a_plain_model(steps in prop::collection::vec((0..12_u8, 0..8_usize, 0..300_usize), 1..60)) {
        let (dir, clock) = (fast_dir(), ManualClock::new(START_TIME));
        let store = Store::with_config(StoreConfig::at(dir.path()), clock.clone()).unwrap();
        // With a journal, frames stay in memory until they are flushed.
        store.shard(&shard_a()).state.context.is_journalled.store(true, std::sync::atomic::Ordering::Release);
        let (shard, mut model) = (store.open(&shard_a()).unwrap(), BTreeMap::<Key, Op>::new());
        let receipt = crate::replication::forwarding::ReceiptHandle::new(1, Duration::ZERO);
        for (version, (step, name, bytes)) in (1..).zip(steps) {
            let name = match name {
                0 => receipt.key().clone(),
                1 => crate::collections::paged::Generation(1).page_key(1),
                _ => key(&"k".repeat(name * 30)),
            };
            let expires = (step < 3).then(|| Expiry(store.time() + (1 + 2 * i64::from(step)) * SECOND));
            let op = if step < 5 { Op::Put(Value::from(vec![0; bytes]).expiring(expires)) } else { Op::Del };
            match step {
                0..7 => {
                    commit(&store, &Frame { key: name.clone(), ..frame(&shard_a(), "-", op.clone(), version, version) });
                    model.insert(name, op);
                }
                7 | 8 => clock.advance(Duration::from_secs(2)),
                9 => {
                    shard.raise_floor(Ballot(version), std::slice::from_ref(&name)).unwrap();
                    model.retain(|key, op| *key != name && *op != Op::Del);
                }
                _ => shard.flush().unwrap(),
            }
            let live = || model.iter().filter_map(|(key, op)| Some((key, op.value()?)))
                .filter(|(key, value)| *key != receipt.key() && !value.has_expired(store.time()));
            let of_clients = || live().filter(|(key, _)| !key.is_internal());
            let ttls: Vec<_> = of_clients().filter_map(|(_, value)| Some(value.expires()?.0 - store.time())).collect();
            let (counts, shown) = (shard.counts().unwrap().current, shard.key_counts().unwrap());
            assert_eq!((shown.keys, shown.expiring), (of_clients().count() as u64, ttls.len() as u64));
            assert_eq!(shown.mean_ttl.as_millis(), (ttls.iter().sum::<i64>() / 1_000_000) as u128 / ttls.len().max(1) as u128);
            assert_eq!(counts.bytes(), live().map(|(key, value)| 32 + key.as_str().len() + value.as_bytes().len()).sum::<usize>() as u64);
            assert_eq!(counts.tombstones(), model.values().filter(|op| **op == Op::Del).count() as u64);
        }
    }
}

/// The files of a store that has crashed with 64 keys.
fn crashed() -> (TempDir, Connection) {
    let (dir, store, shard) = opened();
    commit_many(&store, &shard_a());
    shard.wait_applied();
    let dir = dir_from_image(&image(dir.path()));
    let file = Connection::open(file_of_a(dir.path())).unwrap();
    (dir, file)
}

#[test]
fn counts_survive_a_crash_and_only_a_scrub_reads_the_rows() {
    let (dir, file) = crashed();
    assert_eq!(schema::saved_counts(&file).unwrap(), Some(queries::count_all(&file).unwrap()));
    file.execute("INSERT INTO kv VALUES('by another program', 'v', 1)", []).unwrap();
    let (_store, shard) = opened_at(dir.path());
    assert_eq!(shard.stats().unwrap().keys, 64);
    shard.verify_digest().unwrap();
    assert_eq!(shard.stats().unwrap().keys, 65);
}

#[test]
fn a_file_that_an_older_build_has_written_is_counted_once() {
    let (dir, file) = crashed();
    file.execute_batch("INSERT INTO kv VALUES('old', 'v', 1); DELETE FROM outrigger_meta WHERE key = 'digest'")
        .unwrap();
    let (store, shard) = opened_at(dir.path());
    commit(&store, &put(&shard_a(), "before the count", "v", 2));
    shard.wait_applied();
    assert_eq!(schema::saved_counts(&file).unwrap(), None);
    assert_eq!(shard.stats().unwrap().keys, 66);
    assert_eq!(schema::saved_counts(&file).unwrap(), Some(queries::count_all(&file).unwrap()));
}

/// After an upgrade, every write under a quota waited until all rows were read.
#[test]
fn the_size_of_a_large_file_stands_in_for_its_usage_until_it_is_counted() {
    let (dir, file) = crashed();
    let older_build =
        "INSERT INTO kv VALUES('old', zeroblob(17 << 20), 1); DELETE FROM outrigger_meta WHERE key = 'digest'";
    file.execute_batch(older_build).unwrap();
    let (store, shard) = opened_at(dir.path());
    let by_size = store.usage(&shard_a()).value_bytes;
    assert_eq!(schema::saved_counts(&file).unwrap(), None);
    store.totals_by_org().unwrap();
    let counted = schema::saved_counts(&file).unwrap().unwrap().bytes();
    assert!(counted < by_size && store.usage(&shard_a()).value_bytes == counted && shard.stats().unwrap().keys == 65);
}
