//! Chosen records become visible here, and the store is told while they leave a part of a transaction in a copy (rule 17).
//!
//! A record is looked at twice. When it goes to the journal: if it may leave a gap, that is written down with it, for a restart. And
//! when it becomes visible: mostly what it builds on has done so meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::task::JoinSet;

use super::{Core, Effect};
use crate::clock::Now;
use crate::cluster::hello::{VERSION_WITH_GAPS, Versions};
use crate::replication::quorum::catching_up::mending::mend;
use crate::replication::quorum::input::Mending;
use crate::replication::register::{Commit, Entry, Gap, Gaps, Lsn, Sealed};
use crate::store::{Stored, Tear};
use crate::types::{Ballot, NodeId, ShardId};

/// How long the bundles that a gap names may take to come by themselves.
const COMES_WITHIN: Duration = Duration::from_millis(200);
/// How long after a failed fetch the next one begins, at first and at most.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(3);
/// Shards that are fetched at once, and as many again that a reader waits for.
const FETCHES_MAX: usize = 2;

/// The same with those that are mended, and whose ballots are still being compared.
const TASKS_MAX: usize = 8;

/// Chosen records of one shard that become visible at one moment.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) shard: ShardId,
    pub(super) commits: Vec<Commit>,
    /// The rounds of the bundle that is whole here with them.
    pub(super) whole: Vec<Ballot>,
    pub(super) may_leave_gap: bool,
}

/// The copies of which the journal says that they may be torn: at most one for each shard.
#[derive(Debug, Default)]
pub(super) struct TornCopies {
    by_shard: BTreeMap<ShardId, TornCopy>,
    fetches: JoinSet<()>,
    /// How many of them have not told of their end.
    fetching: usize,
    /// Connected nodes whose every fourth write would look like a part of a transaction.
    older: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct TornCopy {
    /// Where the journal says so.
    noted: Lsn,
    /// Groups that may leave a gap, and wait for the journal.
    sealed: usize,
    gaps: Gaps,
    tear: Tear,
    is_fetching: bool,
    fetch_after: Duration,
    retry: Duration,
}

impl TornCopies {
    pub(super) fn meet(&mut self, node: &NodeId, speaks: Versions) {
        self.lose(node);
        self.older.extend((speaks.max < VERSION_WITH_GAPS).then(|| node.clone()));
    }

    pub(super) fn lose(&mut self, node: &NodeId) {
        self.older.remove(node);
    }

    /// For a journal that gives up its old segments.
    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> {
        self.by_shard.keys().map(Entry::torn)
    }

    pub(super) fn has(&self, shard: &ShardId) -> bool {
        self.by_shard.contains_key(shard)
    }
}

impl TornCopy {
    fn open(&mut self, now: Now, gap: Gap) {
        let (was_torn, had_unknown) = (self.gaps.is_torn(), self.gaps.has_unknown());
        self.gaps.open(gap);
        if self.gaps.has_unknown() && !had_unknown {
            self.fetch_after = now.monotonic;
        } else if !was_torn {
            self.fetch_after = now.monotonic + COMES_WITHIN;
        }
        self.tell_store();
    }

    fn is_due(&self, now: Now) -> bool {
        self.gaps.is_torn() && !self.is_fetching && self.fetch_after <= now.monotonic
    }

    fn tell_store(&self) {
        self.tear.set(self.gaps.is_torn());
    }
}

impl Core {
    /// The cluster's own shard has no transactions. Beside an older node, copies would be torn all the time.
    pub(super) fn minds_gaps(&self, shard: &ShardId) -> bool {
        !shard.is_system() && self.torn.older.is_empty()
    }

    /// Has a chosen record take the place of `stored`, once it is on the disk.
    pub(super) fn take_commit(&mut self, now: Now, commit: Sealed<Commit>, stored: &Stored) {
        let mut torn = None;
        let effect = commit.map(|commit| {
            if Gap::left_by(&commit.record, stored, &[]).is_empty() || !self.minds_gaps(&commit.address.shard) {
                return Effect::Commit(commit);
            }
            let shard = torn.insert(commit.address.shard.clone()).clone();
            Effect::Together(Group { shard, commits: vec![commit], whole: Vec::new(), may_leave_gap: true })
        });
        let noted = torn.map(|shard| self.expect_gap(&shard));
        self.take(now, effect.not_before(noted.unwrap_or_default()));
    }

    /// A group that may leave a gap is about to be sealed: it has to wait for the returned place of the journal.
    pub(super) fn expect_gap(&mut self, shard: &ShardId) -> Lsn {
        let copy = self.torn_copy(shard);
        copy.sealed += 1;
        copy.noted
    }

    fn torn_copy(&mut self, shard: &ShardId) -> &mut TornCopy {
        self.torn.by_shard.entry(shard.clone()).or_insert_with(|| TornCopy {
            noted: self.acceptor.note_torn(shard),
            sealed: 0,
            gaps: Gaps::default(),
            tear: self.handles.manager.tear(shard),
            is_fetching: false,
            fetch_after: Duration::ZERO,
            retry: Duration::ZERO,
        })
    }

    /// The process before this one left the copy torn.
    pub(in crate::replication::quorum) fn recover_torn(&mut self, now: Now, shard: &ShardId) {
        self.torn_copy(shard).open(now, Gap::unknown());
    }

    /// The group is on this disk: makes it visible, and tells who waits.
    pub(super) fn commit_together(&mut self, now: Now, group: &Group) {
        if group.may_leave_gap {
            for Commit { address, record } in &group.commits {
                let mut stored = self.stored(address).ok().flatten().unwrap_or_default();
                let named =
                    self.acceptor.floor_named_by(&group.shard, record).filter(|_| self.decides_on(&group.shard));
                stored.floor = named.unwrap_or(stored.floor);
                self.torn_copy(&group.shard).open(now, Gap::left_by(record, &stored, &group.whole));
            }
        }
        let frames: Vec<_> = group.commits.iter().map(|commit| self.frame(commit)).collect();
        for subscriber in self.handles.subscribers.read().iter().filter(|_| !frames.is_empty()) {
            subscriber.on_commit_together(&frames);
        }
        if let Some(copy) = self.torn.by_shard.get_mut(&group.shard) {
            copy.sealed -= usize::from(group.may_leave_gap);
            copy.gaps.close(&group.whole);
            copy.tell_store();
        }
        for commit in &group.commits {
            self.committed(now, commit);
        }
    }

    pub(super) fn on_mending(&mut self, now: Now, shard: &ShardId, step: Mending) {
        let Some(copy) = self.torn.by_shard.get_mut(shard) else { return };
        match step {
            Mending::Begins => return copy.gaps.begin_fetch(),
            Mending::Done => copy.gaps.end_fetch(),
            Mending::Failed => copy.retry = (copy.retry * 2).clamp(RETRY_MIN, RETRY_MAX),
        }
        copy.tell_store();
        copy.is_fetching = false;
        copy.fetch_after = match step {
            Mending::Failed => now.monotonic + copy.retry,
            _ if copy.gaps.has_unknown() => now.monotonic,
            _ => now.monotonic + COMES_WITHIN,
        };
        self.torn.fetching -= 1;
        self.begin_fetches(now, FETCHES_MAX, |_| true);
    }

    /// Has it written down which copies are mended.
    pub(super) fn note_mended(&mut self) {
        let is_mended =
            |_: &ShardId, copy: &mut TornCopy| !copy.gaps.is_torn() && copy.sealed == 0 && !copy.is_fetching;
        for (shard, _) in self.torn.by_shard.extract_if(.., is_mended) {
            self.acceptor.note_mended(&shard);
        }
        self.metrics.torn_shards.set(self.torn.by_shard.values().filter(|copy| copy.gaps.is_torn()).count() as f64);
    }

    /// Has what a majority holds fetched for copies whose gaps do not close by themselves.
    pub(super) fn mend_torn(&mut self, now: Now) {
        self.begin_fetches(now, 2 * FETCHES_MAX, Tear::is_waited_for);
        self.begin_fetches(now, FETCHES_MAX, |_| true);
    }

    fn begin_fetches(&mut self, now: Now, fetches_max: usize, is_meant: impl Fn(&Tear) -> bool) {
        let reachable = self.reachable();
        let TornCopies { by_shard, fetches, fetching, .. } = &mut self.torn;
        while fetches.try_join_next().is_some() {}
        let has_quorum = |shard| self.proposer.electors(shard).quorums.is_met(|slot| reachable.contains(&slot));
        let due =
            by_shard.iter_mut().filter(|(shard, copy)| copy.is_due(now) && is_meant(&copy.tear) && has_quorum(*shard));
        for (shard, copy) in
            due.take(fetches_max.saturating_sub(*fetching).min(TASKS_MAX.saturating_sub(fetches.len())))
        {
            (copy.is_fetching, *fetching) = (true, *fetching + 1);
            fetches.spawn(mend(shard.clone(), self.handles.clone()));
        }
    }
}
