//! Chosen records become visible here, and the store is told while they leave a part of a transaction in a copy (rule 17).
//!
//! A record is looked at twice. When it goes to the journal: if it may leave a gap, that is written down with it, for a restart. And
//! when it becomes visible: mostly what it builds on has done so meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::JoinSet;

use super::{Core, Effect};
use crate::clock::Now;
use crate::replication::quorum::catching_up::mending::mend;
use crate::replication::quorum::input::Mending;
use crate::replication::register::{Commit, Entry, Gap, Gaps, Lsn, Sealed};
use crate::store::{Stored, Tear};
use crate::types::{Ballot, ShardId};

/// How long the bundles that a gap names may take to come by themselves.
const COMES_WITHIN: Duration = Duration::from_millis(200);
/// How long after a failed fetch the next one begins.
const RETRY: Duration = Duration::from_millis(250);
/// Shards that are fetched at once, and as many again that a reader waits for.
const FETCHES_MAX: usize = 2;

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
}

impl TornCopies {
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

    fn tell_store(&self) {
        self.tear.set(self.gaps.is_torn());
    }
}

impl Core {
    /// Has a chosen record take the place of `stored`, once it is on the disk.
    pub(super) fn take_commit(&mut self, now: Now, commit: Sealed<Commit>, stored: &Stored) {
        let mut torn = None;
        let effect = commit.map(|commit| {
            if Gap::left_by(&commit.record, stored, &[]).is_empty() || commit.address.shard.is_system() {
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
                stored.floor = self.acceptor.floor_named_by(&group.shard, record).unwrap_or(stored.floor);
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
            Mending::Failed => {}
        }
        copy.tell_store();
        copy.is_fetching = false;
        copy.fetch_after = match step {
            Mending::Failed => now.monotonic + RETRY,
            _ if copy.gaps.has_unknown() => now.monotonic,
            _ => now.monotonic + COMES_WITHIN,
        };
        self.torn.fetching -= 1;
        self.begin_fetches(now);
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
    pub(super) fn begin_fetches(&mut self, now: Now) {
        let TornCopies { by_shard, fetches, fetching } = &mut self.torn;
        while fetches.try_join_next().is_some() {}
        for (shard, copy) in by_shard {
            let has_turn = *fetching < if copy.tear.is_waited_for() { 2 * FETCHES_MAX } else { FETCHES_MAX };
            let is_due = copy.gaps.is_torn() && !copy.is_fetching && copy.fetch_after <= now.monotonic;
            if has_turn && is_due && self.proposer.find_quorum(shard).is_ok() {
                (copy.is_fetching, *fetching) = (true, *fetching + 1);
                fetches.spawn(mend(shard.clone(), self.handles.clone()));
            }
        }
    }
}
