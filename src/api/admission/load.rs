//! Limits the bytes that are being replicated at once. Orgs share the node's limit as [fair permits](super::fair), one per byte.
//!
//! The driver, the journal and the links to peers serve requests in FIFO order. So *heavy* (large) commands wait here, where they block
//! nothing else. A command's size is estimated as the bytes that it sends or that its keys hold on this node, whichever is more. A *light*
//! (small) command never waits.
//!
//! An org's limit shrinks while heavy commands are slow, and grows back while they are fast. On a slow link or disk, the full limit would
//! make rounds resend their values, and so get slower still.
//!
//! A command must not wait here while it holds another `LoadPermit`. `execution/attempts/` has the order in which a batch acquires this
//! permit and its other resources.

use std::sync::Arc;
use std::time::Duration;

use super::budget::Deadline;
use super::fair::{FairPermit, FairSemaphore};
use super::pools::Pools;
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::Consistency;
use crate::clock::Clock;
use crate::memory::MemoryBounds;
use crate::replication::Replicator;
use crate::replication::register::LEGACY_ROUND_KEYS_MAX;
use crate::store::Store;
use crate::store::transaction::{KEY_COST_BYTES, SMALL_KEYS_MAX};
use crate::store::update::Writes;
use crate::types::{Key, Org, ShardId};

/// The value of `Load::org_bytes_max` on a node without a memory limit. Other modules use it to bound a connection's pipeline.
pub(in crate::api) const ORG_BYTES_MAX: usize = MemoryBounds::UNLIMITED.org_load;
/// The minimum to which an org's limit shrinks.
const ORG_BYTES_MIN: usize = 512 * 1024;
/// A command is slow if it takes longer than the default timeout divided by this. For a timeout of 2 s that is 400 ms, the time after which
/// a round resends its requests.
const SLOW_TIMEOUT_DIVISOR: u32 = 5;
/// A command up to this size is light: sending its bytes costs less than the fixed work of its Paxos round.
const LIGHT_BYTES_MAX: usize = 4 * 1024;
/// The estimate for a row whose size is unknown.
pub(in crate::api) const GUESSED_BYTES: usize = 64 * 1024;
/// The most that the guesses for all rows of one command add up to.
const GUESSED_TOTAL_BYTES_MAX: usize = ORG_BYTES_MIN;
/// If a command has several keys and their rows are heavy, the rows' bytes count this many times. They are sent in the replicas' promises,
/// in the bundle, and often in the new values.
pub(in crate::api) const MULTI_KEY_ROW_FACTOR: usize = 3;
/// How many threads look up row sizes in slow files. One org gets half of them, which leaves each shard a connection for the driver.
const SIZE_LOOKUPS_MAX: usize = 6;
/// The label of those threads' permits in the metrics.
const SIZE_LOOKUPS_GAUGE_LABEL: &str = "weighers";
/// The name of the wait for admission in traces.
const ADMISSION_SPAN_NAME: &str = "wait for room";
/// How long a heavy write waits while writes to the shard files fall behind, and how often it checks them.
const THROTTLE_WAIT_MAX: Duration = Duration::from_secs(1);
const THROTTLE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// See the [module](self).
pub(in crate::api) struct Load {
    store: Arc<Store>,
    replicator: Arc<dyn Replicator>,
    clock: Arc<dyn Clock>,
    timeout_default: Duration,
    timeout_max: Duration,
    /// One permit per byte, for the commands that need a quorum.
    quorum: FairSemaphore,
    /// Local writes have their own limit: they must not wait behind commands that wait for a quorum.
    local: FairSemaphore,
    /// Permits for the threads that look up row sizes in files.
    size_lookups: FairSemaphore,
}

/// What a command is about to ask of the replicator.
#[derive(Clone, Copy)]
pub(in crate::api) struct Demand<'a> {
    pub(in crate::api) shard: &'a ShardId,
    pub(in crate::api) keys: &'a [Key],
    /// The bytes that the command sends, or is known to store.
    pub(in crate::api) bytes: usize,
    /// What the command writes. Only one that writes values is slowed down while the store falls behind.
    pub(in crate::api) writes: Writes,
    pub(in crate::api) consistency: Consistency,
    /// The timeout that the client gave, if any.
    pub(in crate::api) timeout: Option<Duration>,
}

/// A command's admission permit. The command's bytes count as in flight until it is dropped.
pub(in crate::api) struct LoadPermit {
    /// Only a heavy command holds fair permits.
    permit: Option<FairPermit>,
    /// The time after which replication counts as slow. `None` while the command computes, which says nothing about links and disks.
    slow_after: Option<Deadline>,
    bytes: usize,
    /// The share of `bytes` that stands for the number of the keys.
    key_overhead: usize,
    org_bytes_max: usize,
    /// The time that the command has left after admission.
    pub(in crate::api) timeout: Duration,
}

impl LoadPermit {
    pub(in crate::api) fn is_heavy(&self) -> bool {
        self.permit.is_some()
    }

    pub(in crate::api) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The estimated size of the command's keys and values alone.
    pub(in crate::api) fn payload_bytes(&self) -> usize {
        self.bytes - self.key_overhead
    }

    /// Releases the permits, for a command that is about to wait again.
    pub(in crate::api) fn release(&mut self) {
        self.permit = None;
    }

    /// Stops timing the command, because it computes before it proposes. It is timed again when it is about to propose.
    pub(in crate::api) fn without_timing(mut self) -> Self {
        self.slow_after = None;
        self
    }
}

impl Drop for LoadPermit {
    fn drop(&mut self) {
        let Some((permit, slow_after)) = self.permit.take().zip(self.slow_after.take()) else { return };
        let is_slow = slow_after.left().is_zero();
        // Additive increase, multiplicative decrease of the org's limit.
        permit.release_and_adjust_limit(|limit| {
            let adjusted = if is_slow { limit / 2 } else { limit + self.bytes / 8 };
            adjusted.clamp(ORG_BYTES_MIN, self.org_bytes_max)
        });
    }
}

pub(in crate::api) fn is_heavy(bytes: usize) -> bool {
    bytes > LIGHT_BYTES_MAX
}

/// What the number of its keys adds to the size of a command.
fn key_overhead_bytes(keys: usize) -> usize {
    if keys > SMALL_KEYS_MAX { keys * KEY_COST_BYTES } else { 0 }
}

impl Load {
    pub(in crate::api) fn new(
        pools: &Pools,
        store: Arc<Store>,
        replicator: Arc<dyn Replicator>,
        clock: Arc<dyn Clock>,
        timeout_default: Duration,
        timeout_max: Duration,
    ) -> Self {
        let bytes_max = 2 * store.memory().org_load;
        let quorum = pools.permits("quorum_load_bytes", bytes_max);
        let local = pools.permits("local_load_bytes", bytes_max);
        let size_lookups = pools.permits(SIZE_LOOKUPS_GAUGE_LABEL, SIZE_LOOKUPS_MAX);
        Self { store, replicator, clock, timeout_default, timeout_max, quorum, local, size_lookups }
    }

    /// Waits until the command may start. A timeout given by the client includes this wait. The default timeout starts after it.
    pub(in crate::api) async fn admit(&self, demand: Demand<'_>) -> Result<LoadPermit, ApiError> {
        self.admit_with_known_size(demand, None).await
    }

    /// [`Load::admit`] for a caller that may already know how many bytes the keys hold (`current_bytes`).
    pub(in crate::api) async fn admit_with_known_size(
        &self,
        demand: Demand<'_>,
        current_bytes: Option<usize>,
    ) -> Result<LoadPermit, ApiError> {
        let timeout = demand.timeout.unwrap_or(self.timeout_default).min(self.timeout_max);
        let estimate = match current_bytes {
            Some(current_bytes) => Some(self.estimate_from(demand, current_bytes)),
            None => self.try_estimate_size(demand),
        };
        match estimate {
            Some(bytes) if !is_heavy(bytes) => Ok(self.load_permit(demand, bytes, None, timeout)),
            // Boxed, so that the futures of light commands stay small.
            _ => Box::pin(self.admit_with_waiting(demand, estimate, timeout)).await,
        }
    }

    /// Called before a command proposes, once its real size is known. If it is heavy and more than twice its admitted size, it waits for
    /// admission again. A heavy command is timed from here on.
    pub(in crate::api) async fn readmit_if_larger(
        &self,
        load_permit: &mut LoadPermit,
        demand: Demand<'_>,
    ) -> Result<(), ApiError> {
        if is_heavy(demand.bytes) && demand.bytes / 2 > load_permit.bytes {
            load_permit.permit = None;
            *load_permit = self.admit(demand).await?;
        }
        load_permit.slow_after = load_permit.is_heavy().then(|| self.start_timing());
        Ok(())
    }

    /// No heavy command of an org starts while this many of its bytes are in flight. The limit for all orgs together is twice that.
    fn org_bytes_max(&self) -> usize {
        self.store.memory().org_load
    }

    /// The deadline after which a command's replication counts as slow.
    fn start_timing(&self) -> Deadline {
        Deadline::after(&self.clock, self.timeout_default / SLOW_TIMEOUT_DIVISOR)
    }

    /// Whether any command of `org` is waiting for admission.
    pub(in crate::api) fn is_congested(&self, org: &Org) -> bool {
        self.quorum.is_waited_for(org) || self.local.is_waited_for(org)
    }

    /// The command's size estimate, if that takes only a few lookups and no waiting for a file.
    pub(in crate::api) fn try_estimate_size(&self, demand: Demand<'_>) -> Option<usize> {
        if !self.replicator.has_or_is_fetching_copy(demand.shard) {
            return Some(self.estimate_from(demand, 0));
        }
        if demand.keys.len() > SMALL_KEYS_MAX {
            return None;
        }
        let local_bytes: Option<usize> = demand.keys.iter().map(|key| self.store.value_size(demand.shard, key)).sum();
        Some(self.estimate_from(demand, local_bytes?))
    }

    /// The size estimate of a command whose keys hold `local_bytes` on this node.
    fn estimate_from(&self, demand: Demand<'_>, local_bytes: usize) -> usize {
        let key_count = demand.keys.len();
        let stored_bytes = if key_count > 1 && is_heavy(local_bytes) {
            local_bytes.saturating_mul(MULTI_KEY_ROW_FACTOR)
        } else if local_bytes == 0 && !self.replicator.has_copy(demand.shard) {
            // Without a copy of the shard, the size of the rows can only be guessed, best by what they were last.
            let shard = self.store.loaded_shard(demand.shard).filter(|_| key_count <= SMALL_KEYS_MAX);
            let last_bytes = |key| Some(shard.as_ref()?.remote_row(key)?.row.map_or(0, |row| row.op.value_bytes()));
            demand
                .keys
                .iter()
                .map(last_bytes)
                .sum::<Option<usize>>()
                .unwrap_or((GUESSED_BYTES * key_count).min(GUESSED_TOTAL_BYTES_MAX))
        } else {
            local_bytes
        };
        demand.bytes.max(stored_bytes) + key_overhead_bytes(key_count)
    }

    /// The command's size estimate, reading the shard's file on another thread if necessary.
    async fn estimate_from_file(&self, demand: Demand<'_>) -> Result<usize, ApiError> {
        let open =
            async || self.store.get(demand.shard).await.map_err(|error| ApiError::from_store(error, Written::No));
        // Open the file before taking a permit, as a locked file takes seconds. Do not hold it while waiting, as few files may be open.
        open().await?;
        if let Some(bytes) = self.try_estimate_size(demand) {
            return Ok(bytes);
        }
        self.enlarge_row_cache_if_many_keys(demand);
        let permit = self.size_lookups.take(Some(&demand.shard.org)).await;
        let (shard, keys) = (open().await?, demand.keys.to_vec());
        let local_bytes = crate::blocking::run(move || {
            let _permit = permit;
            keys.iter()
                .map(|key| shard.value_bytes_without_waiting(key).unwrap_or_else(|| shard.value_bytes(key)))
                .sum()
        });
        Ok(self.estimate_from(demand, local_bytes.await.unwrap_or(0)))
    }

    /// A transaction with very many keys gets a larger row cache for a while.
    fn enlarge_row_cache_if_many_keys(&self, demand: Demand<'_>) {
        if demand.keys.len() > LEGACY_ROUND_KEYS_MAX {
            self.store.enlarge_row_cache();
        }
    }

    /// How long a command with this `timeout` may wait for admission.
    fn admission_timeout(&self, demand: Demand<'_>, timeout: Duration) -> Duration {
        // Keep a quarter of the client's timeout for the round: with less, even a healthy cluster would leave the outcome unknown.
        if demand.timeout.is_some() { timeout / 4 * 3 } else { self.timeout_max }
    }

    /// [`Load::estimate_from_file`] with a timeout. A few keys get no more than the command's `timeout`. Many keys may use all of the
    /// `admission_timeout`.
    async fn estimate_with_timeout(
        &self,
        demand: Demand<'_>,
        timeout: Duration,
        admission_timeout: Duration,
    ) -> Result<usize, ApiError> {
        let has_many_keys = demand.keys.len() > SMALL_KEYS_MAX;
        let lookup_timeout = if has_many_keys { admission_timeout } else { timeout.min(admission_timeout) };
        tokio::time::timeout(lookup_timeout, self.estimate_from_file(demand))
            .await
            .map_err(|_| size_lookup_timeout_error(demand.shard, lookup_timeout))?
    }

    /// The slow path of admission: estimates the size if `estimate` is `None`, and waits for permits if the command is heavy.
    async fn admit_with_waiting(
        &self,
        demand: Demand<'_>,
        estimate: Option<usize>,
        timeout: Duration,
    ) -> Result<LoadPermit, ApiError> {
        let _span = crate::traces::span(ADMISSION_SPAN_NAME);
        let client_deadline = demand.timeout.map(|_| Deadline::after(&self.clock, timeout));
        let admission_deadline = Deadline::after(&self.clock, self.admission_timeout(demand, timeout));
        let bytes = match estimate {
            Some(bytes) => bytes,
            None => self.estimate_with_timeout(demand, timeout, admission_deadline.timeout).await?,
        };
        let permit =
            if is_heavy(bytes) { Some(self.acquire_bytes(demand, bytes, &admission_deadline).await?) } else { None };
        let timeout = client_deadline.map_or(timeout, |client_deadline| client_deadline.left());
        Ok(self.load_permit(demand, bytes, permit, timeout))
    }

    /// `bytes` is the estimate for this `demand`.
    fn load_permit(
        &self,
        demand: Demand<'_>,
        bytes: usize,
        permit: Option<FairPermit>,
        timeout: Duration,
    ) -> LoadPermit {
        LoadPermit {
            slow_after: permit.is_some().then(|| self.start_timing()),
            permit,
            bytes,
            key_overhead: key_overhead_bytes(demand.keys.len()),
            org_bytes_max: self.org_bytes_max(),
            timeout,
        }
    }

    /// Waits for one permit per byte. Fails as busy at the deadline `admission_deadline`.
    async fn acquire_bytes(
        &self,
        demand: Demand<'_>,
        bytes: usize,
        admission_deadline: &Deadline,
    ) -> Result<FairPermit, ApiError> {
        let permits = match demand.consistency {
            Consistency::Quorum => &self.quorum,
            Consistency::Local => &self.local,
        };
        // Capped, so that even the largest command leaves capacity for another org.
        let acquired = permits.take_many(Some(&demand.shard.org), bytes.min(self.org_bytes_max()));
        let permit = tokio::time::timeout(admission_deadline.left(), acquired)
            .await
            .map_err(|_| permit_timeout_error(admission_deadline.timeout, self.org_bytes_max()))?;
        // Slow down while the store falls behind: once it is overloaded, it refuses the writes of all orgs.
        let throttle_deadline = Deadline::after(&self.clock, THROTTLE_WAIT_MAX.min(admission_deadline.left()));
        while demand.writes == Writes::Values && self.store.is_falling_behind() && !throttle_deadline.left().is_zero() {
            tokio::time::sleep(THROTTLE_POLL_INTERVAL).await;
        }
        Ok(permit)
    }
}

/// The error if the row sizes could not be looked up in time.
fn size_lookup_timeout_error(shard: &ShardId, within: Duration) -> ApiError {
    ApiError::Busy(format!("the file of {shard} was not read within {within:?}; nothing was written, try again"))
}

/// The error if no permits became free in time.
fn permit_timeout_error(waited: Duration, max: usize) -> ApiError {
    ApiError::Busy(format!(
        "waited {waited:?} behind other commands on large values, of which an org has up to {max} bytes under way; nothing was \
         written: send fewer at once, or try again"
    ))
}
