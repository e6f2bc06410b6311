//! Maintains the *cluster's time* (rule 11 of docs/protocol.md), which ballots follow and by which values expire.
//!
//! - The *wall time* is the time that a majority's system clocks show (`wall_time.rs`).
//! - The cluster's time is the wall time plus a *clock offset*, which keeps it steady when clocks are set.
//! - A *reading* is a node's report of its time. Each node sends its peers readings.
//! - The *horizon* is the highest ceiling that a majority's disks have reached. Ballots and ceilings are timestamps, so the horizon is
//!   ahead of the wall time if clocks once were.
//!
//! `update_time` gives the wall time, the readings and the horizon to the `Timekeeper` (`protocol/cluster/timekeeping/`), which computes
//! the cluster's time. It passes the result to the ballot clock, the store and the peers.
//!
//! Both times have the type `Now`, which pairs a time in nanoseconds (`wall`) with a reading of the monotonic clock (`monotonic`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metrics::Gauge;
use tokio::sync::watch;

use super::peer::PeerState;
use super::wall_time::CorrectedWallClock;
use super::{Members, Rounds};
use crate::clock::{Clock, ClockOffset, Now, nanos};
use crate::cluster::horizon::{Horizon, VoterCeiling};
use crate::cluster::membership::{Member, majority};
use crate::cluster::timekeeping::{ClockReading, PeerClocks, Timekeeper};
use crate::replication::peer_protocol::PeerMessage;
use crate::telemetry;
use crate::timers::CLOCK_EVERY;
use crate::timers::OBSERVER_CLOCK_EVERY;
use crate::timers::READING_VALID_FOR;
use crate::types::{Ballot, NodeId};

/// What the driver knows of time.
pub(in crate::replication::quorum) struct Time {
    pub(super) wall_clock: CorrectedWallClock,
    timekeeper: Timekeeper,
    horizon: Horizon,
    /// The last reading of each node that is connected, and when it came.
    readings: BTreeMap<NodeId, (ClockReading, Duration)>,
    /// The reading that was last sent to peers, and when.
    last_sent: Option<(ClockReading, Duration)>,
    /// When a reading was last sent to all peers, observers included.
    last_broadcast: Duration,
    /// The clock offset, for the task that saves it.
    clock_offset: watch::Sender<ClockOffset>,
    /// How far the ballots of new writes are ahead of the wall time, if that exceeds the allowed skew. For the status report.
    ballots_ahead_by: Option<Duration>,
    /// This node's time is so far ahead of the voters' that it begins no rounds.
    pub(super) is_too_far_ahead: bool,
    ballots_ahead_gauge: Gauge,
    clock_offset_gauge: Gauge,
}

impl Time {
    pub(in crate::replication::quorum) fn new(
        system: Arc<dyn Clock>,
        clock_offset: watch::Sender<ClockOffset>,
        max_skew: Duration,
    ) -> Self {
        let wall_clock = CorrectedWallClock::new(system);
        let timekeeper = Timekeeper::new(wall_clock.now(), *clock_offset.borrow(), max_skew);
        let (horizon, readings) = Default::default();
        Self {
            wall_clock,
            timekeeper,
            horizon,
            readings,
            last_sent: None,
            last_broadcast: Duration::ZERO,
            clock_offset,
            ballots_ahead_by: None,
            is_too_far_ahead: false,
            // The names of these metrics are older than the terms of this file. "Lead" is the clock offset, in the log too.
            ballots_ahead_gauge: metrics::gauge!(telemetry::AHEAD_OF_TIME),
            clock_offset_gauge: metrics::gauge!(telemetry::TIME_LEAD),
        }
    }

    /// Forgets a node that has disconnected.
    pub(super) fn on_peer_down(&mut self, node: &NodeId) {
        self.readings.remove(node);
    }
}

impl Members {
    pub(crate) fn ballots_ahead_by(&self) -> Option<Duration> {
        self.time.ballots_ahead_by
    }

    pub(crate) fn is_too_far_ahead(&self) -> bool {
        self.time.is_too_far_ahead
    }

    /// Takes a peer's reading, which comes with its hello and then at intervals.
    pub(crate) fn on_clock_reading(&mut self, node: &NodeId, reading: ClockReading, rounds: &mut Rounds) {
        // Read the clock after the message has arrived. With an earlier timestamp, the sender would seem ahead.
        let previous = self.time.readings.insert(node.clone(), (reading, self.time.wall_clock.now().monotonic));
        if previous.is_none_or(|(previous, _)| has_changed(previous, reading)) {
            self.update_time(rounds);
        }
        if previous.is_none() {
            // The peer needs an echo to tell how late this node's readings are.
            self.announce_time_to([node]);
        }
    }

    /// Notifies the timekeeper that the wall time has jumped, and recomputes the time.
    pub(super) fn on_wall_time_shifted(&mut self, shift_nanos: i64, rounds: &mut Rounds) {
        self.time.timekeeper.on_date_jump(shift_nanos);
        self.update_time(rounds);
    }

    /// Recomputes the cluster's time and passes it to everything that uses it.
    pub(super) fn update_time(&mut self, rounds: &mut Rounds) {
        let wall_time = self.time.wall_clock.now();
        let horizon = self.update_horizon(wall_time, rounds);
        let evidence = self.time_evidence(wall_time, horizon);
        let cluster_time = self.time.timekeeper.update(wall_time, &evidence);
        let reading = self.time.timekeeper.reading(wall_time);
        let is_too_far_ahead = self.time.timekeeper.is_too_far_ahead(wall_time, &evidence);

        // The time is in doubt until the peers agree on it.
        let is_in_doubt = !reading.is_synchronized;
        self.handles.clock.set(cluster_time, reading.clock_offset, is_in_doubt);
        rounds.set_time_in_doubt(is_in_doubt);
        if self.time.is_too_far_ahead != is_too_far_ahead {
            self.time.is_too_far_ahead = is_too_far_ahead;
            self.update_reachable(rounds);
        }
        self.handles.handshake.set_time_reading(reading, cluster_time.monotonic);
        self.publish_clock_offset(reading.clock_offset, evidence.horizon.saturating_sub(wall_time.wall));
        self.announce_time_if_due(cluster_time, reading);
    }

    /// Sends a changed reading to all peers at once. An unchanged one is repeated, more often between voters.
    fn announce_time_if_due(&mut self, cluster_time: Now, reading: ClockReading) {
        let is_new = self.time.last_sent.is_none_or(|(last_sent, _)| has_changed(last_sent, reading));
        let is_due = self.time.last_sent.is_some_and(|(_, sent_at)| cluster_time.monotonic >= sent_at + CLOCK_EVERY);
        let is_due_for_observers = is_due && cluster_time.monotonic >= self.time.last_broadcast + OBSERVER_CLOCK_EVERY;
        if is_new || is_due_for_observers {
            self.announce_time();
        } else if is_due && self.membership().has_vote(&self.config.node) {
            self.time.last_sent = Some((reading, cluster_time.monotonic));
            self.announce_time_to(self.connected.keys().filter(|node| self.membership().has_vote(node)));
        }
    }

    /// Collects the timekeeper's input: the peers' recent readings, advanced to `wall_time`, and the horizon.
    fn time_evidence(&self, wall_time: Now, horizon: Ballot) -> PeerClocks {
        let is_voter = |slot: Option<usize>| slot.is_some_and(|slot| self.membership().is_voter(slot));
        let mut evidence = PeerClocks {
            is_voter: is_voter(self.me),
            majority: majority(self.membership().voter_count()),
            // A ceiling is `ceiling_lead` ahead of the ballots in use. The timekeeper needs the ballots, so subtract that.
            horizon: horizon.nanos().saturating_sub(nanos(self.config.ceiling_lead)).max(self.handles.clock.logged()),
            ..PeerClocks::default()
        };
        for (node, (reading, at)) in &self.time.readings {
            let age = wall_time.monotonic.saturating_sub(*at);
            let list = if self.membership().has_vote(node) && is_voter(self.slot_of(node)) {
                &mut evidence.voters
            } else {
                &mut evidence.observers
            };
            if age <= READING_VALID_FOR {
                list.push(reading.after(age));
            }
        }
        evidence
    }

    /// Sends this node's reading to all connected nodes, observers included.
    pub(super) fn announce_time(&mut self) {
        let wall_time = self.time.wall_clock.now();
        self.time.last_sent = Some((self.time.timekeeper.reading(wall_time), wall_time.monotonic));
        self.time.last_broadcast = wall_time.monotonic;
        self.announce_time_to(self.connected.keys());
    }

    /// Sends this node's reading to these nodes.
    pub(super) fn announce_time_to<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) {
        let wall_time = self.time.wall_clock.now();
        let reading = self.time.timekeeper.reading(wall_time);
        for node in nodes {
            let last = self.time.readings.get(node);
            let echo = last.and_then(|(last, at)| last.after(wall_time.monotonic.saturating_sub(*at)).sent_at);
            // A peer whose queue is full hears the next one.
            self.send_at_once_to_node(wall_time, node, PeerMessage::Clock(ClockReading { echo, ..reading }));
        }
    }

    /// Recomputes the horizon from the voters' ceilings, and passes it to the proposer and the acceptor.
    fn update_horizon(&mut self, wall_time: Now, rounds: &mut Rounds) -> Ballot {
        let max_skew = nanos(self.config.max_skew);
        let describe_voter = |member: &Member| {
            let slot = member.slot_index();
            let peer = self.peers.get(&slot);
            let peer_ceiling = || self.handles.handshake.peer_ceiling(&member.node, member.storage_id);
            let is_me = self.me == Some(slot);
            let skew_nanos = peer.and_then(|peer| peer.clock.skew());
            let is_clock_skewed = skew_nanos.is_some_and(|nanos| nanos.saturating_abs() > max_skew);
            VoterCeiling {
                slot,
                ceiling: if is_me { rounds.acceptor().ceiling() } else { peer_ceiling() },
                in_reach: is_me || peer.is_some_and(PeerState::can_vote),
                is_off: is_clock_skewed,
            }
        };
        let voters: Vec<VoterCeiling> = self.membership().voters().map(describe_voter).collect();
        let membership = &self.configuration.membership;
        let horizon = self
            .time
            .horizon
            .update(wall_time.monotonic, &voters, |has_slot| membership.has_majority_of_every_shard(has_slot));
        rounds.set_horizon(horizon);
        horizon
    }

    /// Publishes the clock offset, and how far new ballots are ahead of the wall time. `voters_ahead_nanos` is how far the voters' ballots
    /// are.
    fn publish_clock_offset(&mut self, clock_offset: ClockOffset, voters_ahead_nanos: i64) {
        if self
            .time
            .clock_offset
            .send_if_modified(|published| std::mem::replace(published, clock_offset) != clock_offset)
        {
            tracing::warn!(
                lead_seconds = clock_offset.seconds(),
                "clocks were set; the cluster's time runs on steadily"
            );
        }
        let ahead = Duration::from_nanos(u64::try_from(voters_ahead_nanos.max(clock_offset.nanos())).unwrap_or(0));
        let ahead = (ahead > self.config.max_skew).then_some(ahead);
        self.readiness_changed |= ahead.is_some() != self.time.ballots_ahead_by.is_some();
        self.time.ballots_ahead_by = ahead;
        self.time.ballots_ahead_gauge.set(ahead.unwrap_or_default().as_secs_f64());
        self.time.clock_offset_gauge.set(clock_offset.seconds() as f64);
    }
}

/// Whether two readings of a node differ in more than the time that has passed.
fn has_changed(previous: ClockReading, current: ClockReading) -> bool {
    let state = |reading: ClockReading| (reading.clock_offset, reading.is_synchronized, reading.echo.is_some());
    state(previous) != state(current)
}
