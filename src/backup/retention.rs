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
//! Age is measured in *running time*, the cluster's own clock that is never adjusted, so a wrong date deletes nothing. A backup's `run` id
//! holds the running time at which it began. All times are in milliseconds.

use std::collections::HashSet;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::error::BackupError;
use super::format::{AncestorHistory, BackupId, BackupManifest, BackupName, ChunkName, SegmentName, histories};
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

/// The backups of one history, oldest first.
fn backups_of(history: BackupId, all_backups: &[BackupName]) -> &[BackupName] {
    histories(all_backups)
        .find(|backups| backups.first().is_some_and(|first| first.history == history))
        .unwrap_or_default()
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
        // This cluster may be only a test copy of one with another `cluster.id`, so it leaves those backups alone.
        for ancestor in ancestors.iter().rev().filter(|ancestor| !ancestor.has_other_cluster_id) {
            let backups = backups_of(ancestor.history, all_backups);
            let Some(last) = backups.last() else { continue };
            if last.run != ancestor.run {
                // It has made a backup since it was recorded as an ancestor, so its cluster is still alive.
                continue;
            }
            let keep = own_keep.max(ancestor.keep.unwrap_or_default());
            let period_start = now - keep;

            let successor_covers_period = self.oldest_needed(successor, period_start).await?.is_some();
            // The oldest backup can have expired only if the second oldest began before the period too.
            let has_expired_backup = backups.get(1).is_some_and(|second| second.run.running_time_ms() <= period_start);
            let cleanup = if successor_covers_period {
                HistoryCleanup::DeleteAll { backups }
            } else if ancestor.never_had_keys {
                // It has no rows, so it is not worth trimming, and cannot replace earlier ancestors.
                continue;
            } else {
                successor = backups;
                if !has_expired_backup || ancestor.keep.is_none() {
                    continue;
                }
                HistoryCleanup::Trim { backups, keep }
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
        let last_change_date = self.with_logged_changes(last, manifest, None).await?.reach();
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
            Some(manifest) if !manifest.is_final() => {
                let duration = name.ended.saturating_sub(manifest.began(*name));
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
        let Some(&BackupName { history, run: mut first_run, .. }) = kept.first() else { return Ok(0) };
        let mut count = self.delete_all(expired.iter().map(BackupName::to_string).collect()).await?;
        // Find what the kept backups need. Chunks: all from `first_run` on, and the older ones in `reused_chunks`.
        let mut reused_chunks = HashSet::new();
        // Segments: all from `first_segment` on, and all from `first_date` on.
        let (mut first_segment, mut first_date) = (None, i64::MAX);
        // A backup can refer to older chunks only through its parent. So its manifest need not be read if its parent's needs are counted.
        let mut counted_runs = HashSet::new();
        for name in kept {
            if !counted_runs.contains(&name.parent) {
                let manifest = match self.manifest(*name).await {
                    // The manifest is in cold storage, and may be readable again later. Its needs are unknown, but have a bound. The store
                    // has archived it before it was `keep` old, and does the same to chunks. A backup reuses no archived chunk. So it
                    // needs nothing that was written more than `keep` before it.
                    Err(BackupError::Archived(_)) => {
                        first_run = first_run.min(BackupId::new(name.run.running_time_ms() - keep, 0));
                        first_date = first_date.min(name.ended - keep);
                        continue;
                    }
                    // A damaged backup cannot be restored, so it needs nothing. An earlier kept backup and its changes stand in for it.
                    Err(BackupError::Damaged { .. }) if kept.first() != Some(name) => continue,
                    // Which objects this backup needs is unknown, so delete nothing more until it has expired itself.
                    Err(error) if error.is_unreadable() => return Ok(count),
                    read => read?,
                };
                reused_chunks.extend(manifest.chunks().map(|chunk| chunk.name));
                first_segment = first_segment.into_iter().chain(manifest.first_segment).min();
            }
            counted_runs.insert(name.run);
        }
        let judge_chunk = |name: &str| match ChunkName::parse(name) {
            Some(chunk) if chunk.run >= first_run => ObjectVerdict::TooNew,
            Some(chunk) => ObjectVerdict::of_old_object(reused_chunks.contains(&chunk)),
            None => ObjectVerdict::Keep,
        };
        count += self.delete_in_folder(ChunkName::folder(history), judge_chunk).await?;
        let judge_segment = |name: &str| match (SegmentName::parse(name), first_segment) {
            (Some(segment), Some(first)) if segment.id >= first => ObjectVerdict::TooNew,
            (Some(segment), Some(_)) => ObjectVerdict::of_old_object(segment.date_ms >= first_date),
            _ => ObjectVerdict::Keep,
        };
        Ok(count + self.delete_in_folder(format!("changes/{history}/"), judge_segment).await?)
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

    /// Deletes the objects in `folder` that `judge` selects by name, including unfinished (`.partial`) ones. Returns how many.
    async fn delete_in_folder(
        &self,
        folder: String,
        judge: impl Fn(&str) -> ObjectVerdict,
    ) -> Result<usize, BackupError> {
        let (mut list, mut count) = (self.objects.list(folder), 0);
        while let Some(page) = list.page().await? {
            let (mut unneeded, mut is_last_page) = (Vec::new(), false);
            for name in page.into_iter().map(|object| object.name) {
                match judge(name.trim_end_matches(".partial")) {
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
