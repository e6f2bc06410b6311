//! The driver's state machine, which never waits. Each input changes the registers, and the resulting effects are queued
//! until [`Core::pump`] hands them to the journal and the peers.
//!
//! ```text
//!   Input / Event / WriterEvent ─► Core ─► acceptor, proposer ─► Sealed effects ─► (fsync) ─► send, commit, decide
//! ```
//!
//! All state is in four parts with private fields. Each knows only those below it, and gets them as arguments: a function's
//! signature says which parts it reads and which it changes. Results go upward only as return values.
//!
//! ```text
//!   requests   clients that wait, forwarded updates, local writes
//!   members    the configuration; the peers' links, queues, rows and clocks
//!   rounds     proposer, acceptor, learner; effects that wait for the journal
//!   files      the journal, the shard files, tasks that wait for a file
//! ```
//!
//! [`Core`] routes between the parts: `inputs` handles this node's requests, `messages` and `bundles` the members' messages,
//! `tasks` work that needs a stored row, and `commits` chosen records and effects that waited for the journal. `patches`
//! delta-encodes messages, and `traces` only observes.
//!
//! A *register* is the Paxos state of one key. A *sealed* effect is held back until the journal entries that it depends on are on disk.
//! A *fenced* node must not vote, for example because its disk failed or lost data. A copy of a shard is *inconsistent* while it may hold
//! only part of a transaction. The *outbox* holds the local writes that wait for a quorum.

mod bundles;
mod commits;
mod effect;
mod files;
mod inputs;
mod members;
mod messages;
mod patches;
mod requests;
mod rounds;
mod tasks;
mod traces;

use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};

use self::bundles::step;
use self::effect::Effect;
pub(super) use self::files::Appender;
use self::files::{Files, Task};
use self::members::Members;
pub(super) use self::members::Time;
use self::requests::Requests;
use self::rounds::Rounds;
use super::handles::Handles;
use super::idle::{OBSERVER_IDLE_TICK, VOTER_IDLE_TICK};
use super::traced::TracedRounds;
use super::{Installed, QuorumConfig, QuorumStatus};
use crate::clock::{Clock, Now};
use crate::replication::Decision;
use crate::replication::journal::WriterEvent;
use crate::replication::patch::Patcher;
use crate::replication::register::{
    Acceptor, Action, Address, BrokenRule, Commit, LocalWrite, OpId, Proposer, Record, unanswered,
};
use crate::store::Rejection;
use crate::telemetry;
use crate::types::{Ballot, ShardId};

pub(super) struct Core {
    handles: Handles,
    /// How far ahead of the clock the ceiling is set.
    ceiling_lead: Duration,
    files: Files,
    rounds: Rounds,
    members: Members,
    requests: Requests,
    patcher: Patcher,
    traced: TracedRounds,
    /// A peer's batch with messages has arrived since the last slow tick.
    has_received: bool,
    metrics: CoreMetrics,
}

struct CoreMetrics {
    malformed: Counter,
    synced_rows: Counter,
    folded: Histogram,
    inbox: Gauge,
}

impl Core {
    pub(super) fn new(
        config: QuorumConfig,
        installed: Installed,
        handles: Handles,
        acceptor: Acceptor,
        proposer: Proposer,
        disk: Appender,
        time: Time,
    ) -> Self {
        Self {
            ceiling_lead: config.ceiling_lead,
            requests: Requests::new(&config, handles.handshake.boot()),
            members: Members::new(config, installed, time, handles.clone()),
            rounds: Rounds::new(acceptor, proposer),
            files: Files::new(disk, &handles),
            patcher: Patcher::default(),
            traced: TracedRounds::default(),
            has_received: false,
            metrics: CoreMetrics {
                malformed: metrics::counter!(telemetry::MESSAGES_MALFORMED),
                synced_rows: metrics::counter!(telemetry::SYNCED_ROWS),
                folded: metrics::histogram!(telemetry::FOLDED_UPDATES),
                inbox: metrics::gauge!(telemetry::INBOX_DEPTH),
            },
            handles,
        }
    }

    /// Applies the records that the journal knows to be chosen, and marks the keys with undecided votes.
    pub(super) fn recover(&mut self, chosen: Vec<(Address, Record)>, open: Vec<(Address, Ballot)>) {
        for (address, record) in chosen {
            self.publish(&Commit { address, record });
        }
        // A joint epoch has to wait for the votes that are undecided now. Local reads of their keys wait in any epoch (`unsettle`).
        self.rounds.inherit_votes(self.members.membership());
        self.files.unsettle(open);
        // Drop the votes on shards that this node no longer replicates, and note the shards whose files the journal lists as lost.
        self.rounds.let_votes_go(self.members.me(), self.members.membership(), &mut self.files);
        self.rounds.recover_lost(&mut self.files);
        self.members.start(&mut self.rounds, &mut self.files);
    }

    /// Marks a copy that the previous process left inconsistent.
    pub(super) fn recover_inconsistent(&mut self, now: Now, shard: &ShardId) {
        self.rounds.recover_inconsistent(now, shard, &self.files);
    }

    /// Restores a local write from the journal. `stored` is the version of the key's row.
    pub(super) fn restore(&mut self, address: &Address, write: LocalWrite, stored: Ballot) {
        self.requests.restore(address, write, stored, &self.rounds, &mut self.files);
    }

    pub(super) fn fence_at_start(&mut self, damage: Option<String>) {
        if let Some(why) = damage {
            self.fence(why);
        }
    }

    /// The cluster's time.
    pub(super) fn now(&mut self) -> Now {
        self.members.now(&mut self.rounds)
    }

    /// True once the node is closing and all requests from before that have ended.
    pub(super) fn is_finished(&self) -> bool {
        self.requests.is_finished()
    }

    /// The number of updates in flight.
    pub(super) fn under_way(&self) -> usize {
        self.requests.under_way()
    }

    /// Whether the driver's fast timer is needed: the proposer has work in flight, or messages are held back that must leave soon.
    pub(super) fn is_busy(&self) -> bool {
        self.rounds.proposer().is_busy() || self.members.holds_back()
    }

    /// The interval of the slow tick while this node is idle.
    pub(super) fn idle_tick(&self) -> Duration {
        if self.members.is_observer() { OBSERVER_IDLE_TICK } else { VOTER_IDLE_TICK }
    }

    /// Whether nothing waits for a slow tick. A voter's timers also finish what its peers begin, so it is not idle if a peer has sent it a
    /// message since the last call.
    pub(super) fn may_be_idle(&mut self, status: &QuorumStatus) -> bool {
        let has_peer_activity = std::mem::take(&mut self.has_received) || self.members.has_unsent();
        (self.members.is_observer() || !has_peer_activity)
            && status.ready().is_ok()
            && status.pending + status.outbox.entries == 0
            && !self.rounds.has_inconsistent()
    }

    /// Whether announcements of commits to observers wait for [`Core::flush_paced`].
    pub(super) fn has_paced(&self) -> bool {
        self.members.has_paced()
    }

    /// Sends the observers their announcements. Returns the pause before the next call, which grows with the number of observers.
    pub(super) fn flush_paced(&mut self, now: Now) -> Duration {
        self.members.flush_paced(now)
    }

    /// True if the node's readiness may have changed since the last call.
    pub(super) fn take_news(&mut self) -> bool {
        self.members.take_news() | self.files.take_news()
    }

    /// Whether a reachable voter whose rows have not been compared with this node's yet may have rows that this node lacks.
    pub(super) fn has_to_compare(&self) -> bool {
        self.members.has_to_compare()
    }

    pub(super) fn status(&self) -> QuorumStatus {
        let Self { files, rounds, members, requests, .. } = self;
        let now = self.handles.clock.now();
        QuorumStatus {
            peers: members.peer_statuses(),
            reachable: members.reachable().into_iter().filter(|slot| members.membership().is_voter(*slot)).count(),
            not_joined: members.not_registered(),
            not_replaced: members.not_replaced(),
            no_quorum: members.missing_voters().map(|why| format!("no quorum: {why}")),
            not_compared: members.not_compared(),
            barred: members.fenced().map(str::to_owned),
            full: files.full(),
            pending: rounds.acceptor().pending(),
            unsettled: files.unsettled(),
            decisions: requests.decisions(),
            outbox: requests.outbox_status(now),
            forwarded: requests.forwarded(),
            ceiling: rounds.acceptor().ceiling(),
            clock_correction_us: members.clock_correction() / 1_000,
            ahead_of_time: members.ahead_of_date(),
            overshoot: rounds.proposer().overshoot(now),
        }
    }

    /// Handles a report of the journal's thread.
    pub(super) fn on_writer(&mut self, now: Now, event: WriterEvent) {
        match event {
            WriterEvent::Durable { durable, position, rotated_at, closed_segments } => {
                let released = self.rounds.on_durable(durable);
                self.handles.handshake.set_durable(self.rounds.acceptor().ceiling(), position);
                let synced_before = self.files.on_durable(now, rotated_at, closed_segments);
                for effect in released {
                    self.effect(now, effect);
                }
                // If it is due, sync the shard files, so that the journal can drop its batches before `before`. That comes after the
                // effects, because the records that they have just committed may be in those batches.
                if let Some(before) = synced_before {
                    self.files.sync(before);
                }
            }
            WriterEvent::Full(error) => self.files.on_journal_full(now, &error),
            WriterEvent::RoomAgain => self.files.on_journal_space(),
            // What this node knows of its peers' disks is now saved. The votes of the peers that waited for that count from now on.
            WriterEvent::Remembered => self.members.on_remembered(self.files.on_remembered(), &mut self.rounds),
            WriterEvent::Failed(error) => {
                self.files.on_journal_failed();
                self.fence(error.to_string());
            }
        }
    }

    /// Runs the timers of the rounds in flight.
    pub(super) fn on_tick(&mut self, now: Now) {
        self.rounds.on_tick(now);
    }

    /// Periodic work that runs ten times a second, and less often on an idle node.
    /// `waiting` is the number of queued inputs and events, for the metrics.
    pub(super) fn on_slow_tick(&mut self, now: Now, waiting: usize) {
        let Self { files, rounds, members, requests, handles, .. } = self;
        let reachable = members.reachable();
        rounds.on_tick(now);
        // Time out overdue requests and reservations of keys (claims), and complete votes that have been undecided for too long.
        requests.end_overdue(now, members, files);
        rounds.expire_claims(now, &reachable);
        requests.settle_stale(now, members, rounds);
        rounds.note_repaired();
        rounds.repair_inconsistent(now, &reachable, handles);
        // Chosen records were dropped for lack of space, and now there is space: get them by comparing rows with every peer.
        if rounds.has_capacity(files) && files.take_missed() {
            members.compare_anew(files);
        }
        // An observer that has missed commits compares its rows with the voters'.
        members.compare_if_missed(files);
        rounds.on_slow_tick(now);
        members.on_slow_tick(now, rounds);
        // If it is due, save the peers' ceilings and journal positions. They reveal a disk that was rolled back.
        members.save_figures(Some(now), files);
        files.on_slow_tick(now);
        members.announce_free_space(now, files);
        for (shard, failure) in self.handles.manager.failures() {
            self.on_file_failed(&shard, &failure);
        }
        self.traced.end_overdue_votes(now.monotonic);
        self.metrics.inbox.set(waiting as f64);
        self.rounds.show_metrics();
        self.requests.show_metrics(now);
    }

    /// Processes everything that follows from the inputs so far, until only work that waits for the disk or a peer is
    /// left.
    pub(super) fn pump(&mut self, now: Now) {
        // Propose the local writes that are due. Then run the proposer's actions and this node's messages to itself until none is left.
        self.requests.drain(now, &self.members, &mut self.rounds, &mut self.files);
        loop {
            let actions = self.rounds.take_actions();
            if actions.is_empty() && !self.members.has_local() {
                break;
            }
            for action in actions {
                self.act(now, action);
            }
            while let Some((me, message)) = self.members.take_local() {
                self.receive(now, me, message);
            }
            while let Some((me, message)) = self.members.take_local_bundle() {
                self.receive_bundle(now, me, message);
            }
        }
        self.trace_answered();
        let Self { files, rounds, members, requests, handles, .. } = self;
        // Submit the new journal entries. The ceiling advances with the clock only if the clock is trusted.
        rounds.append(Some(now).filter(|_| !handles.clock.is_in_doubt()), || requests.outbox().entries(), files);
        // A node that is leaving may get no later chance to send delayed messages.
        match requests.is_leaving() {
            true => members.flush(now),
            false => members.flush_due(now),
        }
        // Updates that were to be forwarded but never left are proposed here instead, which yields new actions.
        if requests.take_back_unsent(members, rounds) {
            return self.pump(now);
        }
        requests.see_whether_retired(members, rounds, files);
    }

    /// Does what the proposer asks for.
    fn act(&mut self, now: Now, action: Action) {
        match action {
            Action::Start(address) => self.run(now, Task::Start(address)),
            Action::Ask { ballot, message } => self.ask(now, ballot, &message, None),
            Action::Chosen { address, record, announce, decisions } => {
                if announce {
                    self.members.announce(now, &address, &record, &self.rounds);
                }
                self.traced.on_chosen(|id| decisions.iter().any(|(chosen, _)| *chosen == id));
                self.metrics.folded.record(decisions.len() as f64);
                self.run(now, Task::Chosen { address, record, decisions });
            }
            Action::Decide(id, Decision::Reject(why)) => {
                self.decide(now, id, Decision::Reject(self.explain(now, id, why)), Ballot::ZERO);
            }
            Action::Decide(id, decision) => self.decide(now, id, decision, Ballot::ZERO),
            Action::Contended(address) => self.requests.on_contended(now, address),
            // The remaining actions belong to transactions. A node without a slot cannot run their rounds.
            Action::AskAll { .. } if self.members.me().is_none() => {}
            // If the message is costly, `step` lets another thread take over the runtime's other tasks meanwhile.
            Action::AskAll { ballot, message } => step(message.cost(), || self.ask_all(now, ballot, &message)),
            Action::Settled { bundle, noted, ended } => self.settled_bundle(now, bundle, &noted, ended),
            Action::Transacted(id, Decision::Accept(transacted)) => {
                if let Some(answer) = self.rounds.hold_for_reads(Effect::Answer(id, transacted)) {
                    self.effect(now, answer);
                }
            }
            Action::Transacted(id, Decision::Reject(why)) => {
                self.requests.answer(now, id, Decision::Reject(self.explain(now, id, why)));
            }
            Action::Transacted(id, decision) => self.requests.answer(now, id, decision),
        }
    }

    /// Improves a "no quorum" rejection: the members part knows better than the proposer which voters are missing and
    /// what to do.
    fn explain(&self, now: Now, id: OpId, why: Rejection) -> Rejection {
        if !matches!(why, Rejection::NoQuorum(_)) {
            return why;
        }
        match (self.members.missing_voters(), self.requests.started(id)) {
            (Some(missing), _) => Rejection::NoQuorum(missing),
            // A voter that answered at first may have stopped since. A voter without the shard is not asked, so its silence means
            // nothing.
            (None, Some(started)) if why == unanswered() && self.members.membership().is_everywhere() => {
                // If enough voters have answered other requests in the second half of this one's wait, the cause is overload.
                self.members.why_unanswered(started + now.monotonic.saturating_sub(started) / 2)
            }
            (None, _) => why,
        }
    }

    /// Answers an update's client. `on` is the ballot of the record that the answer depends on, or zero.
    fn decide(&mut self, now: Now, id: OpId, decision: Decision, on: Ballot) {
        self.requests.decide(now, id, decision, on, &mut self.members, &mut self.files);
    }

    fn fence(&mut self, why: String) {
        self.members.fence(why, &mut self.rounds, &mut self.files);
    }

    /// Fences this node after a protocol invariant was violated, which is a bug. The key is named only in the log.
    fn broken(&mut self, rule: &BrokenRule) {
        tracing::error!(?rule, "a rule of the protocol is broken");
        self.fence(rule.to_string());
    }

    /// Ends the driver, and answers [`Input::Close`](super::Input::Close).
    pub(super) fn finish(mut self) {
        self.members.stop_comparing();
        self.members.save_figures(None, &mut self.files);
        let closing = self.requests.finish();
        self.rounds.finish(&mut self.files);
        // The journal's thread ends here, after everything that was submitted.
        drop(self);
        if let Some(done) = closing {
            let _ = done.send(());
        }
    }
}
