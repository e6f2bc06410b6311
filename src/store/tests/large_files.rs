//! What only large files have: a filter of their keys, a snapshot without the index of expiry times, and many waiting frames.

use super::*;
use crate::memory::MemoryBounds;
use crate::store::memory::key_filter::FILTERED_ROWS_MIN as ROWS;
use crate::store::sqlite::expiry_index;
use crate::types::Expiry;

/// Keys are not in the order of their numbers.
fn name(number: usize) -> String {
    format!("{:03}-{number}", number * 7 % 1_000)
}

/// Writes one batch. Every third row is a tombstone.
fn add(shard: &Shard, numbers: std::ops::Range<usize>) {
    let op = |n| if n % 3 == 0 { Op::Del } else { Op::Put(Value::from("v").expiring(Some(Expiry(5)))) };
    shard.commit(&numbers.map(|n| frame(shard.id(), &name(n), op(n), 9, 9)).collect::<Vec<_>>());
    shard.wait_applied();
}

/// Whether nine of ten absent keys are known as such. Checks that none of the first `rows` is taken for one.
fn is_filtered(shard: &Shard, rows: usize) -> bool {
    let generation = shard.overlay().cache_generation();
    assert_eq!((0..rows).find(|n| shard.overlay().key_filter.excludes(generation, &key(&name(*n)))), None);
    (0..1_000).filter(|n| shard.committed_in_memory(&key(&format!("absent {n}"))).is_some()).count() > 900
}

#[test]
fn new_keys_build_a_filter_in_steps_that_grows_with_the_file() {
    let (_dir, _store, shard) = opened();
    let mut rows = 0;
    for (more, is_expected) in
        [(ROWS - 1, false), (200, false), (200, false), (200, true), (3 * ROWS, true), (1, false), (ROWS / 4, true)]
    {
        add(&shard, rows..rows + more);
        rows += more;
        assert_eq!(is_filtered(&shard, rows), is_expected, "{rows} rows");
    }
    assert_eq!(shard.counts_in_file().unwrap().rows(), rows as u64);
}

#[test]
fn a_filter_ends_when_rows_are_found_that_no_batch_has_written() {
    let (dir, _store, shard) = opened();
    add(&shard, 0..ROWS);
    assert!(is_filtered(&shard, ROWS));
    let insert = "INSERT INTO kv VALUES('foreign', 'v', 1), (x'00', '', 1), (CAST(x'30ff' AS TEXT), '', 1)";
    rusqlite::Connection::open(file_of_a(dir.path())).unwrap().execute(insert, []).unwrap();
    assert!(!shard.verify_digest().unwrap().is_empty());
    // Without new keys, nothing is scanned.
    add(&shard, 0..1_000);
    assert!(!is_filtered(&shard, ROWS));
    add(&shard, ROWS..ROWS + 1_000);
    assert!(is_filtered(&shard, ROWS + 1_000));
    assert_eq!(value_of(&shard, "foreign").unwrap(), b"v");
}

#[test]
fn filters_share_their_memory_and_give_it_back() {
    let (dir, memory) = (fast_dir(), MemoryBounds::of(Some(260 << 20)));
    assert_eq!(memory.key_filters(), 4 * ROWS);
    let store = Store::without_evictor(StoreConfig::at(dir.path()), ManualClock::new(START_TIME), memory).unwrap();
    let [first, second] = ["a", "b"].map(|name| store.open(&id("", name)).unwrap());
    add(&first, 0..ROWS);
    add(&second, 0..ROWS);
    assert!(is_filtered(&first, ROWS) && !is_filtered(&second, ROWS));
    first.force_close_file(crate::store::shard::CloseMode::Sync).unwrap();
    add(&second, ROWS..ROWS + 1_000);
    assert!(is_filtered(&second, ROWS + 1_000));
}

fn has_index(shard: &Shard) -> bool {
    shard.query("reading", expiry_index::exists).unwrap()
}

#[test]
fn a_snapshot_builds_the_index_of_expiry_times_before_the_disk_is_too_full_for_that() {
    let (_dir, _store, shard) = opened();
    let _loading = shard.begin_loading();
    shard.state.context.disk_budget.set_free_bytes(10_000);
    for (rows, is_expected) in [(0..30, false), (30..150, true)] {
        add(&shard, rows);
        shard.flush_snapshot(None).unwrap();
        assert_eq!(has_index(&shard), is_expected);
    }
}

#[test]
fn the_index_of_expiry_times_is_back_after_a_snapshot_and_after_a_crash_in_it() {
    let (dir, _store, shard) = opened();
    let loading = shard.begin_loading();
    shard.flush_snapshot(None).unwrap();
    add(&shard, 0..30);
    assert!(!has_index(&shard) && shard.expired(99).unwrap().is_empty());
    let crashed = dir_from_image(&image(dir.path()));
    drop(loading);
    shard.sync_snapshot(true).unwrap();
    shard.mark_snapshot_synced();
    let (_restarted, reopened) = opened_at(crashed.path());
    assert!(has_index(&shard));
    reopened.state.context.disk_budget.set_free_bytes(0);
    assert!(reopened.expired(99).unwrap().is_empty() && !has_index(&reopened));
    assert_eq!(reopened.counts().unwrap().expired.keys(), 20);
    reopened.state.context.disk_budget.set_free_bytes(10_000);
    for shard in [shard, reopened] {
        assert_eq!((shard.expired(99).unwrap().len(), shard.check_integrity().unwrap()), (20, None));
        assert!(has_index(&shard));
    }
}

/// The clock stands still, so only a caller's hurry gets frames applied.
#[test]
fn the_journals_compaction_hurries_many_frames_only_once_the_journal_has_grown() {
    let (_dir, _clock, store) = store_with_manual_clock();
    let shard = store.open(&shard_a()).unwrap();
    shard.state.context.is_journalled.store(true, std::sync::atomic::Ordering::Release);
    (0..20_000).for_each(|n| commit(&store, &put(shard.id(), &name(n), "v", 1)));
    let (backlog, value) = (&shard.state.context.backlog, Value::from(vec![0; 1 << 12]));
    std::thread::scope(|threads| {
        let compaction = threads.spawn(|| store.sync_all_but(&std::collections::BTreeSet::new()));
        let mut writes = 0;
        while !backlog.is_urgent() && !compaction.is_finished() {
            writes += 1;
            commit(&store, &frame(shard.id(), "hot", Op::Put(value.clone()), writes, writes));
        }
        assert!(writes > 32_000, "{writes}");
        compaction.join().unwrap().unwrap();
    });
    assert!(shard.counts_in_file().unwrap().keys() >= 20_000);
}

/// Regression: after a restart, each comparison read the rows of all replayed frames, and kept the applier from writing those.
#[test]
fn a_digest_goes_on_from_the_last_one_without_the_files_writer() {
    // No read counts as slow while the clock stands still. A commit would otherwise not look at the row that it replaces.
    let (_dir, _clock, store) = store_with_manual_clock();
    let shard = store.open(&shard_a()).unwrap();
    store.set_journalled(true);
    add(&shard, 0..100);
    shard.digest().unwrap();
    let (send, receive) = std::sync::mpsc::channel();
    std::thread::scope(|threads| {
        let _writer = shard.hold_applier();
        (50..150).for_each(|n| commit(&store, &put(shard.id(), &name(n), "v", 10)));
        threads.spawn(|| send.send(shard.digest().unwrap()));
        assert_eq!(receive.recv_timeout(TEST_TIMEOUT), Ok(digest_of_rows(&shard)));
    });
}
