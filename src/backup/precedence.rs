//! Decides which backups a restore uses if a repository has several *histories* (each is the series of one cluster's backups). Pure.
//!
//! Each history has one *candidate*: the newest state that it can restore, of all shards or of a few. A candidate is dropped if a newer one
//! covers its shards. Only related candidates can be compared: those of one cluster, or of a cluster and one that restored itself from it.
//! Clusters are recognized by the ids of their members' disks.
//!
//! A *point-in-time* restore asks for the state at a given date. Any other restore asks for the latest state.

use super::format::{BackupManifest, BackupName};

/// Whether all shards of `inner` are among those of `outer`. Each is an org, `org/namespace`, or none for all shards.
pub(super) fn covers(outer: Option<&str>, inner: Option<&str>) -> bool {
    let is_below = |outer| inner?.strip_prefix(outer).filter(|rest| rest.is_empty() || rest.starts_with('/'));
    outer.is_none_or(|outer| is_below(outer).is_some())
}

/// What the decision needs to know of one history's candidate.
#[derive(Debug, Clone, Copy)]
pub(super) struct CandidateSummary<'a> {
    pub(super) name: BackupName,
    pub(super) manifest: &'a BackupManifest,
    /// The date up to which the history has writes, in Unix milliseconds.
    pub(super) last_write_date: i64,
}

/// The decision, as indexes into the candidates.
#[derive(Debug, Default)]
pub(super) struct Precedence {
    /// A shard comes from the first of these that covers it.
    pub(super) chosen: Vec<usize>,
    /// These are ignored: another cluster's backups of a few shards.
    pub(super) unrelated: Vec<usize>,
}

impl CandidateSummary<'_> {
    /// The org or shard that the backup is limited to. `None` for all shards.
    fn scope(&self) -> Option<&str> {
        self.manifest.only.as_deref()
    }

    fn has_disk_among(&self, disks: &[u64]) -> bool {
        self.manifest.disks.iter().any(|disk| disks.contains(disk))
    }

    /// Whether this candidate's cluster restored itself from `other`'s cluster, which has written nothing since.
    fn is_successor_of(&self, other: &Self) -> bool {
        let was_restored_from_other = other.has_disk_among(&self.manifest.restored_from_disks);
        let has_written_since = other.last_write_date > self.name.history.date_ms();
        // The manifest records the id of each earlier cluster's last backup. Within a history, later backups have higher ids.
        let other_backup_id = other.name.run;
        let recorded = self.manifest.ancestors.iter().find(|ancestor| ancestor.history == other.name.history);
        let has_backed_up_since = recorded.is_some_and(|recorded| other_backup_id > recorded.last_backup_id);
        was_restored_from_other && !has_written_since && !has_backed_up_since
    }
}

/// Compares the candidates of one restore by age.
struct AgeOrder<'a> {
    candidates: &'a [CandidateSummary<'a>],
    is_point_in_time: bool,
}

impl AgeOrder<'_> {
    /// The candidate's date, corrected if it is a manual backup whose clock was ahead.
    ///
    /// Each manifest lists the backups that existed already but were dated in the future. A manual backup counts as made just before any
    /// candidate that lists it. A point-in-time restore goes by the dates as they are.
    fn effective_date(&self, candidate: &CandidateSummary<'_>) -> i64 {
        if candidate.manifest.is_scheduled() || self.is_point_in_time {
            return candidate.last_write_date;
        }
        let backup_id = candidate.name.run;
        let listing_it =
            self.candidates.iter().filter(|other| other.manifest.future_dated_backups.contains(&backup_id));
        listing_it.map(|other| other.last_write_date - 1).fold(candidate.last_write_date, i64::min)
    }

    /// Whether `a` takes precedence over `b`. It is false both ways for unrelated clusters.
    fn is_newer(&self, a: &CandidateSummary<'_>, b: &CandidateSummary<'_>) -> bool {
        let sort_key = |it: &CandidateSummary<'_>| (self.effective_date(it), it.last_write_date, it.name);
        let is_same_cluster = a.has_disk_among(&b.manifest.disks);
        if is_same_cluster && sort_key(a) > sort_key(b) {
            return true;
        }
        if !self.is_point_in_time {
            // A successor has the latest state, whatever the dates say.
            return a.is_successor_of(b);
        }
        // Both candidates end by the requested date, so the later one is closer to it. The successor wins a tie.
        (a.is_successor_of(b) && a.last_write_date >= b.last_write_date)
            || (b.is_successor_of(a) && a.last_write_date > b.last_write_date)
    }

    fn are_related(&self, a: &CandidateSummary<'_>, b: &CandidateSummary<'_>) -> bool {
        self.is_newer(a, b) || self.is_newer(b, a)
    }
}

/// The indexes of competing candidates from unrelated clusters.
pub(super) type Rivals = Vec<usize>;

/// Picks the newest state of each shard in the scope `wanted`.
///
/// Fails if unrelated clusters compete. Neither can be preferred: the newest may be from the wrong cluster, and the oldest out of date.
pub(super) fn decide(
    candidates: &[CandidateSummary<'_>],
    wanted: Option<&str>,
    is_point_in_time: bool,
) -> Result<Precedence, Rivals> {
    let order = AgeOrder { candidates, is_point_in_time };
    let has_wanted_shards =
        |candidate: &CandidateSummary<'_>| covers(candidate.scope(), wanted) || covers(wanted, candidate.scope());
    let is_superseded = |candidate: &CandidateSummary<'_>| {
        candidates.iter().any(|other| {
            // `other` can replace the candidate if it has all of the candidate's shards, or all that the restore needs.
            let can_replace = covers(other.scope(), candidate.scope()) || covers(other.scope(), wanted);
            can_replace && order.is_newer(other, candidate)
        })
    };
    let mut remaining: Vec<_> = candidates.iter().enumerate().collect();
    remaining.retain(|(_, candidate)| has_wanted_shards(candidate) && !is_superseded(candidate));
    // Narrowest first, so that it takes precedence: of two overlapping candidates, the narrower one is still here only if it is newer.
    remaining.sort_by_key(|(_, candidate)| std::cmp::Reverse(candidate.scope().map(str::len)));
    let Some((widest_index, widest)) = remaining.last().copied() else { return Ok(Precedence::default()) };
    let mut precedence = Precedence::default();
    for (index, candidate) in remaining.iter().copied() {
        if index == widest_index || order.are_related(candidate, widest) {
            precedence.chosen.push(index);
        } else if covers(widest.scope(), wanted) && !covers(candidate.scope(), wanted) {
            // The widest has all that is wanted, and this one only a part.
            precedence.unrelated.push(index);
        } else {
            return Err(remaining.iter().map(|(index, _)| *index).collect());
        }
    }
    Ok(precedence)
}

/// The indexes of one history's backups that a restore to the date `at` may start from. There are several if a clock was set back.
/// Without `at`, it is the last backup.
pub(super) fn possible_start_indexes(names: &[BackupName], at: Option<i64>) -> Vec<usize> {
    let Some(at) = at else {
        return if names.is_empty() { Vec::new() } else { vec![names.len() - 1] };
    };
    let mut starts = Vec::new();
    for (index, name) in names.iter().enumerate() {
        let is_next_closer = names.get(index + 1).is_some_and(|next| name.ended <= next.ended && next.ended <= at);
        if name.ended <= at && !is_next_closer {
            starts.push(index);
        }
    }
    starts
}
