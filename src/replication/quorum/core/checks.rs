//! Drives checked reads (rule 19 of docs/protocol.md): this node's own, and its answers to those of others.
//!
//! Their messages bypass the peers' queues, which delay and pace. Each leaves at once, in a batch of its own.

use std::sync::Arc;
use std::time::Duration;

use metrics::Counter;
use tokio::sync::oneshot;

use super::{Core, Task};
use crate::clock::Now;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::register::{Address, Check, CheckAction, CheckAnswer, CheckOutcome, CheckTargets};
use crate::store::LargeValues;
use crate::telemetry;
use crate::types::NodeId;

/// A client that waits for a check.
pub(super) struct CheckClient {
    pub(super) reply: oneshot::Sender<CheckOutcome>,
    pub(super) started: Duration,
    pub(super) keys: usize,
}

/// Counts the keys of checked reads by outcome.
pub(super) struct CheckMetrics {
    confirmed: Counter,
    outdated: Counter,
    unavailable: Counter,
}

impl CheckMetrics {
    pub(super) fn new() -> Self {
        Self {
            confirmed: metrics::counter!(telemetry::CHECKED_READS, "outcome" => "confirmed"),
            outdated: metrics::counter!(telemetry::CHECKED_READS, "outcome" => "outdated"),
            unavailable: metrics::counter!(telemetry::CHECKED_READS, "outcome" => "unavailable"),
        }
    }
}

impl Core {
    /// Sends the checks of the reads that have come, and answers the reads that have ended.
    pub(super) fn pump_checks(&mut self, now: Now) {
        let Self { checker, files, rounds, members, requests, .. } = self;
        checker.flush(now.monotonic, |shard| {
            let replica_set = rounds.replica_set(shard);
            // A node that would reject the read's round asks no replica. The round then tells the client why.
            let may_read = requests.may_read(shard, members, rounds, files);
            let replicas = replica_set.replicas.iter().copied();
            let available = replicas.filter(|slot| may_read && members.answers_checks(*slot)).collect();
            CheckTargets { epoch: members.epoch(), replica_set, available, me: members.me() }
        });
        loop {
            let actions = self.checker.take_actions();
            if actions.is_empty() {
                return;
            }
            for action in actions {
                match action {
                    CheckAction::Ask(to, check) => self.send_check(now, to, &check),
                    CheckAction::End(client, outcome) => self.end_checked_read(now, client, outcome),
                }
            }
        }
    }

    fn send_check(&mut self, now: Now, to: usize, check: &Arc<Check>) {
        if self.members.me() == Some(to) {
            // The reader has just had these rows in hand, so they are not waited for. If a slow file alone has them, others can vouch.
            match self.vouch_at_once(check) {
                None => self.checker.skip_replica(now.monotonic, to, check.id),
                Some(answer) => self.checker.on_answer(now.monotonic, to, check.id, &answer),
            }
        } else if !self.members.send_at_once(now, to, PeerMessage::Check(Arc::clone(check))) {
            self.checker.skip_replica(now.monotonic, to, check.id);
        }
    }

    fn end_checked_read(&mut self, now: Now, client: CheckClient, outcome: CheckOutcome) {
        let counter = match outcome {
            CheckOutcome::Confirmed => {
                self.requests.count_confirmed_read(now.monotonic.saturating_sub(client.started));
                &self.metrics.checks.confirmed
            }
            CheckOutcome::Outdated(_) => &self.metrics.checks.outdated,
            CheckOutcome::Unavailable | CheckOutcome::Refused => &self.metrics.checks.unavailable,
        };
        counter.increment(client.keys as u64);
        // A client that has gone needs no answer.
        let _ = client.reply.send(outcome);
    }

    /// A node that has just joined may ask before this one has heard of its slot. Vouching promises nothing, so it is answered too.
    pub(super) fn on_check(&mut self, now: Now, from: &NodeId, check: Arc<Check>) {
        // The task waits for the file if it lacks the row of its address. So that is a key whose row is not at hand, if any.
        let keys = || check.versions.iter().map(|read| read.key());
        match self.files.first_in_closed_file(&check.shard, keys()).or(keys().next()).cloned() {
            Some(key) => {
                let address = Address { shard: check.shard.clone(), key };
                self.run_task(now, Task::Check { from: from.clone(), address, check });
            }
            None => self.answer_check(now, from, &check),
        }
    }

    pub(super) fn on_checked(&mut self, now: Now, from: usize, id: u64, answer: &CheckAnswer) {
        let counts = self.members.accept_answer(now, from, None);
        self.checker.on_answer(now.monotonic, from, id, if counts { answer } else { &CheckAnswer::Abstains });
    }

    pub(super) fn answer_check(&mut self, now: Now, to: &NodeId, check: &Check) {
        let answer = self.vouch(check).unwrap_or(CheckAnswer::Abstains);
        self.members.send_at_once_to_node(now, to, PeerMessage::Checked(check.id, answer));
    }

    /// Answers a check whose rows cannot be read, so that its sender asks another replica at once.
    pub(super) fn abstain_from_check(&mut self, now: Now, to: &NodeId, check: &Check) {
        self.members.send_at_once_to_node(now, to, PeerMessage::Checked(check.id, CheckAnswer::Abstains));
    }

    /// `None` if it would have to wait for a slow file, or read past many large values.
    pub(super) fn vouch_at_once(&self, check: &Check) -> Option<CheckAnswer> {
        let keys = || check.versions.iter().map(|read| read.key().clone()).collect();
        if self.handles.store.would_block(&check.shard, keys) || self.files.is_slow_to_check(check) {
            None
        } else {
            self.vouch(check)
        }
    }

    /// `None` if the rows are only in a closed file.
    fn vouch(&self, check: &Check) -> Option<CheckAnswer> {
        if !self.rounds.is_replica(self.members.active_slot(), &check.shard) {
            return Some(CheckAnswer::Abstains);
        }
        let (acceptor, epoch) = (self.rounds.acceptor(), self.members.epoch());
        let keys = check.versions.iter().map(|read| read.key());
        let Ok(rows) = self.files.all_stored(&check.shard, keys, LargeValues::IfFew) else {
            return Some(CheckAnswer::Abstains);
        };
        let (mut rows, flushes) = (rows?.stored.into_iter(), self.members.membership().flushes());
        Some(
            acceptor
                .on_check(check, epoch, |key| Some(rows.next()?.after_flush(flushes.version_for(&check.shard, key)))),
        )
    }
}
