//! Scenarios: the parameters of the small simulated clusters (*worlds*) that the model checker explores. They say which client asks for
//! what, and how often each fault may happen. The functions at the end build the updates that clients ask for.
//!
//! A set of nodes is a `u8` with bit n for node n: `0b101` means nodes 0 and 2.

use std::rc::Rc;
use std::time::Duration;

use super::faults::Fault;
use crate::replication::register::Body;
use crate::store::update::{Change, Condition, Update};
use crate::types::{Ballot, Value};

/// The largest value of these worlds.
pub(super) const VALUE_BYTES_MAX: usize = 1 << 10;

/// A disk is *ahead* if its ceiling is later than the clocks show. This is by how much: an hour, in nanoseconds.
pub(super) const AHEAD_OF_TIME: i64 = 3_600_000_000_000;

/// How often each optional event may happen. Message loss needs no budget: a lost message is one that is never delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Budget {
    /// SIGKILL or power loss, with an immediate restart.
    pub(super) crashes: u8,
    /// A node's timeouts fire: Prepares and Accepts that got no answer start over, and back-offs end.
    pub(super) ticks: u8,
    /// A message is delivered and stays to be delivered again.
    pub(super) duplicates: u8,
    /// The clients of a node give up.
    pub(super) expiries: u8,
    /// A node settles a record that it accepted, and whose outcome it never learned.
    pub(super) settles: u8,
    /// A node's memory of promises is full, and it forgets.
    pub(super) forgets: u8,
    /// A node starts a garbage collection of tombstones.
    pub(super) collections: u8,
    /// A row that one node has and another missed is sent to it.
    pub(super) repairs: u8,
    /// A disk loses its shard's file.
    pub(super) losses: u8,
}

/// One client, which asks for one thing after the other.
#[derive(Debug, Clone)]
pub(super) struct Client {
    pub(super) node: usize,
    pub(super) script: Vec<Rc<Update>>,
}

#[derive(Debug, Clone)]
pub(super) struct Scenario {
    pub(super) name: &'static str,
    pub(super) voters: usize,
    /// The set of voters after a change of voters, if there is one. The first voters are nodes `0..voters`, and higher numbers are new.
    pub(super) next: Option<u8>,
    /// Two sets, of new and of old voters. During the change, each node of the first compares rows with each of the second.
    pub(super) scan: (u8, u8),
    pub(super) clients: Vec<Client>,
    /// The nodes whose fsync takes time, as bits; that of the others is over at once.
    pub(super) slow_disks: u8,
    /// The nodes that may crash, as bits.
    pub(super) mortal: u8,
    /// How far node 1's clock is ahead of the others'.
    pub(super) ahead: Duration,
    /// The nodes whose disks are an hour ahead of all clocks in the beginning, as bits: those clocks were ahead once.
    pub(super) ahead_disks: u8,
    /// Whether the disk of a node that crashes is that far ahead afterwards.
    pub(super) restarts_ahead: bool,
    /// Whether a ballot is refused for being too far ahead of the clock alone. Normally it must also be too far ahead of the *horizon*,
    /// which is how far the voters' ballots have advanced (rule 11 of docs/protocol.md).
    pub(super) by_clock_alone: bool,
    /// Which messages are never delivered: from whom, to whom, what.
    pub(super) lost: fn(usize, usize, &Body) -> bool,
    /// The nodes whose messages to themselves are delayed like any other, as bits, as happens while the key's file is
    /// being opened. The other nodes receive their own messages at once.
    pub(super) deaf: u8,
    /// The nodes whose timeouts may fire, as bits.
    pub(super) impatient: u8,
    /// How far ahead of the clock ceilings are set.
    pub(super) ceiling_lead: Duration,
    /// Whether nodes use *direct rounds*, in which the last writer of a key skips the Prepare (rule 5 of docs/protocol.md).
    pub(super) direct: bool,
    /// Whether the outboxes, in which local writes wait, are so backlogged that those writes are never proposed.
    pub(super) full_outboxes: bool,
    /// Whether a proposer announces its chosen records to the other nodes.
    pub(super) commits: bool,
    /// The nodes that hold the value "5" in the beginning, as bits: it was chosen before.
    pub(super) seeded: u8,
    /// Whether that value expires. It has expired by the clock of node 1, which is ahead, but not by the others' clocks.
    pub(super) expires: bool,
    /// Whether a node may adopt another's higher GC floor.
    pub(super) adopts: bool,
    pub(super) budget: Budget,
    /// A rule of the protocol that is broken on purpose, to show that the checker notices.
    pub(super) fault: Option<Fault>,
}

impl Scenario {
    /// Three voters with fast disks, direct rounds, and no clients.
    pub(super) fn new(name: &'static str) -> Self {
        Self {
            name,
            voters: 3,
            next: None,
            scan: (u8::MAX, u8::MAX),
            clients: Vec::new(),
            slow_disks: 0,
            mortal: 0b111,
            impatient: 0b111,
            ahead: Duration::ZERO,
            ahead_disks: 0,
            restarts_ahead: false,
            by_clock_alone: false,
            lost: |_, _, _| false,
            deaf: 0,
            ceiling_lead: Duration::from_millis(500),
            direct: true,
            full_outboxes: false,
            commits: true,
            seeded: 0,
            expires: false,
            adopts: false,
            budget: Budget::default(),
            fault: None,
        }
    }

    /// Adds a client on `node`.
    pub(super) fn client(mut self, node: usize, script: impl IntoIterator<Item = Update>) -> Self {
        self.clients.push(Client { node, script: script.into_iter().map(Rc::new).collect() });
        self
    }

    /// Adds a change of voters to this set.
    pub(super) fn next(self, next: u8) -> Self {
        Self { next: Some(next), ..self }
    }

    /// Only the new voters in `new` compare rows, and only with the old voters in `old`.
    pub(super) fn scan(self, new: u8, old: u8) -> Self {
        Self { scan: (new, old), ..self }
    }

    /// How many nodes there are, voters or not.
    pub(super) fn nodes(&self) -> usize {
        // The highest bit of `next` is the last new node.
        self.voters.max(8 - self.next.unwrap_or_default().leading_zeros() as usize)
    }

    pub(super) fn slow_disks(self, slow_disks: u8) -> Self {
        Self { slow_disks, ..self }
    }

    pub(super) fn impatient(self, impatient: u8) -> Self {
        Self { impatient, ..self }
    }

    pub(super) fn mortal(self, mortal: u8) -> Self {
        Self { mortal, ..self }
    }

    /// Sets node 1's clock this many milliseconds ahead.
    pub(super) fn ahead(self, millis: u64) -> Self {
        Self { ahead: Duration::from_millis(millis), ..self }
    }

    pub(super) fn ahead_disks(self, ahead_disks: u8) -> Self {
        Self { ahead_disks, ..self }
    }

    pub(super) fn restarting_ahead(self) -> Self {
        Self { restarts_ahead: true, ..self }
    }

    /// The ceiling on the disk of this node in the beginning, zero if it is new.
    pub(super) fn first_ceiling(&self, slot: usize) -> Ballot {
        Ballot(if self.ahead_disks & 1 << slot == 0 { 0 } else { super::node::WALL + AHEAD_OF_TIME })
    }

    pub(super) fn lost(self, lost: fn(usize, usize, &Body) -> bool) -> Self {
        Self { lost, ..self }
    }

    pub(super) fn deaf(self, deaf: u8) -> Self {
        Self { deaf, ..self }
    }

    /// Ceilings just high enough, so that every round has to move them.
    pub(super) fn tight_ceilings(self) -> Self {
        Self { ceiling_lead: Duration::ZERO, ..self }
    }

    pub(super) fn without_direct_rounds(self) -> Self {
        Self { direct: false, ..self }
    }

    pub(super) fn full_outboxes(self) -> Self {
        Self { full_outboxes: true, ..self }
    }

    pub(super) fn without_commits(self) -> Self {
        Self { commits: false, ..self }
    }

    /// The nodes in this set hold the value "5" in the beginning.
    pub(super) fn seeded(self, seeded: u8) -> Self {
        Self { seeded, ..self }
    }

    /// Like `seeded`, with a value that has expired by node 1's clock only.
    pub(super) fn expiring(self, seeded: u8) -> Self {
        Self { seeded, expires: true, ..self }.ahead(1)
    }

    pub(super) fn adopting(self) -> Self {
        Self { adopts: true, ..self }
    }

    pub(super) fn budget(mut self, set: impl FnOnce(&mut Budget)) -> Self {
        set(&mut self.budget);
        self
    }

    pub(super) fn fault(self, fault: Option<Fault>) -> Self {
        Self { fault, ..self }
    }

    /// The number of a client's first update. Updates are numbered through all clients' scripts, in order.
    pub(super) fn first_number(&self, client: usize) -> usize {
        self.clients[..client].iter().map(|client| client.script.len()).sum()
    }
}

/// Adds one to the counter.
pub(super) fn increment() -> Update {
    Update::always(Change::Add(1))
}

/// A local write, to be proposed later. It gets its version when the client asks for it.
pub(super) fn local(value: &'static str) -> Update {
    Update { condition: Condition::Below(Ballot::ZERO), change: Change::Put(Value::from(value)) }
}

/// Replaces the value, whatever it was.
pub(super) fn put(value: &'static str) -> Update {
    Update::put(Value::from(value))
}

pub(super) fn del() -> Update {
    Update::del()
}

/// Triggers the deletion of an expired value, and changes nothing itself.
pub(super) fn collect() -> Update {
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

/// Writes the key only if it is absent.
pub(super) fn take(value: &'static str) -> Update {
    Update { condition: Condition::Absent, change: Change::Put(Value::from(value)) }
}
