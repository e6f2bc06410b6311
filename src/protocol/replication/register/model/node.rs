//! One node of the model checker's cluster (`world.rs`), with the content of its disk. The model has only one key, `address()`.
//!
//! - A *fingerprint* is a hash by which the search recognizes a state that it has seen.
//! - The *horizon* is the ballot that the ceilings of a majority have reached. A node refuses a ballot that is far ahead of its clock,
//!   unless it is near the horizon.
//! - The *outbox* is where local writes wait until they are proposed.
//! - An *LSN* (log sequence number) is a position in the journal.
//! - A node's index is also its slot.

use std::rc::Rc;
use std::time::Duration;

use super::faults::Fault;
use super::fingerprint;
use super::scenario::{Scenario, VALUE_BYTES_MAX};
use super::voter_change::{self, InstalledEpoch, OLD_EPOCH};
use crate::clock::{HybridClock, Now};
use crate::cluster::horizon::{Horizon, VoterCeiling};
use crate::cluster::membership::{Membership, Quorums};
use crate::replication::Decision;
use crate::replication::journal::Replay;
use crate::replication::outbox::Outbox;
use crate::replication::register::tests::row_of;
use crate::replication::register::{
    Acceptor, AcceptorConfig, Address, Body, Commit, Entry, Lineage, Lsn, Message, OpId, Proposer, ProposerConfig,
    Record, Restored, SealedQueue,
};
use crate::store::update::Op;
use crate::store::{Stored, StoredRow};
use crate::types::{Ballot, Expiry, Key, ShardId, Slot, Value};

/// The initial wall clock time, in nanoseconds. It advances only when a timeout fires. In between, ballots rise by counting alone.
pub(super) const START_NANOS: i64 = 1 << 30;
/// When the initial value expires, in scenarios where it does: half a millisecond after the start.
pub(super) const EXPIRY: Expiry = Expiry(START_NANOS + 500_000);
pub(super) const FOREVER: Duration = Duration::from_secs(1_000_000_000);
/// How far a ballot may be ahead of a node's clock.
pub(super) const MAX_SKEW: Duration = Duration::from_secs(10);
/// The seed of the proposers' random back-offs.
const BACK_OFF_SEED: u64 = 1;

thread_local! {
    static ADDRESS: Address = Address { shard: ShardId::parse("", "default").unwrap(), key: Key::parse("k").unwrap() };
}

pub(super) fn address() -> Address {
    ADDRESS.with(Clone::clone)
}

/// An action that is held back until the node's journal is synced.
#[derive(Debug, Clone)]
pub(super) enum Effect {
    /// Sends the message to the node with this index.
    Send(usize, Message),
    /// Writes a chosen record to the shard file.
    Commit(Commit),
    /// Answers the local write with this id and version.
    AcknowledgeLocalWrite(OpId, Ballot),
}

/// One node, with what its disk holds.
#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) acceptor: Acceptor,
    pub(super) proposer: Proposer,
    /// The shard file.
    pub(super) stored: std::collections::HashMap<Address, StoredRow>,
    pub(super) gc_floor: Ballot,
    /// The effects that wait for a sync of the journal.
    pub(super) sealed: SealedQueue<Effect>,
    pub(super) outbox: Outbox,
    /// The journal, as a restart would read it.
    pub(super) disk: Replay,
    /// The journal entries that a crash would lose.
    pub(super) unsynced: Vec<Entry>,
    /// The journal position after the last entry in `unsynced`.
    pub(super) lsn: Lsn,
    /// The clients to answer once the record of this ballot is visible.
    pub(super) waiting: Vec<(Ballot, Vec<(OpId, Decision)>)>,
    /// Waiting requests for a chosen row: the node that asks, and the ballot of the commit that it heard of.
    pub(super) row_requests: Vec<(usize, Ballot)>,
    /// Which epoch it is in.
    pub(super) installed: InstalledEpoch,
    /// The configuration that it has installed, once that is one of a flush. It is durable.
    pub(super) configuration: Option<Rc<Membership>>,
    /// Whether a flush may yet ask for its highest ballot. Nothing else depends on that ballot.
    pub(super) may_report: bool,
    /// Its wall clock, in nanoseconds.
    pub(super) wall: i64,
    pub(super) monotonic: Duration,
    /// The node's fingerprint, cached.
    pub(super) fingerprint: u128,
}

impl Node {
    /// A new node, which may already hold the initial record.
    pub(super) fn new(scenario: &Scenario, slot: usize) -> Self {
        let ceiling = scenario.initial_ceiling(slot);
        let (acceptor, proposer) =
            new_acceptor_and_proposer(scenario, slot, Restored { ceiling, ..Restored::default() }, ceiling);
        let mut node = Self {
            acceptor,
            proposer,
            stored: std::collections::HashMap::new(),
            gc_floor: Ballot::ZERO,
            sealed: SealedQueue::default(),
            outbox: Outbox::default(),
            disk: Replay { ceiling, ..Replay::default() },
            unsynced: Vec::new(),
            lsn: Lsn(0),
            waiting: Vec::new(),
            row_requests: Vec::new(),
            installed: InstalledEpoch::FIRST,
            configuration: None,
            may_report: scenario.flush.is_some_and(|plan| plan.reporters.contains(slot)),
            wall: START_NANOS + if slot == 1 { scenario.node_1_ahead.as_nanos() as i64 } else { 0 },
            monotonic: Duration::ZERO,
            fingerprint: 0,
        };
        if scenario.initial_holders.contains(slot) {
            // Show the record's ballot to the proposer, so that it issues only higher ones.
            let record = initial_record(scenario);
            node.proposer.observe(node.now(), record.ballot);
            node.stored.insert(address(), row_of(record.clone()));
            node.disk.chosen.insert(address(), record);
        }
        node.fingerprint = fingerprint::of_node(&node);
        node
    }

    pub(super) fn now(&self) -> Now {
        Now { wall: self.wall, monotonic: self.monotonic }
    }

    /// The journal position up to which everything is synced.
    pub(super) fn durable_lsn(&self) -> Lsn {
        self.sealed.durable.lsn()
    }

    pub(super) fn row(&self) -> Option<StoredRow> {
        self.stored.values().next().cloned()
    }

    /// What the shard file holds of the one key, with the GC floor.
    pub(super) fn stored_state(&self) -> Stored {
        Stored { row: self.row(), floor: self.gc_floor }
    }

    /// `stored_state`, as the acceptor is given it for a vote. The injected bug `AbsentIgnoresGcFloor` hides the GC floor.
    pub(super) fn stored_state_with_fault(&self, fault: Option<Fault>) -> Stored {
        let floor = if fault == Some(Fault::AbsentIgnoresGcFloor) { Ballot::ZERO } else { self.gc_floor };
        Stored { floor, ..self.stored_state() }
    }
}

/// The acceptor and the proposer of node `slot`, started from what its journal held. The proposer issues ballots above `floor`.
pub(super) fn new_acceptor_and_proposer(
    scenario: &Scenario,
    slot: usize,
    restored: Restored,
    floor: Ballot,
) -> (Acceptor, Proposer) {
    // The scenario says how far ahead of the clock the acceptor sets its ceiling.
    let acceptor_config = AcceptorConfig { ceiling_lead: scenario.ceiling_lead, ..AcceptorConfig::default() };
    let mut acceptor = Acceptor::new(acceptor_config, restored);

    let mut proposer_config = ProposerConfig::new(slot, voter_change::quorums(scenario, OLD_EPOCH), BACK_OFF_SEED);
    proposer_config.value_bytes_max = VALUE_BYTES_MAX;
    // A *direct round* skips the `Prepare` (rule 5 of docs/protocol.md). A scenario allows these at any age of the last write, or never.
    proposer_config.direct_age_max = if scenario.direct_rounds { FOREVER } else { Duration::ZERO };
    let clock = HybridClock::new(Slot::new(u16::try_from(slot).unwrap()).unwrap(), MAX_SKEW, floor);
    let mut proposer = Proposer::new(proposer_config, clock);
    proposer.set_reachable((0..scenario.nodes()).collect());

    if !scenario.ignores_horizon {
        let horizon = initial_horizon(scenario);
        proposer.set_horizon(horizon);
        acceptor.set_horizon(horizon);
    }
    (acceptor, proposer)
}

/// The horizon that follows from the voters' initial ceilings. All voters count as reachable, with correct clocks.
fn initial_horizon(scenario: &Scenario) -> Ballot {
    let (is_reachable, has_wrong_clock) = (true, false);
    let voter = |slot| VoterCeiling {
        slot,
        ceiling: scenario.initial_ceiling(slot),
        in_reach: is_reachable,
        is_off: has_wrong_clock,
    };
    let voters: Vec<VoterCeiling> = (0..scenario.voters).map(voter).collect();
    let quorums = Quorums::majority_of(0..scenario.voters);
    Horizon::default().update(Duration::ZERO, &voters, |is_included| quorums.is_met(is_included))
}

/// The record that was chosen before the scenario begins, in scenarios that have one.
pub(super) fn initial_record(scenario: &Scenario) -> Record {
    let ballot = Ballot::at(START_NANOS, Slot::new(0).unwrap());
    let value = Value::from("5").expiring(scenario.initial_value_expires.then_some(EXPIRY));
    Record { ballot, upd: ballot, op: Op::Put(value), lineage: Lineage([Ballot::ZERO].into()) }
}

pub(super) fn record_of(row: &StoredRow) -> Record {
    let StoredRow { op, upd, ballot } = row.clone();
    Record { ballot, upd, op, lineage: Lineage::default() }
}

/// The message that sends this row to another node, as a chosen record.
pub(super) fn chosen_message(row: &StoredRow) -> Message {
    Message { address: address(), body: Body::Chosen { record: record_of(row) } }
}
