//! Tests of scrubbing one shard's file: reading, verifying and repairing it.
//!
//! A *scrub* finds rows that the disk or another program has changed. The *digest* holds the checksums of the rows, and "floor" is the
//! GC floor, the ballot up to which tombstones may have been removed. `Shard::repair_row` repairs one row, and returns false if it refuses.
//! The helpers are in `mod.rs`: the last argument of `put` is both version and ballot, and `frame` takes the two separately.

use super::*;
use crate::store::{RowRepair, RowState, StoredRow};

/// Changes the file behind the store's back.
fn tamper(shard: &Shard, sql: &str) {
    shard.wait_applied();
    let file = rusqlite::Connection::open(shard.path()).unwrap();
    assert!(file.execute(sql, []).unwrap() > 0, "{sql} changes nothing");
    // Otherwise the shard would answer from its cache.
    shard.overlay().invalidate_cached_rows();
}

/// A repair that replaces the key's current row with `to`, or removes it.
fn repair_to(shard: &Shard, name: &str, to: Option<StoredRow>) -> RowRepair {
    RowRepair { key: key(name), floor: shard.gc_floor(), seen: seen(shard, name), to }
}

/// What a scrub sees of the key's row. A repair is made only if that is still the same.
fn seen(shard: &Shard, name: &str) -> Option<RowState> {
    let key = key(name);
    RowState::of(&key, shard.stored(&key).unwrap().as_ref(), shard.gc_floor())
}

fn row(value: &'static str, upd: i64) -> StoredRow {
    StoredRow { op: Op::Put(value.into()), upd: Ballot(upd), ballot: Ballot(upd) }
}

/// When rows change in the file, the digest in memory no longer matches them. `verify_digest` corrects it and returns the buckets that were
/// wrong, and commits before and after that keep it correct.
#[test]
fn a_wrong_digest_is_corrected_while_writes_continue() {
    let (dir, store, shard) = opened();
    for (n, name) in (1..).zip(["a", "b", "c"]) {
        commit(&store, &put(&shard_a(), name, "v", n));
    }
    assert!(shard.verify_digest().unwrap().is_empty());
    tamper(&shard, "DELETE FROM kv WHERE key = 'a'");
    tamper(&shard, "UPDATE kv SET upd = 7 WHERE key = 'b'");
    tamper(&shard, "INSERT INTO tombstone VALUES('d', 9)");
    assert_ne!(shard.digest().unwrap(), digest_of_rows(&shard));
    commit(&store, &put(&shard_a(), "b", "w", 8));
    assert_eq!(shard.verify_digest().unwrap().len(), 3);
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    assert!(shard.verify_digest().unwrap().is_empty());
    commit(&store, &put(&shard_a(), "a", "w", 10));
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    // A digest that was already saved in the file is corrected there too, so it is right after a restart.
    store.sync_all().unwrap();
    tamper(&shard, "DELETE FROM kv WHERE key = 'a'");
    assert_eq!(shard.verify_digest().unwrap().len(), 1);
    drop((shard, store));
    let (_store, shard) = opened_at(dir.path());
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}

#[test]
fn a_row_is_repaired_only_if_unchanged_and_never_to_an_older_version() {
    let (_dir, store, shard) = opened();
    commit(&store, &put(&shard_a(), "k", "bad", 5));
    shard.wait_applied();
    // A valid repair: the same version with other contents.
    let valid = repair_to(&shard, "k", Some(row("good", 5)));
    assert!(
        !shard.repair_row(&repair_to(&shard, "k", Some(row("older", 4)))).unwrap(),
        "an older version must be refused"
    );
    assert!(
        !shard.repair_row(&repair_to(&shard, "k", Some(row("newer", 6)))).unwrap(),
        "a newer version is left to ordinary replication"
    );
    assert!(!shard.repair_row(&repair_to(&shard, "k", None)).unwrap(), "a row above the floor must not be removed");
    assert!(
        !shard.repair_row(&RowRepair { floor: Ballot(3), ..valid.clone() }).unwrap(),
        "a repair that was prepared under another floor must be refused"
    );
    assert!(shard.repair_row(&valid).unwrap());
    assert_eq!(shard.read(&key("k")).unwrap().unwrap().value, "good".into());
    assert!(!shard.repair_row(&valid).unwrap(), "a repair must be refused once the row has changed");
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    // A repair is also refused if the key was written after it was seen, whether or not that write has reached the file.
    let outdated = repair_to(&shard, "k", Some(row("v", 5)));
    let held = shard.hold_applier();
    commit(&store, &put(&shard_a(), "k", "w", 9));
    drop(held);
    assert!(!shard.repair_row(&outdated).unwrap());
    shard.wait_applied();
    assert_eq!(shard.read(&key("k")).unwrap().unwrap().value, "w".into());
    // This row has version 5, and was chosen again at ballot 9. A repair from replicas that missed that round keeps the higher ballot.
    commit(&store, &frame(&shard_a(), "rechosen", Op::Put("bad".into()), 5, 9));
    shard.wait_applied();
    assert!(shard.repair_row(&repair_to(&shard, "rechosen", Some(row("good", 5)))).unwrap());
    assert_eq!(
        shard.stored(&key("rechosen")).unwrap().unwrap().ballot,
        Ballot(9),
        "a repair must not lower the ballot"
    );
}

#[test]
fn a_repair_restores_and_removes_rows_below_the_gc_floor() {
    let (dir, store, shard) = opened();
    commit(&store, &put(&shard_a(), "added", "v", 5));
    shard.raise_floor(Ballot(100), &[]).unwrap();
    // Below the floor, a repair removes a row that the other replicas lack, and restores one that only they have.
    assert!(shard.repair_row(&repair_to(&shard, "added", None)).unwrap());
    assert!(shard.repair_row(&repair_to(&shard, "gone", Some(row("v", 7)))).unwrap());
    assert!(
        !shard.repair_row(&repair_to(&shard, "new", Some(row("v", 107)))).unwrap(),
        "a missing row above the floor is left to ordinary replication"
    );
    assert_eq!((shard.read(&key("added")).unwrap(), seen(&shard, "gone").unwrap().upd), (None, Ballot(7)));
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    assert!(shard.verify_digest().unwrap().is_empty());
    // Open a copy of the files, as after a crash. It must not use a digest that was saved before the repairs.
    let crashed_dir = dir_from_image(&image(dir.path()));
    let (_crashed, shard) = opened_at(crashed_dir.path());
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}

#[test]
fn committed_rows_are_read_in_chunks_without_local_writes() {
    let (_dir, store, shard) = opened();
    for n in 0..10 {
        commit(&store, &put(&shard_a(), &format!("k{n}"), "v", n + 1));
    }
    // A local write is visible here, but not yet agreed on.
    store.add_local_write(&shard_a(), &key("k3"), &Op::Put("local".into()), Ballot(99));
    let committed_chunk = |after: Option<&Key>, upto: Option<&Key>, rows_max, bytes_max| {
        shard.committed_chunk(after, upto, rows_max, bytes_max).unwrap()
    };
    let all = committed_chunk(None, None, 100, u64::MAX);
    assert_eq!((all.rows.len(), &all.next), (10, &None));
    assert_eq!(all.rows[3].upd, Ballot(4), "the committed version must be returned, not the local write");
    let (mut chunked_rows, mut after) = (Vec::new(), None);
    loop {
        let chunk = committed_chunk(after.as_ref(), None, 3, u64::MAX);
        chunked_rows.extend(chunk.rows);
        after = chunk.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(chunked_rows, all.rows);
    let range = committed_chunk(Some(&key("k2")), Some(&key("k5")), 100, u64::MAX);
    assert_eq!(range.rows[..], all.rows[3..=5]);
    assert_eq!(committed_chunk(None, None, 100, 1).rows.len(), 1, "the limit on bytes must end the chunk");
}

/// SQLite notices a damaged page only when it reads it, so `Shard::check_integrity` runs an integrity check on the whole file.
#[test]
fn a_damaged_page_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let path = {
        let (store, shard) = opened_at(dir.path());
        for n in 0..2_000 {
            let value = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
            commit(&store, &put(&shard_a(), &format!("k{n:05}"), value, n + 1));
        }
        shard.wait_applied();
        assert_eq!(shard.check_integrity().unwrap(), None);
        shard.path().to_owned()
    };
    let mut bytes = fs::read(&path).unwrap();
    // Damage the 4 KiB page that holds the middle row. The page in the middle of the file would not do: which one that is depends on how
    // writes were batched, and it may be needed to open the file.
    let row = memchr::memmem::find(&bytes, b"k010000123456789abcdef").unwrap();
    let page_start = row / 4096 * 4096;
    bytes[page_start..page_start + 64].fill(0xff);
    fs::write(&path, bytes).unwrap();
    let (store, shard) = opened_at(dir.path());
    assert!(shard.check_integrity().unwrap().is_some());
    assert!(store.failure().is_none(), "finding damage must not poison the shard");
}

/// The pages are sound and the index has as many entries as it should, so only a lookup of the row shows the damage.
#[test]
fn a_wrong_index_entry_is_found_by_steps_that_hold_no_snapshot_between_them() {
    let dir = tempfile::tempdir().unwrap();
    let path = {
        let (store, shard) = opened_at(dir.path());
        (0..2_000).for_each(|n| commit(&store, &put(&shard_a(), &format!("k{n:05}_"), "value", n + 1)));
        shard.wait_applied();
        shard.path().to_owned()
    };
    let mut bytes = fs::read(&path).unwrap();
    let is_in_index = |at: &usize| !bytes[*at..].starts_with(b"k01900_value");
    for at in memchr::memmem::find_iter(&bytes, b"k01900_").filter(is_in_index).collect::<Vec<_>>() {
        bytes[at + 6] = b'!';
    }
    fs::write(&path, bytes).unwrap();
    let (store, shard) = opened_at(dir.path());
    let (mut check, mut steps) = (crate::store::IntegrityCheck::default(), 0);
    let damage = loop {
        assert!(!check.is_done());
        if let Some(damage) = shard.check_integrity_step(&mut check, None).unwrap() {
            break damage;
        }
        steps += 1;
        commit(&store, &put(&shard_a(), "meanwhile", "value", 3_000 + steps));
        shard.wait_applied();
        let checkpoint = "PRAGMA wal_checkpoint(TRUNCATE)";
        let is_blocked: bool =
            rusqlite::Connection::open(&path).unwrap().query_row(checkpoint, [], |row| row.get(0)).unwrap();
        assert!(!is_blocked);
    };
    assert_eq!((damage.as_str(), steps), ("row 1901 missing from index sqlite_autoindex_kv_1", 4));
}

#[test]
fn a_long_read_gives_way_once_the_log_has_grown() {
    let (_dir, store, shard) = opened();
    let write = |from: i64| {
        (from..from + 3_000).for_each(|n| commit(&store, &put(&shard_a(), &format!("k{n}"), "value", n)));
        shard.wait_applied();
    };
    write(1);
    let file = shard.file().unwrap();
    for (from, growth_max) in [(10_000, Some(1 << 30)), (20_000, Some(4_096)), (30_000, None)] {
        let checked = file.scanner().unwrap().with_log_growth_max(growth_max).unwrap().run(|conn| {
            let snapshot = conn.unchecked_transaction().unwrap();
            crate::store::sqlite::schema::meta(&snapshot, "batch").unwrap();
            write(from);
            crate::store::IntegrityCheck::default()
                .step(&snapshot)
                .map_err(crate::store::Error::sqlite("checking", shard.path()))
        });
        let checked = checked.map_err(|error| error.is_interrupted() && store.is_transient(&error));
        assert_eq!(checked, if growth_max == Some(4_096) { Err(true) } else { Ok(None) });
    }
}

/// The time of the last scrub, in Unix seconds, is kept in the file. It is 0 before the first.
#[test]
fn the_time_of_the_last_scrub_survives_a_restart() {
    let (dir, store, shard) = opened();
    assert_eq!(shard.last_scrub_time().unwrap(), 0);
    shard.set_last_scrub_time(1_700_000_000).unwrap();
    drop(shard);
    drop(store);
    let store = Store::new(dir.path()).unwrap();
    assert_eq!(store.open(&shard_a()).unwrap().last_scrub_time().unwrap(), 1_700_000_000);
}

/// `tombstones_in_range(after, upto, limit)` lists tombstones. If live rows counted towards its limit, a scrub would miss the last deletions of a
/// range.
#[test]
fn live_rows_do_not_count_towards_the_limit_of_listed_deletions() {
    let (_dir, store, shard) = opened();
    for (n, name) in (1..).zip(["a", "b", "c", "d", "e", "f"]) {
        let op = if name < "d" { Op::Put("v".into()) } else { Op::Del };
        commit(&store, &frame(&shard_a(), name, op, n, n));
    }
    assert_eq!(shard.tombstones_in_range(None, None, 2).unwrap(), [(key("d"), Ballot(4)), (key("e"), Ballot(5))]);
    assert_eq!(shard.tombstones_in_range(None, Some(&key("d")), 2).unwrap(), [(key("d"), Ballot(4))]);
}

#[test]
fn the_next_rows_come_from_the_file_and_from_memory_within_any_bounds() {
    let (_dir, store, shard) = opened();
    ["b", "d", "f"].into_iter().for_each(|name| commit(&store, &put(&shard_a(), name, "filed", 20)));
    shard.wait_applied();
    shard.raise_floor(Ballot(10), &[]).unwrap();
    let _held = shard.hold_applier();
    for (name, version) in [("a", 21), ("b", 15), ("c", 22), ("g", 23), ("h", 5), ("i", 6), ("j", 24)] {
        commit(&store, &put(&shard_a(), name, "waiting", version));
    }
    commit(&store, &frame(&shard_a(), "d", Op::Del, 25, 25));
    for (rows_max, bytes_max) in [(1, 99), (2, 99), (3, 9), (99, 1), (99, 99)] {
        let mut all: Vec<(Key, StoredRow)> = Vec::new();
        while let rows =
            shard.committed_rows_after(all.last().map(|(key, _)| key.clone()), rows_max, bytes_max).unwrap()
            && !rows.is_empty()
        {
            assert!(rows.len() <= rows_max.min(bytes_max));
            all.extend(rows);
        }
        let versions: Vec<_> = all.iter().map(|(key, row)| (key.as_str(), row.upd.0)).collect();
        assert_eq!(versions, [("a", 21), ("b", 20), ("c", 22), ("d", 25), ("f", 20), ("g", 23), ("j", 24)]);
    }
}
