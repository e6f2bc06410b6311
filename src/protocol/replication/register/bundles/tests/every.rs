//! An exhaustive model check of transactions in small worlds: three nodes, two or three keys, and a few clients with one request each.
//! Messages arrive in any order, late or never, and nodes time out and crash. After each answer, the history must be linearizable:
//! some order of all requests must respect real time and explain every answer.

use std::collections::{BTreeMap, HashSet};
use std::hash::Hash;
use std::time::Duration;

use super::world::{Answer, Fault, Packet, Said, VOTERS, World, key};
use crate::replication::register::model::fingerprint::{self, Fingerprint};
use crate::replication::register::{BundleBody, OnLoss, OpId};
use crate::store::StoredRow;
use crate::store::transaction::{Before, Transaction};
use crate::store::update::{Change, Op, Outcome, Row, Update};
use crate::types::{Ballot, Key};

/// How far one `Step::Tick` advances time: more than any back-off or timeout within a round, and less than a client's timeout.
const TICK: Duration = Duration::from_secs(60);
const TEST_TIMEOUT: Duration = Duration::from_secs(1_000_000);
const HOUR_NANOS: i64 = 3_600_000_000_000;
const VALUE_BYTES_MAX: usize = 1 << 20;

/// A client's request: an update of one key, a transaction, or a local write.
#[derive(Debug, Clone)]
enum ClientRequest {
    One(&'static str, Update),
    Several(Transaction),
    /// A local write of a key and a value. It takes effect at any time after the request, or never.
    Local(&'static str, &'static str),
}

/// How often each kind of disturbance may still happen. These bounds keep the number of states finite.
#[derive(Debug, Clone, Copy, Default, Hash)]
struct Budget {
    /// Advances of time, which make rounds time out and back-offs end.
    ticks: u8,
    /// Crashes of node 0.
    crashes: u8,
    /// Crashes after which node 0's ceiling is an hour ahead of the clock, so that node 2 has to settle an open bundle for it.
    crashes_ahead: u8,
    /// Messages that overtake others on their way between two nodes.
    overtaking: u8,
}

#[derive(Debug, Clone)]
struct Scenario {
    name: &'static str,
    /// For each client, the node that it asks and its request.
    clients: Vec<(usize, ClientRequest)>,
    budget: Budget,
    /// A rule that is broken on purpose, to show that the check notices.
    fault: Option<Fault>,
    /// Whether a round may add the keys of bundles that it finds to its Prepare. If not, the third node receives nothing, since the extra
    /// rounds would have too many orders otherwise.
    may_widen: bool,
    /// Whether a transaction that loses to another is retried, or returned to its client.
    on_loss: OnLoss,
}

/// What can happen next. `Ask` has a client's index. `Deliver` and `Overtake` have a packet's index in the network: `Deliver` if it is the
/// oldest between its two nodes, and `Overtake` if it is not.
#[derive(Debug, Clone, Copy)]
enum Step {
    Ask(usize),
    Deliver(usize),
    Overtake(usize),
    Tick,
    Crash,
    CrashAhead,
}

/// A request that a client has made, and its answer once that has come.
#[derive(Debug, Clone)]
struct Call {
    /// The clients that already had their answer when this request was made, with bit n for client n.
    after: u8,
    answer: Option<Answer>,
}

#[derive(Clone)]
struct State {
    world: World,
    /// One for each client. `None` until it has asked.
    calls: Vec<Option<Call>>,
    left: Budget,
}

impl State {
    fn new(scenario: &Scenario) -> Self {
        let calls = vec![None; scenario.clients.len()];
        let mut world = World { on_loss: scenario.on_loss, ..World::new(VOTERS, scenario.fault) };
        if !scenario.may_widen {
            world.forbid_widening();
        }
        Self { world, calls, left: scenario.budget }
    }

    /// All steps that are possible in this state. `CrashAhead` needs a write intent on node 0, which `covered` lists.
    fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.left.crashes > 0 {
            steps.push(Step::Crash);
        }
        if self.left.crashes_ahead > 0 && self.world.nodes[0].acceptor.covered().next().is_some() {
            steps.push(Step::CrashAhead);
        }
        if self.left.ticks > 0 && self.world.nodes.iter().any(|node| node.proposer.is_busy()) {
            steps.push(Step::Tick);
        }
        for at in 0..self.world.network.len() {
            if self.queue_position(at) == 0 {
                steps.push(Step::Deliver(at));
            } else if self.left.overtaking > 0 {
                steps.push(Step::Overtake(at));
            }
        }
        steps.extend((0..self.calls.len()).filter(|client| self.calls[*client].is_none()).map(Step::Ask));
        steps
    }

    /// How many messages are ahead of this one between the same two nodes.
    fn queue_position(&self, at: usize) -> usize {
        let network = &self.world.network;
        network[..at].iter().filter(|other| (other.from, other.to) == (network[at].from, network[at].to)).count()
    }

    /// The state after a step, or what is wrong with it.
    fn after(&self, scenario: &Scenario, step: Step) -> Result<Self, String> {
        let mut next = self.clone();
        match step {
            Step::Ask(client) => next.ask(scenario, client),
            // `false`: the packet leaves the network, so it does not arrive twice.
            Step::Deliver(at) => next.world.deliver(at, false),
            Step::Overtake(at) => {
                next.left.overtaking -= 1;
                next.world.deliver(at, false);
            }
            Step::Tick => {
                next.left.ticks -= 1;
                next.world.tick(TICK);
            }
            Step::Crash => {
                next.left.crashes -= 1;
                next.world.crash(0);
            }
            Step::CrashAhead => {
                next.left.crashes_ahead -= 1;
                next.world.crash_ahead(0, HOUR_NANOS);
                next.world.settle_for(2, 0, TEST_TIMEOUT);
            }
        }
        // Sync all disks, and deliver the messages that nodes send to themselves. These are not separate steps of the search.
        next.world.settle();
        next.world.network.retain(|packet| scenario.may_widen || packet.to != 2);
        next.forget_dead_messages();
        let answers = std::mem::take(&mut next.world.answers);
        for (OpId(id), answer) in answers {
            let call = next.calls[id as usize - 1].as_mut().expect("it was asked");
            assert!(call.answer.replace(answer).is_none(), "an answer came twice");
        }
        let is_explained = next.is_explained(scenario, 0, &BTreeMap::new());
        if is_explained { Ok(next) } else { Err(format!("no order explains {:?}", next.calls)) }
    }

    /// Drops the messages that no node waits for any more. They change nothing, and each would double the number of states.
    fn forget_dead_messages(&mut self) {
        let Self { world: World { nodes, network, .. }, .. } = self;
        network.retain(|Packet { from, to, said, .. }| {
            let Said::Several(message) = said else { return true };
            let asker = match message.body {
                BundleBody::Read { .. } => from,
                BundleBody::Held { .. }
                | BundleBody::Promised { .. }
                | BundleBody::Accepted(_)
                | BundleBody::Noted(_)
                | BundleBody::Refused { .. } => to,
                _ => return true,
            };
            nodes[*asker].proposer.transactions.waits_for(message.ballot())
        });
    }

    fn ask(&mut self, scenario: &Scenario, client: usize) {
        let answered = |call: &Option<Call>| call.as_ref().is_some_and(|call| call.answer.is_some());
        let after =
            self.calls.iter().enumerate().filter(|(_, call)| answered(call)).fold(0, |bits, (n, _)| bits | 1 << n);
        self.calls[client] = Some(Call { after, answer: None });
        // The request's id is its client's index plus one, so that states do not differ merely by the order of the calls.
        self.world.next_op = client as u64;
        let (n, request) = scenario.clients[client].clone();
        match request {
            ClientRequest::One(name, update) => drop(self.world.propose(n, &key(name), update, TEST_TIMEOUT)),
            ClientRequest::Several(transaction) => drop(self.world.transact(n, transaction, TEST_TIMEOUT)),
            ClientRequest::Local(name, value) => self.world.write_locally(n, &key(name), |_| Op::Put(value.into())),
        }
    }

    /// Whether some order of the remaining calls explains their answers. `placed` has a bit for each call that is already ordered, and
    /// `rows` is the state after those. A call without an answer may be left out.
    fn is_explained(&self, scenario: &Scenario, placed: u8, rows: &BTreeMap<Key, Before>) -> bool {
        let calls = || self.calls.iter().enumerate().filter_map(|(n, call)| Some((n, call.as_ref()?)));
        // A request that was rejected as busy has written nothing, so it has no place in the order.
        let is_refused = |n: usize| self.world.told_busy.contains(&OpId(n as u64 + 1));
        let open = || calls().filter(|(n, _)| placed & 1 << n == 0 && !is_refused(*n));
        // Done if only unanswered calls remain. Otherwise try as the next call each one whose predecessors in real time are ordered:
        // evaluate it on `rows`, and go on if that gives the answer that its client got.
        open().all(|(_, call)| call.answer.is_none())
            || open().filter(|(_, call)| call.after & !placed == 0).any(|(n, call)| {
                let ballot = Ballot(i64::from(placed) + 1);
                let mut after = rows.clone();
                let fits = match (&scenario.clients[n].1, &call.answer) {
                    (ClientRequest::One(name, update), received) => {
                        let (row, version) = rows.get(&key(name)).cloned().unwrap_or_default();
                        let outcome = update.evaluate(row, version, ballot, VALUE_BYTES_MAX);
                        after.insert(key(name), (outcome.after.clone(), ballot));
                        received.as_ref().is_none_or(
                            |received| matches!(received, Answer::One(received) if is_same(received, &outcome)),
                        )
                    }
                    (ClientRequest::Local(name, value), _) => {
                        let row = Row { value: (*value).into(), upd: ballot };
                        after.insert(key(name), (Some(row), ballot));
                        true
                    }
                    (ClientRequest::Several(transaction), received) => {
                        let transacted = transaction.evaluate(rows, ballot, VALUE_BYTES_MAX);
                        for (key, op) in transaction.writes(&transacted) {
                            let row = StoredRow { op, upd: ballot, ballot }.into_row();
                            after.insert(key.clone(), (row, ballot));
                        }
                        let is_same = |(received, outcome): (&Outcome, &Outcome)| is_same(received, outcome);
                        received.as_ref().is_none_or(|received| {
                            matches!(received, Answer::Several(received) if received.succeeded == transacted.succeeded
                                && received.outcomes.iter().zip(&transacted.outcomes).all(is_same))
                        })
                    }
                };
                fits && self.is_explained(scenario, placed | 1 << n, &after)
            })
    }

    /// A hash of the state, by which the search recognizes states that it has visited. Disks count only while a crash can still happen.
    fn fingerprint(&self) -> u128 {
        let mut into = Fingerprint::default();
        for node in &self.world.nodes {
            fingerprint::cores(&node.acceptor, &node.proposer, &mut into);
            node.outbox.print(&mut into);
            node.table.rows.len().hash(&mut into);
            for (key, row) in &node.table.rows {
                (key, row.ballot, row.upd, &row.op).hash(&mut into);
            }
            if self.left.crashes + self.left.crashes_ahead > 0 {
                node.disk.print(&mut into);
            }
        }
        let packets = self
            .world
            .network
            .iter()
            .enumerate()
            .map(|(at, packet)| Fingerprint::of(&(self.queue_position(at), packet)));
        // A sum, so that the order of packets on different links does not matter.
        let network = packets.fold(0_u128, u128::wrapping_add);
        let refused = self.world.told_busy.iter().fold(0_u8, |bits, OpId(id)| bits | 1 << id);
        (network, self.left, refused).hash(&mut into);
        for call in &self.calls {
            call.as_ref().map(|call| call.after).hash(&mut into);
            match call.as_ref().and_then(|call| call.answer.as_ref()) {
                None => 0_u8.hash(&mut into),
                Some(Answer::One(outcome)) => fingerprint::hash_outcome(outcome, &mut into),
                Some(Answer::Several(transacted)) => transacted.hash(&mut into),
            }
        }
        into.done()
    }
}

/// Compares the verdicts and the values found. Versions are left out, because `is_explained` makes up its own ballots.
fn is_same(received: &Outcome, outcome: &Outcome) -> bool {
    let value = |row: &Option<Row>| row.as_ref().map(|row| row.value.clone());
    received.verdict == outcome.verdict && value(&received.before) == value(&outcome.before)
}

/// Visits every state once, up to `states_max`. Returns their number, and whether the search was complete.
fn explore(scenario: &Scenario, states_max: usize) -> Result<(usize, bool), String> {
    let first = State::new(scenario);
    let mut visited = HashSet::from([first.fingerprint()]);
    let mut frontier = vec![first];
    while let Some(state) = frontier.pop() {
        for step in state.steps() {
            let next = state.after(scenario, step)?;
            if visited.insert(next.fingerprint()) {
                frontier.push(next);
            }
        }
        if visited.len() >= states_max {
            return Ok((visited.len(), false));
        }
    }
    Ok((visited.len(), true))
}

/// A transaction that adds one to each key.
fn adds(keys: &[&str]) -> ClientRequest {
    ClientRequest::Several(super::adds_to(keys))
}

/// A transaction that adds one to the key `name`, if the key `other` is absent.
fn takes(name: &str, other: &str) -> ClientRequest {
    ClientRequest::Several(super::takes(name, other))
}

fn reads(keys: &[&str]) -> ClientRequest {
    ClientRequest::Several(Transaction::read(keys.iter().map(|name| key(name))))
}

/// The scenarios. In their names, a "snapshot" is a transaction that only reads, "no patience" means that rounds may time out, and a
/// "batch" is a transaction that is returned to its client if it loses.
fn worlds() -> Vec<Scenario> {
    let world = |name, clients: &[(usize, ClientRequest)], budget| Scenario {
        name,
        clients: clients.to_vec(),
        budget,
        fault: None,
        may_widen: true,
        on_loss: OnLoss::Retry,
    };
    let (both, quiet) = (["x", "y"], Budget::default());
    let overtaking = Budget { overtaking: 1, ..quiet };
    let add = ClientRequest::One("x", Update::always(Change::Add(1)));
    vec![
        world("a snapshot meanwhile", &[(0, adds(&both)), (1, reads(&both))], overtaking),
        world("a snapshot, and no patience", &[(0, adds(&both)), (1, reads(&both))], Budget { ticks: 1, ..quiet }),
        world("a snapshot, and a crash", &[(0, adds(&both)), (1, reads(&both))], Budget { crashes: 1, ..quiet }),
        world("each where the other is absent", &[(0, takes("x", "y")), (1, takes("y", "x"))], quiet),
        world("two on the same keys", &[(0, adds(&both)), (1, adds(&both))], quiet),
        world("two with one key in common", &[(0, adds(&["x", "y"])), (1, adds(&["y", "z"]))], quiet),
        world("beside a single write", &[(0, adds(&both)), (1, add)], overtaking),
        world("beside a local write", &[(0, adds(&both)), (1, ClientRequest::Local("x", "7"))], overtaking),
        Scenario {
            may_widen: false,
            ..world("one that steps aside", &[(0, adds(&both)), (1, adds(&["y", "z"]))], overtaking)
        },
        Scenario {
            on_loss: OnLoss::Return,
            ..world("two batches on the same keys", &[(0, adds(&both)), (1, adds(&both))], quiet)
        },
        world(
            "a snapshot, and a disk that comes back ahead",
            &[(0, adds(&both)), (1, reads(&both))],
            Budget { crashes_ahead: 1, ..quiet },
        ),
    ]
}

/// More states than any scenario has. A search that reaches this number fails its test.
const STATES_MAX: usize = 400_000;

/// Searches the worlds whose index `is_wanted`, and panics at a violation.
fn hold(is_wanted: impl Fn(usize) -> bool) {
    for (_, scenario) in worlds().into_iter().enumerate().filter(|(index, _)| is_wanted(*index)) {
        let name = scenario.name;
        let (states, is_all) = explore(&scenario, STATES_MAX).unwrap_or_else(|why| panic!("{name}: {why}"));
        println!("| {name} | {states} |");
        assert!(is_all, "{name} is not small any more: {states} states");
    }
}

#[test]
fn the_first_world_of_transactions_holds_in_every_state() {
    hold(|index| index == 0);
}

#[test]
#[ignore = "long"]
fn small_worlds_of_transactions_hold_in_every_state() {
    hold(|index| index > 0 && index % 2 == 0);
}

/// The other half of the scenarios. They are split between two tests, so that they run on two cores.
#[test]
#[ignore = "long"]
fn small_worlds_of_transactions_hold_in_every_state_too() {
    hold(|index| index % 2 == 1);
}

/// Shows that the check can find violations. With `Overlooked`, a single-key round ignores a write intent. With `Halved`, an acceptor
/// stores only the first record of a bundle. The other faults need longer histories, which the randomized tests cover.
#[test]
fn faults_in_the_rule_of_bundles_are_caught_in_small_worlds() {
    for (fault, name) in [(Fault::Overlooked, "beside a single write"), (Fault::Halved, "a snapshot meanwhile")] {
        let world = worlds().into_iter().find(|world| world.name == name).unwrap();
        let why = explore(&Scenario { fault: Some(fault), ..world }, STATES_MAX).expect_err("a check notices");
        println!("{fault:?}, in {name:?}: {why}");
    }
}
