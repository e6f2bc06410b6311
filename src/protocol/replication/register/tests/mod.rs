//! Randomized and regression tests of the pure register. Several nodes share one key, which clients increment, compare and read. A seed
//! decides the order, loss and duplication of messages, and the crashes. Checked at the end: one value per ballot, no acknowledged write
//! lost, no increment counted twice, and no read older than what was acknowledged before it began.
//!
//! The tests after the randomized ones mostly drive a single acceptor or proposer by hand. `node(0, Restored::default(), 3)` makes those of
//! a new node 0 among three voters. A `Sealed` answer opens only with a `Durable` that shows its journal entries to be synced.

mod direct;
mod disk;
mod voters;

use std::collections::HashMap;
use std::time::Duration;

use proptest::prelude::*;

pub(super) use disk::Disk;
pub(super) use voters::{Voters, nodes};

use super::*;
use crate::clock::{HybridClock, Now};
use crate::cluster::membership::Quorums;
use crate::replication::Decision;
use crate::replication::journal::Recovered;
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Condition, Op, Row, Update, Verdict};
use crate::store::{Rejection, Stored, StoredRow};
use crate::types::{Ballot, Key, ShardId, Slot, Value};

const STEP: Duration = Duration::from_millis(1);
const NOW: Now = Now { wall: 1_000_000, monotonic: Duration::ZERO };

/// This many milliseconds later on the monotonic clock. The wall clock stands still.
fn at(ms: u64) -> Now {
    Now { monotonic: Duration::from_millis(ms), ..NOW }
}

pub(super) fn row_of(Record { ballot, upd, op, .. }: Record) -> StoredRow {
    StoredRow { op, upd, ballot }
}

/// What a counter holds.
pub(super) fn number(row: Option<&Row>) -> i64 {
    row.map_or(0, |row| std::str::from_utf8(row.value.as_bytes()).unwrap().parse().unwrap())
}

fn address() -> Address {
    Address { shard: ShardId::parse("", "default").unwrap(), key: Key::parse("k").unwrap() }
}

/// One node with a disk that keeps what was synced.
struct Node {
    acceptor: Acceptor,
    proposer: Proposer,
    stored: Stored,
    disk: Disk<Effect>,
    /// The clients to answer once the record of this ballot is visible here.
    waiting: Vec<(Ballot, Vec<(OpId, Decision)>)>,
}

/// What a node does once the journal entries that it depends on are synced.
enum Effect {
    Send(usize, Message),
    Commit(Commit),
}

/// The nodes, the network between them, and what their clients have seen.
struct World {
    nodes: Vec<Node>,
    /// The messages on their way: sender, receiver and message.
    network: Vec<(usize, usize, Message)>,
    now: Now,
    decided: HashMap<OpId, Decision>,
    /// For each request, how many increments had been acknowledged when it was made.
    asked: HashMap<OpId, i64>,
    /// The increments that clients know to be written. The counter must end between this and `attempted`.
    acknowledged: i64,
    attempted: i64,
    next_op: u64,
    /// Every chosen record, to check that no ballot has two values.
    chosen: HashMap<Ballot, Record>,
}

/// The acceptor and the proposer of node `slot` among this many `voters`, started from what its journal held.
fn node(slot: usize, restored: Restored, voters: usize) -> (Acceptor, Proposer) {
    let clock =
        HybridClock::new(Slot::new(u16::try_from(slot).unwrap()).unwrap(), Duration::from_secs(10), restored.ceiling);
    let mut proposer =
        Proposer::new(ProposerConfig::new(slot, Quorums::majority_of(0..voters), slot as u64 + 1), clock);
    proposer.set_reachable((0..voters).collect());
    (Acceptor::new(AcceptorConfig { promises_max: 8, ..AcceptorConfig::default() }, restored), proposer)
}

impl World {
    fn new(voters: usize) -> Self {
        let nodes = (0..voters).map(|slot| {
            let (acceptor, proposer) = node(slot, Restored::default(), voters);
            Node { acceptor, proposer, stored: Stored::default(), disk: Disk::default(), waiting: Vec::new() }
        });
        Self {
            nodes: nodes.collect(),
            network: Vec::new(),
            now: Now { wall: 1_000_000_000_000, monotonic: Duration::ZERO },
            decided: HashMap::new(),
            asked: HashMap::new(),
            acknowledged: 0,
            attempted: 0,
            next_op: 0,
            chosen: HashMap::new(),
        }
    }

    /// A client of node `n` sends an update, with a timeout of 3 s.
    fn propose(&mut self, n: usize, update: Update) -> OpId {
        self.next_op += 1;
        let id = OpId(self.next_op);
        self.attempted += i64::from(!update.is_read());
        self.asked.insert(id, self.acknowledged);
        let deadline = self.now.monotonic + Duration::from_secs(3);
        self.nodes[n].proposer.propose(address(), id, update, deadline);
        self.pump(n);
        id
    }

    /// Carries out the actions of a node's acceptor and proposer, up to those that need the disk.
    fn pump(&mut self, n: usize) {
        loop {
            let actions = self.nodes[n].proposer.take_actions();
            if actions.is_empty() {
                break;
            }
            for action in actions {
                self.act(n, action);
            }
        }
        let node = &mut self.nodes[n];
        node.disk.write(&mut node.acceptor);
    }

    /// Carries out one action of node `n`'s proposer, as the driver would.
    fn act(&mut self, n: usize, action: Action) {
        let now = self.now;
        let voters = self.nodes.len();
        let node = &mut self.nodes[n];
        match action {
            Action::Start(address) => {
                // The last argument is the version of a waiting local write. There is none in these tests.
                node.proposer.start(now, &address, &mut node.acceptor, &node.stored, Ballot::ZERO);
            }
            Action::Ask { ballot, message } => {
                for to in 0..voters {
                    let sealed = self.nodes[n].acceptor.seal(ballot, now, Effect::Send(to, message.clone()));
                    self.take(n, sealed);
                }
            }
            Action::Chosen { address, record, announce, decisions } => {
                let known = self.chosen.entry(record.ballot).or_insert_with(|| record.clone());
                assert_eq!((&known.op, known.upd), (&record.op, record.upd), "one value per ballot");
                if announce {
                    for to in (0..voters).filter(|to| *to != n) {
                        let body = Body::Commit { ballot: record.ballot };
                        self.network.push((n, to, Message { address: address.clone(), body }));
                    }
                }
                self.nodes[n].waiting.push((record.ballot, decisions));
                self.learn(n, record);
            }
            Action::Decide(id, decision) => self.decide(id, decision),
            Action::Contended(_) => {}
            Action::AskAll { .. } | Action::Settled { .. } | Action::Transacted(..) => {
                unreachable!("there is one key")
            }
        }
    }

    /// Node `n` learns that the record is chosen. It commits its own vote for it, or else stores the record as received.
    fn learn(&mut self, n: usize, record: Record) {
        let now = self.now;
        let node = &mut self.nodes[n];
        let stored = node.stored.clone();
        let commit = match node.acceptor.on_commit(&address(), record.ballot, &stored) {
            Learned::Commit(commit) => Some(commit),
            Learned::Known | Learned::Missing => node.acceptor.install(now, &address(), record, &stored),
        };
        match commit {
            Some(commit) => self.take(n, commit.map(Effect::Commit)),
            None => self.answer(n),
        }
    }

    /// Carries out the effect now, or after the sync that it waits for.
    fn take(&mut self, n: usize, sealed: Sealed<Effect>) {
        if let Some(effect) = self.nodes[n].disk.hold(sealed) {
            self.effect(n, effect);
        }
    }

    fn effect(&mut self, n: usize, effect: Effect) {
        match effect {
            Effect::Send(to, message) => self.network.push((n, to, message)),
            Effect::Commit(commit) => {
                let node = &mut self.nodes[n];
                let Record { ballot, upd, .. } = commit.record;
                if node.stored.row.as_ref().is_none_or(|row| row.ballot < ballot) {
                    assert!(node.stored.row.as_ref().is_none_or(|row| row.upd <= upd), "a row's version only rises");
                    node.stored.row = Some(row_of(commit.record.clone()));
                }
                node.acceptor.on_applied(&commit);
                node.proposer.on_chosen(&commit.address, &commit.record);
                self.answer(n);
            }
        }
    }

    /// Answers the waiting clients of node `n` whose records its row has reached.
    fn answer(&mut self, n: usize) {
        let stored = self.nodes[n].stored.ballot();
        let ready: Vec<_> = self.nodes[n].waiting.extract_if(.., |(ballot, _)| *ballot <= stored).collect();
        for (id, decision) in ready.into_iter().flat_map(|(_, decisions)| decisions) {
            self.decide(id, decision);
        }
    }

    /// Records a client's answer. Checks that it is not stale, and that it is the only one.
    fn decide(&mut self, id: OpId, decision: Decision) {
        if let Decision::Accept(outcome) = &decision {
            assert!(
                number(outcome.before.as_ref()) >= self.asked[&id],
                "{id:?} saw less than was acknowledged before it"
            );
            if outcome.verdict == Verdict::Written {
                self.acknowledged += 1;
            }
        }
        assert!(self.decided.insert(id, decision).is_none(), "{id:?} decided twice");
    }

    fn sync(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        for effect in node.disk.sync(&mut node.acceptor) {
            self.effect(n, effect);
        }
        self.pump(n);
    }

    /// Delivers the message at index `at`, modulo the number of messages. With `keep` it stays in the network, to arrive again.
    fn deliver(&mut self, at: usize, keep: bool) {
        if self.network.is_empty() {
            return;
        }
        let at = at % self.network.len();
        let (from, to, message) = if keep { self.network[at].clone() } else { self.network.swap_remove(at) };
        self.receive(from, to, message);
        self.pump(to);
    }

    fn receive(&mut self, from: usize, to: usize, Message { address, body }: Message) {
        let now = self.now;
        let node = &mut self.nodes[to];
        let stored = node.stored.clone();
        let reply = match body {
            Body::Prepare { ballot, holds } => node.acceptor.on_prepare(now, &address, ballot, holds, &stored).unwrap(),
            Body::Accept { record, .. } => node.acceptor.on_accept(now, &address, record, &stored).unwrap(),
            Body::Read { round, holds } => node.acceptor.on_read(&address, round, holds, &stored),
            Body::Commit { ballot } => {
                return match node.acceptor.on_commit(&address, ballot, &stored) {
                    Learned::Commit(commit) => self.take(to, commit.map(Effect::Commit)),
                    Learned::Missing => self.network.push((to, from, Message { address, body: Body::Pull { ballot } })),
                    Learned::Known => {}
                };
            }
            Body::Pull { ballot } => {
                if let (Some(row), Some(record)) = (&stored.row, node.acceptor.peek(&address, &stored))
                    && row.ballot == record.ballot
                    && row.ballot >= ballot
                {
                    self.network.push((to, from, Message { address, body: Body::Chosen { record } }));
                }
                return;
            }
            Body::Chosen { record } => return self.learn(to, record),
            body => return node.proposer.on_message(now, from, Message { address, body }),
        };
        self.take(to, reply.map(|body| Effect::Send(from, Message { address, body })));
    }

    /// SIGKILL: memory and unsynced writes are gone, and the node's clients never get an answer.
    fn crash(&mut self, n: usize) {
        let voters = self.nodes.len();
        let Recovered { restored, chosen, .. } = self.nodes[n].disk.crash();
        let row = chosen.into_iter().map(|(_, record)| row_of(record)).next();
        let stored = Stored { row, ..Stored::default() };
        let floor = restored.ceiling;
        let (acceptor, proposer) = node(n, restored, voters);
        let node = &mut self.nodes[n];
        (node.acceptor, node.proposer, node.stored) = (acceptor, proposer, stored);
        node.waiting.clear();
        self.now.wall = self.now.wall.max(floor.0);
    }

    fn tick(&mut self, by: Duration) {
        self.now.monotonic += by;
        self.now.wall += i64::try_from(by.as_nanos()).unwrap();
        for n in 0..self.nodes.len() {
            self.nodes[n].proposer.on_tick(self.now);
            self.pump(n);
        }
    }

    /// Syncs, delivers and lets time pass without any loss, until no node has work left. This is unrelated to settling a vote.
    fn settle(&mut self) {
        for _ in 0..20_000 {
            for n in 0..self.nodes.len() {
                self.sync(n);
            }
            if !self.network.is_empty() {
                self.deliver(0, false);
            } else if self.nodes.iter().any(|node| node.proposer.is_busy()) {
                self.tick(STEP);
            } else {
                return;
            }
        }
        panic!("a healed world does not come to rest");
    }

    /// What a quorum read on node `n` finds once all other work has ended.
    fn read(&mut self, n: usize) -> i64 {
        self.settle();
        let id = self.propose(n, Update::read());
        self.settle();
        let Some(Decision::Accept(outcome)) = self.decided.get(&id) else { panic!("{:?}", self.decided.get(&id)) };
        number(outcome.after.as_ref())
    }
}

/// One random step. `Deliver`, `Duplicate` and `Lose` take a message's index, `Tick` milliseconds, and the others a node.
#[derive(Debug, Clone)]
enum Event {
    Increment(usize),
    Read(usize),
    Deliver(usize),
    Duplicate(usize),
    Lose(usize),
    Sync(usize),
    Crash(usize),
    Tick(u64),
}

fn event(voters: usize) -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (0..voters).prop_map(Event::Increment),
        1 => (0..voters).prop_map(Event::Read),
        24 => any::<usize>().prop_map(Event::Deliver),
        2 => any::<usize>().prop_map(Event::Duplicate),
        2 => any::<usize>().prop_map(Event::Lose),
        8 => (0..voters).prop_map(Event::Sync),
        1 => (0..voters).prop_map(Event::Crash),
        3 => (0_u64..600).prop_map(Event::Tick),
    ]
}

/// Plays the events. Then every node must read a count between the acknowledged and the attempted increments.
fn run(voters: usize, events: &[Event]) {
    let mut world = World::new(voters);
    for event in events {
        match *event {
            Event::Increment(n) => drop(world.propose(n, Update::always(Change::Add(1)))),
            Event::Read(n) => drop(world.propose(n, Update::read())),
            Event::Deliver(at) => world.deliver(at, false),
            Event::Duplicate(at) => world.deliver(at, true),
            Event::Lose(at) if !world.network.is_empty() => {
                let at = at % world.network.len();
                world.network.swap_remove(at);
            }
            Event::Lose(_) => {}
            Event::Sync(n) => world.sync(n),
            Event::Crash(n) => world.crash(n),
            Event::Tick(ms) => world.tick(Duration::from_millis(ms)),
        }
    }
    for n in 0..voters {
        let read = world.read(n);
        assert!(read >= world.acknowledged, "{} increments acknowledged, {read} found", world.acknowledged);
        assert!(read <= world.attempted, "{} increments asked for, {read} counted", world.attempted);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    #[test]
    fn no_acknowledged_write_is_lost_and_none_counts_twice(events in prop::collection::vec(event(3), 1..400)) {
        run(3, &events);
    }

    #[test]
    #[ignore = "long"]
    fn five_voters(events in prop::collection::vec(event(5), 1..300)) {
        run(5, &events);
    }
}

#[test]
fn a_lone_node_agrees_with_itself() {
    run(1, &[Event::Increment(0), Event::Crash(0), Event::Increment(0), Event::Sync(0), Event::Deliver(0)]);
}

/// A node that wrote the key last can skip the Prepare. Such a round is called *direct*.
#[test]
fn a_key_rewritten_by_one_node_costs_one_round_trip() {
    let mut world = World::new(3);
    for expected in 1..=3 {
        world.propose(0, Update::always(Change::Add(1)));
        assert_eq!(world.read(0), expected);
    }
    assert!(world.nodes[0].proposer.counts().direct >= 1, "{:?}", world.nodes[0].proposer.counts());
}

/// Treats all of the acceptor's new journal entries as synced.
fn sync(acceptor: &mut Acceptor) -> Durable {
    let durable = Durable::synced(acceptor.take_entries().1);
    acceptor.on_durable(durable);
    durable
}

/// Begins a round for an increment whose client waits `ms` milliseconds.
fn begin_increment(proposer: &mut Proposer, ms: u64) {
    proposer.propose(address(), OpId(1), Update::always(Change::Add(1)), at(ms).monotonic);
    proposer.take_actions();
    // The node has no record of the key, and no ballot for a direct round, so the round begins with a Prepare.
    proposer.begin_round(at(0), &address(), None, None);
}

fn record(ballot: i64) -> Record {
    let (op, lineage) = (Op::Put(Value::from("v")), Lineage::on(Ballot(5), &Lineage::default()));
    Record { ballot: Ballot(ballot), upd: Ballot(ballot), op, lineage }
}

/// Regression: a row fetched from a peer carries no lineage. The Accept of the same round arrived after it and was
/// taken for a different record under the same ballot, so the node stopped voting for good.
#[test]
fn an_accept_that_arrives_after_its_row_is_no_conflict() {
    let (mut acceptor, _) = node(0, Restored::default(), 3);
    let row = Record { lineage: Lineage::default(), ..record(4096) };
    let installed = acceptor.install(NOW, &address(), row.clone(), &Stored::default()).expect("it is new");
    let late = acceptor.on_accept(NOW, &address(), record(4096), &Stored::default()).expect("no conflict");
    let durable = Durable::synced(acceptor.take_entries().1);
    assert_eq!(late.open(durable), Ok(Body::Accepted { ballot: Ballot(4096), granted: false }));
    // The other order: the row arrives again after the Accept, and changes nothing.
    assert!(acceptor.install(NOW, &address(), row, &Stored::default()).is_none());
    // A record that really differs under the same ballot is still a conflict.
    let other = Record { op: Op::Del, ..record(4096) };
    assert!(acceptor.on_accept(NOW, &address(), other, &Stored::default()).is_err(), "what differs is still noticed");
    assert!(installed.open(durable).is_ok());
}

/// The check of outgoing messages for rules 1 to 3 of docs/protocol.md. It stops any ballot above the durable ceiling, and any vote that
/// is not on disk yet, even if a caller forgot to wait for the sync.
#[test]
fn nothing_leaves_that_a_crash_would_take_back() {
    let (mut acceptor, _) = node(0, Restored::default(), 3);
    let ballot = Ballot(4096);
    let message = |body| Message { address: address(), body };
    let accepted = message(Body::Accepted { ballot, granted: false });
    let promised = acceptor.on_prepare(NOW, &address(), ballot, None, &Stored::default()).unwrap();
    let leaving =
        [message(Body::Prepare { ballot, holds: None }), message(Body::Accept { record: record(4096), next: None })];
    for message in leaving.iter().chain([&accepted]) {
        let broken = acceptor.check_leaving(message).unwrap_err();
        assert_eq!(broken, BrokenRule::AboveCeiling { ballot, ceiling: Ballot::ZERO });
    }
    let durable = sync(&mut acceptor);
    assert_eq!(acceptor.check_leaving(&message(promised.open(durable).unwrap())), Ok(()));
    assert!(leaving.iter().all(|message| acceptor.check_leaving(message).is_ok()));

    let sealed = acceptor.on_accept(NOW, &address(), record(4096), &Stored::default()).unwrap();
    assert_eq!(acceptor.check_leaving(&accepted), Err(BrokenRule::NotDurable { address: address(), ballot }));
    let durable = sync(&mut acceptor);
    assert_eq!(acceptor.check_leaving(&message(sealed.open(durable).unwrap())), Ok(()));
}

/// Regression: of two ceilings appended in a row only the second was remembered, so the first did not count once it was
/// durable. The node's self-check then took its own valid promises for broken ones.
#[test]
fn a_ceiling_counts_once_it_is_durable_though_a_higher_one_is_on_its_way() {
    let (mut acceptor, _) = node(0, Restored::default(), 3);
    let far = NOW.wall + Duration::from_secs(2).as_nanos() as i64;
    let promised = acceptor.on_prepare(NOW, &address(), Ballot(4096), None, &Stored::default()).unwrap();
    let first = Durable::synced(acceptor.take_entries().1);
    let higher = acceptor.on_prepare(NOW, &address(), Ballot(far), None, &Stored::default()).unwrap();
    acceptor.on_durable(first);
    assert!(acceptor.ceiling() >= Ballot(4096) && acceptor.ceiling() < Ballot(far));
    assert_eq!(acceptor.check_leaving(&Message { address: address(), body: promised.open(first).unwrap() }), Ok(()));
    assert!(higher.open(first).is_err());
}

/// Regression: a key whose round never began, because its shard file could not be opened, stayed queued for ever. Its
/// open record was never settled, and under steady load none of its clients was served any more.
#[test]
fn a_round_that_could_not_begin_is_begun_again() {
    let (_, mut proposer) = node(0, Restored::default(), 3);
    proposer.settle(address(), OpId(1), at(10).monotonic);
    assert_eq!(proposer.take_actions(), [Action::Start(address())]);
    proposer.on_tick(at(20));
    assert!(!proposer.is_busy());
    proposer.take_actions();
    proposer.settle(address(), OpId(2), at(50).monotonic);
    // The first request has expired, so the second must ask for a round again.
    assert_eq!(proposer.take_actions(), [Action::Start(address())], "asked about again");

    // If the start is reported as failed, both waiting requests are rejected, and the next one asks for a round again.
    let why = Rejection::Busy("no file".to_owned());
    proposer.propose(address(), OpId(3), Update::read(), at(90).monotonic);
    proposer.not_begun(&address(), &why);
    let refused = |id| Action::Decide(OpId(id), Decision::Reject(why.clone()));
    assert_eq!(proposer.take_actions(), [refused(2), refused(3)]);
    proposer.propose(address(), OpId(4), Update::read(), at(90).monotonic);
    assert_eq!(proposer.take_actions(), [Action::Start(address())]);
}

/// Regression: two writes folded into one round had the same version. The first writer's conditional write then
/// overwrote the second's value unseen.
#[test]
fn a_write_that_another_overwrote_in_the_same_round_has_a_version_of_its_own() {
    let mut world = World::new(3);
    world.propose(0, Update::put(Value::from("10")));
    let folded: Vec<_> = ["20", "30"].map(|value| world.propose(0, Update::put(Value::from(value)))).into();
    let read = world.propose(0, Update::read());
    world.settle();
    let [first, second] = [folded[0], folded[1]].map(|id| match &world.decided[&id] {
        Decision::Accept(outcome) => outcome.after.clone().unwrap(),
        other => panic!("{other:?}"),
    });
    assert!(first.upd < second.upd, "{first:?} {second:?}");
    let swap = Update { condition: Condition::UpdIs(first.upd), change: Change::Put(Value::from("40")) };
    let swap = world.propose(1, swap);
    world.settle();
    let Decision::Accept(outcome) = &world.decided[&swap] else { panic!("{:?}", world.decided[&swap]) };
    assert_eq!((&outcome.verdict, outcome.before.as_ref()), (&Verdict::ConditionFailed, Some(&second)));
    let Decision::Accept(outcome) = &world.decided[&read] else { panic!("{:?}", world.decided[&read]) };
    assert_eq!(outcome.after.as_ref(), Some(&second));
}

/// Regression: a request that was prepared with one epoch's quorum but not yet sent went out under the next epoch. Two
/// changes later, it could have missed everything chosen since.
#[test]
fn a_change_of_voters_drops_the_requests_that_are_not_yet_sent() {
    let (_, mut proposer) = node(0, Restored::default(), 3);
    begin_increment(&mut proposer, 1000);
    // A new epoch begins. The unsent Prepare is dropped, and the next tick starts the round over.
    proposer.set_electorate(at(1), Quorums::majority_of(0..3));
    assert_eq!(proposer.take_actions(), []);
    proposer.on_tick(at(2));
    let actions = proposer.take_actions();
    assert!(matches!(&actions[..], [Action::Ask { message, .. }] if matches!(message.body, Body::Prepare { .. })));

    // The same for a transaction.
    let (_, mut proposer) = node(0, Restored::default(), 3);
    let then = ["k", "l"].map(|name| (Key::parse(name).unwrap(), Change::Add(1))).to_vec();
    let transaction = Transaction { then, ..Transaction::default() };
    proposer.transact(at(0), address().shard, OpId(1), transaction, at(1000).monotonic);
    proposer.set_electorate(at(1), Quorums::majority_of(0..3));
    assert_eq!(proposer.take_actions(), []);
    proposer.on_tick(at(2));
    let actions = proposer.take_actions();
    assert!(
        matches!(&actions[..], [Action::AskAll { message, .. }] if matches!(message.body, BundleBody::Prepare { .. }))
    );
}

/// Regression: replicas that had to open a shard's file took longer than the proposer waited. It retried under a new ballot
/// each time, so no answer ever matched the latest request.
#[test]
fn an_answer_that_comes_late_counts() {
    let (_, mut proposer) = node(0, Restored::default(), 3);
    begin_increment(&mut proposer, 60_000);
    let [Action::Ask { ballot, .. }] = proposer.take_actions()[..] else { panic!("one question") };
    let promise = || Message { address: address(), body: Body::Promised { ballot, vote: Vote::Absent(Ballot::ZERO) } };
    proposer.on_message(at(100), 0, promise());
    proposer.on_tick(at(500));
    let again = proposer.take_actions();
    assert!(matches!(again[..], [Action::Ask { ballot: again, .. }] if again == ballot), "{again:?}");
    proposer.on_message(at(900), 2, promise());
    let actions = proposer.take_actions();
    assert!(matches!(&actions[..], [Action::Ask { message, .. }] if matches!(message.body, Body::Accept { .. })));
}

/// Regression: a transaction that lost its quorum before asking for votes was told that no replica had answered "in time". The
/// message counted the replicas that were back by then as reachable.
#[test]
fn a_no_quorum_error_counts_the_replicas_as_of_the_moment_of_the_loss() {
    let (_, mut proposer) = node(0, Restored::default(), 3);
    let keys = ["k", "l"].map(|name| Key::parse(name).unwrap());
    proposer.transact(at(0), address().shard, OpId(1), Transaction::read(keys), at(60_000).monotonic);
    proposer.set_reachable([0].into());
    proposer.set_reachable([0, 1, 2].into());
    proposer.take_actions();
    proposer.on_tick(at(1));
    let actions = proposer.take_actions();
    let [Action::Transacted(OpId(1), Decision::Reject(Rejection::NoQuorum(why)))] = &actions[..] else {
        panic!("{actions:?}")
    };
    assert!(why.starts_with("in reach: 1 of 3"), "{why}");
}

/// A new voter must keep the promises that an old voter may have made, so it raises its promise floor. It then refuses every ballot up to
/// that floor, also after a restart.
#[test]
fn a_raised_floor_is_a_promise_for_every_key() {
    let (mut acceptor, _) = node(0, Restored::default(), 3);
    let sealed = acceptor.raise_floor(Ballot(8192), NOW, ());
    let durable = sync(&mut acceptor);
    assert!(sealed.open(durable).is_ok() && acceptor.ceiling() >= Ballot(8192));
    let restarted =
        Acceptor::new(AcceptorConfig::default(), Restored { ceiling: acceptor.ceiling(), ..Restored::default() });
    for mut acceptor in [acceptor, restarted] {
        let refused = |sealed: Sealed<Body>| matches!(sealed.open(durable), Ok(Body::Refused { above, .. }) if above >= Ballot(8192));
        assert!(refused(acceptor.on_prepare(NOW, &address(), Ballot(8192), None, &Stored::default()).unwrap()));
        assert!(refused(acceptor.on_accept(NOW, &address(), record(4096), &Stored::default()).unwrap()));
    }
}

/// A vote that stayed on a node after it stopped replicating the shard would still be there if the node became a replica
/// again, and might outrank what the others chose meanwhile.
#[test]
fn a_former_replica_drops_its_open_votes_and_keeps_chosen_records() {
    let (mut acceptor, _) = node(0, Restored::default(), 3);
    let _ = acceptor.on_accept(NOW, &address(), record(4096), &Stored::default()).unwrap();
    let _ = acceptor.take_entries();
    // The closure says whether this node still replicates the shard. `let_go` returns the votes that it dropped.
    assert!(acceptor.let_go(|_| true).is_empty());
    assert_eq!(acceptor.let_go(|_| false), [(address(), Ballot(4096))]);
    assert_eq!((acceptor.pending(), acceptor.pending_bytes(), acceptor.kept_entries()), (0, 0, Vec::new()));
    let (entries, lsn) = acceptor.take_entries();
    assert_eq!(entries, [Entry::Dropped(address(), Ballot(4096))]);
    let durable = Durable::synced(lsn);
    acceptor.on_durable(durable);
    let promised = acceptor.on_prepare(NOW, &address(), Ballot(8192), None, &Stored::default()).unwrap();
    assert!(matches!(promised.open(durable), Ok(Body::Promised { vote: Vote::Absent(_), .. })));

    // A record that is known to be chosen stays until it is applied.
    let _ = acceptor.on_accept(NOW, &address(), record(12288), &Stored::default()).unwrap();
    let _ = acceptor.on_commit(&address(), Ballot(12288), &Stored::default());
    assert!(acceptor.let_go(|_| false).is_empty());
    assert_eq!(acceptor.pending(), 1);
}

/// Regression: a replica that became reachable during a round was expected to answer, though it was never asked. After a
/// refusal, the round waited for that answer until its client gave up.
#[test]
fn a_round_does_not_wait_for_a_replica_that_was_not_asked() {
    for again in [false, true] {
        let (_, mut proposer) = node(0, Restored::default(), 3);
        let reachable = if again { vec![0, 1, 2] } else { vec![0, 1] };
        proposer.set_reachable(reachable.into_iter().collect());
        begin_increment(&mut proposer, 5_000);
        let [Action::Ask { ballot, .. }] = proposer.take_actions()[..] else { panic!("one question") };
        // Replica 2 becomes reachable after the Prepare was sent: for the first time, or `again` after a disconnection.
        proposer.set_reachable([0, 1].into());
        proposer.set_reachable([0, 1, 2].into());
        let body = Body::Refused { ballot, above: ballot, why: Refusal::Outbid };
        proposer.on_message(at(1), 1, Message { address: address(), body });
        proposer.on_tick(at(10));
        let actions = proposer.take_actions();
        assert!(matches!(&actions[..], [Action::Ask { ballot: next, .. }] if *next > ballot), "{actions:?}");
    }
}

/// Regression: when clocks were set on all nodes of a running cluster, a write was refused at once, though the replicas agreed on
/// the time again a moment later.
#[test]
fn a_write_fails_for_clock_skew_only_after_several_tries() {
    let (_, mut proposer) = node(0, Restored::default(), 3);
    let mut now = Now { wall: 1_000_000_000_000, monotonic: Duration::ZERO };
    proposer.propose(address(), OpId(1), Update::always(Change::Add(1)), Duration::from_secs(60));
    proposer.begin_round(now, &address(), None, None);
    let mut refused = 0;
    // Both peers refuse every ballot as too far ahead of their clocks, until the proposer gives up.
    let decided = loop {
        let mut decided = None;
        for action in proposer.take_actions() {
            match action {
                Action::Ask { ballot, .. } => {
                    refused += 1;
                    let body = Body::Refused { ballot, above: Ballot::ZERO, why: Refusal::ClockAhead };
                    for voter in [1, 2] {
                        proposer.on_message(now, voter, Message { address: address(), body: body.clone() });
                    }
                }
                Action::Decide(_, decision) => decided = Some(decision),
                _ => {}
            }
        }
        if let Some(decided) = decided {
            break decided;
        }
        now.monotonic += Duration::from_millis(300);
        proposer.on_tick(now);
    };
    assert!(matches!(decided, Decision::Reject(Rejection::Refused(why)) if why.contains("max_skew")));
    assert!(refused > 5 && refused < 20, "{refused} tries");
}

/// Regression: with one replica paused, a read of a hot key waited for that replica after each refusal, and never counted as lost.
#[test]
fn a_refused_round_counts_as_lost_only_once_a_majority_has_answered() {
    // Replica 0 refuses every Prepare, replica 1 promises if `has_second_answer`, and replica 2 is silent. With `OnLoss::Return`, an update
    // whose rounds count as lost is rejected with `crowded_out()`.
    for (has_second_answer, is_returned) in [(true, true), (false, false)] {
        let (mut acceptor, mut proposer) = node(0, Restored::default(), 3);
        proposer.propose_with(address(), OpId(1), Update::put("v".into()), Duration::from_secs(9), OnLoss::Return);
        proposer.start(at(0), &address(), &mut acceptor, &Stored::default(), Ballot::ZERO);
        let mut decisions = Vec::new();
        for ms in (0..200).step_by(2) {
            proposer.on_tick(at(ms));
            for action in proposer.take_actions() {
                let answers = match action {
                    Action::Ask { ballot, .. } => [
                        Body::Refused { ballot, above: ballot, why: Refusal::Outbid },
                        Body::Promised { ballot, vote: Vote::Absent(Ballot::ZERO) },
                    ],
                    Action::Decide(_, decision) => {
                        decisions.push(decision);
                        continue;
                    }
                    _ => continue,
                };
                for (voter, body) in answers.into_iter().take(1 + usize::from(has_second_answer)).enumerate() {
                    proposer.on_message(at(ms), voter, Message { address: address(), body });
                }
            }
        }
        assert_eq!(decisions, Vec::from_iter(is_returned.then(|| Decision::Reject(crowded_out()))));
    }
}
