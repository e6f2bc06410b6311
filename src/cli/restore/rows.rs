//! Reads the rows of a backup, and sends them in chunks to the jobs that write them. Every function here blocks.
//!
//! A large collection is stored as a *head*, the row of its key, and a tree of *pages*, which are rows under internal keys.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use outrigger::api::is_lock;
use outrigger::backup::{BackupError, SavedTree, StagedRows};
use outrigger::clock::OsClock;
use outrigger::collections;
use outrigger::store::field_expiry::key_expiry;
use outrigger::types::{Expiry, Key, ShardId, Value, ValueType};
use parking_lot::Mutex;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension as _};
use tokio::sync::mpsc;

use super::{Chunk, Counts, LargeRow, Row};
use crate::cli::failure::{Failure, cannot};
use crate::cli::manifest;

/// Rows in one chunk.
const CHUNK_ROWS_MAX: usize = 512;
/// Bytes of keys and values after which a chunk is full.
const CHUNK_BYTES_SOFT_MAX: usize = 1024 * 1024;

/// The rows that are to be restored.
pub(super) enum BackupRows {
    /// The file of each shard of a plain backup.
    Files(BTreeMap<ShardId, PathBuf>),
    /// Those that were read from a repository.
    Staged(StagedRows),
}

impl BackupRows {
    /// The shards that the backup knows, also those that are empty in it.
    pub(super) fn shards(&self) -> Vec<ShardId> {
        match self {
            Self::Files(files) => files.keys().cloned().collect(),
            Self::Staged(staged) => staged.known_shards(),
        }
    }

    /// Sends all rows. Stops early if the jobs have ended.
    pub(super) fn send(&self, chunks: &mpsc::Sender<Chunk>, counts: &Counts) -> Result<(), Failure> {
        match self {
            Self::Files(files) => files.iter().try_for_each(|(shard, path)| send_file(shard, path, chunks, counts)),
            Self::Staged(staged) => send_staged(staged, chunks, counts),
        }
    }

    /// Those of a shard's `keys` that have no value here, or one that has expired since.
    pub(super) fn lacks(&self, shard: &ShardId, keys: impl Iterator<Item = String>) -> Result<Vec<String>, Failure> {
        let (now, mut lacked) = (Expiry(OsClock::shared().now().wall), Vec::new());
        match self {
            Self::Files(files) => {
                let path =
                    files.get(shard).ok_or_else(|| Failure::Other(format!("the backup has no shard {shard}")))?;
                let failed = |why: rusqlite::Error| cannot("read", path, why);
                let file = manifest::open(path).map_err(failed)?;
                let rows = manifest::select_rows_sql(&file).map_err(failed)?;
                let sql = format!("SELECT 1 FROM ({rows}) WHERE key = ? AND (expires IS NULL OR expires > ?)");
                let mut statement = file.prepare(&sql).map_err(failed)?;
                for key in keys {
                    lacked.extend((!statement.exists((&key, now.0)).map_err(failed)?).then_some(key));
                }
            }
            Self::Staged(staged) => {
                for key in keys {
                    lacked.extend((!staged.has(shard, &key, now)?).then_some(key));
                }
            }
        }
        Ok(lacked)
    }
}

/// Sends the rows of one shard's file.
fn send_file(shard: &ShardId, path: &Path, chunks: &mpsc::Sender<Chunk>, counts: &Counts) -> Result<(), Failure> {
    let failed = |why: rusqlite::Error| cannot("read", path, why);
    let file = manifest::open(path).map_err(failed)?;
    let mut statement = manifest::select_rows_sql(&file).and_then(|sql| file.prepare(&sql)).map_err(failed)?;
    let mut stored = statement.query([]).map_err(failed)?;
    // A separate connection, as jobs read pages while this scan continues.
    let pages = Arc::new(Mutex::new(manifest::open(path).map_err(failed)?));
    let tree = |head| {
        let (pages, path) = (Arc::clone(&pages), path.to_owned());
        let read_error = move |why| BackupError::Failed(format!("cannot read {}: {why}", path.display()));
        SavedTree::new(head, move |key| page_in(&pages.lock(), key).map_err(&read_error))
    };
    let mut chunker = Chunker::new(shard.clone(), &tree, chunks, counts);
    while let Some(row) = stored.next().map_err(failed)? {
        // The columns are key, value, expiry and type.
        let column = |number: usize| row.get_ref(number).map_err(failed);
        let key = match column(0)? {
            ValueRef::Text(bytes) => String::from_utf8(bytes.to_vec()).map_err(|why| format!("{why}")),
            other => Err(format!("it is no text but {}", other.data_type())),
        };
        let key = match key {
            // Pages are found from their heads.
            Ok(key) if Key::parse_stored(&key).is_ok_and(|key| key.is_internal()) => continue,
            Ok(key) => key,
            // An unreadable key was written by another program. No node shows it to clients.
            Err(why) => {
                counts.record_skipped(shard, "?".to_owned(), format!("the key cannot be read: {why}"));
                continue;
            }
        };
        let (value, expires) = (manifest::value(column(1)?).into(), column(2)?.as_i64().ok().map(Expiry));
        if !chunker.add(key, column(3)?.as_str().ok(), value, expires) {
            return Ok(());
        }
    }
    chunker.send();
    Ok(())
}

/// Reads one page of a large collection from a shard's file.
fn page_in(file: &Connection, key: &Key) -> rusqlite::Result<Option<Bytes>> {
    let mut statement = file.prepare_cached("SELECT value FROM kv WHERE key = ?1")?;
    statement.query_row([key.as_str()], |row| Ok(manifest::value(row.get_ref(0)?).into())).optional()
}

/// Like `send_file`, for the rows that were read from a repository of scheduled backups. `staged.page` returns the next rows after a key,
/// and has nothing to do with the pages of collections.
fn send_staged(staged: &StagedRows, chunks: &mpsc::Sender<Chunk>, counts: &Counts) -> Result<(), Failure> {
    for (shard, _) in &staged.shards {
        let tree = |head| staged.tree(shard, head);
        let (mut chunker, mut page) =
            (Chunker::new(shard.clone(), &tree, chunks, counts), staged.rows_after(shard, None)?);
        while let Some(last) = page.last().map(|(key, _)| key.clone()) {
            for (key, value) in page {
                let (kind, expires) = (value.value_type(), value.expires());
                if !chunker.add(key.into(), Some(kind.name()), value.into_bytes(), expires) {
                    return Ok(());
                }
            }
            page = staged.rows_after(shard, Some(&last))?;
        }
        chunker.send();
    }
    Ok(())
}

/// Gathers the rows of one shard that are to be restored.
struct Chunker<'a> {
    shard: ShardId,
    /// Opens the paged collection of a head.
    tree: &'a dyn Fn(Value) -> SavedTree,
    chunks: &'a mpsc::Sender<Chunk>,
    counts: &'a Counts,
    now: i64,
    rows: Vec<Row>,
    bytes: usize,
}

impl<'a> Chunker<'a> {
    fn new(
        shard: ShardId,
        tree: &'a dyn Fn(Value) -> SavedTree,
        chunks: &'a mpsc::Sender<Chunk>,
        counts: &'a Counts,
    ) -> Self {
        Self { shard, tree, chunks, counts, now: OsClock::shared().now().wall, rows: Vec::new(), bytes: 0 }
    }

    /// Adds a row. Returns false if the jobs have ended.
    fn add(&mut self, key: String, type_name: Option<&str>, value: Bytes, expires: Option<Expiry>) -> bool {
        if expires.is_some_and(|expires| expires.is_past(self.now)) {
            return true;
        }
        // Locks are never restored: that would take a lock from its current holder.
        if is_lock(&key, expires) {
            self.counts.locks.fetch_add(1, Ordering::Relaxed);
            return true;
        }
        // A hash whose fields all expire has the time of the last one here, which is not to become its key's.
        let kind = type_name.and_then(|name| ValueType::from_name(name.as_bytes())).unwrap_or_default();
        let expires = key_expiry(&Value::from(value.clone()).with_type(kind).expiring(expires));
        match self.as_sent(type_name, value) {
            Ok(Sent::Portions(tree)) => {
                let large = Chunk::Large(self.shard.clone(), LargeRow { key, tree, expires });
                return self.chunks.blocking_send(large).is_ok();
            }
            Ok(Sent::Whole(kind, value)) => {
                self.bytes += key.len() + value.len();
                self.rows.push(Row {
                    key,
                    kind,
                    value,
                    expires,
                    may_be_written: false,
                    was_in_transaction: false,
                    needs_own_request: false,
                });
            }
            Err(why) => self.counts.record_skipped(&self.shard, key, why),
        }
        // Send the chunk if it is full.
        (self.rows.len() < CHUNK_ROWS_MAX && self.bytes < CHUNK_BYTES_SOFT_MAX) || self.send()
    }

    /// Sends the current chunk. Returns false if there is no receiver because a job has failed. That job reports the error.
    fn send(&mut self) -> bool {
        let rows = std::mem::take(&mut self.rows);
        self.bytes = 0;
        rows.is_empty() || self.chunks.blocking_send(Chunk::Rows(self.shard.clone(), rows)).is_ok()
    }

    /// Converts a stored value to the form in which a client writes it: a string's bytes, or a collection's JSON. `type_name` is its type
    /// in the backup, and `None` means string. The error says why the row has to be left out.
    fn as_sent(&self, type_name: Option<&str>, stored: Bytes) -> Result<Sent, String> {
        let Some(name) = type_name else { return Ok(Sent::Whole(ValueType::String, stored)) };
        let kind = ValueType::from_name(name.as_bytes())
            .ok_or_else(|| format!("its type {name:?} is unknown to this version"))?;
        let mut value = Value::from(stored).with_type(kind);
        if value.is_paged() {
            let tree = (self.tree)(value);
            // Read the first chunk of elements. If no other follows, it is the whole collection, and fits into one request.
            value = match tree.chunk_at(0).map_err(|why| why.to_string())? {
                (all, None) => all,
                (_, Some(_)) => return Ok(Sent::Portions(tree)),
            };
        }
        let flat = value.into_bytes();
        collections::check(kind, &flat).map_err(|why| format!("it is no {kind}: {why}"))?;
        Ok(Sent::Whole(kind, if kind.is_string() { flat } else { collections::to_json(kind, &flat).into() }))
    }
}

/// How a value goes to the node.
enum Sent {
    /// In one request.
    Whole(ValueType, Bytes),
    /// As an upload in several chunks.
    Portions(SavedTree),
}
