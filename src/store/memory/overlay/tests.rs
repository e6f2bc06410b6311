//! Tests of the overlay on its own, without a file. Frames are numbered from 1 as they arrive.

use proptest::prelude::*;

use super::*;
use crate::types::{ShardId, Value};

fn overlay() -> Overlay {
    Overlay::new(Arc::default(), Arc::new(RowCache::new(1 << 20, 1 << 10)), false)
}

/// A put of key `name`, with `ballot` as its ballot, version and value.
fn frame(name: &str, ballot: i64) -> Frame {
    let (shard, key) = (ShardId::parse("", "a").unwrap(), Key::parse(name).unwrap());
    let op = Op::Put(Value::from(ballot.to_string().into_bytes()));
    Frame { shard, seq: 0, key, op, upd: Ballot(ballot), ballot: Ballot(ballot) }
}

fn take_all(overlay: &Overlay) -> Option<FrameBatch> {
    overlay.take(usize::MAX, u64::MAX)
}

fn ballot(overlay: &Overlay, name: &str) -> Option<i64> {
    overlay.get(Visibility::Protocol, &Key::parse(name).unwrap()).map(|pending| pending.ballot.0)
}

#[test]
fn a_frame_that_replaced_one_in_flight_stays() {
    let overlay = overlay();
    assert!(overlay.insert(&[frame("k", 1)], |_, _| ()));
    let batch = take_all(&overlay).unwrap();
    assert!(overlay.insert(&[frame("k", 2)], |_, _| ()));
    overlay.finish(&batch);
    assert_eq!(ballot(&overlay, "k"), Some(2));
    assert!(overlay.is_applied_up_to(1) && !overlay.is_applied_up_to(2));
    let batch = take_all(&overlay).unwrap();
    assert_eq!(batch.frames[0].1.ballot, Ballot(2));
    overlay.finish(&batch);
    assert!(overlay.is_empty() && overlay.is_applied_up_to(2) && take_all(&overlay).is_none());
    assert_eq!(overlay.backlog.frames.load(Ordering::Relaxed), 0);
    assert_eq!(overlay.backlog.bytes.load(Ordering::Relaxed), 0);
}

#[test]
fn a_failed_batch_counts_as_unapplied_though_its_frames_were_replaced() {
    let overlay = overlay();
    overlay.insert(&[frame("k", 1)], |_, _| ());
    overlay.insert(&[frame("l", 2)], |_, _| ());
    let batch = overlay.take(1, u64::MAX).unwrap();
    overlay.insert(&[frame("k", 3)], |_, _| ());
    overlay.put_back(&batch);
    assert!(!overlay.is_applied_up_to(1), "frame 1 is in no file, nor is the one that replaced it");
    let batch = overlay.take(1, u64::MAX).unwrap();
    assert_eq!(batch.frames[0].1.ballot, Ballot(3));
    overlay.finish(&batch);
    assert!(overlay.is_applied_up_to(1) && !overlay.is_applied_up_to(2));
    overlay.finish(&take_all(&overlay).unwrap());
    assert!(overlay.is_empty() && overlay.is_applied_up_to(3));
}

#[test]
fn older_frames_are_not_taken() {
    let overlay = overlay();
    overlay.insert(&[frame("k", 5)], |_, _| ());
    assert!(!overlay.insert(&[frame("k", 5)], |_, _| ()) && !overlay.insert(&[frame("k", 4)], |_, _| ()));
    // A higher ballot with a lower version is skipped too.
    let late = Frame { ballot: Ballot(9), ..frame("k", 4) };
    assert!(!overlay.insert(&[late], |_, _| ()), "a lower version must be refused");
    assert_eq!(ballot(&overlay, "k"), Some(5));
}

#[test]
fn a_row_read_before_a_batch_is_not_cached_after_it() {
    let (overlay, key) = (overlay(), Key::parse("k").unwrap());
    // What the cache knows of `k`: `None` if nothing, `Some(None)` if the row is absent, and otherwise its ballot.
    let cached = || overlay.cached_row(overlay.file_version(), &key).known().map(|row| row.map(|row| row.ballot.0));
    let before = overlay.file_version();
    overlay.cache_row(before, &key, &None);
    assert_eq!(cached(), Some(None), "a missing row must be cached too");
    overlay.insert(&[frame("k", 1)], |_, _| ());
    let batch = take_all(&overlay).unwrap();
    batch.frames[0].1.set_newer_than_file(true);
    overlay.finish(&batch);
    // A slow reader reports what it saw before the batch. That must not replace the batch's row.
    overlay.cache_row(before, &key, &None);
    assert_eq!(cached(), Some(Some(1)));
    overlay.file_changed();
    assert_eq!(cached(), None);

    // Regression: a discarded shard's file was reopened for a batch. A read between the open and the write found no row, and
    // that cached answer outlived the batch.
    overlay.insert(&[frame("k", 2)], |_, _| ());
    let batch = take_all(&overlay).unwrap();
    overlay.file_changed();
    overlay.cache_row(overlay.file_version(), &key, &None);
    batch.frames[0].1.set_newer_than_file(true);
    overlay.finish(&batch);
    assert_eq!(cached(), None);

    // A batch that failed may be in the file all the same, so it invalidates the cache.
    overlay.cache_row(overlay.file_version(), &key, &None);
    overlay.insert(&[frame("k", 3)], |_, _| ());
    assert_eq!(cached(), Some(None));
    overlay.put_back(&take_all(&overlay).unwrap());
    assert_eq!(cached(), None);
}

proptest! {
    /// Applies frames to a map that stands for the file, with batches that fail. Only frames in the file are
    /// reported as applied, and file and overlay together always hold the newest rows.
    #[test]
    fn frames_count_as_applied_only_once_they_are_in_the_file(steps in prop::collection::vec((0..6_u8, 0..5_usize), 1..120)) {
        let overlay = overlay();
        let names = ["a", "b", "c", "d", "e"];
        let mut file: BTreeMap<Key, i64> = BTreeMap::new();
        let mut arrived: Vec<(Key, i64)> = Vec::new();
        let mut in_flight: Option<FrameBatch> = None;
        // Steps 0 to 2 commit a frame of key `n`, 3 takes a batch, 4 fails it, and 5 writes it.
        for (step, n) in steps {
            match (step, in_flight.take()) {
                (0..=2, batch) => {
                    let frame = frame(names[n], i64::try_from(arrived.len()).unwrap() + 1);
                    overlay.insert(std::slice::from_ref(&frame), |_, _| ());
                    arrived.push((frame.key, frame.ballot.0));
                    in_flight = batch;
                }
                (3, None) => in_flight = overlay.take(n + 1, u64::MAX),
                (4, Some(batch)) => overlay.put_back(&batch),
                (5, Some(batch)) => {
                    file.extend(batch.frames.iter().map(|(key, pending)| (key.clone(), pending.ballot.0)));
                    overlay.finish(&batch);
                }
                (_, batch) => in_flight = batch,
            }
            for (number, (key, ballot)) in arrived.iter().enumerate() {
                let stored = file.get(key).copied().unwrap_or(0);
                if overlay.is_applied_up_to(u64::try_from(number).unwrap() + 1) {
                    let is_in_file = |(key, ballot): &(Key, i64)| file.get(key).is_some_and(|stored| stored >= ballot);
                    prop_assert!(arrived[..=number].iter().all(is_in_file));
                }
                let seen = overlay.get(Visibility::Protocol, key).map_or(0, |pending| pending.ballot.0).max(stored);
                prop_assert!(seen >= *ballot);
            }
        }
        if let Some(batch) = in_flight {
            overlay.put_back(&batch);
        }
        while let Some(batch) = overlay.take(2, u64::MAX) {
            overlay.finish(&batch);
        }
        prop_assert!(overlay.is_empty() && overlay.is_applied_up_to(u64::MAX - 1));
        prop_assert_eq!(overlay.backlog.bytes.load(Ordering::Relaxed), 0);
    }
}
