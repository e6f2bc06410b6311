//! Tests of the overlay on its own, without a file. The tests play the applier: they take a batch of frames, and then either finish it, as
//! after a write to the file, or requeue it, as after a failed write.
//!
//! - Frames get sequence numbers from 1 on as they arrive. `is_applied_up_to` takes such a number.
//! - The *file version* changes whenever the file's rows do. A reader takes it before it reads a row, and passes it to `cache_row`.

use proptest::prelude::*;

use super::*;
use crate::store::memory::cache::CacheLookup;
use crate::types::{ShardId, Value};

fn overlay() -> Overlay {
    let (cache_bytes_max, row_bytes_max, is_file_empty) = (1 << 20, 1 << 10, false);
    Overlay::new(Arc::default(), Arc::new(RowCache::new(cache_bytes_max, row_bytes_max)), is_file_empty)
}

/// A put of key `name`, with `ballot` as its ballot, version and value.
fn frame(name: &str, ballot: i64) -> Frame {
    let (shard, key) = (ShardId::parse("", "a").unwrap(), Key::parse(name).unwrap());
    let op = Op::Put(Value::from(ballot.to_string().into_bytes()));
    Frame { shard, seq: 0, key, op, upd: Ballot(ballot), ballot: Ballot(ballot) }
}

/// Returns whether the overlay accepted the frame.
fn insert(overlay: &Overlay, frame: &Frame) -> bool {
    overlay.insert(std::slice::from_ref(frame), FrameOrder::ByBallotAndVersion, |_, _| ())
}

/// Takes a batch of up to `frames_max` frames, with no limit on bytes.
fn take(overlay: &Overlay, frames_max: usize) -> Option<FrameBatch> {
    overlay.take_batch(frames_max, u64::MAX)
}

fn take_all(overlay: &Overlay) -> Option<FrameBatch> {
    take(overlay, usize::MAX)
}

fn first_ballot(batch: &FrameBatch) -> Ballot {
    let (_, pending) = &batch.frames[0];
    pending.ballot
}

/// The ballot of the key's committed frame.
fn ballot_in_overlay(overlay: &Overlay, name: &str) -> Option<i64> {
    overlay.get(Visibility::Committed, &Key::parse(name).unwrap()).map(|pending| pending.ballot.0)
}

#[test]
fn a_frame_that_replaced_one_in_flight_stays() {
    let overlay = overlay();
    assert!(insert(&overlay, &frame("k", 1)));
    let batch = take_all(&overlay).unwrap();
    assert!(insert(&overlay, &frame("k", 2)));
    overlay.finish_batch(&batch);
    assert_eq!(ballot_in_overlay(&overlay, "k"), Some(2));
    assert!(overlay.is_applied_up_to(1) && !overlay.is_applied_up_to(2));
    let batch = take_all(&overlay).unwrap();
    assert_eq!(first_ballot(&batch), Ballot(2));
    overlay.finish_batch(&batch);
    assert!(overlay.is_empty() && overlay.is_applied_up_to(2) && take_all(&overlay).is_none());
    assert_eq!(overlay.backlog.frames.load(Ordering::Relaxed), 0);
    assert_eq!(overlay.backlog.bytes.load(Ordering::Relaxed), 0);
}

#[test]
fn a_failed_batch_counts_as_unapplied_though_its_frames_were_replaced() {
    let overlay = overlay();
    insert(&overlay, &frame("k", 1));
    insert(&overlay, &frame("l", 2));
    let batch = take(&overlay, 1).unwrap();
    insert(&overlay, &frame("k", 3));
    overlay.requeue_batch(&batch);
    assert!(!overlay.is_applied_up_to(1), "frame 1 is in no file, nor is the one that replaced it");
    let batch = take(&overlay, 1).unwrap();
    assert_eq!(first_ballot(&batch), Ballot(3));
    overlay.finish_batch(&batch);
    assert!(overlay.is_applied_up_to(1) && !overlay.is_applied_up_to(2));
    overlay.finish_batch(&take_all(&overlay).unwrap());
    assert!(overlay.is_empty() && overlay.is_applied_up_to(3));
}

#[test]
fn older_frames_are_not_inserted() {
    let overlay = overlay();
    insert(&overlay, &frame("k", 5));
    assert!(!insert(&overlay, &frame("k", 5)) && !insert(&overlay, &frame("k", 4)));
    // A higher ballot with a lower version is skipped too.
    let lower_version = Frame { ballot: Ballot(9), ..frame("k", 4) };
    assert!(!insert(&overlay, &lower_version), "a lower version must be refused");
    assert_eq!(ballot_in_overlay(&overlay, "k"), Some(5));
}

fn key_k() -> Key {
    Key::parse("k").unwrap()
}

fn lookup_k_in_cache(overlay: &Overlay) -> CacheLookup {
    overlay.cached_row(overlay.file_version(), &key_k())
}

/// Acts as a reader that found no row of `k` in the file, which had this version before the read.
fn cache_k_as_absent(overlay: &Overlay, file_version: FileVersion) {
    overlay.cache_row(file_version, &key_k(), &None);
}

/// Finishes a batch whose frames have all replaced the file's rows. The file's writer marks such frames.
fn finish_as_written(overlay: &Overlay, batch: &FrameBatch) {
    for (_, pending) in &batch.frames {
        pending.set_newer_than_file(true);
    }
    overlay.finish_batch(batch);
}

#[test]
fn a_row_read_before_a_batch_is_not_cached_after_it() {
    let overlay = overlay();
    let version_before_batch = overlay.file_version();
    cache_k_as_absent(&overlay, version_before_batch);
    assert!(matches!(lookup_k_in_cache(&overlay), CacheLookup::Absent), "a missing row must be cached too");
    insert(&overlay, &frame("k", 1));
    finish_as_written(&overlay, &take_all(&overlay).unwrap());
    // A slow reader reports what it saw before the batch.
    cache_k_as_absent(&overlay, version_before_batch);
    let has_row_of_batch = matches!(lookup_k_in_cache(&overlay), CacheLookup::Row(row) if row.ballot == Ballot(1));
    assert!(has_row_of_batch, "the batch's row must stay in the cache");
    overlay.invalidate_cached_rows();
    assert!(matches!(lookup_k_in_cache(&overlay), CacheLookup::Miss), "an invalidation must remove the row");
}

/// This happens if a discarded shard's file is reopened for a batch, and a read comes between the opening and the write.
#[test]
fn a_row_cached_between_an_invalidation_and_the_end_of_a_batch_is_dropped() {
    let overlay = overlay();
    insert(&overlay, &frame("k", 2));
    let batch = take_all(&overlay).unwrap();
    overlay.invalidate_cached_rows();
    cache_k_as_absent(&overlay, overlay.file_version());
    finish_as_written(&overlay, &batch);
    // A batch that was taken before an invalidation does not cache its own rows either.
    assert!(matches!(lookup_k_in_cache(&overlay), CacheLookup::Miss), "the cached absence must not outlive the batch");
}

#[test]
fn a_failed_batch_invalidates_the_cache() {
    let overlay = overlay();
    cache_k_as_absent(&overlay, overlay.file_version());
    insert(&overlay, &frame("k", 3));
    assert!(matches!(lookup_k_in_cache(&overlay), CacheLookup::Absent), "an insert must leave the cache alone");
    overlay.requeue_batch(&take_all(&overlay).unwrap());
    assert!(matches!(lookup_k_in_cache(&overlay), CacheLookup::Miss), "a failed batch may have reached the file");
}

const KEY_NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

#[derive(Debug, Clone, Copy)]
enum OverlayStep {
    Commit { key_name: &'static str },
    TakeBatch { frames_max: usize },
    FailBatch,
    WriteBatch,
}

/// A random step. Half of all steps are commits.
fn any_step() -> impl Strategy<Value = OverlayStep> {
    (0..6_u8, 0..KEY_NAMES.len()).prop_map(|(choice, n)| match choice {
        0..=2 => OverlayStep::Commit { key_name: KEY_NAMES[n] },
        3 => OverlayStep::TakeBatch { frames_max: n + 1 },
        4 => OverlayStep::FailBatch,
        _ => OverlayStep::WriteBatch,
    })
}

proptest! {
    /// Applies frames to a map that stands for the file, with batches that fail. Only frames in the file are
    /// reported as applied, and file and overlay together always hold the newest rows.
    #[test]
    fn frames_count_as_applied_only_once_they_are_in_the_file(steps in prop::collection::vec(any_step(), 1..120)) {
        let overlay = overlay();
        // The ballot of each key's row.
        let mut file: BTreeMap<Key, i64> = BTreeMap::new();
        // The key and ballot of every frame so far. The ballots count from 1, so they equal the sequence numbers.
        let mut committed: Vec<(Key, i64)> = Vec::new();
        let mut in_flight: Option<FrameBatch> = None;
        for step in steps {
            match (step, in_flight.take()) {
                (OverlayStep::Commit { key_name }, batch) => {
                    let frame = frame(key_name, i64::try_from(committed.len()).unwrap() + 1);
                    insert(&overlay, &frame);
                    committed.push((frame.key, frame.ballot.0));
                    in_flight = batch;
                }
                (OverlayStep::TakeBatch { frames_max }, None) => in_flight = take(&overlay, frames_max),
                (OverlayStep::FailBatch, Some(batch)) => overlay.requeue_batch(&batch),
                (OverlayStep::WriteBatch, Some(batch)) => {
                    file.extend(batch.frames.iter().map(|(key, pending)| (key.clone(), pending.ballot.0)));
                    overlay.finish_batch(&batch);
                }
                // The step is not possible now.
                (_, batch) => in_flight = batch,
            }
            for (index, (key, ballot)) in committed.iter().enumerate() {
                let seq = u64::try_from(index).unwrap() + 1;
                if overlay.is_applied_up_to(seq) {
                    let is_in_file = |(key, ballot): &(Key, i64)| file.get(key).is_some_and(|stored| stored >= ballot);
                    prop_assert!(committed[..=index].iter().all(is_in_file));
                }
                let in_file = file.get(key).copied().unwrap_or(0);
                let in_overlay = ballot_in_overlay(&overlay, key.as_str()).unwrap_or(0);
                prop_assert!(in_file.max(in_overlay) >= *ballot);
            }
        }
        if let Some(batch) = in_flight {
            overlay.requeue_batch(&batch);
        }
        while let Some(batch) = take(&overlay, 2) {
            overlay.finish_batch(&batch);
        }
        prop_assert!(overlay.is_empty() && overlay.is_applied_up_to(u64::MAX - 1));
        prop_assert_eq!(overlay.backlog.bytes.load(Ordering::Relaxed), 0);
    }
}

#[test]
fn batches_go_round_the_keys_and_leave_none_behind() {
    let overlay = overlay();
    let write_two = || {
        let batch = take(&overlay, 2).unwrap();
        overlay.finish_batch(&batch);
        batch.frames.iter().map(|(key, _)| key.as_str()).collect::<String>()
    };
    for name in ["e", "b", "d", "c"] {
        insert(&overlay, &frame(name, 1));
    }
    assert_eq!(write_two(), "bc");
    assert!(!overlay.is_applied_up_to(1));
    insert(&overlay, &frame("a", 1));
    assert_eq!(write_two(), "de");
    // Ascending keys arrive as fast as they are written.
    for n in 0..8 {
        insert(&overlay, &frame(&format!("f{n}a"), 1));
        insert(&overlay, &frame(&format!("f{n}b"), 1));
        write_two();
    }
    assert!(overlay.is_applied_up_to(5));
}
