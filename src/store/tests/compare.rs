//! Tests that digests match the rows that they cover.
//!
//! - A *digest* holds checksums of a shard's keys and versions, which peers compare.
//! - A *summary* is its total, and the *root* combines the summaries of all shards.
//!
//! The helpers are in `mod.rs`. `put` builds a committed write (a *frame*) whose last argument is both its version and its ballot; `frame`
//! takes the two separately. `digest_of_rows` computes the expected digest from scratch.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::store::digest::{Root, Summary};
use crate::store::memory::summaries::{Summaries, Tracked};

/// The digest that the writer knows without reading the rows. `None` if it would have to be rebuilt.
fn known_digest(shard: &Shard) -> Option<Digest> {
    shard.with_writer(|writer| writer.digest().known().cloned()).unwrap()
}

#[test]
fn a_digest_survives_a_clean_close() {
    let (dir, store, shard) = opened();
    for (n, name) in (1..).zip(["a", "b", "c"]) {
        commit(&store, &put(&shard_a(), name, "v", n));
    }
    commit(&store, &frame(&shard_a(), "b", Op::Del, 9, 9));
    let digest = shard.digest().unwrap();
    assert_eq!(digest, digest_of_rows(&shard));
    close(&store);
    let (_store, shard) = opened_at(dir.path());
    assert_eq!(known_digest(&shard), Some(digest), "the digest must be read from the file, not rebuilt");
}

/// All shards are opened once after a start. That alone must not change their files.
#[test]
fn a_digest_that_is_in_the_file_is_not_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut bytes = Vec::new();
    for run in 0..3 {
        let store = Store::new(dir.path()).unwrap();
        if run == 0 {
            commit(&store, &put(&shard_a(), "k", "v", 1));
        }
        let shard = store.open(&shard_a()).unwrap();
        assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
        close(&store);
        bytes.push(fs::read(file_of_a(dir.path())).unwrap());
    }
    assert!(bytes.iter().all(|later| *later == bytes[0]));
}

/// A stale digest would hide later writes from the peers forever. It must be detected after several restarts too, with frames that
/// arrive before the file is open.
#[test]
fn a_stale_digest_is_detected_after_several_restarts() {
    let (dir, mut crash_image) = (tempfile::tempdir().unwrap(), Image::new());
    for run in 1..4 {
        let store = Store::new(dir.path()).unwrap();
        // Commit while the file is not open, as a journal replay does. With this many rows, the digest is saved only on a close or sync.
        commit_many(&store, &shard_a());
        commit(&store, &put(&shard_a(), "k", "v", run));
        store.open(&shard_a()).unwrap().wait_applied();
        crash_image = image(dir.path());
        close(&store);
    }
    let crashed_dir = dir_from_image(&crash_image);
    let (_crashed, shard) = opened_at(crashed_dir.path());
    assert_eq!(known_digest(&shard), None);
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}

/// A sync saves the digest, and a later write makes it stale. The file is then copied without being closed, as a crash leaves it. The
/// copy must rebuild its digest.
#[test]
fn a_stale_digest_is_rebuilt_after_a_crash() {
    let (dir, store, shard) = opened();
    commit_many(&store, &shard_a());
    commit(&store, &put(&shard_a(), "k", "v", 1));
    store.sync_all().unwrap();
    commit(&store, &put(&shard_a(), "l", "v", 2));
    shard.wait_applied();
    let crashed_dir = dir_from_image(&image(dir.path()));
    let (crashed, crashed_shard) = opened_at(crashed_dir.path());
    assert_eq!(known_digest(&crashed_shard), None);
    assert_eq!(crashed_shard.digest().unwrap(), shard.digest().unwrap());
    assert_eq!(crashed_shard.digest().unwrap(), digest_of_rows(&crashed_shard));
    commit(&crashed, &put(&shard_a(), "k", "w", 3));
    crashed_shard.wait_applied();
    assert_eq!(crashed_shard.digest().unwrap(), digest_of_rows(&crashed_shard));
}

/// Another program may have written the tables. Here one key has both a row and a tombstone, and one version is not a number. Once all
/// keys are deleted, nothing of those rows may remain in the digest.
#[test]
fn rows_of_another_program_are_summed_as_they_are_read() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("_")).unwrap();
    let file = rusqlite::Connection::open(file_of_a(dir.path())).unwrap();
    file.execute_batch(
        "CREATE TABLE kv(key TEXT PRIMARY KEY, value BLOB NOT NULL, upd INTEGER NOT NULL);
         CREATE TABLE tombstone(key TEXT PRIMARY KEY, upd INTEGER NOT NULL);
         INSERT INTO kv VALUES('both', 'v', 7), ('odd', 'v', 'yesterday'), ('plain', 'v', 5);
         INSERT INTO tombstone VALUES('both', 3), ('gone', 4);",
    )
    .unwrap();
    drop(file);
    let (store, shard) = opened_at(dir.path());
    let before = shard.digest().unwrap();
    for (n, name) in (100..).zip(["both", "odd", "gone", "plain"]) {
        commit(&store, &frame(&shard_a(), name, Op::Del, n, n));
    }
    shard.wait_applied();
    assert_ne!(shard.digest().unwrap(), before);
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard), "the deleted rows must have left the digest");
}

/// One thread writes while the other keeps discarding and rebuilding the digest. No write may be missed or counted twice.
#[test]
fn a_digest_is_built_while_writes_go_on() {
    let (_dir, store, shard) = opened();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in 1.. {
                let op = if n % 7 == 0 { Op::Del } else { Op::Put(Value::from("v")) };
                commit(&store, &frame(&shard_a(), &format!("k{}", n * 31 % 500), op, n, n));
                if n % 50 == 0 {
                    shard.wait_applied();
                }
                if stop.load(Ordering::Relaxed) {
                    break;
                }
            }
        });
        // Count only the rebuilds between which something was written.
        let (mut built, mut last) = (0, None);
        while built < 50 {
            shard.with_writer(|writer| *writer.digest() = Tracked::Unknown).unwrap();
            let digest = Some(shard.digest().unwrap());
            built += usize::from(digest != last);
            last = digest;
        }
        stop.store(true, Ordering::Relaxed);
    });
    shard.wait_applied();
    assert!(known_digest(&shard).is_some());
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}

/// Two stores that got the same frames in opposite orders have the same summaries and root, however much has reached their files.
#[test]
fn nodes_with_the_same_rows_agree() {
    let ((dir, store_a), (_other_dir, store_b)) = (new_store(), new_store());
    assert_eq!(store_a.root(), None, "there is no root until `summaries` has listed the shards");
    let shards = ["a", "b", "c"].map(|name| id("acme", name));
    let frame = |n: i64| {
        let op = if n % 3 == 0 { Op::Del } else { Op::Put(Value::from("v")) };
        frame(&shards[usize::try_from(n % 2).unwrap()], &format!("k{}", n % 11), op, n, n)
    };
    (1..60).for_each(|n| commit(&store_a, &frame(n)));
    (1..60).rev().for_each(|n| commit(&store_b, &frame(n)));
    // Only two of the shards have rows. The second store gets an empty file for the third.
    let open_shards = shards.each_ref().map(|shard| store_b.open(shard).unwrap());
    let summaries = store_a.summaries().unwrap();
    assert_eq!(summaries.len(), 2);
    for (shard, summary) in &summaries {
        assert!(store_b.summaries().unwrap()[shard].agrees(summary));
    }
    for store in [&store_a, &store_b] {
        store.sync_all().unwrap();
    }
    assert!(store_a.root().is_some());
    assert_eq!(store_a.root(), store_b.root(), "a shard without rows does not count");
    drop(open_shards);
    commit(&store_a, &put(&shards[2], "k", "v", 99));
    store_a.sync_all().unwrap();
    assert_ne!(store_a.root(), store_b.root());
    // The root is the same after a restart.
    let root = store_a.root();
    close(&store_a);
    let restarted = Store::new(dir.path()).unwrap();
    restarted.summaries().unwrap();
    assert_eq!(restarted.root(), root);
}

/// After a journal replay, frames wait for many shards. Opening them all at once would hit the limit on open files.
#[test]
fn more_shards_than_may_be_open_are_summed_while_frames_wait_for_them() {
    let (_dir, store) = new_store();
    let shards: Vec<_> = (0..4 * OPEN_SHARDS_MAX).map(|n| id("", &format!("s{n:04}"))).collect();
    // Commit in reverse order, so that the applier begins with the shards that are summarized last.
    for (n, shard) in (1..).zip(shards.iter().rev()) {
        commit(&store, &put(shard, "k", "v", n));
    }
    let summaries = store.summaries().unwrap();
    assert_eq!(summaries.keys().collect::<Vec<_>>(), shards.iter().collect::<Vec<_>>());
    close(&store);
}

/// One corrupt file must not keep the node's other shards from being compared, or the node would never be ready.
#[test]
fn a_corrupt_file_does_not_keep_other_shards_from_being_summarized() {
    let (dir, store) = new_store();
    commit(&store, &put(&id("acme", "a"), "k", "v", 1));
    close(&store);
    fs::write(store.shard_path(&id("acme", "junk")), [0x5a; 9000]).unwrap();
    let store = Store::new(dir.path()).unwrap();
    let summaries = store.summaries().unwrap();
    assert_eq!(summaries.keys().collect::<Vec<_>>(), [&id("acme", "a")]);
    assert!(store.open(&id("acme", "junk")).is_err(), "opening the corrupt shard must fail");
    assert_eq!(store.failures().iter().map(|(shard, _)| shard.clone()).collect::<Vec<_>>(), [id("acme", "junk")]);
}

#[test]
fn the_incremental_root_equals_the_root_of_all_summaries() {
    let (a, b) = (shard_a(), id("", "b"));
    let summary_at = |n: i64| Summary { sum: Sum::of("k", Ballot(n), true), floor: Ballot::ZERO };
    let summaries = Summaries::default();
    // There is no root until all shards are listed (`is_complete`), nor while any summary is unknown (`None`).
    assert_eq!(summaries.root(), None, "there is no root until all shards are listed");
    summaries.is_complete.store(true, Ordering::Release);
    let steps = [
        (&a, Some(summary_at(1))),
        (&b, Some(summary_at(1))),
        (&a, Some(summary_at(2))),
        (&b, None),
        (&b, None),
        (&b, Some(summary_at(3))),
    ];
    let mut all = BTreeMap::new();
    for (shard, summary) in steps {
        summaries.set(shard, summary);
        all.insert(shard, summary);
        let known: Option<Vec<_>> = all.iter().map(|(shard, summary)| Some((*shard, summary.as_ref()?))).collect();
        assert_eq!(summaries.root(), known.map(|known| known.into_iter().collect()));
    }
    // A removed shard no longer counts, whether its summary was known or not.
    summaries.set(&a, None);
    summaries.forget(&a);
    assert_eq!(summaries.root(), Some([(&b, &summary_at(3))].into_iter().collect()));
    summaries.forget(&b);
    assert_eq!(summaries.root(), Some(Root::default()));
}

/// Writes during a build are added to its result. A rise of the GC floor voids the build.
#[test]
fn a_digest_that_is_being_built_includes_concurrent_writes() {
    // The checksums of two live rows. The scan finds `scanned`, in bucket 1. `written` is written to bucket 2 meanwhile.
    let (scanned, written) = (Sum::of("a", Ballot(1), true), Sum::of("b", Ballot(2), true));
    let (mut built, mut both) = (Digest::new(Ballot::ZERO), Digest::new(Ballot::ZERO));
    built.add(1, scanned);
    for (bucket, sum) in [(1, scanned), (2, written)] {
        both.add(bucket, sum);
    }
    let begin = || Tracked::Building(Digest::new(Ballot::ZERO));
    let mut tracked = begin();
    tracked.change(&[(2, written)]);
    tracked.complete(built.clone());
    assert_eq!(tracked.known(), Some(&both));
    let mut tracked = begin();
    tracked.raise(Ballot(9), &Digest::new(Ballot::ZERO));
    tracked.complete(built);
    assert_eq!(tracked.known(), None, "a rise of the GC floor must void the build");
}

/// A summary includes the frames that wait for their file, and a rebuilt one is cached.
#[test]
fn a_summary_includes_unapplied_frames_and_is_cached() {
    let (_dir, store, shard) = opened();
    for n in 1..50 {
        commit(&store, &put(&shard_a(), "k", "v", n));
        assert_eq!(store.summaries().unwrap()[&shard_a()], shard.digest().unwrap().summary());
    }
    shard.with_writer(|writer| *writer.digest() = Tracked::Unknown).unwrap();
    commit(&store, &put(&shard_a(), "k", "v", 99));
    shard.wait_applied();
    assert_eq!(store.root(), None, "there is no root while a digest is unknown");
    let summaries = store.summaries().unwrap();
    assert_eq!(store.root(), Some(summaries.iter().collect()));
}

/// A shard may be discarded between being listed and being summarized.
#[test]
fn summarizing_a_missing_shard_does_not_create_it() {
    let (_dir, store) = new_store();
    let gone = store.summarize_all(vec![id("", "gone")]).unwrap();
    assert!(gone.is_empty() && !store.exists(&id("", "gone")));
}

/// A shard is *filled* if some key has a value. A tombstone does not count, but a value that is still in the overlay does.
#[test]
fn a_shard_counts_as_filled_if_its_only_value_is_in_memory() {
    let (_dir, store) = new_store();
    let shard = store.open(&id("acme", "a")).unwrap();
    commit(&store, &frame(&id("acme", "a"), "k", Op::Del, 1, 1));
    store.sync_all().unwrap();
    store.summaries().unwrap();
    let filled_shards = || store.filled_shards_of(&id("acme", "a").org).unwrap();
    assert_eq!(filled_shards(), []);
    let hold = shard.hold_applier();
    commit(&store, &put(&id("acme", "a"), "k", "v", 2));
    assert_eq!(filled_shards(), [id("acme", "a")]);
    drop(hold);
}

/// A pair is a key with its version. Many waiting rows of other buckets must not hide those of the requested bucket.
#[test]
fn pairs_of_one_bucket_are_found_among_many_unapplied_frames() {
    let (_dir, store, shard) = opened();
    let names: Vec<String> = (0..200).map(|n| format!("k{n:03}")).collect();
    // Each frame has a ballot above its version.
    let hold = shard.hold_applier();
    for (n, name) in (1..).zip(&names) {
        commit(&store, &frame(&shard_a(), name, Op::Put(Value::from("v")), n, n + 1_000));
    }
    let bucket = Buckets::from_iter([bucket_of("k199")]);
    let first = names.iter().find(|name| bucket.contains(bucket_of(name))).unwrap();
    assert_eq!(shard.pairs(&bucket, None, 1).unwrap()[0].0, key(first));
    drop(hold);
    // `raised` lists the rows whose ballot is above their version, which here is all. It reads the file, so it must wait for the applier.
    assert_eq!(shard.raised(None, 1_000).unwrap().len(), names.len());
}
