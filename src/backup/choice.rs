//! Chooses the backups that a restore starts from. An unreadable history fails the restore only if it may hold a newer state.
//!
//! A *history* is all backups of one cluster, and a repository may hold several. Each history offers its best candidate: a *restore point*,
//! which is a backup and the changes logged after it. `precedence.rs` decides among those. If there is no candidate, this file also works
//! out why, for example that the location is mistyped.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::error::BackupError;
use super::format::{BackupId, BackupName, histories, show_date};
use super::lineage::joined;
use super::point::RestorePoint;
use super::precedence::{self, OfferedState, covers};
use super::repository::{REQUESTS_MAX, Repository};
use crate::types::ShardId;

/// In a location without backups, how many listing pages are searched for signs that it is the wrong location.
const SEARCHED_PAGES_MAX: usize = 10;

/// What to restore. The default is the latest state of all shards.
#[derive(Debug, Clone, Default)]
pub struct RestoreTarget {
    pub history: Option<BackupId>,
    /// In Unix milliseconds.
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
    /// Backups of fewer shards, which take precedence over the base. The narrowest is first.
    pub partial: Vec<RestorePoint>,
    /// A note for each candidate backup that was not used.
    pub passed_over: Vec<String>,
    pub(super) target: RestoreTarget,
}

impl RestorePlan {
    /// All restore points, in the order of their precedence.
    pub(super) fn points(&self) -> impl Iterator<Item = &RestorePoint> {
        self.partial.iter().chain([&self.base])
    }

    /// The storage ids by which a cluster that is restored from this plan recognizes its ancestors.
    pub(super) fn disks(&self) -> Vec<u64> {
        self.points()
            .flat_map(|point| [&point.manifest.disks, &point.manifest.follows])
            .fold(Vec::new(), |all, more| joined(&all, more))
    }

    /// Whether `shard` is wanted, and `from` is the point that it is read from.
    pub(super) fn takes(&self, shard: &ShardId, from: &RestorePoint) -> bool {
        let shard = shard.to_string();
        let source = self.points().find(|point| covers(point.manifest.only.as_deref(), Some(&shard)));
        covers(self.target.only.as_deref(), Some(&shard)) && source.is_some_and(|source| source.name == from.name)
    }
}

/// The best candidate that one history has for a target.
struct RestoreCandidate {
    /// The backup to begin with.
    name: BackupName,
    /// Why its manifest cannot be read.
    fault: Option<BackupError>,
    /// The restore point of that backup, or else of an earlier one. Its shards are left out to save memory, as histories may be many.
    point: Option<RestorePoint>,
    keys: u64,
}

impl RestoreCandidate {
    /// The date up to which the history has writes, in Unix milliseconds. A damaged backup counts too.
    fn reach(&self) -> i64 {
        let reach = self.point.as_ref().map_or(0, RestorePoint::reach);
        if self.fault.is_some() { reach.max(self.name.ended) } else { reach }
    }

    fn state(&self) -> Option<OfferedState<'_>> {
        Some(OfferedState { name: self.name, manifest: &self.point.as_ref()?.manifest, reach: self.reach() })
    }

    fn shown(&self) -> String {
        let cluster = self.point.as_ref().map_or("", |point| &point.manifest.cluster);
        format!("{} (cluster {cluster:?}, {} keys, until {})", self.name.history, self.keys, show_date(self.reach()))
    }
}

impl Repository {
    /// Plans a restore of the newest state of each shard of `target`. Backups of a cluster that has never held a key are ignored.
    pub async fn choose(&self, target: RestoreTarget) -> Result<RestorePlan, BackupError> {
        let mut names = self.backups().await?;
        names.retain(|name| target.history.is_none_or(|history| name.history == history));
        // Get each history's candidate. `unread` are those without any readable manifest. Drop those that never had a key.
        let asked: Vec<_> = histories(&names).map(|names| self.offer(names, target.at)).collect();
        let offers: Vec<_> = stream::iter(asked).buffered(REQUESTS_MAX).try_collect().await?;
        let (mut offers, unread): (Vec<_>, Vec<_>) =
            offers.into_iter().flatten().partition(|offer| offer.point.is_some());
        offers.retain(|offer| offer.fault.is_some() || offer.state().is_some_and(|state| !state.manifest.is_blank));

        // Decide among them. The result has indexes into `offers`: those taken, and those of unrelated clusters.
        let states: Vec<_> = offers.iter().filter_map(RestoreCandidate::state).collect();
        let shown =
            |places: &[usize]| -> Vec<_> { places.iter().filter_map(|at| Some(offers.get(*at)?.shown())).collect() };
        let decided = precedence::decide(&states, target.only.as_deref(), target.at.is_some()).map_err(|rivals| {
            let (place, all) = (&self.place, shown(&rivals).join(", "));
            BackupError::Failed(format!(
                "{place} has the backups of several clusters: {all}; restore one with --history"
            ))
        })?;
        let strangers = shown(&decided.strangers).into_iter();
        let mut passed_over: Vec<_> =
            strangers.map(|it| format!("history {it} is passed over: it is another cluster's")).collect();
        // Load the chosen points. The last covers the most shards, and is the base.
        let mut partial = Vec::new();
        for place in decided.taken {
            if let Some(offer) = offers.get_mut(place) {
                partial.extend(self.take(offer, &mut passed_over).await?);
            }
        }
        let base = partial.pop();
        // A history that cannot be read may be skipped only if it is older than the base.
        for offer in unread.into_iter().rev() {
            passed_over.extend(skip_unreadable(offer, base.as_ref())?);
        }
        match base {
            Some(base) => Ok(RestorePlan { base, partial, passed_over, target }),
            None => Err(self.nothing_for(&target, &names).await),
        }
    }

    /// A history id for a cluster that has restored itself from this repository. It is above all dates so far, whatever the clocks say.
    pub(super) async fn successor(&self, now: i64) -> Result<BackupId, BackupError> {
        let (names, mut date) = (self.backups().await?, now);
        for names in histories(&names) {
            // If clocks were set back, the highest date is not that of the last backup.
            if let Some(offer) = self.offer(names, Some(i64::MAX)).await? {
                date = date.max(1 + offer.reach().max(offer.name.ended).max(offer.name.history.millis()));
            }
        }
        Ok(BackupId::new(date, rand::random()))
    }

    /// The candidate of the history whose backups are `names`, for a restore to the date `at`. `None` if no backup is that old.
    async fn offer(&self, names: &[BackupName], at: Option<i64>) -> Result<Option<RestoreCandidate>, BackupError> {
        let mut best: Option<RestoreCandidate> = None;
        for start in precedence::starts(names, at) {
            let Some(names @ [.., name]) = names.get(..=start) else { continue };
            let (found, fault) = self.last_readable(names).await?;
            let mut offer = RestoreCandidate { name: *name, fault, point: None, keys: 0 };
            if let Some((name, mut manifest)) = found {
                (offer.keys, manifest.shards) = (manifest.size().0, Vec::new());
                offer.point = Some(self.follow(name, manifest, at).await?);
            }
            // Keep the candidate that reaches furthest.
            // If a date occurred twice because clocks were set back, the later occurrence wins.
            best = best.filter(|best| best.reach() > offer.reach().max(name.ended)).or(Some(offer));
        }
        Ok(best)
    }

    /// The candidate's restore point, with its shards. An earlier backup replaces a damaged one if its changes reach past the damaged one.
    async fn take(
        &self,
        offer: &mut RestoreCandidate,
        notes: &mut Vec<String>,
    ) -> Result<Option<RestorePoint>, BackupError> {
        let Some(point) = offer.point.take() else { return Ok(None) };
        if let Some(fault) = offer.fault.take() {
            if !(point.name.ended..=point.reach()).contains(&offer.name.ended) {
                let advice = format!("{} takes the backup before", point.flags_for(point.reach()));
                return Err(if point.manifest.is_blank { fault } else { fault.advise(&advice) });
            }
            notes.push(format!("{fault}; the backup before it and the changes since then are used instead"));
        } else if point.at.is_none() {
            notes.extend(Box::pin(self.sign_of_loss(&point)).await);
        }
        Ok(Some(RestorePoint { manifest: self.manifest(point.name).await?, ..point }))
    }

    /// The error that explains why none of the backups `names` matches `target`.
    async fn nothing_for(&self, target: &RestoreTarget, names: &[BackupName]) -> BackupError {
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
            && let Err(error) = self.check_unused().await
        {
            return error;
        }
        let of = target.history.map_or_else(String::new, |history| format!(", history {history},"));
        BackupError::NoBackup(format!("{}{of} {why}", self.place))
    }

    /// For a location that lists no backup: fails if there are signs that it has had some.
    async fn check_unused(&self) -> Result<(), BackupError> {
        let place = &self.place;
        if self.objects.list("rows/".to_owned()).page().await?.is_some_and(|page| !page.is_empty()) {
            return Err(BackupError::Failed(format!(
                "{place} has no finished backup, but rows of one: its manifests in backups/ are lost, or it was broken off"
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
            if let Some(why) = page.iter().find_map(|object| misplaced(&self.place, &object.name)) {
                return Err(BackupError::Failed(why));
            }
        }
        Ok(())
    }
}

/// An error message if the object `name` shows that `place` is the wrong location.
fn misplaced(place: &str, name: &str) -> Option<String> {
    let whole = format!("{place}/{name}");
    if let Some((folder, "_manifest.json" | "manifest.json")) = whole.rsplit_once('/') {
        return Some(format!("{folder} is a plain backup and no repository: `outrigger restore {folder}` restores it"));
    }
    let (root, rest) = whole.rsplit_once("/backups/")?;
    let is_elsewhere = root != place && BackupName::parse(&format!("backups/{rest}")).is_some();
    is_elsewhere.then(|| format!("{place} has no backups, but {root} has: name that place, or an empty one"))
}

/// The note for a history without a readable manifest. Fails unless that history is older than `base`.
fn skip_unreadable(offer: RestoreCandidate, base: Option<&RestorePoint>) -> Result<Option<String>, BackupError> {
    let (name, Some(fault)) = (offer.name, offer.fault) else { return Ok(None) };
    let Some(base) = base else { return Err(fault) };
    // The base's cluster descends from this history, and its manifest names this backup run or a later one.
    let is_ancestor = base.manifest.ancestors.iter().any(|it| it.history == name.history && name.run <= it.run);
    // The id of a successor's history is above all dates before it, even if clocks were wrong.
    let date = |history: BackupId, date: i64| if base.at.is_none() { date.max(history.millis()) } else { date };
    let reaches_target = base.at.is_none_or(|at| at == base.reach());
    // The base's manifest lists the runs that already existed when it began, although their dates are later.
    let is_misdated = reaches_target && base.manifest.misdated.contains(&name.run);
    if is_ancestor && reaches_target {
        Ok(None)
    } else if is_misdated || date(name.history, name.ended) < date(base.name.history, base.reach()) {
        Ok(Some(format!("the older history {} is passed over: {fault}", name.history)))
    } else {
        Err(fault.advise(&format!("{} restores an older state", base.flags_for(base.reach()))))
    }
}
