//! Changes of voters in the test worlds, one after the other. Each is a joint epoch, in which new voters compare their rows with old ones
//! as `quorum/voters/scan.rs` does, and then the next epoch. Rows are copied a few at a time, and anything may happen in between.
//!
//! This file has no tests: it adds these steps to `World`. Sets of nodes are bits, with bit n for node n. A *scan* is the comparison
//! of a joint epoch, and a *repair* is an ordinary fetch of missed rows. `pump(n)` carries out node n's queued actions and writes its
//! journal, and `sync(n)` makes that journal durable.

use super::world::{Fault, World, address, shard};
use crate::replication::register::tests::{Voters, nodes};
use crate::replication::register::{Lineage, Record};
use crate::store::update::Op;
use crate::store::{StoredRow, is_forgotten, is_missed};
use crate::types::{Ballot, Key};

/// Rows copied in one step.
const ROWS_AT_ONCE: usize = 3;

/// The progress of the latest change of voters.
#[derive(Clone)]
pub(super) struct Changing {
    pub(super) voters: Voters,
    /// With whom each node has compared its rows in this epoch, as bits.
    compared: Vec<u8>,
    copying: Option<Copying>,
}

/// One node fetches what is newer on another.
#[derive(Clone)]
struct Copying {
    from: usize,
    to: usize,
    /// Whether this is the comparison of a joint epoch.
    is_scan: bool,
    /// The keys that are yet to be fetched.
    left: Vec<Key>,
    /// The other node's GC floor when the copy began.
    floor: Ballot,
    /// The keys that the other node has deleted and garbage-collected. `None` until all rows are fetched.
    forgotten: Option<Vec<Key>>,
}

impl Changing {
    pub(super) fn new(voters: Voters, nodes: usize) -> Self {
        Self { voters, compared: vec![0; nodes], copying: None }
    }
}

impl World {
    /// Publishes the next epoch, whose new voters are `next`. As with the real configuration's register, that succeeds only if a quorum
    /// has installed the previous epoch.
    fn publish(&mut self, next: u8) {
        let latest = self.changing.voters;
        if latest.quorums().is_met(|n| self.nodes[n].voters == latest) {
            self.changing = Changing::new(latest.then(next), self.nodes.len());
        }
    }

    /// Begins a change to these voters, unless one is under way.
    pub(super) fn change_voters(&mut self, next: u8) {
        let latest = self.changing.voters;
        if !latest.is_joint() && latest.new != next {
            self.publish(next);
        }
    }

    /// A node hears of the latest epoch.
    pub(super) fn begin_latest(&mut self, n: usize) {
        let latest = self.changing.voters;
        if self.nodes[n].voters != latest {
            self.nodes[n].voters = latest;
            let now = self.now(n);
            self.nodes[n].proposer.set_electorate(now, latest.quorums());
            self.begin_epoch(n);
            self.pump(n);
        }
    }

    /// In a joint epoch, records the node's open votes as `inherited`: they must be decided before another node scans its rows. Drops
    /// the open votes if the node no longer votes.
    pub(super) fn begin_epoch(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let voters = node.voters;
        let open = node.acceptor.all_pending().filter(|_| voters.is_joint());
        node.inherited = open.map(|(address, ballot)| (address.key, ballot)).collect();
        for (address, _) in node.acceptor.let_go(|_| voters.has(n)) {
            node.inherited.remove(&address.key);
        }
    }

    /// Node `n` has crashed. It loses its comparisons, finished or not, since they are kept in memory only.
    pub(super) fn forget_comparisons(&mut self, n: usize) {
        let Changing { compared, copying, .. } = &mut self.changing;
        compared[n] = 0;
        copying.take_if(|copying| copying.from == n || copying.to == n);
    }

    /// Whether each vote that node `n` had open when the joint epoch began is decided: its row has that ballot or a higher one.
    fn has_settled(&self, n: usize) -> bool {
        let node = &self.nodes[n];
        node.inherited.iter().all(|(key, open)| node.table.get(key).ballot() >= *open)
    }

    /// Takes the next step that the change waits for. `at` selects one if there are several.
    pub(super) fn go_on_changing(&mut self, at: usize) {
        let Changing { voters, compared, copying } = &self.changing;
        let voters = *voters;
        if copying.is_some() {
            return self.copy();
        }
        if !voters.is_joint() {
            return;
        }
        // End the joint epoch once a majority of the new voters have each compared their rows with a majority of the old ones.
        if voters.is_level(compared) || self.fault == Some(Fault::NoScan) {
            return self.publish(voters.new);
        }
        let may_compare = |new: usize, old: usize| {
            let has_begun = |n: usize| self.nodes[n].voters == voters;
            let is_settled = || self.has_settled(old) || self.fault == Some(Fault::ScanBeforeSettling);
            compared[new] & 1 << old == 0 && has_begun(new) && has_begun(old) && is_settled()
        };
        let pairs = nodes(voters.new).flat_map(|new| nodes(voters.old).map(move |old| (new, old)));
        let pairs: Vec<_> = pairs.filter(|(new, old)| may_compare(*new, *old)).collect();
        match pairs.get(at % pairs.len().max(1)) {
            Some((new, old)) if new == old => self.changing.compared[*new] |= 1 << old,
            Some((new, old)) => self.begin_copying(*old, *new, true),
            None => {}
        }
    }

    /// Begins a repair, in which node `to` fetches the rows that are newer on `from`, unless a fetch is under way.
    pub(super) fn repair(&mut self, from: usize, to: usize) {
        if from != to && self.changing.copying.is_none() {
            self.begin_copying(from, to, false);
        }
    }

    fn begin_copying(&mut self, from: usize, to: usize, is_scan: bool) {
        let table = &self.nodes[from].table;
        let (left, floor) = (table.rows.keys().cloned().collect(), table.floor);
        self.changing.copying = Some(Copying { from, to, is_scan, left, floor, forgotten: None });
    }

    pub(super) fn is_copying(&self) -> bool {
        self.changing.copying.is_some()
    }

    /// Takes one step of the fetch under way: copies a few rows, and after the last one adopts the source's GC floor if that is higher.
    pub(super) fn copy(&mut self) {
        let Some(mut copying) = self.changing.copying.take() else { return };
        let Copying { from, to, is_scan, floor, .. } = copying;
        for key in copying.left.drain(..copying.left.len().min(ROWS_AT_ONCE)) {
            self.copy_row(from, to, &key, is_scan);
        }
        let is_fetched = copying.left.is_empty();
        if is_fetched && floor > self.nodes[to].table.floor {
            let forgotten = copying.forgotten.get_or_insert_with(|| self.deleted_since(from, to, floor)).clone();
            if !self.adopt_floor(to, floor, &forgotten) {
                self.changing.copying = Some(copying);
                return;
            }
        }
        if !is_fetched {
            self.changing.copying = Some(copying);
        } else if is_scan {
            // The old voter may have promised any ballot up to its ceiling. The new one keeps those promises, by raising its promise floor.
            let ceiling = self.nodes[from].acceptor.ceiling();
            let now = self.now(to);
            let _ = self.nodes[to].acceptor.raise_floor(ceiling, now, ());
            self.pump(to);
            self.sync(to);
            self.changing.compared[to] |= 1 << from;
        }
    }

    fn copy_row(&mut self, from: usize, to: usize, key: &Key, is_scan: bool) {
        let Some(StoredRow { op, upd, ballot }) = self.nodes[from].table.rows.get(key).cloned() else { return };
        let mine = self.stored(to, key);
        // A repair copies newer versions only. A scan also copies a row of the same version that was chosen again at a higher ballot.
        let is_raised = is_scan && ballot > upd && mine.row.as_ref().is_none_or(|row| row.ballot < ballot);
        if is_missed(upd, mine.row.as_ref().map(|row| row.upd), mine.floor) || is_raised {
            self.install(to, &address(key), Record { ballot, upd, op, lineage: Lineage::default() });
            self.pump(to);
        }
    }

    /// The live rows of `to` that `from` has deleted, and whose tombstones it has collected up to the GC floor `floor`.
    fn deleted_since(&self, from: usize, to: usize, floor: Ballot) -> Vec<Key> {
        let (theirs, mine) = (&self.nodes[from].table.rows, &self.nodes[to].table.rows);
        let is_deleted = |&(key, row): &(&Key, &StoredRow)| {
            row.op != Op::Del && is_forgotten(row.ballot, theirs.get(key).map(|row| row.upd), floor)
        };
        mine.iter().filter(is_deleted).map(|(key, _)| key.clone()).collect()
    }

    /// Raises the GC floor of node `n`, and drops the rows `forgotten`. Returns false instead if votes up to the floor are still open.
    fn adopt_floor(&mut self, n: usize, floor: Ballot, forgotten: &[Key]) -> bool {
        self.nodes[n].acceptor.refuse_upto(&shard(), floor);
        self.pump(n);
        self.sync(n);
        let is_settled = self.nodes[n].acceptor.is_settled(&shard(), floor);
        if is_settled {
            self.raise_floor(n, floor, forgotten);
        }
        is_settled
    }
}
