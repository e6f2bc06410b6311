//! Tests of shard statistics (*figures*), and that computing them does not disturb other work.

use std::ops::ControlFlow;

use super::*;
use crate::clock::Clock as _;
use crate::store::ListQuery;
use crate::store::sqlite::readers::{READERS_MAX, SCAN_READERS_MAX};

/// Listing shards must not open each closed one every time, which would evict those in use.
#[tokio::test]
async fn a_closed_shard_is_counted_once_and_again_after_each_change() {
    let (_dir, clock, store) = store_with_manual_clock();
    let shard = id("acme", "a");
    assert!(store.figures(&shard).unwrap().is_none());
    let figures = || store.figures(&shard).unwrap().unwrap();
    for (keys, name) in [(1, "a"), (2, "b")] {
        commit(&store, &put(&shard, name, "v", 1));
        assert_eq!(figures().stats.keys, keys);
        store.close_shard(&store.open(&shard).unwrap()).await.unwrap();
        assert_eq!((figures().stats.keys, store.open_shard_count()), (keys, 0));
        // A second request must come from the cache. If it opened the file, the shard's time of last use would move to now.
        clock.advance(Duration::from_secs(1));
        assert_eq!(figures().stats.keys, keys);
        assert!(store.shard(&shard).last_used() < clock.now().monotonic, "it was opened again");
    }
    // A new time of the last scrub must replace the cached one too.
    let open = store.open(&shard).unwrap();
    assert_eq!(figures().scrubbed, 0);
    open.set_last_scrub_time(7).unwrap();
    store.close_shard(&open).await.unwrap();
    assert_eq!(figures().scrubbed, 7);
}

/// A *reader* is one of a shard's SQLite read connections. If scans took them all, a read of one key would block a thread that serves
/// all clients.
#[test]
fn scans_leave_a_reader_for_single_keys() {
    let (_dir, store) = new_store();
    commit(&store, &put(&id("acme", "a"), "k", "v", 1));
    let shard = store.open(&id("acme", "a")).unwrap();
    let (gate, (begun, scanning)) = (parking_lot::RwLock::new(()), std::sync::mpsc::channel());
    // Each scan reports its first row, and then keeps its reader until the test releases `gate`.
    let stall = |_| {
        begun.send(()).unwrap();
        drop(gate.read());
        ControlFlow::Continue(())
    };
    std::thread::scope(|threads| {
        let _closed = gate.write();
        for _ in 0..2 * READERS_MAX {
            threads.spawn(|| shard.walk(&ListQuery::default(), stall).unwrap());
        }
        // Exactly `SCAN_READERS_MAX` scans begin, and the others wait. A reader is still free after that.
        assert_eq!(scanning.iter().take(SCAN_READERS_MAX).count(), SCAN_READERS_MAX);
        runtime().block_on(eventually("all other scans wait", || {
            assert!(scanning.try_recv().is_err(), "a scan has the last reader");
            shard.file().unwrap().waiting_scans() == 2 * READERS_MAX - SCAN_READERS_MAX
        }));
        assert!(shard.file().unwrap().reader().is_ok());
    });
}

/// One broken file must not fail the list of all shards.
#[test]
fn a_file_that_cannot_be_read_has_no_figures() {
    let (_dir, store) = new_store();
    store.open(&id("acme", "sound")).unwrap();
    fs::write(store.shard_path(&id("acme", "broken")), [0x5a; 9_000]).unwrap();
    assert!(store.figures(&id("acme", "broken")).unwrap().is_none());
}
