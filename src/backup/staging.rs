//! The rows of a restore point, put together in a scratch file. So all objects are checked before the first row is restored.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use rusqlite::{Connection, OptionalExtension as _, params};

use super::choice::RestorePoint;
use super::error::{BackupError, elsewhere};
use super::format::{BackupId, ChangeSlice, ChunkRows, SAVED_SHARDS_MAX, SavedChunk, SavedRow, SegmentName, show_date};
use super::repository::{REQUESTS_MAX, Repository};
use super::scratch;
use super::tree::SavedTree;
use crate::types::{Expiry, Key, Kind, ShardId, Value};

/// The most rows of a page, and the bytes after which no further one joins it.
const PAGE_ROWS_MAX: usize = 1024;
const PAGE_BYTES_SOFT_MAX: usize = 1024 * 1024;
/// A state that is older than the moment asked for by more milliseconds is reported as that.
const GAP_MILLIS_MIN: i64 = 1000;

const SCHEMA: &str = "PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;
    CREATE TABLE kv (shard INTEGER, key TEXT, value BLOB, type TEXT, expires INTEGER, PRIMARY KEY (shard, key)); BEGIN";

/// All rows that are to be restored.
pub struct Staged {
    /// Those with rows, and how many.
    pub shards: Vec<(ShardId, u64)>,
    /// The rows are as they were at this date, in Unix milliseconds.
    pub moment: i64,
    /// A line for each way in which they fall short of what was asked for.
    pub lacks: Vec<String>,
    file: Arc<Mutex<StagingFile>>,
}

struct StagingFile {
    connection: Connection,
    directory: PathBuf,
    /// Each shard's number in the file.
    numbers: BTreeMap<ShardId, i64>,
}

fn unusable(error: impl std::fmt::Display) -> BackupError {
    BackupError::Failed(format!("the scratch file of a restore: {error}"))
}

impl StagingFile {
    fn new(directory: PathBuf) -> Result<Self, BackupError> {
        let connection = scratch::nameless(&directory, |_, path| {
            let connection = Connection::open(path).map_err(unusable)?;
            connection.execute_batch(SCHEMA).map(|()| connection).map_err(unusable)
        })?;
        Ok(Self { connection, directory, numbers: BTreeMap::new() })
    }

    fn apply(&mut self, changes: Vec<(ShardId, Vec<SavedRow>)>) -> Result<(), BackupError> {
        scratch::check_room(&self.directory, changes.iter().flat_map(|(_, rows)| rows).map(SavedRow::bytes).sum())?;
        let mut put = self.connection.prepare_cached("REPLACE INTO kv VALUES (?, ?, ?, ?, ?)").map_err(unusable)?;
        let mut delete =
            self.connection.prepare_cached("DELETE FROM kv WHERE shard = ? AND key = ?").map_err(unusable)?;
        for (shard, rows) in changes {
            let next = self.numbers.len();
            if shard.is_system() || (next == SAVED_SHARDS_MAX && !self.numbers.contains_key(&shard)) {
                return Err(BackupError::Failed(format!("the backup has a shard that no backup can have: {shard}")));
            }
            let number = *self.numbers.entry(shard).or_insert(i64::try_from(next).unwrap_or_default());
            for SavedRow(key, value, kind, expires) in rows {
                let (key, expires) = (key.as_str(), expires.map(|Expiry(nanos)| nanos));
                match value {
                    Some(value) => put.execute(params![number, key, &*value, kind.name(), expires]),
                    None => delete.execute(params![number, key]),
                }
                .map_err(unusable)?;
            }
        }
        Ok(())
    }

    fn count(&self) -> rusqlite::Result<Vec<(ShardId, u64)>> {
        let mut count = self.connection.prepare("SELECT count(*) FROM kv WHERE shard = ? AND key >= char(1)")?;
        let mut shards = Vec::new();
        for (shard, number) in &self.numbers {
            let keys: i64 = count.query_row([number], |row| row.get(0))?;
            shards.extend((keys > 0).then(|| (shard.clone(), keys.unsigned_abs())));
        }
        Ok(shards)
    }
}

impl Staged {
    /// Reads the shards of `point` that are `wanted` into a file in `scratch`. `percent` says how far that is.
    pub async fn read(
        repository: &Repository,
        point: &RestorePoint,
        wanted: &(dyn Fn(&ShardId) -> bool + Sync),
        scratch: &Path,
        percent: &AtomicU64,
    ) -> Result<Self, BackupError> {
        let (history, directory) = (point.name.history, scratch.to_owned());
        if let Some(hole) = point.hole {
            let name = format!("{}{:010}", hole.folder(history), hole.number);
            return Err(repository.damaged(&name, "it is missing").advise(&advice(point, point.segments.last())));
        }
        let file = Arc::new(Mutex::new(elsewhere(move || StagingFile::new(directory)).await?));
        let mut staged = Self { shards: Vec::new(), moment: point.name.run.millis(), lacks: Vec::new(), file };
        let mut chunks = Vec::new();
        for saved in point.manifest.shards.iter().filter(|saved| wanted(&saved.shard)) {
            chunks.extend(saved.chunks.iter().map(|chunk| (saved.shard.clone(), chunk.clone())));
        }
        let (all, mut done) = (chunks.len() + point.segments.len(), 0);
        let mut count = || {
            done += 1;
            percent.store((done * 100 / all) as u64, Ordering::Relaxed);
        };
        let read = |(shard, chunk)| read_chunk(repository, history, shard, chunk);
        let mut chunks = stream::iter(chunks).map(read).buffered(REQUESTS_MAX);
        while let Some(read) = chunks.next().await {
            let advice = "--list shows earlier backups for --at, and --org and --ns restore the other shards";
            staged.apply(vec![read.map_err(|error| error.advise(advice))?]).await?;
            count();
        }
        staged.replay(repository, point, wanted, count).await?;
        let file = Arc::clone(&staged.file);
        staged.shards = elsewhere(move || file.lock().count().map_err(unusable)).await?;
        Ok(staged)
    }

    async fn replay(
        &mut self,
        repository: &Repository,
        point: &RestorePoint,
        wanted: &(dyn Fn(&ShardId) -> bool + Sync),
        mut count: impl FnMut(),
    ) -> Result<(), BackupError> {
        let positions: BTreeMap<_, _> =
            point.manifest.shards.iter().map(|saved| (&saved.shard, saved.position)).collect();
        let (at, history) = (point.at.unwrap_or(i64::MAX), point.name.history);
        let read = |name: SegmentName| repository.read::<Vec<ChangeSlice>>(name.within(history));
        // Two at a time: one may be large.
        let mut segments = stream::iter(point.segments.clone()).map(read).buffered(2);
        let (mut last, mut behind) = (None, Vec::new());
        for name in &point.segments {
            let Some(slices) = segments.next().await else { break };
            let mut changes = Vec::new();
            for slice in slices.map_err(|error| error.advise(&advice(point, last)))? {
                if slice.millis > at {
                    self.moment = self.moment.max(slice.unchanged_until.min(at));
                    break;
                }
                (self.moment, behind) = (self.moment.max(slice.millis), slice.behind);
                for (shard, rows) in slice.shards.into_iter().filter(|(shard, _)| wanted(shard)) {
                    let saved = positions.get(&shard).copied().unwrap_or_default();
                    let rows = rows.into_iter().filter(|(position, _)| *position > saved).map(|(_, row)| row);
                    changes.push((shard, rows.collect()));
                }
            }
            self.apply(changes).await?;
            last = Some(name);
            count();
        }
        if point.at.is_some_and(|at| at - self.moment > GAP_MILLIS_MIN) {
            let (moment, at) = (show_date(self.moment), show_date(at));
            self.lacks
                .push(format!("no changes are recorded between {moment} and {at}: this is the state of {moment}"));
        }
        let behind = behind.iter().filter(|shard| wanted(shard));
        self.lacks.extend(
            behind.map(|shard| format!("shard {shard} is older than the others: the node was catching up on it")),
        );
        Ok(())
    }

    async fn apply(&self, changes: Vec<(ShardId, Vec<SavedRow>)>) -> Result<(), BackupError> {
        let file = Arc::clone(&self.file);
        elsewhere(move || file.lock().apply(changes)).await
    }

    /// The shard's next rows in key order, none at its end, and none of internal keys. They expire at dates, and their types are not
    /// checked. Blocking.
    pub fn page(&self, shard: &ShardId, after: Option<&Key>) -> Result<Vec<(Key, Value)>, BackupError> {
        let file = self.file.lock();
        let sql = "SELECT key, value, type, expires FROM kv WHERE shard = ? AND key >= ? ORDER BY key";
        let mut statement = file.connection.prepare_cached(sql).map_err(unusable)?;
        let start = after.map_or_else(|| "\u{1}".to_owned(), |after| format!("{after}\0"));
        let found = statement.query(params![file.numbers.get(shard), start]);
        let (mut found, mut page, mut bytes) = (found.map_err(unusable)?, Vec::new(), 0);
        while page.len() < PAGE_ROWS_MAX
            && bytes < PAGE_BYTES_SOFT_MAX
            && let Some(row) = found.next().map_err(unusable)?
        {
            let (key, value, kind, expires): (String, Vec<u8>, String, Option<i64>) =
                row.try_into().map_err(unusable)?;
            bytes += key.len() + value.len();
            let kind = Kind::named(kind.as_bytes()).ok_or_else(|| unusable("a type is unknown"))?;
            page.push((
                Key::parse(&key).map_err(unusable)?,
                Value::from(value).of_kind(kind).expiring(expires.map(Expiry)),
            ));
        }
        Ok(page)
    }

    /// The collection of which a row of `shard` is the head.
    #[must_use]
    pub fn tree(&self, shard: &ShardId, head: Value) -> SavedTree {
        let (file, shard) = (Arc::clone(&self.file), shard.clone());
        SavedTree::new(head, move |key| {
            let file = file.lock();
            let statement = file.connection.prepare_cached("SELECT value FROM kv WHERE shard = ? AND key = ?");
            let found = statement.and_then(|mut statement| {
                statement.query_row(params![file.numbers.get(&shard), key.as_str()], |row| row.get::<_, Vec<u8>>(0))
            });
            Ok(found.optional().map_err(unusable)?.map(Bytes::from))
        })
    }
}

async fn read_chunk(
    repository: &Repository,
    history: BackupId,
    shard: ShardId,
    chunk: SavedChunk,
) -> Result<(ShardId, Vec<SavedRow>), BackupError> {
    let read = repository.chunk(history, &chunk).await;
    let ChunkRows(rows) = read.map_err(|error| error.advise(&format!("it has rows of {shard}")))?;
    Ok((shard, rows))
}

/// The way around a segment that cannot be read, of which `last` is the one before.
fn advice(point: &RestorePoint, last: Option<&SegmentName>) -> String {
    let before = last.map(|last| last.millis).filter(|millis| *millis >= point.name.ended);
    format!("--at {} restores what came before it", show_date(before.unwrap_or(point.name.ended - 1)))
}
