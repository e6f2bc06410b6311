//! Randomized tests of transactions beside single-key rounds. A seed decides the order, loss and duplication of messages, and the
//! crashes. The workload makes errors visible in three ways:
//!
//! - Transfers move thousands between accounts and increment a counter in the same transaction, while single writes add ones. So a
//!   partial, duplicated or lost transfer shows in the sums.
//! - Two keys, the *sides*, are each written only if the other is absent. One of them stays absent, unless a client acts on stale state.
//! - Two keys, the *steps*, are incremented by clients that wait for the first before they request the second. No reader may see
//!   the second ahead of the first.
//!
//! In the *wider* world, voters also change and tombstones are garbage-collected. There the sides are deleted again and again, and
//! each transfer writes a *note*, which other clients overwrite with local writes.
//!
//! `world.rs` has the nodes and the network, and `Bank` below has the clients. `n` is always the index of the node that a client uses.

mod changes;
mod every;
mod floors;
mod outbox;
mod slow;
mod table;
mod wide;
mod world;

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestError, TestRng, TestRunner};

use self::world::{Answer, Fault, VOTERS, World, key};
use super::resolve::{Promise, Resolved, resolve, snapshot};
use super::{Bundle, BundleBody, BundleMessage};
use crate::cluster::membership::Quorums;
use crate::replication::register::tests::{nodes, number};
use crate::replication::register::{Lineage, OpId, Record, Vote};
use crate::store::transaction::{Transacted, Transaction};
use crate::store::update::{Change, Condition, Op, Outcome, Update, Verdict};
use crate::types::{Ballot, Value};

const ACCOUNTS: [&str; 3] = ["a", "b", "c"];
/// Counts the transfers.
const COUNT: &str = "n";
/// The amount of each transfer.
const MOVED: i64 = 1_000;
/// At most one of them is there at any time.
const SIDES: [&str; 2] = ["x", "y"];
/// The second never exceeds the first.
const STEPS: [&str; 2] = ["p", "q"];
/// The note that the last transfer or local write left.
const NOTE: &str = "z";
const TEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How far clocks are apart, in nanoseconds.
const APART: i64 = 40_000_000;
/// The number of nodes in the wider world.
const NODES: usize = 4;
/// The sets of voters that the wider world may change to. Bit n stands for node n.
const ELECTORATES: [u8; 6] = [0b0111, 0b1011, 0b1110, 0b1111, 0b1100, 0b1000];

/// What had been acknowledged when a client asked: the counts of transfers and of added ones, and the note's version. The answer must show
/// at least that.
#[derive(Clone, Copy)]
struct Known {
    transfers: i64,
    ones: i64,
    note: Ballot,
}

/// The kind of a request, which decides how its answer is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asked {
    Transfer,
    /// A single-key write that adds one to an account.
    One,
    /// An increment of the first of the `STEPS`. Its answer triggers the increment of the second.
    Step,
    Snapshot,
    Other,
}

/// The clients, and the state that their answers are checked against.
struct Bank {
    world: World,
    /// The requests that have no answer yet.
    asked: HashMap<OpId, (Asked, Known)>,
    /// How many transfers were acknowledged, and how many were requested.
    transfers: (i64, i64),
    /// The same for the single writes that add one.
    ones: (i64, i64),
    /// The latest version of the note that anybody was told of.
    note: Ballot,
}

/// The value of a note from a local write: its own version, which it keeps.
fn local_note(upd: Ballot) -> Value {
    Value::from(format!("local {}", upd.0).into_bytes())
}

impl Bank {
    fn new(nodes: usize, fault: Option<Fault>) -> Self {
        let world = World { apart: APART, ..World::new(nodes, fault) };
        Self { world, asked: HashMap::new(), transfers: (0, 0), ones: (0, 0), note: Ballot::ZERO }
    }

    /// Whether this is the wider world, which has more nodes than initial voters.
    fn is_wide(&self) -> bool {
        self.world.nodes.len() > VOTERS
    }

    fn transact(&mut self, n: usize, asked: Asked, transaction: Transaction) {
        let known = self.known();
        let id = self.world.transact(n, transaction, TEST_TIMEOUT);
        self.asked.insert(id, (asked, known));
    }

    fn known(&self) -> Known {
        Known { transfers: self.transfers.0, ones: self.ones.0, note: self.note }
    }

    /// Moves `MOVED` between two accounts, given as indexes into `ACCOUNTS`.
    fn transfer(&mut self, n: usize, from: usize, to: usize) {
        self.transfers.1 += 1;
        let (from, to) = (ACCOUNTS[from], ACCOUNTS[if from == to { (to + 1) % ACCOUNTS.len() } else { to }]);
        let mut then =
            vec![(key(from), Change::Add(-MOVED)), (key(to), Change::Add(MOVED)), (key(COUNT), Change::Add(1))];
        if self.is_wide() {
            then.insert(0, (key(NOTE), Change::Put(Value::from(self.transfers.1.to_string().into_bytes()))));
        }
        self.transact(n, Asked::Transfer, Transaction { then, ..Transaction::default() });
    }

    /// Writes one side if the other is absent.
    fn take(&mut self, n: usize, side: usize) {
        self.transact(n, Asked::Other, takes(SIDES[side], SIDES[1 - side]));
    }

    /// Deletes `SIDES[side]` in a single-key round. An index past the end deletes both sides and the note, in a transaction.
    fn leave(&mut self, n: usize, side: usize) {
        match SIDES.get(side) {
            Some(side) => drop(self.world.propose(n, &key(side), Update::del(), TEST_TIMEOUT)),
            None => {
                let then = SIDES.iter().chain([&NOTE]).map(|name| (key(name), Change::Del)).collect();
                self.transact(n, Asked::Other, Transaction { then, ..Transaction::default() });
            }
        }
    }

    /// Makes a local write that deletes `SIDES[what]`. An index past the end overwrites the note.
    fn write_locally(&mut self, n: usize, what: usize) {
        match SIDES.get(what) {
            Some(side) => self.world.write_locally(n, &key(side), |_| Op::Del),
            None => self.world.write_locally(n, &key(NOTE), |upd| Op::Put(local_note(upd))),
        }
    }

    /// Increments `STEPS[step]`.
    fn count_up(&mut self, n: usize, step: usize) {
        self.transact(n, if step == 0 { Asked::Step } else { Asked::Other }, adds_to(&[STEPS[step]]));
    }

    /// Reads all keys. With `as_writer`, it does so in a transaction that would write under a condition that never holds.
    fn snapshot(&mut self, n: usize, as_writer: bool) {
        let names = ACCOUNTS.iter().chain([&COUNT]).chain(&STEPS).chain(&SIDES).chain([&NOTE]);
        let names = names.take(if self.is_wide() { usize::MAX } else { ACCOUNTS.len() + 1 + STEPS.len() });
        let mut transaction = Transaction::read(names.map(|name| key(name)));
        if as_writer {
            transaction.otherwise = std::mem::take(&mut transaction.then);
            transaction.when = vec![(key(COUNT), Condition::UpdIs(Ballot(1)))];
            transaction.then = vec![(key(COUNT), Change::Del)];
        }
        self.transact(n, Asked::Snapshot, transaction);
    }

    fn add(&mut self, n: usize, account: usize) {
        self.ones.1 += 1;
        let known = self.known();
        let id = self.world.propose(n, &key(ACCOUNTS[account]), Update::always(Change::Add(1)), TEST_TIMEOUT);
        self.asked.insert(id, (Asked::One, known));
    }

    /// Runs the world without losses or crashes, until no work and no answers are left.
    fn rest(&mut self) {
        self.world.rest();
        // A client that hears of the first step asks for the second.
        while !self.world.answers.is_empty() {
            self.hear();
            self.world.rest();
        }
    }

    /// Processes the answers that clients got since the last call.
    fn hear(&mut self) {
        for (id, answer) in std::mem::take(&mut self.world.answers) {
            // A client that deletes a side waits for nothing.
            let Some((asked, known)) = self.asked.remove(&id) else { continue };
            match (asked, answer) {
                (Asked::One, Answer::One(Outcome { verdict: Verdict::Written, .. })) => self.ones.0 += 1,
                (Asked::Transfer, Answer::Several(transacted)) => {
                    self.hold_count(known, transacted.outcomes.last().unwrap());
                    self.transfers.0 += 1;
                    let note = transacted.outcomes.first().filter(|_| self.is_wide());
                    self.note =
                        note.and_then(|note| note.after.as_ref()).map_or(self.note, |row| self.note.max(row.upd));
                }
                (Asked::Step, Answer::Several(_)) => self.count_up(id.0 as usize % self.world.nodes.len(), 1),
                (Asked::Snapshot, Answer::Several(transacted)) => self.hold(known, &transacted),
                _ => {}
            }
        }
    }

    /// Checks that the counter includes every transfer that was acknowledged before the request.
    fn hold_count(&self, known: Known, count: &Outcome) {
        let transfers = number(count.before.as_ref());
        assert!(transfers >= known.transfers, "{transfers} transfers seen, {} acknowledged before", known.transfers);
    }

    /// Checks a snapshot of all keys that a client got.
    fn hold(&mut self, known: Known, transacted: &Transacted) {
        let (accounts, rest) = transacted.outcomes.split_at(ACCOUNTS.len());
        self.hold_count(known, &rest[0]);
        let sum: i64 = accounts.iter().map(|account| number(account.before.as_ref())).sum();
        assert!(
            sum >= known.ones && sum <= self.ones.1,
            "{sum} of {} to {} ones: {transacted:?}",
            known.ones,
            self.ones.1
        );
        // `rest` has the counter first, and then the two steps.
        let steps = [1, 2].map(|at| number(rest[at].before.as_ref()));
        assert!(steps[0] >= steps[1], "{steps:?}: the second step was seen, and not the first that came before it");
        // After the counter and the two steps. Only the wider world reads these keys.
        let [_, _, _, x, y, note] = rest else { return };
        assert!(x.before.is_none() || y.before.is_none(), "each was written as the other was absent: {transacted:?}");
        if let Some(row) = &note.before {
            assert!(row.upd >= known.note, "a note of {}, and {} was known: {transacted:?}", row.upd, known.note);
            self.note = self.note.max(row.upd);
        }
    }

    /// Finishes a change of voters that is under way, and has each voter fetch what it has missed.
    fn level(&mut self) {
        for _ in 0..200 {
            self.rest();
            if !self.world.changing.voters.is_joint() {
                break;
            }
            // The argument selects one of the steps that the change could take next, so try several.
            (0..8).for_each(|at| self.world.go_on_changing(at));
        }
        let voters = self.world.changing.voters;
        assert!(!voters.is_joint(), "a healed world ends a change of voters");
        let pairs = nodes(voters.new).flat_map(|from| nodes(voters.new).map(move |to| (from, to)));
        for (from, to) in pairs.collect::<Vec<_>>() {
            while self.world.is_copying() {
                self.world.copy();
                self.rest();
            }
            self.world.repair(from, to);
        }
        while self.world.is_copying() {
            self.world.copy();
            self.rest();
        }
    }

    /// Checks what the voters hold in the end against what clients requested and were told.
    fn check(&self) {
        for n in nodes(self.world.changing.voters.new) {
            let table = &self.world.nodes[n].table;
            let row = |name: &str| table.get(&key(name)).row.and_then(crate::store::StoredRow::into_row);
            let value = |name: &str| number(row(name).as_ref());
            let taken = SIDES.map(|side| value(side) > 0);
            assert_ne!(taken, [true; 2], "each was written as the other was absent");
            let (transfers, ones) = (value(COUNT), ACCOUNTS.iter().map(|name| value(name)).sum::<i64>());
            assert!(
                transfers >= self.transfers.0 && transfers <= self.transfers.1,
                "{transfers} of {:?}",
                self.transfers
            );
            assert!(ones >= self.ones.0 && ones <= self.ones.1, "{ones} of {:?}", self.ones);
            if !self.is_wide() {
                continue;
            }
            for (key, latest) in &self.world.latest {
                let op = table.get(key).row.map_or(Op::Del, |row| row.op);
                assert_eq!(op, latest.op, "{key} on node {n}, and {latest:?} was chosen");
            }
            if let Some(row) = row(NOTE).filter(|row| row.value.as_bytes().starts_with(b"local")) {
                assert_eq!(row.value, local_note(row.upd), "a local write keeps its version");
            }
        }
        // Each acknowledged local write was chosen or superseded, unless a GC floor has passed it.
        for (key, upd) in &self.world.accepted {
            let floor = self.world.nodes.iter().map(|node| node.table.floor).max();
            let latest = self.world.latest.get(key).map(|record| record.upd);
            assert!(latest.max(floor) >= Some(*upd), "the local write {upd} of {key} is gone: {latest:?}");
        }
    }
}

/// One random step of a test. In a client's request the first number is its node, and the rest are as in the method of `Bank`. `Deliver`,
/// `Duplicate` and `Lose` take a packet's index, `Sync` and `Crash` a node, and `Tick` milliseconds.
#[derive(Debug, Clone)]
enum Event {
    Transfer(usize, usize, usize),
    Add(usize, usize),
    Take(usize, usize),
    Step(usize),
    Snapshot(usize, bool),
    Deliver(usize),
    Duplicate(usize),
    Lose(usize),
    Sync(usize),
    Crash(usize),
    Tick(u64),
    /// Every node begins to settle its open votes.
    Tidy,
    /// This node receives nothing, while the others deliver all their messages to each other.
    Without(usize),
    /// Deletes one side or both.
    Leave(usize, usize),
    /// A write on one node alone.
    Local(usize, usize),
    /// Begins a change of voters to this entry of `ELECTORATES`.
    Change(usize),
    /// This node installs the latest epoch.
    Begin(usize),
    /// The change of voters takes a step. The number picks one of those that are possible.
    GoOnChanging(usize),
    /// The second node begins to fetch what it has missed from the first.
    Repair(usize, usize),
    /// Collect the tombstones that are older than this many milliseconds.
    Forget(i64),
    /// The garbage collection takes a step.
    GoOnForgetting,
}

fn event(nodes: usize) -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (0..nodes, 0_usize..3, 0_usize..3).prop_map(|(n, from, to)| Event::Transfer(n, from, to)),
        1 => (0..nodes, 0_usize..3).prop_map(|(n, account)| Event::Add(n, account)),
        1 => (0..nodes, 0_usize..2).prop_map(|(n, side)| Event::Take(n, side)),
        1 => (0..nodes).prop_map(Event::Step),
        2 => (0..nodes, any::<bool>()).prop_map(|(n, as_writer)| Event::Snapshot(n, as_writer)),
        40 => any::<usize>().prop_map(Event::Deliver),
        2 => any::<usize>().prop_map(Event::Duplicate),
        2 => any::<usize>().prop_map(Event::Lose),
        16 => (0..nodes).prop_map(Event::Sync),
        1 => (0..nodes).prop_map(Event::Crash),
        3 => (0_u64..600).prop_map(Event::Tick),
        1 => Just(Event::Tidy),
        1 => (0..nodes).prop_map(Event::Without),
    ]
}

/// The events of the wider world.
fn wide_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        60 => event(NODES),
        2 => (0..NODES, 0_usize..2).prop_map(|(n, side)| Event::Take(n, side)),
        3 => (0..NODES, 0_usize..3).prop_map(|(n, side)| Event::Leave(n, side)),
        1 => (0..NODES, 0_usize..3).prop_map(|(n, what)| Event::Local(n, what)),
        1 => (0..ELECTORATES.len()).prop_map(Event::Change),
        4 => (0..NODES).prop_map(Event::Begin),
        6 => any::<usize>().prop_map(Event::GoOnChanging),
        1 => (0..NODES, 0..NODES).prop_map(|(from, to)| Event::Repair(from, to)),
        2 => (1_i64..300).prop_map(Event::Forget),
        8 => Just(Event::GoOnForgetting),
        3 => (0..NODES).prop_map(Event::Without),
    ]
}

fn step(bank: &mut Bank, event: &Event) {
    match *event {
        Event::Transfer(n, from, to) => bank.transfer(n, from, to),
        Event::Add(n, account) => bank.add(n, account),
        Event::Take(n, side) => bank.take(n, side),
        Event::Step(n) => bank.count_up(n, 0),
        Event::Snapshot(n, as_writer) => bank.snapshot(n, as_writer),
        Event::Deliver(at) => bank.world.deliver(at, false),
        Event::Duplicate(at) => bank.world.deliver(at, true),
        Event::Lose(at) if !bank.world.network.is_empty() => {
            let at = at % bank.world.network.len();
            bank.world.network.swap_remove(at);
        }
        Event::Lose(_) => {}
        Event::Sync(n) => bank.world.sync(n),
        Event::Crash(n) => bank.world.crash(n),
        Event::Tick(ms) => bank.world.tick(Duration::from_millis(ms)),
        Event::Tidy => bank.world.tidy(),
        Event::Without(n) => {
            let others: Vec<_> = (0..bank.world.nodes.len()).filter(|other| *other != n).collect();
            bank.world.deliver_among(&others);
        }
        Event::Leave(n, side) => bank.leave(n, side),
        Event::Local(n, what) => bank.write_locally(n, what),
        Event::Change(next) => bank.world.change_voters(ELECTORATES[next]),
        Event::Begin(n) => bank.world.begin_latest(n),
        Event::GoOnChanging(at) => bank.world.go_on_changing(at),
        Event::Repair(from, to) => bank.world.repair(from, to),
        Event::Forget(ms) => bank.world.forget_deletions(ms * 1_000_000),
        Event::GoOnForgetting => bank.world.go_on_forgetting(),
    }
    bank.hear();
}

fn run(nodes: usize, events: &[Event], fault: Option<Fault>) {
    let mut bank = Bank::new(nodes, fault);
    events.iter().for_each(|event| step(&mut bank, event));
    heal_and_check(bank, nodes);
}

/// Lets the world come to rest, reads all keys through every node, and checks the final state.
fn heal_and_check(mut bank: Bank, nodes: usize) {
    bank.rest();
    if bank.is_wide() {
        bank.level();
    }
    let asked = bank.asked.len();
    for n in 0..nodes {
        bank.snapshot(n, n % 2 == 1);
        bank.rest();
    }
    assert_eq!(bank.asked.len(), asked, "a healed world answers");
    bank.check();
}

/// Regression: two replicas promised the same round at different moments, and their answers were taken for one snapshot. A client had
/// written one key and then another, the second at a lower ballot because that node's clock was behind. A client that read both saw
/// only the second write.
#[test]
fn promises_given_at_different_moments_are_not_a_snapshot() {
    let mut bank = Bank::new(VOTERS, None);
    bank.world.apart = 0;
    // Makes a request on node `n` with the clock set to `ms`, which decides the order of the ballots.
    let ask = |bank: &mut Bank, n, ms: i64, ask: fn(&mut Bank, usize)| {
        bank.world.now.wall = world::WALL + ms * 1_000_000;
        ask(bank, n);
    };
    // Node 0 begins to read all keys, with a Prepare. Its own acceptor promises, the Prepare to node 1 is delayed, and that to node 2 is
    // lost.
    ask(&mut bank, 0, 20, |bank, n| bank.snapshot(n, true));
    bank.world.deliver_among(&[0]);
    bank.world.network.retain(|packet| packet.to != 2);
    // The first step is written through nodes 0 and 2, at a higher ballot. Node 1 does not hear of it.
    ask(&mut bank, 2, 40, |bank, n| bank.transact(n, Asked::Other, adds_to(&[STEPS[0]])));
    bank.world.deliver_among(&[0, 2]);
    assert_eq!(bank.world.answers.len(), 1, "the first step is done");
    bank.world.network.retain(|packet| packet.from != 2);
    // The second step is written through nodes 1 and 2, by a clock that is behind the reader's.
    ask(&mut bank, 1, 0, |bank, n| bank.transact(n, Asked::Other, adds_to(&[STEPS[1]])));
    bank.world.deliver_among(&[1, 2]);
    assert_eq!(bank.world.answers.len(), 2, "the second is");
    bank.world.deliver_among(&[0, 1]);
    bank.rest();
    // `rest` has checked the reader's answer, for which node 1 got the Prepare only after both steps.
    assert!(bank.asked.is_empty(), "everybody was answered");
}

/// Regression: a read combined two reports that a key was absent, from one replica that had missed the key and one that had
/// deleted and garbage-collected it since. Other keys may have changed between the two.
#[test]
fn absence_under_different_gc_floors_is_not_a_snapshot() {
    // Whether two replicas that report the key as absent, under these GC floors, are accepted as a snapshot.
    let agree = |floors: [i64; 2]| {
        let held = floors.map(|floor| vec![Vote::Absent(Ballot(floor))]);
        snapshot(&[key("x")], &held.into_iter().enumerate().collect(), &Quorums::majority_of(0..VOTERS)).is_some()
    };
    assert!(agree([5, 5]) && !agree([0, 5]));
}

/// A known limit of local writes (rule 9 of docs/protocol.md): a node that is not a replica does not hold back the GC floor. If the floor
/// passes its local write, the write counts as deleted, although no other node ever wrote the key.
#[test]
fn a_local_write_of_an_observer_may_come_too_late() {
    let mut bank = Bank::new(NODES, None);
    let (observer, voters) = (3, [0, 1, 2]);
    // The observer writes the note locally, and its proposal is not delivered.
    bank.write_locally(observer, SIDES.len());
    bank.world.deliver_among(&[observer]);
    let (_, written) = bank.world.accepted[0];
    // The voters write and delete a side, and a second later collect its tombstone. That raises their floor above the local write.
    bank.take(0, 0);
    bank.world.deliver_among(&voters);
    bank.leave(0, 0);
    bank.world.deliver_among(&voters);
    bank.world.now.wall += 1_000_000_000;
    bank.world.forget_deletions(1_000_000);
    while bank.world.collecting.is_some() {
        bank.world.go_on_forgetting();
        bank.world.deliver_among(&voters);
    }
    // Only now does the observer's proposal reach the voters.
    bank.level();
    let table = &bank.world.nodes[0].table;
    assert!(table.floor > written && table.get(&key(NOTE)).row.is_none());
}

/// Regression: a node had accepted a transaction that no majority did. It was not a replica while the others collected tombstones,
/// and then came back. No newer row was left to show that the transaction was over. Its rounds to settle it never ended, and while
/// they ran it adopted no floor.
#[test]
fn an_intent_below_a_collected_tombstone_is_overwritten() {
    let (keys, ballot) = ([key("a")], Ballot(5));
    let record = Record { ballot, upd: ballot, op: Op::Del, lineage: Lineage::default() };
    let bundle = Bundle { shard: world::shard(), id: ballot, ballot, records: vec![(key("a"), record)] };
    let promise = |floor, bundles| Promise { votes: vec![Vote::Absent(Ballot(floor))], bundles };
    // Whether a round may answer without writing, if replica 0 reports the bundles `left`, and replica 1 a GC floor above them.
    let is_certain = |left| {
        let promises = BTreeMap::from([(0, promise(0, left)), (1, promise(10, Vec::new()))]);
        match resolve(&keys, &promises, &Quorums::majority_of(0..VOTERS)) {
            Some(Resolved::Ready(base_state)) => base_state.is_certain,
            other => panic!("{other:?}"),
        }
    };
    // Without a bundle the round need not write. With one it must, or replica 0 would never learn that its intent is obsolete.
    assert!(is_certain(Vec::new()), "nothing is left to do");
    assert!(!is_certain(vec![(bundle, false)]), "nobody is told where nothing is written");
}

/// Regression: a node had accepted a transaction that no other node did, and missed the write that superseded it. The next proposer for the
/// key needed that node's vote, and was refused because of the intent. It tried to settle the bundle, found the newer row, and announced
/// nothing, since other replicas had it already. Then it was refused again.
#[test]
fn a_replica_with_a_superseded_intent_is_sent_the_newer_row() {
    let mut bank = Bank::new(VOTERS, None);
    let side = key(SIDES[0]);
    // Node 2 alone accepts a transaction on the side. Nodes 0 and 1 then overwrite that key, and node 2 does not hear of it.
    bank.take(2, 0);
    bank.world.accept_alone_and_crash(2);
    let add = |bank: &mut Bank, n| bank.world.propose(n, &side, Update::always(Change::Add(1)), TEST_TIMEOUT);
    add(&mut bank, 0);
    bank.world.deliver_among(&[0, 1]);
    assert_eq!(bank.world.answers.len(), 1, "it is written over");
    bank.world.network.clear();
    // Now node 1 needs node 2's vote. Its write must succeed without `tidy`, the background settling of open votes.
    bank.world.nodes[1].proposer.set_reachable([1, 2].into());
    add(&mut bank, 1);
    for _ in 0..100 {
        bank.world.deliver_among(&[1, 2]);
        bank.world.tick(Duration::from_millis(10));
    }
    assert_eq!(bank.world.answers.len(), 2, "the next write needs nobody who tidies up");
}

/// A transaction that adds one to each of these keys.
fn adds_to(names: &[&str]) -> Transaction {
    Transaction { then: names.iter().map(|name| (key(name), Change::Add(1))).collect(), ..Transaction::default() }
}

/// Writes one key if the other is absent.
fn takes(name: &str, other: &str) -> Transaction {
    Transaction { when: vec![(key(other), Condition::Absent)], ..adds_to(&[name]) }
}

fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, max_shrink_iters: 20_000, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(cases(32))]

    #[test]
    fn a_few_random_worlds_hold(
        three in prop::collection::vec(event(VOTERS), 1..500),
        four in prop::collection::vec(wide_event(), 1..700),
    ) {
        run(VOTERS, &three, None);
        run(NODES, &four, None);
    }
}

proptest! {
    #![proptest_config(cases(512))]

    #[test]
    #[ignore = "long"]
    fn transactions_are_atomic_and_count_once(events in prop::collection::vec(event(VOTERS), 1..500)) {
        run(VOTERS, &events, None);
    }
}

proptest! {
    #![proptest_config(cases(256))]

    #[test]
    #[ignore = "long"]
    fn transactions_hold_through_changes_of_voters_and_gc(events in prop::collection::vec(wide_event(), 1..700)) {
        run(NODES, &events, None);
    }
}

/// A seed with which every fault is caught early. Other seeds take up to a few thousand worlds (random runs).
const SEED: u8 = 5;

/// Runs random worlds with `fault` injected until a check fails. Panics if none does.
fn must_notice(nodes: usize, event: impl Strategy<Value = Event>, fault: Fault) {
    let config =
        ProptestConfig { cases: 8_000, max_shrink_iters: 0, failure_persistence: None, ..ProptestConfig::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &[SEED; 32]));
    let worlds = std::cell::Cell::new(0);
    let found = runner.run(&prop::collection::vec(event, 1..500), |events| {
        worlds.set(worlds.get() + 1);
        run(nodes, &events, Some(fault));
        Ok(())
    });
    let Err(TestError::Fail(why, _)) = found else { panic!("nobody notices {fault:?}: {found:?}") };
    println!("{fault:?}, in world {}: {why}", worlds.get());
}

/// Shows that the check can find violations.
#[test]
#[ignore = "long"]
fn faults_in_the_rule_of_bundles_are_caught() {
    for fault in [Fault::OneNotes, Fault::Overlooked, Fault::Halved, Fault::ReadsLeftOut] {
        must_notice(VOTERS, event(VOTERS), fault);
    }
}

/// Faults against the rules of epochs, garbage collection and local writes.
#[test]
#[ignore = "long"]
fn faults_in_epochs_gc_and_local_writes_are_caught() {
    for fault in [Fault::NoScan, Fault::FloorWhileIncomplete, Fault::DrainedWithoutCondition] {
        must_notice(NODES, wide_event(), fault);
    }
}

#[test]
#[ignore = "a minute or two: it takes some thousand worlds"]
fn comparing_rows_while_votes_are_open_is_caught() {
    must_notice(NODES, wide_event(), Fault::ScanBeforeSettling);
}
