//! Keeps a job from going to a node that has died. Pure. Times are monotonic.
//!
//! When a write serves a blocked pop, the leader *pings* the pop's origin, while their entry is being replicated. The reply is withheld
//! until the origin has answered that ping. If it does not, no client can have the job, so the pop can be undone.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;

use crate::lease::KeyHash;
use crate::request::{Answer, OriginId, Request};

/// A pop is undone once its reply has been withheld for this long.
pub(crate) const WITHHELD_MAX: Duration = Duration::from_secs(1);

/// Counts the pings of one leadership from 1.
pub(crate) type PingNumber = u64;

struct Delivery {
    request: Request,
    ping: PingNumber,
    /// Those that the pop has changed. Empty once one of them was deleted, since the job must not come back then.
    keys: Vec<KeyHash>,
    /// Its reply, and since when that is due.
    withheld: Option<(Bytes, Duration)>,
}

#[derive(Default)]
pub(crate) struct Deliveries {
    /// By the numbers of their requests.
    pending: BTreeMap<(OriginId, u64), Delivery>,
    last_ping: PingNumber,
    to_ping: BTreeSet<OriginId>,
}

impl Deliveries {
    /// The request has taken something from these keys.
    pub(crate) fn add(&mut self, origin: OriginId, request: Request, keys: Vec<KeyHash>) {
        self.last_ping += 1;
        self.to_ping.insert(origin);
        self.pending.insert((origin, request.number), Delivery { request, ping: self.last_ping, keys, withheld: None });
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
        answers.retain(|(number, answer)| match (self.pending.get_mut(&(origin, *number)), answer) {
            (Some(delivery), Answer::Reply(reply)) => {
                delivery.withheld.get_or_insert((reply.clone(), now));
                false
            }
            _ => true,
        });
    }

    /// The origin has answered the pings up to this one. Returns the answers that were withheld.
    pub(crate) fn on_ping_answered(&mut self, origin: OriginId, upto: PingNumber) -> Vec<(u64, Answer)> {
        let answered = self.pending.extract_if((origin, 0)..=(origin, u64::MAX), |_, one| one.ping <= upto);
        answered.filter_map(|((_, number), one)| Some((number, Answer::Reply(one.withheld?.0)))).collect()
    }

    /// A client has deleted these keys, whether or not they had a value.
    pub(crate) fn on_deleted(&mut self, deleted: &RangeInclusive<KeyHash>) {
        let is_deleted = |one: &&mut Delivery| one.keys.iter().any(|hash| deleted.contains(hash));
        self.pending.values_mut().filter(is_deleted).for_each(|one| one.keys.clear());
    }

    /// The origin whose reply has been withheld longest, and when it counts as silent.
    pub(crate) fn next_silent(&self) -> Option<(Duration, OriginId)> {
        self.pending
            .iter()
            .filter_map(|((origin, _), one)| Some((one.withheld.as_ref()?.1 + WITHHELD_MAX, *origin)))
            .min()
    }

    /// Ends the origin's withheld deliveries, the latest first. Each comes with its reply, and with whether it may be undone.
    pub(crate) fn take_withheld(&mut self, origin: OriginId) -> Vec<(Request, Bytes, bool)> {
        let withheld = self.pending.extract_if((origin, 0)..=(origin, u64::MAX), |_, one| one.withheld.is_some());
        let by_ping: BTreeMap<_, _> = withheld.map(|(_, one)| (one.ping, one)).collect();
        by_ping
            .into_values()
            .rev()
            .filter_map(|one| Some((one.request, one.withheld?.0, !one.keys.is_empty())))
            .collect()
    }
}
