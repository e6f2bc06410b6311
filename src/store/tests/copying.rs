//! Tests of the shard copies that backups are made from.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::store::shard::backup::copy;

/// Writes the copy to `path`, and opens it.
fn connect(copy: &ShardCopy, path: &Path) -> rusqlite::Connection {
    fs::write(path, bytes_of(copy)).unwrap();
    rusqlite::Connection::open(path).unwrap()
}

/// A large batch reaches the file in several chunks. A backup that is taken between them must not hold part of a transaction.
#[test]
fn a_copy_holds_all_of_a_transaction_or_nothing() {
    copy_beside_transactions(8);
}

#[test]
#[ignore = "long"]
fn many_copies_hold_all_of_a_transaction_or_nothing() {
    copy_beside_transactions(50);
}

/// Takes this many copies while transactions move money between two keys. In each copy the balances must add up to 1,000.
fn copy_beside_transactions(copies: usize) {
    let dir = tempfile::tempdir().unwrap();
    let (store, shard) = (Store::new(dir.path().join("data")).unwrap(), shard_a());
    let is_over = AtomicBool::new(false);
    // Write number `n` uses `n` as its ballot, and leaves `zoe` with `n` of the 1,000.
    let write = |n| {
        // These rows sort between `alice` and `zoe`, and are more than one chunk takes. So the two keys are in different chunks.
        (0..3_000).for_each(|row| commit(&store, &put(&shard, &format!("m{row}"), "v", n)));
        let balances = [("alice", 1_000 - n), ("zoe", n)].map(|(name, balance)| {
            let value = Value::from(balance.to_string().into_bytes());
            frame(&shard, name, Op::Put(value), n, n)
        });
        store.on_commit_together(&balances);
    };
    write(1);
    store.sync_all().unwrap();
    // Repeats a job, with the numbers from 2 on, until all copies are taken.
    let work = |work: &dyn Fn(i64)| (2..2_000).take_while(|_| !is_over.load(Ordering::Relaxed)).for_each(work);
    let sums = std::thread::scope(|scope| {
        scope.spawn(|| work(&write));
        // Keeps the applier at work.
        scope.spawn(|| work(&|_| store.sync_all().unwrap()));
        let shard = store.open(&shard).unwrap();
        let sums: Vec<i64> = (0..copies)
            .map(|n| {
                let copied = connect(&copy(&shard, &|| true).unwrap(), &dir.path().join(format!("{n}.db")));
                let sum = "SELECT sum(CAST(CAST(value AS TEXT) AS INTEGER)) FROM kv WHERE key IN ('alice', 'zoe')";
                copied.query_row(sum, [], |row| row.get(0)).unwrap()
            })
            .collect();
        is_over.store(true, Ordering::Relaxed);
        sums
    });
    assert!(sums.iter().all(|sum| *sum == 1_000), "{sums:?}");
}
