//! The clients of a node that wait at a home with the same command, and for how many of them the standing request stands (`standing.rs`).
//! Clients are numbered in the order of their arrival. Pure.
//!
//! *Takers* pop elements. One may leave at once, unless the group would then have fewer waiters than the request stands for. Only those
//! count that were there when it was sent, the *backers*. Otherwise the request is withdrawn first, so no element is popped for nobody.
//!
//! A taker that joins an idle group puts its first try off until it times out. One try that finds nothing then answers for all clients that
//! were waiting when it began, so the home does not see the timeouts of each.
//!
//! *Readers* of streams take nothing. One reply serves them all, and they leave without a withdrawal, since most come back at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(super) struct WaiterGroup<W> {
    waiters: BTreeMap<u64, W>,
    /// For how many waiters the request stands.
    offered: usize,
    /// `None` for readers.
    takers: Option<Takers<W>>,
}

struct Takers<W> {
    /// The waiters up to this one are backers.
    last_backer: u64,
    /// How many of the waiters those are.
    backers: usize,
    /// Backers that leave as soon as the request has ended.
    leaving: BTreeMap<u64, W>,
    /// False from when a request has served all that it stood for, until a client has found nothing. Meanwhile clients try by themselves.
    is_idle: bool,
    tries: Arc<SharedTries>,
}

/// Which takers know that their keys were empty while they waited.
#[derive(Default)]
pub(super) struct SharedTries {
    last_arrival: AtomicU64,
    found_empty_upto: AtomicU64,
}

impl SharedTries {
    /// The last client for which a try answers that begins now. `None` if an earlier try has answered for this one.
    pub(super) fn begin(&self, arrival: u64) -> Option<u64> {
        (arrival > self.found_empty_upto.load(Ordering::Relaxed)).then(|| self.last_arrival.load(Ordering::Relaxed))
    }

    pub(super) fn on_found_empty(&self, last_arrival: u64) {
        self.found_empty_upto.fetch_max(last_arrival, Ordering::Relaxed);
    }
}

impl<W> WaiterGroup<W> {
    pub(super) fn of_readers() -> Self {
        Self { waiters: BTreeMap::new(), offered: 0, takers: None }
    }

    pub(super) fn of_takers() -> Self {
        let takers =
            Takers { last_backer: 0, backers: 0, leaving: BTreeMap::new(), is_idle: false, tries: Arc::default() };
        Self { takers: Some(takers), ..Self::of_readers() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    pub(super) fn is_offered(&self) -> bool {
        self.offered > 0
    }

    /// Whether takers wait, and their keys seem to be empty.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_empty() && self.takers.as_ref().is_some_and(|takers| takers.is_idle)
    }

    pub(super) fn tries(&self) -> Option<Arc<SharedTries>> {
        self.takers.as_ref().map(|takers| Arc::clone(&takers.tries))
    }

    /// `has_tried` means that the client has just found nothing.
    pub(super) fn join(&mut self, arrival: u64, waiter: W, has_tried: bool) {
        self.waiters.insert(arrival, waiter);
        if let Some(takers) = &mut self.takers {
            takers.tries.last_arrival.store(arrival, Ordering::Relaxed);
            takers.is_idle |= has_tried;
        }
    }

    /// Returns true if the request has to be withdrawn. The waiter is then kept until that has ended.
    pub(super) fn leave(&mut self, arrival: u64) -> bool {
        let (Some(waiter), Some(takers)) = (self.waiters.remove(&arrival), &mut self.takers) else { return false };
        if self.offered == 0 || arrival > takers.last_backer {
            return false;
        }
        takers.backers -= 1;
        let is_needed = takers.backers < self.offered;
        if is_needed {
            takers.leaving.insert(arrival, waiter);
        }
        is_needed
    }

    /// Returns for how many waiters the next request stands.
    pub(super) fn begin_offer(&mut self, takers_max: usize) -> usize {
        self.end_offer();
        if let Some(takers) = &mut self.takers {
            takers.last_backer = self.waiters.last_key_value().map_or(0, |(arrival, _)| *arrival);
            takers.backers = self.waiters.len();
        }
        self.offered = self.waiters.len().min(if self.takers.is_some() { takers_max } else { 1 });
        self.offered
    }

    pub(super) fn end_offer(&mut self) {
        self.offered = 0;
        if let Some(takers) = &mut self.takers {
            takers.leaving.clear();
        }
    }

    /// Drops the waiters, but for those that wait for the request to end.
    pub(super) fn hand_back(&mut self) {
        self.waiters.clear();
    }

    /// The waiter that gets the next reply: a backer if there is any, and of those rather one that stays.
    pub(super) fn take(&mut self) -> Option<W> {
        self.offered = self.offered.saturating_sub(1);
        if let Some(takers) = &mut self.takers {
            takers.is_idle &= self.offered > 0;
            if self.waiters.first_key_value().is_some_and(|(arrival, _)| *arrival <= takers.last_backer) {
                takers.backers = takers.backers.saturating_sub(1);
            } else if let Some((_, leaving)) = takers.leaving.pop_first() {
                return Some(leaving);
            }
        }
        self.waiters.pop_first().map(|(_, waiter)| waiter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_clients(mut group: WaiterGroup<u64>, count: u64) -> WaiterGroup<u64> {
        (1..=count).for_each(|arrival| group.join(arrival, arrival, true));
        group
    }

    #[test]
    fn a_taker_that_the_request_needs_is_served_before_a_later_one() {
        let mut group = with_clients(WaiterGroup::of_takers(), 3);
        assert_eq!(group.begin_offer(2), 2);
        group.join(4, 4, false);
        assert_eq!([1, 2].map(|arrival| group.leave(arrival)), [false, true]);
        assert_eq!([(); 4].map(|()| group.take()), [Some(3), Some(2), Some(4), None]);
    }

    #[test]
    fn takers_try_by_themselves_once_a_request_has_served_all_that_it_stood_for() {
        let mut group = with_clients(WaiterGroup::of_takers(), 3);
        group.begin_offer(2);
        assert_eq!([(); 2].map(|()| (group.take(), group.is_idle())), [(Some(1), true), (Some(2), false)]);
    }

    #[test]
    fn one_request_stands_for_all_readers_and_none_withdraws_it() {
        let mut group = with_clients(WaiterGroup::of_readers(), 3);
        assert_eq!((group.begin_offer(2), group.is_idle()), (1, false));
        assert_eq!([1, 2, 3].map(|arrival| group.leave(arrival)), [false; 3]);
    }

    #[test]
    fn a_try_answers_only_for_those_that_waited_when_it_began() {
        let mut group = with_clients(WaiterGroup::of_takers(), 2);
        let tries = group.tries().unwrap();
        let last_arrival = tries.begin(1).unwrap();
        group.join(3, 3, false);
        tries.on_found_empty(last_arrival);
        assert_eq!([2, 3].map(|arrival| tries.begin(arrival)), [None, Some(3)]);
    }
}
