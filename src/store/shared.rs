//! What all shards of a store share. It knows of none that is open.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use metrics::Gauge;
use parking_lot::{Mutex, RwLock};

use super::config::StoreConfig;
use super::error::Error;
use super::feed::Feed;
use super::files;
use super::overlay::Backlog;
use super::pace::Pace;
use super::queue::{GATHER_FOR, Queue};
use super::replicator::Replicator;
use super::room::{Budget, Room};
use super::roster::Roster;
use super::summaries::Summaries;
use crate::clock::{Clock, HybridClock, Lead, SteadyClock};
use crate::telemetry;
use crate::types::{Ballot, Expiry, ShardId, Slot, Value};

/// Frames waiting for their shard files above which the store is overloaded.
pub const APPLY_BACKLOG_FRAMES_MAX: u64 = 65_536;
/// Their size in memory, in bytes, above which it is so, too.
pub const APPLY_BACKLOG_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// How long after expired values were named it is looked whether they are gone.
pub(super) const LOOK_AGAIN_NANOS: i64 = 5_000_000_000;

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) config: StoreConfig,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) backlog: Arc<Backlog>,
    backlog_gauge: Gauge,
    pub(super) budget: Budget,
    pub(super) roster: Roster,
    /// Shards whose files may have room to give back.
    pub(super) shrinkable: Mutex<BTreeSet<ShardId>>,
    pub(super) queue: Queue,
    pub(super) feed: Arc<Feed>,
    pub(super) summaries: Summaries,
    pub(super) expiries: Expiries,
    /// Of the reads of single rows.
    pub(super) pace: Pace,
    pub(super) local: Mutex<Local>,
    replicator: RwLock<Option<Installed>>,
    is_closed: AtomicBool,
}

struct Installed(Arc<dyn Replicator>);

impl std::fmt::Debug for Installed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Replicator")
    }
}

/// Versions and numbers of frames decided here.
#[derive(Debug)]
pub(super) struct Local {
    pub(super) clock: HybridClock,
    pub(super) seq: u64,
}

impl Shared {
    pub(super) fn new(config: StoreConfig, clock: Arc<dyn Clock>) -> Self {
        let slot = Slot::default();
        // Frames are numbered from the clock on, so that a restart goes on above.
        let seq = u64::try_from(clock.now().wall).unwrap_or(0);
        let backlog = Arc::default();
        Self {
            budget: Budget::new(&config, Arc::clone(&backlog)),
            roster: Roster::new(&config),
            shrinkable: Mutex::default(),
            config,
            feed: Feed::new(Arc::clone(&clock)),
            pace: Pace::new(Arc::clone(&clock)),
            clock,
            backlog,
            backlog_gauge: metrics::gauge!(telemetry::APPLY_BACKLOG),
            queue: Queue::default(),
            summaries: Summaries::default(),
            expiries: Expiries::default(),
            local: Mutex::new(Local { clock: HybridClock::new(slot, Duration::MAX, Ballot::ZERO), seq }),
            replicator: RwLock::default(),
            is_closed: AtomicBool::new(false),
        }
    }

    pub(super) fn shard_path(&self, shard: &ShardId) -> PathBuf {
        files::shard_path(&self.config.root_dir, shard)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Ends the clients' side. True for the first caller.
    pub(super) fn set_closed(&self) -> bool {
        let installed = self.replicator.write().take();
        // Dropped outside of the lock: a replicator may ask for things as it ends.
        drop(installed);
        !self.is_closed.swap(true, Ordering::AcqRel)
    }

    pub(super) fn check_open(&self) -> Result<(), Error> {
        if self.is_closed() { Err(Error::Closed) } else { Ok(()) }
    }

    pub(super) fn replicator(&self) -> Option<Arc<dyn Replicator>> {
        self.replicator.read().as_ref().map(|installed| Arc::clone(&installed.0))
    }

    pub(super) fn install(&self, replicator: Arc<dyn Replicator>) {
        let replaced = self.replicator.write().replace(Installed(replicator));
        drop(replaced);
    }

    /// Whether an answered write must be durable in its shard file, as nothing else keeps it.
    pub(super) fn files_carry_durability(&self) -> bool {
        self.replicator.read().as_ref().is_none_or(|installed| !installed.0.is_durable())
    }

    pub(super) fn is_overloaded(&self) -> bool {
        // Values that wait for room must not keep out the deletions that make it. No further values come then.
        let times = if self.budget.room() == Room::Exhausted { 2 } else { 1 };
        self.backlog.frames.load(Ordering::Relaxed) >= times * APPLY_BACKLOG_FRAMES_MAX
            || self.backlog.bytes.load(Ordering::Relaxed) >= times * APPLY_BACKLOG_BYTES_MAX
    }

    /// Whether what memory is left for frames is for the shards whose files take them: see `stalled.rs`.
    pub(super) fn is_backlog_long(&self) -> bool {
        self.backlog.frames.load(Ordering::Relaxed) >= APPLY_BACKLOG_FRAMES_MAX / 4
            || self.backlog.bytes.load(Ordering::Relaxed) >= APPLY_BACKLOG_BYTES_MAX / 8
    }

    /// Notes that the file of a shard was written, where anybody looks after the disk's room.
    pub(super) fn may_shrink(&self, shard: &ShardId) {
        if self.budget.margin_bytes() > 0 {
            self.shrinkable.lock().insert(shard.clone());
        }
    }

    /// Whether counts of the shard's rows may include values that have expired.
    pub(super) fn may_hold_expired(&self, shard: &ShardId) -> bool {
        let next = self.expiries.first.lock().get(shard).copied();
        next.is_some_and(|next| next.is_past(self.time().saturating_add(LOOK_AGAIN_NANOS)))
    }

    /// Has the metrics tell how many frames wait.
    pub(super) fn show_backlog(&self) {
        let frames = self.backlog.frames.load(Ordering::Relaxed);
        self.backlog_gauge.set(u32::try_from(frames).unwrap_or(u32::MAX));
    }

    /// Until when frames that arrive now may gather: not where an answered write is durable only in its file.
    pub(super) fn gathered_at(&self) -> Duration {
        let now = self.clock.now().monotonic;
        if self.files_carry_durability() { now } else { now + GATHER_FOR }
    }

    /// The time by which values expire here, in Unix nanoseconds: it follows the time that ballots tell.
    pub(super) fn time(&self) -> i64 {
        let now = self.expiries.clock.read().as_ref().map_or_else(|| self.clock.now(), |steady| steady.now());
        let wall = now.wall.saturating_add(self.expiries.correction.load(Ordering::Relaxed));
        wall.max(self.expiries.reached.load(Ordering::Relaxed))
    }

    pub(super) fn lead(&self) -> Lead {
        self.expiries.clock.read().as_ref().map_or(Lead::NONE, |steady| steady.lead())
    }

    pub(super) fn has_expired(&self, value: &Value) -> bool {
        value.expires().is_some_and(|expires| expires.is_past(self.time()))
    }
}

/// Which shards hold values that expire, and the time.
#[derive(Debug, Default)]
pub(super) struct Expiries {
    /// No value of the shard expires earlier.
    pub(super) first: Mutex<HashMap<ShardId, Expiry>>,
    /// The cluster's time. A store without a cluster goes by the system's clock.
    pub(super) clock: RwLock<Option<Arc<SteadyClock>>>,
    /// How far the clock is off, in nanoseconds.
    pub(super) correction: AtomicI64,
    /// The time that the latest ballot told, in Unix nanoseconds.
    pub(super) reached: AtomicI64,
    /// One was noted since the start.
    pub(super) has_met_any: AtomicBool,
}

impl Expiries {
    pub(super) fn note(&self, shard: &ShardId, expires: Expiry) {
        self.has_met_any.store(true, Ordering::Relaxed);
        let mut first = self.first.lock();
        match first.get_mut(shard) {
            Some(earliest) => *earliest = expires.min(*earliest),
            None => drop(first.insert(shard.clone(), expires)),
        }
    }

    /// There is no such shard here any more, or it is looked at anew.
    pub(super) fn forget(&self, shard: &ShardId) -> Option<Expiry> {
        self.first.lock().remove(shard)
    }
}
