//! The store's *expiry clock*, by which values expire, and the shards that are due for cleanup.
//!
//! The expiry clock is not simply the system's clock. If an operator sets the system clocks forward or back, values must not expire early
//! or late. So a cluster's clock runs on steadily, and differs from the system's afterwards. That difference is the *clock offset*.
//!
//! The offset is saved in the file `.outrigger/lead`, as a number of seconds in text. The file exists only once system clocks have been
//! set.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Store;
use crate::clock::{ClockOffset, SteadyClock};
use crate::disk;
use crate::store::Error;
use crate::store::directory::files::OWN_DIRECTORY;
use crate::types::{Ballot, ShardId};

/// The largest plausible clock offset: 150 years.
const OFFSET_SECONDS_MAX: u64 = 150 * 365 * 24 * 3600;

impl Store {
    /// The present time on the expiry clock, in Unix nanoseconds. Ballots are timestamps too, and it is never earlier than a ballot that
    /// this node knows.
    #[must_use]
    pub fn time(&self) -> i64 {
        self.context.time()
    }

    /// How far the cluster's clock is ahead of the system's.
    pub(crate) fn clock_offset(&self) -> ClockOffset {
        self.context.clock_offset()
    }

    /// Whether this node's expiry clock may still turn out to be far from the cluster's. False for a store without a cluster.
    pub(crate) fn is_time_in_doubt(&self) -> bool {
        self.context.expiry_clock.cluster_clock.read().as_ref().is_some_and(|clock| clock.is_in_doubt())
    }

    /// Makes the expiry clock follow the cluster's steady clock instead of the system's.
    pub(crate) fn use_cluster_clock(&self, clock: Arc<SteadyClock>) {
        *self.context.expiry_clock.cluster_clock.write() = Some(clock);
    }

    /// Adjusts the expiry clock. `correction_nanos` is added to each reading; a node passes 0, as its clock includes the clock offset. The
    /// timestamp in `highest_ballot` is a lower bound on each reading.
    pub fn set_time(&self, correction_nanos: i64, highest_ballot: Ballot) {
        self.context.expiry_clock.correction_nanos.store(correction_nanos, Ordering::Relaxed);
        self.context.expiry_clock.highest_ballot_nanos.store(highest_ballot.nanos(), Ordering::Relaxed);
    }

    /// Returns and clears the set of shards that are due for a *sweep*: a scan for pages of large collections whose key is gone. A shard
    /// with pages is due once it has changed since its last sweep.
    pub(crate) fn take_shards_to_sweep(&self) -> std::collections::BTreeSet<ShardId> {
        std::mem::take(&mut *self.context.sweeps.lock())
    }

    /// The shards that may hold expired values, because the earliest expiry noted for them has passed.
    #[must_use]
    pub fn shards_with_expired(&self) -> Vec<ShardId> {
        let time = self.context.time();
        let earliest = self.context.expiries.earliest_by_shard.lock();
        let mut shards: Vec<_> =
            earliest.iter().filter(|(_, expiry)| expiry.is_past(time)).map(|(shard, _)| shard.clone()).collect();
        // Sorted, because the simulation needs a deterministic order.
        shards.sort_unstable();
        shards
    }

    /// Whether a value that expires was committed since the start, or found in a file that was opened.
    pub(crate) fn has_seen_ttl(&self) -> bool {
        self.context.expiries.has_seen_any.load(Ordering::Relaxed)
    }

    /// The last saved clock offset, or zero if its file is missing or unreadable. The node then learns the offset from its peers or its
    /// journal. Blocking.
    pub(crate) fn saved_clock_offset(&self) -> ClockOffset {
        let path = self.clock_offset_path();
        let read = || {
            let bytes = disk::read(&*self.context.config.disk.open(&path)?)?;
            let seconds = String::from_utf8_lossy(&bytes).trim().parse::<i64>().ok();
            let seconds = seconds.filter(|seconds| seconds.unsigned_abs() <= OFFSET_SECONDS_MAX);
            seconds.map(ClockOffset::of_seconds).ok_or_else(|| io::Error::other("want a number of seconds"))
        };
        read().unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, path = %path.display(), "the cluster's clock offset counts as 0");
            }
            ClockOffset::NONE
        })
    }

    /// Durably saves the clock offset. Blocking.
    pub(crate) fn save_clock_offset(&self, clock_offset: ClockOffset) -> Result<(), Error> {
        let (config, path) = (&self.context.config, self.clock_offset_path());
        let temp_path = path.with_extension("new");
        let write = || {
            let file = config.disk.create(&temp_path)?;
            file.write_at(format!("{}\n", clock_offset.seconds()).as_bytes(), 0)?;
            file.sync()?;
            config.disk.rename(&temp_path, &path)?;
            config.disk.sync_directory(&config.root_dir.join(OWN_DIRECTORY))
        };
        write().map_err(|source| Error::io("writing", &path, source))
    }

    fn clock_offset_path(&self) -> PathBuf {
        self.context.config.root_dir.join(OWN_DIRECTORY).join("lead")
    }
}
