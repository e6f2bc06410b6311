use std::io::ErrorKind;

use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::{blank_ent, log_id};
use openraft::{RaftLogReader, Vote};

use super::fakes::FakeDisk;
use crate::GroupId;
use crate::raft::{Storage, Types};

fn open(disk: &FakeDisk) -> Storage {
    Storage::open_unbounded(disk.open().0).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_purge_frees_the_journal_and_keeps_the_rest() {
    // Each batch begins a stream, or about every third, or only the first.
    for (stream_bytes, first_kept) in [(1, 5), (64, 4), (usize::MAX, 1)] {
        purge_and_open_again(stream_bytes, first_kept).await;
    }
}

async fn purge_and_open_again(stream_bytes: usize, first_kept: u64) {
    let (disk, vote) = (FakeDisk::new(1), Vote::new(2, 1));
    disk.1.lock().snapshot_bytes = stream_bytes;
    let mut storage = open(&disk);
    storage.save_vote(&vote).await.unwrap();
    for index in 0..6 {
        storage.blocking_append([blank_ent::<Types>(1, 1, index)]).await.unwrap();
    }
    storage.truncate_after(Some(log_id::<Types>(1, 1, 3))).await.unwrap();
    storage.purge(log_id::<Types>(1, 1, 2)).await.unwrap();
    storage.blocking_append([blank_ent::<Types>(2, 1, 4)]).await.unwrap();
    assert_eq!(disk.1.lock().batches.keys().next(), Some(&first_kept));

    let mut storage = open(&disk);
    assert_eq!(storage.read_vote().await.unwrap(), Some(vote));
    let ids: Vec<_> = storage.try_get_log_entries(..).await.unwrap().iter().map(|entry| entry.log_id).collect();
    assert_eq!(ids, [log_id::<Types>(1, 1, 3), log_id::<Types>(2, 1, 4)]);
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_is_waited_for_and_a_failed_sync_is_final() {
    let disk = FakeDisk::new(1);
    let mut storage = open(&disk);
    disk.1.lock().failures = vec![ErrorKind::StorageFull];
    storage.save_vote(&Vote::new(1, 1)).await.unwrap();
    disk.1.lock().failures = vec![ErrorKind::Other];
    for term in [2, 3] {
        storage.save_vote(&Vote::new(term, 1)).await.unwrap_err();
    }
    assert_eq!(open(&disk).read_vote().await.unwrap(), Some(Vote::new(1, 1)));
}

#[tokio::test(start_paused = true)]
async fn a_close_waits_for_no_full_disk_and_releases_the_journal() {
    let disk = FakeDisk::new(1);
    let (journal, _) = disk.open_all();
    let storage = Storage::open_unbounded(journal.of(GroupId::SYSTEM)).unwrap();
    disk.1.lock().failures = vec![ErrorKind::StorageFull; 100];
    let holders = std::sync::Arc::strong_count(&disk.1);
    storage.close_after(storage.clone().save_vote(&Vote::new(1, 1))).await.unwrap_err();
    journal.close().await;
    assert_eq!(std::sync::Arc::strong_count(&disk.1), holders - 1);
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_a_later_leader_has_removed_is_not_lost() {
    let (mut storage, entry) = (open(&FakeDisk::new(1)), log_id::<Types>(1, 1, 0));
    storage.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    assert!(storage.has_lost(entry));
    storage.blocking_append([blank_ent::<Types>(1, 1, 0)]).await.unwrap();
    assert!(!storage.has_lost(entry));
    storage.save_vote(&Vote::new_committed(2, 2)).await.unwrap();
    storage.truncate_after(None).await.unwrap();
    assert!(!storage.has_lost(entry));
}
