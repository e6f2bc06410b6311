//! Tests of tombstones and their garbage collection.
//!
//! A *tombstone* records a deletion. Raising the *GC floor* removes the tombstones with ballots up to it. Most tests raise it to 100.
//! `raise_floor(floor, keys)` returns how many it removed; `keys` names live rows that other replicas have deleted and collected. In the
//! file, the table `kv` has the live rows, and `outrigger_ballot` the ballots that are above their row's version.

use super::*;
use crate::store::compare::ScanPosition;
use crate::store::digest::Summary;
use crate::store::feed::WatchEnd;
use crate::types::Expiry;

/// A deletion with version `upd`, chosen at `ballot`. A higher ballot means that a later round chose it again.
fn del(name: &str, upd: i64, ballot: i64) -> Frame {
    frame(&shard_a(), name, Op::Del, upd, ballot)
}

fn rows_in_file(shard: &Shard, table: &str) -> Vec<String> {
    let file = rusqlite::Connection::open(shard.path()).unwrap();
    let mut rows = file.prepare(&format!("SELECT key FROM {table} ORDER BY key")).unwrap();
    let keys = rows.query_map([], |row| row.get(0)).unwrap();
    keys.collect::<Result<_, _>>().unwrap()
}

/// Commits two values and four tombstones. Their keys say where they lie relative to a GC floor of 100.
fn fill(store: &Arc<Store>) {
    fill_without_the_last_round(store);
    commit(store, &del("rechosen_above", 90, 300));
}

/// Like `fill`, for a replica that missed the round at ballot 300. It has "rechosen_above" at its first ballot, which is below the floor.
fn fill_without_the_last_round(store: &Arc<Store>) {
    let shard = shard_a();
    for frame in
        [put(&shard, "value_below", "v", 5), put(&shard, "value_above", "v", 500), put(&shard, "at_floor", "v", 6)]
    {
        commit(store, &frame);
    }
    for frame in [
        del("at_floor", 100, 100),
        del("above_floor", 101, 101),
        del("rechosen_above", 90, 90),
        del("rechosen_below", 80, 95),
    ] {
        commit(store, &frame);
    }
}

#[test]
fn tombstones_up_to_the_gc_floor_are_removed() {
    let (_dir, store, shard) = opened();
    fill(&store);
    let before = shard.digest().unwrap();
    assert_eq!(shard.raise_floor(Ballot(100), &[]).unwrap(), 2);
    // The ballot decides, not the version: "rechosen_above" has version 90, but stays because it was chosen again at 300.
    assert_eq!(
        rows_in_file(&shard, "tombstone"),
        ["above_floor", "rechosen_above"],
        "tombstones with a ballot above the floor must stay"
    );
    assert_eq!(rows_in_file(&shard, "outrigger_ballot"), ["rechosen_above"]);
    assert_eq!(rows_in_file(&shard, "kv"), ["value_above", "value_below"]);
    let after = shard.digest().unwrap();
    assert_eq!(after, digest_of_rows(&shard));
    assert!(before.summary().agrees(&after.summary()), "the checksum of the values must not change");
    assert_eq!(store.summaries().unwrap()[&shard_a()], after.summary());
    // The count goes by version instead, so it has only "above_floor".
    let counted = shard.count_tombstones().unwrap();
    assert_eq!((counted.count, counted.oldest), (1, Some(Ballot(101))));
    // A key without a row reports the floor as its ballot.
    let committed = |name: &str| shard.committed_row(&key(name)).unwrap();
    assert_eq!((committed("at_floor").row, committed("at_floor").ballot()), (None, Ballot(100)));
    assert_eq!(committed("rechosen_above").ballot(), Ballot(300));
    assert_eq!(committed("value_below").ballot(), Ballot(5));
    // A late frame from below the floor does not bring a deleted key back.
    commit(&store, &put(&shard_a(), "at_floor", "late", 99));
    assert_eq!(value_of(&shard, "at_floor"), None);
    shard.wait_applied();
    assert_eq!((value_of(&shard, "at_floor"), shard.digest().unwrap()), (None, after));
    assert_eq!(shard.raise_floor(Ballot(100), &[]).unwrap(), 0, "the same floor again must remove nothing");
    assert_eq!(shard.raise_floor(Ballot(50), &[]).unwrap(), 0, "a lower floor must be ignored");
    assert_eq!((shard.gc_floor(), shard.digest().unwrap().floor()), (Ballot(100), Ballot(100)));
}

/// Another program may leave a tombstone beside a live row. If the row's ballot went with it, an older round could replace the row.
#[test]
fn a_row_keeps_its_ballot_when_a_tombstone_beside_it_is_removed() {
    let (_dir, store, shard) = opened();
    commit(&store, &frame(&shard_a(), "k", Op::Put(Value::from("v")), 5, 50));
    shard.wait_applied();
    let file = rusqlite::Connection::open(shard.path()).unwrap();
    file.execute("INSERT INTO tombstone VALUES('k', 3)", []).unwrap();
    assert_eq!(shard.raise_floor(Ballot(100), &[]).unwrap(), 1);
    assert_eq!(shard.stored(&key("k")).unwrap().unwrap().ballot, Ballot(50));
}

#[test]
fn the_floor_and_the_digest_outlive_the_process() {
    for is_clean in [true, false] {
        let (dir, store, shard) = opened();
        fill(&store);
        shard.raise_floor(Ballot(100), &[]).unwrap();
        let digest = shard.digest().unwrap();
        if is_clean {
            close(&store);
        }
        // Open a copy of the files, which is like a crash if the store was not closed. `_` is the default org's directory.
        let copy = tempfile::tempdir().unwrap();
        fs::create_dir(copy.path().join("_")).unwrap();
        for entry in fs::read_dir(dir.path().join("_")).unwrap() {
            let entry = entry.unwrap();
            fs::copy(entry.path(), copy.path().join("_").join(entry.file_name())).unwrap();
        }
        let (_store, shard) = opened_at(copy.path());
        assert_eq!((shard.gc_floor(), shard.digest().unwrap()), (Ballot(100), digest));
        assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    }
}

/// Nodes with different GC floors agree if their values do. With the same floor, tombstones above it are compared too. A tombstone
/// whose version is below the floor is not compared, even if its ballot keeps it on one replica and not on the other.
#[test]
fn what_lies_below_the_floor_is_not_compared() {
    let ((_dir, store_a, replica_a), (_other_dir, store_b, replica_b)) = (opened(), opened());
    fill(&store_a);
    fill_without_the_last_round(&store_b);
    let ballot = |shard: &Shard| shard.stored(&key("rechosen_above")).unwrap().unwrap().ballot;
    assert_eq!((ballot(&replica_a), ballot(&replica_b)), (Ballot(300), Ballot(90)));
    let summary = |shard: &Shard| -> Summary { shard.digest().unwrap().summary() };
    assert_eq!(summary(&replica_a), summary(&replica_b), "ballots are not compared");
    replica_a.raise_floor(Ballot(100), &[]).unwrap();
    assert!(summary(&replica_a).agrees(&summary(&replica_b)), "with different floors, only values are compared");
    replica_b.raise_floor(Ballot(100), &[]).unwrap();
    // The replica with the higher ballot has kept the tombstone, and the other has removed it.
    assert_eq!(rows_in_file(&replica_a, "tombstone"), ["above_floor", "rechosen_above"]);
    assert_eq!(rows_in_file(&replica_b, "tombstone"), ["above_floor"]);
    assert_eq!(summary(&replica_a), summary(&replica_b), "a tombstone with a version below the floor is not compared");
    assert_eq!(digest_of_rows(&replica_a), digest_of_rows(&replica_b), "digests that are built anew must agree too");
    commit(&store_b, &del("more", 700, 700));
    assert!(!summary(&replica_a).agrees(&summary(&replica_b)), "with the same floor, tombstones above it are compared");
}

#[test]
fn more_tombstones_than_fit_into_one_transaction_are_removed() {
    let (_dir, store, shard) = opened();
    for n in 0..20_000 {
        commit(&store, &del(&format!("k{n:05}"), 1 + n % 10, 1 + n % 10));
    }
    commit(&store, &del("kept", 1_000, 1_000));
    assert_eq!(shard.raise_floor(Ballot(100), &[]).unwrap(), 20_000);
    assert_eq!(rows_in_file(&shard, "tombstone"), ["kept"]);
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}

/// Regression: one transaction read all young tombstones, millions after a `FLUSHDB`, to find a few old ones.
#[test]
fn young_tombstones_count_towards_a_transaction_of_the_collection() {
    let (_dir, store, shard) = opened();
    (0..9_000).for_each(|n| commit(&store, &del(&format!("k{n:05}"), 1_000, 1_000)));
    commit(&store, &del("old", 1, 1));
    shard.wait_applied();
    let file = rusqlite::Connection::open(shard.path()).unwrap();
    let first = crate::store::sqlite::deletions::drop_tombstone_chunk(&file, Ballot(100), "").unwrap();
    assert_eq!((first.rows, first.resume_after.as_deref()), (0, Some("k08191")));
    assert_eq!(shard.raise_floor(Ballot(100), &[]).unwrap(), 1);
    assert_eq!(rows_in_file(&shard, "tombstone").len(), 9_000);
}

/// Rows whose deletion this node has missed are removed as the floor rises, with their expiry times. A row above the floor stays.
#[test]
fn rows_that_were_deleted_elsewhere_are_removed_unless_above_the_floor() {
    let (_dir, store, shard) = opened();
    fill(&store);
    let expiring = Value::from("v").expiring(Some(Expiry(i64::MAX)));
    commit(&store, &frame(&shard_a(), "with_expiry", Op::Put(expiring), 7, 7));
    let watch = store.feed().watch(&shard_a(), vec![String::new()], None, Arc::default()).unwrap();
    shard.raise_floor(Ballot(100), &["value_below", "value_above", "never", "with_expiry"].map(key)).unwrap();
    // The removals produce no events, so the feed has lost track of the shard.
    assert_eq!(watch.take(10, 1_000), Err(WatchEnd::Lost), "the watcher must be cut off");
    assert_eq!(rows_in_file(&shard, "outrigger_expiry"), [""; 0]);
    assert_eq!((value_of(&shard, "value_below"), value_of(&shard, "value_above").is_some()), (None, true));
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}

/// What two replicas compare before they raise the GC floor: the rows up to some version, whatever came since.
#[test]
fn old_rows_are_compared_apart_from_new_ones() {
    let ((_dir, store_a, replica_a), (_other_dir, store_b, replica_b)) = (opened(), opened());
    fill(&store_a);
    fill(&store_b);
    commit(&store_b, &put(&shard_a(), "newest", "v", 900));
    commit(&store_b, &del("deleted lately", 901, 901));
    // Both cover the rows with versions up to 400. The second leaves out the tombstones that a floor of 100 removes.
    let digest = |shard: &Shard| shard.digest_up_to_floor(Ballot::ZERO, Ballot(400)).unwrap();
    let digest_above_floor = |shard: &Shard| shard.digest_up_to_floor(Ballot(100), Ballot(400)).unwrap();
    assert_eq!(digest(&replica_a), digest(&replica_b));
    commit(&store_b, &del("value_below", 399, 399));
    let differing_buckets = digest(&replica_a).differing(&digest(&replica_b));
    assert_eq!(differing_buckets.iter().collect::<Vec<_>>(), [bucket_of("value_below")]);
    // After only one replica has raised its floor, the digests agree only if the tombstones up to that floor are left out.
    commit(&store_a, &del("value_below", 399, 399));
    replica_a.raise_floor(Ballot(100), &[]).unwrap();
    assert_ne!(digest(&replica_a), digest(&replica_b));
    assert_eq!(digest_above_floor(&replica_a), digest_above_floor(&replica_b));
}

/// A file shrinks once its last tombstones are removed.
#[test]
fn a_file_without_rows_shrinks() {
    let (_dir, store, shard) = opened();
    let large = Value::from(vec![b'v'; 64 * 1024]);
    for n in 0..100 {
        commit(&store, &frame(&shard_a(), &format!("k{n}"), Op::Put(large.clone()), 1, 1));
    }
    shard.wait_applied();
    for n in 0..100 {
        commit(&store, &del(&format!("k{n}"), 2, 2));
    }
    store.sync_all().unwrap();
    let bytes = || fs::metadata(shard.path()).unwrap().len();
    assert!(bytes() > 100 * 64 * 1024);
    assert_eq!(shard.raise_floor(Ballot(1), &[]).unwrap(), 0);
    // The tombstones, at ballot 2, are still there, so the file has not shrunk.
    assert!(bytes() > 100 * 64 * 1024, "the file must not shrink while it has tombstones");
    assert_eq!(shard.raise_floor(Ballot(100), &[]).unwrap(), 100);
    assert!(bytes() < 256 * 1024, "{} bytes", bytes());
    // The file is kept for its GC floor.
    commit(&store, &put(&shard_a(), "k1", "late", 99));
    commit(&store, &put(&shard_a(), "k2", "new", 101));
    store.sync_all().unwrap();
    assert_eq!((value_of(&shard, "k1"), value_of(&shard, "k2")), (None, Some(b"new".to_vec())));
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}

/// Regression: all tombstones of a busy shard were read every 30 seconds.
#[test]
fn many_tombstones_are_read_once_for_each_collection() {
    let (_dir, store, shard) = opened();
    (100..4_300).for_each(|n| commit(&store, &del(&format!("k{n}"), n, n)));
    shard.wait_applied();
    let recount =
        |oldest| shard.recount_tombstones(oldest).map(|found| (found.count, found.oldest.unwrap().0)).unwrap();
    assert_eq!([recount(None), recount(Some(Ballot(50)))], [(4_200, 100), (4_200, 50)]);
    shard.raise_floor(Ballot(109), &[]).unwrap();
    assert_eq!(recount(Some(Ballot(100))), (4_190, 110));
}

/// Regression: after a restart, `SCAN` returned such keys, and a peer that adopted this GC floor was told that they exist.
#[test]
fn a_replayed_write_of_a_deleted_key_is_not_listed() {
    let (_dir, store, shard) = opened();
    fill(&store);
    shard.raise_floor(Ballot(100), &[]).unwrap();
    let _hold = shard.hold_applier();
    // The first key's tombstone is collected, and the second's is in the file.
    for name in ["at_floor", "above_floor"] {
        commit(&store, &put(&shard_a(), name, "v", 6));
    }
    let mut scanned = shard.walk_keys(0, 10).unwrap().keys;
    scanned.sort();
    let in_memory = shard.next_pairs(&Buckets::all(), &mut ScanPosition::Start, 10).unwrap();
    assert_eq!(
        (scanned, in_memory),
        (vec![key("value_above"), key("value_below")], vec![(key("above_floor"), Ballot(101))])
    );
}
