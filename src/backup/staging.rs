//! Stages a restore: assembles the rows to restore in a temporary SQLite file, so that all objects are verified before any row is restored.
//!
//! `StagedRows::read` fills the file. It loads the backup's chunks, and then replays the segments up to the requested date. An unreadable
//! object fails the restore, unless the user chose to skip damaged ones. The caller then reads the rows back: in batches (`rows_after`), a
//! large collection by its head (`tree`), or only to validate them (`check`).
//!
//! - A *chunk* is an object with rows of one shard, as the backup read them.
//! - A *segment* is an object with later changes. It is a list of *slices*, each with the changes of a tenth of a second.
//! - A *restore point* is a backup and the segments after it. A *plan* has a base point, and perhaps partial backups from which some shards
//!   are taken instead.
//! - A *history* is the backups of one cluster. Its id is part of each object's name.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use rusqlite::{Connection, OptionalExtension as _, params};

use super::choice::RestorePlan;
use super::error::{BackupError, run_blocking};
use super::format::{BackupId, ChangeSlice, ChunkRows, SAVED_SHARDS_MAX, SavedChunk, SavedRow, SegmentName, show_date};
use super::point::RestorePoint;
use super::repository::{REQUESTS_MAX, Repository};
use super::scratch;
use super::tree::SavedTree;
use crate::blocking::BlockingDrop;
use crate::collections;
use crate::types::{Expiry, Key, ShardId, Value, ValueType};

/// The most rows that `StagedRows::rows_after` returns, and the size at which it stops.
const BATCH_ROWS_MAX: usize = 1024;
const BATCH_BYTES_SOFT_MAX: usize = 1024 * 1024;
/// If the state is older than the requested time by more than this many milliseconds, that is reported.
const GAP_MILLIS_MIN: i64 = 1000;
/// How many skipped objects are listed by name.
const SKIPPED_NAMED_MAX: usize = 100;

const SCHEMA: &str = "PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;
    CREATE TABLE kv (shard INTEGER, key TEXT, value BLOB, type TEXT, expires INTEGER, PRIMARY KEY (shard, key)); BEGIN";

/// All rows that are to be restored.
pub struct StagedRows {
    /// The shards that have rows, with their row counts.
    pub shards: Vec<(ShardId, u64)>,
    /// The rows are as they were at this date, in Unix milliseconds.
    pub moment: i64,
    /// A warning for each way in which the rows fall short of what was requested.
    pub lacks: Vec<String>,
    /// How many objects were skipped as damaged.
    pub skipped: usize,
    file: Arc<Mutex<StagingFile>>,
}

struct StagingFile {
    connection: BlockingDrop<Connection>,
    directory: PathBuf,
    /// Each shard's number in the file.
    numbers: BTreeMap<ShardId, i64>,
}

/// The error for a failure of the temporary file.
fn scratch_error(error: impl std::fmt::Display) -> BackupError {
    BackupError::Failed(format!("the scratch file of a restore: {error}"))
}

impl StagingFile {
    fn new(directory: PathBuf) -> Result<Self, BackupError> {
        let connection = scratch::unlinked_file(&directory, |_, path| {
            let connection = Connection::open(path).map_err(scratch_error)?;
            connection.execute_batch(SCHEMA).map(|()| connection).map_err(scratch_error)
        })?;
        Ok(Self { connection, directory, numbers: BTreeMap::new() })
    }

    /// Writes rows into the file. A row without a value deletes its key.
    fn apply(&mut self, changes: Vec<(ShardId, Vec<SavedRow>)>) -> Result<(), BackupError> {
        scratch::check_free_space(
            &self.directory,
            changes.iter().flat_map(|(_, rows)| rows).map(SavedRow::bytes).sum(),
        )?;
        let mut put =
            self.connection.prepare_cached("REPLACE INTO kv VALUES (?, ?, ?, ?, ?)").map_err(scratch_error)?;
        let mut delete =
            self.connection.prepare_cached("DELETE FROM kv WHERE shard = ? AND key = ?").map_err(scratch_error)?;
        for (shard, rows) in changes {
            let number = Self::number_in(&mut self.numbers, shard)?;
            for SavedRow(key, value, kind, expires) in rows {
                let (key, expires) = (key.as_str(), expires.map(|Expiry(nanos)| nanos));
                match value {
                    Some(value) => put.execute(params![number, key, &*value, kind.name(), expires]),
                    None => delete.execute(params![number, key]),
                }
                .map_err(scratch_error)?;
            }
        }
        Ok(())
    }

    /// The shard's number, which it gets if it has none yet.
    fn number_in(numbers: &mut BTreeMap<ShardId, i64>, shard: ShardId) -> Result<i64, BackupError> {
        let next = numbers.len();
        if shard.is_system() || (next == SAVED_SHARDS_MAX && !numbers.contains_key(&shard)) {
            return Err(BackupError::Failed(format!("the backup has a shard that no backup can have: {shard}")));
        }
        Ok(*numbers.entry(shard).or_insert(i64::try_from(next).unwrap_or_default()))
    }

    /// Deletes the shard's keys. Its pages stay, as they do in a node's file.
    fn delete_keys(&self, shard: &ShardId) -> Result<(), BackupError> {
        let sql = "DELETE FROM kv WHERE shard = ? AND key >= char(1)";
        self.connection.execute(sql, [self.numbers.get(shard)]).map(drop).map_err(scratch_error)
    }

    /// The number of keys in each shard that has any. Internal keys begin with a NUL, so `key >= char(1)` leaves them out.
    fn key_counts(&self) -> rusqlite::Result<Vec<(ShardId, u64)>> {
        let mut count = self.connection.prepare("SELECT count(*) FROM kv WHERE shard = ? AND key >= char(1)")?;
        let mut shards = Vec::new();
        for (shard, number) in &self.numbers {
            let keys: i64 = count.query_row([number], |row| row.get(0))?;
            shards.extend((keys > 0).then(|| (shard.clone(), keys.unsigned_abs())));
        }
        Ok(shards)
    }
}

impl StagedRows {
    /// Downloads the shards of `plan` into a file in the directory `scratch`, and reports the progress in `percent`.
    pub async fn read(
        repository: &Repository,
        plan: &RestorePlan,
        scratch: &Path,
        percent: &AtomicU64,
    ) -> Result<Self, BackupError> {
        let directory = scratch.to_owned();
        let file = Arc::new(Mutex::new(run_blocking(move || StagingFile::new(directory)).await?));
        let mut staged = Self { shards: Vec::new(), moment: 0, lacks: Vec::new(), skipped: 0, file };
        // Step 1: list the chunks to load.
        let mut chunks = Vec::new();
        for point in plan.points() {
            // If a missing segment fails the restore, it does so before any download.
            if let Some(missing) = point.missing_segment {
                staged.warn_or_fail_on_bad_segment(
                    plan,
                    point,
                    point.segments.last(),
                    repository.missing_segment(point.name.history, missing),
                )?;
            }
            for saved in point.manifest.shards.iter().filter(|saved| plan.reads_shard_from(&saved.shard, point)) {
                StagingFile::number_in(&mut staged.file.lock().numbers, saved.shard.clone())?;
                chunks
                    .extend(saved.chunks.iter().map(|chunk| (point.name.history, saved.shard.clone(), chunk.clone())));
            }
        }
        // Progress is counted in objects: chunks and segments.
        let (total, mut done) = (chunks.len() + plan.base.segments.len(), 0);
        let mut count_object = || {
            done += 1;
            percent.store((done * 100 / total) as u64, Ordering::Relaxed);
        };
        // Step 2: download the chunks, several at a time, and write their rows.
        let read = |(history, shard, chunk)| read_chunk(repository, history, shard, chunk);
        let mut chunks = stream::iter(chunks).map(read).buffered(REQUESTS_MAX);
        while let Some(read) = chunks.next().await {
            match read {
                Ok(rows) => staged.apply(vec![rows]).await?,
                Err(error) => staged.skip(
                    plan,
                    error,
                    "--skip-damaged restores all other rows, and --list shows earlier backups for --at",
                )?,
            }
            count_object();
        }
        // Step 3: replay the changes. Only the base point can have any: they follow scheduled backups, which are never partial.
        staged.replay(repository, plan, count_object).await?;
        let file = Arc::clone(&staged.file);
        staged.shards = run_blocking(move || file.lock().key_counts().map_err(scratch_error)).await?;
        Ok(staged)
    }

    /// Skips an unreadable object if the plan allows that, and fails otherwise.
    fn skip(&mut self, plan: &RestorePlan, error: BackupError, advice: &str) -> Result<(), BackupError> {
        if !plan.target.skips_damaged || !error.is_unreadable() {
            return Err(error.advise(advice));
        }
        self.skipped += 1;
        self.lacks.extend((self.skipped <= SKIPPED_NAMED_MAX).then(|| error.to_string()));
        Ok(())
    }

    /// Handles a missing or unreadable segment, which comes after the segment `last`. If the replay may end early, this adds a
    /// warning. Otherwise it fails, and the error names the flags that restore the state up to `last`.
    fn warn_or_fail_on_bad_segment(
        &mut self,
        plan: &RestorePlan,
        point: &RestorePoint,
        last: Option<&SegmentName>,
        error: BackupError,
    ) -> Result<(), BackupError> {
        // A restore to the very date of the backup is the way around damaged changes, so it must not fail on them.
        let is_date_of_backup = point.requested_date == Some(point.name.ended);
        if is_date_of_backup && error.is_unreadable() {
            self.lacks.push(format!("each shard is as the backup read it, without later changes: {error}"));
            return Ok(());
        }
        let flags = point.restore_flags(last.map_or(0, |last| last.date_ms));
        self.skip(plan, error, &format!("{flags} restores what came before it"))
    }

    /// Applies the logged changes that are newer than each shard's snapshot, up to the requested date. Calls `count_object` for each
    /// segment.
    async fn replay(
        &mut self,
        repository: &Repository,
        plan: &RestorePlan,
        mut count_object: impl FnMut(),
    ) -> Result<(), BackupError> {
        let point = &plan.base;
        self.moment = point.manifest.start_date_ms(point.name);
        let saved_positions: BTreeMap<_, _> =
            point.manifest.shards.iter().map(|saved| (&saved.shard, saved.position)).collect();
        // Changes are numbered in the order of the log. The backup already includes those up to the shard's saved position.
        let is_new = |shard: &ShardId, position: u64| {
            plan.reads_shard_from(shard, point) && position > saved_positions.get(shard).copied().unwrap_or_default()
        };
        let (requested_date, history) = (point.requested_date.unwrap_or(i64::MAX), point.name.history);
        let read = |name: SegmentName| repository.read::<Vec<ChangeSlice>>(name.object_name(history));
        // Two at a time: one may be large.
        let mut segments = stream::iter(point.segments.clone()).map(read).buffered(2);
        let mut last_applied = None;
        // The shards whose changes the last slice lacks, because the logging node was catching up on them.
        let mut lagging_shards = Vec::new();
        for name in &point.segments {
            let slices = match segments.next().await {
                Some(Ok(slices)) => slices,
                Some(Err(error)) => {
                    self.warn_or_fail_on_bad_segment(plan, point, last_applied, error)?;
                    break;
                }
                None => break,
            };
            let mut changes = Vec::new();
            for slice in slices {
                if slice.until_ms > requested_date {
                    // This slice is left out. Nothing changed before it began, so the rows are current up to then.
                    let unchanged_until = slice.after_ms.min(requested_date);
                    self.moment = self.moment.max(unchanged_until);
                    break;
                }
                self.moment = self.moment.max(slice.until_ms);
                lagging_shards = slice.lagging_shards;
                for (shard, _) in slice.flushes.into_iter().filter(|(shard, position)| is_new(shard, *position)) {
                    self.apply(std::mem::take(&mut changes)).await?;
                    let file = Arc::clone(&self.file);
                    run_blocking(move || file.lock().delete_keys(&shard)).await?;
                }
                for (shard, rows) in slice.shards.into_iter().filter(|(shard, _)| plan.reads_shard_from(shard, point)) {
                    let newer = rows.into_iter().filter(|(position, _)| is_new(&shard, *position));
                    let newer = newer.map(|(_, row)| row).collect();
                    changes.push((shard, newer));
                }
            }
            self.apply(changes).await?;
            last_applied = Some(name);
            count_object();
        }
        self.warn_of_missing_changes(plan, &lagging_shards);
        Ok(())
    }

    /// After the replay: warns if the log ends well before the requested date, and of each restored shard in `lagging_shards`.
    fn warn_of_missing_changes(&mut self, plan: &RestorePlan, lagging_shards: &[ShardId]) {
        if let Some(requested_date) = plan.base.requested_date
            && requested_date - self.moment > GAP_MILLIS_MIN
        {
            let (reached, requested) = (show_date(self.moment), show_date(requested_date));
            self.lacks.push(format!(
                "no changes are recorded between {reached} and {requested}: this is the state of {reached}"
            ));
        }
        for shard in lagging_shards.iter().filter(|shard| plan.reads_shard_from(shard, &plan.base)) {
            self.lacks.push(format!("shard {shard} is older than the others: the node was catching up on it"));
        }
    }

    async fn apply(&self, changes: Vec<(ShardId, Vec<SavedRow>)>) -> Result<(), BackupError> {
        let file = Arc::clone(&self.file);
        run_blocking(move || file.lock().apply(changes)).await
    }

    /// The shard's next rows in key order, without internal keys. Empty at the end. Their expiries are dates, and their values are not
    /// validated against their types. Blocking.
    pub fn rows_after(&self, shard: &ShardId, after: Option<&Key>) -> Result<Vec<(Key, Value)>, BackupError> {
        let file = self.file.lock();
        let sql = "SELECT key, value, type, expires FROM kv WHERE shard = ? AND key >= ? ORDER BY key";
        let mut statement = file.connection.prepare_cached(sql).map_err(scratch_error)?;
        // The lowest key that is not internal, or else the lowest one after `after`.
        let start = after.map_or_else(|| "\u{1}".to_owned(), |after| format!("{after}\0"));
        let found = statement.query(params![file.numbers.get(shard), start]);
        let (mut found, mut batch, mut bytes) = (found.map_err(scratch_error)?, Vec::new(), 0);
        while batch.len() < BATCH_ROWS_MAX
            && bytes < BATCH_BYTES_SOFT_MAX
            && let Some(row) = found.next().map_err(scratch_error)?
        {
            let (key, value, kind, expires): (String, Vec<u8>, String, Option<i64>) =
                row.try_into().map_err(scratch_error)?;
            bytes += key.len() + value.len();
            let kind = ValueType::from_name(kind.as_bytes()).ok_or_else(|| scratch_error("a type is unknown"))?;
            batch.push((
                Key::parse(&key).map_err(scratch_error)?,
                Value::from(value).with_type(kind).expiring(expires.map(Expiry)),
            ));
        }
        Ok(batch)
    }

    /// All shards that the backup knows at its moment, also those without rows.
    #[must_use]
    pub fn known_shards(&self) -> Vec<ShardId> {
        self.file.lock().numbers.keys().cloned().collect()
    }

    /// Whether the key has a value that has not expired at the date `now`. Blocking.
    pub fn has(&self, shard: &ShardId, key: &str, now: Expiry) -> Result<bool, BackupError> {
        let file = self.file.lock();
        let sql = "SELECT 1 FROM kv WHERE shard = ? AND key = ? AND (expires IS NULL OR expires > ?)";
        let mut statement = file.connection.prepare_cached(sql).map_err(scratch_error)?;
        statement.exists(params![file.numbers.get(shard), key, now.0]).map_err(scratch_error)
    }

    /// Validates each value as a restore would, large collections with all their pages. Adds the number of keys to `rows`. Blocking.
    pub fn check(&self, rows: &AtomicU64) -> Result<(), BackupError> {
        for (shard, _) in &self.shards {
            let mut batch = self.rows_after(shard, None)?;
            while let Some(last) = batch.last().map(|(key, _)| key.clone()) {
                for (key, value) in batch {
                    let invalid = |why| BackupError::Failed(format!("shard {shard}, key {:?}: {why}", key.as_str()));
                    self.check_value(shard, value).map_err(invalid)?;
                    rows.fetch_add(1, Ordering::Relaxed);
                }
                batch = self.rows_after(shard, Some(&last))?;
            }
        }
        Ok(())
    }

    fn check_value(&self, shard: &ShardId, value: Value) -> Result<(), BackupError> {
        if !value.is_paged() {
            return collections::check(value.value_type(), &value.into_bytes()).map_err(BackupError::failed);
        }
        // The elements are read a part at a time. That validates them, and returns where the next part starts.
        let (tree, mut next) = (self.tree(shard, value), Some(0));
        while let Some(start) = next {
            let (_elements, next_start) = tree.chunk_at(start)?;
            next = next_start;
        }
        Ok(())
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
            Ok(found.optional().map_err(scratch_error)?.map(Bytes::from))
        })
    }
}

/// Downloads and verifies one chunk. If it is unreadable, the error names its shard.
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
