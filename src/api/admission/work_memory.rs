//! The memory budget of scripts, transactions and other large commands. Memory is reserved before it is allocated.
//!
//! A command declares what it is about to hold. If the pool lacks that much, the command stops with [`Stop::NeedsMemory`], releases all its
//! memory, waits for a larger reservation, and runs again. So commands cannot deadlock. Commands that need much memory wait in one queue,
//! and no other large command overtakes them.
//!
//! The pool has a parent, which also counts the clients' input, replies and subscriptions (`pools.rs`). So a reservation can fail even
//! while no command holds any work memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::budget::{Deadline, Stop};
use super::fair::FairSemaphore;
use super::pool::{POLL_INTERVAL, Pool, Reservation};
use crate::api::error::ApiError;
use crate::memory::MemoryBounds;
use crate::store::transaction::SMALL_KEYS_MAX;
use crate::types::Org;

/// How many copies replication makes of a transaction's rows: for the peers, the journal and the file.
const REPLICATION_COPIES: usize = 4;
/// What a round holds for each row, whatever its value.
const ROUND_BYTES_PER_ROW: usize = 2 * 1024;
/// A command that needs no more than the pool's size divided by this does not queue.
const SMALL_DIVISOR: usize = 40;
/// How long the first command in the queue waits while no other command holds work memory. In that case the memory is used by other
/// clients' input, replies or subscriptions, which may never be released.
const IDLE_WAIT_MAX: Duration = Duration::from_secs(2);

/// The memory that it takes to replicate so many rows, with so many bytes together. The rows of a small transaction do not count.
pub(in crate::api) fn replication_bytes(rows: usize, bytes: usize) -> usize {
    REPLICATION_COPIES.saturating_mul(bytes).saturating_add(rows.saturating_sub(SMALL_KEYS_MAX) * ROUND_BYTES_PER_ROW)
}

/// What a command uses memory for. The peak of each use counts until the command ends.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) enum MemoryUse {
    Rows,
    Elements,
    Pages,
    /// A whole collection as one value, and what is derived from it.
    Copies,
    Script,
    Reply,
    /// The copies that replication makes of a transaction.
    Replication,
}

const USE_COUNT: usize = MemoryUse::Replication as usize + 1;

/// The pool of work memory of one node.
#[derive(Debug)]
pub(in crate::api) struct WorkPool {
    pool: Arc<Pool>,
    bounds: MemoryBounds,
    /// A single permit, held by the command at the head of the queue.
    queue: FairSemaphore,
    /// How many large commands are in the queue.
    queued: AtomicUsize,
}

impl WorkPool {
    pub(in crate::api) fn new(pool: Arc<Pool>, queue: FairSemaphore, bounds: &MemoryBounds) -> Arc<Self> {
        Arc::new(Self { pool, bounds: *bounds, queue, queued: AtomicUsize::new(0) })
    }

    /// An empty reservation for one request, or one batch of commands.
    pub(in crate::api) fn new_reservation(self: &Arc<Self>) -> WorkMemory {
        WorkMemory(self.bounds.limit.map(|_| {
            let state = RequestState {
                reservation: self.pool.reservation(),
                peak_bytes: [0; USE_COUNT],
                reserved_bytes: 0,
                refused_bytes: None,
                needs_full_script_limit: false,
            };
            Arc::new(RequestMemory { work_pool: Arc::clone(self), state: Mutex::new(state) })
        }))
    }

    /// The most that one request may reserve.
    fn request_bytes_max(&self) -> usize {
        self.bounds.request_work
    }

    /// Whether a command that needs this much has to queue.
    fn is_large(&self, bytes: usize) -> bool {
        bytes > self.pool.max() / SMALL_DIVISOR
    }
}

/// One request's reservation in the pool, held until its last clone is dropped. Without a memory limit nothing is counted.
#[derive(Debug, Clone)]
pub(in crate::api) struct WorkMemory(Option<Arc<RequestMemory>>);

#[derive(Debug)]
struct RequestMemory {
    work_pool: Arc<WorkPool>,
    state: Mutex<RequestState>,
}

#[derive(Debug)]
struct RequestState {
    reservation: Reservation,
    /// The size that `reservation` was last resized to.
    reserved_bytes: usize,
    /// The peak of each `MemoryUse`.
    peak_bytes: [usize; USE_COUNT],
    /// The size of the reservation that was refused. All further ones fail until the command has waited, so that it cannot ignore a
    /// refusal.
    refused_bytes: Option<usize>,
    /// The script has exceeded the initial, lower memory limit.
    needs_full_script_limit: bool,
}

impl RequestState {
    fn resize(&mut self, bytes: usize) -> Result<(), ApiError> {
        self.reservation.resize(bytes)?;
        self.reserved_bytes = bytes;
        Ok(())
    }
}

/// The memory limit of one run of a script.
pub(in crate::api) struct ScriptLimit {
    /// The bytes by which the script's Lua state may grow.
    pub(in crate::api) bytes_max: usize,
    /// Whether that is the most that any script gets.
    pub(in crate::api) is_full: bool,
}

impl WorkMemory {
    /// For work that must not be refused, and that something else bounds.
    pub(in crate::api) const UNCOUNTED: Self = Self(None);

    /// Raises the reservation to cover `bytes` for this use. Fails with `Stop::NeedsMemory` if the command has to wait for memory, and
    /// with an error if its rows, elements or pages exceed what any command may hold.
    pub(in crate::api) fn reserve(&self, memory_use: MemoryUse, bytes: usize) -> Result<(), Stop> {
        let Some(RequestMemory { work_pool, state }) = self.0.as_deref() else { return Ok(()) };
        let values_bytes_max = work_pool.bounds.command_data;
        if bytes > values_bytes_max && matches!(memory_use, MemoryUse::Rows | MemoryUse::Elements | MemoryUse::Pages) {
            return Err(Stop::Failed(ApiError::TooLarge(format!(
                "a command holds at most {values_bytes_max} bytes of values or elements ([node] memory_max); nothing was written: \
                 take fewer at once"
            ))));
        }
        let state = &mut *state.lock();
        if let Some(peak) = state.peak_bytes.get_mut(memory_use as usize) {
            *peak = bytes.max(*peak);
        }
        let sum_of_peaks = state.peak_bytes.into_iter().fold(0, usize::saturating_add);
        let needed_bytes = sum_of_peaks.min(work_pool.request_bytes_max());
        if state.refused_bytes.is_none() && needed_bytes > state.reserved_bytes {
            // A command that is becoming large must not overtake those in the queue.
            let becomes_large = work_pool.is_large(needed_bytes) && !work_pool.is_large(state.reserved_bytes);
            let would_overtake = becomes_large && work_pool.queued.load(Ordering::Relaxed) > 0;
            let is_granted = if would_overtake { false } else { state.resize(needed_bytes).is_ok() };
            if !is_granted {
                state.refused_bytes = Some(needed_bytes);
            }
        }
        if state.refused_bytes.is_some() { Err(Stop::NeedsMemory) } else { Ok(()) }
    }

    /// The memory limit for the next run of a script. A script starts with a lower limit than the full one.
    pub(in crate::api) fn script_limit(&self) -> ScriptLimit {
        let Some(RequestMemory { work_pool, state }) = self.0.as_deref() else {
            return ScriptLimit { bytes_max: MemoryBounds::UNLIMITED.script, is_full: true };
        };
        let (initial_limit, full_limit) = (work_pool.bounds.script_first_attempt, work_pool.bounds.script);
        let bytes_max = if state.lock().needs_full_script_limit { full_limit } else { initial_limit };
        ScriptLimit { bytes_max, is_full: bytes_max == full_limit }
    }

    /// Records that the script has exceeded the initial limit. The command has to `wait` for memory, and then gets the full limit.
    pub(in crate::api) fn use_full_script_limit_on_retry(&self) {
        if let Some(RequestMemory { work_pool, state }) = self.0.as_deref() {
            let state = &mut *state.lock();
            state.needs_full_script_limit = true;
            state.refused_bytes = state.refused_bytes.max(Some(work_pool.bounds.script));
        }
    }

    /// Shrinks the reservation to at most `bytes`, and resets the recorded peaks.
    pub(in crate::api) fn shrink_to(&self, bytes: usize) {
        if let Some(RequestMemory { state, .. }) = self.0.as_deref() {
            let state = &mut *state.lock();
            state.peak_bytes = [0; USE_COUNT];
            // Shrinking cannot fail.
            let _ = state.resize(bytes.min(state.reserved_bytes));
        }
    }

    /// After [`Stop::NeedsMemory`]: waits for twice the reservation that was refused, so that a command runs again a few times at most.
    pub(in crate::api) async fn wait(&self, org: &Org, deadline: &Deadline) -> Result<(), ApiError> {
        let refused_bytes = self.0.as_deref().and_then(|request| request.state.lock().refused_bytes);
        self.wait_for(refused_bytes.unwrap_or(0).saturating_mul(2), org, deadline).await
    }

    /// Releases the current reservation, and waits for one of `bytes`.
    pub(in crate::api) async fn wait_for(&self, bytes: usize, org: &Org, deadline: &Deadline) -> Result<(), ApiError> {
        let Some(RequestMemory { work_pool, state }) = self.0.as_deref() else { return Ok(()) };
        self.shrink_to(0);
        let bytes = bytes.min(work_pool.request_bytes_max());
        let reserving = async {
            // Large commands go one at a time, and only the first polls the pool. Small ones poll without queueing.
            let _queued = work_pool.is_large(bytes).then(|| QueuedWork::new(work_pool));
            let _permit = if work_pool.is_large(bytes) { Some(work_pool.queue.take(Some(org)).await) } else { None };
            // For how long no command has held work memory. Meanwhile it is the parent pool that refuses the reservation.
            let mut idle_time = Duration::ZERO;
            loop {
                let result = state.lock().resize(bytes);
                idle_time = if work_pool.pool.taken() == 0 { idle_time + POLL_INTERVAL } else { Duration::ZERO };
                if result.is_ok() || idle_time > IDLE_WAIT_MAX {
                    return result;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(deadline.left(), reserving).await.map_err(|_| work_pool.pool.refusal())??;
        state.lock().refused_bytes = None;
        Ok(())
    }
}

/// Counts a command as queued.
struct QueuedWork<'a>(&'a WorkPool);

impl<'a> QueuedWork<'a> {
    fn new(work: &'a WorkPool) -> Self {
        work.queued.fetch_add(1, Ordering::Relaxed);
        Self(work)
    }
}

impl Drop for QueuedWork<'_> {
    fn drop(&mut self) {
        self.0.queued.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::api::admission::pools::Pools;
    use crate::clock::{Clock, ManualClock};

    const MIB: usize = 1 << 20;

    /// The pools of a node with a memory limit of 1 GiB, an org, and a deadline in a minute.
    fn start() -> (Pools, Org, Deadline) {
        let clock: Arc<dyn Clock> = ManualClock::new(0);
        let pools = Pools::new(&MemoryBounds::of(Some(1 << 30)));
        (pools, Org::parse("a").unwrap(), Deadline::after(&clock, Duration::from_secs(60)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_command_releases_its_memory_and_only_small_ones_overtake_it() {
        let (pools, org, deadline) = start();
        let [first, second, later, small] = [(); 4].map(|()| pools.work.new_reservation());
        first.reserve(MemoryUse::Rows, 100 * MIB).unwrap();
        second.reserve(MemoryUse::Rows, 100 * MIB).unwrap();
        assert_eq!(second.reserve(MemoryUse::Replication, 400 * MIB), Err(Stop::NeedsMemory));
        // After one refusal, even a single byte is refused until the command has waited.
        assert_eq!(second.reserve(MemoryUse::Rows, 1), Err(Stop::NeedsMemory), "a refusal must last until the wait");
        // While `second` waits, it holds nothing: only the memory of `first` is still taken.
        let mut waiting = second.wait(&org, &deadline).boxed();
        assert!((&mut waiting).now_or_never().is_none() && pools.work.pool.taken() <= 100 * MIB);
        // A large command may not overtake it, but a small one may.
        assert_eq!(later.reserve(MemoryUse::Rows, 20 * MIB), Err(Stop::NeedsMemory));
        small.reserve(MemoryUse::Rows, MIB).unwrap();
        drop(first);
        waiting.await.unwrap();
        // A request of any size is capped at the most that one command may reserve, so it succeeds. It leaves too little for `later`, whose
        // wait fails.
        assert_eq!(second.reserve(MemoryUse::Replication, usize::MAX), Ok(()), "a capped request must fit");
        let refusal = later.wait(&org, &deadline).await.unwrap_err();
        assert!(matches!(refusal, ApiError::Busy(why) if why.contains("memory_max")));
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_fails_early_if_the_memory_is_not_held_by_other_commands() {
        let (pools, org, deadline) = start();
        // Subscribers' unread messages take the memory. The wait must fail after about `IDLE_WAIT_MAX`, long before the deadline.
        pools.mailboxes.force_take(400 * MIB);
        let waited =
            tokio::time::timeout(2 * IDLE_WAIT_MAX, pools.work.new_reservation().wait_for(200 * MIB, &org, &deadline))
                .await;
        assert!(matches!(waited, Ok(Err(_))));
    }
}
