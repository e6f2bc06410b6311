//! What is remembered of a shard whether or not its file is open.

use std::collections::BTreeSet;
use std::io;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::Shard;
use super::context::StoreContext;
use super::latch::Latch;
use super::pages::PageState;
use super::portable_scan::FileTag;
use crate::store::memory::overlay::{Eyes, Overlay, PendingFrame};
use crate::store::sqlite::queries::KeyRange;
use crate::store::sqlite::writer::{FileFault, LeftLog};
use crate::store::{Error, Rejection};
use crate::store::{Stored, StoredRow};
use crate::types::{Ballot, Key, ShardId};

/// How often a reader looks for a moment at which the copy is not torn, and how long it waits for each.
const UNTORN_TRIES_MAX: usize = 20;
const UNTORN_WITHIN: Duration = Duration::from_millis(50);

pub(in crate::store) struct ShardState {
    pub(super) id: ShardId,
    pub(super) path: PathBuf,
    pub(in crate::store) context: Arc<StoreContext>,
    pub(in crate::store) overlay: Overlay,
    /// What is absent and not above this was deleted, and the deletion has been forgotten. It rises before anything that it makes
    /// up for is gone from the file. Zero where that was never looked into.
    gc_floor: AtomicI64,
    unsettled: Mutex<Unsettled>,
    /// How many reasons there are to ask it.
    unsettled_count: AtomicUsize,
    /// It may hold a part of a transaction: see `tear.rs`.
    pub(in crate::store) torn: Latch,
    pub(super) pages: PageState,
    pub(super) file_tag: FileTag,
    /// When a value with a time to live was last committed, by the monotonic clock.
    pub(super) got_expiring: Mutex<Option<Duration>>,
    /// One more for each handle of the file that is alive: of the open shard, and of closed ones that are still read.
    pub(in crate::store) handles: Arc<()>,
    /// How often the file was given up.
    pub(in crate::store) discards: AtomicU64,
    /// Its frames are kept no more: the file failed, and what it held is fetched from others once there is a new one.
    pub(in crate::store) is_given_up: AtomicBool,
    /// What it left beside the file when it was closed. Changes under the next lock alone.
    pub(in crate::store) log: Mutex<LeftLog>,
    /// Held while the file is being opened, closed or given up, so that none overtakes the other.
    pub(in crate::store) changing: Mutex<()>,
    /// In the applier's queue or hands.
    pub(in crate::store) is_queued: AtomicBool,
    /// Of free pages that its file cannot give back, as last seen.
    pub(in crate::store) reusable_bytes: AtomicU64,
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
    /// All keys: see `lost_files.rs`.
    is_lacking: bool,
}

/// Why a shard's frames wait.
#[derive(Debug, Clone)]
pub(in crate::store) struct Stuck {
    pub(in crate::store) is_full: bool,
    pub(in crate::store) why: String,
}

impl From<Stuck> for Error {
    fn from(Stuck { is_full, why }: Stuck) -> Self {
        Self::Rejected(if is_full { Rejection::DiskFull(why) } else { Rejection::Busy(why) })
    }
}

impl ShardState {
    pub(in crate::store) fn new(id: ShardId, context: Arc<StoreContext>, has_file: bool) -> Self {
        Self {
            path: context.shard_path(&id),
            id,
            gc_floor: AtomicI64::default(),
            overlay: Overlay::new(Arc::clone(&context.backlog), Arc::clone(&context.cache), !has_file),
            context,
            unsettled: Mutex::default(),
            unsettled_count: AtomicUsize::new(0),
            torn: Latch::default(),
            pages: PageState::default(),
            file_tag: FileTag::new(),
            got_expiring: Mutex::default(),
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
}

impl Shard {
    /// Has `read` tried until it finds a moment at which the copy is not torn; it returns none where it did not. Blocking.
    pub(super) fn untorn<T>(&self, mut read: impl FnMut() -> Result<Option<T>, Error>) -> Result<T, Error> {
        for _ in 0..UNTORN_TRIES_MAX {
            if !crate::blocking::is_inline() {
                self.state.torn.block(UNTORN_WITHIN);
            }
            if !self.state.torn.is_set()
                && let Some(found) = read()?
            {
                return Ok(found);
            }
        }
        Err(Rejection::torn(&self.state.id).into())
    }

    /// Whether any connection to the file may be open.
    pub(in crate::store) fn has_open_file(&self) -> bool {
        Arc::strong_count(&self.state.handles) > 1
    }

    /// Counts as a use.
    pub(in crate::store) fn touch(&self) {
        let now = self.context().clock.monotonic();
        self.state.last_used.fetch_max(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(in crate::store) fn last_used(&self) -> Duration {
        Duration::from_nanos(self.state.last_used.load(Ordering::Relaxed))
    }

    /// What is absent and not above this was deleted, and the deletion has been forgotten.
    #[must_use]
    pub fn gc_floor(&self) -> Ballot {
        Ballot(self.state.gc_floor.load(Ordering::SeqCst))
    }

    pub(super) fn raise_gc_floor(&self, floor: Ballot) {
        self.state.gc_floor.fetch_max(floor.0, Ordering::SeqCst);
    }

    /// Learns what the file says as it is opened.
    pub(super) fn file_opened(&self, gc_floor: Ballot, is_empty: bool) {
        self.state.gc_floor.store(gc_floor.0, Ordering::SeqCst);
        self.state.overlay.file_opened(is_empty);
    }

    /// The file was given up. One that comes after it begins anew.
    pub(in crate::store) fn file_gone(&self) {
        self.state.gc_floor.store(0, Ordering::SeqCst);
        *self.state.log.lock() = LeftLog::None;
        self.state.reusable_bytes.store(0, Ordering::Relaxed);
        self.state.pages.reset();
        self.state.file_tag.renew();
        self.state.overlay.file_gone();
    }

    /// Looks at the number of the last batch in a file that is opened again: an error where the log that was left beside it has gone,
    /// and what was in it is not in the file.
    pub(super) fn check_log(&self, batch: u64) -> Result<(), Error> {
        match *self.state.log.lock() {
            LeftLog::Synced(left) | LeftLog::Unsynced(left) if batch < left => {
                let why = format!("batch {left} was in its log and is gone; the file ends with {batch}");
                Err(Error::io("opening", self.path(), io::Error::new(io::ErrorKind::InvalidData, why)))
            }
            _ => Ok(()),
        }
    }

    /// All that this node knows of the key, where memory can tell it: the file may be closed.
    pub(crate) fn recall(&self, key: &Key) -> Option<Stored> {
        let (pending, moment) = self.state.overlay.look(Eyes::Protocol, key);
        let filed = || self.state.overlay.in_file(moment, key).or_read(|| Err(()));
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
        pending: &PendingFrame,
        filed: impl FnOnce() -> Result<Option<StoredRow>, E>,
    ) -> Result<Option<StoredRow>, E> {
        if pending.is_above_file() {
            return Ok(Some(pending.to_stored()));
        }
        let filed = filed()?;
        if pending.supersedes(filed.as_ref(), self.gc_floor()) {
            pending.set_above_file(true);
            return Ok(Some(pending.to_stored()));
        }
        Ok(filed)
    }

    /// Keeps the first error for good, and wakes the callers that wait for the shard.
    pub(in crate::store) fn poison(&self, error: &Error) {
        let mut poison = self.state.poison.lock();
        if poison.is_none() {
            tracing::error!(shard = %self.state.id, %error, "the shard failed and is given up");
            *poison = Some(error.clone());
            self.state.is_poisoned.store(true, Ordering::Release);
        }
        drop(poison);
        self.state.overlay.wake();
    }

    /// Gives the shard up after an error that leaves unknown what is on the disk.
    pub(in crate::store) fn spoil(&self, error: &Error) {
        if FileFault::of(&*self.config().disk, error) == FileFault::Fatal {
            self.poison(error);
        }
    }

    /// Passes on the result of work on the file. A disk that cannot be read is not asked again.
    pub(super) fn noticed<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        if let Err(error @ (Error::Sqlite { .. } | Error::Io { .. })) = &result {
            self.spoil(error);
        }
        result
    }

    /// A new file takes the place of the one that failed. The caller holds `changing`.
    pub(in crate::store) fn begin_anew(&self) {
        *self.state.poison.lock() = None;
        self.state.is_poisoned.store(false, Ordering::Release);
        self.set_stuck(None);
        self.state.is_given_up.store(false, Ordering::Release);
    }

    /// The first error that spoilt this shard.
    pub(in crate::store) fn poisoned(&self) -> Result<(), Error> {
        if !self.state.is_poisoned.load(Ordering::Acquire) {
            return Ok(());
        }
        self.state.poison.lock().clone().map_or(Ok(()), Err)
    }

    pub(super) fn set_stuck(&self, stuck: Option<Stuck>) {
        let is_stuck = stuck.is_some();
        *self.state.stuck.lock() = stuck;
        if is_stuck {
            self.state.overlay.wake();
        }
    }

    pub(in crate::store) fn stuck(&self) -> Option<Stuck> {
        self.state.stuck.lock().clone()
    }

    /// An error where its frames cannot get into the file now, so that nobody should wait for that.
    pub(in crate::store) fn check_applies(&self) -> Result<(), Error> {
        self.poisoned()?;
        self.stuck().map_or(Ok(()), |stuck| Err(stuck.into()))
    }

    /// Whether its frames wait for anything else than room: see `health.rs`.
    pub(in crate::store) fn is_stalled(&self) -> bool {
        self.state.stuck.lock().as_ref().is_some_and(|stuck| !stuck.is_full)
    }

    /// Whether all that it should hold is being fetched from others.
    pub(in crate::store) fn is_lacking(&self) -> bool {
        self.state.unsettled.lock().is_lacking
    }

    /// Whether its frames wait for room.
    pub(in crate::store) fn lacks_room(&self) -> bool {
        self.state.stuck.lock().as_ref().is_some_and(|stuck| stuck.is_full)
            && !self.state.is_poisoned.load(Ordering::Acquire)
    }

    /// From now on a local read of these keys, or of a range with one of them, is [`Error::Unsettled`].
    pub fn unsettle(&self, keys: impl IntoIterator<Item = Key>) {
        self.change_unsettled(|unsettled| unsettled.keys.extend(keys));
    }

    /// Whether what the file held is not all here, as it failed.
    pub(in crate::store) fn set_lacking(&self, is_lacking: bool) {
        self.change_unsettled(|unsettled| unsettled.is_lacking = is_lacking);
    }

    fn change_unsettled(&self, change: impl FnOnce(&mut Unsettled)) {
        let mut unsettled = self.state.unsettled.lock();
        change(&mut unsettled);
        let count = unsettled.keys.len() + usize::from(unsettled.is_lacking);
        self.state.unsettled_count.store(count, Ordering::Release);
    }

    /// Lets local reads of a key through again.
    pub fn settle(&self, key: &Key) {
        if self.state.unsettled_count.load(Ordering::Acquire) == 0 {
            return;
        }
        self.change_unsettled(|unsettled| {
            unsettled.keys.remove(key);
        });
    }

    pub(super) fn is_settled(&self, key: &Key) -> bool {
        self.state.unsettled_count.load(Ordering::Acquire) == 0 || {
            let unsettled = self.state.unsettled.lock();
            !unsettled.is_lacking && !unsettled.keys.contains(key)
        }
    }

    /// Whether no key of `range`, up to `last` where it is given, is unsettled.
    pub(super) fn is_range_settled(&self, range: &KeyRange, last: Option<&Key>) -> bool {
        if self.state.unsettled_count.load(Ordering::Acquire) == 0 {
            return true;
        }
        let unsettled = self.state.unsettled.lock();
        if unsettled.is_lacking {
            return false;
        }
        let first = unsettled.keys.range::<str, _>((Bound::Included(range.start.as_str()), Bound::Unbounded)).next();
        first.is_none_or(|first| {
            range.end.as_ref().is_some_and(|end| first.as_str() >= end.as_str())
                || last.is_some_and(|last| first > last)
        })
    }

    /// Whether memory holds rows that the file does not.
    pub(in crate::store) fn is_owed(&self) -> bool {
        !self.state.overlay.is_empty() || self.state.overlay.has_own()
    }

    /// True where memory holds a row that the file does not, or knows of a key that is not settled.
    pub(in crate::store) fn has_pending(&self) -> bool {
        self.is_owed() || self.state.unsettled_count.load(Ordering::Acquire) > 0
    }

    /// True where forgetting this state of a closed shard would lose nothing.
    pub(in crate::store) fn is_idle(&self) -> bool {
        !self.has_pending()
            && !self.state.is_poisoned.load(Ordering::Acquire)
            && *self.state.log.lock() == LeftLog::None
            && !self.state.is_queued.load(Ordering::Acquire)
    }
}
