//! Tracks and repairs inconsistent copies (rule 17 of docs/protocol.md): copies of a shard that hold only part of a transaction.
//!
//! Commits can arrive out of order. If a record builds on a bundle (a transaction's records) that has not arrived, one key shows the
//! transaction's effect while its other keys do not. That is a *gap*. While a copy has one, a flag in the store makes lists, watches and
//! backups wait. A gap closes when the missing bundle arrives, or else by a fetch from a majority. If it is *unknown* which bundles are
//! missing, as after a restart, only a fetch closes it.
//!
//! A record is checked twice. When it goes to the journal (`seal_commit`, `seal_bundle`), a possible gap is marked there too, for a
//! restart. When it becomes visible (`open_gaps`), it is checked again: by then, what it builds on is usually visible too.
//! To *seal* an effect is to hold it back until the journal is durable up to a given position (an `Lsn`). A *group* is a set of
//! commits of one shard that become visible at the same moment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::task::JoinSet;

use super::Rounds;
use crate::clock::Now;
use crate::cluster::hello::{VERSION_WITH_GAPS, Versions};
use crate::replication::quorum::catch_up::inconsistent::repair;
use crate::replication::quorum::core::effect::{Effect, Group};
use crate::replication::quorum::core::files::Files;
use crate::replication::quorum::handles::Handles;
use crate::replication::quorum::input::RepairProgress;
use crate::replication::register::{Bundle, Commit, Entry, Gap, Gaps, Lsn, Sealed};
use crate::store::{InconsistencyFlag, Stored};
use crate::types::{Ballot, NodeId, ShardId};

/// How long to wait for a gap's missing bundles to arrive by themselves before fetching.
const ARRIVAL_WAIT: Duration = Duration::from_millis(200);
/// How long after a failed fetch the next one begins, at first and at most.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(3);
/// Maximum number of shards that are fetched at once. As many again may be fetched if a reader waits for them.
const FETCHES_MAX: usize = 2;

/// Maximum number of tasks: those fetches, plus repaired shards whose ballots are still being compared.
const TASKS_MAX: usize = 8;

/// The copies that the journal marks as possibly inconsistent, at most one per shard.
#[derive(Debug, Default)]
pub(super) struct InconsistentCopies {
    by_shard: BTreeMap<ShardId, InconsistentCopy>,
    fetches: JoinSet<()>,
    /// The number of fetches that have not reported their end.
    fetching: usize,
    /// Connected nodes of an older version. Newer ones reserve every fourth ballot for bundles, and these do not. So every fourth write of
    /// theirs would look like part of a transaction.
    older: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct InconsistentCopy {
    /// The position of the journal entry that marks this copy as possibly inconsistent.
    noted: Lsn,
    /// The number of groups of commits that may leave a gap and still wait for the journal.
    sealed: usize,
    gaps: Gaps,
    inconsistency_flag: InconsistencyFlag,
    is_fetching: bool,
    /// The earliest time for the next fetch, on the monotonic clock.
    fetch_after: Duration,
    /// The current back-off after a failed fetch.
    retry: Duration,
}

impl InconsistentCopies {
    /// The marks that a new segment has to repeat when the journal is compacted.
    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> {
        self.by_shard.keys().map(Entry::inconsistent)
    }
}

impl InconsistentCopy {
    /// Adds a gap and schedules the fetch: at once for an unknown gap, else after the missing bundles have had time to arrive.
    fn open(&mut self, now: Now, gap: Gap) {
        let (was_inconsistent, had_unknown) = (self.gaps.is_inconsistent(), self.gaps.has_unknown());
        self.gaps.open(gap);
        if self.gaps.has_unknown() && !had_unknown {
            self.fetch_after = now.monotonic;
        } else if !was_inconsistent {
            self.fetch_after = now.monotonic + ARRIVAL_WAIT;
        }
        self.notify_store();
    }

    fn is_due(&self, now: Now) -> bool {
        self.gaps.is_inconsistent() && !self.is_fetching && self.fetch_after <= now.monotonic
    }

    fn notify_store(&self) {
        self.inconsistency_flag.set(self.gaps.is_inconsistent());
    }
}

impl Rounds {
    /// Notes whether the peer is too old to mark its transactions in its ballots.
    pub(crate) fn on_peer_up(&mut self, node: &NodeId, speaks: Versions) {
        self.on_peer_down(node);
        self.inconsistent.older.extend((speaks.max < VERSION_WITH_GAPS).then(|| node.clone()));
    }

    pub(crate) fn on_peer_down(&mut self, node: &NodeId) {
        self.inconsistent.older.remove(node);
    }

    pub(crate) fn has_inconsistent(&self) -> bool {
        !self.inconsistent.by_shard.is_empty()
    }

    /// Whether gaps are tracked for the shard. The cluster's own shard has no transactions, and with an older node
    /// connected, copies would look inconsistent all the time.
    fn tracks_gaps(&self, shard: &ShardId) -> bool {
        !shard.is_system() && self.inconsistent.older.is_empty()
    }

    /// Turns the sealed commit of one record into its effect. `stored` is the row that it replaces. If that may leave a gap, the effect
    /// also waits until the journal's mark of the copy is durable.
    pub(crate) fn seal_commit(&mut self, commit: Sealed<Commit>, stored: &Stored, files: &Files) -> Sealed<Effect> {
        let mut inconsistent = None;
        let effect = commit.map(|commit| {
            if Gap::left_by(&commit.record, stored, &[]).is_empty() || !self.tracks_gaps(&commit.address.shard) {
                return Effect::Commit(commit);
            }
            let shard = inconsistent.insert(commit.address.shard.clone()).clone();
            Effect::Together(Group { shard, commits: vec![commit], whole: Vec::new(), may_leave_gap: true })
        });
        let noted = inconsistent.map(|shard| self.expect_gap(&shard, files));
        effect.not_before(noted.unwrap_or_default())
    }

    /// Like `seal_commit`, for a settled bundle. `stored` has the rows that its records replace. `None` if there is nothing to commit, and
    /// no gap that it could close.
    pub(crate) fn seal_bundle(
        &mut self,
        now: Now,
        bundle: Bundle,
        stored: &[Stored],
        files: &Files,
    ) -> Option<Sealed<Effect>> {
        let shard = bundle.shard.clone();
        // This node may hold an unsettled vote for the same bundle from a later round. `whole` gets the ballots of both rounds: all their
        // records arrive with this group, so building on them leaves no gap.
        let again = self.acceptor.lying(&shard, bundle.id).filter(|lying| lying.ballot > bundle.ballot);
        let whole: Vec<Ballot> = again.into_iter().chain([&bundle]).flat_map(Bundle::rounds).collect();
        let mut parts = bundle.records.iter().zip(stored);
        let may_leave_gap = self.tracks_gaps(&shard)
            && parts.any(|((_, record), stored)| !Gap::left_by(record, stored, &whole).is_empty());
        let commits = match self.acceptor.settle(now, bundle, stored) {
            Some(commits) => commits,
            // The bundle's records have arrived one by one, each with a gap that waits for this bundle.
            None if self.inconsistent.by_shard.contains_key(&shard) => self.acceptor.after_all(Vec::new()),
            None => return None,
        };
        let noted = may_leave_gap.then(|| self.expect_gap(&shard, files));
        let group = commits.map(|commits| Effect::Together(Group { shard, commits, whole, may_leave_gap }));
        Some(group.not_before(noted.unwrap_or_default()))
    }

    /// Registers a group that may leave a gap before it is sealed. Returns the journal position that the group has to
    /// wait for.
    fn expect_gap(&mut self, shard: &ShardId, files: &Files) -> Lsn {
        let copy = self.inconsistent_copy(shard, files);
        copy.sealed += 1;
        copy.noted
    }

    /// The shard's entry. Creating it also writes the mark to the journal.
    fn inconsistent_copy(&mut self, shard: &ShardId, files: &Files) -> &mut InconsistentCopy {
        self.inconsistent.by_shard.entry(shard.clone()).or_insert_with(|| InconsistentCopy {
            noted: self.acceptor.note_inconsistent(shard),
            sealed: 0,
            gaps: Gaps::default(),
            inconsistency_flag: files.inconsistency_flag(shard),
            is_fetching: false,
            fetch_after: Duration::ZERO,
            retry: Duration::ZERO,
        })
    }

    /// Marks a copy that the previous process left inconsistent.
    pub(crate) fn recover_inconsistent(&mut self, now: Now, shard: &ShardId, files: &Files) {
        self.inconsistent_copy(shard, files).open(now, Gap::unknown());
    }

    /// The group is about to become visible: notes the gaps that it leaves. `me` is this node's slot.
    pub(crate) fn open_gaps(&mut self, now: Now, group: &Group, me: Option<usize>, files: &Files) {
        if group.may_leave_gap {
            for Commit { address, record } in &group.commits {
                // If the record builds on a GC floor that this replica is about to set, use that floor already: the replica has all rows
                // up to it, so nothing below it can be missing.
                let mut stored = files.stored(address).ok().flatten().unwrap_or_default();
                let named =
                    self.acceptor.floor_named_by(&group.shard, record).filter(|_| self.is_replica(me, &group.shard));
                stored.floor = named.unwrap_or(stored.floor);
                self.inconsistent_copy(&group.shard, files).open(now, Gap::left_by(record, &stored, &group.whole));
            }
        }
    }

    /// The group has become visible: closes the gaps that waited for it.
    pub(crate) fn close_gaps(&mut self, group: &Group) {
        if let Some(copy) = self.inconsistent.by_shard.get_mut(&group.shard) {
            copy.sealed -= usize::from(group.may_leave_gap);
            copy.gaps.close(&group.whole);
            copy.notify_store();
        }
    }

    /// Handles a report from the task that fetches the shard. When a fetch ends, schedules the shard's next one and starts any that are
    /// due.
    pub(crate) fn on_repair_progress(
        &mut self,
        now: Now,
        shard: &ShardId,
        step: RepairProgress,
        reachable: &BTreeSet<usize>,
        handles: &Handles,
    ) {
        let Some(copy) = self.inconsistent.by_shard.get_mut(shard) else { return };
        match step {
            RepairProgress::Begins => return copy.gaps.begin_fetch(),
            RepairProgress::Done => copy.gaps.end_fetch(),
            RepairProgress::Failed => copy.retry = (copy.retry * 2).clamp(RETRY_MIN, RETRY_MAX),
        }
        copy.notify_store();
        copy.is_fetching = false;
        copy.fetch_after = match step {
            RepairProgress::Failed => now.monotonic + copy.retry,
            _ if copy.gaps.has_unknown() => now.monotonic,
            _ => now.monotonic + ARRIVAL_WAIT,
        };
        self.inconsistent.fetching -= 1;
        self.begin_fetches(now, FETCHES_MAX, |_| true, reachable, handles);
    }

    /// Records in the journal which copies are consistent again.
    pub(crate) fn note_repaired(&mut self) {
        let is_repaired = |_: &ShardId, copy: &mut InconsistentCopy| {
            !copy.gaps.is_inconsistent() && copy.sealed == 0 && !copy.is_fetching
        };
        for (shard, _) in self.inconsistent.by_shard.extract_if(.., is_repaired) {
            self.acceptor.note_repaired(&shard);
        }
        self.metrics
            .inconsistent_shards
            .set(self.inconsistent.by_shard.values().filter(|copy| copy.gaps.is_inconsistent()).count() as f64);
    }

    /// Starts fetches from a majority for copies whose gaps do not close by themselves.
    pub(crate) fn repair_inconsistent(&mut self, now: Now, reachable: &BTreeSet<usize>, handles: &Handles) {
        // Copies that a reader waits for come first, and have a higher limit.
        self.begin_fetches(now, 2 * FETCHES_MAX, InconsistencyFlag::is_waited_for, reachable, handles);
        self.begin_fetches(now, FETCHES_MAX, |_| true, reachable, handles);
    }

    /// Starts fetches for the selected copies that are due and whose shard has a `reachable` majority, until `fetches_max` are running.
    fn begin_fetches(
        &mut self,
        now: Now,
        fetches_max: usize,
        is_selected: impl Fn(&InconsistencyFlag) -> bool,
        reachable: &BTreeSet<usize>,
        handles: &Handles,
    ) {
        let InconsistentCopies { by_shard, fetches, fetching, .. } = &mut self.inconsistent;
        while fetches.try_join_next().is_some() {}
        let has_quorum = |shard| self.proposer.electors(shard).quorums.is_met(|slot| reachable.contains(&slot));
        let due = by_shard
            .iter_mut()
            .filter(|(shard, copy)| copy.is_due(now) && is_selected(&copy.inconsistency_flag) && has_quorum(*shard));
        for (shard, copy) in
            due.take(fetches_max.saturating_sub(*fetching).min(TASKS_MAX.saturating_sub(fetches.len())))
        {
            (copy.is_fetching, *fetching) = (true, *fetching + 1);
            fetches.spawn(repair(shard.clone(), handles.clone()));
        }
    }
}
