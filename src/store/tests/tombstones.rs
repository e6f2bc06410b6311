//! Tests of tombstones and their garbage collection.
//!
//! A *tombstone* records a deletion. Raising the *GC floor* removes the tombstones with ballots up to it. Most tests raise it to 100.
//! `raise_floor(floor, keys)` returns how many it removed; `keys` names live rows that other replicas have deleted and collected. In the
//! file, the table `kv` has the live rows, and `outrigger_ballot` the ballots that are above their row's version.

use super::*;
use crate::store::digest::Summary;
use crate::store::feed::Cut;
use crate::types::Expiry;

/// A deletion with version `upd`, chosen at `ballot`. A higher ballot means that a later round chose it again.
fn del(name: &str, upd: i64, ballot: i64) -> Frame {
    frame(&a(), name, Op::Del, upd, ballot)
}

fn rows_in_file(shard: &Shard, table: &str) -> Vec<String> {
    let file = rusqlite::Connection::open(shard.path()).unwrap();
    let mut rows = file.prepare(&format!("SELECT key FROM {table} ORDER BY key")).unwrap();
    let keys = rows.query_map([], |row| row.get(0)).unwrap();
    keys.collect::<Result<_, _>>().unwrap()
}

/// Commits values below ("old") and above ("new") a floor of 100, and tombstones at it ("gone"), above it ("later"), and chosen again
/// above it ("again") and below it ("twice").
fn fill(manager: &Arc<Store>) {
    let shard = a();
    for frame in [put(&shard, "old", "v", 5), put(&shard, "new", "v", 500), put(&shard, "gone", "v", 6)] {
        commit(manager, &frame);
    }
    for frame in [del("gone", 100, 100), del("later", 101, 101), del("again", 90, 300), del("twice", 80, 95)] {
        commit(manager, &frame);
    }
}

#[test]
fn tombstones_up_to_the_gc_floor_are_removed() {
    let (_dir, manager, shard) = opened();
    fill(&manager);
    let before = shard.digest().unwrap();
    assert_eq!(shard.raise_floor(Ballot(100), &[]).unwrap(), 2);
    // The ballot decides, not the version: "again" has version 90, but stays because it was chosen again at 300.
    assert_eq!(rows_in_file(&shard, "tombstone"), ["again", "later"], "what was chosen again counts as that round");
    assert_eq!(rows_in_file(&shard, "outrigger_ballot"), ["again"]);
    assert_eq!(rows_in_file(&shard, "kv"), ["new", "old"]);
    let after = shard.digest().unwrap();
    assert_eq!(after, digest_of_rows(&shard));
    assert!(before.summary().agrees(&after.summary()), "live rows are the same");
    assert_eq!(manager.summaries().unwrap()[&a()], after.summary());
    // The count goes by version instead, so it has only "later".
    let counted = shard.tombstones().unwrap();
    assert_eq!((counted.count, counted.oldest), (1, Some(Ballot(101))));
    // A key without a row reports the floor as its ballot.
    let known = |name: &str| shard.known(&key(name)).unwrap();
    assert_eq!((known("gone").row, known("gone").ballot()), (None, Ballot(100)));
    assert_eq!(known("again").ballot(), Ballot(300));
    assert_eq!(known("old").ballot(), Ballot(5));
    // A late frame from below the floor does not bring a deleted key back.
    commit(&manager, &put(&a(), "gone", "late", 99));
    assert_eq!(value_of(&shard, "gone"), None);
    shard.wait_applied();
    assert_eq!((value_of(&shard, "gone"), shard.digest().unwrap()), (None, after));
    assert_eq!(shard.raise_floor(Ballot(100), &[]).unwrap(), 0, "once is enough");
    assert_eq!(shard.raise_floor(Ballot(50), &[]).unwrap(), 0, "it only rises");
    assert_eq!((shard.gc_floor(), shard.digest().unwrap().floor()), (Ballot(100), Ballot(100)));
}

/// Another program may leave a tombstone beside a live row. If the row's ballot went with it, an older round could replace the row.
#[test]
fn a_row_keeps_its_ballot_when_a_tombstone_beside_it_is_removed() {
    let (_dir, manager, shard) = opened();
    commit(&manager, &frame(&a(), "k", Op::Put(Value::from("v")), 5, 50));
    shard.wait_applied();
    let file = rusqlite::Connection::open(shard.path()).unwrap();
    file.execute("INSERT INTO tombstone VALUES('k', 3)", []).unwrap();
    assert_eq!(shard.raise_floor(Ballot(100), &[]).unwrap(), 1);
    assert_eq!(shard.stored(&key("k")).unwrap().unwrap().ballot, Ballot(50));
}

#[test]
fn the_floor_and_the_digest_outlive_the_process() {
    for is_clean in [true, false] {
        let (dir, manager, shard) = opened();
        fill(&manager);
        shard.raise_floor(Ballot(100), &[]).unwrap();
        let digest = shard.digest().unwrap();
        if is_clean {
            close(&manager);
        }
        // Open a copy of the files, which is like a crash if the store was not closed. `_` is the default org's directory.
        let copy = tempfile::tempdir().unwrap();
        fs::create_dir(copy.path().join("_")).unwrap();
        for entry in fs::read_dir(dir.path().join("_")).unwrap() {
            let entry = entry.unwrap();
            fs::copy(entry.path(), copy.path().join("_").join(entry.file_name())).unwrap();
        }
        let (_manager, shard) = opened_at(copy.path());
        assert_eq!((shard.gc_floor(), shard.digest().unwrap()), (Ballot(100), digest));
        assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    }
}

/// Nodes with different GC floors agree if their values do. With the same floor, tombstones above it are compared too.
#[test]
fn what_lies_below_the_floor_is_not_compared() {
    let ((_dir, first, one), (_other_dir, second, other)) = (opened(), opened());
    fill(&first);
    fill(&second);
    // A late frame of the round that first chose this deletion. It changes nothing, since `fill` has committed a higher ballot.
    commit(&second, &del("again", 90, 90));
    let of = |shard: &Shard| -> Summary { shard.digest().unwrap().summary() };
    one.raise_floor(Ballot(100), &[]).unwrap();
    assert!(of(&one).agrees(&of(&other)), "between floors live rows alone are compared");
    other.raise_floor(Ballot(100), &[]).unwrap();
    assert_eq!(of(&one), of(&other));
    commit(&second, &del("more", 700, 700));
    assert!(!of(&one).agrees(&of(&other)), "above it they are");
}

#[test]
fn more_tombstones_than_fit_into_one_transaction_are_removed() {
    let (_dir, manager, shard) = opened();
    for n in 0..20_000 {
        commit(&manager, &del(&format!("k{n:05}"), 1 + n % 10, 1 + n % 10));
    }
    commit(&manager, &del("kept", 1_000, 1_000));
    assert_eq!(shard.raise_floor(Ballot(100), &[]).unwrap(), 20_000);
    assert_eq!(rows_in_file(&shard, "tombstone"), ["kept"]);
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}

/// Rows whose deletion this node has missed are removed as the floor rises, with their expiry times. A row above the floor stays.
#[test]
fn rows_that_were_deleted_elsewhere_go_if_they_are_not_newer() {
    let (_dir, manager, shard) = opened();
    fill(&manager);
    let lent = Value::from("v").expiring(Some(Expiry(i64::MAX)));
    commit(&manager, &frame(&a(), "lent", Op::Put(lent), 7, 7));
    let watch = manager.feed().watch(&a(), vec![String::new()], None, Arc::default()).unwrap();
    shard.raise_floor(Ballot(100), &["old", "new", "never", "lent"].map(key)).unwrap();
    // The removals produce no events, so the shard's watchers are cut off.
    assert_eq!(watch.take(10, 1_000), Err(Cut::Lost), "nobody can tell who watches what went");
    assert_eq!(rows_in_file(&shard, "outrigger_expiry"), [""; 0]);
    assert_eq!((value_of(&shard, "old"), value_of(&shard, "new").is_some()), (None, true));
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}

/// What two replicas compare before they raise the GC floor: the rows up to some version, whatever came since.
#[test]
fn old_rows_are_compared_apart_from_new_ones() {
    let ((_dir, first, one), (_other_dir, second, other)) = (opened(), opened());
    fill(&first);
    fill(&second);
    commit(&second, &put(&a(), "newest", "v", 900));
    commit(&second, &del("deleted lately", 901, 901));
    // The digest of the rows with versions up to 400. Tombstones count only if they are above `above`.
    let old = |shard: &Shard, above: i64| shard.digest_of_old(Ballot(above), Ballot(400)).unwrap();
    assert_eq!(old(&one, 0), old(&other, 0));
    commit(&second, &del("old", 399, 399));
    assert_eq!(old(&one, 0).differing(&old(&other, 0)).iter().collect::<Vec<_>>(), [bucket_of("old")]);
    // After only one replica has raised its floor, the digests agree only if the tombstones up to that floor are left out.
    commit(&first, &del("old", 399, 399));
    one.raise_floor(Ballot(100), &[]).unwrap();
    assert_ne!(old(&one, 0), old(&other, 0));
    assert_eq!(old(&one, 100), old(&other, 100));
}

/// A file shrinks once its last tombstones are removed.
#[test]
fn a_file_without_rows_shrinks() {
    let (_dir, manager, shard) = opened();
    let large = Value::from(vec![b'v'; 64 * 1024]);
    for n in 0..100 {
        commit(&manager, &frame(&a(), &format!("k{n}"), Op::Put(large.clone()), 1, 1));
    }
    shard.wait_applied();
    for n in 0..100 {
        commit(&manager, &del(&format!("k{n}"), 2, 2));
    }
    manager.sync_all().unwrap();
    let bytes = || fs::metadata(shard.path()).unwrap().len();
    assert!(bytes() > 100 * 64 * 1024);
    assert_eq!(shard.raise_floor(Ballot(1), &[]).unwrap(), 0);
    // The tombstones, at ballot 2, are still there, so the file has not shrunk.
    assert!(bytes() > 100 * 64 * 1024, "deletions are remembered in it");
    assert_eq!(shard.raise_floor(Ballot(100), &[]).unwrap(), 100);
    assert!(bytes() < 256 * 1024, "{} bytes", bytes());
    // The file is kept for its GC floor.
    commit(&manager, &put(&a(), "k1", "late", 99));
    commit(&manager, &put(&a(), "k2", "new", 101));
    manager.sync_all().unwrap();
    assert_eq!((value_of(&shard, "k1"), value_of(&shard, "k2")), (None, Some(b"new".to_vec())));
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}
