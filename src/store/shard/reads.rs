//! Reads of single keys. Each looks in the overlay (committed writes that are still in memory), then in the row cache, then in the file.
//!
//! Clients see *local writes*, which this node accepted without a quorum, but no deletions, and no expired or flushed values. Their reads fail for an
//! *unsettled* key, such as one whose last write before a restart is undecided (`state.rs`).
//!
//! | a client's read | how it differs |
//! | --- | --- |
//! | `read` | the basic one, on the caller's thread |
//! | `get` | parses the key first |
//! | `read_from_memory` | gives up rather than read the file |
//! | `read_without_blocking` | moves to another thread if the disk is slow |
//! | `with_reads` | reads many keys in one SQLite transaction, through [`Reads`] |
//!
//! The protocol sees committed rows as they are, tombstones included.
//!
//! | the protocol's read | how it differs |
//! | --- | --- |
//! | `stored` | returns the row |
//! | `committed_row` | returns the row and the GC floor |
//! | `committed_row_without_opening` | like `committed_row`, but gives up rather than open the file |

use std::sync::Arc;

use super::Shard;
use crate::blocking;
use crate::store::Error;
use crate::store::memory::overlay::{FileVersion, Visibility};
use crate::store::sqlite::queries;
use crate::store::sqlite::readers::PooledReader;
use crate::store::update::Row;
use crate::store::{Stored, StoredRow, flushed_up_to, is_flushed};
use crate::types::{Ballot, Key, Value};

/// A visible row's value and version, if there is one.
pub type VisibleValue<'a> = Option<(&'a Value, Ballot)>;

/// Reads many keys of one shard on one connection, in one SQLite read transaction. See [`super::Shard::with_reads`].
///
/// A transaction shows the file as it was at its first read, and the overlay drops the frames that reach the file after that. So a new
/// transaction begins whenever the file has changed. A read is thus never older than its call.
pub struct Reads<'a> {
    pub(super) shard: &'a Shard,
    /// Taken from the pool at the first read of the file.
    reader: Option<PooledReader<'a>>,
    transaction: ReadTransaction,
    file_reads: usize,
}

/// The state of the read transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadTransaction {
    /// Nothing was read yet: a transaction is not worth while for one read.
    NoReadYet,
    /// One read without a transaction.
    OneRead,
    /// A transaction, begun at this version of the file.
    Open(FileVersion),
}

impl Shard {
    /// Parses `key`, and reads it from this node's copy. A local write that is not agreed on yet is visible too.
    pub async fn get(&self, key: &str) -> Result<Option<Row>, Error> {
        self.read(&self.parse_key(key)?)
    }

    /// Whether `key` has a local write that is not agreed on yet. [`Shard::read`] returns such a write.
    #[must_use]
    pub fn has_local_write(&self, key: &Key) -> bool {
        self.local_write_version(key).is_some()
    }

    pub(crate) fn local_write_version(&self, key: &Key) -> Option<Ballot> {
        self.state.overlay.local_write_version(key)
    }

    /// The keys that have such a local write, each with its version.
    pub(crate) fn local_write_versions(&self) -> Vec<(Key, crate::types::Ballot)> {
        self.state.overlay.local_write_versions()
    }

    /// Whether any key has such a local write.
    pub(crate) fn has_local_writes(&self) -> bool {
        self.state.overlay.has_local_writes()
    }

    /// Reads `key` from this node's copy, as [`Shard::get`] does, on the caller's thread: microseconds.
    pub fn read(&self, key: &Key) -> Result<Option<Row>, Error> {
        let context = self.check_usable()?;
        if !self.is_settled(key) {
            return Err(Error::Unsettled);
        }
        let row = self.row(Visibility::Client, key)?.and_then(StoredRow::into_row);
        Ok(row.and_then(|row| context.unexpired(row)))
    }

    /// What [`Shard::read`] would return, if the row is in memory. Opens no file.
    pub(crate) fn read_from_memory(&self, key: &Key) -> Option<Row> {
        let context = self.check_usable().ok().filter(|_| self.is_settled(key))?;
        let refuse_file_read = |_| Err(Error::Closed);
        let stored = self.row_with(Visibility::Client, key, refuse_file_read).ok().flatten()?;
        let row = stored.into_row();
        row.and_then(|row| context.unexpired(row))
    }

    /// Reads `key` as [`Shard::read`] does. If the disk is slow, the read runs on another thread, so that other tasks can
    /// continue.
    pub async fn read_without_blocking(self: &Arc<Self>, key: &Key) -> Result<Option<Row>, Error> {
        if !self.would_block(key) {
            return self.read(key);
        }
        let (open, key) = (Arc::clone(self), key.clone());
        blocking::run(move || open.read(&key)).await.unwrap_or(Err(Error::Closed))
    }

    /// The committed row of `key` as the protocol sees it: deletions included, settled or not.
    pub fn stored(&self, key: &Key) -> Result<Option<StoredRow>, Error> {
        self.check_usable()?;
        self.row(Visibility::Committed, key)
    }

    /// [`Shard::stored`] for a reader of many large rows, which would evict each other and their headers from the cache.
    pub(crate) fn stored_without_caching(&self, key: &Key) -> Result<Option<StoredRow>, Error> {
        self.check_usable()?;
        self.look_up(Visibility::Committed, key, |_| self.query("reading", |conn| queries::row_by_key(conn, key)))
    }

    /// The committed row of `key`, and the GC floor, which gives meaning to a missing row.
    pub fn committed_row(&self, key: &Key) -> Result<Stored, Error> {
        // Read the row first: if it was garbage-collected, the floor that removed it is visible by then.
        let row = self.stored(key)?;
        Ok(Stored { row, floor: self.gc_floor() })
    }

    /// [`Shard::committed_row`], on another thread if the disk is slow.
    pub(crate) async fn committed_row_without_blocking(self: &Arc<Self>, key: &Key) -> Result<Stored, Error> {
        if !self.would_block(key) {
            return self.committed_row(key);
        }
        let (open, key) = (Arc::clone(self), key.clone());
        blocking::run(move || open.committed_row(&key)).await.unwrap_or(Err(Error::Closed))
    }

    /// [`Shard::committed_row`] without opening the file. Returns `None` if the row is only in a closed file.
    pub(crate) fn committed_row_without_opening(&self, key: &Key) -> Result<Option<Stored>, Error> {
        if let Some(known) = self.committed_in_memory(key) {
            return Ok(Some(known));
        }
        let Some(open) = self.if_open() else { return Ok(None) };
        match open.committed_row(key) {
            Err(_) if open.is_closed() => Ok(None),
            known => known.map(Some),
        }
    }

    pub(crate) fn parse_key(&self, key: &str) -> Result<Key, Error> {
        Ok(Key::parse_bytes(key.as_bytes(), self.config().key_bytes_max)?)
    }

    /// Whether file reads are slow at the moment, and the key would have to be read from the file.
    pub(crate) fn would_block(&self, key: &Key) -> bool {
        self.context().read_latency.is_slow() && self.committed_in_memory(key).is_none()
    }

    /// The row of `key`, deletions included.
    pub(super) fn row(&self, visibility: Visibility, key: &Key) -> Result<Option<StoredRow>, Error> {
        self.row_with(visibility, key, |_| {
            self.context().read_latency.read(|| self.query("reading", |conn| queries::row_by_key(conn, key)))
        })
    }

    /// The rows of the selected keys that have a frame in the overlay. A frame alone does not tell the row: one that the journal has
    /// replayed may be older than the file's row, or than a deletion whose tombstone was collected. Blocking.
    pub(super) fn rows_with_frames(
        &self,
        visibility: Visibility,
        is_selected: impl Fn(&Key) -> bool,
    ) -> Result<Vec<(Key, StoredRow)>, Error> {
        let mut rows = Vec::new();
        for (key, _) in self
            .state
            .overlay
            .copy_all(self.in_overlay(visibility))
            .frames
            .into_iter()
            .filter(|(key, _)| is_selected(key))
        {
            rows.extend(self.row(visibility, &key)?.map(|row| (key, row)));
        }
        Ok(rows)
    }

    /// [`Self::look_up`], which caches what `read_file` returns.
    pub(super) fn row_with(
        &self,
        visibility: Visibility,
        key: &Key,
        read_file: impl FnOnce(FileVersion) -> Result<Option<StoredRow>, Error>,
    ) -> Result<Option<StoredRow>, Error> {
        let cache = |file_version, row: &_| self.state.overlay.cache_row(file_version, key, row);
        self.look_up(visibility, key, |file_version| read_file(file_version).inspect(|row| cache(file_version, row)))
    }

    /// The row of `key`: the newer of its frame in the overlay and its row in the file, which is taken from the row cache if possible.
    /// Otherwise `read_file` must get it from the file, at the given version or a later one.
    pub(super) fn look_up(
        &self,
        visibility: Visibility,
        key: &Key,
        read_file: impl FnOnce(FileVersion) -> Result<Option<StoredRow>, Error>,
    ) -> Result<Option<StoredRow>, Error> {
        let overlay = &self.state.overlay;
        let (pending, file_version) = overlay.lookup(self.in_overlay(visibility), key);
        let file_row = || overlay.cached_row(file_version, key).or_read(|| read_file(file_version));
        let row = match pending {
            Some(pending) => self.newest_of(&pending, file_row)?,
            None => file_row()?,
        };
        Ok(row.filter(|row| {
            visibility == Visibility::Committed || !is_flushed(row.upd, flushed_up_to(key, self.flush_version()))
        }))
    }

    /// Lends `work` a way to read many keys, as [`Shard::read`] would one by one, at the cost of little more than one.
    /// It may hold one of the few read connections meanwhile, so use it only for work that takes microseconds.
    pub fn with_reads<T>(&self, work: impl FnOnce(&mut Reads<'_>) -> T) -> Result<T, Error> {
        self.check_usable()?;
        Ok(work(&mut Reads::new(self)))
    }
}

impl<'a> Reads<'a> {
    pub(in crate::store) fn new(shard: &'a Shard) -> Self {
        Self { shard, reader: None, transaction: ReadTransaction::NoReadYet, file_reads: 0 }
    }

    /// Whether [`Reads::get`] would wait for a slow disk. If so, [`Shard::read_without_blocking`] avoids blocking other tasks.
    #[must_use]
    pub fn would_wait(&self, key: &Key) -> bool {
        self.shard.would_block(key)
    }

    /// Passes to `visit` the value and version of `key`, if it has a value, as [`super::Shard::read`] would return them at this moment.
    pub fn get<T>(&mut self, key: &Key, visit: impl FnOnce(VisibleValue<'_>) -> T) -> Result<T, Error> {
        if !self.shard.is_settled(key) {
            return Err(Error::Unsettled);
        }
        let row = self.shard.row_with(Visibility::Client, key, |file_version| self.read_file(file_version, key))?;
        let visible = row.and_then(StoredRow::into_row).and_then(|row| self.shard.context().unexpired(row));
        Ok(visit(visible.as_ref().map(|row| (&row.value, row.upd))))
    }

    /// What [`Shard::committed_row`] would return at this moment, [after the shard's flush](Stored::after_flush).
    pub(crate) fn row_to_check(&mut self, key: &Key) -> Result<Stored, Error> {
        let row = self.shard.row_with(Visibility::Committed, key, |file_version| self.read_file(file_version, key))?;
        Ok(self.shard.after_flush(key, Stored { row, floor: self.shard.gc_floor() }))
    }

    /// The number of file reads since the last call.
    pub(crate) fn take_file_reads(&mut self) -> usize {
        std::mem::take(&mut self.file_reads)
    }

    /// Reads the key's row from the file, at `file_version` or later.
    fn read_file(&mut self, file_version: FileVersion, key: &Key) -> Result<Option<StoredRow>, Error> {
        self.query_file(file_version, |conn| queries::row_by_key(conn, key))
    }

    pub(super) fn query_file<T>(
        &mut self,
        file_version: FileVersion,
        read: impl Fn(&rusqlite::Connection) -> rusqlite::Result<T>,
    ) -> Result<T, Error> {
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => self.shard.file()?.reader()?,
        };
        self.file_reads += 1;
        let transaction = self.transaction;
        let query = |conn: &_| {
            let transaction = transaction.refresh(file_version, conn)?;
            Ok((transaction, read(conn)?))
        };
        let (read_latency, path) = (&self.shard.context().read_latency, self.shard.path());
        let result = read_latency.read(|| reader.run(|conn| query(conn).map_err(Error::sqlite("reading", path))));
        self.reader = Some(reader);
        let (transaction, row) = self.shard.check_fatal(result)?;
        self.transaction = transaction;
        Ok(row)
    }
}

impl ReadTransaction {
    /// Begins a new transaction if need be, so that the next read is not older than `file_version`. Returns the new state.
    fn refresh(self, file_version: FileVersion, conn: &rusqlite::Connection) -> rusqlite::Result<Self> {
        match self {
            Self::NoReadYet => return Ok(Self::OneRead),
            Self::Open(begun_at) if begun_at == file_version => return Ok(self),
            Self::OneRead => {}
            Self::Open(_) => conn.prepare_cached("COMMIT")?.execute([]).map(drop)?,
        }
        conn.prepare_cached("BEGIN")?.execute([])?;
        Ok(Self::Open(file_version))
    }
}

impl Drop for Reads<'_> {
    fn drop(&mut self) {
        if let (Some(reader), ReadTransaction::Open(_)) = (&self.reader, self.transaction) {
            // On failure, the connection is not reused, as its transaction is still open.
            let _ = reader.run(|conn| {
                let end = || conn.prepare_cached("COMMIT")?.execute([]).map(drop);
                end().map_err(Error::sqlite("reading", self.shard.path()))
            });
        }
    }
}
