//! A limit, in bytes or in slots, that all connections of a node share. A pool may have a parent pool, and has a child pool per org.
//!
//! Every connection has its own limits, but with a thousand connections those add up. So whatever a connection buffers beyond a small
//! allowance is reserved as a [`Reservation`] in a pool. Within the allowance, it touches no shared state. A request that does not fit into
//! the pool is read to its end, discarded, and answered as busy.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::budget::Deadline;
use crate::api::error::ApiError;
use crate::types::Org;

/// How many bytes of input all connections of a node may buffer together, beyond their allowances. Lower under a memory limit.
pub const INPUT_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The bytes that each connection may buffer without a reservation.
pub(in crate::api) const ALLOWANCE_BYTES: usize = 32 * 1024;
/// The bytes that each command may hold without a reservation while it executes.
pub(in crate::api) const WORK_ALLOWANCE_BYTES: usize = 256 * 1024;
/// Reservations grow in steps of this size, so that the pool is rarely touched.
const STEP_BYTES: usize = 16 * 1024;

/// How often a reply that waits for memory checks the pool again.
pub(in crate::api) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The purpose and the limits of a pool.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct PoolSpec {
    /// What the pool holds, for error messages.
    pub(in crate::api) what: &'static str,
    pub(in crate::api) max: usize,
    pub(in crate::api) org_max: usize,
    /// How much each `Reservation` may cover without taking anything from the pool.
    pub(in crate::api) allowance: usize,
}

impl PoolSpec {
    /// A spec with no limit per org and no allowance.
    pub(in crate::api) fn new(what: &'static str, max: usize) -> Self {
        Self { what, max, org_max: max, allowance: 0 }
    }
}

/// A limit, and how much of it is in use.
#[derive(Debug)]
pub(in crate::api) struct Pool {
    spec: PoolSpec,
    taken: AtomicUsize,
    /// Whatever is reserved in this pool is also reserved in its parent.
    parent: Option<Arc<Self>>,
    /// The org, if this is an org's child pool.
    org: Option<Org>,
    /// The child pools that are in use, by org.
    children: Mutex<HashMap<Org, Weak<Self>>>,
}

impl Pool {
    pub(in crate::api) fn new(spec: PoolSpec, parent: Option<Arc<Self>>) -> Arc<Self> {
        Arc::new(Self { spec, taken: AtomicUsize::new(0), parent, org: None, children: Mutex::default() })
    }

    pub(in crate::api) fn max(&self) -> usize {
        self.spec.max
    }

    pub(in crate::api) fn allowance(&self) -> usize {
        self.spec.allowance
    }

    pub(in crate::api) fn taken(&self) -> usize {
        self.taken.load(Ordering::Relaxed)
    }

    /// Whether this pool or one of its ancestors is full.
    pub(in crate::api) fn is_exhausted(&self) -> bool {
        self.taken() >= self.spec.max || self.parent.as_deref().is_some_and(Self::is_exhausted)
    }

    /// Whether this pool or one of its ancestors is at least half full.
    fn is_half_full(&self) -> bool {
        self.taken() >= self.spec.max / 2 || self.parent.as_deref().is_some_and(Self::is_half_full)
    }

    /// By how much this pool or one of its ancestors exceeds its limit.
    pub(in crate::api) fn excess(&self) -> usize {
        self.taken().saturating_sub(self.spec.max).max(self.parent.as_deref().map_or(0, Self::excess))
    }

    /// An empty reservation, to be resized.
    pub(in crate::api) fn reservation(self: &Arc<Self>) -> Reservation {
        Reservation { pool: Arc::clone(self), taken: 0, org: None }
    }

    /// An empty reservation that counts against the child pool of `org`.
    pub(in crate::api) fn reservation_for(self: &Arc<Self>, org: &Org) -> Reservation {
        Reservation { pool: Arc::clone(self), taken: 0, org: Some(org.clone()) }
    }

    /// The child pool of `org`, which is created if none is in use.
    pub(in crate::api) fn child_for(self: &Arc<Self>, org: Org) -> Arc<Self> {
        let mut children = self.children.lock();
        children.get(&org).and_then(Weak::upgrade).unwrap_or_else(|| {
            let child = Arc::new(Self {
                spec: PoolSpec { max: self.spec.org_max, ..self.spec },
                taken: AtomicUsize::new(0),
                parent: Some(Arc::clone(self)),
                org: Some(org.clone()),
                children: Mutex::default(),
            });
            children.retain(|_, child| child.strong_count() > 0);
            children.insert(org, Arc::downgrade(&child));
            child
        })
    }

    /// Reserves all of `amount`, or fails and reserves nothing.
    pub(in crate::api) fn take(&self, amount: usize) -> Result<(), ApiError> {
        let add_if_it_fits = |taken: usize| taken.checked_add(amount).filter(|taken| *taken <= self.spec.max);
        self.taken.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add_if_it_fits).map_err(|_| self.refusal())?;
        let taken_in_parent = self.parent.as_ref().map_or(Ok(()), |parent| parent.take(amount));
        if taken_in_parent.is_err() {
            self.taken.fetch_sub(amount, Ordering::Relaxed);
        }
        taken_in_parent
    }

    /// Like `take`, but never fails: it counts `amount` even beyond the limit, as for memory that is already in use.
    pub(in crate::api) fn force_take(&self, amount: usize) {
        if let Some(parent) = &self.parent {
            parent.force_take(amount);
        }
        self.taken.fetch_add(amount, Ordering::Relaxed);
    }

    pub(in crate::api) fn release(&self, amount: usize) {
        self.taken.fetch_sub(amount, Ordering::Relaxed);
        if let Some(parent) = &self.parent {
            parent.release(amount);
        }
    }

    /// The error for a reservation that does not fit.
    pub(in crate::api) fn refusal(&self) -> ApiError {
        let PoolSpec { what, max, .. } = self.spec;
        let scope = if self.org.is_some() { " for one org" } else { "" };
        ApiError::Busy(format!(
            "{what} take up all of the {max} bytes that they may{scope} ([node] memory_max); try again"
        ))
    }
}

/// The reservation of one connection or request. Dropping it releases the reservation.
#[derive(Debug)]
pub(in crate::api) struct Reservation {
    pool: Arc<Pool>,
    /// How much it has taken from the pool. The allowance is not included.
    taken: usize,
    /// The org that the reservation is for, until it first grows. From then on `pool` is that org's child pool.
    org: Option<Org>,
}

impl Reservation {
    pub(in crate::api) fn taken(&self) -> usize {
        self.taken
    }

    /// Resizes the reservation to cover `bytes`. On error it is unchanged.
    pub(in crate::api) fn resize(&mut self, bytes: usize) -> Result<(), ApiError> {
        let needed = bytes.saturating_sub(self.pool.spec.allowance).next_multiple_of(STEP_BYTES);
        if needed < self.taken {
            self.pool.release(self.taken - needed);
        } else if needed > self.taken {
            if let Some(org) = self.org.take() {
                self.pool = self.pool.child_for(org);
            }
            self.pool.take(needed - self.taken)?;
        }
        self.taken = needed;
        Ok(())
    }

    /// Like `resize`, for memory that is in use already. It may exceed the limits.
    pub(in crate::api) fn force_resize(&mut self, bytes: usize) {
        if self.resize(bytes).is_err() {
            let more = bytes.saturating_sub(self.pool.spec.allowance + self.taken);
            self.pool.force_take(more);
            self.taken += more;
        }
    }

    /// Like `resize`, for memory that its holder can do without. That gets no allowance, and does not grow once a pool is half full.
    pub(in crate::api) fn resize_optional(&mut self, bytes: usize) -> bool {
        let has_room = bytes <= self.taken || !self.pool.is_half_full();
        has_room && self.resize(bytes + self.pool.allowance()).is_ok()
    }

    /// Resizes the reservation, waiting until the deadline for capacity.
    pub(in crate::api) async fn resize_with_deadline(
        &mut self,
        bytes: usize,
        deadline: &Deadline,
    ) -> Result<(), ApiError> {
        loop {
            match self.resize(bytes) {
                Err(_) if !deadline.left().is_zero() => tokio::time::sleep(POLL_INTERVAL).await,
                resized => return resized,
            }
        }
    }

    /// Wraps `bytes` so that they keep this reservation until the last of them is sent.
    pub(in crate::api) fn attach_to(self, bytes: Bytes) -> Bytes {
        if self.taken == 0 { bytes } else { attach_reservation(bytes, self) }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.taken > 0 {
            self.pool.release(self.taken);
        }
    }
}

/// Wraps `bytes` so that `reservation` lives until the last of them is sent.
pub(in crate::api) fn attach_reservation(
    bytes: impl AsRef<[u8]> + Send + 'static,
    reservation: impl Send + 'static,
) -> Bytes {
    struct BytesWithReservation<B, S>(B, S);

    impl<B: AsRef<[u8]>, S> AsRef<[u8]> for BytesWithReservation<B, S> {
        fn as_ref(&self) -> &[u8] {
            self.0.as_ref()
        }
    }

    Bytes::from_owner(BytesWithReservation(bytes, reservation))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_counts_against_the_org_the_pool_and_its_parent() {
        // In steps: the parent `all` has 4, each of the pools `first` and `second` has 3, and an org may take 2 of either.
        let all = Pool::new(PoolSpec::new("all", 4 * STEP_BYTES), None);
        let child_of_all = |what| {
            Pool::new(PoolSpec { org_max: 2 * STEP_BYTES, ..PoolSpec::new(what, 3 * STEP_BYTES) }, Some(all.clone()))
        };
        let (first, second, [a, b]) =
            (child_of_all("first"), child_of_all("second"), ["a", "b"].map(|org| Org::parse(org).unwrap()));
        let mut held = first.reservation_for(&a);
        held.resize(2 * STEP_BYTES).unwrap();
        // Org a holds 2 steps of `first`. The three requests below exceed, in turn, the limits of the org, the pool and the parent. Each
        // error names the pool that is full.
        let refusal =
            |mut reservation: Reservation, steps| reservation.resize(steps * STEP_BYTES).unwrap_err().to_string();
        assert!(
            refusal(first.reservation_for(&a), 1)
                .contains("first take up all of the 32768 bytes that they may for one org")
        );
        assert!(refusal(first.reservation_for(&b), 2).contains("first take up all of the 49152 bytes"));
        assert!(
            refusal(second.reservation(), 3)
                .contains("all take up all of the 65536 bytes that they may ([node] memory_max)")
        );
        assert_eq!([&all, &first, &second].map(|pool| pool.taken() / STEP_BYTES), [2, 2, 0]);
        drop(held);
        assert_eq!(all.taken(), 0);
    }

    #[test]
    fn reservations_never_exceed_the_pool_and_are_released_on_drop() {
        let pool = Pool::new(PoolSpec { allowance: ALLOWANCE_BYTES, ..PoolSpec::new("tests", 4 * STEP_BYTES) }, None);
        let (mut a, mut b) = (pool.reservation(), pool.reservation());
        assert!(a.resize(ALLOWANCE_BYTES).is_ok() && b.resize(1).is_ok());
        assert_eq!(pool.taken.load(Ordering::Relaxed), 0, "bytes within the allowance must not count against the pool");
        assert!(a.resize(ALLOWANCE_BYTES + 3 * STEP_BYTES).is_ok());
        assert!(matches!(b.resize(ALLOWANCE_BYTES + STEP_BYTES + 1), Err(ApiError::Busy(_))));
        assert!(b.resize(ALLOWANCE_BYTES + 1).is_ok());
        assert!(a.resize(usize::MAX / 2).is_err() && a.resize(ALLOWANCE_BYTES + 3 * STEP_BYTES).is_ok());
        assert!(a.resize(0).is_ok() && b.resize(ALLOWANCE_BYTES + 4 * STEP_BYTES).is_ok());
        drop((a, b));
        assert_eq!(pool.taken.load(Ordering::Relaxed), 0);
    }
}
