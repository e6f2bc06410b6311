//! The events that lead from one state of the model to the next. `World::steps` lists those that can happen, and `World::after` applies
//! one. `n` is always a node's index, and there is only one key, `address()`.
//!
//! A vote is *open* until it is known to be chosen. A *fault* is a deliberate bug that a scenario injects, to show that the checks find it.
//! The functions of `tampering` call the real code, unless a fault changes it there.

use std::rc::Rc;
use std::time::Duration;

use super::faults::Fault;
use super::gc::{GcPhase, pairs};
use super::node::{address, chosen_message};
use super::scenario::Client;
use super::voter_change::{self, NEW_EPOCH};
use super::world::{CLIENT_TIMEOUT, SETTLING_OP, World};
use super::{fingerprint, tampering};
use crate::replication::register::OpId;
use crate::store::update::Update;
use crate::types::Ballot;

/// How far the wall clock advances with every timeout.
pub(super) const WALL_NANOS_PER_TIMEOUT: i64 = 1_000_000_000;
/// Longer than every back-off and every timeout of a round, but shorter than a client's timeout.
const ROUND_TIMEOUT: Duration = Duration::from_secs(60);

/// One event. A number is a node's index, unless the comment says otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// The client with this index requests its next update.
    Call(usize),
    /// The message at this index of the network arrives.
    Deliver(usize),
    /// The message at this index arrives, and stays in the network to arrive again.
    Duplicate(usize),
    /// A node's fsync returns.
    Sync(usize),
    /// A node loses its memory and what was not synced, and restarts.
    Crash(usize),
    TimeOutRounds(usize),
    TimeOutClients(usize),
    /// A node begins a round that finds out whether its open vote was chosen (rule 7 of docs/protocol.md).
    Settle(usize),
    /// The first node settles the open vote of the second, whose ballots are so far ahead of the clocks that others refuse them.
    SettleFor(usize, usize),
    /// A node evicts its promises from memory.
    EvictPromises(usize),
    /// A fault: the first node's open vote is copied to the second, as if that had voted for it.
    CopyVote(usize, usize),
    /// The next epoch of a change of voters is published.
    PublishEpoch,
    /// A node installs the latest epoch.
    InstallEpoch(usize),
    /// The first node, a new voter, compares rows with the second, an old one, and takes over what is newer there.
    CompareRows(usize, usize),
    /// A garbage collection of the tombstones up to this ballot begins.
    BeginGc(Ballot),
    AdvanceGc,
    /// The first node sends a row that the second has missed.
    Repair(usize, usize),
    /// The second node adopts the higher GC floor of the first.
    AdoptGcFloor(usize, usize),
    /// A fault: a node drops a tombstone as soon as it is chosen.
    DropTombstone(usize),
    /// A node's disk loses the shard's file.
    LoseFile(usize),
    /// The first node sends its row to the second, which has lost its file.
    RestoreRow(usize, usize),
    /// A node whose file is restored votes again.
    ResumeVoting(usize),
    /// A node installs the latest configuration of a flush, which begins if it has not yet.
    InstallFlush(usize),
    /// A replica reports its highest ballot for the pending flush.
    ReportBallot(usize),
    /// A replica has the configuration forget the flush.
    ForgetFlush(usize),
}

impl World {
    /// Everything that can happen next.
    pub(super) fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        self.add_failure_steps(&mut steps);
        self.add_settling_steps(&mut steps);
        if self.scenario.fault == Some(Fault::UnchosenRecordCopiedAsVote) {
            let copies =
                pairs(self).filter(|(from, to)| tampering::can_copy_vote(&self.nodes[*from], &self.nodes[*to]));
            steps.extend(copies.map(|(from, to)| Step::CopyVote(from, to)));
        }
        self.add_gc_steps(&mut steps);
        self.add_file_loss_steps(&mut steps);
        self.add_voter_change_steps(&mut steps);
        self.add_flush_steps(&mut steps);
        self.add_delivery_steps(&mut steps);
        steps.extend((0..self.nodes.len()).filter(|n| !self.nodes[*n].unsynced.is_empty()).map(Step::Sync));
        steps.extend((0..self.clients.len()).filter(|client| self.can_call(*client)).map(Step::Call));
        steps
    }

    /// Adds crashes, timeouts and evictions. Their budget keeps the search finite.
    fn add_failure_steps(&self, steps: &mut Vec<Step>) {
        let nodes = || 0..self.nodes.len();
        let busy_nodes = || nodes().filter(|n| self.nodes[*n].proposer.is_busy());
        if self.budget.crashes > 0 {
            steps.extend(nodes().filter(|n| self.scenario.may_crash.contains(*n)).map(Step::Crash));
        }
        if self.budget.client_timeouts > 0 {
            steps.extend(busy_nodes().map(Step::TimeOutClients));
        }
        if self.budget.round_timeouts > 0 {
            steps.extend(busy_nodes().filter(|n| self.scenario.may_time_out.contains(*n)).map(Step::TimeOutRounds));
        }
        if self.budget.promise_evictions > 0 {
            let has_promised = |n: &usize| self.nodes[*n].acceptor.keys.values().any(|key| key.promised > Ballot::ZERO);
            steps.extend(nodes().filter(has_promised).map(Step::EvictPromises));
        }
    }

    /// An idle node settles its open vote itself. If its ballots are so far ahead that peers refuse them, another idle node does that.
    fn add_settling_steps(&self, steps: &mut Vec<Step>) {
        if self.budget.settles == 0 {
            return;
        }
        let has_open_vote = |n: usize| {
            let mut votes = self.nodes[n].acceptor.keys.values().filter_map(|key| key.pending.as_ref());
            votes.any(|vote| !vote.chosen)
        };
        let is_idle = |n: usize| !self.nodes[n].proposer.is_busy();
        let is_too_far_ahead = |n: usize| self.nodes[n].proposer.excess_skew(self.nodes[n].now()).is_some();
        let by_itself = (0..self.nodes.len()).filter(|&n| has_open_vote(n) && is_idle(n) && !is_too_far_ahead(n));
        steps.extend(by_itself.map(Step::Settle));
        let by_another = pairs(self).filter(|&(helper, n)| has_open_vote(n) && is_too_far_ahead(n) && is_idle(helper));
        steps.extend(by_another.map(|(helper, n)| Step::SettleFor(helper, n)));
    }

    fn add_voter_change_steps(&self, steps: &mut Vec<Step>) {
        if self.scenario.voters_after.is_none() {
            return;
        }
        if voter_change::next_epoch(self).is_some() {
            steps.push(Step::PublishEpoch);
        }
        let outdated = (0..self.nodes.len()).filter(|n| self.nodes[*n].installed.epoch < self.latest_epoch);
        steps.extend(outdated.map(Step::InstallEpoch));
        let ready = voter_change::comparing_pairs(&self.scenario)
            .filter(|(new, old)| voter_change::can_compare(self, *new, *old));
        steps.extend(ready.map(|(new, old)| Step::CompareRows(new, old)));
    }

    fn add_delivery_steps(&self, steps: &mut Vec<Step>) {
        // Equal packets lead to equal states, so only the first of them gets a step.
        let mut listed: Vec<u128> = Vec::new();
        for (index, packet) in self.network.iter().enumerate() {
            let waits_for_epoch = packet.epoch > self.nodes[packet.to].installed.epoch;
            if waits_for_epoch || listed.contains(&packet.fingerprint) {
                continue;
            }
            listed.push(packet.fingerprint);
            if self.budget.duplicates > 0 {
                steps.push(Step::Duplicate(index));
            }
            steps.push(Step::Deliver(index));
        }
    }

    fn can_call(&self, client: usize) -> bool {
        let progress = self.clients[client];
        let Client { script, waits_for_flush, .. } = &self.scenario.clients[client];
        !progress.is_waiting && progress.requested < script.len() && (!waits_for_flush || self.flush.is_answered)
    }

    /// The world after a step, and after all that its node can then do without waiting.
    pub(super) fn after(&self, step: Step) -> Self {
        let mut world = self.clone();
        let n = self.node_of(step);
        world.apply(step);
        world.run_node(n);
        world.clear_inherited_vote(n);
        world.drop_obsolete_messages(n);
        world.check_outbox(n);
        let node = world.node(n);
        node.fingerprint = fingerprint::of_node(node);
        world
    }

    /// The one node whose state the step may change. A step that changes no node counts as node 0's.
    fn node_of(&self, step: Step) -> usize {
        match step {
            Step::Call(client) => self.scenario.clients[client].node,
            Step::Deliver(index) | Step::Duplicate(index) => self.network[index].to,
            Step::Sync(n)
            | Step::Crash(n)
            | Step::TimeOutRounds(n)
            | Step::TimeOutClients(n)
            | Step::Settle(n)
            | Step::SettleFor(n, _)
            | Step::EvictPromises(n)
            | Step::CopyVote(_, n)
            | Step::InstallEpoch(n)
            | Step::CompareRows(n, _)
            | Step::Repair(_, n)
            | Step::AdoptGcFloor(_, n)
            | Step::DropTombstone(n)
            | Step::LoseFile(n)
            | Step::RestoreRow(_, n)
            | Step::InstallFlush(n)
            | Step::ReportBallot(n)
            | Step::ForgetFlush(n)
            | Step::ResumeVoting(n) => n,
            Step::AdvanceGc => self.gc.next_replica(),
            Step::PublishEpoch | Step::BeginGc(_) => 0,
        }
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Call(client) => self.call(client),
            Step::Deliver(index) => {
                let packet = self.network.remove(index);
                self.deliver(&packet);
            }
            Step::Duplicate(index) => {
                self.budget.duplicates -= 1;
                let packet = self.network[index].clone();
                self.deliver(&packet);
            }
            Step::Sync(n) => self.sync(n),
            Step::Crash(n) => {
                self.budget.crashes -= 1;
                self.crash(n);
            }
            Step::TimeOutRounds(n) => {
                self.budget.round_timeouts -= 1;
                self.advance_time(n, ROUND_TIMEOUT);
            }
            Step::TimeOutClients(n) => {
                self.budget.client_timeouts -= 1;
                self.advance_time(n, CLIENT_TIMEOUT + ROUND_TIMEOUT);
            }
            Step::Settle(n) => {
                self.budget.settles -= 1;
                let node = self.node(n);
                node.proposer.settle(address(), SETTLING_OP, node.monotonic + CLIENT_TIMEOUT);
            }
            Step::SettleFor(helper, n) => {
                self.budget.settles -= 1;
                let vote = self.nodes[n].acceptor.all_pending().next().expect("the node has an open vote");
                let node = self.node(helper);
                node.proposer.settle_for(node.now(), n, vote, SETTLING_OP, node.monotonic + CLIENT_TIMEOUT);
            }
            Step::EvictPromises(n) => {
                self.budget.promise_evictions -= 1;
                tampering::evict_promises(self.scenario.fault, &mut self.node(n).acceptor);
            }
            Step::CopyVote(from, to) => {
                let source = self.nodes[from].clone();
                tampering::copy_vote(&source, self.node(to));
            }
            Step::PublishEpoch => self.publish_epoch(),
            Step::InstallEpoch(n) => self.install_epoch(n),
            Step::CompareRows(new, old) => self.compare_rows(new, old),
            Step::BeginGc(floor) => {
                self.budget.gc_runs -= 1;
                self.gc = GcPhase::Refusing { floor, next: 0 };
            }
            Step::AdvanceGc => self.advance_gc(),
            Step::Repair(from, to) => {
                self.budget.repairs -= 1;
                self.repair(from, to);
            }
            Step::AdoptGcFloor(from, to) => self.adopt_floor(from, to),
            Step::DropTombstone(n) => self.node(n).stored.clear(),
            Step::LoseFile(n) => self.lose_file(n),
            Step::RestoreRow(from, to) => self.restore_row(from, to),
            Step::ResumeVoting(n) => self.vote_again(n),
            Step::InstallFlush(n) => self.install_flush(n),
            Step::ReportBallot(n) => self.report_ballot(n),
            Step::ForgetFlush(_) => self.forget_flush(),
        }
    }

    /// The client requests the next update of its script.
    fn call(&mut self, client: usize) {
        let position = self.clients[client].requested;
        self.clients[client].requested += 1;
        self.clients[client].is_waiting = true;
        let n = self.scenario.clients[client].node;
        let update = self.scenario.clients[client].script[position].clone();
        let number = self.scenario.first_update_number(client) + position;
        // Only a local write brings its own version.
        let is_local_write = update.local_write_version().is_some();
        if is_local_write {
            // To other clients, it is an unconditional write that takes effect at some time from now on, or never.
            self.oracle().on_call(number, n, Rc::new(Update::always(update.change.clone())));
            return self.write_locally(n, number, &update.change);
        }
        self.oracle().on_call(number, n, update.clone());
        let update = tampering::proposed_update(self.scenario.fault, &update);
        let node = self.node(n);
        node.proposer.propose(address(), OpId(number as u64), update, node.monotonic + CLIENT_TIMEOUT);
    }

    fn advance_time(&mut self, n: usize, by: Duration) {
        let fault = self.scenario.fault;
        let node = self.node(n);
        node.monotonic += by;
        node.wall += WALL_NANOS_PER_TIMEOUT;
        let now = node.now();
        node.proposer.on_tick(now);
        tampering::forget_tries(fault, &mut node.proposer);
    }

    fn publish_epoch(&mut self) {
        self.latest_epoch = voter_change::next_epoch(self).unwrap_or(self.latest_epoch);
        if self.latest_epoch == NEW_EPOCH {
            let new_quorums = voter_change::quorums(&self.scenario, NEW_EPOCH);
            self.oracle().on_voters_changed(new_quorums);
        }
    }

    fn compare_rows(&mut self, new: usize, old: usize) {
        self.compared[new].insert(old);
        if let Some(row) = self.nodes[old].row() {
            self.receive(old, new, chosen_message(&row));
        }
    }

    /// Describes a step for people: a message by its content instead of its index.
    pub(super) fn describe(&self, step: Step) -> String {
        match step {
            Step::Deliver(index) | Step::Duplicate(index) => {
                let packet = &self.network[index];
                let again = if matches!(step, Step::Duplicate(_)) { ", and stays" } else { "" };
                format!("{} -> {}: {:?}{again}", packet.from, packet.to, packet.message.body)
            }
            step => format!("{step:?}"),
        }
    }
}
