//! Tests that digests match the rows that they cover. A *digest* holds checksums of a shard's keys and versions, which peers compare. A
//! *summary* is its total, and the *root* combines the summaries of all shards. The helpers are in `mod.rs`.
//!
//! `manager` is the `Store`, and `a()` the usual shard. `put` builds a frame whose last argument is both its version and its ballot;
//! `frame` takes the version and then the ballot. `digest_of_rows` computes the expected digest from scratch. `image` snapshots the files,
//! and `left_with` makes a data directory of such a snapshot, as a crash leaves it. The *applier* writes committed frames into the file.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::store::digest::{Root, Summary};
use crate::store::memory::summaries::{Summaries, Tracked};

/// The digest that the writer knows without reading the rows. `None` if it would have to be rebuilt.
fn saved(shard: &Shard) -> Option<Digest> {
    shard.with_writer(|writer| writer.digest().known().cloned()).unwrap()
}

#[test]
fn a_digest_survives_a_clean_close() {
    let (dir, manager, shard) = opened();
    for (n, name) in (1..).zip(["a", "b", "c"]) {
        commit(&manager, &put(&a(), name, "v", n));
    }
    commit(&manager, &frame(&a(), "b", Op::Del, 9, 9));
    let digest = shard.digest().unwrap();
    assert_eq!(digest, digest_of_rows(&shard));
    close(&manager);
    let (_manager, shard) = opened_at(dir.path());
    // The digest was read from the file, not rebuilt from the rows.
    assert_eq!(saved(&shard), Some(digest), "not built anew");
}

/// All shards are opened once after a start. That alone must not change their files.
#[test]
fn a_digest_that_is_in_the_file_is_not_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut bytes = Vec::new();
    for life in 0..3 {
        let manager = Store::new(dir.path()).unwrap();
        if life == 0 {
            commit(&manager, &put(&a(), "k", "v", 1));
        }
        let shard = manager.open(&a()).unwrap();
        assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
        close(&manager);
        bytes.push(fs::read(dir.path().join("_/a.db")).unwrap());
    }
    assert!(bytes.iter().all(|later| *later == bytes[0]));
}

/// A stale digest would hide later writes from the peers forever. It must be detected after several restarts too, with frames that
/// arrive before the file is open.
#[test]
fn a_digest_of_earlier_rows_is_not_trusted_though_batches_count_anew() {
    let (dir, mut left) = (tempfile::tempdir().unwrap(), Image::new());
    for life in 1..4 {
        let manager = Store::new(dir.path()).unwrap();
        // Commit while the file is not open, as a journal replay does. With this many rows, the digest is saved only on a close or sync.
        commit_many(&manager, &a());
        commit(&manager, &put(&a(), "k", "v", life));
        manager.open(&a()).unwrap().wait_applied();
        left = image(dir.path());
        close(&manager);
    }
    let copy = left_with(&left);
    let (_crashed, shard) = opened_at(copy.path());
    assert_eq!(saved(&shard), None);
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}

/// A sync saves the digest, and a later write makes it stale. The file is then copied without being closed, as a crash leaves it. The
/// copy must rebuild its digest.
#[test]
fn a_digest_of_earlier_rows_is_not_trusted() {
    let (dir, manager, shard) = opened();
    commit_many(&manager, &a());
    commit(&manager, &put(&a(), "k", "v", 1));
    manager.sync_all().unwrap();
    commit(&manager, &put(&a(), "l", "v", 2));
    shard.wait_applied();
    let copy = left_with(&image(dir.path()));
    let (crashed, crashed_shard) = opened_at(copy.path());
    assert_eq!(saved(&crashed_shard), None);
    assert_eq!(crashed_shard.digest().unwrap(), shard.digest().unwrap());
    assert_eq!(crashed_shard.digest().unwrap(), digest_of_rows(&crashed_shard));
    commit(&crashed, &put(&a(), "k", "w", 3));
    crashed_shard.wait_applied();
    assert_eq!(crashed_shard.digest().unwrap(), digest_of_rows(&crashed_shard));
}

/// Another program may have written the tables. Here one key has both a row and a tombstone, and one version is not a number. Once all
/// keys are deleted, nothing of those rows may remain in the digest.
#[test]
fn rows_of_another_program_are_summed_as_they_are_read() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("_")).unwrap();
    let file = rusqlite::Connection::open(dir.path().join("_/a.db")).unwrap();
    file.execute_batch(
        "CREATE TABLE kv(key TEXT PRIMARY KEY, value BLOB NOT NULL, upd INTEGER NOT NULL);
         CREATE TABLE tombstone(key TEXT PRIMARY KEY, upd INTEGER NOT NULL);
         INSERT INTO kv VALUES('both', 'v', 7), ('odd', 'v', 'yesterday'), ('plain', 'v', 5);
         INSERT INTO tombstone VALUES('both', 3), ('gone', 4);",
    )
    .unwrap();
    drop(file);
    let (manager, shard) = opened_at(dir.path());
    let before = shard.digest().unwrap();
    for (n, name) in (100..).zip(["both", "odd", "gone", "plain"]) {
        commit(&manager, &frame(&a(), name, Op::Del, n, n));
    }
    shard.wait_applied();
    assert_ne!(shard.digest().unwrap(), before);
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard), "nothing is left of what was there");
}

/// One thread writes while the other keeps discarding and rebuilding the digest. No write may be missed or counted twice.
#[test]
fn a_digest_is_built_while_writes_go_on() {
    let (_dir, manager, shard) = opened();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in 1.. {
                let op = if n % 7 == 0 { Op::Del } else { Op::Put(Value::from("v")) };
                commit(&manager, &frame(&a(), &format!("k{}", n * 31 % 500), op, n, n));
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
            shard.with_writer(|writer| *writer.digest() = Default::default()).unwrap();
            let digest = Some(shard.digest().unwrap());
            built += usize::from(digest != last);
            last = digest;
        }
        stop.store(true, Ordering::Relaxed);
    });
    shard.wait_applied();
    assert!(saved(&shard).is_some());
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
}

/// Two stores that got the same frames in opposite orders have the same summaries and root, however much has reached their files.
#[test]
fn nodes_with_the_same_rows_agree() {
    let ((dir, one), (_other_dir, other)) = (store(), store());
    // There is no root until `summaries` has listed the shards.
    assert_eq!(one.root(), None, "not looked for yet");
    let shards = ["a", "b", "c"].map(|name| id("acme", name));
    let frame = |n: i64| {
        let op = if n % 3 == 0 { Op::Del } else { Op::Put(Value::from("v")) };
        frame(&shards[usize::try_from(n % 2).unwrap()], &format!("k{}", n % 11), op, n, n)
    };
    (1..60).for_each(|n| commit(&one, &frame(n)));
    (1..60).rev().for_each(|n| commit(&other, &frame(n)));
    let holds = shards.each_ref().map(|shard| other.open(shard).unwrap());
    let summaries = one.summaries().unwrap();
    assert_eq!(summaries.len(), 2);
    for (shard, summary) in &summaries {
        assert!(other.summaries().unwrap()[shard].agrees(summary));
    }
    for manager in [&one, &other] {
        manager.sync_all().unwrap();
    }
    assert!(one.root().is_some());
    assert_eq!(one.root(), other.root(), "a shard without rows does not count");
    drop(holds);
    commit(&one, &put(&shards[2], "k", "v", 99));
    one.sync_all().unwrap();
    assert_ne!(one.root(), other.root());
    // The root is the same after a restart.
    let root = one.root();
    close(&one);
    let again = Store::new(dir.path()).unwrap();
    again.summaries().unwrap();
    assert_eq!(again.root(), root);
}

/// After a journal replay, frames wait for many shards. Opening them all at once would hit the limit on open files.
#[test]
fn more_shards_than_may_be_open_are_summed_while_frames_wait_for_them() {
    let (_dir, manager) = store();
    let shards: Vec<_> = (0..4 * OPEN_SHARDS_MAX).map(|n| id("", &format!("s{n:04}"))).collect();
    // Commit in reverse order, so that the applier begins with the shards that are summarized last.
    for (n, shard) in (1..).zip(shards.iter().rev()) {
        commit(&manager, &put(shard, "k", "v", n));
    }
    let summaries = manager.summaries().unwrap();
    assert_eq!(summaries.keys().collect::<Vec<_>>(), shards.iter().collect::<Vec<_>>());
    close(&manager);
}

/// One corrupt file must not keep the node's other shards from being compared, or the node would never be ready.
#[test]
fn a_file_that_cannot_be_read_does_not_stand_in_the_others_way() {
    let (dir, manager) = store();
    commit(&manager, &put(&id("acme", "a"), "k", "v", 1));
    close(&manager);
    fs::write(manager.shard_path(&id("acme", "junk")), [0x5a; 9000]).unwrap();
    let manager = Store::new(dir.path()).unwrap();
    let summaries = manager.summaries().unwrap();
    assert_eq!(summaries.keys().collect::<Vec<_>>(), [&id("acme", "a")]);
    // Opening the corrupt shard itself still fails, and the failure is listed.
    assert!(manager.open(&id("acme", "junk")).is_err(), "who asks for it is told");
    assert_eq!(manager.failures().iter().map(|(shard, _)| shard.clone()).collect::<Vec<_>>(), [id("acme", "junk")]);
}

#[test]
fn the_incremental_root_equals_the_root_of_all_summaries() {
    let (a, b) = (a(), id("", "b"));
    let of = |n: i64| Summary { sum: Sum::of("k", Ballot(n), true), floor: Ballot::ZERO };
    let summaries = Summaries::default();
    // There is no root until all shards are listed (`is_complete`), nor while any summary is unknown (`None`).
    assert_eq!(summaries.root(), None, "not all were looked for");
    summaries.is_complete.store(true, Ordering::Release);
    let steps = [(&a, Some(of(1))), (&b, Some(of(1))), (&a, Some(of(2))), (&b, None), (&b, None), (&b, Some(of(3)))];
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
    assert_eq!(summaries.root(), Some([(&b, &of(3))].into_iter().collect()));
    summaries.forget(&b);
    assert_eq!(summaries.root(), Some(Root::default()));
}

/// Writes during a build are added to its result. A rise of the GC floor voids the build.
#[test]
fn a_digest_that_is_being_built_takes_in_what_comes_meanwhile() {
    // The checksums of two live rows. The scan finds `one`, in bucket 1. `other` is written to bucket 2 meanwhile.
    let (one, other) = (Sum::of("a", Ballot(1), true), Sum::of("b", Ballot(2), true));
    let (mut built, mut both) = (Digest::new(Ballot::ZERO), Digest::new(Ballot::ZERO));
    built.add(1, one);
    for (bucket, sum) in [(1, one), (2, other)] {
        both.add(bucket, sum);
    }
    let begin = || Tracked::Building(Digest::new(Ballot::ZERO));
    let mut tracked = begin();
    tracked.change(&[(2, other)]);
    tracked.complete(built.clone());
    assert_eq!(tracked.known(), Some(&both));
    let mut tracked = begin();
    tracked.raise(Ballot(9), &Digest::new(Ballot::ZERO));
    tracked.complete(built);
    assert_eq!(tracked.known(), None, "it begins anew");
}

/// A summary includes the frames that wait for their file, and a rebuilt one is cached.
#[test]
fn a_summary_is_of_what_reads_see_and_is_kept() {
    let (_dir, manager, shard) = opened();
    for n in 1..50 {
        commit(&manager, &put(&a(), "k", "v", n));
        assert_eq!(manager.summaries().unwrap()[&a()], shard.digest().unwrap().summary());
    }
    shard.with_writer(|writer| *writer.digest() = Tracked::Unknown).unwrap();
    commit(&manager, &put(&a(), "k", "v", 99));
    shard.wait_applied();
    assert_eq!(manager.root(), None);
    let summaries = manager.summaries().unwrap();
    assert_eq!(manager.root(), Some(summaries.iter().collect()));
    // A shard that is discarded after it was listed must not be recreated empty.
    let gone = manager.summarize_all(vec![id("", "gone")]).unwrap();
    assert!(gone.is_empty() && !manager.exists(&id("", "gone")));
}

/// A shard is *filled* if some key has a value. A tombstone does not count, but a value that is still in the overlay does.
#[test]
fn a_shard_counts_as_filled_if_its_only_value_is_in_memory() {
    let (_dir, manager) = store();
    let shard = manager.open(&id("acme", "a")).unwrap();
    commit(&manager, &frame(&id("acme", "a"), "k", Op::Del, 1, 1));
    manager.sync_all().unwrap();
    manager.summaries().unwrap();
    let filled = || manager.filled_shards_of(&id("acme", "a").org).unwrap();
    assert_eq!(filled(), []);
    let hold = shard.hold_applier();
    commit(&manager, &put(&id("acme", "a"), "k", "v", 2));
    assert_eq!(filled(), [id("acme", "a")]);
    drop(hold);
}

/// A pair is a key with its version. Many waiting rows of other buckets must not hide those of the requested bucket.
#[test]
fn pairs_are_found_behind_many_that_are_not_asked_for() {
    let (_dir, manager, shard) = opened();
    let names: Vec<String> = (0..200).map(|n| format!("k{n:03}")).collect();
    let hold = shard.hold_applier();
    for (n, name) in (1..).zip(&names) {
        commit(&manager, &frame(&a(), name, Op::Put(Value::from("v")), n, n + 1_000));
    }
    let bucket = Buckets::from_iter([bucket_of("k199")]);
    let first = names.iter().find(|name| bucket.hold(&key(name))).unwrap();
    assert_eq!(shard.pairs(&bucket, None, 1).unwrap()[0].0, key(first));
    drop(hold);
    // `raised` lists the rows whose ballot is above their version, which here is all. It reads the file, so it must wait for the applier.
    assert_eq!(shard.raised(None, 1_000).unwrap().len(), names.len());
}
