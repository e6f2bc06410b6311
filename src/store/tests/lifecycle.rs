//! Tests of opening, closing and evicting shards.
//!
//! A shard is *held* while a caller has a handle on its file. Committed changes (*frames*) *gather* in memory for some seconds before an
//! applier writes them, if the replicator is durable (the stub `DurableStubReplicator`). The *backlog* is the number of frames that wait.
//!
//! The helpers are in `mod.rs`. `shard_a()` is the usual shard, whose file is `_/a.db`. A file's *log* is SQLite's
//! write-ahead log. The last argument of `put` is the frame's ballot and version. `get_if_open` returns a shard only if its file is open,
//! and `open_others` evicts files by opening many other shards.

use super::*;
use crate::blocking;
use crate::store::{Error, IDLE_EVICT_AFTER, PageQuery, Rejection};

/// Waits until appliers that run inline have nothing left to do: only then does tokio's paused clock move, and end this sleep.
async fn appliers_are_idle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_opens_get_one_object() {
    let (_dir, store) = new_store();
    let opens: Vec<_> = (0..32)
        .map(|n| {
            let store = Arc::clone(&store);
            tokio::spawn(async move { if n % 2 == 0 { store.get(&shard_a()).await } else { store.open(&shard_a()) } })
        })
        .collect();
    let first = store.get(&shard_a()).await.unwrap();
    for open in opens {
        assert!(Arc::ptr_eq(&open.await.unwrap().unwrap(), &first));
    }
    assert_eq!(store.open_shard_count(), 1);
}

#[tokio::test]
async fn everything_is_closed_after_close() {
    let (dir, store, shard) = opened();
    shard.put("k", "v").await.unwrap();
    store.close().await.unwrap();
    store.close().await.unwrap();
    assert_eq!(store.open_shard_count(), 0);
    assert!(matches!(store.get(&shard_a()).await, Err(Error::Closed)));
    assert!(matches!(store.open(&id("", "b")), Err(Error::Closed)));
    assert!(matches!(store.find(&shard_a()).await, Err(Error::Closed)));
    assert!(matches!(store.orgs(), Err(Error::Closed)));
    assert!(matches!(store.sync_all(), Err(Error::Closed)));
    assert!(store.get_if_open(&shard_a()).is_none());
    assert!(matches!(shard.put("k", "w").await, Err(Error::Closed)));
    assert!(matches!(shard.get("k").await, Err(Error::Closed)));
    assert!(matches!(shard.page(&PageQuery::prefix("")), Err(Error::Closed)));
    store.close_shard(&shard).await.unwrap();
    // The log was folded into the file.
    assert!(!dir.path().join("_/a.db-wal").exists());
}

#[tokio::test]
async fn a_closed_shard_opens_anew() {
    let (_dir, store, old) = opened();
    commit(&store, &put(&shard_a(), "k", "v", 5));
    store.close_shard(&old).await.unwrap();
    store.close_shard(&old).await.unwrap();
    assert!(matches!(old.get("k").await, Err(Error::Closed)));
    let new = store.get(&shard_a()).await.unwrap();
    assert!(!Arc::ptr_eq(&old, &new));
    assert_eq!(value_of(&new, "k").unwrap(), b"v");
    // The handle of the closed one does not close the new one.
    store.close_shard(&old).await.unwrap();
    assert_eq!(value_of(&new, "k").unwrap(), b"v");
}

#[tokio::test]
async fn idle_shards_are_closed_and_others_are_not() {
    let (dir, clock, store) = store_with_manual_clock();
    for namespace in ["idle", "used", "held"] {
        store.get(&id("", namespace)).await.unwrap().put("k", "v").await.unwrap();
    }
    // Mark the key as *unsettled*: its last write may or may not have been chosen, so local reads fail until it is settled.
    store.get_if_open(&id("", "idle")).unwrap().mark_unsettled([key("k")]);
    let held = store.get(&id("", "held")).await.unwrap();
    clock.advance(IDLE_EVICT_AFTER / 2);
    assert!(store.get_if_open(&id("", "used")).is_some());
    clock.advance(IDLE_EVICT_AFTER / 2 - Duration::from_nanos(1));
    store.evict_idle();
    assert_eq!(store.open_shard_count(), 3);
    clock.advance(Duration::from_nanos(1));
    store.evict_idle();
    assert_eq!(store.open_shard_count(), 2);
    assert!(store.get_if_open(&id("", "idle")).is_none());
    assert!(!dir.path().join("_/idle.db-wal").exists());
    // A caller that held a shard across the eviction keeps using it.
    assert_eq!(value_of(&held, "k").unwrap(), b"v");
    assert!(Arc::ptr_eq(&held, &store.get(&id("", "held")).await.unwrap()));
    // The key is still unsettled after its file was closed and reopened.
    let reopened = store.get(&id("", "idle")).await.unwrap();
    assert!(matches!(reopened.get("k").await, Err(Error::Unsettled)));
    reopened.mark_settled(&key("k"));
    assert_eq!(value_of(&reopened, "k").unwrap(), b"v");
}

/// An embedded store has no node that would close its idle shards.
#[tokio::test]
async fn a_store_closes_its_idle_shards_by_itself_and_ends_with_its_owner() {
    let (dir, clock, idle_evict_after) =
        (tempfile::tempdir().unwrap(), ManualClock::new(START_TIME), Duration::from_millis(100));
    let config = StoreConfig { idle_evict_after, ..StoreConfig::at(dir.path()) };
    let store = Store::with_config(config, clock.clone()).unwrap();
    store.get(&id("", "idle")).await.unwrap().put("k", "v").await.unwrap();
    let held = store.get(&id("", "held")).await.unwrap();
    held.put("k", "v").await.unwrap();
    clock.advance(idle_evict_after);
    let has_log = |name: &str| dir.path().join(format!("_/{name}.db-wal")).exists();
    eventually("the idle one is closed", || store.open_shard_count() == 1 && !has_log("idle")).await;
    assert!(has_log("held"));
    assert_eq!(value_of(&store.get(&id("", "idle")).await.unwrap(), "k").unwrap(), b"v");
    drop((held, store));
    assert_eq!(Arc::strong_count(&clock), 1, "no thread has kept a part of the store");
}

#[tokio::test]
async fn a_shard_with_frames_to_apply_is_not_evicted() {
    let (_dir, clock, store) = store_with_manual_clock();
    let shard = store.get(&shard_a()).await.unwrap();
    // While this guard lives, the applier cannot write, so the frame stays in memory.
    let hold = shard.hold_applier();
    commit(&store, &put(&shard_a(), "k", "v", 5));
    clock.advance(IDLE_EVICT_AFTER * 2);
    store.evict_idle();
    assert_eq!(store.open_shard_count(), 1);
    assert_eq!(store.apply_backlog(), 1);
    drop(hold);
    store.sync_all().unwrap();
    assert_eq!(store.apply_backlog(), 0);
    assert_eq!(value_of(&shard, "k").unwrap(), b"v");
}

#[tokio::test]
async fn open_files_are_bounded() {
    let (_dir, store) = new_store();
    let name = |n: usize| id("", &format!("n{n}"));
    for n in 0..OPEN_SHARDS_MAX + 3 {
        store.get(&name(n)).await.unwrap();
        assert!(store.open_shard_count() <= OPEN_SHARDS_MAX);
    }
    assert!(store.get_if_open(&name(0)).is_none(), "the least recently used goes first");
    assert!(store.get_if_open(&name(OPEN_SHARDS_MAX)).is_some());

    // If all open shards are held, none can be evicted, and opening one more is refused.
    let mut held = Vec::new();
    for n in 0..OPEN_SHARDS_MAX {
        held.push(store.get(&name(n)).await.unwrap());
    }
    let refused = store.get(&name(OPEN_SHARDS_MAX)).await;
    assert!(matches!(refused, Err(Error::Rejected(Rejection::Busy(_)))), "{refused:?}");
    // Frames for that shard are still written, because the applier may open a file beyond the limit.
    commit(&store, &put(&name(OPEN_SHARDS_MAX), "k", "v", 5));
    store.sync_all().unwrap();
    drop(held);
    let shard = store.get(&name(OPEN_SHARDS_MAX)).await.unwrap();
    assert_eq!(value_of(&shard, "k").unwrap(), b"v");
    store.evict_idle();
    assert_eq!(store.open_shard_count(), OPEN_SHARDS_MAX);
}

/// A client that writes to more shards than may be open must not be refused while their frames gather.
#[tokio::test]
async fn a_shard_with_waiting_frames_is_flushed_to_free_its_slot() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig { open_shards_max: 4, ..StoreConfig::at(dir.path()) };
    // Its clock stands still: nothing is applied before a caller waits for it.
    let store = Store::with_config(config, ManualClock::new(START_TIME)).unwrap();
    store.with_replicator(Arc::new(DurableStubReplicator));
    for n in 0..16 {
        let name = id("", &format!("n{n}"));
        commit(&store, &put(&name, "k", "v", 5));
        let shard = store.get(&name).await.unwrap();
        assert_eq!(value_of(&shard, "k").unwrap(), b"v");
        assert!(store.open_shard_count() <= 4);
    }
}

/// One small frame waits, but many bytes or many frames are applied at once. Otherwise the backlog would reach the limit at which clients
/// are refused before the frames are due.
#[tokio::test(start_paused = true)]
async fn frames_do_not_gather_once_there_are_many() {
    blocking::run_inline();
    // Its clock stands still: nothing is applied because its time has come.
    let (_dir, _clock, store) = store_with_manual_clock();
    store.with_replicator(Arc::new(DurableStubReplicator));
    let write = |names: std::ops::Range<u64>, bytes| {
        for n in names {
            let op = Op::Put(Value::from(vec![0; bytes]));
            commit(&store, &frame(&shard_a(), &format!("{bytes}-{n}"), op, 5, 5));
        }
    };
    write(0..1, 1);
    appliers_are_idle().await;
    assert_eq!(store.apply_backlog(), 1, "little waits");
    for (count, bytes) in [(48, 1024 * 1024), (crate::store::BUFFERED_FRAMES_MAX, 1)] {
        write(1..count + 1, bytes);
        eventually("they are applied at once", || store.apply_backlog() < count).await;
    }
}

/// The metric must not wait until frames are applied, which may take five seconds.
#[tokio::test]
async fn the_metrics_count_frames_as_they_come() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    // Its clock stands still: nothing is applied.
    let (_dir, _clock, store) = store_with_manual_clock();
    store.with_replicator(Arc::new(DurableStubReplicator));
    for waiting in 1..4 {
        commit(&store, &put(&shard_a(), &format!("k{waiting}"), "v", 5));
        let rendered = recorder.handle().render();
        assert!(rendered.contains(&format!("outrigger_apply_backlog_frames {waiting}\n")), "{rendered}");
    }
}

/// Without that delay, writes to many closed shards would open and close a file for each row.
#[tokio::test(start_paused = true)]
async fn frames_gather_for_five_seconds() {
    blocking::run_inline();
    let (_dir, clock, store) = store_with_manual_clock();
    store.with_replicator(Arc::new(DurableStubReplicator));
    let (early, late) = (id("", "early"), id("", "late"));
    // The manual clock wakes nobody, but each new frame makes the appliers check the time.
    let write = |to: &ShardId, upd| commit(&store, &put(to, "k", "v", upd));
    write(&early, 5);
    clock.advance(Duration::from_secs(4));
    write(&late, 5);
    appliers_are_idle().await;
    assert_eq!(store.apply_backlog(), 2);
    assert!(store.get_if_open(&early).is_none(), "nobody opened it");
    clock.advance(Duration::from_secs(1));
    write(&late, 6);
    eventually("the first is applied", || store.apply_backlog() == 1).await;
}

/// Otherwise each vote on a key of a closed shard would wait for its file, which takes seconds with thousands of shards.
#[test]
fn a_key_that_was_written_lately_is_known_while_its_file_is_closed() {
    let (_dir, store) = new_store();
    // `ballot` is what the store knows of a key without opening a file: the row's ballot, 0 if there is no row, or `None` if unknown.
    let known = |name| store.committed_row_without_opening(&shard_a(), &key(name)).unwrap();
    let ballot = |name| known(name).map(|known| known.ballot().0);
    assert_eq!(ballot("k"), Some(0), "there is no file");
    commit(&store, &put(&shard_a(), "k", "v", 5));
    assert_eq!((ballot("k"), ballot("l")), (Some(5), Some(0)));
    store.sync_all().unwrap();
    assert_eq!(ballot("k"), Some(5));
    open_others(&store);
    assert!(store.get_if_open(&shard_a()).is_none());
    assert_eq!((ballot("k"), ballot("l")), (Some(5), None), "only the file can tell of the other");
    commit(&store, &put(&shard_a(), "l", "v", 6));
    store.sync_all().unwrap();
    open_others(&store);
    assert_eq!((ballot("k"), ballot("l")), (Some(5), Some(6)), "it was opened for a batch meanwhile");
    assert!(store.get_if_open(&shard_a()).is_none());
    // Once this node's copy of the shard is discarded, the key is known to have no row.
    assert!(store.discard(&shard_a(), || true).unwrap());
    assert_eq!(ballot("k"), Some(0));
}

/// Only one file may be open, so opening `b` evicts `a`. A read of a recent key needs no file. A listing reopens it, and the handle then
/// keeps `b` from being opened.
#[test]
fn a_shard_opens_its_evicted_file_on_use_and_then_holds_it() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig { open_shards_max: 1, ..StoreConfig::at(dir.path()) };
    let store = Store::with_config(config, ManualClock::new(START_TIME)).unwrap();
    let shard = store.shard(&shard_a());
    commit(&store, &put(shard.id(), "k", "v", 5));
    store.sync_all().unwrap();
    store.open(&id("", "b")).unwrap();
    assert_eq!(value_of(&shard, "k").unwrap(), b"v");
    assert!(!shard.is_open(), "memory knew the key");
    assert_eq!(shard.page(&PageQuery::prefix("")).unwrap().items.len(), 1);
    assert!(matches!(store.open(&id("", "b")), Err(Error::Rejected(Rejection::Busy(_)))));
    drop(shard);
    store.open(&id("", "b")).unwrap();
}

/// `poison_as_damaged` marks the file as damaged, and `replace_failed_file` replaces it with a new one. That fails while a handle still
/// holds the old file.
#[test]
fn the_holder_of_a_file_that_is_replaced_is_told_to_try_again() {
    let (_dir, store, held) = opened();
    store.poison_as_damaged(held.id(), "damaged".to_owned());
    store.replace_failed_file(held.id()).unwrap_err();
    assert!(matches!(held.read(&key("k")), Err(Error::Rejected(Rejection::Busy(_)))));
    drop(held);
    assert!(store.replace_failed_file(&shard_a()).unwrap());
}

#[tokio::test]
async fn a_dropped_store_leaves_no_shard_in_memory() {
    let (_dir, store) = new_store();
    let state = Arc::downgrade(&store.open(&shard_a()).unwrap().state);
    store.close().await.unwrap();
    commit(&store, &put(&shard_a(), "late", "v", 5));
    drop(store);
    assert!(state.upgrade().is_none());
}

/// Closing a file with a checkpoint takes several syncs, which the next file to be opened would have to wait for.
#[test]
fn an_evicted_file_keeps_its_log_until_it_is_idle() {
    let (dir, clock, store) = store_with_manual_clock();
    let log = dir.path().join("_/a.db-wal");
    let has_log = || fs::metadata(&log).is_ok_and(|log| log.len() > 0);
    commit(&store, &put(&shard_a(), "k", "v", 5));
    store.open(&shard_a()).unwrap().wait_applied();
    open_others(&store);
    assert!(store.get_if_open(&shard_a()).is_none() && has_log());
    store.sync_all().unwrap();
    // `sync_all` has synced the log in place, without a checkpoint.
    assert!(has_log(), "synced where it is");
    let shard = store.open(&shard_a()).unwrap();
    assert_eq!(value_of(&shard, "k").unwrap(), b"v");
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    drop(shard);
    open_others(&store);
    clock.advance(IDLE_EVICT_AFTER);
    store.evict_idle();
    assert!(!has_log());
    assert_eq!(value_of(&store.open(&shard_a()).unwrap(), "k").unwrap(), b"v");
}

#[tokio::test]
async fn a_checkpoint_leaves_all_in_the_one_file() {
    let (dir, store, shard) = opened();
    commit(&store, &put(&shard_a(), "k", "v", 5));
    shard.checkpoint().await.unwrap();
    assert_eq!(fs::metadata(dir.path().join("_/a.db-wal")).unwrap().len(), 0);
    let copy = dir.path().join("copy.db");
    assert!(std::process::Command::new("cp").arg(shard.path()).arg(&copy).status().unwrap().success());
    let copied = rusqlite::Connection::open(&copy).unwrap();
    assert_eq!(copied.query_row("SELECT count(*) FROM kv", [], |row| row.get::<_, i64>(0)).unwrap(), 1);
}

/// A process killed right after `sync_all` leaves the files as they are then: they must hold everything, those of
/// shards closed meanwhile included.
#[tokio::test]
async fn after_sync_all_the_files_alone_hold_everything() {
    let (dir, store) = new_store();
    for n in 0..3_000_i64 {
        commit(&store, &put(&id("", ["a", "b", "c"][usize::try_from(n % 3).unwrap()]), &format!("k{n}"), "v", n + 1));
    }
    store.close_shard(&store.get(&id("", "c")).await.unwrap()).await.unwrap();
    store.sync_all().unwrap();

    let image = tempfile::tempdir().unwrap();
    let copied = std::process::Command::new("cp").arg("-r").arg(dir.path().join("_")).arg(image.path()).status();
    assert!(copied.unwrap().success());
    let after_crash = Store::new(image.path()).unwrap();
    for namespace in ["a", "b", "c"] {
        let shard = after_crash.get(&id("", namespace)).await.unwrap();
        assert_eq!(shard.stats().unwrap().keys, 1_000, "{namespace}");
    }
}

/// `sync_all` may not wait for what comes after it: under endless rewriting of one key it would never return.
#[tokio::test(flavor = "multi_thread")]
async fn sync_all_ends_while_keys_are_rewritten() {
    let (_dir, store) = new_store();
    let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let writer = {
        let (store, stop) = (Arc::clone(&store), Arc::clone(&stop));
        std::thread::spawn(move || {
            let mut n = 0;
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                n += 1;
                commit(&store, &put(&shard_a(), "hot", "v", n));
            }
        })
    };
    let syncing = Arc::clone(&store);
    tokio::task::spawn_blocking(move || (0..5).for_each(|_| syncing.sync_all().unwrap())).await.unwrap();
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    writer.join().unwrap();
}

/// Checkpoints let SQLite reuse its log, so the log stays well below the 48 MiB that are written.
#[test]
fn the_log_is_used_anew_instead_of_growing() {
    let (dir, store, shard) = opened();
    for n in 1..=48 {
        commit(&store, &frame(&shard_a(), "k", Op::Put(Value::from(vec![0; 1024 * 1024])), n, n));
        shard.wait_applied();
    }
    let mib = fs::metadata(dir.path().join("_/a.db-wal")).unwrap().len() / (1024 * 1024);
    assert!(mib < 24, "{mib} MiB of log after 48 MiB written");
}

/// A file that is known to be synced needs no sync after it was only read. That matters for a backup of thousands of small shards.
#[tokio::test]
async fn a_file_that_was_closed_is_known_to_be_synced_and_one_left_by_a_crash_is_not() {
    let is_synced = |root: &Path| {
        let path = root.join("_/a.db");
        crate::store::sqlite::schema::open_writer(&*crate::disk::OsDisk::shared(), root, &path, false)
            .unwrap()
            .1
            .is_synced
    };
    let (dir, store, shard) = opened();
    commit(&store, &put(&shard_a(), "k", "v", 1));
    shard.wait_applied();
    // A copy of the files while the shard is open, as a crash would leave them.
    let crashed = dir_from_image(&image(dir.path()));
    drop(shard);
    store.close().await.unwrap();
    assert!(is_synced(dir.path()));
    assert!(!is_synced(crashed.path()));
}
