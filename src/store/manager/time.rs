//! The store's *expiry time*, which is the "now" that expiry times of values are compared with, and the shards that are due for cleanup.
//!
//! The expiry time is not simply the system's date. If an operator sets the clocks, values must not expire early or late, so a cluster's
//! time runs on steadily. The *clock offset* is how far it is ahead of the date from then on.
//! The offset is saved in the file `.outrigger/lead`, as a number of seconds in text. The file exists only once clocks have been set.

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
    /// The expiry time of this node, in Unix nanoseconds. In a cluster it runs on steadily when clocks are set, and differs from the
    /// date from then on. Ballots are timestamps too, and the expiry time is never earlier than a ballot that this node knows.
    #[must_use]
    pub fn time(&self) -> i64 {
        self.context.time()
    }

    /// How far the expiry time is ahead of the system's date.
    pub(crate) fn clock_offset(&self) -> ClockOffset {
        self.context.clock_offset()
    }

    /// Whether this node's expiry time may still turn out to be far from the cluster's. False for a store without a cluster.
    pub(crate) fn is_time_in_doubt(&self) -> bool {
        self.context.expiries.clock.read().as_ref().is_some_and(|clock| clock.is_in_doubt())
    }

    /// Takes the expiry time from `clock`, the cluster's steady clock, instead of the system clock from now on.
    pub(crate) fn expire_by(&self, clock: Arc<SteadyClock>) {
        *self.context.expiries.clock.write() = Some(clock);
    }

    /// Adjusts the expiry time. `correction`, in nanoseconds, is added to the clock's reading. `reached` is the highest known ballot,
    /// whose timestamp is a lower bound on the result.
    pub fn set_time(&self, correction: i64, reached: Ballot) {
        self.context.expiries.correction.store(correction, Ordering::Relaxed);
        self.context.expiries.reached.store(reached.nanos(), Ordering::Relaxed);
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
        let first = self.context.expiries.first.lock();
        let mut shards: Vec<_> =
            first.iter().filter(|(_, e)| e.is_past(time)).map(|(shard, _)| shard.clone()).collect();
        // Sorted, because the simulation needs a deterministic order.
        shards.sort_unstable();
        shards
    }

    /// Whether a value that expires was committed since the start, or found in a file that was opened.
    pub(crate) fn has_met_expiring(&self) -> bool {
        self.context.expiries.has_met_any.load(Ordering::Relaxed)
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
        let draft = path.with_extension("new");
        let write = || {
            let file = config.disk.create(&draft)?;
            file.write_at(format!("{}\n", clock_offset.seconds()).as_bytes(), 0)?;
            file.sync()?;
            config.disk.rename(&draft, &path)?;
            config.disk.sync_directory(&config.root_dir.join(OWN_DIRECTORY))
        };
        write().map_err(|source| Error::io("writing", &path, source))
    }

    fn clock_offset_path(&self) -> PathBuf {
        self.context.config.root_dir.join(OWN_DIRECTORY).join("lead")
    }
}
