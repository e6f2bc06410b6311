//! Retention: deletes the objects that no restore to a time within `backup.keep` needs. `format.rs` defines the terms.
//!
//! The newest backup that ended before that period is kept, as the later changes build on it. So the last backup is never deleted.
//! Manifests are deleted first, so that every remaining backup is complete even after an interruption. Nothing newer than the oldest kept
//! backup is deleted, which also protects a backup in progress.
//!
//! Age is measured in running time, so a wrong date deletes nothing. The history of an *ancestor* (a cluster that this one was restored
//! from) is trimmed in the same way, and is deleted entirely once its successor has a backup older than `keep`.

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
    pub(super) async fn clear_away(
        &self,
        history: BackupId,
        ancestors: &[AncestorHistory],
        now: i64,
        keep: i64,
    ) -> Result<usize, BackupError> {
        let names = self.backups().await?;
        let of = |history| {
            histories(&names).find(|all| all.first().is_some_and(|it| it.history == history)).unwrap_or_default()
        };
        // Ancestors are visited newest first. A step is one's backups, its `keep`, and whether to delete all of it instead of trimming it.
        let (mut successor, mut steps) = (of(history), Vec::new());
        for ancestor in ancestors.iter().rev().filter(|ancestor| !ancestor.is_foreign) {
            let (names, keep) = (of(ancestor.history), keep.max(ancestor.keep.unwrap_or_default()));
            let Some(last) = names.last().filter(|last| last.run == ancestor.run) else { continue };
            let is_superseded = self.oldest_needed(successor, now - keep).await?.is_some();
            let has_expired = ancestor.keep.is_some() && names.get(1).is_some_and(|it| it.run.millis() <= now - keep);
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

    async fn if_readable(&self, name: BackupName) -> Result<Option<BackupManifest>, BackupError> {
        match self.manifest(name).await {
            Err(error) if error.is_unreadable() => Ok(None),
            read => read.map(Some),
        }
    }

    /// The index of the newest backup that had ended by the running time `since`.
    async fn oldest_needed(&self, names: &[BackupName], since: i64) -> Result<Option<usize>, BackupError> {
        let Some((place, name)) = names.iter().enumerate().rfind(|(_, name)| name.run.millis() <= since) else {
            return Ok(None);
        };
        // The id of a backup made by a stopping node gives only its order, not its time.
        let manifest = self.if_readable(*name).await?.filter(|it| it.changes != Some(SegmentNumber::NONE));
        let has_ended =
            manifest.is_some_and(|it| name.ended.saturating_sub(it.began(*name)) <= since - name.run.millis());
        Ok(if has_ended { Some(place) } else { place.checked_sub(1) })
    }

    /// Deletes one history's expired manifests, and then the chunks and segments that only they needed. Returns how many objects.
    async fn trim(&self, names: &[BackupName], now: i64, keep: i64) -> Result<usize, BackupError> {
        let (expired, kept) = names.split_at(self.oldest_needed(names, now - keep).await?.unwrap_or(0));
        let Some(&BackupName { history, run: mut first_run, .. }) = kept.first() else { return Ok(0) };
        let mut count = self.delete_all(expired.iter().map(BackupName::to_string).collect()).await?;
        let (mut needed, mut first_segment, mut first_date) = (HashSet::new(), None, i64::MAX);
        // A backup can refer to older chunks only through its parent.
        let mut known = HashSet::new();
        for name in kept {
            if !known.contains(&name.parent) {
                let manifest = match self.manifest(*name).await {
                    // It may be thawed later. The store archives objects within `keep`, and no backup builds on archived ones.
                    Err(BackupError::Archived(_)) => {
                        first_run = first_run.min(BackupId::new(name.run.millis() - keep, 0));
                        first_date = first_date.min(name.ended - keep);
                        continue;
                    }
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

    /// Deletes the old objects in `folder` that are not needed. `judge` returns (is old, is needed) for a name. Old names are listed first.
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
