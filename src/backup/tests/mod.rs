//! Tests of backup, restore and retention on a repository in a directory, without a node. `tests/backups/` has real clusters and a real S3
//! server.
//!
//! A *history* is the backups of one cluster. A backup's *manifest* lists its *chunks* of rows, and *segments* log the changes after it.

mod lifecycle;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use super::format::{ChangeSlice, SavedRow, SegmentId, SegmentName};
use super::*;
use crate::clock::ClockOffset;
use crate::types::{Key, ShardId, Value};

type Content = BTreeMap<String, String>;

/// A cluster is identified by the storage id of its only disk.
const CLUSTER_A: u64 = 1;
const CLUSTER_B: u64 = 2;
const EMPTY_CLUSTER: u64 = 9;
/// The backups here include the change feed up to this position. A restore replays only the changes after it.
const BACKUP_POSITION: u64 = 5;

/// A date in milliseconds.
#[derive(Clone, Copy)]
struct AtMs(i64);

struct LoggedChange {
    shard: ShardId,
    /// Its position in the change feed.
    position: u64,
    row: SavedRow,
    /// The change was made between these dates.
    dates: Range<i64>,
}

#[derive(Debug, PartialEq)]
struct RestoredContent {
    rows: Content,
    warnings: Vec<String>,
}

/// A repository in a temporary directory.
struct TestRepository {
    dir: tempfile::TempDir,
    repository: Arc<Repository>,
}

fn shard() -> ShardId {
    ShardId::parse("acme", "pay").unwrap()
}

fn content(pairs: &[(&str, &str)]) -> Content {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// The id of the cluster's history. Cluster N's history begins at N seconds.
fn history(cluster: u64) -> BackupId {
    BackupId::new(1000 * i64::try_from(cluster).unwrap(), 0)
}

/// A change of `key` within the 100 ms before `date`. A `value` of `None` deletes the key.
fn change(position: u64, AtMs(date): AtMs, key: &str, value: Option<&'static str>) -> LoggedChange {
    let row = SavedRow::new(Key::parse(key).unwrap(), value.map(Value::from), ClockOffset::NONE);
    LoggedChange { shard: shard(), position, row, dates: date - 100..date }
}

fn without_warnings(pairs: &[(&str, &str)]) -> RestoredContent {
    RestoredContent { rows: content(pairs), warnings: Vec::new() }
}

/// Opens an unencrypted repository in this directory.
fn open_directory(path: &std::path::Path) -> Arc<Repository> {
    Repository::open(&Location::Directory(path.into()), None).unwrap()
}

/// The segment with this number, in the only log of changes that these tests use.
fn segment(number: u64) -> SegmentId {
    SegmentId { log_id: BackupId::new(1, 1), number }
}

impl TestRepository {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { repository: open_directory(dir.path()), dir }
    }

    /// Uploads `rows` as a backup of `cluster`, but does not write the manifest.
    async fn begin(&self, cluster: u64, rows: &Content, now: AtMs) -> BackupRun {
        self.begin_as_successor(cluster, &[], rows, now).await
    }

    /// Like `begin`, for a cluster that was restored from the clusters `restored_from`.
    async fn begin_as_successor(
        &self,
        cluster: u64,
        restored_from: &[u64],
        rows: &Content,
        AtMs(now): AtMs,
    ) -> BackupRun {
        let manifest =
            BackupManifest { disks: vec![cluster], restored_from_disks: restored_from.to_vec(), ..Default::default() };
        let template = BackupTemplate { manifest, history: Some(history(cluster)), ..BackupTemplate::default() };
        let run = BackupRun::begin(self.repository.clone(), template, self.dir.path().into(), now).await.unwrap();
        let mut packer = run.packer(&shard());
        for (key, value) in rows {
            packer.push(Key::parse(key).unwrap(), value.clone().into_bytes().into()).unwrap();
        }
        run.save_as_of(shard(), packer, None, BACKUP_POSITION).await.unwrap();
        run
    }

    /// Makes a manual backup, which no changes follow.
    async fn back_up(&self, cluster: u64, rows: &Content, now: AtMs) -> BackupStats {
        let run = self.begin(cluster, rows, now).await;
        run.finish(now.0).await.unwrap();
        run.stats()
    }

    /// Makes a scheduled backup of cluster A. A restore replays the segments from `first_segment` on.
    async fn back_up_scheduled(&self, rows: &Content, first_segment: SegmentId, now: AtMs) -> BackupName {
        self.begin(CLUSTER_A, rows, now).await.finish_with_log(Some(first_segment), now.0).await.unwrap()
    }

    /// Makes a manual backup of cluster B, which was restored from cluster A.
    async fn back_up_successor(&self, rows: &Content, now: AtMs) {
        self.begin_as_successor(CLUSTER_B, &[CLUSTER_A], rows, now).await.finish(now.0).await.unwrap();
    }

    /// Writes a segment with a single change.
    async fn write_segment(&self, history: BackupId, id: SegmentId, change: LoggedChange) {
        let LoggedChange { shard, position, row, dates } = change;
        let shards = vec![(shard, vec![(position, row)])];
        let slices = vec![ChangeSlice { after_ms: dates.start, until_ms: dates.end, shards, ..ChangeSlice::default() }];
        let name = SegmentName { id, date_ms: dates.end }.object_name(history);
        self.repository.write(name, slices, super::format::FORMAT).await.unwrap();
    }

    /// Writes a segment of cluster A.
    async fn log(&self, id: SegmentId, change: LoggedChange) {
        self.write_segment(history(CLUSTER_A), id, change).await;
    }

    /// Deletes all of cluster A that a restore to `cutoff` or later does not need. Returns the number of deleted objects.
    async fn delete_older_than(&self, AtMs(cutoff): AtMs) -> usize {
        // With a retention period of 0, the cutoff is the current time.
        let (ancestors, now, keep_ms) = ([], cutoff, 0);
        self.repository.delete_expired(history(CLUSTER_A), &ancestors, now, keep_ms).await.unwrap()
    }

    /// Restores the state as of the date `at`, or else the latest.
    async fn restore(&self, at: Option<i64>) -> Result<RestoredContent, BackupError> {
        let plan = self.repository.choose(RestoreTarget { at, ..Default::default() }).await?;
        let staged = StagedRows::read(&self.repository, &plan, self.dir.path(), &AtomicU64::new(0)).await?;
        let (mut rows, mut batch) = (Content::new(), staged.rows_after(&shard(), None)?);
        while let Some((last, _)) = batch.last().cloned() {
            rows.extend(
                batch.iter().map(|(key, value)| (key.to_string(), String::from_utf8_lossy(value.as_bytes()).into())),
            );
            batch = staged.rows_after(&shard(), Some(&last))?;
        }
        Ok(RestoredContent { rows, warnings: staged.lacks })
    }

    async fn object_names(&self, folder: &str) -> Vec<String> {
        let page = self.repository.objects.list(folder.to_owned()).page().await.unwrap().unwrap();
        page.into_iter().map(|object| object.name).collect()
    }
}

#[tokio::test]
async fn of_a_large_shard_only_what_changed_is_uploaded() {
    let repo = TestRepository::new();
    // 10 MB of random text: more than a backup buffers in memory, and hard to compress.
    let noise = || (0..250).map(|_| format!("{:016x}", rand::random::<u64>())).collect::<String>();
    let mut rows: Content = (0..2500).map(|n| (format!("k{n:05}"), noise())).collect();
    let first = repo.back_up(CLUSTER_A, &rows, AtMs(10)).await;
    assert!(first.uploaded_bytes > 4 << 20 && first.uploaded_bytes == first.bytes, "{first:?}");
    rows.insert("k00007a".to_owned(), noise());
    rows.remove("k02000");
    let second = repo.back_up(CLUSTER_A, &rows, AtMs(20)).await;
    assert!(second.uploaded_bytes < first.bytes / 4, "{second:?}");
    assert!(repo.restore(None).await.unwrap().rows == rows);
}

#[tokio::test]
async fn changes_are_replayed_up_to_the_requested_time_and_gaps_are_reported() {
    let repo = TestRepository::new();
    repo.back_up_scheduled(&content(&[("a", "saved"), ("b", "saved")]), segment(998), AtMs(1_000)).await;
    // The backup already includes the first change, so it is never replayed. The next two are, if the date reaches them.
    repo.log(segment(998), change(BACKUP_POSITION, AtMs(1_000), "older than the backup", Some("x"))).await;
    repo.log(segment(999), change(BACKUP_POSITION + 1, AtMs(5_000), "a", None)).await;
    repo.log(segment(1000), change(BACKUP_POSITION + 2, AtMs(9_000), "b", Some("new"))).await;
    assert_eq!(repo.restore(Some(4_999)).await.unwrap(), without_warnings(&[("a", "saved"), ("b", "saved")]));
    assert_eq!(repo.restore(Some(8_000)).await.unwrap(), without_warnings(&[("b", "saved")]));
    assert_eq!(repo.restore(None).await.unwrap(), without_warnings(&[("b", "new")]));
    assert!(repo.restore(Some(20_000)).await.unwrap().warnings[0].contains("no changes are recorded between"));
    assert!(matches!(repo.restore(Some(999)).await, Err(BackupError::NoBackup(_))));

    // With segment 999 deleted, a full restore fails, and names the last date that can still be restored.
    repo.repository.objects.delete(repo.object_names("changes/").await.remove(1)).await.unwrap();
    let error = repo.restore(None).await.unwrap_err().to_string();
    assert!(error.contains("missing") && error.contains(&format!("--at {}", show_date(1_000))), "{error}");
    assert!(repo.restore(Some(1_000)).await.is_ok());
}

#[tokio::test]
async fn a_flush_is_replayed_between_the_changes_before_and_after_it() {
    let repo = TestRepository::new();
    repo.back_up_scheduled(&content(&[("a", "saved")]), segment(0), AtMs(1_000)).await;
    let slice = |LoggedChange { shard, position, row, dates }, flushed_at: Option<u64>| ChangeSlice {
        after_ms: dates.start,
        until_ms: dates.end,
        flushes: flushed_at.map(|position| (shard.clone(), position)).into_iter().collect(),
        shards: vec![(shard, vec![(position, row)])],
        lagging_shards: Vec::new(),
    };
    // The backup already includes the first flush.
    let slices = vec![
        slice(change(BACKUP_POSITION + 1, AtMs(2_000), "b", Some("before")), Some(BACKUP_POSITION)),
        slice(change(BACKUP_POSITION + 3, AtMs(2_100), "c", Some("after")), Some(BACKUP_POSITION + 2)),
    ];
    let (name, format) = (SegmentName { id: segment(0), date_ms: 2_100 }, slices[1].format());
    assert!(format > super::format::FORMAT_STREAMS, "0.4.0 has to refuse it");
    repo.repository.write(name.object_name(history(CLUSTER_A)), slices, format).await.unwrap();
    assert_eq!(repo.restore(Some(2_099)).await.unwrap(), without_warnings(&[("a", "saved"), ("b", "before")]));
    assert_eq!(repo.restore(Some(2_100)).await.unwrap(), without_warnings(&[("c", "after")]));
}

/// Retention keeps the newest backup that had ended by the cutoff, and everything that began after it. So an unfinished backup is protected
/// only if it began after the oldest backup that is kept.
#[tokio::test]
async fn retention_keeps_the_last_backup_its_objects_and_a_backup_in_progress() {
    let repo = TestRepository::new();
    let (old, new) = (content(&[("k", "old")]), content(&[("k", "new")]));
    repo.back_up(CLUSTER_B, &Content::new(), AtMs(5)).await;
    // A node dies during this backup, and leaves a chunk without a manifest.
    drop(repo.begin(CLUSTER_A, &content(&[("k", "of a node that died")]), AtMs(5)).await);
    repo.back_up(CLUSTER_A, &old, AtMs(10)).await;
    // This backup reuses the chunk of the previous one, and is then paused.
    let paused = repo.begin(CLUSTER_A, &old, AtMs(15)).await;
    repo.back_up(CLUSTER_A, &new, AtMs(20)).await;
    // The last finished backup needs segment 1, but not segment 0.
    repo.back_up_scheduled(&new, segment(1), AtMs(30)).await;
    repo.log(segment(0), change(1, AtMs(25), "k", None)).await;
    repo.log(segment(1), change(2, AtMs(35), "k", None)).await;
    let in_progress = repo.begin(CLUSTER_A, &content(&[("k", "newest")]), AtMs(40)).await;

    // The oldest kept backup is that of 10 ms. Only the dead node's began before it.
    assert_eq!(repo.delete_older_than(AtMs(19)).await, 1, "only the dead node's chunk should be deleted");
    assert_eq!(repo.restore(Some(19)).await.unwrap().rows, old);

    // Now only the backup of 30 ms is kept. `paused` began before it, and `in_progress` after it.
    let deleted = repo.delete_older_than(AtMs(i64::MAX)).await;
    assert_eq!(deleted, 4, "the manifests of 10 and 20 ms, the old chunk and segment 0 should be deleted");
    assert!(paused.finish(50).await.is_err(), "the paused backup should fail, because its chunk is deleted");
    assert_eq!(repo.restore(None).await.unwrap().rows, new);
    in_progress.finish(60).await.unwrap();
    assert_eq!(repo.restore(None).await.unwrap().rows, content(&[("k", "newest")]));
    assert_eq!(
        repo.object_names(&format!("backups/{}/", history(CLUSTER_B))).await.len(),
        1,
        "the other cluster's backup should remain"
    );
}

#[tokio::test]
async fn a_damaged_chunk_fails_a_restore_and_is_not_reused() {
    let (repo, rows) = (TestRepository::new(), content(&[("k", "v")]));
    repo.back_up(CLUSTER_A, &rows, AtMs(10)).await;
    let chunk = repo.dir.path().join(repo.object_names("rows/").await.remove(0));
    let mut bytes = std::fs::read(&chunk).unwrap();
    bytes[10] ^= 1;
    std::fs::write(&chunk, bytes).unwrap();
    assert!(repo.restore(None).await.unwrap_err().to_string().contains("acme/pay"));
    repo.back_up(CLUSTER_A, &rows, AtMs(20)).await;
    assert_eq!(repo.restore(None).await.unwrap().rows, rows);
}

#[tokio::test]
async fn of_several_clusters_only_a_successor_is_preferred() {
    let repo = TestRepository::new();
    let (first, second) = (content(&[("k", "first")]), content(&[("k", "second")]));
    repo.back_up(CLUSTER_A, &first, AtMs(1_500)).await;
    // A later backup of a cluster without keys does not take precedence.
    repo.back_up(EMPTY_CLUSTER, &Content::new(), AtMs(9_000)).await;
    assert_eq!(repo.restore(None).await.unwrap().rows, first, "the backup with keys should be restored");
    // Cluster B was restored from cluster A, so it is the successor, and is preferred from its first backup on.
    repo.back_up_successor(&second, AtMs(2_500)).await;
    assert_eq!(repo.restore(None).await.unwrap().rows, second);
    assert_eq!(repo.restore(Some(2_000)).await.unwrap().rows, first);
    // Cluster A turns out to be still alive. The restore cannot choose between the two, and fails.
    repo.back_up(CLUSTER_A, &first, AtMs(3_000)).await;
    let error = repo.restore(None).await.unwrap_err().to_string();
    assert!(error.contains("several clusters") && error.contains(&history(CLUSTER_B).to_string()), "{error}");
}

/// A damaged manifest must not stop a restore if the previous backup and the changes have everything.
#[tokio::test]
async fn an_earlier_backup_stands_in_only_if_its_changes_lead_past_the_damaged_one() {
    let (repo, rows) = (TestRepository::new(), content(&[("k", "old")]));
    repo.back_up_scheduled(&rows, segment(0), AtMs(1_000)).await;
    let last = repo.back_up_scheduled(&rows, segment(0), AtMs(2_000)).await;
    std::fs::write(repo.dir.path().join(last.to_string()), "cut off").unwrap();
    let error = repo.restore(None).await.unwrap_err().to_string();
    assert!(error.contains(&format!("--history {} --at {}", history(CLUSTER_A), show_date(1_000))), "{error}");
    repo.log(segment(0), change(BACKUP_POSITION + 1, AtMs(3_000), "k", Some("new"))).await;
    assert_eq!(repo.restore(None).await.unwrap().rows, content(&[("k", "new")]));
}

#[tokio::test]
async fn a_history_that_cannot_be_read_is_passed_over_only_if_it_is_older() {
    // `damaged` is the manifest to corrupt: 0 for cluster A's, and 1 for that of its successor, cluster B.
    for (damaged, is_restored) in [(0, true), (1, false)] {
        let (repo, rows) = (TestRepository::new(), content(&[("k", "v")]));
        repo.back_up(CLUSTER_A, &rows, AtMs(1_500)).await;
        repo.back_up_successor(&rows, AtMs(2_500)).await;
        std::fs::write(repo.dir.path().join(&repo.object_names("backups/").await[damaged]), "cut off").unwrap();
        assert_eq!(repo.restore(None).await.is_ok(), is_restored);
    }
}

#[tokio::test]
async fn a_vanished_network_share_is_not_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let repository = open_directory(&dir.path().join("share/shop"));
    repository.objects.put("rows/a", "a".into()).await.unwrap();
    std::fs::remove_dir_all(dir.path().join("share")).unwrap();
    assert!(matches!(repository.objects.put("rows/b", "b".into()).await, Err(BackupError::Unreachable(_))));
    assert!(matches!(repository.objects.get("rows/a").await, Err(BackupError::Unreachable(_))));
}
