//! Chooses the backups that a restore starts from.
//!
//! A repository may hold several *histories*; each is all backups of one cluster. This file finds each history's best *candidate*: a backup
//! and the changes logged after it, which together are a *restore point*. `precedence.rs` decides among the candidates.
//!
//! A history that cannot be read fails the restore only if it may hold a newer state. If there is no candidate at all, this file works out
//! why, for example that the location is mistyped.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::ancestry::union_of_disks;
use super::error::BackupError;
use super::format::{BackupId, BackupName, histories, show_date};
use super::point::RestorePoint;
use super::precedence::{self, CandidateSummary, covers};
use super::repository::{REQUESTS_MAX, Repository};
use crate::types::ShardId;

/// In a location without backups, how many listing pages are searched for signs that it is the wrong one.
const SEARCHED_PAGES_MAX: usize = 10;

/// What to restore. The default is the latest state of all shards.
#[derive(Debug, Clone, Default)]
pub struct RestoreTarget {
    pub history: Option<BackupId>,
    /// The date to restore to, in Unix milliseconds.
    pub at: Option<i64>,
    /// An org, or `org/namespace`.
    pub only: Option<String>,
    /// Whether to skip objects that cannot be read.
    pub skips_damaged: bool,
}

/// The backups that a restore reads each shard from.
#[derive(Debug)]
pub struct RestorePlan {
    pub base: RestorePoint,
    /// Backups of one org or shard, which are newer than the base and take precedence over the base. The narrowest is first.
    pub partial: Vec<RestorePoint>,
    /// A note for each candidate backup that was not used.
    pub warnings: Vec<String>,
    pub(super) target: RestoreTarget,
}

impl RestorePlan {
    /// All restore points, in the order of their precedence.
    pub(super) fn points(&self) -> impl Iterator<Item = &RestorePoint> {
        self.partial.iter().chain([&self.base])
    }

    /// The disk ids of the clusters that made these backups, and of the clusters that those were restored from. A cluster that is restored
    /// from this plan lists them in its manifests, which marks it as their successor.
    pub(super) fn source_cluster_disks(&self) -> Vec<u64> {
        self.points()
            .flat_map(|point| [&point.manifest.disks, &point.manifest.restored_from_disks])
            .fold(Vec::new(), |all, more| union_of_disks(&all, more))
    }

    /// Whether `shard` is wanted, and `from` is the point that it is read from.
    pub(super) fn reads_shard_from(&self, shard: &ShardId, from: &RestorePoint) -> bool {
        let shard = shard.to_string();
        let source = self.points().find(|point| covers(point.manifest.only.as_deref(), Some(&shard)));
        covers(self.target.only.as_deref(), Some(&shard)) && source.is_some_and(|source| source.name == from.name)
    }
}

/// The best candidate that one history has for a target.
struct RestoreCandidate {
    /// The backup to begin with.
    name: BackupName,
    /// Set if the manifest of that backup cannot be read.
    manifest_error: Option<BackupError>,
    /// The restore point of that backup, or else of an earlier one. Its shards are left out to save memory, as histories may be many.
    point: Option<RestorePoint>,
    /// How many keys the backup of `point` has.
    key_count: u64,
}

impl RestoreCandidate {
    /// The date up to which the history has writes, in Unix milliseconds. A damaged backup counts too.
    fn last_write_date(&self) -> i64 {
        let restorable_until = self.point.as_ref().map_or(0, RestorePoint::restorable_until);
        if self.manifest_error.is_some() { restorable_until.max(self.name.ended) } else { restorable_until }
    }

    /// What `precedence.rs` compares. `None` if no manifest can be read.
    fn summary(&self) -> Option<CandidateSummary<'_>> {
        let manifest = &self.point.as_ref()?.manifest;
        Some(CandidateSummary { name: self.name, manifest, last_write_date: self.last_write_date() })
    }

    /// A damaged backup may have keys, even if the one before it had none.
    fn may_have_keys(&self) -> bool {
        self.manifest_error.is_some() || self.point.as_ref().is_some_and(|point| !point.manifest.was_always_empty)
    }

    fn describe(&self) -> String {
        let cluster = self.point.as_ref().map_or("", |point| &point.manifest.cluster);
        format!(
            "{} (cluster {cluster:?}, {} keys, until {})",
            self.name.history,
            self.key_count,
            show_date(self.last_write_date())
        )
    }
}

impl Repository {
    /// Plans a restore of the newest state of each shard of `target`. Backups of a cluster that has never held a key are ignored.
    pub async fn choose(&self, target: RestoreTarget) -> Result<RestorePlan, BackupError> {
        let mut names = self.backups().await?;
        names.retain(|name| target.history.is_none_or(|history| name.history == history));
        let searches: Vec<_> = histories(&names).map(|names| self.best_candidate(names, target.at)).collect();
        let found: Vec<_> = stream::iter(searches).buffered(REQUESTS_MAX).try_collect().await?;
        let (mut candidates, unreadable): (Vec<_>, Vec<_>) =
            found.into_iter().flatten().partition(|candidate| candidate.point.is_some());
        candidates.retain(RestoreCandidate::may_have_keys);

        let summaries: Vec<_> = candidates.iter().filter_map(RestoreCandidate::summary).collect();
        let describe = |indexes: &[usize]| -> Vec<_> {
            indexes.iter().filter_map(|index| candidates.get(*index)).map(RestoreCandidate::describe).collect()
        };
        let is_point_in_time = target.at.is_some();
        let decision = precedence::decide(&summaries, target.only.as_deref(), is_point_in_time).map_err(|rivals| {
            let (location, rivals) = (&self.location, describe(&rivals).join(", "));
            BackupError::Failed(format!(
                "{location} has the backups of several clusters: {rivals}; restore one with --history"
            ))
        })?;
        let mut warnings = Vec::new();
        for unrelated in describe(&decision.unrelated) {
            warnings.push(format!("history {unrelated} is passed over: it is another cluster's"));
        }

        let mut points = Vec::new();
        for index in decision.chosen {
            if let Some(candidate) = candidates.get_mut(index) {
                points.extend(self.load_point(candidate, &mut warnings).await?);
            }
        }
        // The last point covers the most shards.
        let base = points.pop();
        for candidate in unreadable.into_iter().rev() {
            warnings.extend(skip_unreadable(candidate, base.as_ref())?);
        }
        match base {
            Some(base) => Ok(RestorePlan { base, partial: points, warnings, target }),
            None => Err(self.no_backup_error(&target, &names).await),
        }
    }

    /// A history id for a cluster that has restored itself from this repository. It is above all dates so far, whatever the clocks say.
    pub(super) async fn successor_history_id(&self, now: i64) -> Result<BackupId, BackupError> {
        let (names, mut date) = (self.backups().await?, now);
        for names in histories(&names) {
            // Ask for the highest date, not for the last backup: they differ if clocks were set back.
            if let Some(candidate) = self.best_candidate(names, Some(i64::MAX)).await? {
                let BackupName { history, ended, .. } = candidate.name;
                let highest_date = candidate.last_write_date().max(ended).max(history.date_ms());
                date = date.max(highest_date + 1);
            }
        }
        Ok(BackupId::new(date, rand::random()))
    }

    /// The candidate of the history whose backups are `names`, for a restore to the date `at`. `None` if no backup is that old.
    async fn best_candidate(
        &self,
        names: &[BackupName],
        at: Option<i64>,
    ) -> Result<Option<RestoreCandidate>, BackupError> {
        let mut best: Option<RestoreCandidate> = None;
        for start in precedence::possible_start_indexes(names, at) {
            let Some(up_to_start @ [.., name]) = names.get(..=start) else { continue };
            let (readable, manifest_error) = self.last_readable(up_to_start).await?;
            let mut candidate = RestoreCandidate { name: *name, manifest_error, point: None, key_count: 0 };
            if let Some((readable_name, mut manifest)) = readable {
                let (key_count, _bytes) = manifest.key_and_byte_counts();
                candidate.key_count = key_count;
                manifest.shards = Vec::new();
                candidate.point = Some(self.with_logged_changes(readable_name, manifest, at).await?);
            }
            // The backups are visited in the order in which they were made, and there are several only if clocks were set back. The later
            // backup wins, unless the earlier one has writes that are dated after both the later one's end and its last write.
            let latest_date = candidate.last_write_date().max(name.ended);
            if best.as_ref().is_none_or(|earlier| earlier.last_write_date() <= latest_date) {
                best = Some(candidate);
            }
        }
        Ok(best)
    }

    /// The candidate's restore point, with its shards. An earlier backup replaces a damaged one if its changes reach past the damaged one.
    async fn load_point(
        &self,
        candidate: &mut RestoreCandidate,
        warnings: &mut Vec<String>,
    ) -> Result<Option<RestorePoint>, BackupError> {
        let Some(point) = candidate.point.take() else { return Ok(None) };
        if let Some(manifest_error) = candidate.manifest_error.take() {
            let restorable_dates = point.name.ended..=point.restorable_until();
            if !restorable_dates.contains(&candidate.name.ended) {
                let advice = format!("{} takes the backup before", point.restore_flags(point.restorable_until()));
                return Err(if point.manifest.was_always_empty {
                    manifest_error
                } else {
                    manifest_error.advise(&advice)
                });
            }
            warnings
                .push(format!("{manifest_error}; the backup before it and the changes since then are used instead"));
        } else if point.requested_date.is_none() {
            warnings.extend(Box::pin(self.data_loss_warning(&point)).await);
        }
        Ok(Some(RestorePoint { manifest: self.manifest(point.name).await?, ..point }))
    }

    /// The error that explains why none of the backups `names` matches `target`.
    async fn no_backup_error(&self, target: &RestoreTarget, names: &[BackupName]) -> BackupError {
        let why = match (names.iter().map(|name| name.ended).min(), &target.only) {
            (None, _) => "has no finished backup".to_owned(),
            (Some(first), _) if target.at.is_some_and(|at| at < first) => {
                format!("has no backup that old: its first is of {}", show_date(first))
            }
            (Some(_), Some(only)) => format!("has no backup of {only}"),
            (Some(_), None) => "has only backups of clusters without a key".to_owned(),
        };
        if target.history.is_none()
            && (names.is_empty() || (target.at.is_none() && target.only.is_none()))
            && let Err(error) = self.check_never_used().await
        {
            return error;
        }
        let history_note = target.history.map_or_else(String::new, |history| format!(", history {history},"));
        BackupError::NoBackup(format!("{}{history_note} {why}", self.location))
    }

    /// For a location that lists no backup: fails if there are signs that it has had some.
    async fn check_never_used(&self) -> Result<(), BackupError> {
        let location = &self.location;
        if self.objects.list("rows/".to_owned()).page().await?.is_some_and(|page| !page.is_empty()) {
            return Err(BackupError::Failed(format!(
                "{location} has no finished backup, but rows of one: its manifests in backups/ are lost, or it was broken off"
            )));
        }
        self.check_location().await
    }

    /// For a location that lists no backup: fails if it does not exist, or if another location seems to be meant.
    pub async fn check_location(&self) -> Result<(), BackupError> {
        self.objects.check_present().await?;
        let mut list = self.objects.list(String::new());
        for _ in 0..SEARCHED_PAGES_MAX {
            let page = list.page().await?.unwrap_or_default();
            if let Some(why) = page.iter().find_map(|object| wrong_location_hint(&self.location, &object.name)) {
                return Err(BackupError::Failed(why));
            }
        }
        Ok(())
    }
}

/// An error message if the object `name` shows that `location` is the wrong location.
fn wrong_location_hint(location: &str, name: &str) -> Option<String> {
    let full_name = format!("{location}/{name}");
    if let Some((folder, "_manifest.json" | "manifest.json")) = full_name.rsplit_once('/') {
        return Some(format!("{folder} is a plain backup and no repository: `outrigger restore {folder}` restores it"));
    }
    let (root, rest) = full_name.rsplit_once("/backups/")?;
    let is_elsewhere = root != location && BackupName::parse(&format!("backups/{rest}")).is_some();
    is_elsewhere.then(|| format!("{location} has no backups, but {root} has: name that place, or an empty one"))
}

/// Skips a history without a readable manifest, and returns the warning, if one is needed. Fails unless the history is older than `base`.
fn skip_unreadable(candidate: RestoreCandidate, base: Option<&RestorePoint>) -> Result<Option<String>, BackupError> {
    let (name, Some(manifest_error)) = (candidate.name, candidate.manifest_error) else { return Ok(None) };
    let Some(base) = base else { return Err(manifest_error) };
    let base_reaches_target = base.requested_date.is_none_or(|at| at == base.restorable_until());
    if base_reaches_target && base.manifest.descends_from(name) {
        return Ok(None);
    }
    // Clocks were wrong: the unreadable backup has a later date, but the base's manifest records that it existed first.
    let backup_id = name.run;
    let existed_before_base = base_reaches_target && base.manifest.future_dated_backups.contains(&backup_id);
    if existed_before_base || is_dated_before(name, base) {
        return Ok(Some(format!("the older history {} is passed over: {manifest_error}", name.history)));
    }
    Err(manifest_error.advise(&format!("{} restores an older state", base.restore_flags(base.restorable_until()))))
}

/// Whether the backup `name` has an earlier date than the state that `base` restores.
fn is_dated_before(name: BackupName, base: &RestorePoint) -> bool {
    if base.requested_date.is_some() {
        return name.ended < base.restorable_until();
    }
    // For the latest state, the histories' ids count too. A restored cluster's id is above all earlier dates, even if its clocks are
    // behind.
    name.ended.max(name.history.date_ms()) < base.restorable_until().max(base.name.history.date_ms())
}
