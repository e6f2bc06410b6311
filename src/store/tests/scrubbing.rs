//! Tests of scrubbing one shard's file: reading, verifying and repairing it.
//!
//! A *scrub* finds rows that the disk or another program has changed. The *digest* holds the checksums of the rows, and "floor" is the
//! GC floor, the ballot up to which tombstones may have been removed. `Shard::mend` repairs one row, and returns false if it refuses. The
//! helpers are in `mod.rs`: the last argument of `put` is both version and ballot, and `frame` takes the two separately.

use super::*;
use crate::store::{RowRepair, Seen, StoredRow};

/// Changes the file behind the store's back.
fn tamper(shard: &Shard, sql: &str) {
    shard.wait_applied();
    let file = rusqlite::Connection::open(shard.path()).unwrap();
    assert!(file.execute(sql, []).unwrap() > 0, "{sql} changes nothing");
    // Otherwise the shard would answer from its cache.
    shard.overlay().file_changed();
}

/// What a scrub sees of the key's row. A repair is made only if that is still the same.
fn seen(shard: &Shard, name: &str) -> Option<Seen> {
    let key = key(name);
    Seen::of(&key, shard.stored(&key).unwrap().as_ref(), shard.gc_floor())
}

fn row(value: &'static str, upd: i64) -> StoredRow {
    StoredRow { op: Op::Put(value.into()), upd: Ballot(upd), ballot: Ballot(upd) }
}

/// When rows change in the file, the digest in memory no longer matches them. `verify_digest` corrects it and returns the buckets that were
/// wrong, and commits before and after that keep it correct.
#[test]
fn a_digest_that_is_not_of_the_rows_is_corrected_while_the_shard_goes_on() {
    let (dir, manager, shard) = opened();
    for (n, name) in (1..).zip(["a", "b", "c"]) {
        commit(&manager, &put(&a(), name, "v", n));
    }
    assert!(shard.verify_digest().unwrap().is_empty());
    tamper(&shard, "DELETE FROM kv WHERE key = 'a'");
    tamper(&shard, "UPDATE kv SET upd = 7 WHERE key = 'b'");
    tamper(&shard, "INSERT INTO tombstone VALUES('d', 9)");
    assert_ne!(shard.digest().unwrap(), digest_of_rows(&shard));
    commit(&manager, &put(&a(), "b", "w", 8));
    assert_eq!(shard.verify_digest().unwrap().len(), 3);
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    assert!(shard.verify_digest().unwrap().is_empty());
    commit(&manager, &put(&a(), "a", "w", 10));
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    // A digest that was already saved in the file is corrected there too, so it is right after a restart.
    manager.sync_all().unwrap();
    tamper(&shard, "DELETE FROM kv WHERE key = 'a'");
    assert_eq!(shard.verify_digest().unwrap().len(), 1);
    drop((shard, manager));
    let (_manager, shard) = opened_at(dir.path());
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}

#[test]
fn a_row_is_repaired_only_if_unchanged_and_never_to_an_older_version() {
    let (_dir, manager, shard) = opened();
    commit(&manager, &put(&a(), "k", "bad", 5));
    shard.wait_applied();
    let mend = |name: &str, to: Option<StoredRow>| RowRepair {
        key: key(name),
        floor: shard.gc_floor(),
        seen: seen(&shard, name),
        to,
    };
    // A valid repair: the same version with other contents. It becomes stale once it has been applied.
    let stale = mend("k", Some(row("good", 5)));
    // Refused: an older version; a newer one, which ordinary replication will bring; the removal of a row above the floor; and a repair
    // that was prepared under another floor.
    assert!(!shard.mend(&mend("k", Some(row("older", 4)))).unwrap(), "a version never sinks");
    assert!(!shard.mend(&mend("k", Some(row("newer", 6)))).unwrap(), "it comes as ever");
    assert!(!shard.mend(&mend("k", None)).unwrap(), "it is above the floor");
    assert!(!shard.mend(&RowRepair { floor: Ballot(3), ..stale.clone() }).unwrap(), "the floor is another");
    assert!(shard.mend(&stale).unwrap());
    assert_eq!(shard.read(&key("k")).unwrap().unwrap().value, "good".into());
    // The same repair is refused the second time, because the row has changed since it was seen.
    assert!(!shard.mend(&stale).unwrap(), "it is not what was compared any more");
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    // A repair is also refused if the key was written after it was seen, whether or not that write has reached the file.
    let again = mend("k", Some(row("v", 5)));
    let held = shard.hold_applier();
    commit(&manager, &put(&a(), "k", "w", 9));
    drop(held);
    assert!(!shard.mend(&again).unwrap());
    shard.wait_applied();
    assert_eq!(shard.read(&key("k")).unwrap().unwrap().value, "w".into());
    // This row has version 5, and was chosen again at ballot 9. A repair from replicas that missed that round keeps the higher ballot.
    commit(&manager, &frame(&a(), "again", Op::Put("bad".into()), 5, 9));
    shard.wait_applied();
    assert!(shard.mend(&mend("again", Some(row("good", 5)))).unwrap());
    assert_eq!(shard.stored(&key("again")).unwrap().unwrap().ballot, Ballot(9), "nor does a ballot");
}

#[test]
fn a_repair_restores_and_removes_rows_below_the_gc_floor() {
    let (dir, manager, shard) = opened();
    commit(&manager, &put(&a(), "added", "v", 5));
    shard.raise_floor(Ballot(100), &[]).unwrap();
    let mend = |name: &str, to: Option<StoredRow>| RowRepair {
        key: key(name),
        floor: Ballot(100),
        seen: seen(&shard, name),
        to,
    };
    // Below the floor, a repair removes a row that the other replicas lack, and restores one that only they have. A missing row above the
    // floor is left to ordinary replication.
    assert!(shard.mend(&mend("added", None)).unwrap());
    assert!(shard.mend(&mend("gone", Some(row("v", 7)))).unwrap());
    assert!(!shard.mend(&mend("new", Some(row("v", 107)))).unwrap(), "it comes as ever");
    assert_eq!((shard.read(&key("added")).unwrap(), seen(&shard, "gone").unwrap().upd), (None, Ballot(7)));
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    assert!(shard.verify_digest().unwrap().is_empty());
    // Open a copy of the files, as after a crash. It must not use a digest that was saved before the repairs.
    let copy = left_with(&image(dir.path()));
    let (_crashed, shard) = opened_at(copy.path());
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}

#[test]
fn committed_rows_are_read_in_chunks_without_local_writes() {
    let (_dir, manager, shard) = opened();
    for n in 0..10 {
        commit(&manager, &put(&a(), &format!("k{n}"), "v", n + 1));
    }
    // A local write. `agreed` must return the committed row instead. Its arguments are the key to start after, the last key, and the limits
    // on rows and on bytes.
    manager.show(&a(), &key("k3"), &Op::Put("own".into()), Ballot(99));
    let whole = shard.agreed(None, None, 100, u64::MAX).unwrap();
    assert_eq!((whole.rows.len(), &whole.next), (10, &None));
    assert_eq!(whole.rows[3].upd, Ballot(4), "what this node accepted on its own is not agreed on");
    let (mut parts, mut after) = (Vec::new(), None);
    loop {
        let part = shard.agreed(after.as_ref(), None, 3, u64::MAX).unwrap();
        parts.extend(part.rows);
        after = part.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(parts, whole.rows);
    let some = shard.agreed(Some(&key("k2")), Some(&key("k5")), 100, u64::MAX).unwrap();
    assert_eq!(some.rows[..], whole.rows[3..=5]);
    assert_eq!(shard.agreed(None, None, 100, 1).unwrap().rows.len(), 1, "by bytes");
}

/// SQLite notices a damaged page only when it reads it, so `damage` checks the whole file. A finding is reported, and does not make the
/// store fail.
#[test]
fn a_damaged_page_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let path = {
        let (manager, shard) = opened_at(dir.path());
        for n in 0..2_000 {
            let value = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
            commit(&manager, &put(&a(), &format!("k{n:05}"), value, n + 1));
        }
        shard.wait_applied();
        assert_eq!(shard.damage().unwrap(), None);
        shard.path().to_owned()
    };
    let mut bytes = fs::read(&path).unwrap();
    // Damage the 4 KiB page that holds the middle row. The page in the middle of the file would not do: which one that is depends on how
    // writes were batched, and it may be needed to open the file.
    let row = memchr::memmem::find(&bytes, b"k010000123456789abcdef").unwrap();
    let at = row / 4096 * 4096;
    bytes[at..at + 64].fill(0xff);
    fs::write(&path, bytes).unwrap();
    let (manager, shard) = opened_at(dir.path());
    assert!(shard.damage().unwrap().is_some());
    assert!(manager.failure().is_none(), "it is said, and not the end of the shard");
}

/// The time of the last scrub, in Unix seconds, is kept in the file. It is 0 before the first.
#[test]
fn when_it_was_scrubbed_outlives_the_process() {
    let (dir, manager, shard) = opened();
    assert_eq!(shard.scrubbed().unwrap(), 0);
    shard.set_scrubbed(1_700_000_000).unwrap();
    drop(shard);
    drop(manager);
    let manager = Store::new(dir.path()).unwrap();
    assert_eq!(manager.open(&a()).unwrap().scrubbed().unwrap(), 1_700_000_000);
}

/// `deleted(after, upto, limit)` lists tombstones. If live rows counted towards its limit, a scrub would miss the last deletions of a
/// range.
#[test]
fn the_limit_of_deletions_counts_no_values() {
    let (_dir, manager, shard) = opened();
    for (n, name) in (1..).zip(["a", "b", "c", "d", "e", "f"]) {
        let op = if name < "d" { Op::Put("v".into()) } else { Op::Del };
        commit(&manager, &frame(&a(), name, op, n, n));
    }
    assert_eq!(shard.deleted(None, None, 2).unwrap(), [(key("d"), Ballot(4)), (key("e"), Ballot(5))]);
    assert_eq!(shard.deleted(None, Some(&key("d")), 2).unwrap(), [(key("d"), Ballot(4))]);
}
