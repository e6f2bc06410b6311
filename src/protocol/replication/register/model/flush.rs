//! The model of a flush (rule 31 of docs/protocol.md), on the real configurations. It is pending in epoch 2, and in force in epoch 3. As
//! in a change of voters, a configuration is simply published, and each node installs the latest at an arbitrary time, or never.
//!
//! No node is the flusher, because any voter can take its steps. The flush is called as late and answered as early as can be, which
//! leaves it the least room in the history: as the first node installs epoch 2, and as soon as a majority has epoch 3.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::faults::Fault;
use super::node::{MAX_SKEW, Node, address};
use super::node_set::NodeSet;
use super::steps::{Step, WALL_NANOS_PER_TIMEOUT};
use super::voter_change::OLD_EPOCH;
use super::world::World;
use crate::cluster::flushes::flush_version;
use crate::cluster::membership::fixtures::cluster;
use crate::cluster::membership::{Membership, Quorums};
use crate::cluster::placement::ReplicaLookup;
use crate::store::is_flushed;
use crate::store::update::Op;
use crate::types::Ballot;

const PENDING_EPOCH: u8 = 2;
const IN_FORCE_EPOCH: u8 = 3;

/// What a scenario says of its flush.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FlushPlan {
    /// The replicas whose reports arrive.
    pub(super) reporters: NodeSet,
    /// The nodes whose clocks stay below the flush's version. The others pass it as they install it, which spares their rounds a refusal.
    pub(super) slow_clocks: NodeSet,
    /// The replicas that may have the configuration forget the flush.
    pub(super) sweepers: NodeSet,
}

/// How far the flush is.
#[derive(Debug, Clone, Default)]
pub(super) struct FlushProgress {
    /// The latest configuration. `None` before the flush.
    pub(super) latest: Option<Rc<Membership>>,
    /// The highest ballots that were reported, until there is a version.
    pub(super) reports: BTreeMap<usize, Ballot>,
    pub(super) is_answered: bool,
}

/// The version up to which this configuration hides the key's values, or zero.
pub(super) fn version_in(configuration: Option<&Membership>) -> Ballot {
    let address = address();
    configuration.map_or(Ballot::ZERO, |known| known.flushes().version_for(&address.shard, &address.key))
}

impl Node {
    pub(super) fn flush_version(&self) -> Ballot {
        version_in(self.configuration.as_deref())
    }

    /// Tells the proposer and the acceptor of the flush's configuration, if the node has one.
    pub(super) fn adopt_flushes(&mut self, fault: Option<Fault>, has_restarted: bool) {
        let Some(configuration) = self.configuration.clone() else { return };
        let ignores_flush = fault == Some(Fault::WritesWhileFlushIsPending) && self.installed.epoch == PENDING_EPOCH;
        let electorate = if ignores_flush { configuration.quorums().into() } else { ReplicaLookup::of(&configuration) };
        self.proposer.set_electorate(self.now(), electorate);
        match fault {
            Some(Fault::FlushedBallotsAccepted) => {}
            Some(Fault::FlushedBallotsAcceptedAfterRestart) if has_restarted => {}
            _ => self.acceptor.refuse_flushed_ballots(configuration.flushes()),
        }
    }
}

impl World {
    pub(super) fn add_flush_steps(&self, steps: &mut Vec<Step>) {
        let Some(plan) = self.scenario.flush else { return };
        for (n, node) in self.nodes.iter().enumerate() {
            let is_outdated = node.installed.epoch < self.latest_epoch
                || node.flush_version() != version_in(self.flush.latest.as_deref());
            steps.extend((self.latest_epoch == OLD_EPOCH || is_outdated).then_some(Step::InstallFlush(n)));
            steps.extend((plan.reporters.contains(n) && self.may_report(n)).then_some(Step::ReportBallot(n)));
            steps.extend((plan.sweepers.contains(n) && self.may_forget(n)).then_some(Step::ForgetFlush(n)));
        }
    }

    fn may_report(&self, n: usize) -> bool {
        let has_epoch = self.nodes[n].installed.epoch == PENDING_EPOCH;
        self.latest_epoch == PENDING_EPOCH
            && !self.flush.reports.contains_key(&n)
            && (has_epoch || self.scenario.fault == Some(Fault::ReportBeforeInstalling))
    }

    /// The condition of `quorum/garbage/flushed.rs`.
    fn may_forget(&self, n: usize) -> bool {
        let (node, version, fault) = (&self.nodes[n], self.nodes[n].flush_version(), self.scenario.fault);
        let has_flushed_value = node.row().is_some_and(|row| row.op != Op::Del && is_flushed(row.upd, version));
        self.flush.is_answered
            && version != Ballot::ZERO
            && version == version_in(self.flush.latest.as_deref())
            && (node.gc_floor > version || fault == Some(Fault::FlushForgottenAboveGcFloor))
            && (!has_flushed_value || fault == Some(Fault::FlushForgottenWithValuesLeft))
    }

    fn publish(&mut self, configuration: Membership) {
        self.latest_epoch = u8::try_from(configuration.epoch()).unwrap();
        self.flush.latest = Some(Rc::new(configuration));
    }

    /// Node `n` installs the latest configuration. The first to do so begins the flush.
    pub(super) fn install_flush(&mut self, n: usize) {
        let scenario = self.scenario.clone();
        if self.latest_epoch == OLD_EPOCH {
            self.oracle().on_flush_call();
            self.publish(cluster(scenario.voters, None).begin_flush(&address().shard).unwrap());
        }
        let (latest, epoch) = (self.flush.latest.clone(), self.latest_epoch);
        let node = self.node(n);
        let has_slow_clock = scenario.flush.is_some_and(|plan| plan.slow_clocks.contains(n));
        if epoch == IN_FORCE_EPOCH && node.installed.epoch < epoch && !has_slow_clock {
            node.wall += WALL_NANOS_PER_TIMEOUT;
        }
        (node.configuration, node.installed.epoch) = (latest, epoch);
        node.may_report &= epoch == PENDING_EPOCH;
        node.adopt_flushes(scenario.fault, false);
        node.proposer.on_tick(node.now());

        let is_in_force = |n: usize| self.nodes[n].installed.epoch == IN_FORCE_EPOCH;
        let may_answer = match scenario.fault {
            Some(Fault::FlushAnsweredByOneReplica) => is_in_force(n),
            _ => Quorums::majority_of(0..scenario.voters).is_met(is_in_force),
        };
        if may_answer && !std::mem::replace(&mut self.flush.is_answered, true) {
            let version = self.nodes[n].flush_version();
            self.oracle().on_flush_answer(version);
        }
    }

    /// Replica `n` reports its highest ballot. With enough reports, the flush is put in force.
    pub(super) fn report_ballot(&mut self, n: usize) {
        let (node, fault) = (&self.nodes[n], self.scenario.fault);
        let highest = match fault {
            Some(Fault::FlushVersionFromClock) => Ballot(self.nodes[0].wall),
            _ => node.acceptor.highest_ballot(node.now()),
        };
        self.flush.reports.insert(n, highest);
        let (pending, shard) = (self.flush.latest.clone().unwrap(), address().shard);
        let mut reports = self.flush.reports.clone();
        if fault == Some(Fault::FlushVersionFromOneReplica) {
            reports.insert((n + 1) % self.nodes.len(), highest);
        }
        if flush_version(&reports, &pending.quorums(), MAX_SKEW).is_none() {
            return;
        }
        if fault == Some(Fault::DirectRoundOutlastsMissedFlush) {
            (0..self.nodes.len()).for_each(|other| _ = reports.entry(other).or_insert(highest));
        }
        self.flush.reports.clear();
        self.publish(pending.finish_flush(&shard, PENDING_EPOCH.into(), &reports, MAX_SKEW).unwrap());
    }

    pub(super) fn forget_flush(&mut self) {
        let (in_force, shard) = (self.flush.latest.clone().unwrap(), address().shard);
        self.publish(in_force.forget_flush(&shard, &in_force.flushes().in_force()[&shard]).unwrap());
        self.oracle().on_flush_forgotten();
    }

    /// Whether the scenario's flush, if it has one, has taken all its steps.
    pub(super) fn has_flush_ended(&self) -> bool {
        let is_forgotten = || version_in(self.flush.latest.as_deref()) == Ballot::ZERO;
        let has_ended = |plan: FlushPlan| self.flush.is_answered && (plan.sweepers == NodeSet::NONE || is_forgotten());
        self.scenario.flush.is_none_or(has_ended)
    }
}
