//! The time by which values expire.
//!
//! `.outrigger/lead`: the clock offset, as a number in text: by how many seconds the times in the shard files are ahead of the date.
//! The file exists only once clocks have been stepped.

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
    /// The time by which values expire on this node, in Unix nanoseconds. In a cluster it runs on steadily when clocks are set,
    /// and differs from the date from then on. It never lags behind the ballots that this node knows.
    #[must_use]
    pub fn time(&self) -> i64 {
        self.context.time()
    }

    /// How far that time is ahead of the date.
    pub(crate) fn clock_offset(&self) -> ClockOffset {
        self.context.clock_offset()
    }

    /// Whether that time may still turn out to be far from the cluster's.
    pub(crate) fn is_time_in_doubt(&self) -> bool {
        self.context.expiries.clock.read().as_ref().is_some_and(|clock| clock.is_in_doubt())
    }

    /// Values expire by this clock from now on.
    pub(crate) fn expire_by(&self, clock: Arc<SteadyClock>) {
        *self.context.expiries.clock.write() = Some(clock);
    }

    /// Sets the correction of the system clock, in nanoseconds, and the highest known ballot.
    pub fn set_time(&self, correction: i64, reached: Ballot) {
        self.context.expiries.correction.store(correction, Ordering::Relaxed);
        self.context.expiries.reached.store(reached.nanos(), Ordering::Relaxed);
    }

    /// Takes the shards with pages that have changed since their last scan for orphaned pages.
    pub(crate) fn take_shards_to_sweep(&self) -> std::collections::BTreeSet<ShardId> {
        std::mem::take(&mut *self.context.sweeps.lock())
    }

    /// The shards that hold expired values, or may.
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

    /// The last saved clock offset. A node also starts without it, and learns the offset from its peers or its journal.
    /// Blocking.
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
