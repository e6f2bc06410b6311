//! Restore points: one backup, and the segments that follow it. This file finds a point's segments, and looks for signs that later data
//! was lost.
//!
//! - A *segment* is a numbered object with a few seconds of changes. A folder holds a thousand of them.
//! - A *log* is the segments that one node has written without interruption.
//! - A *history* is all backups and logs of one cluster.
//! - *Running time* is a clock that only the backups use. It advances while the cluster runs, and unlike the date is never adjusted. The id
//!   of a backup (`BackupName::run`) or of a log holds the running time at which it began.

use super::error::BackupError;
use super::format::{BackupManifest, BackupName, ChunkName, SegmentId, SegmentName, show_date};
use super::repository::Repository;

/// A backup, and the changes that lead from it to a moment.
#[derive(Debug)]
pub struct RestorePoint {
    pub name: BackupName,
    pub manifest: BackupManifest,
    /// The moment that was asked for, in Unix milliseconds; none for the latest.
    pub(super) requested_date: Option<i64>,
    /// The segments to replay. The last one may extend beyond `at`.
    pub(super) segments: Vec<SegmentName>,
    /// The segment after those, if it is missing although later ones exist.
    pub(super) missing_segment: Option<SegmentId>,
}

impl RestorePoint {
    /// The date up to which the point includes all writes, in Unix milliseconds.
    #[must_use]
    pub fn restorable_until(&self) -> i64 {
        let last_change = self.segments.last().map_or(0, |segment| segment.date_ms);
        last_change.max(self.manifest.start_date_ms(self.name)).min(self.requested_date.unwrap_or(i64::MAX))
    }

    /// The running time that corresponds to `restorable_until`.
    pub(super) fn running_time(&self) -> i64 {
        let since_backup_began = self.restorable_until().saturating_sub(self.manifest.start_date_ms(self.name));
        self.name.run.running_time_ms().saturating_add(since_backup_began)
    }

    /// The flags of `restore` that start from this backup and end at `date`.
    pub(super) fn restore_flags(&self, date: i64) -> String {
        format!("--history {} --at {}", self.name.history, show_date(date.max(self.name.ended)))
    }
}

impl Repository {
    /// This backup, with the changes after it up to `at`.
    pub async fn restore_point(&self, name: BackupName, at: Option<i64>) -> Result<RestorePoint, BackupError> {
        self.with_logged_changes(name, self.manifest(name).await?, at).await
    }

    /// Lists the consecutive segments after a backup, folder by folder, up to the date `at` or the first missing one.
    pub(super) async fn with_logged_changes(
        &self,
        name: BackupName,
        manifest: BackupManifest,
        at: Option<i64>,
    ) -> Result<RestorePoint, BackupError> {
        let mut point =
            RestorePoint { name, manifest, requested_date: at, segments: Vec::new(), missing_segment: None };
        // A manual backup has no log of changes.
        let Some(mut expected) = point.manifest.first_segment else { return Ok(point) };
        loop {
            let folder = expected.folder(name.history);
            for segment in self.segments_in(folder.clone()).await? {
                if segment.id < expected {
                    continue;
                }
                if segment.id > expected {
                    point.missing_segment = Some(expected);
                    return Ok(point);
                }
                point.segments.push(segment);
                if at.is_some_and(|at| segment.date_ms >= at) {
                    return Ok(point);
                }
                expected = expected.next();
            }
            let is_folder_full = expected.folder(name.history) != folder;
            if is_folder_full {
                continue;
            }
            // The log ends in this folder, unless the next folder has segments.
            if self.segments_in(expected.in_next_folder().folder(name.history)).await?.is_empty() {
                return Ok(point);
            }
            // So the expected segment is either lost, or was written after this folder was listed.
            let was_written_meanwhile = self.segments_in(folder).await?.iter().any(|segment| segment.id == expected);
            if !was_written_meanwhile {
                point.missing_segment = Some(expected);
                return Ok(point);
            }
        }
    }

    /// For the latest point of a history: a warning if the objects show that there may have been a later one.
    pub(super) async fn data_loss_warning(&self, point: &RestorePoint) -> Option<String> {
        // The check below compares ids, which does not work for the final backup of a stopping node. That backup gets the lowest free id
        // instead of the current running time, so an unfinished backup from before the stop would be mistaken for a later one.
        if point.manifest.is_from_stopping_node() {
            return None;
        }
        let BackupName { history, run: backup_id, .. } = point.name;
        // The name of a segment has the id of its log, and that of a chunk of rows has the id of its backup.
        let log_start = |name: &str| Some(SegmentName::parse(name)?.id.log_id.running_time_ms());
        let backup_start = |name: &str| Some(ChunkName::parse(name)?.backup_id.running_time_ms());
        // Every log begins with a backup, so a log that began after this backup means a later backup. Chunks count only if their backup
        // began after the point's last change. Otherwise this log went on after that backup began.
        let (backup_began, point_ends) = (backup_id.running_time_ms(), point.running_time());
        let has_later_objects = self.has_object_after(format!("changes/{history}/"), backup_began, log_start).await
            || self.has_object_after(ChunkName::folder(history), point_ends, backup_start).await;
        // A scheduled backup uploads a segment before its manifest, so there must be at least one.
        let lacks_segments =
            point.manifest.is_scheduled() && point.segments.is_empty() && point.missing_segment.is_none();
        let sign = if has_later_objects {
            "has objects of a later backup, which is unfinished or has lost its manifest"
        } else if lacks_segments {
            "has nothing in changes/ for its last backup"
        } else {
            return None;
        };
        Some(format!("history {history} {sign}: writes after {} may be missing", show_date(point.restorable_until())))
    }

    /// Whether `folder` has an object with a running time after `time`. Errors are ignored: a refused listing must not stop a restore.
    async fn has_object_after(&self, folder: String, time: i64, time_of: fn(&str) -> Option<i64>) -> bool {
        // Names begin with the time in 13 digits, so the listing can start just after `time`.
        let page = self.objects.list_after(folder, &format!("{:013}", time.saturating_add(1))).page().await;
        page.ok().flatten().unwrap_or_default().iter().any(|object| time_of(&object.name) > Some(time))
    }

    async fn segments_in(&self, folder: String) -> Result<Vec<SegmentName>, BackupError> {
        let (mut list, mut segments) = (self.objects.list(folder), Vec::new());
        while let Some(page) = list.page().await? {
            segments.extend(page.iter().filter_map(|object| SegmentName::parse(&object.name)));
        }
        segments.sort();
        Ok(segments)
    }
}
