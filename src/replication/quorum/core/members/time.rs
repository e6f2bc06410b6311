//! Maintains the cluster's time (rule 11 of docs/protocol.md): the *date*, which a majority's clocks show, plus a *clock offset* that keeps
//! the time steady when clocks are set. Each node sends its peers *readings* of its time. They go to the `Timekeeper`
//! (`protocol/cluster/timekeeping/`), and its result goes to the ballot clock, the store and the peers.
//!
//! Ballots are timestamps too. The *horizon* is how far the voters' ballots have come, judged by the ceilings on their disks. It is
//! ahead of the date if clocks once were. `keep_time` is the central function; the others gather its input or send its result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metrics::Gauge;
use tokio::sync::watch;

use super::date::Date;
use super::peer::{PeerState, TIME_IS_GOOD_FOR};
use super::{Members, Rounds};
use crate::clock::{Clock, ClockOffset, Now, nanos};
use crate::cluster::hello::{VERSION_WITH_STEADY_TIME, Versions};
use crate::cluster::horizon::{Horizon, Known};
use crate::cluster::membership::{Member, majority};
use crate::cluster::timekeeping::{Reading, TimeEvidence, Timekeeper};
use crate::messagepack;
use crate::replication::wire;
use crate::telemetry;
use crate::types::{Ballot, NodeId};

/// How often each peer is sent this node's time, however idle the cluster is.
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);
/// The same between a voter and an observer. Less than [`TIME_IS_GOOD_FOR`] even if it is done a tick late.
const ANNOUNCE_TO_OBSERVERS_EVERY: Duration = Duration::from_millis(2_500);

/// What the driver knows of time.
pub(in crate::replication::quorum) struct Time {
    pub(super) date: Date,
    keeper: Timekeeper,
    /// Tracks how far the voters' ballots have come.
    horizon: Horizon,
    /// The last reading of each node that is connected, and when it came.
    heard: BTreeMap<NodeId, (Reading, Duration)>,
    /// The connected nodes of older versions, which use the plain date.
    older: BTreeSet<NodeId>,
    /// The reading that was last sent to peers, and when.
    last_sent: Option<(Reading, Duration)>,
    /// When a reading was last sent to all peers, observers included.
    last_broadcast: Duration,
    /// The clock offset, for the task that saves it.
    clock_offset: watch::Sender<ClockOffset>,
    /// See `Members::ahead_of_date`.
    ahead_of_date: Option<Duration>,
    /// See [`Timekeeper::is_too_far_ahead`].
    pub(super) is_too_far_ahead: bool,
    /// The metrics of `ahead_of_date` and of the clock offset.
    ahead_seconds: Gauge,
    lead_seconds: Gauge,
}

impl Time {
    pub(in crate::replication::quorum) fn new(
        system: Arc<dyn Clock>,
        clock_offset: watch::Sender<ClockOffset>,
        max_skew: Duration,
    ) -> Self {
        let date = Date::new(system);
        let keeper = Timekeeper::new(date.now(), *clock_offset.borrow(), max_skew);
        let (horizon, heard, older) = Default::default();
        Self {
            date,
            keeper,
            horizon,
            heard,
            older,
            last_sent: None,
            last_broadcast: Duration::ZERO,
            clock_offset,
            ahead_of_date: None,
            is_too_far_ahead: false,
            ahead_seconds: metrics::gauge!(telemetry::AHEAD_OF_TIME),
            lead_seconds: metrics::gauge!(telemetry::TIME_LEAD),
        }
    }

    /// Notes that a node has connected, and whether its version still uses the plain date.
    pub(super) fn meet(&mut self, node: &NodeId, versions: Versions) {
        self.lose(node);
        if versions.max < VERSION_WITH_STEADY_TIME {
            self.older.insert(node.clone());
        }
    }

    /// Forgets a node that has disconnected.
    pub(super) fn lose(&mut self, node: &NodeId) {
        self.heard.remove(node);
        self.older.remove(node);
    }
}

impl Members {
    /// How far the ballots of new writes are ahead of the date, if that exceeds the allowed skew.
    pub(crate) fn ahead_of_date(&self) -> Option<Duration> {
        self.time.ahead_of_date
    }

    /// Whether this node begins no round, as its clock is far ahead of those that would vote.
    pub(crate) fn is_too_far_ahead(&self) -> bool {
        self.time.is_too_far_ahead
    }

    /// Takes the reading, if any, that is appended to the message `said`: a peer's hello (its first message), or an empty batch.
    pub(crate) fn on_reading(&mut self, node: &NodeId, said: &[u8], rounds: &mut Rounds) {
        let Some(reading) = messagepack::decode_second::<Reading>(said) else { return };
        // Read the clock after the message has arrived. With an earlier timestamp, the sender would seem ahead.
        let before = self.time.heard.insert(node.clone(), (reading, self.time.date.now().monotonic));
        if before.is_none_or(|(before, _)| has_changed(before, reading)) {
            self.keep_time(rounds);
        }
    }

    /// Tells the timekeeper that the date has jumped by this much, and recomputes the time.
    pub(super) fn on_date_set(&mut self, by: i64, rounds: &mut Rounds) {
        self.time.keeper.on_date_set(by);
        self.keep_time(rounds);
    }

    /// Recomputes the cluster's time and passes it to everything that uses it.
    pub(super) fn keep_time(&mut self, rounds: &mut Rounds) {
        let date = self.time.date.now();
        // The timekeeper derives the cluster's time, `now`, from the local date, the peers' readings and the horizon.
        let horizon = self.check_horizon(date, rounds);
        let seen = self.seen(date, horizon);
        let now = self.time.keeper.look(date, &seen);
        let reading = self.time.keeper.reading(date);
        // The time is in doubt while it is not agreed with the peers. With an older node connected, which uses the plain date, it never
        // is.
        let (is_in_doubt, is_too_far_ahead) =
            (!reading.is_agreed && !seen.has_older, self.time.keeper.is_too_far_ahead(date, &seen));
        self.handles.clock.set(now, reading.clock_offset, is_in_doubt);
        rounds.set_time_in_doubt(is_in_doubt);
        // A node that is too far ahead begins no rounds: `update_reachable` then leaves its proposer no replica to ask.
        if std::mem::replace(&mut self.time.is_too_far_ahead, is_too_far_ahead) != is_too_far_ahead {
            self.update_reachable(rounds);
        }
        self.handles.handshake.set_reading(reading, now.monotonic, self.config.max_skew);
        // Set the time by which the store expires values: at least the highest ballot reached here. But if this node's ballots are so far
        // ahead that peers refuse them, other nodes propose for it, so the horizon counts instead. The 0 means no clock correction.
        let is_ahead = rounds.proposer().overshoot(now).is_some();
        self.handles.manager.set_time(0, if is_ahead { Ballot(seen.horizon) } else { rounds.proposer().reached() });
        self.publish_clock_offset(reading.clock_offset, seen.horizon.saturating_sub(date.wall));
        // A changed reading goes to all peers at once. An unchanged one is repeated, more often between voters.
        let is_due = self.time.last_sent.is_some_and(|(_, at)| now.monotonic >= at + ANNOUNCE_EVERY);
        if self.time.last_sent.is_none_or(|(last_sent, _)| has_changed(last_sent, reading))
            || (is_due && now.monotonic >= self.time.last_broadcast + ANNOUNCE_TO_OBSERVERS_EVERY)
        {
            self.announce_time();
        } else if is_due && self.membership().has_vote(&self.config.node) {
            self.time.last_sent = Some((reading, now.monotonic));
            self.announce_time_to(self.connected.keys().filter(|node| self.membership().has_vote(node)));
        }
    }

    /// Collects the timekeeper's input: the peers' recent readings, advanced to `now`, and the horizon.
    fn seen(&self, now: Now, horizon: Ballot) -> TimeEvidence {
        let is_voter = |slot: Option<usize>| slot.is_some_and(|slot| self.membership().is_voter(slot));
        let mut seen = TimeEvidence {
            is_voter: is_voter(self.me),
            majority: majority(self.membership().voters().count()),
            // A ceiling is set `ceiling_lead` ahead of the ballots in use, so subtract that.
            horizon: horizon.nanos().saturating_sub(nanos(self.config.ceiling_lead)),
            has_older: !self.time.older.is_empty(),
            ..TimeEvidence::default()
        };
        for (node, (reading, at)) in &self.time.heard {
            let passed = now.monotonic.saturating_sub(*at);
            let list = if self.membership().has_vote(node) && is_voter(self.slot_of(node)) {
                &mut seen.voters
            } else {
                &mut seen.observers
            };
            list.extend((passed <= TIME_IS_GOOD_FOR).then(|| reading.after(passed)));
        }
        seen
    }

    /// Sends this node's reading to all connected nodes, observers included.
    pub(super) fn announce_time(&mut self) {
        let date = self.time.date.now();
        self.time.last_sent = Some((self.time.keeper.reading(date), date.monotonic));
        self.time.last_broadcast = date.monotonic;
        self.announce_time_to(self.connected.keys());
    }

    /// Sends this node's reading to these nodes, attached to an empty batch.
    pub(super) fn announce_time_to<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) {
        let date = self.time.date.now();
        let reading = self.time.keeper.reading(date);
        let Ok(batch) = wire::encode(&self.batch_header(date).batch(Vec::new())) else { return };
        let message = wire::with_reading(&batch, reading);
        for node in nodes {
            // A peer whose queue is full hears the next one.
            let _ = self.handles.transport.send(node, message.clone());
        }
    }

    /// Updates the *horizon*: how far the voters' ballots have come. If it is ahead of the clock, ballots are judged by
    /// it instead.
    fn check_horizon(&mut self, now: Now, rounds: &mut Rounds) -> Ballot {
        let limit = nanos(self.config.max_skew);
        let known = |member: &Member| {
            let slot = member.replica();
            let peer = self.peers.get(&slot);
            let of_peer = || self.handles.handshake.ceiling(&member.node, member.storage_id);
            let is_me = self.me == Some(slot);
            Known {
                slot,
                ceiling: if is_me { rounds.acceptor().ceiling() } else { of_peer() },
                in_reach: is_me || peer.is_some_and(PeerState::votes),
                is_off: peer.and_then(|peer| peer.skew).is_some_and(|nanos| nanos.saturating_abs() > limit),
            }
        };
        let voters: Vec<Known> = self.membership().voters().map(known).collect();
        let membership = &self.configuration.membership;
        let horizon = self.time.horizon.look(now.monotonic, &voters, |has| membership.is_enough(has));
        rounds.set_horizon(horizon);
        horizon
    }

    /// Publishes the offset of the cluster's time from the date. The voters' disks are `disks_ahead` of the date, in
    /// nanoseconds.
    fn publish_clock_offset(&mut self, clock_offset: ClockOffset, disks_ahead: i64) {
        if self.time.clock_offset.send_if_modified(|known| std::mem::replace(known, clock_offset) != clock_offset) {
            tracing::warn!(
                lead_seconds = clock_offset.seconds(),
                "clocks were set; the cluster's time runs on steadily"
            );
        }
        let ahead = Duration::from_nanos(u64::try_from(disks_ahead.max(clock_offset.nanos())).unwrap_or(0));
        let ahead = (ahead > self.config.max_skew).then_some(ahead);
        self.has_news |= ahead.is_some() != self.time.ahead_of_date.is_some();
        self.time.ahead_of_date = ahead;
        self.time.ahead_seconds.set(ahead.unwrap_or_default().as_secs_f64());
        self.time.lead_seconds.set(clock_offset.seconds() as f64);
    }
}

/// Whether two readings of a node differ in more than the time that has passed.
fn has_changed(before: Reading, now: Reading) -> bool {
    (before.clock_offset, before.is_agreed) != (now.clock_offset, now.is_agreed)
}
