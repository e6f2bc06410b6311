//! Keeps a job from going to a node that has died. Pure. Times are monotonic.
//!
//! When a write serves a blocked pop, the leader *pings* the pop's origin, while their entry is being replicated. The reply is *withheld*
//! until the origin has answered that ping. If it does not, no client can have the job, so the pop can be undone.
//!
//! A later leader may undo the pop only if the log says that the reply is withheld. Sending it then takes another entry. So the log
//! says that only once the origin is late.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::request::{Answer, OriginId};

/// The log is told of a reply that has been withheld for this long.
pub(crate) const UNLOGGED_MAX: Duration = Duration::from_millis(10);
/// Its pop is undone after this long.
pub(crate) const WITHHELD_MAX: Duration = Duration::from_secs(1);

/// Counts the pings of one leadership from 1.
pub(crate) type PingNumber = u64;

pub(crate) struct Delivery {
    /// That of the pop's request.
    pub(crate) number: u64,
    pub(crate) command: Bytes,
    ping: PingNumber,
    /// Since when its reply is due.
    pub(crate) withheld_since: Option<Duration>,
    pub(crate) is_logged: bool,
}

impl Delivery {
    fn next_step_at(&self) -> Option<Duration> {
        Some(self.withheld_since? + if self.is_logged { WITHHELD_MAX } else { UNLOGGED_MAX })
    }
}

/// What the leader has to do because an origin has not answered.
pub(crate) enum Overdue {
    /// The log is to say that this pop's reply is withheld.
    Log(OriginId, u64, Bytes),
    /// These pops are to be undone, in this order.
    Undo(OriginId, Vec<Delivery>),
}

#[derive(Default)]
pub(crate) struct Deliveries {
    /// By the numbers of their requests.
    pending: BTreeMap<(OriginId, u64), Delivery>,
    last_ping: PingNumber,
    to_ping: BTreeSet<OriginId>,
}

impl Deliveries {
    /// The request has taken something. If it is of an earlier leadership, it has been `withheld_since` the start of this one.
    pub(crate) fn add(&mut self, origin: OriginId, number: u64, command: Bytes, withheld_since: Option<Duration>) {
        self.last_ping += 1;
        self.to_ping.insert(origin);
        let (ping, is_logged) = (self.last_ping, withheld_since.is_some());
        self.pending.insert((origin, number), Delivery { number, command, ping, withheld_since, is_logged });
    }

    /// The origin begins a round, and may have lost its last ping or the answer.
    pub(crate) fn ping_again(&mut self, origin: OriginId) {
        self.to_ping.extend(self.pending.range((origin, 0)..=(origin, u64::MAX)).next().map(|_| origin));
    }

    pub(crate) fn take_pings(&mut self) -> impl Iterator<Item = (OriginId, PingNumber)> + use<> {
        std::mem::take(&mut self.to_ping).into_iter().zip(std::iter::repeat(self.last_ping))
    }

    /// Takes the replies that have to wait out of the origin's answers.
    pub(crate) fn withhold(&mut self, now: Duration, origin: OriginId, answers: &mut Vec<(u64, Answer)>) {
        answers.retain(|(number, answer)| {
            let delivery = answer.popped().and_then(|_| self.pending.get_mut(&(origin, *number)));
            delivery.map(|delivery| delivery.withheld_since.get_or_insert(now)).is_none() && !answer.is_withheld()
        });
    }

    /// The origin has answered the pings up to this one. Ends those deliveries.
    pub(crate) fn on_ping_answered(&mut self, origin: OriginId, upto: PingNumber) -> Vec<Delivery> {
        self.take_of(origin, |one| one.ping <= upto)
    }

    /// When something becomes [overdue](Self::take_overdue).
    pub(crate) fn next_overdue(&self) -> Option<Duration> {
        self.pending.values().filter_map(Delivery::next_step_at).min()
    }

    pub(crate) fn take_overdue(&mut self, now: Duration) -> Option<Overdue> {
        let (&(origin, number), first) =
            self.pending.iter_mut().find(|(_, one)| one.next_step_at().is_some_and(|at| at <= now))?;
        if !std::mem::replace(&mut first.is_logged, true) {
            return Some(Overdue::Log(origin, number, first.command.clone()));
        }
        let mut withheld = self.take_of(origin, |one| one.withheld_since.is_some());
        withheld.sort_by_key(|one| std::cmp::Reverse(one.ping));
        Some(Overdue::Undo(origin, withheld))
    }

    fn take_of(&mut self, origin: OriginId, is_taken: impl Fn(&Delivery) -> bool) -> Vec<Delivery> {
        let taken = self.pending.extract_if((origin, 0)..=(origin, u64::MAX), |_, one| is_taken(one));
        taken.map(|(_, one)| one).collect()
    }
}
