//! The simulated cluster for the tests of transactions: nodes that run the register's own code, their disks, and the network between them.
//! Nothing happens by itself. A test makes requests, syncs disks, delivers packets, crashes nodes and advances time.
//!
//! A transaction's records are voted on together, as a *bundle*. A node that accepts a bundle keeps a *write intent* on each of its keys,
//! until the bundle is *settled*: a majority has noted that it is chosen. `n` is always a node's index.
//!
//! `World` has more methods in `driver.rs` (`run_node`, `sync`), `messages.rs` (`deliver`), `changes.rs` (changes of voters), `gc.rs`
//! (garbage collection) and `outbox.rs` (local writes).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::changes::VoterChangeProgress;
use super::gc::GcProgress;
use super::learners::SentReports;
use super::messages::Packet;
use super::table::Table;
use super::tentative::LocalReads;
use crate::clock::{HybridClock, Now};
use crate::replication::journal::Recovered;
use crate::replication::outbox::Outbox;
use crate::replication::register::OnConflict;
use crate::replication::register::tests::{Disk, Voters};
use crate::replication::register::*;
use crate::store::Stored;
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Outcome, Update};
use crate::types::{Ballot, Key, ShardId, Slot};

/// The nodes that vote in the beginning.
pub(super) const VOTERS: usize = 3;
pub(super) const MILLI_NANOS: i64 = 1_000_000;
/// The wall clock time at which the world begins, in nanoseconds.
pub(super) const START_NANOS: i64 = 1 << 40;
/// How far `run_until_idle` advances the clock at a time while a proposer is busy.
const BUSY_TICK: Duration = Duration::from_millis(1);
/// The request id of rounds that only settle open votes. No client waits for them.
pub(super) const SETTLING_OP: OpId = OpId(0);
/// How long such a round may take.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most open votes, and the most bundles, that a node begins to settle at a time.
pub(super) const SETTLE_BATCH_MAX: usize = 9;

pub(super) fn key(name: &str) -> Key {
    Key::parse(name).unwrap()
}

pub(super) fn shard() -> ShardId {
    ShardId::parse("", "default").unwrap()
}

pub(super) fn address(key: &Key) -> Address {
    Address { shard: shard(), key: key.clone() }
}

/// What a node does once its disk is synced.
#[derive(Clone)]
pub(super) enum Effect {
    Send(Packet),
    Commit(Vec<Commit>),
    Answer(OpId, TransactionOutcome),
    /// Acknowledges the local write with this version, which is now on the disk.
    AcknowledgeLocalWrite(Key, Ballot),
}

#[derive(Clone)]
pub(super) struct Node {
    pub(super) acceptor: Acceptor,
    pub(super) proposer: Proposer,
    pub(super) learner: Learner,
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
    pub(super) local_reads: LocalReads,
}

/// The acceptor and the proposer of node `slot`, in a world of this many `nodes`, started from what its journal held.
fn new_acceptor_and_proposer(slot: usize, nodes: usize, voters: Voters, restored: Restored) -> (Acceptor, Proposer) {
    let number = Slot::new(u16::try_from(slot).unwrap()).unwrap();
    let clock = HybridClock::new(number, Duration::from_secs(10), restored.ceiling);
    let config = ProposerConfig::new(slot, voters.quorums(), slot as u64 + 1);
    let mut proposer = Proposer::new(config, clock);
    proposer.set_reachable((0..nodes).collect());
    (Acceptor::new(AcceptorConfig::default(), restored), proposer)
}

/// An injected fault: a part of a rule of docs/protocol.md is left out, to see whether the checks notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// Only the proposer's own node, instead of a majority, notes that a bundle is chosen before its records become rows.
    NotedByProposerOnly,
    /// A single-key round ignores the key's write intent.
    IntentIgnored,
    /// An acceptor stores only the first record of a bundle, and votes as if it had all.
    OnlyFirstRecordStored,
    /// Keys that a transaction read and found absent are left out of its bundle.
    AbsentKeysLeftOut,
    /// Rule 21: a conditional Accept is accepted whatever rows and single-key votes its keys have.
    BasesNotCompared,
    /// Rule 21: a conditional Accept is accepted over the write intents of another bundle.
    IntentsNotCompared,
    /// Rule 21: the proposer's own replica gets the bundle along with the others.
    OwnVoteTooEarly,
    /// Rule 21: the proposer's own replica reports its keys without promising.
    NoOwnPromise,
    /// Rule 21: the proposer uses its ballot for another bundle once one replica has declined.
    BallotReusedTooEarly,
    /// Rule 26: the client is answered once a single replica has accepted its bundle.
    AnsweredAfterOneVote,
    /// Rule 27: a replica notes a bundle as soon as it has voted for it.
    NotedOnOwnVote,
    /// Rule 27: a learner settles a bundle once a single replica has noted it.
    SettledOnOneNote,
    /// Rule 28: a learner gets the bundle along with the replicas.
    LearnerToldTooEarly,
    /// Rule 28: a tentative record is kept in memory only.
    TentativeNotJournalled,
    /// Rule 28: after a restart, local reads do not wait for the open records.
    ReadsNotHeld,
    /// Rule 28: a record from before a restart is dropped like any other.
    HeldRecordDropped,
    /// Rule 29: a replica that has missed the predecessor accepts its successor.
    MissedPredecessorIgnored,
    /// Rule 29: a replica settles the predecessor although it has refused to note it.
    RefusedLearnIgnored,
    /// Rule 29: the proposer sends a successor although its own replica has not noted the predecessor.
    NoOwnNote,
    /// Rule 30: the proposer takes its own row for a withheld value, whatever its version.
    OtherVersionLoaded,
    /// Epochs: a joint epoch ends although no rows were compared.
    NoComparison,
    /// Epochs: rows are compared while an old voter's votes are open.
    CompareBeforeSettling,
    /// Rule 10: floors are raised on replicas that have not compared their rows.
    GcWithoutComparison,
    /// Rule 9: local writes are proposed as if they were made now.
    LocalWriteWithoutCondition,
}

/// What a client was told.
#[derive(Debug, Clone)]
pub(super) enum Answer {
    Update(Outcome),
    Transaction(TransactionOutcome),
}

#[derive(Clone)]
pub(super) struct World {
    pub(super) nodes: Vec<Node>,
    pub(super) network: Vec<Packet>,
    /// The time by node 0's clock.
    pub(super) now: Now,
    /// By how much each node's clock is ahead of that of the one before, in nanoseconds.
    pub(super) clock_skew: i64,
    /// The answers since the test last took them.
    pub(super) answers: Vec<(OpId, Answer)>,
    /// How often a client was told that the outcome of its write is unknown.
    pub(super) unknown_outcomes: u64,
    /// The requests that were rejected without writing, because they had lost to others.
    pub(super) rejected_busy: Vec<OpId>,
    /// Whether a transaction that loses to another is retried, or returned to its caller.
    pub(super) on_conflict: OnConflict,
    /// Whether the nodes send conditional Accepts, for transactions that may be returned.
    pub(super) has_conditional_accepts: bool,
    /// What clients are told as soon as their transactions are chosen (rule 26). `None` if they wait for `answers`.
    pub(super) early_answers: Option<Vec<(OpId, Answer)>>,
    /// The learners of each bundle with a conditional Accept (rule 27). `None` if only proposers count reports.
    pub(super) learners: Option<BTreeSet<usize>>,
    pub(super) sent_reports: SentReports,
    /// The loads of withheld values, each with its node, which end at that node's next sync (rule 30). `None` if none are withheld.
    pub(super) value_loads: Option<Vec<(usize, WantedValues)>>,
    /// The node whose disk `flush_local` does not sync.
    pub(super) slow_disk: Option<usize>,
    pub(super) next_op: u64,
    /// The latest voters, and how far a change of them is.
    pub(super) voter_change: VoterChangeProgress,
    /// The garbage collection in progress.
    pub(super) gc: Option<GcProgress>,
    /// The latest record of each key that some node knows to be chosen.
    pub(super) latest_chosen: BTreeMap<Key, Record>,
    /// The key and the version of each local write that was acknowledged.
    pub(super) acknowledged_local_writes: Vec<(Key, Ballot)>,
    pub(super) fault: Option<Fault>,
}

impl World {
    pub(super) fn three_voters() -> Self {
        Self::new(VOTERS, None)
    }

    /// A world of this many nodes, of which the first three are voters.
    pub(super) fn new(nodes: usize, fault: Option<Fault>) -> Self {
        let voters = Voters::first(VOTERS);
        let node = |slot| {
            let (acceptor, proposer) = new_acceptor_and_proposer(slot, nodes, voters, Restored::default());
            Node {
                acceptor,
                proposer,
                learner: Learner::default(),
                table: Table::default(),
                synced: Table::default(),
                disk: Disk::default(),
                outbox: Outbox::default(),
                voters,
                inherited: BTreeMap::new(),
                local_reads: LocalReads::default(),
            }
        };
        Self {
            nodes: (0..nodes).map(node).collect(),
            network: Vec::new(),
            now: Now { wall: START_NANOS, monotonic: Duration::ZERO },
            clock_skew: 0,
            answers: Vec::new(),
            unknown_outcomes: 0,
            rejected_busy: Vec::new(),
            on_conflict: OnConflict::Retry,
            has_conditional_accepts: false,
            early_answers: None,
            learners: None,
            sent_reports: SentReports::default(),
            value_loads: None,
            slow_disk: None,
            next_op: 0,
            voter_change: VoterChangeProgress::new(voters, nodes),
            gc: None,
            latest_chosen: BTreeMap::new(),
            acknowledged_local_writes: Vec::new(),
            fault,
        }
    }

    /// The time by the clock of node `n`.
    pub(super) fn now(&self, n: usize) -> Now {
        Now { wall: self.now.wall + self.clock_skew * n as i64, ..self.now }
    }

    /// The id and the deadline of a new request.
    fn new_request(&mut self, timeout: Duration) -> (OpId, Duration) {
        self.next_op += 1;
        (OpId(self.next_op), self.now.monotonic + timeout)
    }

    pub(super) fn transact(&mut self, n: usize, transaction: Transaction, timeout: Duration) -> OpId {
        let (id, deadline) = self.new_request(timeout);
        let now = self.now(n);
        self.nodes[n].proposer.transact_with(now, shard(), id, transaction, deadline, self.on_conflict);
        self.run_node(n);
        id
    }

    pub(super) fn propose(&mut self, n: usize, key: &Key, update: Update, timeout: Duration) -> OpId {
        let (id, deadline) = self.new_request(timeout);
        self.nodes[n].proposer.propose(address(key), id, update, deadline);
        self.run_node(n);
        id
    }

    pub(super) fn stored(&self, n: usize, key: &Key) -> Stored {
        self.nodes[n].table.get(key)
    }

    /// Syncs all disks and delivers the messages that nodes send to themselves, until neither is left. Other messages stay in the network.
    pub(super) fn flush_local(&mut self) {
        loop {
            while let Some(n) =
                (0..self.nodes.len()).find(|n| Some(*n) != self.slow_disk && !self.nodes[*n].disk.is_idle())
            {
                self.sync(n);
            }
            match self.network.iter().position(|packet| packet.from == packet.to) {
                Some(at) => self.deliver(at),
                None => return,
            }
        }
    }

    /// SIGKILL: memory and unsynced writes are gone, and the node's clients never get an answer.
    pub(super) fn crash(&mut self, n: usize) {
        self.crash_with_ceiling_ahead(n, 0);
    }

    /// Like `crash`. If `ahead` is positive, the node restarts with a ceiling that is this many nanoseconds ahead of the clock.
    pub(super) fn crash_with_ceiling_ahead(&mut self, n: usize, ahead: i64) {
        self.remember_shown_rows(n);
        let (nodes, node) = (self.nodes.len(), &mut self.nodes[n]);
        let Recovered { mut restored, chosen, outbox, .. } = node.disk.crash();
        // Restart: the table is the synced file plus the journal's chosen records, and the clock moves up to the old ceiling.
        node.table = node.synced.clone();
        chosen.iter().for_each(|(address, record)| node.table.apply(&address.key, record));
        self.now.wall = self.now.wall.max(restored.ceiling.0);
        if ahead > 0 {
            restored.ceiling = Ballot(self.now.wall + ahead);
        }
        (node.acceptor, node.proposer) = new_acceptor_and_proposer(n, nodes, node.voters, restored);
        node.outbox = Outbox::default();
        // The outbox gets back the local writes that are newer than their rows.
        for (address, write) in outbox {
            if node.table.get(&address.key).row.is_none_or(|row| row.upd < write.upd) {
                node.outbox.restore(&address, write);
            }
        }
        self.hold_reads(n);
        self.inherit_open_votes(n);
        self.forget_comparisons(n);
    }

    /// Advances all clocks, and runs the proposers' timers.
    pub(super) fn tick(&mut self, by: Duration) {
        self.now.monotonic += by;
        self.now.wall += i64::try_from(by.as_nanos()).unwrap();
        for n in 0..self.nodes.len() {
            let (now, node) = (self.now(n), &mut self.nodes[n]);
            node.proposer.on_tick(now);
            self.run_node(n);
        }
    }

    /// Begins rounds that settle each node's open votes and bundles, as a node does with stale ones.
    pub(super) fn settle_open_votes(&mut self) {
        for n in 0..self.nodes.len() {
            if !self.is_voter(n) {
                self.end_tentative(n, SETTLE_TIMEOUT);
                continue;
            }
            let (now, node) = (self.now(n), &mut self.nodes[n]);
            let deadline = now.monotonic + SETTLE_TIMEOUT;
            for (address, _) in node.acceptor.stale_votes(now.monotonic, SETTLE_BATCH_MAX) {
                node.proposer.settle(address, SETTLING_OP, deadline);
            }
            for (shard, keys) in node.acceptor.stale_bundles(now.monotonic, SETTLE_BATCH_MAX) {
                let has_intents_here = true;
                node.proposer.settle_bundles(now, &shard, keys, has_intents_here, deadline);
            }
            self.run_node(n);
        }
    }

    /// Makes node `helper` settle one write intent of node `n`. For tests in which `n`'s ceiling is ahead of the clock.
    pub(super) fn settle_for(&mut self, helper: usize, n: usize, timeout: Duration) {
        let intents = self.nodes[n].acceptor.keys_with_intents();
        if let Some(vote) = intents.map(|(address, ballot)| (address.clone(), ballot)).min() {
            let now = self.now(helper);
            self.nodes[helper].proposer.settle_for(now, n, vote, SETTLING_OP, now.monotonic + timeout);
            self.run_node(helper);
        }
    }

    /// Whether no node has an unsettled bundle.
    pub(super) fn all_bundles_settled(&self) -> bool {
        self.nodes.iter().all(|node| node.acceptor.stale_bundles(self.now.monotonic, 1).is_empty())
    }

    /// Whether no node has any background work left.
    fn is_idle(&mut self) -> bool {
        let now = self.now.monotonic;
        self.all_bundles_settled()
            && self.nodes.iter_mut().all(|node| node.outbox.is_empty() && node.acceptor.stale_votes(now, 1).is_empty())
    }

    /// Syncs, delivers and lets time pass without any loss, until no node has work left. Panics if that does not end.
    pub(super) fn run_until_idle(&mut self) {
        for _ in 0..20_000 {
            for n in 0..self.nodes.len() {
                self.install_latest_epoch(n);
                self.sync(n);
            }
            if !self.network.is_empty() {
                self.deliver_first();
            } else if self.nodes.iter().any(|node| node.proposer.is_busy()) {
                self.tick(BUSY_TICK);
            } else if self.is_idle() {
                return;
            } else {
                self.tick(BUSY_TICK * 100);
                self.settle_open_votes();
            }
        }
        let unsettled = self.nodes.iter().map(|node| node.acceptor.stale_bundles(self.now.monotonic, SETTLE_BATCH_MAX));
        panic!(
            "work does not end although nothing fails: next packet {:?}, unsettled bundles {:?}",
            self.network.first(),
            unsettled.collect::<Vec<_>>()
        );
    }
}
