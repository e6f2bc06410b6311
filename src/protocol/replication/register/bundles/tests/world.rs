//! The test world for transactions: nodes that run the register's own code, their disks, and the network between them. The
//! test decides what happens next.
//!
//! A transaction's records are voted on together, as a *bundle*. `n` is always a node's index. A node's proposer returns actions, which
//! `pump` carries out. Their effects wait for the node's disk until `sync`, and messages wait in `network` until `deliver`. `changes.rs`,
//! `floors.rs` and `outbox.rs` add changes of voters, garbage collection and local writes.

use std::collections::BTreeMap;
use std::time::Duration;

use super::changes::Changing;
use super::floors::Collecting;
use super::table::Table;
use crate::clock::{HybridClock, Now};
use crate::replication::Decision;
use crate::replication::journal::Recovered;
use crate::replication::outbox::Outbox;
use crate::replication::register::OnLoss;
use crate::replication::register::tests::{Disk, Voters};
use crate::replication::register::*;
use crate::store::Stored;
use crate::store::transaction::{Transacted, Transaction};
use crate::store::update::{Op, Outcome, Update};
use crate::types::{Ballot, Key, ShardId, Slot};

/// The nodes that vote in the beginning.
pub(super) const VOTERS: usize = 3;
/// The wall clock time at which the world begins, in nanoseconds.
pub(super) const WALL: i64 = 1 << 40;
/// How far `rest` advances the clock at a time while a proposer is busy.
const STEP: Duration = Duration::from_millis(1);
/// The request id of rounds that only settle open votes. No client waits for them.
const SETTLING: OpId = OpId(0);

pub(super) fn key(name: &str) -> Key {
    Key::parse(name).unwrap()
}

pub(super) fn shard() -> ShardId {
    ShardId::parse("", "default").unwrap()
}

pub(super) fn address(key: &Key) -> Address {
    Address { shard: shard(), key: key.clone() }
}

/// The content of a packet: a message about one key, or about several.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Said {
    One(Message),
    Several(BundleMessage),
}

impl Said {
    /// Whether the message asks for a vote or is one, and so counts only between nodes in the same epoch.
    fn is_of_epoch(&self) -> bool {
        match self {
            Self::One(message) => message.body.is_of_epoch(),
            Self::Several(message) => message.is_of_epoch(),
        }
    }
}

/// A message on its way.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Packet {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) epoch: u8,
    pub(super) said: Said,
}

/// What a node does once its disk is synced.
#[derive(Clone)]
pub(super) enum Effect {
    Send(Packet),
    Commit(Vec<Commit>),
    Answer(OpId, Transacted),
    /// Acknowledges the local write with this version, which is now on the disk.
    Accepted(Key, Ballot),
}

#[derive(Clone)]
pub(super) struct Node {
    pub(super) acceptor: Acceptor,
    pub(super) proposer: Proposer,
    /// The shard file, as reads see it.
    pub(super) table: Table,
    /// The part of the table that survives a crash. The journal has the rest.
    pub(super) synced: Table,
    pub(super) disk: Disk<Effect>,
    pub(super) outbox: Outbox,
    /// The voters of the epoch that this node has installed.
    pub(super) voters: Voters,
    /// The ballots of the votes that were pending when it installed a joint epoch. They must be decided before its rows are compared.
    pub(super) inherited: BTreeMap<Key, Ballot>,
}

/// The acceptor and the proposer of node `slot`, in a world of this many `nodes`, started from what its journal held.
fn cores(slot: usize, nodes: usize, voters: Voters, restored: Restored) -> (Acceptor, Proposer) {
    let number = Slot::new(u16::try_from(slot).unwrap()).unwrap();
    let clock = HybridClock::new(number, Duration::from_secs(10), restored.ceiling);
    let config = ProposerConfig::new(slot, voters.quorums(), slot as u64 + 1);
    let mut proposer = Proposer::new(config, clock);
    proposer.set_reachable((0..nodes).collect());
    (Acceptor::new(AcceptorConfig::default(), restored), proposer)
}

/// An injected fault: a part of a rule of docs/protocol.md is left out, to see whether the checks notice. A *write intent* is what an
/// accepted bundle leaves on each of its keys until it is settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// Only the proposer's own node, instead of a majority, notes that a bundle is chosen before its records become rows.
    OneNotes,
    /// A single-key round ignores the key's write intent.
    Overlooked,
    /// An acceptor stores only the first record of a bundle, and votes as if it had all.
    Halved,
    /// Keys that a transaction read and found absent are left out of its bundle.
    ReadsLeftOut,
    /// Epochs: a joint epoch ends although no rows were compared.
    NoScan,
    /// Epochs: rows are compared while an old voter's votes are open.
    ScanBeforeSettling,
    /// Rule 10: floors are raised on replicas that have not compared their rows.
    FloorWhileIncomplete,
    /// Rule 9: local writes are proposed as if they were made now.
    DrainedWithoutCondition,
}

/// What a client was told.
#[derive(Debug, Clone)]
pub(super) enum Answer {
    One(Outcome),
    Several(Transacted),
}

#[derive(Clone)]
pub(super) struct World {
    pub(super) nodes: Vec<Node>,
    pub(super) network: Vec<Packet>,
    /// The time by node 0's clock.
    pub(super) now: Now,
    /// By how much each node's clock is ahead of that of the one before, in nanoseconds.
    pub(super) apart: i64,
    /// The answers since the test last took them.
    pub(super) answers: Vec<(OpId, Answer)>,
    /// How often a client was told that the outcome of its write is unknown.
    pub(super) unknown_fates: u64,
    /// The requests that were told that nothing was written, as they had lost to others.
    pub(super) told_busy: Vec<OpId>,
    /// Whether a transaction that loses to another is retried, or returned to its caller.
    pub(super) on_loss: OnLoss,
    pub(super) next_op: u64,
    /// The latest voters, and how far a change of them is.
    pub(super) changing: Changing,
    /// The garbage collection in progress.
    pub(super) collecting: Option<Collecting>,
    /// The latest record of each key that some node knows to be chosen.
    pub(super) latest: BTreeMap<Key, Record>,
    /// Local writes that were acknowledged.
    pub(super) accepted: Vec<(Key, Ballot)>,
    pub(super) fault: Option<Fault>,
}

impl World {
    /// A world of this many nodes, of which the first are voters.
    pub(super) fn new(nodes: usize, fault: Option<Fault>) -> Self {
        let voters = Voters::first(VOTERS);
        let node = |slot| {
            let (acceptor, proposer) = cores(slot, nodes, voters, Restored::default());
            Node {
                acceptor,
                proposer,
                table: Table::default(),
                synced: Table::default(),
                disk: Disk::default(),
                outbox: Outbox::default(),
                voters,
                inherited: BTreeMap::new(),
            }
        };
        Self {
            nodes: (0..nodes).map(node).collect(),
            network: Vec::new(),
            now: Now { wall: WALL, monotonic: Duration::ZERO },
            apart: 0,
            answers: Vec::new(),
            unknown_fates: 0,
            told_busy: Vec::new(),
            on_loss: OnLoss::Retry,
            next_op: 0,
            changing: Changing::new(voters, nodes),
            collecting: None,
            latest: BTreeMap::new(),
            accepted: Vec::new(),
            fault,
        }
    }

    /// By the clock of node `n`.
    pub(super) fn now(&self, n: usize) -> Now {
        Now { wall: self.now.wall + self.apart * n as i64, ..self.now }
    }

    /// The id and the deadline of a new request whose timeout is `patience`.
    fn ask(&mut self, patience: Duration) -> (OpId, Duration) {
        self.next_op += 1;
        (OpId(self.next_op), self.now.monotonic + patience)
    }

    pub(super) fn transact(&mut self, n: usize, transaction: Transaction, patience: Duration) -> OpId {
        let (id, deadline) = self.ask(patience);
        let now = self.now(n);
        self.nodes[n].proposer.transact_with(now, shard(), id, transaction, deadline, self.on_loss);
        self.pump(n);
        id
    }

    pub(super) fn propose(&mut self, n: usize, key: &Key, update: Update, patience: Duration) -> OpId {
        let (id, deadline) = self.ask(patience);
        self.nodes[n].proposer.propose(address(key), id, update, deadline);
        self.pump(n);
        id
    }

    pub(super) fn stored(&self, n: usize, key: &Key) -> Stored {
        self.nodes[n].table.get(key)
    }

    /// Proposes the node's waiting local writes, carries out its proposer's actions, and writes its journal without a sync.
    pub(super) fn pump(&mut self, n: usize) {
        self.drain(n);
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

    fn packet(&self, from: usize, to: usize, said: Said) -> Packet {
        Packet { from, to, epoch: self.nodes[from].voters.epoch, said }
    }

    /// Sends a request to every replica, once its ballot is under the sender's durable ceiling (rule 2 of docs/protocol.md).
    fn send_to_all(&mut self, n: usize, ballot: Ballot, said: &Said) {
        for to in self.nodes[n].proposer.electors(&shard()).replicas.clone() {
            let (now, packet) = (self.now(n), self.packet(n, to, said.clone()));
            let sealed = self.nodes[n].acceptor.seal(ballot, now, Effect::Send(packet));
            self.seal(n, sealed);
        }
    }

    /// Sends `said(to)` to each other replica `to`, without waiting for a sync. Used to announce what is chosen.
    fn tell(&mut self, n: usize, said: impl Fn(usize) -> Said) {
        for to in self.nodes[n].proposer.electors(&shard()).replicas.iter().copied().filter(|to| *to != n) {
            self.network.push(self.packet(n, to, said(to)));
        }
    }

    /// Carries out one action of node `n`'s proposer.
    fn act(&mut self, n: usize, action: Action) {
        match action {
            Action::Start(address) => {
                let (now, stored) = (self.now(n), self.stored(n, &address.key));
                let node = &mut self.nodes[n];
                let own = node.outbox.get(&address).map(|own| own.upd).unwrap_or_default();
                node.proposer.start(now, &address, &mut node.acceptor, &stored, own);
            }
            Action::Ask { ballot, message } => self.send_to_all(n, ballot, &Said::One(message)),
            Action::AskAll { ballot, message } => self.send_to_all(n, ballot, &Said::Several(message)),
            Action::Chosen { address, record, announce, decisions } => {
                if announce {
                    let body = Body::Chosen { record: record.clone() };
                    self.tell(n, |_| Said::One(Message { address: address.clone(), body: body.clone() }));
                }
                if self.stored(n, &address.key).ballot() >= record.ballot {
                    self.nodes[n].acceptor.on_stored(&address, record.ballot);
                }
                self.install(n, &address, record);
                decisions.into_iter().for_each(|(id, decision)| self.decide(n, id, decision));
            }
            Action::Decide(id, decision) => self.decide(n, id, decision),
            Action::Contended(_) => {}
            // The replicas in `noted` have the bundle already, and are sent only its id.
            Action::Settled { bundle, noted, ended } => {
                self.tell(n, |to| {
                    let is_there = noted.contains(&to);
                    let body =
                        if is_there { BundleBody::Settled(bundle.id) } else { BundleBody::Chosen(bundle.clone()) };
                    Said::Several(BundleMessage { shard: shard(), body })
                });
                self.settle_and_answer(n, bundle, ended);
            }
            Action::Transacted(id, Decision::Accept(told)) => self.answers.push((id, Answer::Several(told))),
            Action::Transacted(id, decision) => self.count_failure(id, &decision),
        }
    }

    fn count_failure<T>(&mut self, id: OpId, decision: &Decision<T>) {
        self.unknown_fates += u64::from(matches!(decision, Decision::Timeout));
        self.told_busy.extend(matches!(decision, Decision::Reject(crate::store::Rejection::Busy(_))).then_some(id));
    }

    /// Node `n` learns from another node that the bundle is settled.
    fn told_of_bundle(&mut self, n: usize, bundle: Bundle) {
        let now = self.now(n);
        let ended = self.nodes[n].proposer.on_settled_elsewhere(now, &bundle);
        self.settle_and_answer(n, bundle, ended);
    }

    /// Makes a settled bundle visible on node `n`, and then answers the client that `ended` names, if any.
    fn settle_and_answer(&mut self, n: usize, bundle: Bundle, ended: Option<(OpId, Transacted)>) {
        self.settle_bundle(n, bundle);
        if let Some((id, transacted)) = ended {
            let sealed = self.nodes[n].acceptor.after_all(Effect::Answer(id, transacted));
            self.seal(n, sealed);
        }
    }

    /// Settles the earlier bundles on node `n` that `chosen` was built on.
    fn settle_beneath(&mut self, n: usize, chosen: &Bundle) {
        for beneath in self.nodes[n].acceptor.known_beneath_all(chosen) {
            self.settle_bundle(n, beneath);
        }
    }

    fn settle_bundle(&mut self, n: usize, bundle: Bundle) {
        self.settle_beneath(n, &bundle);
        let stored: Vec<_> = bundle.keys().map(|key| self.stored(n, key)).collect();
        let now = self.now(n);
        if let Some(commits) = self.nodes[n].acceptor.settle(now, bundle, &stored) {
            self.seal(n, commits.map(Effect::Commit));
        }
    }

    /// Stores a chosen record on node `n`, after the bundle that it was built on, if that still has an intent on the key.
    pub(super) fn install(&mut self, n: usize, address: &Address, record: Record) {
        if let Some(bundle) = self.nodes[n].acceptor.known_beneath(address, record.ballot).cloned() {
            self.settle_bundle(n, bundle);
        }
        let (now, stored) = (self.now(n), self.stored(n, &address.key));
        if let Some(commit) = self.nodes[n].acceptor.install(now, address, record, &stored) {
            self.seal(n, commit.map(|commit| Effect::Commit(vec![commit])));
        }
    }

    /// Carries out the effect now, or after the sync that it waits for.
    pub(super) fn seal(&mut self, n: usize, sealed: Sealed<Effect>) {
        if let Some(effect) = self.nodes[n].disk.hold(sealed) {
            self.effect(n, effect);
        }
    }

    fn effect(&mut self, n: usize, effect: Effect) {
        match effect {
            // Drop requests and answers of an epoch that is over on this node.
            Effect::Send(packet) if packet.said.is_of_epoch() && packet.epoch != self.nodes[n].voters.epoch => {}
            Effect::Send(packet) => self.network.push(packet),
            Effect::Accepted(key, upd) => self.on_accepted(n, key, upd),
            Effect::Answer(id, told) => self.answers.push((id, Answer::Several(told))),
            Effect::Commit(commits) => {
                let node = &mut self.nodes[n];
                for commit in commits {
                    let Commit { address, record } = &commit;
                    node.table.apply(&address.key, record);
                    node.outbox.on_chosen(address, record.upd);
                    node.acceptor.on_applied(&commit);
                    node.proposer.on_chosen(address, record);
                    if self.latest.get(&address.key).is_none_or(|latest| latest.ballot < record.ballot) {
                        self.latest.insert(address.key.clone(), record.clone());
                    }
                }
            }
        }
    }

    /// Passes the decision on a single-key request to its client. Settling rounds and proposals from the outbox have no client.
    fn decide(&mut self, n: usize, id: OpId, decision: Decision) {
        if id == SETTLING || self.drained(n, id, &decision) {
            return;
        }
        self.count_failure(id, &decision);
        if let Decision::Accept(outcome) = decision {
            self.answers.push((id, Answer::One(outcome)));
        }
    }

    /// Syncs node `n`'s journal, and carries out the effects that waited for that.
    pub(super) fn sync(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        for effect in node.disk.sync(&mut node.acceptor) {
            self.effect(n, effect);
        }
        self.pump(n);
    }

    /// Syncs all disks and delivers the messages that nodes send to themselves, until neither is left. Other messages stay in the network.
    /// This is unrelated to settling a vote.
    pub(super) fn settle(&mut self) {
        loop {
            while let Some(n) = self.nodes.iter().position(|node| !node.disk.is_idle()) {
                self.sync(n);
            }
            match self.network.iter().position(|packet| packet.from == packet.to) {
                Some(at) => self.deliver(at, false),
                None => return,
            }
        }
    }

    /// Delivers the packet at index `at`, modulo the number of packets. With `keep` it stays in the network, to arrive again.
    pub(super) fn deliver(&mut self, at: usize, keep: bool) {
        if self.network.is_empty() {
            return;
        }
        let at = at % self.network.len();
        let packet = if keep { self.network[at].clone() } else { self.network.remove(at) };
        let Packet { from, to, epoch, ref said } = packet;
        // A request or vote of another epoch is dropped, unless it can wait for its receiver to install that epoch.
        if said.is_of_epoch() && epoch != self.nodes[to].voters.epoch {
            if !keep && self.is_early(&packet) {
                self.network.push(packet);
            }
            return;
        }
        match packet.said {
            Said::One(message) => self.receive(from, to, message),
            Said::Several(message) => self.receive_bundle(from, to, message),
        }
        self.pump(to);
    }

    /// Whether this is a single-key request or vote of an epoch that its receiver has yet to install. It then stays in the network.
    fn is_early(&self, Packet { to, epoch, said, .. }: &Packet) -> bool {
        *epoch > self.nodes[*to].voters.epoch && said.is_of_epoch() && matches!(said, Said::One(_))
    }

    /// Delivers what these nodes say to each other, until they have nothing more to say.
    pub(super) fn deliver_among(&mut self, nodes: &[usize]) {
        loop {
            nodes.iter().for_each(|n| self.sync(*n));
            let is_among =
                |packet: &Packet| nodes.contains(&packet.from) && nodes.contains(&packet.to) && !self.is_early(packet);
            match self.network.iter().position(is_among) {
                Some(at) => self.deliver(at, false),
                None if nodes.iter().all(|n| self.nodes[*n].disk.is_idle()) => return,
                None => {}
            }
        }
    }

    /// Hands a single-key message to the acceptor of node `to` if it is a request, and to its proposer if it is an answer.
    fn receive(&mut self, from: usize, to: usize, Message { address, body }: Message) {
        let (now, stored) = (self.now(to), self.stored(to, &address.key));
        // A node that is not a voter refuses to promise or vote.
        let barred = match &body {
            Body::Prepare { ballot, .. } | Body::Accept { record: Record { ballot, .. }, .. } => Some(*ballot),
            _ => None,
        };
        if let Some(ballot) = barred.filter(|_| !self.nodes[to].voters.has(to)) {
            let body = Body::Refused { ballot, above: Ballot::ZERO, why: Refusal::Barred };
            return self.network.push(self.packet(to, from, Said::One(Message { address, body })));
        }
        let node = &mut self.nodes[to];
        if self.fault == Some(Fault::Overlooked) {
            // Removes the key's write intent, whatever its ballot.
            node.acceptor.lift(&address, Ballot(i64::MAX));
        }
        let reply = match body {
            Body::Prepare { ballot, holds } => node.acceptor.on_prepare(now, &address, ballot, holds, &stored).unwrap(),
            Body::Accept { record, .. } => node.acceptor.on_accept(now, &address, record, &stored).unwrap(),
            Body::Read { round, holds } => node.acceptor.on_read(&address, round, holds, &stored),
            Body::Chosen { record } => return self.install(to, &address, record),
            body => return node.proposer.on_message(now, from, Message { address, body }),
        };
        let reply = reply.map(|body| Effect::Send(self.packet(to, from, Said::One(Message { address, body }))));
        self.seal(to, reply);
    }

    /// The same for a message about several keys.
    fn receive_bundle(&mut self, from: usize, to: usize, mut message: BundleMessage) {
        // Injected faults tamper with the message, or acknowledge it without acting on it.
        match (&mut message.body, self.fault) {
            (BundleBody::Accept(bundle), Some(Fault::Halved)) => bundle.records.truncate(1),
            (BundleBody::Accept(bundle), Some(Fault::ReadsLeftOut)) => {
                bundle.records.retain(|(_, record)| record.op != Op::Del);
            }
            (BundleBody::Learn(bundle), Some(Fault::OneNotes)) if from != to => {
                let body = BundleBody::Noted(bundle.ballot);
                let said = Said::Several(BundleMessage { shard: shard(), body });
                return self.network.push(self.packet(to, from, said));
            }
            _ => {}
        }
        let (now, ballot) = (self.now(to), message.ballot());
        let is_vote = matches!(message.body, BundleBody::Prepare { .. } | BundleBody::Accept(_) | BundleBody::Learn(_));
        if is_vote && !self.nodes[to].voters.has(to) {
            let body = BundleBody::Refused { ballot, above: Ballot::ZERO, why: Refusal::Barred };
            let said = Said::Several(BundleMessage { shard: shard(), body });
            return self.network.push(self.packet(to, from, said));
        }
        if let BundleBody::Learn(bundle) = &message.body {
            self.settle_beneath(to, bundle);
        }
        let all = |keys: &mut dyn Iterator<Item = &Key>| keys.map(|key| self.stored(to, key)).collect::<Vec<_>>();
        let reply = match message.body {
            BundleBody::Read { round, keys } => {
                let stored = all(&mut keys.iter());
                Ok(self.nodes[to].acceptor.on_read_all(&shard(), round, &keys, &stored))
            }
            BundleBody::Prepare { keys, .. } => {
                let stored = all(&mut keys.iter());
                self.nodes[to].acceptor.on_prepare_all(now, &shard(), ballot, &keys, &stored)
            }
            BundleBody::Accept(bundle) => {
                let stored = all(&mut bundle.keys());
                self.nodes[to].acceptor.on_accept_all(now, bundle, &stored)
            }
            BundleBody::Learn(bundle) => {
                let stored = all(&mut bundle.keys());
                self.nodes[to].acceptor.on_learn(now, &bundle, &stored)
            }
            BundleBody::Chosen(bundle) => return self.told_of_bundle(to, bundle),
            BundleBody::Settled(id) => {
                if let Some(bundle) = self.nodes[to].acceptor.lying(&shard(), id).cloned() {
                    self.told_of_bundle(to, bundle);
                }
                return;
            }
            _ => return self.nodes[to].proposer.on_bundle_message(now, from, message),
        };
        let said = |body| Said::Several(BundleMessage { shard: shard(), body });
        let reply = reply.unwrap().map(|body| Effect::Send(self.packet(to, from, said(body))));
        self.seal(to, reply);
    }

    /// SIGKILL: memory and unsynced writes are gone, and the node's clients never get an answer.
    pub(super) fn crash(&mut self, n: usize) {
        self.crash_ahead(n, 0);
    }

    /// Like `crash`. If `ahead` is positive, the node restarts with a ceiling that is this many nanoseconds ahead of the clock.
    pub(super) fn crash_ahead(&mut self, n: usize, ahead: i64) {
        let (nodes, node) = (self.nodes.len(), &mut self.nodes[n]);
        let Recovered { mut restored, chosen, outbox, .. } = node.disk.crash();
        // Restart: the table is the synced file plus the journal's chosen records, and the clock moves up to the old ceiling.
        node.table = node.synced.clone();
        chosen.iter().for_each(|(address, record)| node.table.apply(&address.key, record));
        self.now.wall = self.now.wall.max(restored.ceiling.0);
        if ahead > 0 {
            restored.ceiling = Ballot(self.now.wall + ahead);
        }
        (node.acceptor, node.proposer) = cores(n, nodes, node.voters, restored);
        node.outbox = Outbox::default();
        for (address, write) in outbox {
            if node.table.get(&address.key).row.is_none_or(|row| row.upd < write.upd) {
                node.outbox.restore(&address, write);
            }
        }
        self.begin_epoch(n);
        self.forget_comparisons(n);
    }

    /// Advances all clocks, and runs the proposers' timers.
    pub(super) fn tick(&mut self, by: Duration) {
        self.now.monotonic += by;
        self.now.wall += i64::try_from(by.as_nanos()).unwrap();
        for n in 0..self.nodes.len() {
            let (now, node) = (self.now(n), &mut self.nodes[n]);
            node.proposer.on_tick(now);
            self.pump(n);
        }
    }

    /// Begins rounds that settle each node's open votes and bundles, as a node does with stale ones. At most 9 of each at a time.
    pub(super) fn tidy(&mut self) {
        for n in 0..self.nodes.len() {
            let (now, node) = (self.now(n), &mut self.nodes[n]);
            let deadline = now.monotonic + Duration::from_secs(2);
            for (address, _) in node.acceptor.stale(now.monotonic, 9) {
                node.proposer.settle(address, SETTLING, deadline);
            }
            for (shard, keys) in node.acceptor.stale_bundles(now.monotonic, 9) {
                // With `true`, the quorum has to include this node, which holds the intents.
                node.proposer.settle_bundles(now, &shard, keys, true, deadline);
            }
            self.pump(n);
        }
    }

    /// Makes node `home` settle one write intent of node `n`. For tests in which `n`'s ceiling is ahead of the clock (`crash_ahead`).
    pub(super) fn settle_for(&mut self, home: usize, n: usize, patience: Duration) {
        let vote = self.nodes[n].acceptor.covered().map(|(address, ballot)| (address.clone(), ballot)).min();
        if let Some(vote) = vote {
            let now = self.now(home);
            self.nodes[home].proposer.settle_for(now, n, vote, SETTLING, now.monotonic + patience);
            self.pump(home);
        }
    }

    /// Whether no node has an unsettled bundle.
    pub(super) fn is_tidy(&self) -> bool {
        self.nodes.iter().all(|node| node.acceptor.stale_bundles(self.now.monotonic, 1).is_empty())
    }

    /// Whether no node has any background work left.
    fn is_at_rest(&mut self) -> bool {
        let now = self.now.monotonic;
        self.is_tidy()
            && self.nodes.iter_mut().all(|node| node.outbox.is_empty() && node.acceptor.stale(now, 1).is_empty())
    }

    /// Syncs, delivers and lets time pass without any loss, until no node has work left. Panics if that does not end.
    pub(super) fn rest(&mut self) {
        for _ in 0..20_000 {
            for n in 0..self.nodes.len() {
                self.begin_latest(n);
                self.sync(n);
            }
            if !self.network.is_empty() {
                self.deliver(0, false);
            } else if self.nodes.iter().any(|node| node.proposer.is_busy()) {
                self.tick(STEP);
            } else if self.is_at_rest() {
                return;
            } else {
                self.tick(STEP * 100);
                self.tidy();
            }
        }
        let lying = self.nodes.iter().map(|node| node.acceptor.stale_bundles(self.now.monotonic, 9));
        panic!(
            "a healed world does not come to rest: {:?} said next, and {:?}",
            self.network.first(),
            lying.collect::<Vec<_>>()
        );
    }
}
