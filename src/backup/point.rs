//! Restore points: one backup, and the *segments* that follow it. A segment is a numbered object with a few seconds of logged changes, and
//! a folder holds a thousand of them. This file finds a point's segments, and looks for signs that later data was lost.
//!
//! A *history* is all backups of one cluster. *Running time* is that cluster's own clock, which unlike a date is never set. A *run* is the
//! making of one backup, and a *term* is one node's tenure of the backup lease. The id of each holds its start in running time. A segment's
//! `place` is its term and its number in that term. A *chunk* is an object with a backup's rows.

use super::error::BackupError;
use super::format::{BackupManifest, BackupName, ChunkName, SegmentName, SegmentNumber, show_date};
use super::repository::Repository;

/// A backup, and the changes that lead from it to a moment.
#[derive(Debug)]
pub struct RestorePoint {
    pub name: BackupName,
    pub manifest: BackupManifest,
    /// The moment that was asked for, in Unix milliseconds; none for the latest.
    pub(super) at: Option<i64>,
    /// The segments to replay. The last one may extend beyond `at`.
    pub(super) segments: Vec<SegmentName>,
    /// Set if the next segment is missing although later ones exist.
    pub(super) hole: Option<SegmentNumber>,
}

impl RestorePoint {
    /// The date up to which the point includes all writes, in Unix milliseconds.
    #[must_use]
    pub fn reach(&self) -> i64 {
        let shipped = self.segments.last().map_or(0, |segment| segment.millis);
        shipped.max(self.manifest.began(self.name)).min(self.at.unwrap_or(i64::MAX))
    }

    /// The running time that corresponds to `reach`.
    pub(super) fn running_time(&self) -> i64 {
        self.name.run.millis().saturating_add(self.reach().saturating_sub(self.manifest.began(self.name)))
    }

    /// The flags of `restore` that start from this backup and end at `date`.
    pub(super) fn flags_for(&self, date: i64) -> String {
        format!("--history {} --at {}", self.name.history, show_date(date.max(self.name.ended)))
    }
}

impl Repository {
    /// This backup, with the changes after it up to `at`.
    pub async fn point(&self, name: BackupName, at: Option<i64>) -> Result<RestorePoint, BackupError> {
        self.follow(name, self.manifest(name).await?, at).await
    }

    /// Lists the consecutive segments after a backup, folder by folder, up to the date `at` or the first missing one.
    pub(super) async fn follow(
        &self,
        name: BackupName,
        manifest: BackupManifest,
        at: Option<i64>,
    ) -> Result<RestorePoint, BackupError> {
        // `manifest.changes` is the first segment after the backup, and `None` for a manual backup. `wanted` is the number of the segment
        // that must come next. Each iteration lists the folder that would hold it.
        let mut next = manifest.changes;
        let mut point = RestorePoint { name, manifest, at, segments: Vec::new(), hole: None };
        while let Some(mut wanted) = next.take() {
            let folder = wanted.folder(name.history);
            for segment in self.segments_in(folder.clone()).await? {
                if segment.place < wanted {
                    continue;
                }
                if segment.place > wanted {
                    point.hole = Some(wanted);
                    return Ok(point);
                }
                point.segments.push(segment);
                if at.is_some_and(|at| segment.millis >= at) {
                    return Ok(point);
                }
                wanted = wanted.next();
            }
            // Go on only if this folder was full, so that the wanted segment belongs to the next one.
            next = Some(wanted).filter(|wanted| wanted.folder(name.history) != folder);
            // The last segments of a folder may be missing too. List it again first, as they may have been written meanwhile.
            if next.is_none() && !self.segments_in(wanted.in_next_folder().folder(name.history)).await?.is_empty() {
                let is_there = self.segments_in(folder).await?.iter().any(|segment| segment.place == wanted);
                (next, point.hole) = if is_there { (Some(wanted), None) } else { (None, Some(wanted)) };
            }
        }
        Ok(point)
    }

    /// For the latest point of a history: a warning if the objects show that there may have been a later one.
    pub(super) async fn sign_of_loss(&self, point: &RestorePoint) -> Option<String> {
        // `NONE` marks a scheduled backup that no changes follow, such as a stopping node's final one. That has a lower id than the
        // unfinished backups that it replaces, so their objects prove nothing.
        if point.manifest.changes == Some(SegmentNumber::NONE) {
            return None;
        }
        let BackupName { history, run, .. } = point.name;
        // From an object's name: the running time at which a chunk's run began, or a segment's term.
        let run_of = |name: &str| Some(ChunkName::parse(name)?.run.millis());
        let term_of = |name: &str| Some(SegmentName::parse(name)?.place.term.millis());
        // A scheduled backup ships a segment before its manifest.
        let expects_changes = point.manifest.is_scheduled();
        let sign = if self.has_later(format!("changes/{history}/"), run.millis(), term_of).await
            || self.has_later(ChunkName::folder(history), point.running_time(), run_of).await
        {
            "has objects of a later backup, which is unfinished or has lost its manifest"
        } else if expects_changes && point.segments.is_empty() && point.hole.is_none() {
            "has nothing in changes/ for its last backup"
        } else {
            return None;
        };
        Some(format!("history {history} {sign}: writes after {} may be missing", show_date(point.reach())))
    }

    /// Whether `folder` has an object with a running time after `time`. Errors are ignored: a refused listing must not stop a restore.
    async fn has_later(&self, folder: String, time: i64, time_of: fn(&str) -> Option<i64>) -> bool {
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
