//! The outbox on the disk: one SQLite file, which the first local write creates. Each change is synced. Blocking.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rusqlite::{Connection, ErrorCode, OpenFlags, Transaction};

use super::queue::{KeyInShard, WaitingWrite, WritesByKey};
use crate::disk::Kind;
use crate::store::{OWN_DIRECTORY, Store, open_sqlite_on};
use crate::types::{Ballot, Key, ShardId};

const FILE_NAME: &str = "outbox.db";
/// The file's `user_version`. A higher one is refused.
const FORMAT: i64 = 1;
/// An empty outbox whose file is larger than this gives the space back at once.
const EMPTY_BYTES_MAX: u64 = 1024 * 1024;

/// The file keeps these settings.
const NEW_FILE: &str = "PRAGMA auto_vacuum = FULL; PRAGMA journal_mode = WAL;";
const SETTINGS: &str = "PRAGMA synchronous = FULL; \
    PRAGMA wal_autocheckpoint = 256; PRAGMA journal_size_limit = 2097152; PRAGMA cache_size = -256;";
/// `op` is the value or the deletion, in MessagePack.
const TABLE: &str = "CREATE TABLE outbox(org TEXT NOT NULL, namespace TEXT NOT NULL, key TEXT NOT NULL, \
    upd INTEGER NOT NULL, op BLOB NOT NULL, PRIMARY KEY(org, namespace, key))";

#[derive(Debug, thiserror::Error)]
pub(super) enum OutboxFileError {
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("its format {0} is that of a later release")]
    Format(i64),
}

impl OutboxFileError {
    /// Nothing was written then.
    pub(super) fn is_disk_full(&self) -> bool {
        match self {
            Self::Sqlite(error) => error.sqlite_error().is_some_and(|error| {
                error.code == ErrorCode::DiskFull || error.extended_code == rusqlite::ffi::SQLITE_IOERR_SHMSIZE
            }),
            Self::Io(error) => crate::disk::is_full(error),
            Self::Format(_) => false,
        }
    }
}

pub(super) struct OutboxFile {
    /// For its disk.
    store: Arc<Store>,
    path: PathBuf,
    connection: Option<Connection>,
}

impl OutboxFile {
    pub(super) fn new(store: Arc<Store>) -> Self {
        Self { path: store.root_dir().join(OWN_DIRECTORY).join(FILE_NAME), store, connection: None }
    }

    pub(super) fn read(&mut self) -> io::Result<WritesByKey> {
        if self.store.disk().kind(&self.path)?.is_none() {
            return Ok(WritesByKey::new());
        }
        self.read_rows().map_err(|error| {
            let path = self.path.display();
            io::Error::other(format!("reading {path}: {error}; to start without its local writes, move it away"))
        })
    }

    fn read_rows(&mut self) -> Result<WritesByKey, OutboxFileError> {
        let mut statement = self.connection()?.prepare("SELECT org, namespace, key, upd, op FROM outbox")?;
        let parse = |row: &rusqlite::Row<'_>| {
            let (org, namespace, key, upd, op): (String, String, String, i64, Vec<u8>) = row.try_into()?;
            let shard = ShardId::parse(&org, &namespace).map_err(io::Error::other)?;
            let op = rmp_serde::from_slice(&op).map_err(io::Error::other)?;
            let key = Key::parse_stored(&key).map_err(io::Error::other)?;
            Ok(((shard, key), WaitingWrite { version: Ballot(upd), op }))
        };
        statement.query_and_then([], parse)?.collect()
    }

    pub(super) fn put(&mut self, writes: &WritesByKey) -> Result<(), OutboxFileError> {
        self.change(|transaction| {
            let mut put = transaction.prepare_cached("INSERT OR REPLACE INTO outbox VALUES(?1, ?2, ?3, ?4, ?5)")?;
            for ((ShardId { org, namespace }, key), WaitingWrite { version, op }) in writes {
                let op = outrigger_log::encode(op)?;
                put.execute((org.as_str(), namespace.as_str(), key.as_str(), version.0, &*op))?;
            }
            Ok(())
        })
    }

    pub(super) fn remove<'a>(&mut self, keys: impl Iterator<Item = &'a KeyInShard>) -> Result<(), OutboxFileError> {
        self.change(|transaction| {
            let mut delete =
                transaction.prepare_cached("DELETE FROM outbox WHERE org = ?1 AND namespace = ?2 AND key = ?3")?;
            for (ShardId { org, namespace }, key) in keys {
                delete.execute((org.as_str(), namespace.as_str(), key.as_str()))?;
            }
            Ok(())
        })
    }

    /// Also removes the rows that an error has left behind.
    pub(super) fn clear(&mut self) -> Result<(), OutboxFileError> {
        self.connection()?.prepare_cached("DELETE FROM outbox")?.execute([])?;
        if matches!(self.store.disk().kind(&self.path)?, Some(Kind::File(bytes)) if bytes > EMPTY_BYTES_MAX) {
            self.connection()?.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")?;
        }
        Ok(())
    }

    fn change(
        &mut self,
        change: impl FnOnce(&Transaction<'_>) -> Result<(), OutboxFileError>,
    ) -> Result<(), OutboxFileError> {
        let transaction = self.connection()?.transaction()?;
        change(&transaction)?;
        Ok(transaction.commit()?)
    }

    pub(super) fn connection(&mut self) -> Result<&mut Connection, OutboxFileError> {
        let connection = self.connection.take().map_or_else(|| self.connect(), Ok)?;
        Ok(self.connection.insert(connection))
    }

    fn connect(&self) -> Result<Connection, OutboxFileError> {
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = open_sqlite_on(self.store.disk(), &self.path, flags)?;
        let format = connection.pragma_query_value(None, "user_version", |row| row.get(0))?;
        match format {
            0 => connection.execute_batch(&format!(
                "{NEW_FILE} {SETTINGS} BEGIN; {TABLE}; PRAGMA user_version = {FORMAT}; COMMIT;"
            ))?,
            FORMAT => connection.execute_batch(SETTINGS)?,
            later => return Err(OutboxFileError::Format(later)),
        }
        self.store.disk().sync_directory(&self.store.root_dir().join(OWN_DIRECTORY))?;
        Ok(connection)
    }
}
