//! What is remembered of a shard whether or not its file is open.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::cache::RowCache;
use super::error::Error;
use super::latch::Latch;
use super::overlay::{Backlog, Eyes, Overlay, Pending};
use super::queries::Range;
use super::replicator::Rejection;
use super::rows::{Stored, StoredRow, supersedes};
use super::writer::Log;
use crate::types::{Ballot, Key, ShardId};

/// How often a reader looks for a moment at which the copy is not torn, and how long it waits for each.
const UNTORN_TRIES_MAX: usize = 20;
const UNTORN_WITHIN: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct ShardState {
    pub(super) id: ShardId,
    pub(super) overlay: Overlay,
    /// What is absent and not above this was deleted, and the deletion has been forgotten. It rises before anything that it makes
    /// up for is gone from the file. Zero where that was never looked into.
    gc_floor: AtomicI64,
    unsettled: Mutex<Unsettled>,
    /// How many reasons there are to ask it.
    unsettled_count: AtomicUsize,
    /// It may hold a part of a transaction: see `tear.rs`.
    pub(super) torn: Latch,
    /// One more for each handle of the file that is alive: of the open shard, and of closed ones that somebody still reads.
    pub(super) handles: Arc<()>,
    /// How often the file was given up.
    pub(super) discards: AtomicU64,
    /// Its frames are kept no more: the file failed, and what it held is fetched from others once there is a new one.
    pub(super) is_given_up: AtomicBool,
    /// What it left beside the file when it was closed. Changes under the next lock alone.
    pub(super) log: Mutex<Log>,
    /// Held while the file is being opened, closed or given up, so that none overtakes the other.
    pub(super) changing: Mutex<()>,
    /// In the applier's queue or hands.
    pub(super) is_queued: AtomicBool,
    /// Of free pages that its file cannot give back, as last seen.
    pub(super) reusable_bytes: AtomicU64,
    last_used: AtomicU64,
    is_poisoned: AtomicBool,
    poison: Mutex<Option<Error>>,
    /// Why frames wait for longer than they should, such as a full disk.
    stuck: Mutex<Option<Stuck>>,
}

/// What local reads have to wait for.
#[derive(Debug, Default)]
struct Unsettled {
    keys: BTreeSet<Key>,
    /// All keys: see `renewing.rs`.
    is_lacking: bool,
}

/// Why a shard's frames wait.
#[derive(Debug, Clone)]
pub(super) struct Stuck {
    pub(super) is_full: bool,
    pub(super) why: String,
}

impl From<Stuck> for Error {
    fn from(Stuck { is_full, why }: Stuck) -> Self {
        Self::Rejected(if is_full { Rejection::DiskFull(why) } else { Rejection::Busy(why) })
    }
}

impl ShardState {
    pub(super) fn new(id: ShardId, backlog: Arc<Backlog>, cache: Arc<RowCache>, has_file: bool) -> Self {
        Self {
            id,
            gc_floor: AtomicI64::default(),
            overlay: Overlay::new(backlog, cache, !has_file),
            unsettled: Mutex::default(),
            unsettled_count: AtomicUsize::new(0),
            torn: Latch::default(),
            handles: Arc::default(),
            discards: AtomicU64::new(0),
            log: Mutex::default(),
            changing: Mutex::default(),
            is_queued: AtomicBool::new(false),
            reusable_bytes: AtomicU64::new(0),
            last_used: AtomicU64::new(0),
            is_poisoned: AtomicBool::new(false),
            poison: Mutex::default(),
            is_given_up: AtomicBool::new(false),
            stuck: Mutex::default(),
        }
    }

    /// Has `read` tried until it finds a moment at which the copy is not torn; it returns none where it did not. Blocking.
    pub(super) fn untorn<T>(&self, mut read: impl FnMut() -> Result<Option<T>, Error>) -> Result<T, Error> {
        for _ in 0..UNTORN_TRIES_MAX {
            if !crate::blocking::is_inline() {
                self.torn.block(UNTORN_WITHIN);
            }
            if !self.torn.is_set()
                && let Some(found) = read()?
            {
                return Ok(found);
            }
        }
        Err(Rejection::torn(&self.id).into())
    }

    /// Whether anybody has the file open.
    pub(super) fn has_open_file(&self) -> bool {
        Arc::strong_count(&self.handles) > 1
    }

    /// Counts as a use at `now`.
    pub(super) fn touch(&self, now: Duration) {
        self.last_used.fetch_max(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(super) fn last_used(&self) -> Duration {
        Duration::from_nanos(self.last_used.load(Ordering::Relaxed))
    }

    pub(super) fn gc_floor(&self) -> Ballot {
        Ballot(self.gc_floor.load(Ordering::SeqCst))
    }

    pub(super) fn raise_gc_floor(&self, floor: Ballot) {
        self.gc_floor.fetch_max(floor.0, Ordering::SeqCst);
    }

    /// Learns what the file says as it is opened.
    pub(super) fn file_opened(&self, gc_floor: Ballot, is_empty: bool) {
        self.gc_floor.store(gc_floor.0, Ordering::SeqCst);
        self.overlay.file_opened(is_empty);
    }

    /// The file was given up. One that comes after it begins anew.
    pub(super) fn file_gone(&self) {
        self.gc_floor.store(0, Ordering::SeqCst);
        *self.log.lock() = Log::None;
        self.reusable_bytes.store(0, Ordering::Relaxed);
        self.overlay.file_gone();
    }

    /// Looks at the number of the last batch in a file that is opened again: an error where the log that was left beside it has gone,
    /// and what was in it is not in the file.
    pub(super) fn check_log(&self, batch: u64, path: &Path) -> Result<(), Error> {
        match *self.log.lock() {
            Log::Synced(left) | Log::Unsynced(left) if batch < left => {
                let why = format!("batch {left} was in its log and is gone; the file ends with {batch}");
                Err(Error::io("opening", path, io::Error::new(io::ErrorKind::InvalidData, why)))
            }
            _ => Ok(()),
        }
    }

    /// All that this node knows of the key, where memory can tell it: the file may be closed.
    pub(super) fn recall(&self, key: &Key) -> Option<Stored> {
        let (pending, moment) = self.overlay.look(Eyes::Protocol, key);
        let filed = || self.overlay.filed(moment, key).ok_or(());
        let row = match pending {
            Some(pending) => self.newest_of(&pending, filed),
            None => filed(),
        };
        // In this order: a row that was gone was gone because of a floor that is there by then.
        row.ok().map(|row| Stored { row, floor: self.gc_floor() })
    }

    /// The newer of a pending frame and what the file holds, which `filed` tells.
    pub(super) fn newest_of<E>(
        &self,
        pending: &Pending,
        filed: impl FnOnce() -> Result<Option<StoredRow>, E>,
    ) -> Result<Option<StoredRow>, E> {
        if pending.is_above_file() {
            return Ok(Some(pending.to_stored()));
        }
        let filed = filed()?;
        if supersedes(pending.ballot, pending.upd, filed.as_ref(), self.gc_floor()) {
            pending.set_above_file(true);
            return Ok(Some(pending.to_stored()));
        }
        Ok(filed)
    }

    /// Keeps the first error for good, and wakes those who wait for the shard.
    pub(super) fn poison(&self, error: &Error) {
        let mut poison = self.poison.lock();
        if poison.is_none() {
            tracing::error!(shard = %self.id, %error, "the shard failed and is given up");
            *poison = Some(error.clone());
            self.is_poisoned.store(true, Ordering::Release);
        }
        drop(poison);
        self.overlay.wake();
    }

    /// A new file takes the place of the one that failed. The caller holds `changing`.
    pub(super) fn begin_anew(&self) {
        *self.poison.lock() = None;
        self.is_poisoned.store(false, Ordering::Release);
        self.set_stuck(None);
        self.is_given_up.store(false, Ordering::Release);
    }

    /// The first error that spoilt this shard.
    pub(super) fn poisoned(&self) -> Result<(), Error> {
        if !self.is_poisoned.load(Ordering::Acquire) {
            return Ok(());
        }
        self.poison.lock().clone().map_or(Ok(()), Err)
    }

    pub(super) fn set_stuck(&self, stuck: Option<Stuck>) {
        let is_stuck = stuck.is_some();
        *self.stuck.lock() = stuck;
        if is_stuck {
            self.overlay.wake();
        }
    }

    pub(super) fn stuck(&self) -> Option<Stuck> {
        self.stuck.lock().clone()
    }

    /// Whether its frames wait for anything else than room: see `stalled.rs`.
    pub(super) fn is_stalled(&self) -> bool {
        self.stuck.lock().as_ref().is_some_and(|stuck| !stuck.is_full)
    }

    /// Whether all that it should hold is being fetched from others.
    pub(super) fn is_lacking(&self) -> bool {
        self.unsettled.lock().is_lacking
    }

    /// Whether its frames wait for room.
    pub(super) fn lacks_room(&self) -> bool {
        self.stuck.lock().as_ref().is_some_and(|stuck| stuck.is_full) && !self.is_poisoned.load(Ordering::Acquire)
    }

    pub(super) fn unsettle(&self, keys: impl IntoIterator<Item = Key>) {
        self.change_unsettled(|unsettled| unsettled.keys.extend(keys));
    }

    /// Whether what the file held is not all here, as it failed.
    pub(super) fn set_lacking(&self, is_lacking: bool) {
        self.change_unsettled(|unsettled| unsettled.is_lacking = is_lacking);
    }

    fn change_unsettled(&self, change: impl FnOnce(&mut Unsettled)) {
        let mut unsettled = self.unsettled.lock();
        change(&mut unsettled);
        let count = unsettled.keys.len() + usize::from(unsettled.is_lacking);
        self.unsettled_count.store(count, Ordering::Release);
    }

    pub(super) fn settle(&self, key: &Key) {
        if self.unsettled_count.load(Ordering::Acquire) == 0 {
            return;
        }
        self.change_unsettled(|unsettled| {
            unsettled.keys.remove(key);
        });
    }

    pub(super) fn is_settled(&self, key: &Key) -> bool {
        self.unsettled_count.load(Ordering::Acquire) == 0 || {
            let unsettled = self.unsettled.lock();
            !unsettled.is_lacking && !unsettled.keys.contains(key)
        }
    }

    /// Whether no key of `range`, up to `last` where it is given, is unsettled.
    pub(super) fn is_range_settled(&self, range: &Range, last: Option<&Key>) -> bool {
        if self.unsettled_count.load(Ordering::Acquire) == 0 {
            return true;
        }
        let unsettled = self.unsettled.lock();
        if unsettled.is_lacking {
            return false;
        }
        let first = unsettled
            .keys
            .range::<str, _>((std::ops::Bound::Included(range.start.as_str()), std::ops::Bound::Unbounded))
            .next();
        first.is_none_or(|first| {
            range.end.as_ref().is_some_and(|end| first.as_str() >= end.as_str())
                || last.is_some_and(|last| first > last)
        })
    }

    /// Waits until everything committed before the call is in the file.
    pub(super) fn flush(&self) -> Result<(), Error> {
        self.overlay.wait_past(self.overlay.last(), || {
            self.poisoned()?;
            match self.stuck() {
                Some(stuck) => Err(stuck.into()),
                None => Ok(()),
            }
        })
    }

    /// Whether memory holds rows that the file does not.
    pub(super) fn is_owed(&self) -> bool {
        !self.overlay.is_empty() || self.overlay.has_own()
    }

    /// True where memory holds a row that the file does not, or knows of a key that is not settled.
    pub(super) fn has_pending(&self) -> bool {
        self.is_owed() || self.unsettled_count.load(Ordering::Acquire) > 0
    }

    /// True where forgetting this state of a closed shard would lose nothing.
    pub(super) fn is_idle(&self) -> bool {
        !self.has_pending()
            && !self.is_poisoned.load(Ordering::Acquire)
            && *self.log.lock() == Log::None
            && !self.is_queued.load(Ordering::Acquire)
    }
}
