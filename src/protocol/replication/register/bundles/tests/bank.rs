//! The clients of the randomized tests of transactions, and the checks of their answers. The workload makes errors visible in three ways:
//!
//! - *Transfers* move thousands between accounts and increment a counter in the same transaction, while single-key *deposits* add one to
//!   an account. So a partial, duplicated or lost transfer shows in the sums.
//! - Two *exclusive keys* are each written only if the other is absent. If both are present, a client acted on stale state (write skew).
//! - Two *ordered keys* are incremented by clients that wait for the first before they request the second. No reader may see the second
//!   ahead of the first.
//!
//! The *extended* workload has a fourth node, changes of voters and garbage collection. There the exclusive keys are deleted again and
//! again, and each transfer writes one more key, the *note*, which other clients overwrite with local writes.
//!
//! `n` is always the index of the node that a client uses.

use std::collections::HashMap;

use super::world::{Answer, Fault, VOTERS, World, key};
use super::{TEST_TIMEOUT, adds_if_absent, adds_to};
use crate::replication::register::OpId;
use crate::replication::register::tests::{counter_value, nodes};
use crate::store::StoredRow;
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Change, Condition, Op, Outcome, Update, Verdict};
use crate::types::{Ballot, Value};

pub(super) const ACCOUNTS: [&str; 3] = ["a", "b", "c"];
/// Counts the transfers.
const COUNTER: &str = "n";
const TRANSFER_AMOUNT: i64 = 1_000;
/// At most one of them is present at any time.
pub(super) const EXCLUSIVE_KEYS: [&str; 2] = ["x", "y"];
/// The second never exceeds the first.
pub(super) const ORDERED_KEYS: [&str; 2] = ["p", "q"];
/// The note that the last transfer or local write left.
pub(super) const NOTE_KEY: &str = "z";
/// How far each node's clock is ahead of that of the node before.
const CLOCK_SKEW_NANOS: i64 = 40_000_000;
/// `converge` makes at most this many passes, each with this many steps of the change of voters.
const CONVERGE_PASSES_MAX: usize = 200;
const STEPS_PER_PASS: usize = 8;
/// The number of nodes in the extended workload.
pub(super) const EXTENDED_NODES: usize = 4;

/// What had been acknowledged when a client asked: the counts of transfers and of deposits, and the note's version. The answer must show
/// at least that.
#[derive(Clone, Copy)]
pub(super) struct Acknowledged {
    transfers: i64,
    deposits: i64,
    note: Ballot,
}

/// The kind of a request, which decides how its answer is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    Transfer,
    /// A single-key write that adds one to an account.
    Deposit,
    /// An increment of the first of the `ORDERED_KEYS`. Its answer triggers the increment of the second.
    FirstOrderedKey,
    Snapshot,
    Other,
}

/// How many writes of one kind were requested, and how many of those acknowledged.
#[derive(Debug, Default)]
struct Counts {
    requested: i64,
    acknowledged: i64,
}

impl Counts {
    /// Whether this many may have taken effect: every acknowledged one has, and any other may have.
    fn allows(&self, applied: i64) -> bool {
        (self.acknowledged..=self.requested).contains(&applied)
    }
}

/// The clients, and the state that their answers are checked against.
pub(super) struct Bank {
    pub(super) world: World,
    /// The requests that have no answer yet.
    pub(super) unanswered: HashMap<OpId, (RequestKind, Acknowledged)>,
    transfers: Counts,
    deposits: Counts,
    /// The latest version of the note that any client has seen.
    note: Ballot,
}

/// The value of a note from a local write: its own version, which it keeps.
fn local_note(upd: Ballot) -> Value {
    Value::from(format!("local {}", upd.0).into_bytes())
}

impl Bank {
    pub(super) fn new(nodes: usize, fault: Option<Fault>) -> Self {
        let world = World { clock_skew: CLOCK_SKEW_NANOS, ..World::new(nodes, fault) };
        Self {
            world,
            unanswered: HashMap::new(),
            transfers: Counts::default(),
            deposits: Counts::default(),
            note: Ballot::ZERO,
        }
    }

    /// Whether this is the extended workload, which has more nodes than initial voters.
    fn is_extended(&self) -> bool {
        self.world.nodes.len() > VOTERS
    }

    pub(super) fn transact(&mut self, n: usize, kind: RequestKind, transaction: Transaction) {
        let acknowledged_before = self.acknowledged_so_far();
        let id = self.world.transact(n, transaction, TEST_TIMEOUT);
        self.unanswered.insert(id, (kind, acknowledged_before));
    }

    fn acknowledged_so_far(&self) -> Acknowledged {
        Acknowledged { transfers: self.transfers.acknowledged, deposits: self.deposits.acknowledged, note: self.note }
    }

    /// Moves `TRANSFER_AMOUNT` between two accounts, given as indexes into `ACCOUNTS`. If they are equal, it goes to the next account.
    pub(super) fn transfer(&mut self, n: usize, from: usize, to: usize) {
        self.transfers.requested += 1;
        let (from, to) = (ACCOUNTS[from], ACCOUNTS[if from == to { (to + 1) % ACCOUNTS.len() } else { to }]);
        let mut then = vec![
            (key(from), Change::Add(-TRANSFER_AMOUNT)),
            (key(to), Change::Add(TRANSFER_AMOUNT)),
            (key(COUNTER), Change::Add(1)),
        ];
        if self.is_extended() {
            then.insert(
                0,
                (key(NOTE_KEY), Change::Put(Value::from(self.transfers.requested.to_string().into_bytes()))),
            );
        }
        self.transact(n, RequestKind::Transfer, Transaction { then, ..Transaction::default() });
    }

    /// Writes one exclusive key if the other is absent.
    pub(super) fn write_exclusive_key(&mut self, n: usize, key_index: usize) {
        self.transact(n, RequestKind::Other, adds_if_absent(EXCLUSIVE_KEYS[key_index], EXCLUSIVE_KEYS[1 - key_index]));
    }

    /// Deletes one exclusive key, in a single-key round.
    pub(super) fn delete_exclusive_key(&mut self, n: usize, key_index: usize) {
        self.world.propose(n, &key(EXCLUSIVE_KEYS[key_index]), Update::del(), TEST_TIMEOUT);
    }

    pub(super) fn delete_exclusive_keys_and_note(&mut self, n: usize) {
        let then = EXCLUSIVE_KEYS.iter().chain([&NOTE_KEY]).map(|name| (key(name), Change::Del)).collect();
        self.transact(n, RequestKind::Other, Transaction { then, ..Transaction::default() });
    }

    pub(super) fn delete_exclusive_key_locally(&mut self, n: usize, key_index: usize) {
        self.world.write_locally(n, &key(EXCLUSIVE_KEYS[key_index]), |_| Op::Del);
    }

    pub(super) fn write_note_locally(&mut self, n: usize) {
        self.world.write_locally(n, &key(NOTE_KEY), |upd| Op::Put(local_note(upd)));
    }

    /// Increments `ORDERED_KEYS[key_index]`.
    pub(super) fn increment_ordered_key(&mut self, n: usize, key_index: usize) {
        self.transact(
            n,
            if key_index == 0 { RequestKind::FirstOrderedKey } else { RequestKind::Other },
            adds_to(&[ORDERED_KEYS[key_index]]),
        );
    }

    /// Reads all keys of the workload in one read-only transaction.
    pub(super) fn snapshot(&mut self, n: usize) {
        self.transact(n, RequestKind::Snapshot, self.read_of_all_keys());
    }

    /// The same in a transaction that would write under a condition that never holds. So it begins with a Prepare instead of a Read.
    pub(super) fn snapshot_with_prepare(&mut self, n: usize) {
        let transaction = Transaction {
            when: vec![(key(COUNTER), Condition::UpdIs(Ballot(1)))],
            then: vec![(key(COUNTER), Change::Del)],
            otherwise: self.read_of_all_keys().then,
        };
        self.transact(n, RequestKind::Snapshot, transaction);
    }

    /// `check_snapshot` relies on the order of the keys.
    fn read_of_all_keys(&self) -> Transaction {
        let mut names = [&ACCOUNTS[..], &[COUNTER], &ORDERED_KEYS].concat();
        if self.is_extended() {
            names.extend([EXCLUSIVE_KEYS[0], EXCLUSIVE_KEYS[1], NOTE_KEY]);
        }
        Transaction::read(names.into_iter().map(key))
    }

    pub(super) fn deposit(&mut self, n: usize, account: usize) {
        self.deposits.requested += 1;
        let acknowledged_before = self.acknowledged_so_far();
        let id = self.world.propose(n, &key(ACCOUNTS[account]), Update::always(Change::Add(1)), TEST_TIMEOUT);
        self.unanswered.insert(id, (RequestKind::Deposit, acknowledged_before));
    }

    /// Runs the world without losses or crashes, until no work and no answers are left.
    pub(super) fn run_until_idle(&mut self) {
        self.world.run_until_idle();
        // A client that has incremented the first ordered key goes on to the second.
        while !self.world.answers.is_empty() {
            self.process_answers();
            self.world.run_until_idle();
        }
    }

    /// Processes the answers that clients got since the last call.
    pub(super) fn process_answers(&mut self) {
        for (id, answer) in std::mem::take(&mut self.world.answers) {
            // The single-key deletions of an exclusive key are not tracked.
            let Some((kind, acknowledged_before)) = self.unanswered.remove(&id) else { continue };
            match (kind, answer) {
                (RequestKind::Deposit, Answer::Update(Outcome { verdict: Verdict::Written, .. })) => {
                    self.deposits.acknowledged += 1;
                }
                (RequestKind::Transfer, Answer::Transaction(transacted)) => {
                    let counter = transacted.outcomes.last().unwrap();
                    check_counter(acknowledged_before, counter);
                    self.transfers.acknowledged += 1;
                    // In the extended workload, a transfer's first write is the note.
                    if self.is_extended()
                        && let Some(note) = &transacted.outcomes[0].after
                    {
                        self.note = self.note.max(note.upd);
                    }
                }
                (RequestKind::FirstOrderedKey, Answer::Transaction(_)) => {
                    let any_node = id.0 as usize % self.world.nodes.len();
                    self.increment_ordered_key(any_node, 1);
                }
                (RequestKind::Snapshot, Answer::Transaction(transacted)) => {
                    self.check_snapshot(acknowledged_before, &transacted);
                }
                _ => {}
            }
        }
    }

    /// Checks a snapshot of all keys that a client got. In each outcome, `before` is the row that was read.
    fn check_snapshot(&mut self, acknowledged_before: Acknowledged, snapshot: &TransactionOutcome) {
        let (accounts, others) = snapshot.outcomes.split_at(ACCOUNTS.len());
        let [counter, first_ordered, second_ordered, extended @ ..] = others else {
            panic!("keys are missing: {snapshot:?}")
        };
        check_counter(acknowledged_before, counter);
        let value = |outcome: &Outcome| counter_value(outcome.before.as_ref());
        // Transfers do not change the sum of the accounts, so it counts the deposits.
        let (sum, possible) =
            (accounts.iter().map(value).sum::<i64>(), acknowledged_before.deposits..=self.deposits.requested);
        assert!(possible.contains(&sum), "the accounts add up to {sum}, expected {possible:?}: {snapshot:?}");
        assert!(
            value(first_ordered) >= value(second_ordered),
            "the second ordered key is ahead of the first: {snapshot:?}"
        );
        let [exclusive_x, exclusive_y, note] = extended else { return };
        assert!(
            exclusive_x.before.is_none() || exclusive_y.before.is_none(),
            "both exclusive keys are present (write skew): {snapshot:?}"
        );
        if let Some(row) = &note.before {
            assert!(
                row.upd >= acknowledged_before.note,
                "the note went back from {} to {}: {snapshot:?}",
                acknowledged_before.note,
                row.upd
            );
            self.note = self.note.max(row.upd);
        }
    }

    /// Finishes a change of voters that is under way, and has each voter fetch what it has missed.
    pub(super) fn converge(&mut self) {
        for _ in 0..CONVERGE_PASSES_MAX {
            self.run_until_idle();
            if !self.world.voter_change.voters.is_joint() {
                break;
            }
            self.world.advance_voter_change_by(STEPS_PER_PASS);
        }
        let voters = self.world.voter_change.voters;
        assert!(!voters.is_joint(), "a change of voters must end once nothing fails");
        self.finish_fetch();
        for from in nodes(voters.new) {
            for to in nodes(voters.new) {
                self.world.repair(from, to);
                self.finish_fetch();
            }
        }
    }

    /// Completes the fetch of rows from one node by another, if one is under way.
    fn finish_fetch(&mut self) {
        while self.world.is_fetching() {
            self.world.advance_fetch();
            self.run_until_idle();
        }
    }

    /// Stops all failures and lets the cluster finish its work. Then reads all keys through every node, and checks the final state.
    pub(super) fn heal_and_check(mut self) {
        self.run_until_idle();
        if self.is_extended() {
            self.converge();
        }
        let unanswered = self.unanswered.len();
        for n in 0..self.world.nodes.len() {
            if n % 2 == 1 {
                self.snapshot_with_prepare(n);
            } else {
                self.snapshot(n);
            }
            self.run_until_idle();
        }
        assert_eq!(self.unanswered.len(), unanswered, "every read must be answered once nothing fails");
        assert!((0..self.world.nodes.len()).all(|n| !self.world.holds_reads(n)), "no local read may wait any more");
        for voter in nodes(self.world.voter_change.voters.new) {
            self.check_rows(voter);
        }
        self.check_local_writes();
    }

    /// Checks what a voter holds in the end against what clients requested and were told.
    fn check_rows(&self, n: usize) {
        let table = &self.world.nodes[n].table;
        let row = |name: &str| table.get(&key(name)).row.and_then(StoredRow::into_row);
        let value = |name: &str| counter_value(row(name).as_ref());
        assert!(!EXCLUSIVE_KEYS.iter().all(|name| value(name) > 0), "both exclusive keys are present (write skew)");
        let (transfers, deposits) = (value(COUNTER), ACCOUNTS.iter().map(|name| value(name)).sum::<i64>());
        assert!(self.transfers.allows(transfers), "{transfers} transfers took effect, of {:?}", self.transfers);
        assert!(self.deposits.allows(deposits), "{deposits} deposits took effect, of {:?}", self.deposits);
        if !self.is_extended() {
            return;
        }
        for (key, latest) in &self.world.latest_chosen {
            let op = table.get(key).row.map_or(Op::Del, |row| row.op);
            assert_eq!(op, latest.op, "node {n} must hold the latest chosen record of {key}, {latest:?}");
        }
        if let Some(row) = row(NOTE_KEY).filter(|row| row.value.as_bytes().starts_with(b"local")) {
            assert_eq!(row.value, local_note(row.upd), "a local write must keep its version");
        }
    }

    /// Checks that each acknowledged local write was chosen or superseded, unless a GC floor has passed it.
    fn check_local_writes(&self) {
        let floor = self.world.nodes.iter().map(|node| node.table.floor).max();
        for (key, upd) in &self.world.acknowledged_local_writes {
            let latest = self.world.latest_chosen.get(key).map(|record| record.upd);
            assert!(
                latest.max(floor) >= Some(*upd),
                "the local write {upd} of {key} is lost; the latest is {latest:?}"
            );
        }
    }
}

/// Checks that the counter that a request read includes every transfer that was acknowledged before the request.
fn check_counter(acknowledged_before: Acknowledged, counter: &Outcome) {
    let transfers = counter_value(counter.before.as_ref());
    assert!(
        transfers >= acknowledged_before.transfers,
        "{transfers} transfers seen, but {} acknowledged before",
        acknowledged_before.transfers
    );
}
