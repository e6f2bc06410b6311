//! The memory budget of scripts, transactions and other large commands. Memory is reserved before it is allocated.
//!
//! A command declares what it is about to hold. If the pool lacks that much, the command stops with [`Stop::NeedsMemory`], releases all its
//! memory, waits for a larger reservation, and runs again. So commands cannot deadlock. Commands that need much memory wait in one queue,
//! and no other large command overtakes them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::budget::{Deadline, Stop};
use super::fair::FairSemaphore;
use super::pool::{CHECK_EVERY, Pool, Reservation};
use crate::api::error::ApiError;
use crate::memory::MemoryBounds;
use crate::types::Org;

/// How many copies replication makes of a transaction's rows: for the peers, the journal and the file.
pub(in crate::api) const REPLICATION_COPIES: usize = 4;
/// A command that needs no more than the pool's size divided by this does not queue.
const SMALL_DIVISOR: usize = 40;
/// How long the first command in the queue waits while no other command holds work memory. In that case the memory is used by other
/// clients' input, replies or subscriptions, which may never be released.
const IDLE_WAIT_MAX: Duration = Duration::from_secs(2);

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

const USES: usize = MemoryUse::Replication as usize + 1;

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
    pub(in crate::api) fn memory(self: &Arc<Self>) -> WorkMemory {
        WorkMemory(self.bounds.limit.map(|_| {
            let held = HeldWork {
                share: self.pool.reservation(),
                uses: [0; USES],
                reserved: 0,
                refused_bytes: None,
                has_large_script: false,
            };
            Arc::new((Arc::clone(self), Mutex::new(held)))
        }))
    }

    fn is_large(&self, bytes: usize) -> bool {
        bytes > self.pool.max() / SMALL_DIVISOR
    }
}

/// One request's reservation in the pool, held until its last clone is dropped. Without a memory limit nothing is counted.
#[derive(Debug, Clone)]
pub(in crate::api) struct WorkMemory(Option<Arc<(Arc<WorkPool>, Mutex<HeldWork>)>>);

#[derive(Debug)]
struct HeldWork {
    share: Reservation,
    /// The peak bytes of each `MemoryUse`.
    uses: [usize; USES],
    reserved: usize,
    /// The size of the reservation that was refused. All further ones fail until the command has waited, so that it cannot ignore a
    /// refusal.
    refused_bytes: Option<usize>,
    /// The script has run out of the small amount of memory that scripts get first.
    has_large_script: bool,
}

impl HeldWork {
    fn reserve(&mut self, bytes: usize) -> Result<(), ApiError> {
        self.share.resize(bytes).map(|()| self.reserved = bytes)
    }
}

impl WorkMemory {
    /// Raises the reservation to cover `bytes` for this use. Fails with `Stop::NeedsMemory` if the command has to wait for memory, and
    /// with an error if its rows, elements or pages exceed what any command may hold.
    pub(in crate::api) fn reserve(&self, what: MemoryUse, bytes: usize) -> Result<(), Stop> {
        let Some((work, held)) = self.0.as_deref() else { return Ok(()) };
        let max = work.bounds.held;
        if bytes > max && matches!(what, MemoryUse::Rows | MemoryUse::Elements | MemoryUse::Pages) {
            return Err(Stop::Failed(ApiError::TooLarge(format!(
                "a command holds at most {max} bytes of values or elements ([node] memory_max); nothing was written: take fewer at once"
            ))));
        }
        let held = &mut *held.lock();
        if let Some(most) = held.uses.get_mut(what as usize) {
            *most = bytes.max(*most);
        }
        // Reserve the sum of the peaks of all uses, capped at the most that one request may reserve.
        let total = held.uses.into_iter().fold(0, usize::saturating_add).min(work.bounds.request_work);
        if held.refused_bytes.is_none() && total > held.reserved {
            // A command that is becoming large must not overtake those in the queue.
            let would_overtake =
                work.is_large(total) && !work.is_large(held.reserved) && work.queued.load(Ordering::Relaxed) > 0;
            held.refused_bytes = (would_overtake || held.reserve(total).is_err()).then_some(total);
        }
        held.refused_bytes.map_or(Ok(()), |_| Err(Stop::NeedsMemory))
    }

    /// The bytes by which a script's Lua state may grow, and whether that is the maximum for any script.
    pub(in crate::api) fn for_script(&self) -> (usize, bool) {
        let Some((work, held)) = self.0.as_deref() else { return (MemoryBounds::UNLIMITED.script, true) };
        let bytes = if held.lock().has_large_script { work.bounds.script } else { work.bounds.script_first };
        (bytes, bytes == work.bounds.script)
    }

    /// Records that the script needs more memory than it was given in this attempt.
    pub(in crate::api) fn ask_for_large_script(&self) {
        if let Some((work, held)) = self.0.as_deref() {
            let held = &mut *held.lock();
            (held.has_large_script, held.refused_bytes) = (true, held.refused_bytes.max(Some(work.bounds.script)));
        }
    }

    /// Shrinks the reservation to at most `bytes`, and resets the recorded uses.
    pub(in crate::api) fn shrink_to(&self, bytes: usize) {
        if let Some((_, held)) = self.0.as_deref() {
            let held = &mut *held.lock();
            held.uses = [0; USES];
            // Shrinking cannot fail.
            let _ = held.reserve(bytes.min(held.reserved));
        }
    }

    /// After [`Stop::NeedsMemory`]: waits for twice what was lacking, so that a command runs again a few times at most.
    pub(in crate::api) async fn wait(&self, org: &Org, deadline: &Deadline) -> Result<(), ApiError> {
        let refused_bytes = self.0.as_deref().and_then(|(_, held)| held.lock().refused_bytes);
        self.wait_for(refused_bytes.unwrap_or(0).saturating_mul(2), org, deadline).await
    }

    /// Releases the current reservation, and waits for one of `bytes`.
    pub(in crate::api) async fn wait_for(&self, bytes: usize, org: &Org, deadline: &Deadline) -> Result<(), ApiError> {
        let Some((work, held)) = self.0.as_deref() else { return Ok(()) };
        self.shrink_to(0);
        let bytes = bytes.min(work.bounds.request_work);
        let reserved = async {
            // Large commands go one at a time, and only the first polls the pool. Small ones poll without queueing.
            let _queued = work.is_large(bytes).then(|| QueuedWork::new(work));
            let _permit = if work.is_large(bytes) { Some(work.queue.take(Some(org)).await) } else { None };
            let mut idle = Duration::ZERO;
            loop {
                let reserved = held.lock().reserve(bytes);
                idle = if work.pool.taken() == 0 { idle + CHECK_EVERY } else { Duration::ZERO };
                if reserved.is_ok() || idle > IDLE_WAIT_MAX {
                    return reserved;
                }
                tokio::time::sleep(CHECK_EVERY).await;
            }
        };
        tokio::time::timeout(deadline.left(), reserved).await.map_err(|_| work.pool.refusal())??;
        held.lock().refused_bytes = None;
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
        let [first, second, later, small] = [(); 4].map(|()| pools.work.memory());
        first.reserve(MemoryUse::Rows, 100 * MIB).unwrap();
        second.reserve(MemoryUse::Rows, 100 * MIB).unwrap();
        assert_eq!(second.reserve(MemoryUse::Replication, 400 * MIB), Err(Stop::NeedsMemory));
        // After one refusal, even a single byte is refused until the command has waited.
        assert_eq!(second.reserve(MemoryUse::Rows, 1), Err(Stop::NeedsMemory), "until it has waited");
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
        assert_eq!(second.reserve(MemoryUse::Replication, usize::MAX), Ok(()), "the largest runs alone");
        let refusal = later.wait(&org, &deadline).await.unwrap_err();
        assert!(matches!(refusal, ApiError::Busy(why) if why.contains("memory_max")));
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_fails_early_if_the_memory_is_not_held_by_other_commands() {
        let (pools, org, deadline) = start();
        // Subscribers' unread messages take the memory. The wait must fail after about `IDLE_WAIT_MAX`, long before the deadline.
        pools.mailboxes.add(400 * MIB);
        let waited =
            tokio::time::timeout(2 * IDLE_WAIT_MAX, pools.work.memory().wait_for(200 * MIB, &org, &deadline)).await;
        assert!(matches!(waited, Ok(Err(_))));
    }
}
