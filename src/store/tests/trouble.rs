//! Tests of the store on a full disk and after failed writes. A full disk loses nothing and is retried. A fatal error *spoils* (poisons)
//! the shard, which then repeats that error to every caller.
//!
//! `commit` hands the store a chosen frame, as the replicator would; the numbers in `put` and `frame` are its version and ballot.
//! `shard_a()` is the usual test shard. `problem()` is the store's public description of a fault, and `is_transient` says whether an error
//! is transient.

use std::process::Command;
use std::sync::atomic::Ordering;

use super::*;
use crate::clock::OsClock;
use crate::store::{Error, Rejection};

/// A file system of a given size; gone when dropped.
struct SmallDisk(TempDir);

impl SmallDisk {
    /// `None`, and a skip, if this process may not mount.
    fn mount(size: &str) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        crate::skip::mount_tmpfs(size, dir.path()).then(|| Self(dir))
    }

    fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.path()).status();
    }
}

/// Writes a file at `path` until the disk is full.
fn fill(path: &Path) {
    use std::io::Write;
    let mut file = fs::File::create(path).unwrap();
    while file.write_all(&[1; 4096]).is_ok() {}
}

/// A copy that had filled the disk was never given up, because its last frames waited for space.
#[test]
fn frames_that_wait_for_space_do_not_keep_a_remote_shards_file() {
    let Some(disk) = SmallDisk::mount("4m") else { return };
    let large = |name, bytes, version| frame(&shard_a(), name, Op::Put(vec![1; bytes].into()), version, version);
    let store = Store::new(disk.path().join("data")).unwrap();
    commit(&store, &large("old", 1_000_000, 1));
    runtime().block_on(store.close()).unwrap();
    drop(store);
    let store = Store::new(disk.path().join("data")).unwrap();
    drop(store.open(&shard_a()).unwrap());
    fill(&disk.path().join("ballast"));
    commit(&store, &large("new", 100_000, 2));
    assert!(matches!(store.sync_all(), Err(Error::Rejected(Rejection::DiskFull(_)))));
    // The applier holds the file during each retry.
    runtime().block_on(eventually("the file goes", || store.discard_file(&shard_a(), || true, |_| false).unwrap()));
    let shard = store.open(&shard_a()).unwrap();
    shard.wait_applied();
    assert_eq!((value_of(&shard, "old"), value_of(&shard, "new").unwrap().len()), (None, 100_000));
}

#[test]
fn a_full_disk_loses_nothing_and_is_retried() {
    let Some(disk) = SmallDisk::mount("4m") else { return };
    let store = Store::new(disk.path().join("data")).unwrap();
    let shard = store.open(&shard_a()).unwrap();
    commit(&store, &put(&shard_a(), "before", "v", 1));
    store.sync_all().unwrap();
    let ballast = disk.path().join("ballast");
    fill(&ballast);
    for n in 0..300_i64 {
        let op = Op::Put(Value::from(vec![b'x'; 1_000]));
        commit(&store, &frame(&shard_a(), &format!("k{n}"), op, n + 2, n + 2));
    }
    // A shard whose file cannot even be created.
    commit(&store, &put(&id("other", "b"), "k", "v", 1));
    assert!(matches!(store.sync_all(), Err(Error::Rejected(Rejection::DiskFull(_)))));
    assert!(matches!(store.open(&id("other", "c")), Err(Error::Rejected(Rejection::DiskFull(_)))));
    let trouble = store.problem().unwrap();
    // The description is public, so it must name neither a file nor an org.
    assert!(trouble.contains("disk full") && !trouble.contains(".db") && !trouble.contains("other"), "{trouble}");
    assert_eq!(value_of(&shard, "k299").unwrap().len(), 1_000);
    assert_eq!(value_of(&shard, "before").unwrap(), b"v");
    let runtime = runtime();
    let refused = runtime.block_on(shard.put("new", "v"));
    assert!(matches!(refused, Err(Error::Rejected(Rejection::DiskFull(_)))), "{refused:?}");
    assert_eq!(value_of(&shard, "new"), None);

    fs::remove_file(&ballast).unwrap();
    shard.wait_applied();
    store.open(&id("other", "b")).unwrap().wait_applied();
    store.sync_all().unwrap();
    assert_eq!(store.problem(), None);
    runtime.block_on(shard.put("new", "v")).unwrap();
    runtime.block_on(store.close()).unwrap();
    let store = Store::new(disk.path().join("data")).unwrap();
    // The 300 keys that were committed on the full disk, plus `before` and `new`.
    assert_eq!(store.open(&shard_a()).unwrap().stats().unwrap().keys, 302);
    assert_eq!(value_of(&store.open(&id("other", "b")).unwrap(), "k").unwrap(), b"v");
}

#[tokio::test]
async fn a_failed_write_spoils_the_shard_with_its_first_error() {
    let (_dir, store, shard) = opened();
    let healthy = store.get(&id("", "b")).await.unwrap();
    // Another connection adds a trigger that makes every insert fail.
    let theirs = rusqlite::Connection::open(shard.path()).unwrap();
    theirs.execute_batch("CREATE TRIGGER no BEFORE INSERT ON kv BEGIN SELECT RAISE(ABORT, 'broken'); END").unwrap();
    let first = shard.put("k", "v").await.unwrap_err().to_string();
    assert!(first.contains("broken"), "{first}");
    theirs.execute_batch("DROP TRIGGER no").unwrap();
    assert_eq!(shard.put("k", "v").await.unwrap_err().to_string(), first);
    assert_eq!(shard.get("k").await.unwrap_err().to_string(), first);
    assert_eq!(store.sync_all().unwrap_err().to_string(), first);
    let trouble = store.problem().unwrap();
    // It is shown at the admin port and to clients of other shards, so it must name neither the shard nor its file.
    assert!(trouble.contains("broken") && !trouble.contains("a.db") && !trouble.contains("_/a"), "{trouble}");
    assert!(first.contains("a.db"), "{first}");
    // Closing and reopening the shard do not clear the error, because the store cannot know which changes its file lacks.
    assert_eq!(store.close_shard(&shard).await.unwrap_err().to_string(), first);
    assert_eq!(store.get(&shard_a()).await.unwrap_err().to_string(), first);
    healthy.put("k", "v").await.unwrap();
    assert_eq!(store.close().await.unwrap_err().to_string(), first);
}

#[tokio::test]
async fn a_full_memory_refuses_writes() {
    let (_dir, store, shard) = opened();
    // Keep frames from reaching the file, and commit 257 MiB: more than the overlay's limit of 256 MiB.
    let hold = shard.hold_applier();
    let mib = Value::from(vec![0; 1024 * 1024]);
    for n in 0..=256_i64 {
        commit(&store, &frame(&shard_a(), &format!("k{n}"), Op::Put(mib.clone()), n + 1, n + 1));
    }
    assert!(store.is_overloaded());
    // `hold` is a blocking lock, so a write that waited for the file would hang here. This one is refused before that.
    assert!(matches!(shard.put("k", "v").await, Err(Error::Rejected(Rejection::Busy(_)))));
    assert_eq!(store.apply_backlog(), 257);
    // Only a key's newest frame counts, so overwriting the keys with small values ends the overload.
    for n in 0..=256_i64 {
        commit(&store, &put(&shard_a(), &format!("k{n}"), "small", n + 1_000));
    }
    assert!(!store.is_overloaded());
    drop(hold);
    store.sync_all().unwrap();
    assert_eq!(store.apply_backlog(), 0);
    assert_eq!(value_of(&shard, "k256").unwrap(), b"small");
}

/// If a shard's file is removed and its log stays, the next file of that name must not take the log for its own.
#[tokio::test]
async fn a_new_file_ignores_the_log_of_a_removed_one() {
    let dir = tempfile::tempdir().unwrap();
    let (db, log) = (dir.path().join("acme/a.db"), dir.path().join("acme/a.db-wal"));
    let store = Store::new(dir.path()).unwrap();
    let shard = store.get(&id("acme", "a")).await.unwrap();
    for n in 0..50 {
        shard.put(&format!("k{n}"), vec![b'v'; 1_000]).await.unwrap();
    }
    let left = fs::read(&log).unwrap();
    drop(shard);
    store.close().await.unwrap();
    fs::remove_file(&db).unwrap();
    fs::write(&log, left).unwrap();
    let store = Store::new(dir.path()).unwrap();
    let shard = store.get(&id("acme", "a")).await.unwrap();
    assert_eq!(shard.get("k7").await.unwrap(), None);
    shard.put("k7", "new").await.unwrap();
    assert_eq!(value_of(&shard, "k7").unwrap(), b"new");
    assert_eq!(super::crash::integrity(&db), "ok");
}

/// A failed sync is never retried. The kernel marks the pages that it could not write as clean, so a retry would falsely succeed.
#[tokio::test]
async fn a_failed_sync_spoils_the_shard() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig { idle_evict_after: Duration::ZERO, ..StoreConfig::at(dir.path()) };
    let store = Store::with_config(config, OsClock::shared()).unwrap();
    let shard = store.get(&id("acme", "a")).await.unwrap();
    shard.put("k", "v").await.unwrap();
    let is_queued = || store.loaded_shard(shard.id()).unwrap().state.is_queued.load(Ordering::Acquire);
    eventually("the applier lets go of it", || !is_queued()).await;
    // Moving the org's directory away makes the sync fail. Moving it back must not clear the error.
    let [here, gone] = ["acme", "moved"].map(|name| dir.path().join(name));
    fs::rename(&here, &gone).unwrap();
    let first = store.sync_all().unwrap_err().to_string();
    assert!(first.contains("a.db-wal"), "{first}");
    fs::rename(&gone, &here).unwrap();
    assert_eq!(store.sync_all().unwrap_err().to_string(), first);
    assert_eq!(shard.get("k").await.unwrap_err().to_string(), first);
    assert_eq!(store.failure().unwrap().to_string(), first);
    // The error also outlasts the eviction of the idle shard.
    drop(shard);
    store.evict_idle();
    assert_eq!(store.open_shard_count(), 0);
    assert_eq!(store.get(&id("acme", "a")).await.unwrap_err().to_string(), first);
}

/// NFS reports a full disk at the sync. A retry would succeed without writing the pages.
#[test]
fn a_sync_that_fails_on_a_full_disk_is_not_retried() {
    let (dir, store) = new_store();
    let full = |doing| Error::io(doing, dir.path(), std::io::ErrorKind::StorageFull.into());
    assert!(store.is_transient(&full("creating")) && !store.is_transient(&full(crate::store::error::SYNCING)));
}

/// SQLite reports an exceeded disk quota as a plain I/O error, so the store reads `errno` to tell it from a fatal one. A write to
/// `/dev/full` sets the `errno` of a full disk, and a write to a directory sets another.
#[test]
fn errno_tells_a_full_disk_from_a_broken_one() {
    let (dir, store) = new_store();
    for (written, is_full) in [(Path::new("/dev/full"), true), (dir.path(), false)] {
        let failure =
            rusqlite::Error::SqliteFailure(rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_IOERR_WRITE), None);
        fs::write(written, "x").unwrap_err();
        assert_eq!(store.is_transient(&Error::sqlite("writing", dir.path())(failure)), is_full);
    }
}

/// A step of shrinking usually takes half a megabyte, but must also work with less.
#[test]
fn a_file_shrinks_with_almost_no_free_space() {
    let Some(disk) = SmallDisk::mount("16m") else { return };
    let store = Store::new(disk.path()).unwrap();
    store.with_replicator(Arc::new(DurableStubReplicator));
    let (shard, large) = (shard_a(), Op::Put(Value::from(vec![b'x'; 1 << 20])));
    // Write two values of 1 MiB and delete the first, which leaves free pages in the middle of the file.
    for (n, (name, op)) in (1..).zip([("first", large.clone()), ("last", large), ("first", Op::Del)]) {
        commit(&store, &frame(&shard, name, op, n, n));
        store.sync_all().unwrap();
    }
    let open = store.open(&shard).unwrap();
    open.with_writer(|writer| writer.checkpoint_truncate()).unwrap().unwrap();
    // Fill the disk, except for 200 kB.
    fs::write(disk.path().join("little"), vec![1; 200_000]).unwrap();
    fill(&disk.path().join("ballast"));
    fs::remove_file(disk.path().join("little")).unwrap();
    // Reserve space for deletions, and shrink every file as far as possible. Little more than the one value must remain.
    store.reserve_deletion_space(1 << 20);
    store.schedule_shrink_all().unwrap();
    while store.shrink() {}
    assert!(open.bytes_on_disk() < 1_200_000, "{}", open.bytes_on_disk());
}

/// Regression: after a burst the wrong copy was given up. The large one's rows were still in memory, and the small one's log had grown.
#[test]
fn the_copy_to_give_up_is_the_one_that_takes_the_room() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::new(dir.path()).unwrap();
    store.reserve_deletion_space(1 << 20);
    let shards @ [small, large] = &["small", "large"].map(|name| ShardId::parse("acme", name).unwrap());
    for version in 1..=3 {
        commit(&store, &frame(small, "k", Op::Put("v".into()), version, version));
        store.open(small).unwrap().wait_applied();
    }
    assert_eq!(store.largest_worth_discarding(shards), None);
    commit(&store, &frame(large, "k", Op::Put(vec![1; 100_000].into()), 4, 4));
    assert_eq!(store.largest_worth_discarding(shards).as_ref(), Some(large));

    // The large one's intake uses up the room. The small one is refused too, but is not the cause.
    store.shard(small).state.context.disk_budget.set_free_bytes(3 << 20);
    while store.admit_to_copy(large, [1_000].into_iter()) {}
    assert!(!store.admit_to_copy(small, [1_000].into_iter()));
    let refused = || store.take_shard_without_room().map(|refused| (refused.id, refused.is_cause));
    assert_eq!(refused(), Some((small.clone(), false)));
    assert!(!store.admit_to_copy(large, [100_000].into_iter()) && !store.admit_to_copy(small, [1_000].into_iter()));
    assert_eq!(refused(), Some((large.clone(), true)));
}

/// It was forgotten after two measurements, even if a slow journal had written none of it.
#[test]
fn a_copys_intake_counts_until_it_is_written_and_measured() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::new(dir.path()).unwrap();
    let shard = store.shard(&ShardId::parse("acme", "copy").unwrap());
    let budget = &shard.state.context.disk_budget;
    let holds_bytes = || !budget.admit_to_copy(0, |intake| intake == 0);
    assert!(budget.admit_to_copy(1_000, |_| true));
    // Before the batch begins, and while it is written.
    for _ in 0..2 {
        (0..3).for_each(|_| budget.check(false, 0));
        assert!(holds_bytes());
        store.on_journal_batch();
    }
    assert!(holds_bytes());
    budget.check(false, 0);
    assert!(!holds_bytes());
}
