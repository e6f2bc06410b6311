//! One state of the model, as a value that the search can copy: the nodes with their disks, the messages in flight, and the clients.
//!
//! The nodes run the register's own code on a single key. `n` is always a node's index. `steps.rs` leads from one state to the next, and
//! `driver.rs` and `messages.rs` play the part of a real node's driver.

use std::hash::Hash;
use std::rc::Rc;
use std::time::Duration;

use super::fingerprint::Fingerprint;
use super::flush::{self, FlushProgress};
use super::gc::GcPhase;
use super::lost_file::LostFile;
use super::messages::Packet;
use super::node::{Node, initial_record};
use super::node_set::NodeSet;
use super::oracle::Oracle;
use super::scenario::{Budget, Scenario};
use super::voter_change::{self, OLD_EPOCH};
use crate::replication::register::OpId;

/// So long that no number of round timeouts adds up to it.
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(1_000_000);
/// The request id of rounds that only settle an open vote. No client waits for them.
pub(super) const SETTLING_OP: OpId = OpId(1000);

/// How far a client is in its script.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(super) struct ClientProgress {
    /// How many of its updates it has requested.
    pub(super) requested: usize,
    /// Whether it waits for the answer to the last of those.
    pub(super) is_waiting: bool,
}

#[derive(Debug, Clone)]
pub(super) struct World {
    pub(super) scenario: Rc<Scenario>,
    pub(super) nodes: Vec<Rc<Node>>,
    /// The messages in flight.
    pub(super) network: Vec<Rc<Packet>>,
    /// In the order of the scenario's clients.
    pub(super) clients: Vec<ClientProgress>,
    /// How many more crashes, timeouts and other optional events may happen.
    pub(super) budget: Budget,
    /// It is told of every event, and checks the invariants.
    pub(super) oracle: Rc<Oracle>,
    /// The latest epoch that was published. A node may not have installed it yet.
    pub(super) latest_epoch: u8,
    /// For each node, the old voters with which it has compared its rows during a change of voters.
    pub(super) compared: Vec<NodeSet>,
    /// The progress of the garbage collection of tombstones.
    pub(super) gc: GcPhase,
    pub(super) flush: FlushProgress,
    /// For each node, `Some` while it has lost its shard's file.
    pub(super) lost_files: Vec<Option<LostFile>>,
}

impl World {
    pub(super) fn new(scenario: &Rc<Scenario>) -> Self {
        let nodes = (0..scenario.nodes()).map(|slot| Rc::new(Node::new(scenario, slot)));
        // An injected fault must be caught by what clients can observe, without the help of internal invariants.
        let checks_internal = scenario.fault.is_none();
        let mut oracle = Oracle::new(checks_internal);
        if scenario.initial_holders != NodeSet::NONE {
            oracle.begin_with(
                initial_record(scenario),
                voter_change::quorums(scenario, OLD_EPOCH),
                scenario.initial_holders,
            );
        }
        Self {
            nodes: nodes.collect(),
            network: Vec::new(),
            clients: vec![ClientProgress::default(); scenario.clients.len()],
            budget: scenario.budget,
            oracle: Rc::new(oracle),
            latest_epoch: OLD_EPOCH,
            compared: vec![NodeSet::NONE; scenario.nodes()],
            gc: GcPhase::Idle,
            flush: FlushProgress::default(),
            lost_files: vec![None; scenario.nodes()],
            scenario: scenario.clone(),
        }
    }

    /// A hash by which the search recognizes a state that it has visited.
    pub(super) fn fingerprint(&self) -> u128 {
        let mut hasher = Fingerprint::default();
        for node in &self.nodes {
            node.fingerprint.hash(&mut hasher);
        }
        // A sum, so that the order of the packets does not matter.
        let network = self.network.iter().fold(0_u128, |sum, packet| sum.wrapping_add(packet.fingerprint));
        (network, &self.clients, self.budget, self.latest_epoch).hash(&mut hasher);
        (&self.compared, &self.gc, &self.lost_files).hash(&mut hasher);
        (&self.flush.reports, flush::version_in(self.flush.latest.as_deref())).hash(&mut hasher);
        self.oracle.hash(&mut hasher);
        hasher.finish_u128()
    }

    /// Node `n`, for a change. It is copied first if other states share it.
    pub(super) fn node(&mut self, n: usize) -> &mut Node {
        Rc::make_mut(&mut self.nodes[n])
    }

    pub(super) fn oracle(&mut self) -> &mut Oracle {
        Rc::make_mut(&mut self.oracle)
    }

    /// Whether every client has requested its whole script.
    pub(super) fn has_requested_all(&self) -> bool {
        let mut clients = self.scenario.clients.iter().zip(&self.clients);
        clients.all(|(client, progress)| progress.requested == client.script.len())
    }

    /// Lets the client that waits for this update make its next request. A request's id is its update's number in the scenario.
    pub(super) fn resume_client(&mut self, id: OpId) {
        for (client, progress) in self.clients.iter_mut().enumerate() {
            // Only its latest request counts: after a crash of its node, a client goes on without an answer.
            let Some(latest) = progress.requested.checked_sub(1) else { continue };
            if self.scenario.first_update_number(client) + latest == id.0 as usize {
                progress.is_waiting = false;
            }
        }
    }
}
