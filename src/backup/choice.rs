//! Which backup a restore begins with, and which changes follow it.

use super::error::BackupError;
use super::format::{BackupId, BackupManifest, BackupName, SegmentName, SegmentNumber, show_date};
use super::repository::Repository;

/// The most histories that are chosen from without one being named.
const HISTORIES_MAX: usize = 64;
/// The most segments after one backup: three weeks' worth.
const SEGMENTS_MAX: usize = 1 << 20;

/// A backup, and the changes that lead from it to a moment.
#[derive(Debug)]
pub struct RestorePoint {
    pub name: BackupName,
    pub manifest: BackupManifest,
    /// The moment that was asked for, in Unix milliseconds; none for the latest.
    pub(super) at: Option<i64>,
    /// The last of them may reach beyond it.
    pub(super) segments: Vec<SegmentName>,
    /// The segment that should come next is gone, and later ones are there.
    pub(super) hole: Option<SegmentNumber>,
}

impl RestorePoint {
    /// Up to when it has what was written, in Unix milliseconds.
    #[must_use]
    pub fn reach(&self) -> i64 {
        let shipped = self.segments.last().map_or(0, |segment| segment.millis);
        shipped.max(self.name.run.millis()).min(self.at.unwrap_or(i64::MAX))
    }

    /// Whether `other` tells the same story further: of the same cluster, or of one that filled itself from this one's last state.
    fn yields_to(&self, other: &Self) -> bool {
        let (mine, theirs) = (&self.manifest, &other.manifest);
        let is_among = |disks: &[u64]| mine.disks.iter().any(|disk| disks.contains(disk));
        let is_later = (other.reach(), other.name) > (self.reach(), self.name);
        mine.only == theirs.only
            && ((is_among(&theirs.disks) && is_later)
                || (is_among(&theirs.follows) && self.reach() <= other.name.history.millis()))
    }
}

impl Repository {
    /// The latest state up to `at`, of `history` or of the only cluster whose backups are here. A cluster that has never held a key
    /// does not count. Of several others none is preferred: the newest may be a stranger, and the oldest out of date.
    pub async fn choose(&self, history: Option<BackupId>, at: Option<i64>) -> Result<RestorePoint, BackupError> {
        let mut names = self.backups().await?;
        names.retain(|name| history.is_none_or(|history| name.history == history));
        let first = names.iter().map(|name| name.ended).min();
        names.retain(|name| at.is_none_or(|at| name.ended <= at));
        let latest: Vec<_> =
            names.chunk_by(|a, b| a.history == b.history).filter_map(|all| all.last().copied()).collect();
        if latest.len() > HISTORIES_MAX {
            return Err(BackupError::Failed(format!("{} has many histories: name one with --history", self.place)));
        }
        let mut points = Vec::new();
        for name in latest {
            let point = self.point(name, at).await?;
            points.extend((!point.manifest.is_blank).then_some(point));
        }
        if points.iter().any(|point| point.manifest.only.is_none()) {
            points.retain(|point| point.manifest.only.is_none());
        }
        let yields: Vec<bool> = points.iter().map(|point| points.iter().any(|other| point.yields_to(other))).collect();
        let mut points: Vec<_> = points.into_iter().zip(yields).filter(|(_, yields)| !yields).map(|(p, _)| p).collect();
        if points.len() > 1 {
            return Err(self.ambiguous(&points));
        }
        points.pop().ok_or_else(|| {
            let why = match first {
                None => "has no finished backup".to_owned(),
                Some(first) if names.is_empty() => {
                    format!("has no backup that old: its first is of {}", show_date(first))
                }
                Some(_) => "has only backups of clusters without a key".to_owned(),
            };
            let of = history.map_or_else(String::new, |history| format!(", history {history},"));
            BackupError::NoBackup(format!("{}{of} {why}", self.place))
        })
    }

    fn ambiguous(&self, points: &[RestorePoint]) -> BackupError {
        let told = |point: &RestorePoint| {
            let (history, cluster, (keys, _)) = (point.name.history, &point.manifest.cluster, point.manifest.size());
            format!("{history} (cluster {cluster:?}, {keys} keys, until {})", show_date(point.reach()))
        };
        let (place, all) = (&self.place, points.iter().map(told).collect::<Vec<_>>().join(", "));
        BackupError::Failed(format!("{place} has the backups of several clusters: {all}; restore one with --history"))
    }

    /// This backup, with the changes after it up to `at`.
    pub async fn point(&self, name: BackupName, at: Option<i64>) -> Result<RestorePoint, BackupError> {
        let advice = format!("--at {} takes the backup before", show_date(name.ended - 1));
        let manifest = self.manifest(name).await.map_err(|error| error.advise(&advice))?;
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
                if at.is_some_and(|at| segment.millis >= at) || point.segments.len() == SEGMENTS_MAX {
                    return Ok(point);
                }
                wanted = wanted.next();
            }
            next = Some(wanted).filter(|wanted| wanted.folder(name.history) != folder);
            // The end of a folder may be missing too. One that is listed again has what was written meanwhile.
            if next.is_none() && !self.segments_in(wanted.in_next_folder().folder(name.history)).await?.is_empty() {
                let is_there = self.segments_in(folder).await?.iter().any(|segment| segment.place == wanted);
                (next, point.hole) = if is_there { (Some(wanted), None) } else { (None, Some(wanted)) };
            }
        }
        Ok(point)
    }

    async fn segments_in(&self, folder: String) -> Result<Vec<SegmentName>, BackupError> {
        let (mut list, mut segments) = (self.objects.list(folder), Vec::new());
        while segments.len() < SEGMENTS_MAX
            && let Some(page) = list.page().await?
        {
            segments.extend(page.iter().filter_map(|(name, _)| SegmentName::parse(name)));
        }
        segments.sort();
        Ok(segments)
    }
}
