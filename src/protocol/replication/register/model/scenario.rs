//! A scenario holds the parameters of one small cluster that the model checker explores: which client requests what, which messages
//! arrive, and how often each kind of failure may happen. The functions at the end build the updates that clients request.

use std::rc::Rc;
use std::time::Duration;

use super::faults::Fault;
use super::flush::FlushPlan;
use super::networks::{self, Network};
use super::node::START_NANOS;
use super::node_set::NodeSet;
use crate::store::update::{Change, Condition, Update};
use crate::types::{Ballot, Value};

/// The largest value in any scenario.
pub(super) const VALUE_BYTES_MAX: usize = 1 << 10;

/// A disk is *ahead* if its ceiling is later than the clocks show. This is by how much: an hour, in nanoseconds.
pub(super) const AHEAD_OF_TIME: i64 = 3_600_000_000_000;

/// How often each optional event may happen. Message loss needs no budget: a lost message is one that is never delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Budget {
    /// SIGKILL or power loss, with an immediate restart.
    pub(super) crashes: u8,
    /// A node's timeouts fire: Prepares and Accepts that got no answer start over, and back-offs end.
    pub(super) round_timeouts: u8,
    /// A message is delivered and stays to be delivered again.
    pub(super) duplicates: u8,
    /// The clients of a node give up.
    pub(super) client_timeouts: u8,
    /// A node starts a round to find out whether a record that it accepted was chosen.
    pub(super) settles: u8,
    /// A node evicts its promises from memory, as it does if it has too many.
    pub(super) promise_evictions: u8,
    /// A node starts a garbage collection of tombstones.
    pub(super) gc_runs: u8,
    /// A row that one node has and another missed is sent to it.
    pub(super) repairs: u8,
    /// A disk loses its shard's file.
    pub(super) file_losses: u8,
}

/// A client of one node. It requests the updates of its script in order, each after the answer to the one before.
#[derive(Debug, Clone)]
pub(super) struct Client {
    pub(super) node: usize,
    pub(super) script: Vec<Rc<Update>>,
    /// Whether it begins only once the flush is answered.
    pub(super) waits_for_flush: bool,
}

#[derive(Debug, Clone)]
pub(super) struct Scenario {
    pub(super) name: &'static str,
    /// How many nodes vote in the beginning. They have the lowest indexes.
    pub(super) voters: usize,
    /// The voters after a change of voters, if the scenario has one.
    pub(super) voters_after: Option<NodeSet>,
    /// During that change, each new voter in this set compares its rows with each old voter in `comparing_old`.
    pub(super) comparing_new: NodeSet,
    pub(super) comparing_old: NodeSet,
    pub(super) clients: Vec<Client>,
    /// The nodes whose fsync is a step of its own. The others sync at once.
    pub(super) slow_disks: NodeSet,
    pub(super) may_crash: NodeSet,
    /// The nodes whose rounds may time out.
    pub(super) may_time_out: NodeSet,
    /// How far node 1's clock is ahead of the others'.
    pub(super) node_1_ahead: Duration,
    /// The nodes whose disks are an hour ahead of all clocks in the beginning, because their clocks once were.
    pub(super) disks_ahead: NodeSet,
    /// Whether a node's disk is an hour ahead after a crash.
    pub(super) restarts_ahead: bool,
    /// Normally a ballot is refused only if it is far ahead of both the clock and the *horizon*, which is how far the voters' ballots have
    /// advanced (rule 11 of docs/protocol.md). If this is set, nodes compare it with the clock only.
    pub(super) ignores_horizon: bool,
    /// Which messages can be delivered.
    pub(super) network: Network,
    /// The nodes whose messages to themselves travel through the network, like a real node's while it opens the key's file. The other
    /// nodes receive their own messages at once.
    pub(super) delays_self_messages: NodeSet,
    /// How far ahead of the clock ceilings are set.
    pub(super) ceiling_lead: Duration,
    /// Whether nodes use *direct rounds*, in which the last writer of a key skips the Prepare (rule 5 of docs/protocol.md).
    pub(super) direct_rounds: bool,
    /// Whether the outboxes, in which local writes wait, are so backlogged that those writes are never proposed.
    pub(super) full_outboxes: bool,
    /// Whether a proposer sends a Commit to the other nodes when its record is chosen.
    pub(super) announces_commits: bool,
    /// The nodes that begin with the *initial value*, "5", which was chosen before the scenario starts.
    pub(super) initial_holders: NodeSet,
    /// Whether that value has an expiry.
    pub(super) initial_value_expires: bool,
    /// Whether a node may adopt another's higher GC floor.
    pub(super) adopts_gc_floors: bool,
    pub(super) flush: Option<FlushPlan>,
    pub(super) budget: Budget,
    /// A rule of the protocol that is broken on purpose, to show that the checker notices.
    pub(super) fault: Option<Fault>,
}

impl Scenario {
    /// Three voters with fast disks, direct rounds, and no clients. The budget is zero, so nothing fails yet.
    pub(super) fn new(name: &'static str) -> Self {
        Self {
            name,
            voters: 3,
            voters_after: None,
            comparing_new: NodeSet::ALL,
            comparing_old: NodeSet::ALL,
            clients: Vec::new(),
            slow_disks: NodeSet::NONE,
            may_crash: NodeSet::first(3),
            may_time_out: NodeSet::first(3),
            node_1_ahead: Duration::ZERO,
            disks_ahead: NodeSet::NONE,
            restarts_ahead: false,
            ignores_horizon: false,
            network: networks::fully_connected,
            delays_self_messages: NodeSet::NONE,
            ceiling_lead: Duration::from_millis(500),
            direct_rounds: true,
            full_outboxes: false,
            announces_commits: true,
            initial_holders: NodeSet::NONE,
            initial_value_expires: false,
            adopts_gc_floors: false,
            flush: None,
            budget: Budget::default(),
            fault: None,
        }
    }

    /// How many nodes there are, voters or not.
    pub(super) fn nodes(&self) -> usize {
        let last_new_voter = self.voters_after.and_then(|voters| voters.iter().last());
        self.voters.max(last_new_voter.map_or(0, |node| node + 1))
    }

    /// The ceiling on the disk of this node in the beginning, zero if it is new.
    pub(super) fn initial_ceiling(&self, node: usize) -> Ballot {
        if self.disks_ahead.contains(node) { Ballot(START_NANOS + AHEAD_OF_TIME) } else { Ballot::ZERO }
    }

    /// Adds a client on `node`.
    pub(super) fn client(mut self, node: usize, script: impl IntoIterator<Item = Update>) -> Self {
        self.clients.push(Client { node, script: script.into_iter().map(Rc::new).collect(), waits_for_flush: false });
        self
    }

    pub(super) fn client_after_flush(self, node: usize, script: impl IntoIterator<Item = Update>) -> Self {
        let mut scenario = self.client(node, script);
        scenario.clients.last_mut().unwrap().waits_for_flush = true;
        scenario
    }

    /// Adds a flush, whose version comes from a majority among these nodes.
    pub(super) fn flush_reported_by(mut self, nodes: &[usize]) -> Self {
        self.flush.get_or_insert_default().reporters = NodeSet::of(nodes);
        self
    }

    pub(super) fn flush_forgotten_by(mut self, nodes: &[usize]) -> Self {
        self.flush.get_or_insert_default().sweepers = NodeSet::of(nodes);
        self
    }

    /// These nodes' clocks pass the flush's version only with a timeout.
    pub(super) fn clocks_behind_flush(mut self, nodes: &[usize]) -> Self {
        self.flush.get_or_insert_default().slow_clocks = NodeSet::of(nodes);
        self
    }

    pub(super) fn voters_change_to(self, nodes: &[usize]) -> Self {
        Self { voters_after: Some(NodeSet::of(nodes)), ..self }
    }

    /// During the change of voters, only these new voters compare their rows with old ones.
    pub(super) fn compared_by_new_voters(self, nodes: &[usize]) -> Self {
        Self { comparing_new: NodeSet::of(nodes), ..self }
    }

    /// During the change of voters, the new voters compare their rows only with these old ones.
    pub(super) fn compared_with_old_voters(self, nodes: &[usize]) -> Self {
        Self { comparing_old: NodeSet::of(nodes), ..self }
    }

    pub(super) fn slow_disks(self, nodes: &[usize]) -> Self {
        Self { slow_disks: NodeSet::of(nodes), ..self }
    }

    /// Only these nodes' rounds may time out, as often as the budget allows.
    pub(super) fn may_time_out(self, nodes: &[usize]) -> Self {
        Self { may_time_out: NodeSet::of(nodes), ..self }
    }

    /// Only these nodes may crash, as often as the budget allows.
    pub(super) fn may_crash(self, nodes: &[usize]) -> Self {
        Self { may_crash: NodeSet::of(nodes), ..self }
    }

    /// Sets node 1's clock ahead by just enough that its ballots are above those of the others' first tries.
    pub(super) fn node_1_clock_ahead(self) -> Self {
        Self { node_1_ahead: Duration::from_millis(1), ..self }
    }

    /// Each timeout advances a node's clock by a second. So node 1's ballots are above another node's first retry, but below its second.
    pub(super) fn node_1_clock_ahead_of_first_retry(self) -> Self {
        Self { node_1_ahead: Duration::from_millis(1500), ..self }
    }

    pub(super) fn disks_ahead(self, nodes: &[usize]) -> Self {
        Self { disks_ahead: NodeSet::of(nodes), ..self }
    }

    pub(super) fn disk_ahead_after_crash(self) -> Self {
        Self { restarts_ahead: true, ..self }
    }

    pub(super) fn network(self, network: Network) -> Self {
        Self { network, ..self }
    }

    pub(super) fn delays_self_messages(self, nodes: &[usize]) -> Self {
        Self { delays_self_messages: NodeSet::of(nodes), ..self }
    }

    /// Sets ceilings just high enough, so that every round has to raise them.
    pub(super) fn ceilings_raised_every_round(self) -> Self {
        Self { ceiling_lead: Duration::ZERO, ..self }
    }

    pub(super) fn without_direct_rounds(self) -> Self {
        Self { direct_rounds: false, ..self }
    }

    pub(super) fn outboxes_never_drain(self) -> Self {
        Self { full_outboxes: true, ..self }
    }

    pub(super) fn without_commit_messages(self) -> Self {
        Self { announces_commits: false, ..self }
    }

    pub(super) fn initial_value_on(self, nodes: &[usize]) -> Self {
        Self { initial_holders: NodeSet::of(nodes), ..self }
    }

    /// Like `initial_value_on`, with a value that has expired by node 1's clock, but not by the others'.
    pub(super) fn expiring_value_on(self, nodes: &[usize]) -> Self {
        Self { initial_value_expires: true, ..self }.initial_value_on(nodes).node_1_clock_ahead()
    }

    pub(super) fn adopting_gc_floors(self) -> Self {
        Self { adopts_gc_floors: true, ..self }
    }

    pub(super) fn budget(mut self, set: impl FnOnce(&mut Budget)) -> Self {
        set(&mut self.budget);
        self
    }

    pub(super) fn fault(self, fault: Option<Fault>) -> Self {
        Self { fault, ..self }
    }

    /// The number of a client's first update. Updates are numbered through all clients' scripts, in order.
    pub(super) fn first_update_number(&self, client: usize) -> usize {
        self.clients[..client].iter().map(|client| client.script.len()).sum()
    }
}

/// Adds one to the counter.
pub(super) fn increment() -> Update {
    Update::always(Change::Add(1))
}

/// A local write, to be proposed later. It gets its version when the client asks for it.
pub(super) fn local_put(value: &'static str) -> Update {
    Update { condition: Condition::Below(Ballot::ZERO), change: Change::Put(Value::from(value)) }
}

/// Replaces the value, whatever it was.
pub(super) fn put(value: &'static str) -> Update {
    Update::put(Value::from(value))
}

pub(super) fn del() -> Update {
    Update::del()
}

/// Deletes the value if it has expired. The update itself changes nothing: every round writes the deletion of an expired value.
pub(super) fn delete_if_expired() -> Update {
    Update { condition: Condition::Absent, change: Change::Expire(None) }
}

/// Reads through a quorum.
pub(super) fn read() -> Update {
    Update::read()
}

/// Replaces one value by another.
pub(super) fn cas(from: &'static str, to: &'static str) -> Update {
    Update { condition: Condition::ValueIs(Value::from(from)), change: Change::Put(Value::from(to)) }
}

pub(super) fn put_if_absent(value: &'static str) -> Update {
    Update { condition: Condition::Absent, change: Change::Put(Value::from(value)) }
}
