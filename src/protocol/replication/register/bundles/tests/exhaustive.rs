//! An exhaustive model check of transactions in small scenarios: three nodes, two or three keys, and a few clients with one request each.
//! Messages arrive in any order, late or never, and nodes time out and crash. After each answer, the history must be linearizable:
//! some order of all requests must respect real time and explain every answer. A transaction counts as answered once it is chosen.
//!
//! - A `Scenario` says what may happen. A `State` is one moment of it: the simulated cluster (`World`), and the clients' calls so far.
//! - A *bundle* is the records of one transaction. A node that accepts it keeps a *write intent* on each key, until the bundle is settled.
//! - A round that meets another bundle's intent may *widen*: it adds that bundle's keys to its own Prepare, to settle it on the way.

use std::collections::{BTreeMap, HashSet};
use std::hash::Hash;
use std::time::Duration;

use super::messages::{Packet, Payload};
use super::tentative::READ_GONE_BACK;
use super::world::{Answer, Fault, VOTERS, World, address, key};
use crate::cluster::membership::Quorums;
use crate::replication::register::checks::model::{KeyOnNode, Shortcut, Writers, search};
use crate::replication::register::leases::tests::beside_writers::{self, MissedRecall};
use crate::replication::register::model::fingerprint::{self, Fingerprint};
use crate::replication::register::record::Ancestry;
use crate::replication::register::{Address, BundleBody, OnConflict, OpId, Record};
use crate::store::StoredRow;
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Op, Outcome, Row, Update};
use crate::types::{Ballot, Key};

/// How far one `Step::Tick` advances time: more than any back-off or timeout within a round, and less than a client's timeout.
const TICK: Duration = Duration::from_secs(60);
const CLIENT_TIMEOUT: Duration = Duration::from_secs(1_000_000);
const HOUR_NANOS: i64 = 3_600_000_000_000;
const VALUE_BYTES_MAX: usize = 1 << 20;
const UNSAFE_VOTE: &str = "a vote contradicts another, or a chosen record";

/// A client's request: an update of one key, a transaction, or a local write.
#[derive(Debug, Clone)]
enum ClientRequest {
    Update(&'static str, Update),
    Transaction(Transaction),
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
    /// Crashes after which node 0's ceiling is an hour ahead of the clock. Its ballots are then above that ceiling, and the others refuse
    /// them. So it cannot settle its own write intent, and node 2 does that for it.
    crashes_with_ceiling_ahead: u8,
    /// Crashes of the learner. Until the last of them, each sync of its disk is a step.
    learner_crashes: u8,
    /// Times that the learner stops waiting for the outcome of its tentative records.
    tentative_timeouts: u8,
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
    /// Whether rounds may widen. If not, a round that meets another bundle waits for a separate round to settle it.
    may_widen: bool,
    /// Whether all messages to node 2 are lost. This keeps the number of states small.
    drops_messages_to_node_2: bool,
    /// Whether a transaction that loses to another is retried, or returned to its client.
    on_conflict: OnConflict,
    has_conditional_accepts: bool,
    /// A node that learns each bundle from the replicas' reports. Node 3 is no replica.
    learner: Option<usize>,
}

/// What can happen next.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// The client with this index makes its request.
    Request(usize),
    /// The packet at this index of the network arrives. It is the oldest between its two nodes.
    Deliver(usize),
    /// The packet at this index arrives before an older one between the same two nodes.
    Overtake(usize),
    Tick,
    Crash,
    CrashWithCeilingAhead,
    /// The learner, which is this node, syncs its disk.
    SyncLearner(usize),
    CrashLearner(usize),
    TentativeTimeout(usize),
}

/// A request that a client has made, and its answer once that has come.
#[derive(Debug, Clone)]
struct Call {
    /// The clients that already had their answer when this request was made, with bit n for client n.
    predecessors: u8,
    answer: Option<Answer>,
    /// Its round has ended with an answer. An early one does not count.
    has_ended: bool,
}

#[derive(Clone)]
struct State {
    world: World,
    /// One for each client. `None` until it has asked.
    calls: Vec<Option<Call>>,
    budget: Budget,
}

impl State {
    fn new(scenario: &Scenario) -> Self {
        let calls = vec![None; scenario.clients.len()];
        let nodes = scenario.learner.map_or(VOTERS, |learner| VOTERS.max(learner + 1));
        let mut world = World { on_conflict: scenario.on_conflict, ..World::new(nodes, scenario.fault) };
        world.learners = scenario.learner.map(|learner| [learner].into());
        world.slow_disk = scenario.learner.filter(|_| scenario.budget.learner_crashes > 0);
        world.has_conditional_accepts = scenario.has_conditional_accepts;
        world.early_answers = Some(Vec::new());
        if !scenario.may_widen {
            world.forbid_widening();
        }
        Self { world, calls, budget: scenario.budget }
    }

    /// All steps that are possible in this state.
    fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.budget.crashes > 0 {
            steps.push(Step::Crash);
        }
        let node_0_has_intent = self.world.nodes[0].acceptor.keys_with_intents().next().is_some();
        if self.budget.crashes_with_ceiling_ahead > 0 && node_0_has_intent {
            steps.push(Step::CrashWithCeilingAhead);
        }
        if self.budget.ticks > 0 && self.world.nodes.iter().any(|node| node.proposer.is_busy()) {
            steps.push(Step::Tick);
        }
        for &n in self.world.learners.iter().flatten() {
            let node = &self.world.nodes[n];
            let has_tentative = node.acceptor.all_pending().next().is_some();
            steps.extend((!node.disk.is_idle()).then_some(Step::SyncLearner(n)));
            steps.extend((self.budget.learner_crashes > 0).then_some(Step::CrashLearner(n)));
            steps.extend((self.budget.tentative_timeouts > 0 && has_tentative).then_some(Step::TentativeTimeout(n)));
        }
        for index in 0..self.world.network.len() {
            if self.queue_position(index) == 0 {
                steps.push(Step::Deliver(index));
            } else if self.budget.overtaking > 0 {
                steps.push(Step::Overtake(index));
            }
        }
        steps.extend((0..self.calls.len()).filter(|client| self.calls[*client].is_none()).map(Step::Request));
        steps
    }

    /// How many messages are ahead of this one between the same two nodes.
    fn queue_position(&self, index: usize) -> usize {
        let network = &self.world.network;
        network[..index]
            .iter()
            .filter(|other| (other.from, other.to) == (network[index].from, network[index].to))
            .count()
    }

    /// The state after a step, or what is wrong with it.
    fn after(&self, scenario: &Scenario, step: Step) -> Result<Self, String> {
        let mut next = self.clone();
        match step {
            Step::Request(client) => next.make_request(scenario, client),
            Step::Deliver(index) => next.world.deliver(index),
            Step::Overtake(index) => {
                next.budget.overtaking -= 1;
                next.world.deliver(index);
            }
            Step::Tick => {
                next.budget.ticks -= 1;
                next.world.tick(TICK);
            }
            Step::Crash => {
                next.budget.crashes -= 1;
                next.world.crash(0);
            }
            Step::CrashWithCeilingAhead => {
                next.budget.crashes_with_ceiling_ahead -= 1;
                let (crashed, helper) = (0, 2);
                next.world.crash_with_ceiling_ahead(crashed, HOUR_NANOS);
                next.world.settle_for(helper, crashed, CLIENT_TIMEOUT);
            }
            Step::SyncLearner(n) => next.world.sync(n),
            Step::CrashLearner(n) => {
                next.budget.learner_crashes -= 1;
                next.world.slow_disk.take_if(|_| next.budget.learner_crashes == 0);
                next.world.crash(n);
            }
            Step::TentativeTimeout(n) => {
                next.budget.tentative_timeouts -= 1;
                next.world.end_tentative(n, CLIENT_TIMEOUT);
            }
        }
        // Sync all disks, and deliver the messages that nodes send to themselves. These are not separate steps of the search.
        next.world.flush_local();
        if scenario.drops_messages_to_node_2 {
            next.world.network.retain(|packet| packet.to != 2);
        }
        next.drop_obsolete_messages();
        if scenario.has_conditional_accepts && next.has_unsafe_vote() {
            return Err(UNSAFE_VOTE.to_owned());
        }
        if scenario.has_conditional_accepts && next.world.builds_on_unsettled_bundle() {
            return Err("a row or a vote rests on a bundle that is not settled".to_owned());
        }
        if next.world.has_local_read_gone_back() {
            return Err(READ_GONE_BACK.to_owned());
        }
        if let Some(harm) = next.world.sent_reports.harm {
            return Err(harm.to_owned());
        }
        let early = next.world.early_answers.replace(Vec::new()).into_iter().flatten().map(|answer| (answer, false));
        let last = std::mem::take(&mut next.world.answers).into_iter().map(|answer| (answer, true));
        for ((id, answer), has_ended) in early.chain(last) {
            let call = next.calls[client_of(id)].as_mut().expect("an answer needs a request");
            assert!(!std::mem::replace(&mut call.has_ended, has_ended), "an answer came twice");
            if call.answer.replace(answer.clone()).is_some_and(|first| !is_same_answer(&first, &answer)) {
                return Err(format!("client {} has got two different answers", client_of(id)));
            }
        }
        if next.world.rejected_busy.iter().any(|id| next.calls[client_of(*id)].iter().any(|call| call.answer.is_some()))
        {
            return Err("a client that has its answer was rejected".to_owned());
        }
        if next.is_linearizable(scenario) { Ok(next) } else { Err(format!("no order explains {:?}", next.calls)) }
    }

    /// Whether two records of `x` share a ballot, or one is above a chosen record without building on it. A further client would notice.
    fn has_unsafe_vote(&self) -> bool {
        let address = address(&key("x"));
        let votes = || self.world.nodes.iter().flat_map(|node| node.acceptor.voted_records(&address));
        let bypasses = |vote: &Record, chosen: &Record| {
            let is_skipped = |ballot| vote.lineage.ancestry(vote.ballot, ballot) == Ancestry::Bypassed;
            vote.ballot > chosen.ballot && is_skipped(chosen.ballot) && is_skipped(chosen.upd)
        };
        votes().any(|vote| {
            self.world.latest_chosen.get(&address.key).is_some_and(|chosen| bypasses(vote, chosen))
                || votes().any(|other| vote.ballot == other.ballot && !vote.is_same_vote(other))
        })
    }

    /// Drops the messages that no node waits for any more. They change nothing, and each would double the number of states.
    fn drop_obsolete_messages(&mut self) {
        let Self { world: World { nodes, network, .. }, .. } = self;
        network.retain(|Packet { from, to, payload, .. }| {
            let Payload::Bundle(message) = payload else { return true };
            // A read comes from its requester, and every kind of reply goes to it. Other messages always stay.
            let requester = match message.body {
                _ if message.body.as_conditional_accept().is_some() => return true,
                // A report that is not for the proposer.
                BundleBody::Accepted(ballot) | BundleBody::Noted(ballot) if ballot.slot().replica() != *to => {
                    return nodes[*to].table.rows.values().all(|row| row.ballot != ballot);
                }
                BundleBody::Read { .. } => from,
                BundleBody::Held { .. }
                | BundleBody::Promised { .. }
                | BundleBody::Accepted(_)
                | BundleBody::Noted(_)
                | BundleBody::Refused { .. } => to,
                _ => return true,
            };
            nodes[*requester].proposer.transactions.waits_for(message.ballot())
        });
    }

    fn make_request(&mut self, scenario: &Scenario, client: usize) {
        let mut predecessors = 0;
        for (answered, _) in self.made_calls().filter(|(_, call)| call.answer.is_some()) {
            predecessors |= 1 << answered;
        }
        self.calls[client] = Some(Call { predecessors, answer: None, has_ended: false });
        // Makes the request's id the one that `client_of` expects.
        self.world.next_op = client as u64;
        let (n, request) = scenario.clients[client].clone();
        match request {
            ClientRequest::Update(name, update) => drop(self.world.propose(n, &key(name), update, CLIENT_TIMEOUT)),
            ClientRequest::Transaction(transaction) => drop(self.world.transact(n, transaction, CLIENT_TIMEOUT)),
            ClientRequest::Local(name, value) => self.world.write_locally(n, &key(name), |_| Op::Put(value.into())),
        }
    }

    /// The requests made so far, each with its client's index.
    fn made_calls(&self) -> impl Iterator<Item = (usize, &Call)> {
        self.calls.iter().enumerate().filter_map(|(client, call)| Some((client, call.as_ref()?)))
    }

    fn is_linearizable(&self, scenario: &Scenario) -> bool {
        self.can_extend_order(scenario, 0, &Rows::new())
    }

    /// Searches depth first for an order of the calls that explains their answers. `ordered` has a bit for each client whose call is in the
    /// order already, and `rows` is the state after those. A call without an answer may be left out.
    fn can_extend_order(&self, scenario: &Scenario, ordered: u8, rows: &Rows) -> bool {
        let are_ordered = |clients: u8| clients & !ordered == 0;
        // A request that was rejected as busy has written nothing, so it has no place in the order.
        let is_rejected = |client: usize| self.world.rejected_busy.iter().any(|id| client_of(*id) == client);
        let remaining = || self.made_calls().filter(|(client, _)| !are_ordered(1 << client) && !is_rejected(*client));
        if remaining().all(|(_, call)| call.answer.is_none()) {
            return true;
        }
        // The ballots only have to rise along the order, and `ordered` rises with each call that is added.
        let ballot = Ballot(i64::from(ordered) + 1);
        remaining().filter(|(_, call)| are_ordered(call.predecessors)).any(|(client, call)| {
            let (_, request) = &scenario.clients[client];
            let mut next_rows = rows.clone();
            let expected = evaluate(request, &mut next_rows, ballot);
            let explains_answer = match (&call.answer, &expected) {
                (Some(received), Some(expected)) => is_same_answer(received, expected),
                _ => true,
            };
            explains_answer && self.can_extend_order(scenario, ordered | 1 << client, &next_rows)
        })
    }

    /// A hash of the state, by which the search recognizes states that it has visited. Disks count only while a crash can still happen.
    fn fingerprint(&self) -> u128 {
        let mut hasher = Fingerprint::default();
        for node in &self.world.nodes {
            fingerprint::hash_acceptor_and_proposer(&node.acceptor, &node.proposer, &mut hasher);
            (&node.learner, &node.local_reads).hash(&mut hasher);
            node.outbox.hash_state(&mut hasher);
            node.table.rows.len().hash(&mut hasher);
            for (key, row) in &node.table.rows {
                (key, row.ballot, row.upd, &row.op).hash(&mut hasher);
            }
            if self.budget.crashes + self.budget.crashes_with_ceiling_ahead > 0 {
                node.disk.hash_state(&mut hasher);
            }
        }
        for learner in self.world.learners.iter().flatten().map(|n| &self.world.nodes[*n]) {
            learner.disk.is_idle().hash(&mut hasher);
            if self.budget.learner_crashes > 0 {
                learner.disk.hash_state(&mut hasher);
            }
        }
        // The packets' hashes are summed, so that their order matters only within a link. Likewise the rejected clients are a set of bits.
        let mut network = 0_u128;
        for (index, packet) in self.world.network.iter().enumerate() {
            network = network.wrapping_add(Fingerprint::of(&(self.queue_position(index), packet)));
        }
        let rejected = self.world.rejected_busy.iter().fold(0_u8, |clients, id| clients | 1 << client_of(*id));
        (network, self.budget, rejected).hash(&mut hasher);
        for call in &self.calls {
            call.as_ref().map(|call| call.predecessors).hash(&mut hasher);
            match call.as_ref().and_then(|call| call.answer.as_ref()) {
                None => 0_u8.hash(&mut hasher),
                Some(Answer::Update(outcome)) => fingerprint::hash_outcome(outcome, &mut hasher),
                Some(Answer::Transaction(outcome)) => outcome.hash(&mut hasher),
            }
        }
        hasher.finish_u128()
    }
}

/// A request's id is its client's index plus one, so that states do not differ merely by the order of the calls.
fn client_of(id: OpId) -> usize {
    id.0 as usize - 1
}

/// Each key's row, if it has one, and its version.
type Rows = BTreeMap<Key, (Option<Row>, Ballot)>;

/// Carries out a request on `rows`, as a store without concurrency would. Returns its answer. A local write has none.
fn evaluate(request: &ClientRequest, rows: &mut Rows, ballot: Ballot) -> Option<Answer> {
    match request {
        ClientRequest::Update(name, update) => {
            let (row, version) = rows.get(&key(name)).cloned().unwrap_or_default();
            let outcome = update.evaluate(row, version, ballot, VALUE_BYTES_MAX);
            rows.insert(key(name), (outcome.after.clone(), ballot));
            Some(Answer::Update(outcome))
        }
        ClientRequest::Local(name, value) => {
            let row = Row { value: (*value).into(), upd: ballot };
            rows.insert(key(name), (Some(row), ballot));
            None
        }
        ClientRequest::Transaction(transaction) => {
            let outcome = transaction.evaluate(rows, ballot, VALUE_BYTES_MAX);
            for (key, op) in transaction.writes(&outcome) {
                let row = StoredRow { op, upd: ballot, ballot }.into_row();
                rows.insert(key.clone(), (row, ballot));
            }
            Some(Answer::Transaction(outcome))
        }
    }
}

fn is_same_answer(received: &Answer, expected: &Answer) -> bool {
    match (received, expected) {
        (Answer::Update(received), Answer::Update(expected)) => is_same_outcome(received, expected),
        (Answer::Transaction(received), Answer::Transaction(expected)) => {
            let mut pairs = received.outcomes.iter().zip(&expected.outcomes);
            received.succeeded == expected.succeeded && pairs.all(|(one, other)| is_same_outcome(one, other))
        }
        _ => false,
    }
}

/// Compares the verdicts and the values found. Versions are left out, because the search for an order makes up its own ballots.
fn is_same_outcome(received: &Outcome, expected: &Outcome) -> bool {
    let value = |row: &Option<Row>| row.as_ref().map(|row| row.value.clone());
    received.verdict == expected.verdict && value(&received.before) == value(&expected.before)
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
    ClientRequest::Transaction(super::adds_to(keys))
}

/// A transaction that adds one to the key `name`, if the key `other` is absent.
fn adds_if_absent(name: &str, other: &str) -> ClientRequest {
    ClientRequest::Transaction(super::adds_if_absent(name, other))
}

fn reads(keys: &[&str]) -> ClientRequest {
    ClientRequest::Transaction(Transaction::read(keys.iter().map(|name| key(name))))
}

/// The scenarios. In their names, a "snapshot" is a transaction that only reads.
fn scenarios() -> Vec<Scenario> {
    let scenario = |name, clients: &[(usize, ClientRequest)], budget| Scenario {
        name,
        clients: clients.to_vec(),
        budget,
        fault: None,
        may_widen: true,
        drops_messages_to_node_2: false,
        on_conflict: OnConflict::Retry,
        has_conditional_accepts: false,
        learner: None,
    };
    let (both, no_failures) = (["x", "y"], Budget::default());
    let overtaking = Budget { overtaking: 1, ..no_failures };
    let add = ClientRequest::Update("x", Update::always(Change::Add(1)));
    vec![
        scenario("a transaction and a snapshot", &[(0, adds(&both)), (1, reads(&both))], overtaking),
        scenario(
            "a snapshot, and a round timeout",
            &[(0, adds(&both)), (1, reads(&both))],
            Budget { ticks: 1, ..no_failures },
        ),
        scenario(
            "a snapshot, and a crash",
            &[(0, adds(&both)), (1, reads(&both))],
            Budget { crashes: 1, ..no_failures },
        ),
        scenario(
            "two transactions that each write if the other key is absent",
            &[(0, adds_if_absent("x", "y")), (1, adds_if_absent("y", "x"))],
            no_failures,
        ),
        scenario("two transactions on the same keys", &[(0, adds(&both)), (1, adds(&both))], no_failures),
        scenario(
            "two transactions with one key in common",
            &[(0, adds(&["x", "y"])), (1, adds(&["y", "z"]))],
            no_failures,
        ),
        scenario("beside a single write", &[(0, adds(&both)), (1, add)], overtaking),
        scenario("beside a local write", &[(0, adds(&both)), (1, ClientRequest::Local("x", "7"))], overtaking),
        Scenario {
            may_widen: false,
            drops_messages_to_node_2: true,
            ..scenario(
                "a round that yields instead of widening",
                &[(0, adds(&both)), (1, adds(&["y", "z"]))],
                overtaking,
            )
        },
        Scenario {
            on_conflict: OnConflict::ReturnToCaller,
            ..scenario(
                "two transactions on the same keys, without retries",
                &[(0, adds(&both)), (1, adds(&both))],
                no_failures,
            )
        },
        scenario(
            "a snapshot, and a crash that leaves the ceiling ahead of the clock",
            &[(0, adds(&both)), (1, reads(&both))],
            Budget { crashes_with_ceiling_ahead: 1, ..no_failures },
        ),
    ]
}

/// More states than any scenario has. A search that reaches this number fails its test.
const STATES_MAX: usize = 400_000;

/// Searches the scenarios whose index `is_wanted`, and panics at a violation.
fn check_scenarios(scenarios: Vec<Scenario>, is_wanted: impl Fn(usize) -> bool) {
    for (_, scenario) in scenarios.into_iter().enumerate().filter(|(index, _)| is_wanted(*index)) {
        let name = scenario.name;
        let (states, is_complete) = explore(&scenario, STATES_MAX).unwrap_or_else(|why| panic!("{name}: {why}"));
        println!("| {name} | {states} |");
        assert!(is_complete, "{name} has outgrown the limit on states: {states}");
    }
}

#[test]
fn the_first_scenario_of_transactions_holds_in_every_state() {
    check_scenarios(scenarios(), |index| index == 0);
}

#[test]
#[ignore = "long"]
fn the_even_scenarios_of_transactions_hold_in_every_state() {
    check_scenarios(scenarios(), |index| index > 0 && index % 2 == 0);
}

/// The other half of the scenarios. They are split between two tests, so that they run on two cores.
#[test]
#[ignore = "long"]
fn the_odd_scenarios_of_transactions_hold_in_every_state() {
    check_scenarios(scenarios(), |index| index % 2 == 1);
}

/// Shows that the check can find violations. The other faults need longer histories, which the randomized and scripted tests cover.
#[test]
fn faults_in_the_rule_of_bundles_are_caught_in_small_scenarios() {
    for (fault, name) in [
        (Fault::IntentIgnored, "beside a single write"),
        (Fault::OnlyFirstRecordStored, "a transaction and a snapshot"),
    ] {
        let scenario = scenarios().into_iter().find(|scenario| scenario.name == name).unwrap();
        let why = explore(&Scenario { fault: Some(fault), ..scenario }, STATES_MAX)
            .expect_err("a check must catch the fault");
        println!("{fault:?}, in {name:?}: {why}");
    }
}

/// The scenarios with conditional Accepts (rule 21). In the first ones the transaction has a higher ballot than its rival.
fn conditional_scenarios() -> Vec<Scenario> {
    let clients = vec![(1, adds(&["x", "y"])), (0, ClientRequest::Update("x", Update::always(Change::Add(1))))];
    let above = Scenario { name: "above a single write", clients, budget: Budget::default(), ..scenarios().remove(0) };
    let budget = Budget { ticks: 1, ..Budget::default() };
    let retried = Scenario {
        name: "above a single write, with a retry",
        budget,
        drops_messages_to_node_2: true,
        ..above.clone()
    };
    let others = scenarios().into_iter().filter(|scenario| scenario.on_conflict == OnConflict::Retry);
    let conditional =
        |scenario| Scenario { has_conditional_accepts: true, on_conflict: OnConflict::ReturnToCaller, ..scenario };
    [above, retried].into_iter().chain(others).map(conditional).collect()
}

#[test]
fn the_first_scenario_of_conditional_accepts_holds_in_every_state() {
    check_scenarios(conditional_scenarios(), |index| index == 0);
}

#[test]
#[ignore = "long"]
fn the_other_scenarios_of_conditional_accepts_hold_in_every_state() {
    check_scenarios(conditional_scenarios(), |index| index > 0);
}

#[test]
fn faults_in_the_rule_of_conditional_accepts_are_caught() {
    for (fault, name) in [
        (Fault::BasesNotCompared, "above a single write"),
        (Fault::IntentsNotCompared, "two transactions on the same keys"),
        (Fault::OwnVoteTooEarly, "above a single write"),
        (Fault::NoOwnPromise, "above a single write"),
        (Fault::BallotReusedTooEarly, "above a single write"),
    ] {
        let scenario = conditional_scenarios().into_iter().find(|scenario| scenario.name == name).unwrap();
        let result = explore(&Scenario { fault: Some(fault), ..scenario }, STATES_MAX);
        assert!(result.is_err(), "no check catches {fault:?}");
    }
}

/// Rule 26. The read may come at any time, also between the transaction's answer and its Learn.
#[test]
fn a_transaction_may_be_answered_once_it_is_chosen_and_no_earlier() {
    let clients = vec![(0, adds(&["x", "y"])), (1, ClientRequest::Update("x", Update::read()))];
    let scenario = Scenario { name: "before a read", clients, budget: Budget::default(), ..scenarios().remove(0) };
    for fault in [Fault::AnsweredAfterOneVote, Fault::IntentIgnored] {
        let why = explore(&Scenario { fault: Some(fault), ..scenario.clone() }, STATES_MAX).unwrap_err();
        assert!(why.starts_with("no order explains"), "{fault:?}: {why}");
    }
    check_scenarios(vec![scenario], |_| true);
}

/// The scenarios of rule 27. The rival writes one key of the transaction, at a lower ballot or at a higher one.
fn learner_scenarios() -> Vec<Scenario> {
    let above = conditional_scenarios().remove(0);
    let alone = Scenario { clients: above.clients[..1].to_vec(), ..above.clone() };
    let below = Scenario { clients: vec![(0, adds(&["x", "y"])), (1, above.clients[1].1.clone())], ..above.clone() };
    let with_crash = Scenario { budget: Budget { crashes: 1, ..Budget::default() }, ..alone.clone() };
    let scenarios = [
        ("a learner that is no replica", 3, alone),
        ("the same, and a crash", 3, with_crash),
        ("a replica learns, above a single write", 2, above),
        ("a replica learns, below a single write", 2, below),
    ];
    scenarios.map(|(name, learner, scenario)| Scenario { name, learner: Some(learner), ..scenario }).to_vec()
}

#[test]
fn a_learner_acts_on_the_reports_of_a_majority_and_on_no_fewer() {
    check_scenarios(learner_scenarios(), |index| index == 0);
    for fault in [Fault::NotedOnOwnVote, Fault::SettledOnOneNote] {
        let result = explore(&Scenario { fault: Some(fault), ..learner_scenarios().remove(0) }, STATES_MAX);
        assert!(result.is_err(), "no check catches {fault:?}");
    }
}

#[test]
#[ignore = "long"]
fn the_other_scenarios_of_learners_hold_in_every_state() {
    check_scenarios(learner_scenarios(), |index| index > 0);
}

/// The scenarios of rule 28. Node 3 has a copy, and is no replica.
fn tentative_scenarios() -> Vec<Scenario> {
    let above = conditional_scenarios().remove(0);
    let scenario = |name, clients: &[(usize, ClientRequest)], budget| Scenario {
        name,
        clients: clients.to_vec(),
        budget,
        learner: Some(VOTERS),
        drops_messages_to_node_2: true,
        ..above.clone()
    };
    let (transaction, add) = (above.clients[0].clone(), above.clients[1].1.clone());
    let crash = Budget { learner_crashes: 1, tentative_timeouts: 1, ..Budget::default() };
    vec![
        scenario("a tentative bundle, and a crash", &[transaction], crash),
        scenario("a tentative record, and a crash", &[(VOTERS, add.clone())], crash),
        Scenario { name: "a tentative bundle above a single write", learner: Some(VOTERS), ..above.clone() },
        scenario("a tentative bundle, a single write and a crash", &above.clients, crash),
        scenario("a tentative record, a rival and a crash", &[(VOTERS, add.clone()), (0, add)], crash),
    ]
}

#[test]
fn a_crash_takes_no_tentative_record_from_local_reads() {
    check_scenarios(tentative_scenarios(), |index| index < 2);
}

#[test]
#[ignore = "long"]
fn the_other_scenarios_of_tentative_records_hold_in_every_state() {
    check_scenarios(tentative_scenarios(), |index| index >= 2);
}

#[test]
fn faults_in_the_rule_of_tentative_records_are_caught() {
    let harm = |fault, index: usize| {
        explore(&Scenario { fault: Some(fault), ..tentative_scenarios().remove(index) }, STATES_MAX).err()
    };
    for fault in [Fault::TentativeNotJournalled, Fault::ReadsNotHeld, Fault::HeldRecordDropped] {
        for index in [0, 1] {
            assert_eq!(harm(fault, index).as_deref(), Some(READ_GONE_BACK), "{fault:?} in scenario {index}");
        }
    }
    assert_eq!(harm(Fault::LearnerToldTooEarly, 2).as_deref(), Some(UNSAFE_VOTE));
}

/// The scenarios of rule 29. One node has two transactions with a common key. The third client uses the first one's other key.
fn pipeline_scenarios() -> Vec<Scenario> {
    let scenario = |name, home, third: Option<(usize, ClientRequest)>, budget| Scenario {
        name,
        drops_messages_to_node_2: third.is_some(),
        clients: [(home, adds(&["x", "y"])), (home, adds(&["x", "z"]))].into_iter().chain(third).collect(),
        budget,
        ..conditional_scenarios().remove(0)
    };
    let (none, add) = (Budget::default(), ClientRequest::Update("y", Update::always(Change::Add(1))));
    vec![
        scenario("a pipeline whose messages overtake each other", 0, None, Budget { overtaking: 1, ..none }),
        scenario("a pipeline and a rival", 0, Some((1, adds(&["x", "y"]))), none),
        scenario("a pipeline and a single write", 1, Some((0, add)), Budget { ticks: 1, ..none }),
        scenario("a pipeline whose proposer crashes", 0, Some((1, reads(&["y", "z"]))), Budget { crashes: 1, ..none }),
        scenario("a pipeline whose replica crashes", 1, None, Budget { crashes: 1, ..none }),
        Scenario { learner: Some(2), ..scenario("a pipeline with a learner", 0, None, none) },
    ]
}

#[test]
fn a_successor_is_accepted_only_where_its_predecessor_is_settled() {
    check_scenarios(pipeline_scenarios(), |index| index == 0);
    for (fault, index) in [(Fault::MissedPredecessorIgnored, 0), (Fault::NoOwnNote, 0), (Fault::RefusedLearnIgnored, 1)]
    {
        let result = explore(&Scenario { fault: Some(fault), ..pipeline_scenarios().remove(index) }, STATES_MAX);
        assert!(result.is_err(), "no check catches {fault:?}");
    }
}

#[test]
#[ignore = "long"]
fn the_other_scenarios_of_pipelines_hold_in_every_state() {
    check_scenarios(pipeline_scenarios(), |index| index > 0);
}

impl Writers for (&Scenario, State) {
    fn successors(&self) -> Vec<Self> {
        self.1.steps().into_iter().map(|step| (self.0, self.1.after(self.0, step).unwrap())).collect()
    }

    fn state_hash(&self) -> u128 {
        self.1.fingerprint()
    }

    fn views(&self, address: &Address) -> Vec<KeyOnNode<'_>> {
        let views = self.1.world.nodes.iter().map(|node| KeyOnNode {
            acceptor: &node.acceptor,
            stored: node.table.get(&address.key),
            local_write: node.outbox.get(address).cloned(),
            epoch: 1,
            time: self.1.world.now.wall,
            flush_version: crate::types::Ballot::ZERO,
        });
        views.collect()
    }

    /// All disks are synced between steps, so a record is chosen as soon as two nodes hold a vote for it.
    fn chosen(&self, address: &Address) -> Option<Record> {
        let World { nodes, latest_chosen, .. } = &self.1.world;
        let votes = |n: usize| nodes[n].acceptor.voted_records(address);
        let has_majority =
            |record: &&Record| (0..VOTERS).filter(|n| votes(*n).any(|vote| vote.ballot == record.ballot)).count() >= 2;
        let chosen = (0..VOTERS).flat_map(votes).filter(has_majority).chain(latest_chosen.get(&address.key));
        chosen.max_by_key(|record| record.ballot).cloned()
    }

    fn quorums(&self, _: u8) -> Quorums {
        Quorums::majority_of(0..VOTERS)
    }
}

fn search_checked_reads(scenario: &Scenario, name: &str, shortcut: Option<Shortcut>) -> Result<usize, String> {
    search((scenario, State::new(scenario)), &address(&key(name)), shortcut)
}

#[test]
fn checked_reads_beside_a_transaction_are_right_only_if_intents_count() {
    let scenario = Scenario { clients: vec![(0, adds(&["x", "y"]))], ..scenarios().remove(0) };
    search_checked_reads(&scenario, "y", None).unwrap();
    search_checked_reads(&scenario, "y", Some(Shortcut::OnlyRowsCompared)).unwrap_err();
}

#[test]
#[ignore = "long"]
fn checked_reads_are_right_beside_the_rivals_of_a_transaction() {
    let has_rival = |scenario: &&Scenario| scenario.name.starts_with("beside") || scenario.name.ends_with("is absent");
    for scenario in scenarios().iter().filter(has_rival) {
        println!("| {} | {} |", scenario.name, search_checked_reads(scenario, "x", None).unwrap());
    }
}

#[test]
fn leased_reads_beside_a_transaction_are_right_only_if_it_recalls() {
    let scenario = Scenario { clients: vec![(0, adds(&["x", "y"]))], ..scenarios().remove(0) };
    let first = (&scenario, State::new(&scenario));
    beside_writers::holds_but_for("a transaction", &first, &address(&key("y")), &[MissedRecall::OfAbsentKey]);
}

#[test]
#[ignore = "long"]
fn leased_reads_are_right_beside_the_rivals_of_a_transaction() {
    let has_rival =
        |scenario: &&Scenario| scenario.name.ends_with("local write") || scenario.name.ends_with("is absent");
    for scenario in scenarios().iter().filter(has_rival) {
        beside_writers::holds_but_for(scenario.name, &(scenario, State::new(scenario)), &address(&key("x")), &[]);
    }
}
