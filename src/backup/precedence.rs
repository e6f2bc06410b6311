//! Decides which states a restore uses if a repository has several *histories* (each is the series of one cluster's backups). Pure.
//!
//! Each history makes one *offer*: the newest state that it can restore, of all shards or of a few. An offer is dropped if a newer one
//! covers its shards. Only related offers can be compared: those of one cluster, or of a cluster and one that restored itself from it.
//! Clusters are recognized by the ids of their members' disks.

use super::format::{BackupManifest, BackupName};

/// Whether all shards of `inner` are among those of `outer`. Each is an org, `org/namespace`, or none for all shards.
pub(super) fn covers(outer: Option<&str>, inner: Option<&str>) -> bool {
    let is_below = |outer| inner?.strip_prefix(outer).filter(|rest| rest.is_empty() || rest.starts_with('/'));
    outer.is_none_or(|outer| is_below(outer).is_some())
}

/// The state that one history can restore.
#[derive(Debug, Clone, Copy)]
pub(super) struct OfferedState<'a> {
    pub(super) name: BackupName,
    pub(super) manifest: &'a BackupManifest,
    /// The date of the state, up to which the history can restore, in Unix milliseconds.
    pub(super) reach: i64,
}

/// The decision, as indexes into the offers.
#[derive(Debug, Default)]
pub(super) struct Precedence {
    /// A shard comes from the first of these that covers it.
    pub(super) taken: Vec<usize>,
    /// Ignored offers: another cluster's backups of a few shards.
    pub(super) strangers: Vec<usize>,
}

impl OfferedState<'_> {
    /// The org or shard that the backup is limited to. `None` for all shards.
    fn only(&self) -> Option<&str> {
        self.manifest.only.as_deref()
    }

    fn has_disk_among(&self, disks: &[u64]) -> bool {
        self.manifest.disks.iter().any(|disk| disks.contains(disk))
    }

    /// Whether this state's cluster restored itself from `other`'s cluster, and that cluster has written nothing since: no change after
    /// this history began, and no backup after the one that this manifest's `ancestors` lists for `other`'s history. `follows` has the
    /// disks of the clusters that were restored from, and `run` identifies a backup and orders it within its history.
    fn succeeds(&self, other: &Self) -> bool {
        let noted = self.manifest.ancestors.iter().find(|ancestor| ancestor.history == other.name.history);
        other.has_disk_among(&self.manifest.follows)
            && other.reach <= self.name.history.millis()
            && noted.is_none_or(|noted| other.name.run <= noted.run)
    }
}

/// Picks the newest state of each shard of `wanted`. Offers of unrelated clusters are returned as the error, because neither can be
/// preferred: the newest may be from the wrong cluster, and the oldest out of date. `has_moment` is true for a point-in-time restore.
pub(super) fn decide(
    offers: &[OfferedState<'_>],
    wanted: Option<&str>,
    has_moment: bool,
) -> Result<Precedence, Vec<usize>> {
    // The sort key by age. A manual backup is older than any backup that has seen it, whatever its date. `misdated` lists the backups
    // that already existed when a backup began, although their dates are later.
    let date = |offer: &OfferedState<'_>| {
        let witnesses = offers.iter().filter(|other| other.manifest.misdated.contains(&offer.name.run));
        let seen = witnesses.map(|other| other.reach - 1).filter(|_| !offer.manifest.is_scheduled() && !has_moment);
        (seen.fold(offer.reach, i64::min), offer.reach, offer.name)
    };
    // Within one cluster the date decides. A successor wins over its ancestor, except that in a point-in-time restore the later date wins.
    let is_newer = |a: &OfferedState<'_>, b: &OfferedState<'_>| {
        (a.has_disk_among(&b.manifest.disks) && date(a) > date(b))
            || (a.succeeds(b) && (!has_moment || a.reach >= b.reach))
            || (b.succeeds(a) && has_moment && a.reach > b.reach)
    };
    let is_relevant = |offer: &OfferedState<'_>| covers(offer.only(), wanted) || covers(wanted, offer.only());
    let is_superseded = |offer: &OfferedState<'_>| {
        let has_all = |other: &&OfferedState<'_>| covers(other.only(), offer.only()) || covers(other.only(), wanted);
        offers.iter().filter(has_all).any(|other| is_newer(other, offer))
    };
    // Keep the offers that have wanted shards, unless a newer offer has all of those.
    let mut left: Vec<_> = offers.iter().enumerate().collect();
    left.retain(|(_, offer)| is_relevant(offer) && !is_superseded(offer));
    // Narrowest first, so that it takes precedence: of two overlapping offers, the narrower one is still here only if it is newer.
    left.sort_by_key(|(_, offer)| std::cmp::Reverse(offer.only().map(str::len)));
    let Some((widest_index, widest)) = left.last().copied() else { return Ok(Precedence::default()) };
    let mut precedence = Precedence::default();
    // Take the widest offer and those related to it. An unrelated one is ignored if it has only a part of what is wanted, while the
    // widest has all. Otherwise the choice is ambiguous.
    for (index, offer) in left.iter().copied() {
        if index == widest_index || is_newer(offer, widest) || is_newer(widest, offer) {
            precedence.taken.push(index);
        } else if covers(widest.only(), wanted) && !covers(offer.only(), wanted) {
            precedence.strangers.push(index);
        } else {
            return Err(left.iter().map(|(index, _)| *index).collect());
        }
    }
    Ok(precedence)
}

/// The indexes of one history's backups that a restore to the date `at` may start from. There are several if a clock was set back.
/// Without `at`, it is the last backup.
pub(super) fn starts(names: &[BackupName], at: Option<i64>) -> Vec<usize> {
    let Some(at) = at else { return Vec::from_iter(names.len().checked_sub(1)) };
    // A backup that had ended by `at`, unless the next one ended between it and `at`.
    let is_start = |(index, name): &(usize, &BackupName)| {
        name.ended <= at && names.get(index + 1).is_none_or(|next| !(name.ended..=at).contains(&next.ended))
    };
    names.iter().enumerate().filter(is_start).map(|(index, _)| index).collect()
}
