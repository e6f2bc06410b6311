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
//! [`Core`] routes between the parts: `inputs` handles this node's requests, `dispatch`, `messages` and `bundles` the peers' messages,
//! `tasks` work that needs a stored row, and `commits` chosen records and effects that waited for the journal. `patches`
//! delta-encodes messages, `checks` and `leases` serve reads of a copy, `intent_waiters` holds requests back until a bundle is
//! settled, `learners` and `tentative` let a copy show a write sooner, `pipeline` lets the next bundle begin sooner,
//! `withheld` loads large values for rounds, and `traces` only observes.
//!
//! - A *register* is the Paxos state of one key.
//! - A *sealed* effect is held back until the journal entries that it depends on are on disk.
//! - A *fenced* node has stopped voting, for example because its disk failed or lost data.
//! - A copy of a shard is *inconsistent* while it may hold only part of a transaction.
//! - The *outbox* holds the local writes that wait for a quorum.
//! - The *peer-disk record* is this node's durable record of its peers' disks, by which it detects one that has lost data.

mod bundles;
mod checks;
mod commits;
mod dispatch;
mod effect;
mod files;
mod inputs;
mod intent_waiters;
mod learners;
mod leases;
mod members;
mod messages;
mod patches;
mod pipeline;
mod remote;
mod requests;
mod rounds;
mod tasks;
mod tentative;
mod traces;
mod withheld;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};
use tokio_util::task::AbortOnDropHandle;

use self::checks::{CheckClient, CheckMetrics};
pub(super) use self::dispatch::{Arrival, dispatch};
use self::effect::Effect;
pub(super) use self::files::Appender;
use self::files::{Files, Task};
use self::intent_waiters::IntentWaiters;
use self::learners::SpareLearns;
use self::leases::Leases;
use self::members::Members;
pub(super) use self::members::Time;
use self::requests::Requests;
use self::rounds::Rounds;
use super::handles::Handles;
use super::reply::Undecided;
use super::traced::TracedRounds;
use super::{InstalledMembership, QuorumConfig, QuorumStatus};
use crate::clock::{Clock, Now};
use crate::cluster::flushes::Flushes;
use crate::replication::Decision;
use crate::replication::journal::WriterEvent;
use crate::replication::patch::Patcher;
use crate::replication::register::{
    Acceptor, Action, Address, BrokenRule, Checker, Commit, Learner, LocalWrite, OpId, Proposer, Record,
    no_answer_error,
};
use crate::store::Rejection;
use crate::telemetry;
use crate::timers::{OBSERVER_IDLE_TICK, VOTE_STALE_AFTER, VOTER_IDLE_TICK};
use crate::types::{Ballot, ShardId};

/// The numbers of frames (`files`), updates (`requests`) and checks must keep rising across restarts. So they start at the node's boot count,
/// shifted left by this many bits.
const BOOT_SHIFT: u32 = 40;

pub(super) struct Core {
    handles: Handles,
    /// How far ahead of the clock the ceiling is set.
    ceiling_lead: Duration,
    /// Until this time of the monotonic clock, the ceiling is renewed although nothing else is written.
    renews_ceiling_until: Duration,
    files: Files,
    rounds: Rounds,
    members: Members,
    requests: Requests,
    checker: Checker<CheckClient>,
    leases: Leases,
    intent_waiters: IntentWaiters,
    learner: Learner,
    spare_learns: SpareLearns,
    /// The tasks that load withheld values, by the ballots of their rounds.
    value_loads: BTreeMap<Ballot, AbortOnDropHandle<()>>,
    patcher: Patcher,
    traced: TracedRounds,
    /// A peer's batch with messages has arrived since the last slow tick.
    has_received_messages: bool,
    metrics: CoreMetrics,
}

struct CoreMetrics {
    malformed: Counter,
    synced_rows: Counter,
    folded: Histogram,
    inbox: Gauge,
    checks: CheckMetrics,
}

impl Core {
    pub(super) fn new(
        config: QuorumConfig,
        installed: InstalledMembership,
        handles: Handles,
        acceptor: Acceptor,
        proposer: Proposer,
        appender: Appender,
        time: Time,
    ) -> Self {
        Self {
            ceiling_lead: config.ceiling_lead,
            renews_ceiling_until: Duration::ZERO,
            requests: Requests::new(&config, handles.handshake.boot()),
            members: Members::new(config, installed, time, handles.clone()),
            rounds: Rounds::new(acceptor, proposer),
            files: Files::new(appender, &handles),
            checker: Checker::new(handles.handshake.boot() << BOOT_SHIFT),
            leases: Leases::new(&handles),
            intent_waiters: IntentWaiters::default(),
            learner: Learner::default(),
            spare_learns: SpareLearns::default(),
            value_loads: BTreeMap::new(),
            patcher: Patcher::default(),
            traced: TracedRounds::default(),
            has_received_messages: false,
            metrics: CoreMetrics {
                malformed: metrics::counter!(telemetry::MESSAGES_MALFORMED),
                synced_rows: metrics::counter!(telemetry::SYNCED_ROWS),
                folded: metrics::histogram!(telemetry::FOLDED_UPDATES),
                inbox: metrics::gauge!(telemetry::INBOX_DEPTH),
                checks: CheckMetrics::new(),
            },
            handles,
        }
    }

    /// Applies the records that the journal knows to be chosen, and marks the keys with undecided votes.
    pub(super) fn recover(&mut self, chosen: Vec<(Address, Record)>, undecided: Vec<(Address, Ballot)>) {
        self.adopt_flushes(&self.members.membership().flushes().clone(), &Flushes::default());
        for (address, record) in chosen {
            self.make_visible(&Commit { address, record });
        }
        // If a change of voters is in progress, it has to wait for the votes that the restart left undecided.
        self.rounds.remember_pre_joint_votes(self.members.membership());
        self.files.hold_reads(undecided);
        self.rounds.recover_lost_shards(&mut self.files);
        self.members.start(&mut self.rounds, &mut self.files);
    }

    /// Marks a copy that the previous process left inconsistent.
    pub(super) fn recover_inconsistent(&mut self, now: Now, shard: &ShardId) {
        self.rounds.recover_inconsistent(now, shard, &self.files);
    }

    /// Restores a local write from the journal. `stored` is the version of the key's row.
    pub(super) fn restore_local_write(&mut self, address: &Address, write: LocalWrite, stored: Ballot) {
        self.requests.restore_local_write(address, write, stored, &self.rounds, &mut self.files);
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
        self.requests.is_finished() && self.checker.waiting_reads() == 0
    }

    /// The number of updates and checked reads in flight.
    pub(super) fn in_flight(&self) -> usize {
        self.requests.in_flight() + self.checker.waiting_reads()
    }

    /// The time of the monotonic clock from which on [`Core::on_tick`] and the next pump may have something to do. Zero if that is not
    /// known, or not worth finding out.
    pub(super) fn next_tick(&self) -> Option<Duration> {
        /// With more requests or rounds in flight, the driver is hardly ever asleep anyway. A round may serve many requests, or none.
        const COMPARED_MAX: usize = 8;
        let is_unknown = self.leases.holds_accepts() || !self.intent_waiters.is_empty() || self.members.awaits_voters();
        if is_unknown || self.in_flight() > COMPARED_MAX {
            return Some(Duration::ZERO);
        }
        let mut deadlines = self.rounds.proposer().deadlines().chain(self.checker.deadlines());
        let of_rounds = deadlines.by_ref().take(COMPARED_MAX).min();
        let of_rest = deadlines.next().map(|_| Duration::ZERO);
        [of_rounds, of_rest, self.members.delayed_until(), self.spare_learns.deadline()].into_iter().flatten().min()
    }

    /// The interval of the slow tick while this node is idle.
    pub(super) fn idle_tick(&self) -> Duration {
        if self.members.is_observer() { OBSERVER_IDLE_TICK } else { VOTER_IDLE_TICK }
    }

    /// Whether nothing waits for a slow tick. A voter's timers also finish what its peers begin, so it is not idle if a peer has sent it a
    /// message since the last call.
    pub(super) fn may_be_idle(&mut self, status: &QuorumStatus) -> bool {
        let has_peer_activity = std::mem::take(&mut self.has_received_messages) || self.members.has_more_to_send();
        (self.members.is_observer() || !has_peer_activity)
            && status.ready().is_ok()
            && status.pending + status.outbox.entries == 0
            && !self.rounds.has_inconsistent_copy()
            // It has to repeat its notice of that on each tick.
            && !self.handles.store.is_nearly_overloaded()
    }

    /// Whether announcements of commits to observers wait for [`Core::flush_paced`].
    pub(super) fn has_paced_announcements(&self) -> bool {
        self.members.has_paced_announcements()
    }

    /// Sends the observers their announcements. Returns the pause before the next call, which grows with the number of observers.
    pub(super) fn flush_paced(&mut self, now: Now) -> Duration {
        self.members.flush_paced(now)
    }

    /// True if the node's readiness may have changed since the last call.
    pub(super) fn take_readiness_changed(&mut self) -> bool {
        self.members.take_readiness_changed() | self.files.take_readiness_changed()
    }

    /// Whether a reachable voter whose rows have not been compared with this node's yet may have rows that this node lacks.
    pub(super) fn has_to_compare(&self) -> bool {
        self.members.has_to_compare()
    }

    /// Tells the helpers and the readers what follows from the node's readiness. `is_connecting` if it has only just started.
    pub(super) fn publish_readiness(&self, is_connecting: bool) {
        self.members.publish_whether_catching_up();
        self.handles.fresh.set_about_to_ask(is_connecting || self.members.is_about_to_ask(&self.files));
    }

    pub(super) fn status(&self) -> QuorumStatus {
        let Self { files, rounds, members, requests, .. } = self;
        let now = self.handles.clock.now();
        QuorumStatus {
            peers: members.peer_statuses(),
            reachable: members.reachable().into_iter().filter(|slot| members.membership().is_voter(*slot)).count(),
            not_joined: members.why_not_joined_for_users(),
            not_replaced: members.why_not_replaced(),
            no_quorum: members.why_no_quorum().map(|why| format!("no quorum: {why}")),
            // Why this node has not caught up with a majority yet.
            not_compared: members.why_not_caught_up(),
            // Why this node is fenced.
            barred: members.fence_reason().map(str::to_owned),
            full: files.disk_full_error(),
            pending: rounds.acceptor().pending_count(),
            unsettled: files.unsettled_keys(),
            decisions: requests.decisions(),
            outbox: requests.outbox_status(now),
            forwarded: requests.forwarded(),
            ceiling: rounds.acceptor().ceiling(),
            clock_correction_us: members.clock_correction() / 1_000,
            // How far new ballots are ahead of the wall clock, if by more than the allowed skew.
            ahead_of_time: members.ballots_ahead_by(),
            // How far this node's ballots are ahead of the peers' clocks, if the peers refuse them for that.
            overshoot: rounds.proposer().excess_skew(now),
        }
    }

    /// Handles a report of the journal's thread.
    pub(super) fn on_journal_event(&mut self, now: Now, event: WriterEvent) {
        match event {
            WriterEvent::Durable { durable, position, rotated_at, closed_segments } => {
                let released = self.rounds.on_durable(durable);
                self.handles.handshake.set_durable(self.rounds.acceptor().ceiling(), position);
                let sync_request = self.files.on_durable(now, rotated_at, closed_segments);
                for effect in released {
                    self.run_effect(now, effect);
                }
                // Sync the shard files after the effects, because the records that those have just committed may be in the batches that the
                // journal then drops.
                if let Some(sync_request) = sync_request {
                    self.files.sync_shard_files(sync_request);
                }
            }
            WriterEvent::Full(error) => self.files.on_journal_full(now, &error),
            // The disk has free space again.
            WriterEvent::RoomAgain => self.files.on_journal_has_space(),
            // A save of the peer-disk record is durable.
            WriterEvent::Remembered => {
                let durable_saves = self.files.on_peer_disks_saved();
                self.members.on_peer_disks_saved(durable_saves, &mut self.rounds);
            }
            WriterEvent::Failed(error) => {
                self.files.on_journal_failed();
                self.fence(error.to_string());
            }
        }
    }

    /// Runs the timers of the rounds in flight.
    pub(super) fn on_tick(&mut self, now: Now) {
        self.rounds.on_tick(now);
        self.checker.on_tick(now.monotonic);
        self.leases.on_tick();
        self.release_intent_waiters(now);
    }

    /// Periodic work that runs ten times a second, and less often on an idle node.
    /// `queued_inputs` is the number of queued inputs and events, for the metrics.
    pub(super) fn on_slow_tick(&mut self, now: Now, queued_inputs: usize) {
        let reachable = self.members.reachable();
        self.run_timeouts(now, &reachable);
        self.fetch_missing_rows(now, &reachable);
        self.maintain_parts(now);
        self.drop_unwanted_loads();
        self.checker.forget_fastest();
        self.leases.on_slow_tick(now, &self.handles);
        self.members.repeat_probes(now);
        for (shard, failure) in self.handles.store.failures() {
            self.on_file_failed(&shard, &failure);
        }
        self.traced.end_overdue_votes(now.monotonic);
        self.update_metrics(now, queued_inputs);
    }

    /// Handles all that has waited too long: rounds, clients' updates, transactions' reservations of keys (claims), and undecided votes.
    fn run_timeouts(&mut self, now: Now, reachable: &BTreeSet<usize>) {
        let Self { files, rounds, members, requests, .. } = self;
        rounds.on_tick(now);
        requests.time_out_overdue(now, members, files);
        rounds.expire_claims(now, reachable);
        for (shard, keys, ballot) in requests.settle_stale_votes(now, members, rounds) {
            self.end_tentative(now, &shard, keys, ballot);
        }
        self.learner.forget_before(now.monotonic.saturating_sub(VOTE_STALE_AFTER));
    }

    /// Starts fetching rows from the peers, for inconsistent copies and for commits that were dropped or missed.
    fn fetch_missing_rows(&mut self, now: Now, reachable: &BTreeSet<usize>) {
        let Self { files, rounds, members, handles, .. } = self;
        rounds.record_repaired_copies();
        rounds.repair_inconsistent(now, reachable, handles);
        // Chosen records were dropped for lack of space, and now there is space: get them by comparing rows with every peer.
        if rounds.can_store_records(files) && files.take_refetch_due() {
            members.restart_comparisons();
        }
        members.compare_if_commits_missed(now);
    }

    /// Runs each part's own periodic work.
    fn maintain_parts(&mut self, now: Now) {
        let Self { files, rounds, members, .. } = self;
        rounds.on_slow_tick(now);
        if now.monotonic < self.renews_ceiling_until
            && !self.handles.clock.is_in_doubt()
            && rounds.can_store_records(files)
        {
            rounds.extend_ceiling(now);
        }
        members.on_slow_tick(now, rounds);
        members.fence_if_loss_reported(rounds, files);
        members.save_peer_disks_if_due(now, files);
        files.on_slow_tick(now);
        members.announce_if_disk_full(now, files);
        members.update_backpressure(now, rounds);
    }

    fn update_metrics(&mut self, now: Now, queued_inputs: usize) {
        self.metrics.inbox.set(queued_inputs as f64);
        self.rounds.update_metrics();
        self.requests.update_metrics(now);
    }

    /// Processes everything that follows from the inputs so far, until only work that waits for the disk or a peer is
    /// left.
    pub(super) fn pump(&mut self, now: Now) {
        self.requests.propose_outbox(now, &self.members, &mut self.rounds, &mut self.files);
        self.request_leases(now);
        // Run the proposer's actions, this node's messages to itself and released Accepts until none is left.
        loop {
            let actions = self.rounds.take_actions();
            if actions.is_empty() && !self.members.has_messages_to_self() && !self.pump_recalls(now) {
                break;
            }
            for action in actions {
                self.run_action(now, action);
            }
            while let Some((me, message)) = self.members.take_message_to_self() {
                self.receive(now, me, message);
            }
            while let Some((me, message)) = self.members.take_bundle_to_self() {
                self.receive_from(now, &self.members.name(), Some(me), message);
            }
        }
        self.pump_spare_learns(now);
        self.end_answered_traces();
        self.pump_checks(now);
        if self.members.may_change_silence() {
            self.members.update_silence(now);
        }
        let Self { files, rounds, members, requests, handles, .. } = self;
        // Submit the new journal entries. The ceiling advances with the clock only if the clock is trusted.
        let trusted_now = (!handles.clock.is_in_doubt()).then_some(now);
        files.set_observer(members.is_observer() || members.me().is_none());
        rounds.submit_to_journal(trusted_now, || requests.outbox().entries(), files);
        // A node that is leaving may get no later chance to send delayed messages.
        if requests.is_leaving() {
            members.flush(now);
        } else {
            members.flush_due(now);
        }
        // Updates that were to be forwarded but never left are proposed here instead, which yields new actions.
        if requests.propose_dropped_forwards(members, rounds) {
            return self.pump(now);
        }
        requests.notify_if_drained(members, rounds, files);
    }

    /// Does what the proposer asks for. `Ask` sends a round's request about one key, and `AskAll` one about all keys of a transaction.
    fn run_action(&mut self, now: Now, action: Action) {
        match action {
            Action::Start(address) => self.run_task(now, Task::Start(address)),
            Action::Ask { ballot, message } => self.send_request(now, ballot, &message, None),
            Action::Chosen { address, record, announce, decisions } => {
                if announce {
                    self.members.announce(now, &address, &record, &self.rounds);
                }
                self.traced.on_chosen(|id| decisions.iter().any(|(chosen, _)| *chosen == id));
                self.metrics.folded.record(decisions.len() as f64);
                self.run_task(now, Task::Chosen { address, record, decisions });
            }
            Action::Decide(id, Decision::Reject(_)) | Action::Transacted(id, Decision::Reject(_))
                if self.rounds.take_returned(id) =>
            {
                self.requests.return_to_caller(id, Undecided::Contended);
            }
            Action::Decide(id, Decision::Reject(why)) => {
                self.reply_to_update(now, id, Decision::Reject(self.explain_rejection(now, id, why)), Ballot::ZERO);
            }
            Action::Decide(id, decision) => self.reply_to_update(now, id, decision, Ballot::ZERO),
            Action::Contended(Address { shard, key }) => {
                self.handles.subscribers.read().iter().for_each(|subscriber| subscriber.on_contended(&shard, &key));
            }
            // The remaining actions belong to transactions. A node without a slot cannot run their rounds.
            Action::AskAll { .. } if self.members.me().is_none() => {}
            Action::AskAll { ballot, message } => {
                self.run_step(now, message.processing_cost(), |core| core.send_bundle_request(now, ballot, &message));
            }
            // A majority has recorded the bundle as chosen. `completed` is the local client's transaction that it completes, if any.
            Action::Settled { bundle, noted: informed_replicas, ended: completed } => {
                self.announce_and_commit_bundle(now, bundle, &informed_replicas, completed);
            }
            // A transaction has ended with this decision.
            Action::Transacted(id, Decision::Accept(transacted)) => {
                if let Some(answer) =
                    self.rounds.release_or_hold_read_answer(Effect::ReplyToTransaction(id, transacted))
                {
                    self.run_effect(now, answer);
                }
            }
            Action::Transacted(id, Decision::Reject(why)) => {
                self.requests.reply_to_transaction(now, id, Decision::Reject(self.explain_rejection(now, id, why)));
            }
            Action::Transacted(id, decision) => self.requests.reply_to_transaction(now, id, decision),
        }
    }

    /// Improves a "no quorum" rejection: the members part knows better than the proposer which voters are missing and
    /// what to do.
    fn explain_rejection(&self, now: Now, id: OpId, why: Rejection) -> Rejection {
        if !matches!(why, Rejection::NoQuorum(_)) {
            return why;
        }
        match (self.members.why_no_quorum(), self.requests.started(id)) {
            (Some(missing), _) => Rejection::NoQuorum(missing),
            // Only if every voter replicates every shard. Otherwise a silent voter may just not have been asked.
            (None, Some(started)) if why == no_answer_error() && self.members.membership().is_fully_replicated() => {
                // If enough voters have answered other requests in the second half of this one's wait, the cause is overload.
                let halfway = started + now.monotonic.saturating_sub(started) / 2;
                self.members.why_unanswered(halfway)
            }
            (None, _) => why,
        }
    }

    /// Answers an update's client. `depends_on` is the ballot of the record that the answer depends on, or zero.
    fn reply_to_update(&mut self, now: Now, id: OpId, decision: Decision, depends_on: Ballot) {
        self.requests.reply_to_update(now, id, decision, depends_on, &mut self.members, &mut self.files);
    }

    fn fence(&mut self, why: String) {
        self.members.fence(why, &mut self.rounds, &mut self.files);
    }

    /// Fences this node after a protocol invariant was violated, which is a bug. The key is named only in the log.
    fn on_rule_violation(&mut self, rule: &BrokenRule) {
        tracing::error!(?rule, "a rule of the protocol is broken");
        self.fence(rule.to_string());
    }

    /// Ends the driver, and answers [`Input::Close`](super::Input::Close).
    pub(super) fn finish(mut self) {
        self.members.stop_comparing();
        self.members.save_peer_disks(&mut self.files);
        let closing = self.requests.finish();
        self.rounds.finish(&mut self.files);
        // The journal's thread ends here, after everything that was submitted.
        drop(self);
        if let Some(done) = closing {
            let _ = done.send(());
        }
    }
}
