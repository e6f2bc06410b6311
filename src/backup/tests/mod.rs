//! Tests of backup, restore and retention on a repository in a directory, without a node. Dates are small numbers of milliseconds, and a
//! cluster is identified by one number, its disk's storage id. `tests/backups/` has real clusters and a real S3 server.

mod life;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use super::format::{ChangeSlice, SavedRow, SegmentName, SegmentNumber};
use super::*;
use crate::clock::ClockOffset;
use crate::types::{Key, ShardId, Value};

type Content = BTreeMap<String, String>;

/// A repository in a temporary directory.
struct Site {
    dir: tempfile::TempDir,
    repository: Arc<Repository>,
}

fn shard() -> ShardId {
    ShardId::parse("acme", "pay").unwrap()
}

fn content(pairs: &[(&str, &str)]) -> Content {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// The id of the *history*, the series of backups, of the cluster with this storage id. It begins at second `disk`.
fn history(disk: u64) -> BackupId {
    BackupId::new(1000 * i64::try_from(disk).unwrap(), 0)
}

fn segment(number: u64) -> SegmentNumber {
    SegmentNumber { term: BackupId::new(1, 1), number }
}

impl Site {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { repository: Repository::open(&Location::Directory(dir.path().into()), None, false).unwrap(), dir }
    }

    /// Uploads `rows` as a backup of the cluster `disk`, which was restored from the clusters in `follows`. The rows count as including
    /// the change feed up to position 5.
    ///
    /// The caller writes the manifest: `finish` makes it a manual backup, and `finish_before` a scheduled one, on top of which a restore
    /// replays the segments (batches of changes) from the given one on.
    async fn begin(&self, disk: u64, follows: &[u64], rows: &Content, now: i64) -> BackupRun {
        let manifest = BackupManifest { disks: vec![disk], follows: follows.to_vec(), ..Default::default() };
        let maker = Maker { manifest, history: Some(history(disk)), ..Maker::default() };
        let run = BackupRun::begin(self.repository.clone(), maker, self.dir.path().into(), now).await.unwrap();
        let mut packer = run.packer(&shard());
        for (key, value) in rows {
            packer.push(Key::parse(key).unwrap(), value.clone().into_bytes().into()).unwrap();
        }
        run.save_as_of(shard(), packer, None, 5).await.unwrap();
        run
    }

    /// Makes a manual backup of `rows` at the date `now`, as the cluster with the storage id `disk`.
    async fn back_up(&self, disk: u64, rows: &Content, now: i64) -> RunFigures {
        let run = self.begin(disk, &[], rows, now).await;
        run.finish(now).await.unwrap();
        run.figures()
    }

    /// Writes segment `number` of cluster 1, with one change made within the 100 ms before `millis`. `position` is the change's place in
    /// the change feed, and a `value` of `None` deletes the key.
    async fn ship(&self, number: u64, millis: i64, position: u64, key: &str, value: Option<&'static str>) {
        let row = SavedRow::new(Key::parse(key).unwrap(), value.map(Value::from), ClockOffset::NONE);
        let shards = vec![(shard(), vec![(position, row)])];
        let slices = vec![ChangeSlice { unchanged_until: millis - 100, millis, shards, behind: Vec::new() }];
        let name = SegmentName { place: segment(number), millis }.within(history(1));
        self.repository.write(name, slices, super::format::FORMAT).await.unwrap();
    }

    /// The rows as of the date `at`, or the latest, and the notes on what they lack.
    async fn restore(&self, at: Option<i64>) -> Result<(Content, Vec<String>), BackupError> {
        let plan = self.repository.choose(RestoreTarget { at, ..Default::default() }).await?;
        let staged = Staged::read(&self.repository, &plan, self.dir.path(), &AtomicU64::new(0)).await?;
        let (mut rows, mut page) = (Content::new(), staged.page(&shard(), None)?);
        while let Some((last, _)) = page.last().cloned() {
            rows.extend(
                page.iter().map(|(key, value)| (key.to_string(), String::from_utf8_lossy(value.as_bytes()).into())),
            );
            page = staged.page(&shard(), Some(&last))?;
        }
        Ok((rows, staged.lacks))
    }

    async fn names(&self, folder: &str) -> Vec<String> {
        let page = self.repository.objects.list(folder.to_owned()).page().await.unwrap().unwrap();
        page.into_iter().map(|object| object.name).collect()
    }
}

#[tokio::test]
async fn of_a_large_shard_only_what_changed_is_uploaded() {
    let site = Site::new();
    // 10 MB of random text: more than a backup buffers in memory, and hard to compress.
    let noise = || (0..250).map(|_| format!("{:016x}", rand::random::<u64>())).collect::<String>();
    let mut rows: Content = (0..2500).map(|n| (format!("k{n:05}"), noise())).collect();
    let first = site.back_up(1, &rows, 10).await;
    assert!(first.uploaded_bytes > 4 << 20 && first.uploaded_bytes == first.bytes, "{first:?}");
    rows.insert("k00007a".to_owned(), noise());
    rows.remove("k02000");
    let second = site.back_up(1, &rows, 20).await;
    assert!(second.uploaded_bytes < first.bytes / 4, "{second:?}");
    assert!(site.restore(None).await.unwrap().0 == rows);
}

#[tokio::test]
async fn changes_are_replayed_up_to_the_requested_time_and_gaps_are_reported() {
    let site = Site::new();
    let run = site.begin(1, &[], &content(&[("a", "saved"), ("b", "saved")]), 1_000).await;
    run.finish_before(Some(segment(998)), 1_000).await.unwrap();
    // The backup already covers position 5, so this change is never replayed. The next two are, if the date reaches them.
    site.ship(998, 1_000, 5, "older than the backup", Some("x")).await;
    site.ship(999, 5_000, 6, "a", None).await;
    site.ship(1000, 9_000, 7, "b", Some("new")).await;
    assert_eq!(site.restore(Some(4_999)).await.unwrap(), (content(&[("a", "saved"), ("b", "saved")]), vec![]));
    assert_eq!(site.restore(Some(8_000)).await.unwrap(), (content(&[("b", "saved")]), vec![]));
    assert_eq!(site.restore(None).await.unwrap(), (content(&[("b", "new")]), vec![]));
    assert!(site.restore(Some(20_000)).await.unwrap().1[0].contains("no changes are recorded between"));
    assert!(matches!(site.restore(Some(999)).await, Err(BackupError::NoBackup(_))));

    // With segment 999 deleted, a full restore fails, and names the last date that can still be restored.
    site.repository.objects.delete(site.names("changes/").await.remove(1)).await.unwrap();
    let error = site.restore(None).await.unwrap_err().to_string();
    assert!(error.contains("missing") && error.contains(&format!("--at {}", show_date(1_000))), "{error}");
    assert!(site.restore(Some(1_000)).await.is_ok());
}

#[tokio::test]
async fn retention_keeps_the_last_backup_its_objects_and_a_backup_in_progress() {
    let site = Site::new();
    let (old, new) = (content(&[("k", "old")]), content(&[("k", "new")]));
    // The repository gets a backup of another cluster, a run that never finishes, three finished backups (at 10, 20 and 30), a paused run
    // that reuses the chunk of the one at 10, two segments, and a run that is still in progress.
    site.back_up(2, &Content::new(), 5).await;
    drop(site.begin(1, &[], &content(&[("k", "of a node that died")]), 5).await);
    site.back_up(1, &old, 10).await;
    let paused = site.begin(1, &[], &old, 15).await;
    site.back_up(1, &new, 20).await;
    site.begin(1, &[], &new, 30).await.finish_before(Some(segment(1)), 30).await.unwrap();
    site.ship(0, 25, 1, "k", None).await;
    site.ship(1, 35, 2, "k", None).await;
    let under_way = site.begin(1, &[], &content(&[("k", "newest")]), 40).await;

    // The last two arguments are the current time and how long backups are kept. The result is the number of deleted objects.
    // At time 19, only the chunk of the run that never finished goes. At the end of time, so do the first two manifests, the old chunk,
    // and the segment before the last backup. The paused run needs that chunk, so it can no longer finish.
    assert_eq!(site.repository.delete_expired(history(1), &[], 19, 0).await.unwrap(), 1, "what the dead node left");
    assert_eq!(site.restore(Some(19)).await.unwrap().0, old);
    assert_eq!(
        site.repository.delete_expired(history(1), &[], i64::MAX, 0).await.unwrap(),
        4,
        "two manifests, a chunk, a segment"
    );
    assert!(paused.finish(50).await.is_err(), "its rows are gone");
    assert_eq!(site.restore(None).await.unwrap().0, new);
    under_way.finish(60).await.unwrap();
    assert_eq!(site.restore(None).await.unwrap().0, content(&[("k", "newest")]));
    assert_eq!(site.names(&format!("backups/{}/", history(2))).await.len(), 1, "another cluster's");
}

#[tokio::test]
async fn a_damaged_chunk_fails_a_restore_and_is_not_reused() {
    let (site, rows) = (Site::new(), content(&[("k", "v")]));
    site.back_up(1, &rows, 10).await;
    let chunk = site.dir.path().join(site.names("rows/").await.remove(0));
    let mut bytes = std::fs::read(&chunk).unwrap();
    bytes[10] ^= 1;
    std::fs::write(&chunk, bytes).unwrap();
    assert!(site.restore(None).await.unwrap_err().to_string().contains("acme/pay"));
    site.back_up(1, &rows, 20).await;
    assert_eq!(site.restore(None).await.unwrap().0, rows);
}

#[tokio::test]
async fn of_several_clusters_only_a_successor_is_preferred() {
    let site = Site::new();
    let (first, second) = (content(&[("k", "first")]), content(&[("k", "second")]));
    site.back_up(1, &first, 1_500).await;
    // A later backup of a cluster without keys does not take precedence.
    site.back_up(9, &Content::new(), 9_000).await;
    assert_eq!(site.restore(None).await.unwrap().0, first, "an empty cluster buries nothing");
    // Cluster 2 was restored from cluster 1, so it is the successor, and is preferred from its first backup on.
    site.begin(2, &[1], &second, 2_500).await.finish(2_500).await.unwrap();
    assert_eq!(site.restore(None).await.unwrap().0, second);
    assert_eq!(site.restore(Some(2_000)).await.unwrap().0, first);
    // Cluster 1 turns out to be still alive. The restore cannot choose between the two, and fails.
    site.back_up(1, &first, 3_000).await;
    let error = site.restore(None).await.unwrap_err().to_string();
    assert!(error.contains("several clusters") && error.contains(&history(2).to_string()), "{error}");
}

/// A damaged manifest must not stop a restore if the previous backup and the changes have everything.
#[tokio::test]
async fn an_earlier_backup_stands_in_only_if_its_changes_lead_past_the_damaged_one() {
    let (site, rows) = (Site::new(), content(&[("k", "old")]));
    site.begin(1, &[], &rows, 1_000).await.finish_before(Some(segment(0)), 1_000).await.unwrap();
    let last = site.begin(1, &[], &rows, 2_000).await.finish_before(Some(segment(0)), 2_000).await.unwrap();
    std::fs::write(site.dir.path().join(last.to_string()), "cut off").unwrap();
    let error = site.restore(None).await.unwrap_err().to_string();
    assert!(error.contains(&format!("--history {} --at {}", history(1), show_date(1_000))), "{error}");
    site.ship(0, 3_000, 6, "k", Some("new")).await;
    assert_eq!(site.restore(None).await.unwrap().0, content(&[("k", "new")]));
}

#[tokio::test]
async fn a_history_that_cannot_be_read_is_passed_over_only_if_it_is_older() {
    // `damaged` is the manifest to corrupt: 0 for cluster 1's, and 1 for that of its successor, cluster 2.
    for (damaged, is_restored) in [(0, true), (1, false)] {
        let (site, rows) = (Site::new(), content(&[("k", "v")]));
        site.back_up(1, &rows, 1_500).await;
        site.begin(2, &[1], &rows, 2_500).await.finish(2_500).await.unwrap();
        std::fs::write(site.dir.path().join(&site.names("backups/").await[damaged]), "cut off").unwrap();
        assert_eq!(site.restore(None).await.is_ok(), is_restored);
    }
}

#[tokio::test]
async fn a_vanished_network_share_is_not_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::open(&Location::Directory(dir.path().join("share/shop")), None, false).unwrap();
    repository.objects.put("rows/a", "a".into()).await.unwrap();
    std::fs::remove_dir_all(dir.path().join("share")).unwrap();
    assert!(matches!(repository.objects.put("rows/b", "b".into()).await, Err(BackupError::Unreachable(_))));
    assert!(matches!(repository.objects.get("rows/a").await, Err(BackupError::Unreachable(_))));
}
