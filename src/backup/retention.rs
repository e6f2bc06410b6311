//! Retention: deletes the objects of a backup repository that no restore to a time within `backup.keep` needs.
//!
//! A *history* is all backups of one cluster. A backup is a *manifest*, which lists *chunks* of rows, and may reuse chunks of the backup
//! before it, its *parent*. *Segments* log the changes between backups. An *ancestor* is the history of an earlier cluster, such as one
//! that this cluster was restored from.
//!
//! - A history is *trimmed*: its backups from before the `keep` period are deleted, except the newest, on which the later changes build.
//!   So the last backup is never deleted. Nor is anything newer than the oldest kept backup, which protects a backup in progress.
//! - Manifests are deleted first, so that every remaining backup is complete even after an interruption.
//! - An ancestor is trimmed too, and is deleted entirely once its successor has a backup from before the `keep` period.
//!
//! Age is measured in *running time*, a clock that is never adjusted, so a wrong date deletes nothing. A backup's id (`BackupName::run`)
//! holds the running time at which it began. `BackupName::ended` and all that is called `date` are wall-clock dates. Both kinds of time are
//! in milliseconds.

use std::collections::HashSet;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::error::BackupError;
use super::format::{
    AncestorHistory, BackupId, BackupManifest, BackupName, ChunkName, SegmentId, SegmentName, histories,
};
use super::repository::{REQUESTS_MAX, Repository};

/// What to delete of one history.
enum HistoryCleanup<'a> {
    Trim { backups: &'a [BackupName], keep: i64 },
    DeleteAll { backups: &'a [BackupName] },
}

/// What to do with one object of a listing.
enum ObjectVerdict {
    Delete,
    Keep,
    /// Keep the object. Names sort by age, so all after it are too new as well.
    TooNew,
}

impl ObjectVerdict {
    fn of_old_object(is_needed: bool) -> Self {
        if is_needed { Self::Keep } else { Self::Delete }
    }
}

/// The chunks and segments that the kept backups of a history need.
struct NeededObjects {
    /// All chunks of this backup and of later ones are needed.
    first_backup_id: BackupId,
    /// The chunks that kept manifests list, which may be older.
    reused_chunks: HashSet<ChunkName>,
    /// All segments from this one on are needed. If it is unknown, no segment is deleted.
    first_segment: Option<SegmentId>,
    /// All segments from this date on are needed too.
    first_date: i64,
}

impl NeededObjects {
    fn add_manifest(&mut self, manifest: &BackupManifest) {
        self.reused_chunks.extend(manifest.chunks().map(|chunk| chunk.name));
        self.first_segment = self.first_segment.into_iter().chain(manifest.first_segment).min();
    }

    /// For a backup whose manifest is in cold storage, and so cannot be read now: keeps all that was written up to `keep` before it.
    ///
    /// That is enough. The object store archives objects before they are `keep` old, as this manifest shows, and a backup never reuses an
    /// archived chunk.
    fn add_archived(&mut self, name: &BackupName, keep: i64) {
        self.first_backup_id = self.first_backup_id.min(BackupId::new(name.run.running_time_ms() - keep, 0));
        self.first_date = self.first_date.min(name.ended - keep);
    }

    fn chunk_verdict(&self, object_name: &str) -> ObjectVerdict {
        match ChunkName::parse(object_name) {
            Some(chunk) if chunk.backup_id >= self.first_backup_id => ObjectVerdict::TooNew,
            Some(chunk) => ObjectVerdict::of_old_object(self.reused_chunks.contains(&chunk)),
            None => ObjectVerdict::Keep,
        }
    }

    fn segment_verdict(&self, object_name: &str) -> ObjectVerdict {
        match (SegmentName::parse(object_name), self.first_segment) {
            (Some(segment), Some(first)) if segment.id >= first => ObjectVerdict::TooNew,
            (Some(segment), Some(_)) => ObjectVerdict::of_old_object(segment.date_ms >= self.first_date),
            _ => ObjectVerdict::Keep,
        }
    }
}

/// The backups of one history, oldest first.
fn backups_of(history: BackupId, all_backups: &[BackupName]) -> &[BackupName] {
    histories(all_backups)
        .find(|backups| backups.first().is_some_and(|first| first.history == history))
        .unwrap_or_default()
}

/// Whether to trim an ancestor, whose backups are `backups`. The retention period begins at the running time `period_start`.
fn should_trim(ancestor: &AncestorHistory, backups: &[BackupName], period_start: i64) -> bool {
    // The oldest backup can have expired only if the second oldest began before the period too.
    let has_expired_backup = backups.get(1).is_some_and(|second| second.run.running_time_ms() <= period_start);
    // The program's first version did not record its retention period, which may have been longer than this cluster's.
    let is_period_known = ancestor.keep_ms.is_some();
    has_expired_backup && is_period_known && !ancestor.was_always_empty
}

impl Repository {
    /// Deletes what is not needed to restore to the `keep` milliseconds before the running time `now`. Returns how many objects were
    /// deleted.
    pub(super) async fn delete_expired(
        &self,
        history: BackupId,
        ancestors: &[AncestorHistory],
        now: i64,
        keep: i64,
    ) -> Result<usize, BackupError> {
        let all_backups = self.backups().await?;
        let mut cleanups = self.plan_ancestor_cleanups(&all_backups, history, ancestors, now, keep).await?;
        cleanups.push(HistoryCleanup::Trim { backups: backups_of(history, &all_backups), keep });
        let mut count = 0;
        for cleanup in cleanups {
            count += match cleanup {
                HistoryCleanup::Trim { backups, keep } => self.trim(backups, now, keep).await?,
                HistoryCleanup::DeleteAll { backups } => self.delete_history(backups).await?,
            };
        }
        Ok(count)
    }

    /// Decides what to delete of the ancestors of `history`. Returns the oldest ancestor's cleanup first.
    async fn plan_ancestor_cleanups<'a>(
        &self,
        all_backups: &'a [BackupName],
        history: BackupId,
        ancestors: &[AncestorHistory],
        now: i64,
        own_keep: i64,
    ) -> Result<Vec<HistoryCleanup<'a>>, BackupError> {
        let mut cleanups = Vec::new();
        // The loop goes back in time. These are the backups of the history that came after the current ancestor.
        let mut successor = backups_of(history, all_backups);
        // Skip ancestors with another `cluster.id`. This cluster may be a test copy, which must not delete the original's backups.
        for ancestor in ancestors.iter().rev().filter(|ancestor| !ancestor.has_other_cluster_id) {
            let backups = backups_of(ancestor.history, all_backups);
            let Some(last) = backups.last() else { continue };
            if last.run != ancestor.last_backup_id {
                // It has made a backup since it was recorded as an ancestor, so its cluster is still alive.
                continue;
            }
            let keep = own_keep.max(ancestor.keep_ms.unwrap_or_default());
            let period_start = now - keep;

            let successor_covers_period = self.oldest_needed(successor, period_start).await?.is_some();
            // An ancestor that stays is the successor of the next older one, unless it has no rows with which to replace that one.
            if !successor_covers_period && !ancestor.was_always_empty {
                successor = backups;
            }
            let cleanup = if successor_covers_period {
                HistoryCleanup::DeleteAll { backups }
            } else if should_trim(ancestor, backups, period_start) {
                HistoryCleanup::Trim { backups, keep }
            } else {
                continue;
            };
            let may_be_in_use = self.has_changes_after(*last, history.date_ms()).await?;
            if !may_be_in_use {
                cleanups.push(cleanup);
            }
        }
        cleanups.reverse();
        Ok(cleanups)
    }

    /// Whether the changes after the backup `last` reach past `date`, which shows that its cluster went on running.
    async fn has_changes_after(&self, last: BackupName, date: i64) -> Result<bool, BackupError> {
        let Some(manifest) = self.manifest_if_readable(last).await? else { return Ok(false) };
        let last_change_date = self.with_logged_changes(last, manifest, None).await?.restorable_until();
        Ok(last_change_date > date)
    }

    /// The backup's manifest, or `None` if it is damaged or otherwise unreadable.
    async fn manifest_if_readable(&self, name: BackupName) -> Result<Option<BackupManifest>, BackupError> {
        match self.manifest(name).await {
            Err(error) if error.is_unreadable() => Ok(None),
            read => read.map(Some),
        }
    }

    /// The index of the newest backup that had ended by the running time `since`: a restore to that time starts from it. `None` if no
    /// backup is that old.
    async fn oldest_needed(&self, names: &[BackupName], since: i64) -> Result<Option<usize>, BackupError> {
        // The newest backup that had begun by then.
        let Some((index, name)) = names.iter().enumerate().rfind(|(_, name)| name.run.running_time_ms() <= since)
        else {
            return Ok(None);
        };
        let has_ended = match self.manifest_if_readable(*name).await? {
            Some(manifest) if !manifest.is_from_stopping_node() => {
                let duration = name.ended.saturating_sub(manifest.start_date_ms(*name));
                duration <= since - name.run.running_time_ms()
            }
            // The time is unknown: the manifest is unreadable, or is a stopping node's final backup, whose id gives only its order.
            _ => false,
        };
        Ok(if has_ended { Some(index) } else { index.checked_sub(1) })
    }

    /// Deletes one history's expired manifests, and then the chunks and segments that only they needed. Returns how many objects.
    async fn trim(&self, names: &[BackupName], now: i64, keep: i64) -> Result<usize, BackupError> {
        let (expired, kept) = names.split_at(self.oldest_needed(names, now - keep).await?.unwrap_or(0));
        let Some(&BackupName { history, run: first_backup_id, .. }) = kept.first() else { return Ok(0) };
        let mut count = self.delete_all(expired.iter().map(BackupName::to_string).collect()).await?;
        let Some(needed) = self.needed_objects(kept, first_backup_id, keep).await? else { return Ok(count) };
        count += self.delete_in_folder(ChunkName::folder(history), |name| needed.chunk_verdict(name)).await?;
        count += self.delete_in_folder(format!("changes/{history}/"), |name| needed.segment_verdict(name)).await?;
        Ok(count)
    }

    /// What the backups `kept` need, of which the oldest has the id `first_backup_id`. `None` if that is unknown because a manifest is
    /// unreadable. Then no chunk or segment is deleted until that backup has expired itself.
    async fn needed_objects(
        &self,
        kept: &[BackupName],
        first_backup_id: BackupId,
        keep: i64,
    ) -> Result<Option<NeededObjects>, BackupError> {
        let mut needed =
            NeededObjects { first_backup_id, reused_chunks: HashSet::new(), first_segment: None, first_date: i64::MAX };
        // A backup can refer to older chunks only through its parent. So its manifest need not be read if its parent's needs are counted.
        let mut counted_backups = HashSet::new();
        for name in kept {
            if !counted_backups.contains(&name.parent) {
                match self.manifest(*name).await {
                    Ok(manifest) => needed.add_manifest(&manifest),
                    Err(BackupError::Archived(_)) => {
                        needed.add_archived(name, keep);
                        continue;
                    }
                    // A damaged backup cannot be restored, so it needs nothing. An earlier kept backup and its changes stand in for it.
                    Err(BackupError::Damaged { .. }) if kept.first() != Some(name) => continue,
                    Err(error) if error.is_unreadable() => return Ok(None),
                    Err(error) => return Err(error),
                }
            }
            counted_backups.insert(name.run);
        }
        Ok(Some(needed))
    }

    /// Deletes a whole history. Its last manifest is deleted last, so that the history is found again after an interruption.
    async fn delete_history(&self, names: &[BackupName]) -> Result<usize, BackupError> {
        let Some((last, earlier)) = names.split_last() else { return Ok(0) };
        let mut count = self.delete_all(earlier.iter().map(BackupName::to_string).collect()).await?;
        for folder in ["rows", "changes", "backups"] {
            count += self.delete_in_folder(format!("{folder}/{}/", last.history), |_| ObjectVerdict::Delete).await?;
        }
        Ok(count)
    }

    /// Deletes the objects in `folder` that `verdict_of` selects by name, including unfinished (`.partial`) ones. Returns how many.
    async fn delete_in_folder(
        &self,
        folder: String,
        verdict_of: impl Fn(&str) -> ObjectVerdict,
    ) -> Result<usize, BackupError> {
        let (mut list, mut count) = (self.objects.list(folder), 0);
        while let Some(page) = list.page().await? {
            let (mut unneeded, mut is_last_page) = (Vec::new(), false);
            for name in page.into_iter().map(|object| object.name) {
                match verdict_of(name.trim_end_matches(".partial")) {
                    ObjectVerdict::Delete => unneeded.push(name),
                    ObjectVerdict::TooNew => is_last_page = true,
                    ObjectVerdict::Keep => {}
                }
            }
            count += self.delete_all(unneeded).await?;
            if is_last_page {
                break;
            }
        }
        Ok(count)
    }

    async fn delete_all(&self, names: Vec<String>) -> Result<usize, BackupError> {
        let count = names.len();
        let deletions = stream::iter(names).map(|name| self.objects.delete(name));
        deletions.buffer_unordered(REQUESTS_MAX).try_collect::<()>().await.map(|()| count)
    }
}
