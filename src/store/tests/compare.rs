//! Tests that digests match the rows that they cover.
//!
//! - A `Sum` is the checksum of one row's key and version, or the total of several such checksums.
//! - A *digest* holds one `Sum` for each *bucket* of a shard's keys. Peers compare digests.
//! - A *summary* is a digest's total, and the *root* combines the summaries of all shards.
//!
//! The helpers are in `mod.rs`:
//!
//! - `opened` returns a new store with its shard `shard_a()`.
//! - `put` builds a committed write (a *frame*) whose last argument is both its version and its ballot. `frame` takes the two separately.
//! - `commit_many` commits 64 rows. A digest of that size is saved only on a sync or a close, while a small one is saved with each write.
//! - `hold_applier` keeps frames in memory until its guard is dropped.
//! - `image` and `dir_from_image` copy the files of a running store, as a crash would leave them.
//! - `digest_of_rows` computes the expected digest from scratch.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::store::digest::{Root, Summary};
use crate::store::memory::summaries::{DigestState, Summaries};

/// The digest that the writer knows without reading the rows. `None` if it would have to be rebuilt.
fn known_digest(shard: &Shard) -> Option<Digest> {
    shard.with_writer(|writer| writer.digest().known().cloned()).unwrap()
}

fn live_row_checksum(key: &str, version: i64) -> Sum {
    let is_live = true;
    Sum::of(key, Ballot(version), is_live)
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
        // Commit while the file is not open, as a journal replay does.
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
fn rows_of_another_program_are_checksummed_as_they_are_read() {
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
        let (mut rebuilds, mut last_digest) = (0, None);
        while rebuilds < 50 {
            shard.with_writer(|writer| *writer.digest() = DigestState::Unknown).unwrap();
            let digest = Some(shard.digest().unwrap());
            rebuilds += usize::from(digest != last_digest);
            last_digest = digest;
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
fn more_shards_than_may_be_open_are_summarized_while_frames_wait_for_them() {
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
    let summary_at = |n: i64| Summary { sum: live_row_checksum("k", n), floor: Ballot::ZERO };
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
    let (scanned, written) = (live_row_checksum("a", 1), live_row_checksum("b", 2));
    let (mut scan_result, mut expected) = (Digest::new(Ballot::ZERO), Digest::new(Ballot::ZERO));
    scan_result.add(1, scanned);
    for (bucket, sum) in [(1, scanned), (2, written)] {
        expected.add(bucket, sum);
    }
    let begin_build = || DigestState::Building(Digest::new(Ballot::ZERO));
    let mut state = begin_build();
    state.change(&[(2, written)]);
    state.complete(scan_result.clone());
    assert_eq!(state.known(), Some(&expected));
    let mut state = begin_build();
    let no_removed_rows = Digest::new(Ballot::ZERO);
    state.raise_gc_floor(Ballot(9), &no_removed_rows);
    state.complete(scan_result);
    assert_eq!(state.known(), None, "a rise of the GC floor must void the build");
}

/// A summary includes the frames that wait for their file, and a rebuilt one is cached.
#[test]
fn a_summary_includes_unapplied_frames_and_is_cached() {
    let (_dir, store, shard) = opened();
    for n in 1..50 {
        commit(&store, &put(&shard_a(), "k", "v", n));
        assert_eq!(store.summaries().unwrap()[&shard_a()], shard.digest().unwrap().summary());
    }
    shard.with_writer(|writer| *writer.digest() = DigestState::Unknown).unwrap();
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

/// Commits 200 keys, each with a ballot above its version. Returns their names in order.
fn commit_rows_with_raised_ballots(store: &Arc<Store>) -> Vec<String> {
    let names: Vec<String> = (0..200).map(|n| format!("k{n:03}")).collect();
    for (version, name) in (1..).zip(&names) {
        commit(store, &frame(&shard_a(), name, Op::Put(Value::from("v")), version, version + 1_000));
    }
    names
}

/// Many waiting rows of other buckets must not hide those of the requested bucket.
#[test]
fn the_keys_of_one_bucket_are_found_among_many_unapplied_frames() {
    let (_dir, store, shard) = opened();
    let _hold = shard.hold_applier();
    let names = commit_rows_with_raised_ballots(&store);
    let bucket = Buckets::from_iter([bucket_of("k199")]);
    let first_in_bucket = names.iter().find(|name| bucket.contains(bucket_of(name))).unwrap();
    let limit = 1;
    let (found_key, _version) = shard.key_versions(&bucket, None, limit).unwrap().remove(0);
    assert_eq!(found_key, key(first_in_bucket));
}

/// The list is read from the file, so it has to wait for the applier.
#[test]
fn the_list_of_raised_ballots_includes_unapplied_frames() {
    let (_dir, store, shard) = opened();
    let hold = shard.hold_applier();
    let names = commit_rows_with_raised_ballots(&store);
    drop(hold);
    let limit = 1_000;
    assert_eq!(shard.keys_with_raised_ballot(None, limit).unwrap().len(), names.len());
}

/// Regression: a node without a copy got an empty file if it compared rows while a local write waited.
#[test]
fn a_summary_creates_no_file_for_a_local_write() {
    let (_dir, _clock, store) = store_with_manual_clock();
    store.add_local_write(&shard_a(), &key("local"), &Op::Put(Value::from("v")), Ballot(9));
    assert!(store.summaries().unwrap().is_empty() && !store.has_file(&shard_a()));
}
