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
//! Age is measured in *running time*, the cluster's own clock that is never set, so a wrong date deletes nothing. A backup's `run` id holds
//! the running time at which it began. Its `began` and `ended`, and the `millis` of a history's id or a segment, are wall-clock dates.

use std::collections::HashSet;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::error::BackupError;
use super::format::{
    AncestorHistory, BackupId, BackupManifest, BackupName, ChunkName, SegmentName, SegmentNumber, histories,
};
use super::repository::{REQUESTS_MAX, Repository};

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
        let names = self.backups().await?;
        // The backups of one history, oldest first.
        let of = |history| {
            histories(&names).find(|all| all.first().is_some_and(|it| it.history == history)).unwrap_or_default()
        };
        // First decide on each ancestor, newest first. `successor` is the backups of the history that came after it.
        // A step is an ancestor's backups, its `keep`, and whether to delete all of it instead of trimming it.
        // A foreign ancestor has another `cluster.id`. This cluster may be only a copy of it, so it is left alone.
        let (mut successor, mut steps) = (of(history), Vec::new());
        for ancestor in ancestors.iter().rev().filter(|ancestor| !ancestor.is_foreign) {
            let (names, keep) = (of(ancestor.history), keep.max(ancestor.keep.unwrap_or_default()));
            // If it has made another backup since it was recorded as an ancestor, its cluster is still alive.
            let Some(last) = names.last().filter(|last| last.run == ancestor.run) else { continue };
            // The successor alone can restore to any time in the `keep` period.
            let is_superseded = self.oldest_needed(successor, now - keep).await?.is_some();
            // The oldest backup can have expired only if the second oldest began before the period too. An unknown `keep` expires nothing.
            let has_expired = ancestor.keep.is_some() && names.get(1).is_some_and(|it| it.run.millis() <= now - keep);
            // A blank ancestor never had a key, and is not worth trimming. One that logged changes after this history began may still
            // be in use, so nothing of it is deleted.
            if (is_superseded || (has_expired && !ancestor.is_blank))
                && !self.has_changes_after(*last, history.millis()).await?
            {
                steps.push((names, keep, is_superseded));
            }
            // If this ancestor is superseded, earlier ancestors are judged against the same successor.
            if !ancestor.is_blank && !is_superseded {
                successor = names;
            }
        }
        // Then delete, oldest ancestor first, and trim this cluster's own history last.
        let mut count = 0;
        for (names, keep, is_superseded) in steps.into_iter().rev().chain([(of(history), keep, false)]) {
            count +=
                if is_superseded { self.delete_history(names).await? } else { self.trim(names, now, keep).await? };
        }
        Ok(count)
    }

    /// Whether the changes after the backup `last` reach past `date`, which shows that its cluster went on running.
    async fn has_changes_after(&self, last: BackupName, date: i64) -> Result<bool, BackupError> {
        let Some(manifest) = self.if_readable(last).await? else { return Ok(false) };
        Ok(self.follow(last, manifest, None).await?.reach() > date)
    }

    /// The backup's manifest, or `None` if it is damaged or otherwise unreadable.
    async fn if_readable(&self, name: BackupName) -> Result<Option<BackupManifest>, BackupError> {
        match self.manifest(name).await {
            Err(error) if error.is_unreadable() => Ok(None),
            read => read.map(Some),
        }
    }

    /// The index of the newest backup that had ended by the running time `since`: a restore to that time starts from it. `None` if no
    /// backup is that old.
    async fn oldest_needed(&self, names: &[BackupName], since: i64) -> Result<Option<usize>, BackupError> {
        // The newest backup that had begun by then.
        let Some((place, name)) = names.iter().enumerate().rfind(|(_, name)| name.run.millis() <= since) else {
            return Ok(None);
        };
        // `SegmentNumber::NONE` marks the final backup of a stopping node. Its id gives only its order, not its time, so it does not
        // count as ended. Nor does a backup whose manifest is unreadable.
        let manifest = self.if_readable(*name).await?.filter(|it| it.changes != Some(SegmentNumber::NONE));
        // Compares two durations: how long the backup took (by its dates), and how long before `since` it began (in running time).
        let has_ended =
            manifest.is_some_and(|it| name.ended.saturating_sub(it.began(*name)) <= since - name.run.millis());
        Ok(if has_ended { Some(place) } else { place.checked_sub(1) })
    }

    /// Deletes one history's expired manifests, and then the chunks and segments that only they needed. Returns how many objects.
    async fn trim(&self, names: &[BackupName], now: i64, keep: i64) -> Result<usize, BackupError> {
        let (expired, kept) = names.split_at(self.oldest_needed(names, now - keep).await?.unwrap_or(0));
        let Some(&BackupName { history, run: mut first_run, .. }) = kept.first() else { return Ok(0) };
        let mut count = self.delete_all(expired.iter().map(BackupName::to_string).collect()).await?;
        // Find what the kept backups need: the chunks in `needed`, all chunks from `first_run` on, and all segments from the number
        // `first_segment` or the date `first_date` on.
        let (mut needed, mut first_segment, mut first_date) = (HashSet::new(), None, i64::MAX);
        // A backup can refer to older chunks only through its parent. So its manifest need not be read if its parent is in `known`,
        // the kept backups whose needs are already counted.
        let mut known = HashSet::new();
        for name in kept {
            if !known.contains(&name.parent) {
                let manifest = match self.manifest(*name).await {
                    // The manifest is in cold storage, and may be readable again later. No backup builds on archived objects, and objects
                    // are archived within `keep`. So keeping all from `keep` before this backup covers whatever it needs.
                    Err(BackupError::Archived(_)) => {
                        first_run = first_run.min(BackupId::new(name.run.millis() - keep, 0));
                        first_date = first_date.min(name.ended - keep);
                        continue;
                    }
                    // A damaged backup cannot be restored, so it needs nothing. An earlier kept backup and its changes stand in for it.
                    Err(BackupError::Damaged { .. }) if kept.first() != Some(name) => continue,
                    // Which objects this backup needs is unknown, so delete nothing more until it has expired itself.
                    Err(error) if error.is_unreadable() => return Ok(count),
                    read => read?,
                };
                needed.extend(manifest.chunks().map(|chunk| chunk.name));
                first_segment = first_segment.into_iter().chain(manifest.changes).min();
            }
            known.insert(name.run);
        }
        // Both closures return (is old, is needed) for the name of an object.
        let chunk = |name: &str| ChunkName::parse(name).map(|chunk| (chunk.run < first_run, needed.contains(&chunk)));
        count += self.delete_old(ChunkName::folder(history), chunk).await?;
        let segment = |name: &str| {
            SegmentName::parse(name).zip(first_segment).map(|(it, first)| (it.place < first, it.millis >= first_date))
        };
        Ok(count + self.delete_old(format!("changes/{history}/"), segment).await?)
    }

    /// Deletes a whole history. Its last manifest is deleted last, so that the history is found again after an interruption.
    async fn delete_history(&self, names: &[BackupName]) -> Result<usize, BackupError> {
        let Some((last, earlier)) = names.split_last() else { return Ok(0) };
        let mut count = self.delete_all(earlier.iter().map(BackupName::to_string).collect()).await?;
        for folder in ["rows", "changes", "backups"] {
            count += self.delete_old(format!("{folder}/{}/", last.history), |_| Some((true, false))).await?;
        }
        Ok(count)
    }

    /// Deletes the objects in `folder` that are old and not needed, including unfinished (`.partial`) ones. Returns how many.
    /// `judge` returns (is old, is needed) for a name, or `None` to leave it alone. Names sort by age, so the listing stops after the
    /// first page that has an object that is not old.
    async fn delete_old(
        &self,
        folder: String,
        judge: impl Fn(&str) -> Option<(bool, bool)>,
    ) -> Result<usize, BackupError> {
        let (mut list, mut count) = (self.objects.list(folder), 0);
        while let Some(page) = list.page().await? {
            let (mut unneeded, mut is_last) = (Vec::new(), false);
            for name in page.into_iter().map(|object| object.name) {
                match judge(name.trim_end_matches(".partial")) {
                    Some((true, false)) => unneeded.push(name),
                    Some((false, _)) => is_last = true,
                    Some((true, true)) | None => {}
                }
            }
            count += self.delete_all(unneeded).await?;
            if is_last {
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
