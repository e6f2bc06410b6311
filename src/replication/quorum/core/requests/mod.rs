//! `Requests` holds the requests in flight on this node: its clients' updates, updates that peers forwarded, and local writes that wait for
//! a quorum in the *outbox*. It admits them, passes them to [`Rounds`] or to another member, and replies to them. Each has an `OpId`.
//!
//! A node shuts down in two steps, and takes no new updates from the first on:
//!
//! 1. `begin_leaving`: the node goes on voting. `notify_if_drained` reports when its own requests have ended.
//! 2. `begin_closing`: the driver ends as soon as `is_finished`, and calls `finish`.

mod admission;
mod ahead;
mod clients;
mod metrics;
mod outbox;
mod stale;

use std::time::Duration;

use tokio::sync::oneshot;

use self::ahead::SeenForwards;
pub(super) use self::ahead::forward_target;
use self::clients::{ReplyTo, Requester, Requesters};
use self::metrics::RequestMetrics;
use super::BOOT_SHIFT;
use super::files::Files;
use super::members::Members;
use super::rounds::Rounds;
use crate::clock::Now;
use crate::cluster::status::DecisionCounts;
use crate::replication::Decision;
use crate::replication::outbox::Outbox;
use crate::replication::quorum::QuorumConfig;
use crate::replication::quorum::reply::{DecisionSender, RoundOptions, Undecided};
use crate::replication::register::{Address, OpId};
use crate::store::transaction::TransactionOutcome;
use crate::types::{Ballot, KeyMap};

/// Decisions whose record is chosen, at this ballot, and not visible here yet.
#[derive(Debug)]
struct WithheldReplies {
    ballot: Ballot,
    decisions: Vec<(OpId, Decision)>,
}

pub(super) struct Requests {
    propose_timeout: Duration,
    value_bytes_max: usize,
    /// The last `OpId` that was given out.
    last_op: u64,
    /// The local clients and the peers that wait for a decision, by op.
    clients: Requesters,
    outbox: Outbox,
    withheld: KeyMap<Address, Vec<WithheldReplies>>,
    seen_forwards: SeenForwards,
    /// Takes no more updates.
    is_leaving: bool,
    /// Signalled once no update is in flight.
    drain_waiters: Vec<oneshot::Sender<()>>,
    /// Signalled once the driver has ended.
    closing: Option<oneshot::Sender<()>>,
    metrics: RequestMetrics,
}

impl Requests {
    pub(crate) fn new(config: &QuorumConfig, boot: u64) -> Self {
        Self {
            propose_timeout: config.propose_timeout,
            value_bytes_max: config.value_bytes_max,
            // The boot count is in the high bits, so an answer to a previous process is never taken for an answer to
            // this one.
            last_op: boot << BOOT_SHIFT,
            clients: Requesters::default(),
            outbox: Outbox::new(config.outbox),
            withheld: KeyMap::default(),
            seen_forwards: SeenForwards::default(),
            is_leaving: false,
            drain_waiters: Vec::new(),
            closing: None,
            metrics: RequestMetrics::default(),
        }
    }

    /// How many updates are in flight here.
    pub(crate) fn in_flight(&self) -> usize {
        self.clients.len()
    }

    pub(crate) fn latest_op_id(&self) -> OpId {
        OpId(self.last_op)
    }

    pub(crate) fn is_waiting(&self, id: OpId) -> bool {
        self.clients.get(id).is_some()
    }

    /// The replica that an update was forwarded to.
    pub(crate) fn home_of(&self, id: OpId) -> Option<usize> {
        Some(self.clients.get(id)?.forwarded.as_ref()?.home)
    }

    pub(crate) fn next_op_id(&mut self) -> OpId {
        self.last_op += 1;
        OpId(self.last_op)
    }

    /// Sends an update's client the decision. `depends_on` is the ballot of the record that the answer depends on, or zero if there is
    /// none.
    pub(crate) fn reply_to_update(
        &mut self,
        now: Now,
        id: OpId,
        decision: Decision,
        depends_on: Ballot,
        members: &mut Members,
        files: &mut Files,
    ) {
        // An op without a client is a local write from the outbox, or a round that settles a stale vote.
        let Some(client) = self.clients.remove(id) else {
            return self.on_outbox_write_decided(now, id, &decision, files);
        };
        match client.reply {
            ReplyTo::Local(reply) => {
                self.metrics.record_latency(client.is_read, now.monotonic.saturating_sub(client.started));
                self.send_reply(reply, decision);
            }
            // The only decision that reaches a transaction by this path is a timeout.
            ReplyTo::LocalTransaction(reply) => {
                self.metrics.record_latency(client.is_read, now.monotonic.saturating_sub(client.started));
                self.send_reply(reply, Decision::Timeout);
            }
            ReplyTo::Peer { peer, number, address } => {
                ahead::answer_peer(now, peer, number, address, decision, depends_on, members);
            }
        }
    }

    /// Sends a transaction's client the decision, which carries the outcome for each key.
    pub(crate) fn reply_to_transaction(&mut self, now: Now, id: OpId, decision: Decision<TransactionOutcome>) {
        let Some(Requester { reply: ReplyTo::LocalTransaction(reply), started, is_read, .. }) = self.clients.remove(id)
        else {
            return;
        };
        self.metrics.record_latency(is_read, now.monotonic.saturating_sub(started));
        self.send_reply(reply, decision);
    }

    /// Counts a read that a check has confirmed, like one that a round has decided.
    pub(crate) fn count_confirmed_read(&mut self, took: Duration) {
        self.metrics.count(&Decision::Accept(()));
        self.metrics.record_latency(true, took);
    }

    /// When a client's request came, by the monotonic clock.
    pub(crate) fn started(&self, id: OpId) -> Option<Duration> {
        self.clients.get(id).map(|client| client.started)
    }

    /// Sends a local client its decision, which may be a rejection before anything was started.
    pub(crate) fn send_reply<T>(&mut self, reply: DecisionSender<T>, decision: Decision<T>) {
        self.metrics.count(&decision);
        reply.send(Ok(decision));
    }

    pub(crate) fn options_of(&mut self, transaction: OpId) -> Option<&mut RoundOptions> {
        match &mut self.clients.get_mut(transaction)?.reply {
            ReplyTo::LocalTransaction(DecisionSender::WithOptions(.., options)) => options.as_deref_mut(),
            _ => None,
        }
    }

    /// Tells a transaction's client, if it has asked, that the transaction will take effect with this outcome.
    pub(crate) fn on_transaction_chosen(&mut self, id: OpId, outcome: &TransactionOutcome) {
        if let Some(on_chosen) = self.options_of(id).and_then(|options| options.on_chosen.take()) {
            on_chosen(Some(outcome));
        }
    }

    /// Hands a request back to its caller without a decision.
    pub(crate) fn return_to_caller(&mut self, id: OpId, why: Undecided) {
        match self.clients.remove(id).map(|client| client.reply) {
            Some(ReplyTo::Local(reply)) => reply.send(Err(why)),
            Some(ReplyTo::LocalTransaction(reply)) => reply.send(Err(why)),
            Some(ReplyTo::Peer { .. }) | None => {}
        }
    }

    /// Keeps decisions from their clients until the key's record of this ballot is visible here.
    pub(crate) fn withhold_until_visible(
        &mut self,
        address: Address,
        ballot: Ballot,
        decisions: Vec<(OpId, Decision)>,
    ) {
        self.withheld.entry(address).or_default().push(WithheldReplies { ballot, decisions });
    }

    /// The key's record of this ballot is visible: answers the clients that waited for it.
    pub(crate) fn on_visible(
        &mut self,
        now: Now,
        address: &Address,
        ballot: Ballot,
        members: &mut Members,
        files: &mut Files,
    ) {
        let Some(withheld) = self.withheld.get_mut(address) else { return };
        let ready: Vec<_> = withheld.extract_if(.., |withheld| withheld.ballot <= ballot).collect();
        if withheld.is_empty() {
            self.withheld.remove(address);
        }
        for (id, decision) in ready.into_iter().flat_map(|ready| ready.decisions) {
            self.reply_to_update(now, id, decision, ballot, members, files);
        }
    }

    /// Answers the requests whose deadline has passed with a timeout.
    pub(crate) fn time_out_overdue(&mut self, now: Now, members: &mut Members, files: &mut Files) {
        for id in self.clients.overdue(now.monotonic) {
            self.reply_to_update(now, id, Decision::Timeout, Ballot::ZERO, members, files);
        }
    }

    /// Stops taking updates. `done` is signalled once those in flight have ended; the node goes on voting.
    pub(crate) fn begin_leaving(&mut self, done: oneshot::Sender<()>) {
        self.is_leaving = true;
        self.drain_waiters.push(done);
    }

    /// Stops taking updates, and lets the driver end once those in flight have.
    pub(crate) fn begin_closing(&mut self, done: oneshot::Sender<()>) {
        self.is_leaving = true;
        self.closing = Some(done);
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Ends the waits of [`Requests::begin_leaving`] once no update is in flight, and no local write could be proposed now.
    pub(crate) fn notify_if_drained(&mut self, members: &Members, rounds: &Rounds, files: &Files) {
        if !self.clients.is_empty() {
            return;
        }
        let can_send_local_writes = self.can_propose_outbox(members, rounds, files) && !files.refuses_client_values();
        if !can_send_local_writes {
            for done in self.drain_waiters.drain(..) {
                // A caller that has gone needs no answer.
                let _ = done.send(());
            }
        }
    }

    /// True once all requests from before the close have ended.
    pub(crate) fn is_finished(&self) -> bool {
        self.closing.is_some() && self.clients.is_empty()
    }

    /// Logs what stays on the disk, and returns the sender that [`Requests::begin_closing`] was given.
    pub(crate) fn finish(&mut self) -> Option<oneshot::Sender<()>> {
        if !self.outbox.is_empty() {
            let (writes, bytes) = (self.outbox.len(), self.outbox.bytes());
            tracing::warn!(writes, bytes, "local writes stay on this disk, and are proposed after the next start");
        }
        self.closing.take()
    }

    pub(crate) fn decisions(&self) -> DecisionCounts {
        self.metrics.decisions
    }

    /// How many updates were handed to another replica.
    pub(crate) fn forwarded(&self) -> u64 {
        self.metrics.forwarded
    }

    pub(crate) fn update_metrics(&self, now: Now) {
        self.metrics.publish(&self.outbox_status(now));
    }
}
