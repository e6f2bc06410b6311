//! A simulated cluster whose nodes share one key, a counter. It plays the driver's part for each node, and the test decides when messages
//! arrive, journals are synced, and nodes crash. As it runs, it checks that no ballot has two values, that a row's version only rises, that
//! no client is answered twice, and that no answer is older than what was acknowledged before its request.
//!
//! A `Sealed` effect may happen only once the node's journal is synced. A parameter `n` is a node's number.

use std::collections::HashMap;

use super::*;
use crate::replication::journal::Recovered;

/// How far `run_until_idle` advances the time at once.
const TICK: Duration = Duration::from_millis(1);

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
pub(super) struct World {
    nodes: Vec<Node>,
    /// The messages on their way: sender, receiver and message.
    network: Vec<(usize, usize, Message)>,
    now: Now,
    /// The answers that clients have got.
    pub(super) decided: HashMap<OpId, Decision>,
    /// For each request, how many increments had been acknowledged when it was made.
    acknowledged_at_request: HashMap<OpId, i64>,
    /// The increments that clients know to be written. The counter must end between this and `attempted`.
    pub(super) acknowledged: i64,
    /// The increments that clients have asked for.
    pub(super) attempted: i64,
    next_op: u64,
    /// Every chosen record, to check that no ballot has two values.
    chosen: HashMap<Ballot, Record>,
}

impl World {
    pub(super) fn new(voters: usize) -> Self {
        let nodes = (0..voters).map(|slot| {
            let (acceptor, proposer) = start_node(slot, Restored::default(), voters);
            Node { acceptor, proposer, stored: Stored::default(), disk: Disk::default(), waiting: Vec::new() }
        });
        Self {
            nodes: nodes.collect(),
            network: Vec::new(),
            now: Now { wall: 1_000_000_000_000, monotonic: Duration::ZERO },
            decided: HashMap::new(),
            acknowledged_at_request: HashMap::new(),
            acknowledged: 0,
            attempted: 0,
            next_op: 0,
            chosen: HashMap::new(),
        }
    }

    pub(super) fn proposer_counts(&self, n: usize) -> ProposerCounts {
        self.nodes[n].proposer.counts()
    }

    /// A client of node `n` sends an update, with a timeout of 3 s.
    pub(super) fn propose(&mut self, n: usize, update: Update) -> OpId {
        self.next_op += 1;
        let id = OpId(self.next_op);
        self.attempted += i64::from(!update.is_read());
        self.acknowledged_at_request.insert(id, self.acknowledged);
        let deadline = self.now.monotonic + Duration::from_secs(3);
        self.nodes[n].proposer.propose(address(), id, update, deadline);
        self.run_actions(n);
        id
    }

    /// Carries out all actions of a node's proposer, and writes the new journal entries, without syncing them.
    fn run_actions(&mut self, n: usize) {
        loop {
            let actions = self.nodes[n].proposer.take_actions();
            if actions.is_empty() {
                break;
            }
            for action in actions {
                self.run_action(n, action);
            }
        }
        let node = &mut self.nodes[n];
        node.disk.write(&mut node.acceptor);
    }

    /// Carries out one action of node `n`'s proposer, as the driver would.
    fn run_action(&mut self, n: usize, action: Action) {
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
                    self.apply_when_synced(n, sealed);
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
            Action::Decide(id, decision) => self.record_answer(id, decision),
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
            Some(commit) => self.apply_when_synced(n, commit.map(Effect::Commit)),
            None => self.answer_waiting_clients(n),
        }
    }

    /// Carries out the effect now, or after the sync that it waits for.
    fn apply_when_synced(&mut self, n: usize, sealed: Sealed<Effect>) {
        // The disk hands back an effect that need not wait.
        if let Some(effect) = self.nodes[n].disk.hold(sealed) {
            self.apply(n, effect);
        }
    }

    fn apply(&mut self, n: usize, effect: Effect) {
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
                self.answer_waiting_clients(n);
            }
        }
    }

    /// Answers the waiting clients of node `n` whose records its row has reached.
    fn answer_waiting_clients(&mut self, n: usize) {
        let stored = self.nodes[n].stored.ballot();
        let ready: Vec<_> = self.nodes[n].waiting.extract_if(.., |(ballot, _)| *ballot <= stored).collect();
        for (id, decision) in ready.into_iter().flat_map(|(_, decisions)| decisions) {
            self.record_answer(id, decision);
        }
    }

    /// Records a client's answer. Checks that it is not stale, and that it is the only one.
    fn record_answer(&mut self, id: OpId, decision: Decision) {
        if let Decision::Accept(outcome) = &decision {
            assert!(
                counter_value(outcome.before.as_ref()) >= self.acknowledged_at_request[&id],
                "{id:?} saw less than was acknowledged before it"
            );
            if outcome.verdict == Verdict::Written {
                self.acknowledged += 1;
            }
        }
        assert!(self.decided.insert(id, decision).is_none(), "{id:?} decided twice");
    }

    /// Syncs the node's journal, and carries out the effects that waited for that.
    pub(super) fn sync(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        for effect in node.disk.sync(&mut node.acceptor) {
            self.apply(n, effect);
        }
        self.run_actions(n);
    }

    /// The position in `network` that a random number picks. `None` if there is no message.
    fn pick_message(&self, pick: usize) -> Option<usize> {
        pick.checked_rem(self.network.len())
    }

    pub(super) fn deliver(&mut self, pick: usize) {
        let Some(index) = self.pick_message(pick) else { return };
        let (from, to, message) = self.network.swap_remove(index);
        self.receive(from, to, message);
        self.run_actions(to);
    }

    /// Delivers a message, and also leaves it in the network, to arrive again.
    pub(super) fn deliver_duplicate(&mut self, pick: usize) {
        let Some(index) = self.pick_message(pick) else { return };
        let (from, to, message) = self.network[index].clone();
        self.receive(from, to, message);
        self.run_actions(to);
    }

    pub(super) fn lose_message(&mut self, pick: usize) {
        if let Some(index) = self.pick_message(pick) {
            self.network.swap_remove(index);
        }
    }

    /// Passes a message to node `to`'s acceptor or proposer, and sends the reply if there is one.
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
                    Learned::Commit(commit) => self.apply_when_synced(to, commit.map(Effect::Commit)),
                    Learned::Missing => self.network.push((to, from, Message { address, body: Body::Pull { ballot } })),
                    Learned::Known => {}
                };
            }
            // A node that lacks a chosen record asks for it.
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
        self.apply_when_synced(to, reply.map(|body| Effect::Send(from, Message { address, body })));
    }

    /// Kills and restarts the node. Its memory and its unsynced writes are gone, and the node's clients never get an answer.
    pub(super) fn crash(&mut self, n: usize) {
        let voters = self.nodes.len();
        let Recovered { restored, chosen, .. } = self.nodes[n].disk.crash();
        let row = chosen.into_iter().map(|(_, record)| row_of(record)).next();
        let stored = Stored { row, ..Stored::default() };
        let floor = restored.ceiling;
        let (acceptor, proposer) = start_node(n, restored, voters);
        let node = &mut self.nodes[n];
        (node.acceptor, node.proposer, node.stored) = (acceptor, proposer, stored);
        node.waiting.clear();
        self.now.wall = self.now.wall.max(floor.0);
    }

    pub(super) fn tick(&mut self, by: Duration) {
        self.now.monotonic += by;
        self.now.wall += i64::try_from(by.as_nanos()).unwrap();
        for n in 0..self.nodes.len() {
            self.nodes[n].proposer.on_tick(self.now);
            self.run_actions(n);
        }
    }

    /// Syncs, delivers and lets time pass without any loss, until no node has work left.
    pub(super) fn run_until_idle(&mut self) {
        for _ in 0..20_000 {
            for n in 0..self.nodes.len() {
                self.sync(n);
            }
            if !self.network.is_empty() {
                self.deliver(0);
            } else if self.nodes.iter().any(|node| node.proposer.is_busy()) {
                self.tick(TICK);
            } else {
                return;
            }
        }
        panic!("the nodes are still busy, although no message is lost any more");
    }

    /// What a quorum read on node `n` finds once all other work has ended.
    pub(super) fn read(&mut self, n: usize) -> i64 {
        self.run_until_idle();
        let id = self.propose(n, Update::read());
        self.run_until_idle();
        let Some(Decision::Accept(outcome)) = self.decided.get(&id) else { panic!("{:?}", self.decided.get(&id)) };
        counter_value(outcome.after.as_ref())
    }
}
