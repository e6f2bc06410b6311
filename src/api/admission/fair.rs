//! A fair semaphore: permits are shared among orgs so that no org can take them all.
//!
//! An org gets a permit while it holds fewer than are free. So one org alone takes at most half of them, a second one half of the rest, and
//! an org that holds none waits only if none is free. A released permit goes to the org that holds the fewest, with ties broken
//! round-robin. The jobs of one org start in FIFO order.
//!
//! A job may take many permits, one per byte. It gets them all as soon as it would get one. So a large job does not starve, and the limit
//! is exceeded by less than one job.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::pool::Pool;
use crate::types::Org;

/// A set of permits that orgs share fairly. See the [module](self).
#[derive(Debug)]
pub(in crate::api) struct FairSemaphore(Arc<Mutex<Occupancy>>);

#[derive(Debug)]
struct Occupancy {
    /// Its limit is the number of permits, and it counts those that are taken.
    pool: Arc<Pool>,
    /// An org that holds this many permits gets no more, however many are free.
    org_max: usize,
    /// A logical clock that orders arrivals and grants.
    ticks: u64,
    /// The queue of each org that holds a permit or waits for one. The node's own work counts as one more org.
    queues: BTreeMap<Option<Org>, OrgWaiters>,
}

#[derive(Debug, Default)]
struct OrgWaiters {
    held: usize,
    /// The tick at which the org arrived, or last got a permit.
    served: u64,
    /// The waiters by ticket, with how many permits each wants. Bounded by the number of requests in flight.
    waiting: BTreeMap<u64, (usize, oneshot::Sender<()>)>,
}

/// A permit, or a position in the queue for one. Dropping it releases either.
pub(in crate::api) struct FairPermit {
    state: Arc<Mutex<Occupancy>>,
    org: Option<Org>,
    ticket: u64,
    count: usize,
}

impl FairSemaphore {
    pub(in crate::api) fn new(pool: Arc<Pool>) -> Self {
        let org_max = pool.max().div_ceil(2);
        Self(Arc::new(Mutex::new(Occupancy { pool, org_max, ticks: 0, queues: BTreeMap::new() })))
    }

    /// A semaphore with `count` permits, on a pool of its own.
    #[cfg(test)]
    pub(super) fn of(count: usize) -> Self {
        Self::new(Pool::new(super::pool::PoolSpec::new("permits", count), None))
    }

    /// Waits for a permit for work of `org`, or of the node itself.
    pub(in crate::api) async fn take(&self, org: Option<&Org>) -> FairPermit {
        self.take_many(org, 1).await
    }

    /// Whether any job of `org` is waiting for a permit.
    pub(in crate::api) fn is_waited_for(&self, org: &Org) -> bool {
        self.0.lock().queues.get(&Some(org.clone())).is_some_and(|queue| !queue.waiting.is_empty())
    }

    /// Waits for `count` permits, at least one, which are released together.
    pub(in crate::api) async fn take_many(&self, org: Option<&Org>, count: usize) -> FairPermit {
        let (grant, granted) = oneshot::channel();
        let ticket = self.0.lock().join(org.cloned(), count, grant);
        let permit = FairPermit { state: Arc::clone(&self.0), org: org.cloned(), ticket, count };
        // The sender stays in the queue until it has sent, or `permit` is dropped.
        let _ = granted.await;
        permit
    }
}

impl Occupancy {
    /// Queues a request for `count` permits, and returns its ticket. `grant` fires when they are granted.
    fn join(&mut self, org: Option<Org>, count: usize, grant: oneshot::Sender<()>) -> u64 {
        self.ticks += 1;
        let ticket = self.ticks;
        let queue = self.queues.entry(org).or_insert_with(|| OrgWaiters { served: ticket, ..OrgWaiters::default() });
        queue.waiting.insert(ticket, (count, grant));
        self.grant_waiting();
        ticket
    }

    /// Grants free permits to waiting jobs, by the rules at the top of this file.
    fn grant_waiting(&mut self) {
        while let free @ 1.. = self.pool.max().saturating_sub(self.pool.taken()) {
            let eligible = self
                .queues
                .values_mut()
                .filter(|queue| queue.held < free.min(self.org_max) && !queue.waiting.is_empty());
            let Some(queue) = eligible.min_by_key(|queue| (queue.held, queue.served)) else { return };
            let Some((_, (count, grant))) = queue.waiting.pop_first() else { return };
            self.ticks += 1;
            self.pool.force_take(count);
            (queue.held, queue.served) = (queue.held + count, self.ticks);
            let _ = grant.send(());
        }
    }
}

impl FairPermit {
    /// Releases the permit, and changes how many permits one org may hold from now on: `org_max` maps the old limit to the new one.
    pub(in crate::api) fn release_and_adjust_limit(self, org_max: impl FnOnce(usize) -> usize) {
        let mut state = self.state.lock();
        state.org_max = org_max(state.org_max);
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        let state = &mut *self.state.lock();
        let Some(queue) = state.queues.get_mut(&self.org) else { return };
        // A ticket that is no longer queued was granted, so its permits go back.
        if queue.waiting.remove(&self.ticket).is_none() {
            queue.held -= self.count;
            state.pool.release(self.count);
        }
        if queue.held == 0 && queue.waiting.is_empty() {
            state.queues.remove(&self.org);
        }
        state.grant_waiting();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Guards against sixteen `KEYS` of one org blocking the lists of all other orgs.
    #[test]
    fn an_org_takes_half_of_what_the_others_leave() {
        let permits = FairSemaphore::of(16);
        let all_for = |name| {
            let org = Org::parse(name).unwrap();
            std::iter::from_fn(|| permits.take(Some(&org)).now_or_never()).collect::<Vec<_>>()
        };
        let taken = ["a", "b", "c", "d", "e", "f"].map(all_for);
        assert_eq!(taken.each_ref().map(Vec::len), [8, 4, 2, 1, 1, 0]);
        drop(taken);
        let state = permits.0.lock();
        assert_eq!((state.pool.taken(), state.queues.len()), (0, 0));
    }

    #[test]
    fn orgs_take_turns_and_a_cancelled_waiter_passes_its_permit_on() {
        let (permits, a, b) = (FairSemaphore::of(1), Org::parse("a").unwrap(), Org::parse("b").unwrap());
        let held = permits.take(None).now_or_never().unwrap();
        let mut waiting = [&a, &a, &b].map(|org| permits.take(Some(org)).boxed());
        assert!(waiting.iter_mut().all(|waits| waits.now_or_never().is_none()));
        let [first, mut second, of_b] = waiting;
        // The permit goes to a's first waiter, which is cancelled. It then goes to b, since a has just had its turn, and only after that to
        // a's second waiter.
        drop(held);
        drop(first);
        assert!((&mut second).now_or_never().is_none());
        assert!(of_b.now_or_never().is_some());
        assert!(second.now_or_never().is_some());
    }
}
