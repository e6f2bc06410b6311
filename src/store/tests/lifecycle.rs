//! Opening, closing, evicting.

use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::clock::ManualClock;
use crate::store::{Error, IDLE_EVICT_AFTER, OPEN_SHARDS_MAX, PageQuery, Rejection, StoreConfig};

const WALL: i64 = 1_700_000_000_000_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_opens_get_one_object() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Store::new(dir.path()).unwrap();
    let opens: Vec<_> = (0..32)
        .map(|n| {
            let manager = Arc::clone(&manager);
            tokio::spawn(async move {
                if n % 2 == 0 { manager.get(&id("", "a")).await } else { manager.open(&id("", "a")) }
            })
        })
        .collect();
    let first = manager.get(&id("", "a")).await.unwrap();
    for open in opens {
        assert!(Arc::ptr_eq(&open.await.unwrap().unwrap(), &first));
    }
    assert_eq!(manager.open_shard_count(), 1);
}

#[tokio::test]
async fn everything_is_closed_after_close() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Store::new(dir.path()).unwrap();
    let shard = manager.get(&id("", "a")).await.unwrap();
    shard.put("k", "v").await.unwrap();
    manager.close().await.unwrap();
    manager.close().await.unwrap();
    assert_eq!(manager.open_shard_count(), 0);
    assert!(matches!(manager.get(&id("", "a")).await, Err(Error::Closed)));
    assert!(matches!(manager.open(&id("", "b")), Err(Error::Closed)));
    assert!(matches!(manager.find(&id("", "a")).await, Err(Error::Closed)));
    assert!(matches!(manager.orgs(), Err(Error::Closed)));
    assert!(matches!(manager.sync_all(), Err(Error::Closed)));
    assert!(manager.cached(&id("", "a")).is_none());
    assert!(matches!(shard.put("k", "w").await, Err(Error::Closed)));
    assert!(matches!(shard.get("k").await, Err(Error::Closed)));
    assert!(matches!(shard.page(&PageQuery::prefix("")), Err(Error::Closed)));
    manager.close_shard(&shard).await.unwrap();
    // The log was folded into the file.
    assert!(!dir.path().join("_/a.db-wal").exists());
}

#[tokio::test]
async fn a_closed_shard_opens_anew() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Store::new(dir.path()).unwrap();
    let old = manager.get(&id("", "a")).await.unwrap();
    commit(&manager, &put(&id("", "a"), "k", "v", 5));
    manager.close_shard(&old).await.unwrap();
    manager.close_shard(&old).await.unwrap();
    assert!(matches!(old.get("k").await, Err(Error::Closed)));
    let new = manager.get(&id("", "a")).await.unwrap();
    assert!(!Arc::ptr_eq(&old, &new));
    assert_eq!(value_of(&new, "k").unwrap(), b"v");
    // The handle of the closed one does not close the new one.
    manager.close_shard(&old).await.unwrap();
    assert_eq!(value_of(&new, "k").unwrap(), b"v");
}

#[tokio::test]
async fn idle_shards_are_closed_and_others_are_not() {
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new(WALL);
    let manager = Store::with_config(StoreConfig::at(dir.path()), clock.clone()).unwrap();
    for namespace in ["idle", "used", "held"] {
        manager.get(&id("", namespace)).await.unwrap().put("k", "v").await.unwrap();
    }
    manager.cached(&id("", "idle")).unwrap().unsettle([key("k")]);
    let held = manager.get(&id("", "held")).await.unwrap();
    clock.advance(IDLE_EVICT_AFTER / 2);
    assert!(manager.cached(&id("", "used")).is_some());
    clock.advance(IDLE_EVICT_AFTER / 2 - Duration::from_nanos(1));
    manager.evict_idle();
    assert_eq!(manager.open_shard_count(), 3);
    clock.advance(Duration::from_nanos(1));
    manager.evict_idle();
    assert_eq!(manager.open_shard_count(), 2);
    assert!(manager.cached(&id("", "idle")).is_none());
    assert!(!dir.path().join("_/idle.db-wal").exists());
    // Who held one across the eviction goes on with it.
    assert_eq!(value_of(&held, "k").unwrap(), b"v");
    assert!(Arc::ptr_eq(&held, &manager.get(&id("", "held")).await.unwrap()));
    // What was unsettled stays so.
    let reopened = manager.get(&id("", "idle")).await.unwrap();
    assert!(matches!(reopened.get("k").await, Err(Error::Unsettled)));
    reopened.settle(&key("k"));
    assert_eq!(value_of(&reopened, "k").unwrap(), b"v");
}

#[tokio::test]
async fn a_shard_with_frames_to_apply_is_not_evicted() {
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new(WALL);
    let manager = Store::with_config(StoreConfig::at(dir.path()), clock.clone()).unwrap();
    let shard = manager.get(&id("", "a")).await.unwrap();
    let hold = shard.hold_applier();
    commit(&manager, &put(&id("", "a"), "k", "v", 5));
    clock.advance(IDLE_EVICT_AFTER * 2);
    manager.evict_idle();
    assert_eq!(manager.open_shard_count(), 1);
    assert_eq!(manager.apply_backlog(), 1);
    drop(hold);
    manager.sync_all().unwrap();
    assert_eq!(manager.apply_backlog(), 0);
    assert_eq!(value_of(&shard, "k").unwrap(), b"v");
}

#[tokio::test]
async fn open_files_are_bounded() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Store::new(dir.path()).unwrap();
    let name = |n: usize| id("", &format!("n{n}"));
    for n in 0..OPEN_SHARDS_MAX + 3 {
        manager.get(&name(n)).await.unwrap();
        assert!(manager.open_shard_count() <= OPEN_SHARDS_MAX);
    }
    assert!(manager.cached(&name(0)).is_none(), "the least recently used goes first");
    assert!(manager.cached(&name(OPEN_SHARDS_MAX)).is_some());

    let mut held = Vec::new();
    for n in 0..OPEN_SHARDS_MAX {
        held.push(manager.get(&name(n)).await.unwrap());
    }
    let refused = manager.get(&name(OPEN_SHARDS_MAX)).await;
    assert!(matches!(refused, Err(Error::Rejected(Rejection::Busy(_)))), "{refused:?}");
    // Frames still get through: the applier never stands still.
    commit(&manager, &put(&name(OPEN_SHARDS_MAX), "k", "v", 5));
    manager.sync_all().unwrap();
    drop(held);
    let shard = manager.get(&name(OPEN_SHARDS_MAX)).await.unwrap();
    assert_eq!(value_of(&shard, "k").unwrap(), b"v");
    manager.evict_idle();
    assert_eq!(manager.open_shard_count(), OPEN_SHARDS_MAX);
}

/// Who wrote to more shards than may be open was told that all are in use, for as long as the frames gathered.
#[tokio::test]
async fn a_shard_whose_frames_gather_gives_up_its_place() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig { open_shards_max: 4, ..StoreConfig::at(dir.path()) };
    // Its clock stands still: nothing is applied before a caller waits for it.
    let manager = Store::with_config(config, ManualClock::new(WALL)).unwrap();
    manager.with_replicator(Arc::new(super::Durable));
    for n in 0..16 {
        let name = id("", &format!("n{n}"));
        commit(&manager, &put(&name, "k", "v", 5));
        let shard = manager.get(&name).await.unwrap();
        assert_eq!(value_of(&shard, "k").unwrap(), b"v");
        assert!(manager.open_shard_count() <= 4);
    }
}

/// Many small ones reached the number at which clients are refused before they were due.
#[tokio::test]
async fn frames_do_not_gather_once_there_are_many() {
    let dir = tempfile::tempdir().unwrap();
    // Its clock stands still: nothing is applied because its time has come.
    let manager = Store::with_config(StoreConfig::at(dir.path()), ManualClock::new(WALL)).unwrap();
    manager.with_replicator(Arc::new(super::Durable));
    let write = |names: std::ops::Range<u64>, bytes| {
        for n in names {
            let op = Op::Put(Value::from(vec![0; bytes]));
            commit(&manager, &frame(&id("", "a"), &format!("{bytes}-{n}"), op, 5, 5));
        }
    };
    write(0..1, 1);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(manager.apply_backlog(), 1, "little waits");
    for (count, bytes) in [(16, 1024 * 1024), (crate::store::GATHERED_FRAMES_MAX, 1)] {
        write(1..count + 1, bytes);
        let applied = async {
            while manager.apply_backlog() >= count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), applied).await.expect("they are applied at once");
    }
}

/// It was told as frames were applied: of those that gather it knew nothing, for up to five seconds.
#[tokio::test]
async fn the_metrics_count_frames_as_they_come() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let dir = tempfile::tempdir().unwrap();
    // Its clock stands still: nothing is applied.
    let manager = Store::with_config(StoreConfig::at(dir.path()), ManualClock::new(WALL)).unwrap();
    manager.with_replicator(Arc::new(super::Durable));
    for waiting in 1..4 {
        commit(&manager, &put(&id("", "a"), &format!("k{waiting}"), "v", 5));
        let told = recorder.handle().render();
        assert!(told.contains(&format!("outrigger_apply_backlog_frames {waiting}\n")), "{told}");
    }
}

/// Writes to ten thousand closed shards waited for each other's files, which were opened, and closed again, for one row each.
#[tokio::test]
async fn frames_gather_for_five_seconds() {
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new(WALL);
    let manager = Store::with_config(StoreConfig::at(dir.path()), clock.clone()).unwrap();
    manager.with_replicator(Arc::new(super::Durable));
    let (early, late) = (id("", "early"), id("", "late"));
    // Each frame has the appliers look at the time.
    let write = |to: &ShardId, upd| commit(&manager, &put(to, "k", "v", upd));
    write(&early, 5);
    clock.advance(Duration::from_secs(4));
    write(&late, 5);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(manager.apply_backlog(), 2);
    assert!(manager.cached(&early).is_none(), "nobody opened it");
    clock.advance(Duration::from_secs(1));
    write(&late, 6);
    let applied = async {
        while manager.apply_backlog() != 1 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), applied).await.expect("the first is applied");
}

/// Opens as many other shards as may be open.
fn open_others(manager: &Arc<Store>) {
    (0..OPEN_SHARDS_MAX).for_each(|n| drop(manager.open(&id("other", &format!("n{n}"))).unwrap()));
}

/// Each vote on a key of a closed shard waited until its file was open, on every replica: after thousands of new shards that took
/// seconds, and clients were told that there was no quorum.
#[test]
fn a_key_that_was_written_lately_is_known_while_its_file_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Store::new(dir.path()).unwrap();
    let known = |name| manager.known(&id("", "a"), &key(name)).unwrap();
    let ballot = |name| known(name).map(|known| known.ballot().0);
    assert_eq!(ballot("k"), Some(0), "there is no file");
    commit(&manager, &put(&id("", "a"), "k", "v", 5));
    assert_eq!((ballot("k"), ballot("l")), (Some(5), Some(0)));
    manager.sync_all().unwrap();
    assert_eq!(ballot("k"), Some(5));
    open_others(&manager);
    assert!(manager.cached(&id("", "a")).is_none());
    assert_eq!((ballot("k"), ballot("l")), (Some(5), None), "only the file can tell of the other");
    commit(&manager, &put(&id("", "a"), "l", "v", 6));
    manager.sync_all().unwrap();
    open_others(&manager);
    assert_eq!((ballot("k"), ballot("l")), (Some(5), Some(6)), "it was opened for a batch meanwhile");
    assert!(manager.cached(&id("", "a")).is_none());
    assert!(manager.discard(&id("", "a"), || true).unwrap());
    assert_eq!(ballot("k"), Some(0));
}

#[test]
fn a_shard_opens_its_evicted_file_on_use_and_then_holds_it() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig { open_shards_max: 1, ..StoreConfig::at(dir.path()) };
    let store = Store::with_config(config, ManualClock::new(WALL)).unwrap();
    let shard = store.shard(&id("", "a"));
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

#[test]
fn the_holder_of_a_file_that_is_replaced_is_told_to_try_again() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::new(dir.path()).unwrap();
    let held = store.open(&id("", "a")).unwrap();
    store.give_up(held.id(), "damaged".to_owned());
    store.renew(held.id()).unwrap_err();
    assert!(matches!(held.read(&key("k")), Err(Error::Rejected(Rejection::Busy(_)))));
    drop(held);
    assert!(store.renew(&id("", "a")).unwrap());
}

#[tokio::test]
async fn a_dropped_store_leaves_no_shard_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::new(dir.path()).unwrap();
    let state = Arc::downgrade(&store.open(&id("", "a")).unwrap().state);
    store.close().await.unwrap();
    commit(&store, &put(&id("", "a"), "late", "v", 5));
    drop(store);
    assert!(state.upgrade().is_none());
}

/// To close a file whole takes several syncs, for which the next one to be opened waited.
#[test]
fn a_file_that_others_need_the_room_of_leaves_its_log_until_it_is_idle() {
    let dir = tempfile::tempdir().unwrap();
    let clock = ManualClock::new(WALL);
    let manager = Store::with_config(StoreConfig::at(dir.path()), clock.clone()).unwrap();
    let log = dir.path().join("_/a.db-wal");
    let has_log = || std::fs::metadata(&log).is_ok_and(|log| log.len() > 0);
    commit(&manager, &put(&id("", "a"), "k", "v", 5));
    manager.open(&id("", "a")).unwrap().wait_applied();
    open_others(&manager);
    assert!(manager.cached(&id("", "a")).is_none() && has_log());
    manager.sync_all().unwrap();
    assert!(has_log(), "synced where it is");
    let shard = manager.open(&id("", "a")).unwrap();
    assert_eq!(value_of(&shard, "k").unwrap(), b"v");
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    drop(shard);
    open_others(&manager);
    clock.advance(IDLE_EVICT_AFTER);
    manager.evict_idle();
    assert!(!has_log());
    assert_eq!(value_of(&manager.open(&id("", "a")).unwrap(), "k").unwrap(), b"v");
}

#[tokio::test]
async fn a_checkpoint_leaves_all_in_the_one_file() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Store::new(dir.path()).unwrap();
    let shard = manager.get(&id("", "a")).await.unwrap();
    commit(&manager, &put(&id("", "a"), "k", "v", 5));
    shard.checkpoint().await.unwrap();
    assert_eq!(std::fs::metadata(dir.path().join("_/a.db-wal")).unwrap().len(), 0);
    let copy = dir.path().join("copy.db");
    assert!(std::process::Command::new("cp").arg(shard.path()).arg(&copy).status().unwrap().success());
    let copied = rusqlite::Connection::open(&copy).unwrap();
    assert_eq!(copied.query_row("SELECT count(*) FROM kv", [], |row| row.get::<_, i64>(0)).unwrap(), 1);
}

/// A process killed right after `sync_all` leaves the files as they are then: they must hold everything, those of
/// shards closed meanwhile included.
#[tokio::test]
async fn after_sync_all_the_files_alone_hold_everything() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Store::new(dir.path()).unwrap();
    for n in 0..3_000_i64 {
        commit(&manager, &put(&id("", ["a", "b", "c"][usize::try_from(n % 3).unwrap()]), &format!("k{n}"), "v", n + 1));
    }
    manager.close_shard(&manager.get(&id("", "c")).await.unwrap()).await.unwrap();
    manager.sync_all().unwrap();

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
    let dir = tempfile::tempdir().unwrap();
    let manager = Store::new(dir.path()).unwrap();
    let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let writer = {
        let (manager, stop) = (Arc::clone(&manager), Arc::clone(&stop));
        std::thread::spawn(move || {
            let mut n = 0;
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                n += 1;
                commit(&manager, &put(&id("", "a"), "hot", "v", n));
            }
        })
    };
    let syncing = Arc::clone(&manager);
    tokio::task::spawn_blocking(move || (0..5).for_each(|_| syncing.sync_all().unwrap())).await.unwrap();
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    writer.join().unwrap();
}

#[test]
fn the_log_is_used_anew_instead_of_growing() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Store::new(dir.path()).unwrap();
    let shard = manager.open(&id("", "a")).unwrap();
    for n in 1..=48 {
        commit(&manager, &frame(&id("", "a"), "k", Op::Put(Value::from(vec![0; 1024 * 1024])), n, n));
        shard.wait_applied();
    }
    let mib = std::fs::metadata(dir.path().join("_/a.db-wal")).unwrap().len() / (1024 * 1024);
    assert!(mib < 24, "{mib} MiB of log after 48 MiB written");
}

/// Each shard that a backup read was synced four times as it was closed, though nothing had changed: of thousands of small ones
/// that was most of the time.
#[tokio::test]
async fn a_file_that_was_closed_is_known_to_be_synced_and_one_left_by_a_crash_is_not() {
    let (dir, crashed) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let is_synced = |root: &std::path::Path| {
        let path = root.join("_/a.db");
        crate::store::sqlite::schema::open_writer(&*crate::disk::OsDisk::shared(), root, &path).unwrap().1.is_synced
    };
    let manager = Store::new(dir.path()).unwrap();
    let shard = manager.open(&id("", "a")).unwrap();
    commit(&manager, &put(&id("", "a"), "k", "v", 1));
    shard.wait_applied();
    std::fs::create_dir(crashed.path().join("_")).unwrap();
    for name in ["a.db", "a.db-wal"] {
        std::fs::copy(dir.path().join("_").join(name), crashed.path().join("_").join(name)).unwrap();
    }
    drop(shard);
    manager.close().await.unwrap();
    assert!(is_synced(dir.path()));
    assert!(!is_synced(crashed.path()));
}
