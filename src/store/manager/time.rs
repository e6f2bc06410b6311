//! The store's *expiry clock*, by which values expire, and the shards that may hold expired values.
//!
//! Values must not expire early or late if an operator sets the system clocks. So a cluster has a clock of its own (a [`SteadyClock`]),
//! which runs on without a jump. A store without a cluster uses the system's clock in its place.
//!
//! The *clock offset* is how far the cluster's clock is ahead of the system's. It is zero until system clocks are set. From then on it is
//! saved in a file, as a number of seconds in text.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Store;
use crate::clock::{ClockOffset, SteadyClock};
use crate::disk;
use crate::store::Error;
use crate::store::directory::files::OWN_DIRECTORY;
use crate::types::{Ballot, Key, ShardId};

/// The file in `.outrigger/` that holds the clock offset.
pub(crate) const CLOCK_OFFSET_FILE: &str = "lead";
/// The largest plausible clock offset: 150 years.
const OFFSET_SECONDS_MAX: u64 = 150 * 365 * 24 * 3600;

impl Store {
    /// The present time on the expiry clock, in Unix nanoseconds.
    #[must_use]
    pub fn time(&self) -> i64 {
        self.context.time()
    }

    /// How far the cluster's clock is ahead of the system's.
    pub(crate) fn clock_offset(&self) -> ClockOffset {
        self.context.clock_offset()
    }

    /// Whether this node's view of the cluster's clock is unconfirmed, and may be far off. False for a store without a cluster.
    pub(crate) fn is_time_in_doubt(&self) -> bool {
        self.context.expiry_clock.cluster_clock.read().as_ref().is_some_and(|clock| clock.is_in_doubt())
    }

    /// Makes the expiry clock follow the cluster's steady clock instead of the system's.
    pub(crate) fn use_cluster_clock(&self, clock: Arc<SteadyClock>) {
        *self.context.expiry_clock.cluster_clock.write() = Some(clock);
    }

    /// Makes it follow the cluster's clock that another store follows.
    pub(crate) fn use_clock_of(&self, other: &Self) {
        self.context.expiry_clock.cluster_clock.write().clone_from(&other.context.expiry_clock.cluster_clock.read());
    }

    /// See [`SteadyClock::note_logged`].
    pub(crate) fn note_logged(&self, time: i64) {
        self.context.expiry_clock.cluster_clock.read().iter().for_each(|clock| clock.note_logged(time));
    }

    /// Adjusts the expiry clock: `correction_nanos` is added to each reading, and no reading is earlier than the timestamp in
    /// `highest_ballot`. A node never calls this. It is for programs that use the store directly, and for tests.
    pub fn adjust_expiry_clock(&self, correction_nanos: i64, highest_ballot: Ballot) {
        self.context.expiry_clock.correction_nanos.store(correction_nanos, Ordering::Relaxed);
        self.context.expiry_clock.highest_ballot_nanos.store(highest_ballot.nanos(), Ordering::Relaxed);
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

    /// Tells the key's watchers that its value has expired, if it has, before a value of version `upd` replaces it. `successor_of` gives
    /// the ballot that was chosen next after another, if that is known.
    pub(crate) fn report_expiry(
        &self,
        id: &ShardId,
        key: &Key,
        upd: Ballot,
        successor_of: impl FnOnce(Ballot) -> Option<Ballot>,
    ) {
        self.context.feed.push_expiry((id, key), upd, || self.shard(id).visible_version(key), successor_of);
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
        let (path, text) = (self.clock_offset_path(), format!("{}\n", clock_offset.seconds()));
        disk::replace_on(self.disk(), &path, text.as_bytes()).map_err(|source| Error::io("writing", &path, source))
    }

    fn clock_offset_path(&self) -> PathBuf {
        self.context.config.root_dir.join(OWN_DIRECTORY).join(CLOCK_OFFSET_FILE)
    }
}
