//! Drives leases (rule 20 of docs/protocol.md): sends this node's requests, answers those of others, and holds Accepts back.
//!
//! To the proposer a held Accept is a slow message. The messages of leases travel as checks do.

use std::time::Duration;

use metrics::{Gauge, Histogram};

use super::{BOOT_SHIFT, Core, Task};
use crate::clock::Now;
use crate::cluster::placement::ReplicaLookup;
use crate::replication::quorum::handles::Handles;
use crate::replication::register::{CheckAnswer, GRANTOR_TERM, KeyHash, LeaseGrantor, LeaseMessage};
use crate::telemetry;
use crate::timers::VOTE_STALE_AFTER;

// An Accept that waits for a dead reader's lease is not taken for an abandoned round.
const _: () = assert!(GRANTOR_TERM.as_nanos() < VOTE_STALE_AFTER.as_nanos());

/// The most Accepts that wait for recalls. Further ones count as lost.
const HELD_MAX: usize = 16_384;

struct HeldAccept {
    task: Task,
    awaited: KeyHash,
    since: Duration,
    bytes: usize,
}

pub(super) struct Leases {
    pub(super) grantor: LeaseGrantor,
    held: Vec<HeldAccept>,
    held_bytes: usize,
    /// A confirmation or a tick has come since `held` was looked through.
    may_release: bool,
    /// The epoch for which this node's holder was made.
    holder_epoch: Option<u64>,
    wait_seconds: Histogram,
    held_keys: Gauge,
    granted_keys: Gauge,
}

impl Leases {
    pub(super) fn new(handles: &Handles) -> Self {
        let is_voter = true;
        let bytes_max = handles.store.memory().lease_table(is_voter);
        Self {
            // Recalls cannot be refused, and may add half to a full table.
            grantor: LeaseGrantor::new(handles.handshake.boot() << BOOT_SHIFT, bytes_max / 3 * 2),
            held: Vec::new(),
            held_bytes: 0,
            may_release: false,
            holder_epoch: None,
            wait_seconds: metrics::histogram!(telemetry::LEASE_RECALL_WAIT_SECONDS),
            held_keys: metrics::gauge!(telemetry::LEASES, "role" => "held"),
            granted_keys: metrics::gauge!(telemetry::LEASES, "role" => "granted"),
        }
    }

    pub(super) fn holds_accepts(&self) -> bool {
        !self.held.is_empty()
    }

    pub(super) fn on_tick(&mut self) {
        self.may_release = true;
    }

    pub(super) fn on_slow_tick(&mut self, now: Now, handles: &Handles) {
        self.grantor.on_slow_tick(now.monotonic);
        self.held_keys.set(handles.fresh.holder.lock().keys() as f64);
        self.granted_keys.set(self.grantor.leased_keys() as f64);
    }
}

impl Core {
    /// Keeps an Accept of this many `bytes` until the `awaited` key is released. It then runs as if it had just arrived.
    pub(super) fn hold_accept(&mut self, now: Now, awaited: KeyHash, bytes: usize, task: Task) {
        let leases = &mut self.leases;
        if leases.held.len() < HELD_MAX && leases.held_bytes < self.handles.store.memory().peer_queue {
            leases.held_bytes += bytes;
            leases.held.push(HeldAccept { task, awaited, since: now.monotonic, bytes });
        }
    }

    /// Sends the recalls that are due, and runs the Accepts that are released. Returns whether there were any of the latter.
    pub(super) fn pump_recalls(&mut self, now: Now) -> bool {
        for (to, recall) in self.leases.grantor.take_recalls() {
            self.send_lease_message(now, to, recall);
        }
        let Leases { grantor, held, may_release, .. } = &mut self.leases;
        if !std::mem::take(may_release) {
            return false;
        }
        let released: Vec<_> = held.extract_if(.., |held| grantor.is_released(now.monotonic, held.awaited)).collect();
        let has_released = !released.is_empty();
        for HeldAccept { task, since, bytes, .. } in released {
            self.leases.held_bytes -= bytes;
            self.leases.wait_seconds.record(now.monotonic.saturating_sub(since));
            self.run_task(now, task);
        }
        has_released
    }

    /// The epoch in which this node asks for leases and grants them, if it does.
    fn lease_epoch(&self) -> Option<u64> {
        let is_active = self.members.active_slot().is_some() && !self.requests.is_leaving();
        let membership = self.members.membership();
        (is_active && !membership.is_joint() && membership.flushes().pending().is_empty()).then(|| membership.epoch())
    }

    /// Sends the requests that reads have made due.
    pub(super) fn request_leases(&mut self, now: Now) {
        if self.leases.holder_epoch != self.lease_epoch() {
            self.replace_holder(self.lease_epoch());
        }
        let mut holder = self.handles.fresh.holder.lock();
        if holder.has_requests() {
            let requests = holder.take_requests(self.handles.fresh.clock.now());
            drop(holder);
            // The holder's clock was read after `now`, and this node may be the one that grants.
            let now = Now { monotonic: self.now().monotonic, ..now };
            requests.into_iter().for_each(|(to, request)| self.send_lease_message(now, to, request));
        }
    }

    fn replace_holder(&mut self, epoch: Option<u64>) {
        self.leases.holder_epoch = epoch;
        let epoch = epoch.map(|epoch| (epoch, ReplicaLookup::of(self.members.membership())));
        let bytes_max = self.handles.store.memory().lease_table(!self.members.is_observer());
        self.handles.fresh.holder.lock().set_epoch(epoch, bytes_max);
    }

    /// Drops this node's leases. Returns how long other nodes may still rely on those that it has granted.
    pub(crate) fn give_up_leases(&mut self) -> Duration {
        self.replace_holder(None);
        self.leases.grantor.terms_end(Some(self.handles.fresh.id)).saturating_sub(self.now().monotonic)
    }

    fn send_lease_message(&mut self, now: Now, to: usize, message: LeaseMessage) {
        if self.members.me() == Some(to) {
            self.on_lease_message(now, to, message);
        } else if self.members.is_peer_connected(to) {
            self.members.send_at_once(now, to, message.into());
        }
    }

    pub(super) fn on_lease_message(&mut self, now: Now, from: usize, message: LeaseMessage) {
        let answer = match message {
            LeaseMessage::Request(holder, request) => {
                let (mut grantor, epoch) = (std::mem::take(&mut self.leases.grantor), self.lease_epoch());
                let answer = grantor.on_request(now.monotonic, (from, holder), request, epoch, |check| {
                    self.vouch_at_once(check).unwrap_or(CheckAnswer::Abstains)
                });
                self.leases.grantor = grantor;
                answer
            }
            LeaseMessage::Notice(to, notice) if self.members.accept_answer(now, from, None) => {
                self.handles.fresh.holder.lock().on_notice(from, to, notice)
            }
            LeaseMessage::Notice(..) => None,
            LeaseMessage::Confirm(holder, upto) => {
                self.leases.grantor.on_confirm(now.monotonic, holder, upto);
                self.leases.may_release = true;
                None
            }
        };
        if let Some(answer) = answer {
            self.send_lease_message(now, from, answer);
        }
    }
}
