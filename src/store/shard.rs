//! One open shard: the client's side (async) and the protocol's (synchronous).

use std::cell::Cell;
use std::fmt;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::digest::Sum;
use super::error::Error;
use super::frames::Next;
use super::listing::{LIST_PORTION_BYTES, LIST_PORTION_ITEMS, ListQuery, Rows};
use super::overlay::{Batch, Eyes, Moment};
use super::queries::{self, End, Range, Snapshot, Want};
use super::readers::Readers;
use super::replicator::Rejection;
use super::room::Room;
use super::rows::{Item, PAGE_ITEMS_MAX, Page, PageQuery, ShardStats, Stored, StoredRow};
use super::shared::Shared;
use super::state::ShardState;
use super::update::{Row, Update, Verdict};
use super::writer::{Fault, Log, Writer};
use super::{files, schema};
use crate::blocking;
use crate::types::{Ballot, Key, Namespace, Org, ShardId, Value};

/// How long a write waits for its shard file where the replicator leaves durability to it and the caller names no limit.
const DURABLE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
/// How long an applier waits for another program's lock, the first time. Other shards wait for the applier.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a list waits for one of the connections that lists may hold.
const LIST_TURN_TIMEOUT: Duration = Duration::from_secs(5);

/// One (org, namespace): a SQLite file with one writer and a few readers that never wait for it.
///
/// Cheap to share. For as long as someone holds one, its file stays open; after [`Shard::close`]
/// every method returns [`Error::Closed`], and the manager opens the file anew for who asks.
pub struct Shard {
    pub(super) inner: Arc<Inner>,
    keeper: Weak<dyn Keeper>,
}

/// What keeps the list of open shards.
pub(super) trait Keeper: Send + Sync {
    /// Takes this very shard off the list, syncs and closes it. Blocking.
    fn close(&self, shard: &Arc<Inner>) -> Result<(), Error>;
}

pub(super) struct Inner {
    pub(super) state: Arc<ShardState>,
    pub(super) shared: Arc<Shared>,
    pub(super) path: PathBuf,
    pub(super) readers: Readers,
    pub(super) writer: Mutex<Option<Writer>>,
    /// Held by who scans all of it to compare it with a peer's: others need the connections, too.
    pub(super) comparing: Mutex<()>,
    is_closed: AtomicBool,
    /// Goes last, when no connection is open any more.
    _handle: Arc<()>,
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard").field("id", self.id()).field("path", &self.inner.path).finish_non_exhaustive()
    }
}

impl Shard {
    /// Opens the file of `state`, creating it where there is none.
    pub(super) fn open(shared: &Arc<Shared>, state: &Arc<ShardState>, keeper: Weak<dyn Keeper>) -> Result<Self, Error> {
        let (disk, path) = (&shared.config.disk, shared.shard_path(&state.id));
        shared.roster.check(&state.id, &path)?;
        let (conn, mut meta) = schema::open_writer(&**disk, &shared.config.root_dir, &path)?;
        state.check_log(meta.batch, &path)?;
        shared.roster.add(&state.id);
        meta.is_synced |= meta.is_digest_saved && matches!(*state.log.lock(), Log::Synced(_));
        state.overlay.resume_batches(meta.batch);
        if let Some(first) = queries::first_expiry(&conn).map_err(Error::sqlite("reading", &path))? {
            shared.expiries.note(&state.id, first);
        }
        let gc_floor = meta.gc_floor;
        let writer = Writer::new(conn, meta, Arc::clone(disk), path.clone());
        let summary = writer.summary();
        state.file_opened(gc_floor, summary.is_some_and(|summary| summary.sum == Sum::default()));
        shared.summaries.set(&state.id, summary);
        let inner = Inner {
            state: Arc::clone(state),
            shared: Arc::clone(shared),
            readers: Readers::new(Arc::clone(disk), path.clone()),
            writer: Mutex::new(Some(writer)),
            comparing: Mutex::default(),
            path,
            is_closed: AtomicBool::new(false),
            _handle: Arc::clone(&state.handles),
        };
        Ok(Self { inner: Arc::new(inner), keeper })
    }

    /// Which shard this is.
    #[must_use]
    pub fn id(&self) -> &ShardId {
        &self.inner.state.id
    }

    /// Its namespace.
    #[must_use]
    pub fn namespace(&self) -> &Namespace {
        &self.id().namespace
    }

    /// Its org.
    #[must_use]
    pub fn org(&self) -> &Org {
        &self.id().org
    }

    /// Its file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// Writes `value` at `key`, whatever was there. Returns the new version.
    ///
    /// [`Error::Invalid`] and [`Error::Rejected`] mean that nothing was written; [`Error::Timeout`] that nobody knows.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<Ballot, Error> {
        let value = Value::parse(value.into(), self.inner.shared.config.value_bytes_max)?;
        let outcome = self.update(&self.inner.key(key)?, Update::put(value), None).await?;
        Ok(outcome.after.map(|row| row.upd).unwrap_or_default())
    }

    /// Reads `key` from this node's copy: committed values only.
    pub async fn get(&self, key: &str) -> Result<Option<Row>, Error> {
        self.read(&self.inner.key(key)?)
    }

    /// Deletes `key`. False where there was nothing to delete.
    pub async fn del(&self, key: &str) -> Result<bool, Error> {
        let outcome = self.update(&self.inner.key(key)?, Update::del(), None).await?;
        Ok(outcome.verdict == Verdict::Written)
    }

    /// True where this node itself accepted a mutation of `key` that is not agreed on yet: [`Shard::read`] shows that.
    #[must_use]
    pub fn has_own(&self, key: &Key) -> bool {
        self.inner.state.overlay.own_version(key).is_some()
    }

    /// Reads `key` from this node's copy, as [`Shard::get`] does, on the caller's thread: microseconds.
    pub fn read(&self, key: &Key) -> Result<Option<Row>, Error> {
        let shared = self.inner.check()?;
        if !self.inner.state.is_settled(key) {
            return Err(Error::Unsettled);
        }
        let row = self.inner.row(Eyes::Client, key)?.and_then(StoredRow::into_row);
        Ok(row.filter(|row| !shared.has_expired(&row.value)))
    }

    /// The same. Where that has to wait for a slow disk, other tasks of this thread go on meanwhile.
    pub async fn read_elsewhere(self: &Arc<Self>, key: &Key) -> Result<Option<Row>, Error> {
        if !self.inner.has_to_wait(key) {
            return self.read(key);
        }
        let (open, key) = (Arc::clone(self), key.clone());
        blocking::spawn(move || open.read(&key)).await.unwrap_or(Err(Error::Closed))
    }

    /// The committed row of `key` as the protocol sees it: deletions included, settled or not.
    pub fn stored(&self, key: &Key) -> Result<Option<StoredRow>, Error> {
        self.inner.check()?;
        self.inner.row(Eyes::Protocol, key)
    }

    /// The same, with what it means where there is none.
    pub fn known(&self, key: &Key) -> Result<Stored, Error> {
        // In this order: a row that was gone was gone because of a floor that is there by then.
        let row = self.stored(key)?;
        Ok(Stored { row, floor: self.gc_floor() })
    }

    /// Some live rows in key order, as they all were at one moment. Blocking.
    pub fn page(&self, query: &PageQuery) -> Result<Page, Error> {
        let want = if query.keys_only { Want::Keys } else { Want::Rows };
        let limit = query.limit.clamp(1, PAGE_ITEMS_MAX);
        let mut range = Range::new(&query.prefix, query.after.as_ref());
        loop {
            let mut page = Page::default();
            let mut bytes = 0;
            let end = self.inner.scan(&range, want, limit + 1, |item| {
                bytes += item.bytes();
                if page.items.len() == limit || (bytes > query.bytes_max && !page.items.is_empty()) {
                    page.next = page.items.last().map(|item| item.key.clone());
                    return ControlFlow::Break(());
                }
                page.items.push(item);
                ControlFlow::Continue(())
            })?;
            if let End::Excerpt(key) = end {
                page.next = Some(key);
            }
            self.inner.check_settled(&range, page.next.as_ref())?;
            match &page.next {
                // Everything so far was deleted: an empty page would look like the end.
                Some(next) if page.items.is_empty() => range = Range::new(&query.prefix, Some(next)),
                _ => return Ok(page),
            }
        }
    }

    /// Hands every live row under `prefix` to `f` in key order, all as they were when it began. `f` may use this same
    /// shard; an error of its ends the list as [`Error::Callback`]. Rows come in portions, so memory stays bounded;
    /// an `f` that takes longer than 30 s over one ends the list as [`Error::Stalled`].
    pub async fn list<E: fmt::Display>(
        &self,
        prefix: &str,
        mut f: impl FnMut(&str, &Row) -> Result<(), E>,
    ) -> Result<(), Error> {
        let mut rows = self.rows(ListQuery::prefix(prefix)).await?;
        while let Some(portion) = rows.next().await? {
            for item in portion {
                let row = Row { value: item.value.unwrap_or_default(), upd: item.upd };
                f(item.key.as_str(), &row).map_err(|error| Error::Callback(error.to_string()))?;
            }
        }
        Ok(())
    }

    /// Begins a list of what `query` names, for a receiver that takes it at its own pace: see [`Rows`].
    ///
    /// At most two of a shard are under way; a third waits for 5 s, and is refused as busy then.
    pub async fn rows(&self, query: ListQuery) -> Result<Rows, Error> {
        self.rows_as_of(query, || ()).await
    }

    /// Likewise, and does `mark` at the very moment that the rows are of: no frame is committed to this shard meanwhile.
    /// `mark` may be done more than once; the last time counts.
    pub async fn rows_as_of(&self, query: ListQuery, mut mark: impl FnMut() + Send + 'static) -> Result<Rows, Error> {
        let clock = Arc::clone(&self.inner.check()?.clock);
        let turn = tokio::time::timeout(LIST_TURN_TIMEOUT, Arc::clone(&self.inner.readers.lists).acquire_owned()).await;
        let Ok(Ok(turn)) = turn else {
            return Err(Rejection::Busy(format!("too many lists of {} run already", self.id())).into());
        };
        let inner = Arc::clone(&self.inner);
        Ok(Rows::begin(clock, move |send| {
            let _turn = turn;
            inner.stream(&query, &mut mark, send)
        }))
    }

    /// Hands every live row of `query` to `each` in key order, all as they were when it began, until `each` breaks it
    /// off. Blocking: for receivers that wait for nobody, as it keeps the log from being emptied meanwhile.
    pub fn walk(&self, query: &ListQuery, each: impl FnMut(Item) -> ControlFlow<()>) -> Result<(), Error> {
        self.inner.walk(query, &mut || (), each)
    }

    /// Counts this shard. Blocking, and reads all of it.
    pub fn stats(&self) -> Result<ShardStats, Error> {
        let range = Range::new("", None);
        let (keys, last_upd) = {
            let eyes = Eyes::Client;
            self.inner.snapshot(eyes, &range, usize::MAX, &mut || (), |snapshot| snapshot.count())?
        };
        let bytes = files::bytes_on_disk(&*self.inner.shared.config.disk, &self.inner.path);
        Ok(ShardStats { keys, bytes, last_upd, tombstones: self.tombstones()?.count })
    }

    /// The bytes of the file's pages in use. Blocking, and cheap: what deletions left free is not among them.
    pub(super) fn used_bytes(&self) -> Result<u64, Error> {
        self.inner.query("sizing", queries::used_bytes)
    }

    /// What is absent and not above this was deleted, and the deletion has been forgotten.
    #[must_use]
    pub fn gc_floor(&self) -> Ballot {
        self.inner.state.gc_floor()
    }

    /// From now on a local read of these keys, or of a range with one of them, is [`Error::Unsettled`].
    pub fn unsettle(&self, keys: impl IntoIterator<Item = Key>) {
        self.inner.state.unsettle(keys);
    }

    /// Takes that back for one key.
    pub fn settle(&self, key: &Key) {
        self.inner.state.settle(key);
    }

    /// Empties the write-ahead log into the file, with everything committed before the call.
    pub async fn checkpoint(&self) -> Result<(), Error> {
        let inner = Arc::clone(&self.inner);
        let emptied = blocking::spawn(move || {
            inner.check()?;
            inner.flush()?;
            let mut writer = inner.writer.lock();
            let done = writer.as_mut().ok_or(Error::Closed)?.checkpoint_truncate();
            drop(writer);
            if inner.noticed(done)? {
                return Ok(());
            }
            Err(Rejection::Busy(format!("{}: a reader holds on to the log; try again", inner.path.display())).into())
        });
        emptied.await.unwrap_or(Err(Error::Closed))
    }

    /// Writes out everything committed before the call, syncs it and closes the file, for all holders of this shard. Safe to call
    /// twice: where the manager has opened the file anew since, it stays open.
    pub async fn close(&self) -> Result<(), Error> {
        let Some(keeper) = self.keeper.upgrade() else { return Ok(()) };
        let inner = Arc::clone(&self.inner);
        let closed = blocking::spawn(move || {
            if inner.is_closed() || inner.shared.is_closed() {
                return Ok(());
            }
            let flushed = inner.flush();
            flushed.and(keeper.close(&inner))
        });
        closed.await.unwrap_or(Err(Error::Closed))
    }

    /// Closes the connections, and syncs the file, unless it `may_leave_log`. The caller holds the state's `changing` lock.
    pub(super) fn shut(&self, may_leave_log: bool) -> Result<(), Error> {
        self.inner.is_closed.store(true, Ordering::Release);
        self.inner.readers.close();
        let writer = self.inner.writer.lock().take();
        let closed = match writer {
            Some(writer) if may_leave_log => writer.close_leaving_log(),
            Some(mut writer) => writer.sync().map(|()| Log::None),
            None => Ok(Log::None),
        };
        self.inner.noticed(closed).map(|log| *self.inner.state.log.lock() = log)
    }

    /// Closes the connections of a file that failed, and leaves all of it as it is.
    pub(super) fn abandon(&self) {
        self.inner.is_closed.store(true, Ordering::Release);
        self.inner.readers.close();
        let writer = self.inner.writer.lock().take();
        writer.into_iter().for_each(Writer::abandon);
    }

    /// Makes every applied frame durable; a failure spoils the shard.
    pub(super) fn sync(&self) -> Result<(), Error> {
        let synced = self.inner.writer.lock().as_mut().map_or(Ok(()), Writer::sync);
        self.inner.noticed(synced)
    }

    /// Keeps frames in memory for as long as the guard lives.
    #[cfg(test)]
    pub(super) fn hold_applier(&self) -> impl Sized {
        self.inner.writer.lock()
    }

    /// Waits until everything committed before the call is in the file, whatever stands in the way meanwhile.
    #[cfg(test)]
    pub(super) fn wait_applied(&self) {
        let overlay = &self.inner.state.overlay;
        let _: Result<(), ()> = overlay.wait_past(overlay.last(), || Ok(()));
    }

    #[cfg(test)]
    pub(super) fn overlay(&self) -> &super::overlay::Overlay {
        &self.inner.state.overlay
    }

    /// Runs `work` with the writing connection. None where the shard was closed meanwhile.
    pub(super) fn with_writer<T>(&self, work: impl FnOnce(&mut Writer) -> T) -> Option<T> {
        self.inner.writer.lock().as_mut().map(work)
    }
}

impl Inner {
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Counts as use; fails where the shard is closed or spoilt.
    pub(super) fn check(&self) -> Result<&Shared, Error> {
        if self.is_closed() || self.shared.is_closed() {
            return Err(Error::Closed);
        }
        self.state.poisoned()?;
        self.state.touch(self.shared.clock.now().monotonic);
        Ok(&self.shared)
    }

    /// Whether files are slow just now, and only this one can tell what it holds of the key.
    pub(super) fn has_to_wait(&self, key: &Key) -> bool {
        self.shared.pace.is_slow() && self.state.recall(key).is_none()
    }

    fn key(&self, key: &str) -> Result<Key, Error> {
        Ok(Key::parse_bytes(key.as_bytes(), self.shared.config.key_bytes_max)?)
    }

    /// Waits until everything committed before the call is in the file, and durable there where nothing else is.
    pub(super) async fn applied(&self, timeout: Option<Duration>) -> Result<(), Error> {
        let applied = self.state.overlay.wait_past_async(self.state.overlay.last(), || self.state.poisoned());
        tokio::time::timeout(timeout.unwrap_or(DURABLE_TIMEOUT_DEFAULT), applied).await.unwrap_or(Err(Error::Timeout))
    }

    pub(super) fn check_settled(&self, range: &Range, last: Option<&Key>) -> Result<(), Error> {
        if self.state.is_range_settled(range, last) { Ok(()) } else { Err(Error::Unsettled) }
    }

    /// What a read error means for the shard: a disk that cannot be read is not asked again.
    pub(super) fn noticed<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        if let Err(error @ (Error::Sqlite { .. } | Error::Io { .. })) = &result
            && Fault::of(&*self.shared.config.disk, error) == Fault::Fatal
        {
            self.state.poison(error);
        }
        result
    }

    pub(super) fn query<T>(
        &self,
        doing: &'static str,
        read: impl FnOnce(&rusqlite::Connection) -> rusqlite::Result<T>,
    ) -> Result<T, Error> {
        let reader = self.noticed(self.readers.lend())?;
        self.noticed(reader.run(|conn| read(conn).map_err(Error::sqlite(doing, &self.path))))
    }

    /// The row of `key`, deletions included.
    pub(super) fn row(&self, eyes: Eyes, key: &Key) -> Result<Option<StoredRow>, Error> {
        self.row_by(eyes, key, |_| self.shared.pace.read(|| self.query("reading", |conn| queries::point(conn, key))))
    }

    /// The same, where `read` asks the file, for an answer that is not older than the moment.
    pub(super) fn row_by(
        &self,
        eyes: Eyes,
        key: &Key,
        read: impl FnOnce(Moment) -> Result<Option<StoredRow>, Error>,
    ) -> Result<Option<StoredRow>, Error> {
        let overlay = &self.state.overlay;
        let (pending, moment) = overlay.look(eyes, key);
        let filed = || {
            if let Some(row) = overlay.filed(moment, key) {
                return Ok(row);
            }
            let row = read(moment)?;
            overlay.remember(moment, key, &row);
            Ok(row)
        };
        match pending {
            Some(pending) => self.state.newest_of(&pending, filed),
            None => filed(),
        }
    }

    fn snapshot<T>(
        &self,
        eyes: Eyes,
        range: &Range,
        frames_max: usize,
        mark: &mut dyn FnMut(),
        read: impl FnOnce(&Snapshot<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let shared = self.check()?;
        // The protocol sees what has expired: it is there until its deletion is agreed on.
        let time = if eyes == Eyes::Client { shared.time() } else { i64::MIN };
        let reader = self.noticed(self.readers.lend_for_scan())?;
        let excerpt = || range.of(eyes, &self.state.overlay, frames_max, &mut *mark);
        self.noticed(reader.run(|conn| read(&Snapshot::open(conn, &self.path, time, excerpt)?)))
    }

    pub(super) fn scan(
        &self,
        range: &Range,
        want: Want<'_>,
        frames_max: usize,
        emit: impl FnMut(Item) -> ControlFlow<()>,
    ) -> Result<End, Error> {
        self.scan_as_of(range, want, frames_max, &mut || (), emit)
    }

    /// The same, and does `mark` at the moment that the rows are of. For clients that is one at which the copy is not torn.
    fn scan_as_of(
        &self,
        range: &Range,
        want: Want<'_>,
        frames_max: usize,
        mark: &mut dyn FnMut(),
        mut emit: impl FnMut(Item) -> ControlFlow<()>,
    ) -> Result<End, Error> {
        if want.eyes() == Eyes::Protocol {
            return self.snapshot(Eyes::Protocol, range, frames_max, mark, |snapshot| snapshot.scan(range, want, emit));
        }
        let was_torn = Cell::new(false);
        let mut mark = || {
            was_torn.set(self.state.torn.is_set());
            mark();
        };
        self.state.untorn(|| {
            let scan =
                |snapshot: &Snapshot<'_>| (!was_torn.get()).then(|| snapshot.scan(range, want, &mut emit)).transpose();
            self.snapshot(Eyes::Client, range, frames_max, &mut mark, scan)
        })
    }

    fn walk(
        &self,
        query: &ListQuery,
        mark: &mut dyn FnMut(),
        each: impl FnMut(Item) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let range = Range::new(&query.prefix, query.after.as_ref());
        self.check_settled(&range, None)?;
        let want = if query.keys_only { Want::Keys } else { Want::Rows };
        self.scan_as_of(&range, want, usize::MAX, mark, each).map(drop)
    }

    /// Sends all rows of `query` in portions, until `send` fails.
    pub(super) fn stream(
        &self,
        query: &ListQuery,
        mark: &mut dyn FnMut(),
        send: &mut dyn FnMut(Vec<Item>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (mut portion, mut bytes, mut sent) = (Vec::new(), 0, Ok(()));
        self.walk(query, mark, |item| {
            bytes += item.bytes();
            portion.push(item);
            if bytes < LIST_PORTION_BYTES && portion.len() < LIST_PORTION_ITEMS {
                return ControlFlow::Continue(());
            }
            bytes = 0;
            sent = send(std::mem::take(&mut portion));
            if sent.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        sent?;
        if portion.is_empty() { Ok(()) } else { send(portion) }
    }

    /// Writes a batch of committed frames into the file. None where it was closed meanwhile.
    pub(super) fn write(&self, batch: &Batch) -> Option<Result<(), Error>> {
        let durable = self.shared.files_carry_durability();
        let mut writer = self.writer.lock();
        let writer = writer.as_mut()?;
        let (filed, budget) = (self.state.overlay.filed_before(batch), &self.shared.budget);
        let patience = if self.state.is_stalled() { Duration::ZERO } else { LOCK_WAIT_MAX };
        let apply = |writer: &mut Writer| match budget.room() {
            Room::Plenty => writer.apply(batch, filed, durable),
            _ => writer.apply_sparingly(batch, filed, budget, self.state.id.is_system()),
        };
        // SQLite goes on writing to a file that has lost its name.
        let is_there = self.shared.roster.check(&self.state.id, &self.path);
        let written = is_there.and_then(|()| writer.within(patience, apply));
        self.shared.may_shrink(&self.state.id);
        self.shared.summaries.set(&self.state.id, writer.summary());
        Some(written)
    }

    /// Waits until everything committed before the call is in the file.
    pub(super) fn flush(&self) -> Result<(), Error> {
        self.apply_inline()?;
        self.state.flush()
    }

    /// Where there are no threads and thus no applier to wait for, applies what waits here.
    pub(super) fn apply_inline(&self) -> Result<(), Error> {
        if blocking::is_inline() {
            self.check()?;
            let write = |batch: &Batch| self.write(batch).unwrap_or(Err(Error::Closed));
            while matches!(self.shared.apply(&self.state, write), Next::More | Next::MoreAtOnce) {}
        }
        Ok(())
    }
}
