//! Heartbeats and campaigns. Raft's own election timer is off, so that a group can rest, and so that nearly all of the silence before a
//! campaign counts as the leader's lease.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::Fatal;
use openraft::{Instant, Raft};
use outrigger_protocol::clock::{Clock, nanos};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::machine::Machine;
use super::rest::Rest;
use super::types::Types;
use crate::lease::GRANTOR_TERM;

pub(super) const HEARTBEAT: Duration = Duration::from_millis(40);
/// For this long after a leader's message, a follower votes for no other.
pub(super) const LEASE: Duration = Duration::from_millis(230);
/// A follower campaigns at a random moment within this time after that.
const SPREAD_MILLIS: u64 = 25;
/// It waits twice as long after each further term without a leader, so many times. Votes on slow disks take that long.
const DOUBLINGS_MAX: u64 = 5;
/// Clocks that come apart by more than this may show a machine that was suspended.
const LEAP_MAX: Duration = Duration::from_millis(10);

pub(super) struct Elections {
    clock: Arc<dyn Clock>,
    rest: watch::Sender<Rest>,
    promises: Mutex<Promises>,
    /// The least lead of the wall clock over the monotonic one, since a majority has last confirmed this voter without a lease.
    wall_lead: Mutex<i64>,
}

/// A voter that has granted a term of leases helps no other leadership begin before that term has ended.
struct Promises {
    until: Duration,
    /// Counts its leaderships. Only the last may promise, and none once the voter stops.
    generation: Option<u64>,
    /// How many handovers are under way. No leadership may promise meanwhile.
    handovers: usize,
}

impl Elections {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        let now = clock.monotonic();
        // An earlier process may have granted terms.
        let promises = Mutex::new(Promises { until: now + GRANTOR_TERM, generation: Some(0), handovers: 0 });
        Self { clock, rest: watch::Sender::new(Rest::new(now)), promises, wall_lead: Mutex::new(i64::MAX) }
    }

    pub(super) fn on_need(&self) {
        self.rest.send_if_modified(|rest| rest.on_need(self.clock.monotonic()));
    }

    /// Whether this voter sends heartbeats if it leads.
    pub(super) fn is_awake(&self) -> bool {
        self.rest.borrow().heartbeats_left(self.clock.monotonic()).is_some()
    }

    /// Neither campaigns nor promises any more.
    pub(super) fn stop(&self) {
        self.promises.lock().generation = None;
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.promises.lock().generation.is_none()
    }

    /// For the next leadership. Those before it promise no more.
    pub(super) fn next_generation(&self) -> u64 {
        let generation = &mut self.promises.lock().generation;
        *generation = generation.map(|last| last + 1);
        generation.unwrap_or(0)
    }

    /// Promises one [`GRANTOR_TERM`] from now, if that leadership may.
    pub(super) fn promise(&self, generation: u64) -> bool {
        let mut promises = self.promises.lock();
        let may_promise = promises.generation == Some(generation) && promises.handovers == 0;
        if may_promise {
            promises.until = self.clock.monotonic() + GRANTOR_TERM;
        }
        may_promise
    }

    /// Runs a `handover` once no promise is left, because a successor does not wait for the end of this voter's lease.
    pub(super) async fn without_promises(&self, handover: impl Future<Output = ()>) {
        self.promises.lock().handovers += 1;
        self.keep_promises().await;
        handover.await;
        self.promises.lock().handovers -= 1;
    }

    /// Waits for the end of the promises so far.
    pub(super) async fn keep_promises(&self) {
        let left = self.promises.lock().until.checked_sub(self.clock.monotonic());
        if let Some(left) = left {
            sleep(left).await;
        }
    }

    /// Raft's lease goes by the monotonic clock, which stands while a machine is suspended. If that may have happened, this returns what
    /// to pass to [`Self::on_confirmed`] after a majority's answer.
    pub(super) fn leap(&self) -> Option<i64> {
        let (now, mut least) = (self.clock.now(), self.wall_lead.lock());
        let lead = now.wall.saturating_sub(nanos(now.monotonic));
        *least = lead.min(*least);
        (lead.saturating_sub(*least) > nanos(LEAP_MAX)).then_some(lead)
    }

    pub(super) fn on_confirmed(&self, leap: i64) {
        *self.wall_lead.lock() = leap;
    }

    /// Never ends.
    pub(super) async fn send_heartbeats(&self, raft: &Raft<Types, Machine>) {
        let mut rest = self.rest.subscribe();
        loop {
            let left = rest.borrow_and_update().heartbeats_left(self.clock.monotonic());
            raft.runtime_config().tick(left.is_some());
            match left {
                Some(left) => sleep(left).await,
                None => drop(rest.changed().await),
            }
        }
    }

    /// Ends when this voter stops.
    pub(super) async fn campaign(&self, raft: &Raft<Types, Machine>, machine: &Machine) -> Result<(), Fatal<Types>> {
        let (mut rest, mut pause) = (self.rest.subscribe(), HEARTBEAT);
        // The last heartbeat's time is waited for separately. So a voter that was paused hears its leader before it campaigns.
        let (mut is_overdue, mut last_led) = (false, None);
        while !self.has_stopped() {
            let (heard, vote) = raft.with_raft_state(|state| (state.vote_last_modified(), *state.vote_ref())).await?;
            last_led.take_if(|_| vote.committed);
            let leaderless_terms = vote.leader_id.term.saturating_sub(*last_led.get_or_insert(vote.leader_id.term));
            // A healthy voter goes first.
            let doublings =
                leaderless_terms.saturating_sub(1).min(DOUBLINGS_MAX) + u64::from(!machine.shards.is_healthy());
            let patience = LEASE * (1 << doublings);
            let silent_for = heard.map_or(Duration::MAX, |heard| Instant::elapsed(&heard));
            let missed_for = rest.borrow_and_update().missed_for(self.clock.monotonic(), silent_for);
            let Some(missed_for) = missed_for else {
                let _ = rest.changed().await;
                continue;
            };
            let left =
                if raft.is_leader() { LEASE } else { (patience - HEARTBEAT).saturating_sub(missed_for).min(LEASE) };
            let wait = if !left.is_zero() {
                (pause, is_overdue) = (HEARTBEAT, false);
                left
            } else if std::mem::replace(&mut is_overdue, true) {
                let asks_first = true;
                raft.trigger().elect(asks_first).await?;
                // The others' leases may end a little later, or their answers may have a long way.
                let doubled = LEASE.min(2 * pause);
                std::mem::replace(&mut pause, doubled)
            } else {
                // The leader sends no heartbeat before it has the answer to the last, which may wait for this voter's disk.
                let _ = machine.storage.flush().await;
                HEARTBEAT + Duration::from_millis(1 + RandomState::new().hash_one(()) % SPREAD_MILLIS)
            };
            sleep(wait).await;
        }
        Ok(())
    }
}
