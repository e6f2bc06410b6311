//! Imports from an RDB file, which is a snapshot of a Redis. A thread reads it, and workers write its records in batches.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::try_join_all;
use outrigger::collections::rdb::file::{DecodeError, FileEntry, RdbReader};
use tokio::sync::Mutex;
use tokio::sync::mpsc::{self, Receiver, Sender};

use super::checkpoint::Checkpoints;
use super::fetch::DUMPS_BYTES_MAX;
use super::inspection::inspect;
use super::record::{Encoded, OffsetReader, PartSink, Record};
use super::server::local_millis;
use super::writer::{BATCH_KEYS_MAX, Destination, WORKERS, Writer};
use crate::cli::failure::{Failure, cannot};

pub(super) const FUNCTIONS_WARNING: &str =
    "the source's functions stay behind: Outrigger has scripts (EVAL), but no functions";
const MODULE_DATA_WARNING: &str = "what modules keep beside keys, such as indexes, stays behind";

pub(super) struct RdbFile {
    path: PathBuf,
    /// It is opened once, as Redis may replace the file with its next snapshot.
    file: Arc<File>,
    pub(super) bytes: u64,
    /// Identifies the file in checkpoints. It stays the same until the file changes.
    pub(super) identity: String,
    /// The records before this offset have been handed to workers.
    pub(super) offset: Cell<u64>,
}

#[derive(Default)]
struct RecordBatch {
    database: u64,
    /// The offsets in the file at which the batch starts and ends.
    start: u64,
    end: u64,
    records: Vec<Record>,
    /// The estimated memory of `records`, in bytes.
    bytes: usize,
    /// A warning about data in the file that is not a key.
    warning: Option<&'static str>,
}

impl RecordBatch {
    fn is_full(&self) -> bool {
        self.records.len() >= BATCH_KEYS_MAX || self.bytes >= DUMPS_BYTES_MAX
    }

    /// Hands the batch to the workers, and leaves an empty one that starts where it ended. Blocking.
    fn send_and_reset(&mut self, batches: &Sender<Self>) -> Result<(), DecodeError> {
        let next = Self { start: self.end, end: self.end, ..Self::default() };
        batches.blocking_send(std::mem::replace(self, next)).map_err(|_| DecodeError::Abandoned)
    }
}

impl RdbFile {
    /// Inspects the file first, so that nothing is imported from a damaged file. Blocking.
    pub(super) fn open(path: &Path, allows_stale: bool) -> Result<Self, Failure> {
        let unreadable = |why: io::Error| cannot("read", path, why);
        // Check before opening, because opening a pipe would block.
        if !std::fs::metadata(path).map_err(unreadable)?.is_file() {
            return Err(cannot("read", path, "want a plain file, as it is read more than once"));
        }
        let file = Arc::new(File::open(path).map_err(unreadable)?);
        // Ask the open file, since the path may name a newer one by now.
        let metadata = file.metadata().map_err(unreadable)?;
        let bytes = metadata.len();
        inspect(path, &file, bytes, allows_stale)?;
        let identity = format!("file of {bytes} bytes, {}.{:09}", metadata.mtime(), metadata.mtime_nsec());
        Ok(Self { path: path.into(), file, bytes, identity, offset: Cell::new(0) })
    }

    /// Writes all of the file's keys to `target`. `checkpoints` records the progress, so that an interrupted import can resume.
    pub(super) async fn import(&self, target: &Destination, checkpoints: &Checkpoints<'_>) -> Result<(), Failure> {
        let (sender, receiver) = mpsc::channel(1);
        let file = Arc::clone(&self.file);
        let reading = tokio::task::spawn_blocking(move || read_file(&file, &sender));
        let batches = &Mutex::new(receiver);
        try_join_all((0..WORKERS).map(|_| Box::pin(self.run_worker(target, checkpoints, batches)))).await?;
        reading.await.map_err(Failure::other)?.map_err(|(offset, why)| {
            cannot("read all of", &self.path, format!("at byte {offset}, {why}; has it changed meanwhile?"))
        })
    }

    /// One worker: takes batches and writes their unexpired records, until the reading thread ends.
    async fn run_worker(
        &self,
        target: &Destination,
        checkpoints: &Checkpoints<'_>,
        batches: &Mutex<Receiver<RecordBatch>>,
    ) -> Result<(), Failure> {
        let mut writer = Writer::new(target);
        loop {
            let next = batches.lock().await.recv().await;
            let Some(RecordBatch { database, start, end, mut records, warning, .. }) = next else { return Ok(()) };
            self.offset.set(end);
            if let Some(warning) = warning {
                target.report.warn_once(warning);
            }
            // Skip a batch that an earlier run has imported, according to its checkpoint.
            if records.is_empty() || end <= checkpoints.position(database) {
                continue;
            }
            let (batch, count) = (checkpoints.begin(database, start), records.len());
            // The time on the target's clock.
            let now = local_millis() + target.server.clock_offset_millis;
            records.retain(|record| record.expires_at.is_none_or(|millis| millis > now));
            target.report.expired.add(count - records.len());
            writer.link.database = database;
            writer.write(records).await?;
            checkpoints.end(batch, &mut writer.link).await?;
        }
    }
}

/// Sends the file's records in batches. An error comes with its offset in the file.
fn read_file(file: &Arc<File>, batches: &Sender<RecordBatch>) -> Result<(), (u64, DecodeError)> {
    let mut reader = RdbReader::of_file(OffsetReader::buffered(file, 0)).ok_or((0, DecodeError::Malformed))?;
    let mut batch = RecordBatch::default();
    let result = read_entries(file, &mut reader, &mut batch, batches);
    // Even after an error, the records before it are imported.
    let last_sent = batch.send_and_reset(batches);
    result.and(last_sent).map_err(|why| (reader.offset(), why))
}

/// Reads up to the end of the file, and sends each full batch. The last records stay in `batch`.
fn read_entries(
    file: &Arc<File>,
    reader: &mut RdbReader<impl io::Read>,
    batch: &mut RecordBatch,
    batches: &Sender<RecordBatch>,
) -> Result<(), DecodeError> {
    loop {
        match reader.next_entry()? {
            FileEntry::Key { database, key, expires_at, form } => {
                if database != batch.database || batch.is_full() {
                    batch.send_and_reset(batches)?;
                }
                // Where to read the value a second time, if it turns out to be so large that it has to be written in chunks.
                let value_location = Encoded::InFile { file: Arc::clone(file), offset: reader.offset(), form };
                let decode_value = |bytes_max, sink: PartSink<'_>| reader.read_timed_object(form, bytes_max, sink);
                let record = Record::new(key, expires_at, decode_value, value_location)?;
                batch.database = database;
                batch.end = reader.offset();
                batch.bytes += record.approximate_bytes();
                batch.records.push(record);
            }
            FileEntry::Functions => {
                batch.warning = Some(FUNCTIONS_WARNING);
                batch.send_and_reset(batches)?;
            }
            FileEntry::ModuleData => {
                batch.warning = Some(MODULE_DATA_WARNING);
                batch.send_and_reset(batches)?;
            }
            FileEntry::End => return Ok(()),
        }
    }
}
