//! Changes of voters in the simulated cluster, one after the other. This file has no tests: it adds these steps to `World`.
//!
//! A change publishes a *joint* epoch, in which the new voters compare their rows with the old ones as `quorum/voters/scan.rs` does, and
//! then an epoch with the new voters alone. To compare, a node *fetches* the rows that are newer on the other node. It does so a few rows
//! at a time, and anything may happen in between.
//!
//! `n` is a node's index. A set of nodes is a `u8` with bit n for node n. `run_node(n)` carries out the node's queued actions and writes
//! its journal, and `sync(n)` makes that journal durable.

use super::world::{Fault, World, address, shard};
use crate::replication::register::tests::{Voters, nodes};
use crate::replication::register::{Learner, Lineage, Record};
use crate::store::update::Op;
use crate::store::{StoredRow, should_fetch, was_collected_by_peer};
use crate::types::{Ballot, Key};

/// Rows copied in one step.
const ROWS_AT_ONCE: usize = 3;

/// The progress of the latest change of voters.
#[derive(Clone)]
pub(super) struct VoterChangeProgress {
    /// The voters of the latest epoch that was published.
    pub(super) voters: Voters,
    /// For each node, the set of old voters with which it has compared its rows in this epoch.
    compared: Vec<u8>,
    fetch: Option<Fetch>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FetchPurpose {
    /// A new voter compares its rows with an old one in a joint epoch.
    VoterChange,
    /// An ordinary fetch of missed rows.
    Repair,
}

/// Node `to` fetches the rows that are newer on node `from`.
#[derive(Clone)]
struct Fetch {
    from: usize,
    to: usize,
    purpose: FetchPurpose,
    keys_left: Vec<Key>,
    /// The GC floor of `from` when the fetch began.
    floor: Ballot,
    /// The keys that `from` has deleted and garbage-collected. `None` until all rows are fetched.
    deleted_keys: Option<Vec<Key>>,
}

impl VoterChangeProgress {
    pub(super) fn new(voters: Voters, nodes: usize) -> Self {
        Self { voters, compared: vec![0; nodes], fetch: None }
    }

    fn has_compared(&self, new: usize, old: usize) -> bool {
        self.compared[new] & 1 << old != 0
    }

    fn set_compared(&mut self, new: usize, old: usize) {
        self.compared[new] |= 1 << old;
    }

    /// Whether each of a majority of the new voters has compared its rows with a majority of the old ones.
    fn has_quorum_caught_up(&self) -> bool {
        self.voters.has_caught_up(&self.compared)
    }
}

impl World {
    /// Begins a change to these voters, unless one is under way.
    pub(super) fn change_voters(&mut self, new: u8) {
        let current = self.voter_change.voters;
        if !current.is_joint() && current.new != new {
            self.publish(Voters { epoch: current.epoch + 1, old: current.new, new });
        }
    }

    fn end_joint_epoch(&mut self) {
        let joint = self.voter_change.voters;
        self.publish(Voters { epoch: joint.epoch + 1, old: joint.new, new: joint.new });
    }

    /// Publishes the next epoch. As with the real configuration's register, that succeeds only if a quorum has installed the current one.
    fn publish(&mut self, next: Voters) {
        let current = self.voter_change.voters;
        if current.quorums().is_met(|n| self.nodes[n].voters == current) {
            self.voter_change = VoterChangeProgress::new(next, self.nodes.len());
        }
    }

    pub(super) fn install_latest_epoch(&mut self, n: usize) {
        let latest = self.voter_change.voters;
        if self.nodes[n].voters != latest {
            let has_same_role = std::mem::replace(&mut self.nodes[n].voters, latest).has(n) == latest.has(n);
            let now = self.now(n);
            self.nodes[n].proposer.set_electorate(now, latest.quorums());
            // Votes count no longer, and tentative records are not to count. But rounds decide those from before a restart.
            let is_kept = has_same_role || (self.holds_reads(n) && self.fault != Some(Fault::HeldRecordDropped));
            let dropped = self.nodes[n].acceptor.drop_votes_of_former_shards(|_shard| is_kept);
            self.release_reads(n, &dropped);
            self.inherit_open_votes(n);
            self.run_node(n);
        }
    }

    /// In a joint epoch, records the node's open votes as `inherited`: they must be decided before another node compares with it.
    pub(super) fn inherit_open_votes(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let voters = node.voters;
        node.learner = Learner::default();
        let open = node.acceptor.all_pending().filter(|_| voters.is_joint());
        node.inherited = open.map(|(address, ballot)| (address.key, ballot)).collect();
    }

    /// Node `n` has crashed. It loses its comparisons, finished or not, since they are kept in memory only.
    pub(super) fn forget_comparisons(&mut self, n: usize) {
        let VoterChangeProgress { compared, fetch, .. } = &mut self.voter_change;
        compared[n] = 0;
        fetch.take_if(|fetch| fetch.from == n || fetch.to == n);
    }

    /// Whether each vote that node `n` had open when the joint epoch began is decided: its row has that ballot or a higher one.
    fn has_settled(&self, n: usize) -> bool {
        let node = &self.nodes[n];
        node.inherited.iter().all(|(key, open)| node.table.get(key).ballot() >= *open)
    }

    /// Takes the next step of the change of voters, or of a running fetch. If several pairs of nodes could compare, `choice` picks one.
    pub(super) fn advance_voter_change(&mut self, choice: usize) {
        if self.is_fetching() {
            return self.advance_fetch();
        }
        let voters = self.voter_change.voters;
        if !voters.is_joint() {
            return;
        }
        if self.voter_change.has_quorum_caught_up() || self.fault == Some(Fault::NoComparison) {
            return self.end_joint_epoch();
        }
        let pairs = nodes(voters.new).flat_map(|new| nodes(voters.old).map(move |old| (new, old)));
        let ready: Vec<_> = pairs.filter(|(new, old)| self.may_compare(*new, *old)).collect();
        if ready.is_empty() {
            return;
        }
        let (new, old) = ready[choice % ready.len()];
        if new == old {
            self.voter_change.set_compared(new, old);
        } else {
            self.begin_fetch(old, new, FetchPurpose::VoterChange);
        }
    }

    /// Takes this many steps of the change of voters, and varies which pair of nodes compares.
    pub(super) fn advance_voter_change_by(&mut self, steps: usize) {
        (0..steps).for_each(|choice| self.advance_voter_change(choice));
    }

    fn may_compare(&self, new: usize, old: usize) -> bool {
        let is_in_joint_epoch = |n: usize| self.nodes[n].voters == self.voter_change.voters;
        !self.voter_change.has_compared(new, old)
            && is_in_joint_epoch(new)
            && is_in_joint_epoch(old)
            && (self.has_settled(old) || self.fault == Some(Fault::CompareBeforeSettling))
    }

    /// Begins a repair, in which node `to` fetches the rows that are newer on `from`, unless a fetch is under way.
    pub(super) fn repair(&mut self, from: usize, to: usize) {
        if from != to && !self.is_fetching() {
            self.begin_fetch(from, to, FetchPurpose::Repair);
        }
    }

    fn begin_fetch(&mut self, from: usize, to: usize, purpose: FetchPurpose) {
        let table = &self.nodes[from].table;
        let (keys_left, floor) = (table.rows.keys().cloned().collect(), table.floor);
        self.voter_change.fetch = Some(Fetch { from, to, purpose, keys_left, floor, deleted_keys: None });
    }

    pub(super) fn is_fetching(&self) -> bool {
        self.voter_change.fetch.is_some()
    }

    /// Takes one step of the fetch under way: copies a few rows, and after the last one adopts the source's GC floor if that is higher.
    pub(super) fn advance_fetch(&mut self) {
        let Some(mut fetch) = self.voter_change.fetch.take() else { return };
        let batch = fetch.keys_left.len().min(ROWS_AT_ONCE);
        for key in fetch.keys_left.drain(..batch) {
            self.copy_row(fetch.from, fetch.to, &key, fetch.purpose);
        }
        let is_finished = fetch.keys_left.is_empty() && self.try_adopt_floor(&mut fetch);
        if !is_finished {
            self.voter_change.fetch = Some(fetch);
        } else if fetch.purpose == FetchPurpose::VoterChange {
            self.finish_comparison(fetch.to, fetch.from);
        }
    }

    /// The old voter may have promised any ballot up to its ceiling. The new one keeps those promises, by raising its promise floor.
    fn finish_comparison(&mut self, new: usize, old: usize) {
        let (now, ceiling) = (self.now(new), self.nodes[old].acceptor.ceiling());
        let _ = self.nodes[new].acceptor.raise_floor(ceiling, now, ());
        self.run_node(new);
        self.sync(new);
        self.voter_change.set_compared(new, old);
    }

    fn copy_row(&mut self, from: usize, to: usize, key: &Key, purpose: FetchPurpose) {
        let Some(StoredRow { op, upd, ballot }) = self.nodes[from].table.rows.get(key).cloned() else { return };
        let mine = self.stored(to, key);
        // A repair copies newer versions only. A new voter also copies a row of the same version that was chosen again at a higher ballot.
        let was_chosen_again = ballot > upd && mine.row.as_ref().is_none_or(|row| row.ballot < ballot);
        let is_newer = should_fetch(upd, mine.row.as_ref().map(|row| row.upd), mine.floor);
        if is_newer || (was_chosen_again && purpose == FetchPurpose::VoterChange) {
            self.install(to, &address(key), Record { ballot, upd, op, lineage: Lineage::default() });
            self.run_node(to);
        }
    }

    /// The live rows of `to` that `from` has deleted, and whose tombstones it has collected up to the GC floor `floor`.
    fn deleted_since(&self, from: usize, to: usize, floor: Ballot) -> Vec<Key> {
        let (theirs, mine) = (&self.nodes[from].table.rows, &self.nodes[to].table.rows);
        let is_deleted = |&(key, row): &(&Key, &StoredRow)| {
            row.op != Op::Del && was_collected_by_peer(row.ballot, theirs.get(key).map(|row| row.upd), floor)
        };
        mine.iter().filter(is_deleted).map(|(key, _)| key.clone()).collect()
    }

    /// Raises the GC floor of the fetching node to the source's, and drops the rows that the source has deleted. Returns false if that has
    /// to wait, because the node has open votes up to that floor.
    fn try_adopt_floor(&mut self, fetch: &mut Fetch) -> bool {
        let Fetch { from, to, floor, .. } = *fetch;
        if floor <= self.nodes[to].table.floor {
            return true;
        }
        let deleted_keys = fetch.deleted_keys.get_or_insert_with(|| self.deleted_since(from, to, floor));
        self.nodes[to].acceptor.refuse_upto(&shard(), floor);
        self.run_node(to);
        self.sync(to);
        let is_settled = self.nodes[to].acceptor.is_settled(&shard(), floor);
        if is_settled {
            self.raise_floor(to, floor, deleted_keys);
        }
        is_settled
    }
}
