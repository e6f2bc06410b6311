//! Reads of single keys: from the overlay (committed writes that are still in memory), the row cache or the file.
//!
//! [`Reads`] reads many keys in a row at the cost of little more than one: the rows that are not in memory are read on one connection,
//! in one SQLite read transaction.
//!
//! A transaction shows the file as it was at its first read, and the overlay drops the frames that reach the file after that. So a
//! transaction can be reused only if no frame has left the overlay since, and nothing else has changed the file. A [`Moment`]
//! identifies the state of the file, so a new transaction begins if it has changed. A read is thus never older than its call.
//!
//! Clients' reads (`get`, `read…`) include local writes, and leave out deletions and expired values. They fail for an *unsettled* key,
//! such as one whose last write before a restart is undecided (`state.rs`). The protocol's reads (`stored`, `known…`) see committed
//! rows as they are. `Shard::check` fails if the shard is closed or has failed.

use std::sync::Arc;

use super::Shard;
use crate::blocking;
use crate::store::Error;
use crate::store::memory::overlay::{Moment, Visibility};
use crate::store::sqlite::queries;
use crate::store::sqlite::readers::LentReader;
use crate::store::update::Row;
use crate::store::{Stored, StoredRow};
use crate::types::{Ballot, Key, Value};

/// A visible row's value and version, if there is one.
pub type Shown<'a> = Option<(&'a Value, Ballot)>;

/// A way to read many keys of one shard; see [`super::Shard::reading`].
pub struct Reads<'a> {
    shard: &'a Shard,
    /// Taken from the pool at the first read of the file.
    reader: Option<LentReader<'a>>,
    began: ReadStart,
    file_reads: usize,
}

/// The state of the read transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadStart {
    /// Nothing was read yet: a transaction is not worth while for one read.
    Nothing,
    /// One read without a transaction.
    OneRead,
    /// A transaction, begun at this moment.
    Transaction(Moment),
}

impl Shard {
    /// Parses `key`, and reads it from this node's copy. A local write that is not agreed on yet is visible too.
    pub async fn get(&self, key: &str) -> Result<Option<Row>, Error> {
        self.read(&self.parse_key(key)?)
    }

    /// Whether `key` has a local write that is not agreed on yet. [`Shard::read`] returns such a write.
    #[must_use]
    pub fn has_own(&self, key: &Key) -> bool {
        self.state.overlay.own_version(key).is_some()
    }

    /// Whether any key has such a local write.
    pub(crate) fn has_any_own(&self) -> bool {
        self.state.overlay.has_own()
    }

    /// Reads `key` from this node's copy, as [`Shard::get`] does, on the caller's thread: microseconds.
    pub fn read(&self, key: &Key) -> Result<Option<Row>, Error> {
        let context = self.check()?;
        if !self.is_settled(key) {
            return Err(Error::Unsettled);
        }
        let row = self.row(Visibility::Client, key)?.and_then(StoredRow::into_row);
        Ok(row.filter(|row| !context.has_expired(&row.value)))
    }

    /// What [`Shard::read`] would return, if the row is in memory. Opens no file.
    pub(crate) fn read_from_memory(&self, key: &Key) -> Option<Row> {
        let context = self.check().ok().filter(|_| self.is_settled(key))?;
        let row = self.row_by(Visibility::Client, key, |_| Err(Error::Closed)).ok()??.into_row();
        row.filter(|row| !context.has_expired(&row.value))
    }

    /// Reads `key` as [`Shard::read`] does. If the disk is slow, the read runs on another thread, so that other tasks can
    /// continue.
    pub async fn read_elsewhere(self: &Arc<Self>, key: &Key) -> Result<Option<Row>, Error> {
        if !self.has_to_wait(key) {
            return self.read(key);
        }
        let (open, key) = (Arc::clone(self), key.clone());
        blocking::spawn(move || open.read(&key)).await.unwrap_or(Err(Error::Closed))
    }

    /// The committed row of `key` as the protocol sees it: deletions included, settled or not.
    pub fn stored(&self, key: &Key) -> Result<Option<StoredRow>, Error> {
        self.check()?;
        self.row(Visibility::Protocol, key)
    }

    /// The committed row of `key`, and the GC floor, which gives meaning to a missing row.
    pub fn known(&self, key: &Key) -> Result<Stored, Error> {
        // Read the row first: if it was garbage-collected, the floor that removed it is visible by then.
        let row = self.stored(key)?;
        Ok(Stored { row, floor: self.gc_floor() })
    }

    /// [`Shard::known`] without opening the file. Returns `None` if the row is only in a closed file.
    pub(in crate::store) fn known_at_once(&self, key: &Key) -> Result<Option<Stored>, Error> {
        if let Some(known) = self.recall(key) {
            return Ok(Some(known));
        }
        let Some(open) = self.if_open() else { return Ok(None) };
        match open.known(key) {
            Err(_) if open.is_closed() => Ok(None),
            known => known.map(Some),
        }
    }

    pub(crate) fn parse_key(&self, key: &str) -> Result<Key, Error> {
        Ok(Key::parse_bytes(key.as_bytes(), self.config().key_bytes_max)?)
    }

    /// Whether file reads are slow at the moment, and the key would have to be read from the file.
    pub(crate) fn has_to_wait(&self, key: &Key) -> bool {
        self.context().read_latency.is_slow() && self.recall(key).is_none()
    }

    /// The row of `key`, deletions included.
    pub(super) fn row(&self, visibility: Visibility, key: &Key) -> Result<Option<StoredRow>, Error> {
        self.row_by(visibility, key, |_| {
            self.context().read_latency.read(|| self.query("reading", |conn| queries::point(conn, key)))
        })
    }

    /// The row of `key`: the newer of its frame in the overlay and its row in the file, which is taken from the row cache if possible.
    /// Otherwise `read` must get it from the file, as of the given moment or later, and the result is cached.
    pub(super) fn row_by(
        &self,
        visibility: Visibility,
        key: &Key,
        read: impl FnOnce(Moment) -> Result<Option<StoredRow>, Error>,
    ) -> Result<Option<StoredRow>, Error> {
        let overlay = &self.state.overlay;
        let (pending, moment) = overlay.look(visibility, key);
        let filed =
            || overlay.in_file(moment, key).or_read(|| read(moment).inspect(|row| overlay.remember(moment, key, row)));
        match pending {
            Some(pending) => self.newest_of(&pending, filed),
            None => filed(),
        }
    }

    /// Lends `work` a way to read many keys, as [`Shard::read`] would one by one, at the cost of little more than one.
    /// It may hold one of the few read connections meanwhile, so use it only for work that takes microseconds.
    pub fn reading<T>(&self, work: impl FnOnce(&mut Reads<'_>) -> T) -> Result<T, Error> {
        self.check()?;
        Ok(work(&mut Reads::new(self)))
    }
}

impl<'a> Reads<'a> {
    pub(in crate::store) fn new(shard: &'a Shard) -> Self {
        Self { shard, reader: None, began: ReadStart::Nothing, file_reads: 0 }
    }

    /// Whether [`Reads::get`] would wait for a slow disk. If so, [`Shard::read_elsewhere`] avoids blocking other tasks.
    #[must_use]
    pub fn would_wait(&self, key: &Key) -> bool {
        self.shard.has_to_wait(key)
    }

    /// Passes to `show` the value and version of `key`, if it has a value, as [`super::Shard::read`] would return them at this moment.
    pub fn get<T>(&mut self, key: &Key, show: impl FnOnce(Shown<'_>) -> T) -> Result<T, Error> {
        if !self.shard.is_settled(key) {
            return Err(Error::Unsettled);
        }
        let row = self.shard.row_by(Visibility::Client, key, |moment| self.read(moment, key))?;
        let shown = row.as_ref().and_then(|row| Some((row.op.value()?, row.upd)));
        Ok(show(shown.filter(|(value, _)| !self.shard.context().has_expired(value))))
    }

    /// The number of file reads since the last call.
    pub(crate) fn take_file_reads(&mut self) -> usize {
        std::mem::take(&mut self.file_reads)
    }

    /// Asks the file, for an answer that is not older than `moment`.
    fn read(&mut self, moment: Moment, key: &Key) -> Result<Option<StoredRow>, Error> {
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => self.shard.file()?.reader()?,
        };
        self.file_reads += 1;
        let began = self.began;
        let read = |conn: &_| {
            let began = began.at(moment, conn)?;
            Ok((began, queries::point(conn, key)?))
        };
        let (read_latency, path) = (&self.shard.context().read_latency, self.shard.path());
        let read = read_latency.read(|| reader.run(|conn| read(conn).map_err(Error::sqlite("reading", path))));
        self.reader = Some(reader);
        let (began, row) = self.shard.check_fatal(read)?;
        self.began = began;
        Ok(row)
    }
}

impl ReadStart {
    /// Makes sure that what is read next is not older than `moment`.
    fn at(self, moment: Moment, conn: &rusqlite::Connection) -> rusqlite::Result<Self> {
        match self {
            Self::Nothing => return Ok(Self::OneRead),
            Self::Transaction(at) if at == moment => return Ok(self),
            Self::OneRead => {}
            Self::Transaction(_) => conn.prepare_cached("COMMIT")?.execute([]).map(drop)?,
        }
        conn.prepare_cached("BEGIN")?.execute([])?;
        Ok(Self::Transaction(moment))
    }
}

impl Drop for Reads<'_> {
    fn drop(&mut self) {
        if let (Some(reader), ReadStart::Transaction(_)) = (&self.reader, self.began) {
            // On failure, the connection is not reused, as its transaction is still open.
            let _ = reader.run(|conn| {
                let end = || conn.prepare_cached("COMMIT")?.execute([]).map(drop);
                end().map_err(Error::sqlite("reading", self.shard.path()))
            });
        }
    }
}
