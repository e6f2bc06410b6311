//! What a store shows of a shard after a flush, while its rows are still in the file.

use super::*;
use crate::store::PageQuery;
use crate::store::update::Op;
use crate::types::{Expiry, Value};

const FLUSH: Ballot = Ballot(100);

fn write(shard: &Shard, name: &str, version: i64) {
    shard.commit(&[put(shard.id(), name, "12345678", version)]);
}

fn listed(shard: &Shard) -> Vec<String> {
    let items = shard.page(&PageQuery::prefix("")).unwrap().items;
    items.into_iter().map(|item| item.key.to_string()).collect()
}

/// The keys, and the bytes that a quota counts.
fn counted(store: &Store, shard: &Shard) -> (u64, u64) {
    (shard.stats().unwrap().keys, store.usage(shard.id()).value_bytes)
}

/// A newer write may reach the file before this node hears of the flush, and an older one after it.
#[test]
fn flushed_values_are_neither_read_nor_counted_in_whatever_order_they_come() {
    const ROW_BYTES: u64 = 32 + 1 + 8;
    for new_comes_first in [false, true] {
        let (_dir, store, shard) = opened();
        ["a", "b", "c"].into_iter().for_each(|name| write(&shard, name, 10));
        shard.commit(&[frame(shard.id(), "d", Op::Put(Value::from("v").expiring(Some(Expiry(1)))), 10, 10)]);
        if new_comes_first {
            write(&shard, "b", 110);
        }
        shard.wait_applied();
        store.on_flush(shard.id(), FLUSH);
        assert_eq!(store.is_non_empty(shard.id()), new_comes_first);
        write(&shard, "b", 110);
        write(&shard, "e", 20);
        for is_applied in [false, true] {
            if is_applied {
                shard.wait_applied();
            }
            assert_eq!((listed(&shard), counted(&store, &shard)), (vec!["b".to_owned()], (1, ROW_BYTES)));
            assert_eq!(["a", "b", "e"].map(|name| value_of(&shard, name).is_some()), [false, true, false]);
            assert_eq!(shard.walk_keys(0, 10).unwrap().keys, [key("b")]);
        }
        assert!(shard.stored(&key("a")).unwrap().is_some_and(|row| row.op != Op::Del), "votes need the row");
        assert!(shard.plan_eviction(ROW_BYTES, ROW_BYTES, |_, _| false, Box::new(|_| None)).unwrap().is_none());

        let (first, after) = shard.flushed_values(None, 2).unwrap();
        let (rest, end) = shard.flushed_values(after.as_ref(), 9).unwrap();
        let flushed: Vec<_> = first.into_iter().chain(rest).map(|(key, _)| key).collect();
        assert_eq!((&flushed[..], end), (&["a", "c", "d", "e"].map(key)[..], None));
        assert!(shard.has_flushed_values().unwrap());
        flushed.iter().for_each(|key| shard.commit(&[frame(shard.id(), key.as_str(), Op::Del, 120, 120)]));
        shard.wait_applied();
        assert!(!shard.has_flushed_values().unwrap());
        assert_eq!(counted(&store, &shard), (1, ROW_BYTES));
    }
}

#[test]
fn a_backup_has_no_flushed_value() {
    let (dir, store, shard) = opened();
    shard.commit(&[frame(shard.id(), "old", Op::Put(Value::from(vec![b'v'; 1 << 20])), 10, 10)]);
    shard.wait_applied();
    store.on_flush(shard.id(), FLUSH);
    write(&shard, "new", 110);
    for copy in [shard.copy(&|| true), shard.rebuild(&|| true)] {
        let (path, bytes) = (dir.path().join("copy"), bytes_of(&copy.unwrap()));
        assert!(bytes.len() < 1 << 19, "the copy has {} bytes", bytes.len());
        std::fs::write(&path, bytes).unwrap();
        let copy = rusqlite::Connection::open(path).unwrap();
        let keys: String = copy.query_row("SELECT group_concat(key) FROM kv", [], |row| row.get(0)).unwrap();
        assert_eq!(keys, "new");
    }
}

#[test]
fn watchers_start_over_and_hear_of_no_write_from_before_the_flush() {
    let (_dir, store, shard) = opened();
    let watch = || store.feed().watch(shard.id(), vec![String::new()], None, Arc::default()).unwrap();
    let before = watch();
    store.on_flush(shard.id(), FLUSH);
    assert_eq!(before.take(9, 999), Err(crate::store::feed::WatchEnd::Lost));
    let after = watch();
    write(&shard, "late", 20);
    write(&shard, "new", 110);
    assert_eq!(after.take(9, 999).unwrap().events.iter().map(|event| event.key.as_str()).collect::<Vec<_>>(), ["new"]);
}
