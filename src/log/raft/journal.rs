//! The log on disk: its records, and their writer. While one sync runs, records gather for the next.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::watch;

use super::compression::{Compressor, Decompressor};
use super::types::{Checkpoint, Entry, LogId, Vote};
use crate::stream::{decode, encode};

/// How often a full disk is tried again.
const FULL_RETRY: Duration = Duration::from_millis(200);
/// A batch begins a new compressed stream after this many bytes of records. A stream is kept or dropped as a whole.
const STREAM_BYTES_MAX: usize = 1024 * 1024;

/// Numbered batches of bytes on a disk.
#[async_trait]
pub trait Journal: Send + 'static {
    /// Makes a batch durable, and returns its number. After [`io::ErrorKind::StorageFull`] it gets the same batch again, and after any
    /// other error nothing more.
    async fn append(&mut self, batch: &[u8]) -> io::Result<u64>;

    /// How many bytes of entries may come between two snapshots. The log keeps twice as many, in memory too. It may fall as the disk fills.
    fn snapshot_bytes(&self) -> usize;

    /// The batches before this one are no longer needed.
    async fn forget_before(&mut self, number: u64) -> io::Result<()>;

    /// Has the next start find an empty journal, with a new disk id.
    async fn fence(&mut self, why: &str) -> io::Result<()>;
}

/// A journal as a start finds it.
pub struct OpenedJournal {
    /// Random. A disk that has lost any batch must have a new one.
    pub disk_id: u64,
    /// Its batches in order, with their numbers.
    pub batches: Vec<(u64, Bytes)>,
    /// For further ones.
    pub journal: Box<dyn Journal>,
    /// Runs the writer where the journal's methods may block.
    pub spawn: fn(BoxFuture<'static, ()>) -> io::Result<()>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Record {
    Vote(Vote),
    Entry(Entry),
    /// The entries after this one are void.
    Truncate(Option<LogId>),
    Snapshot(Box<Checkpoint>),
    /// The entries up to this one are dropped. Its batch repeats the vote and the snapshot.
    Purge(LogId),
    /// Ends the journal for this reason, in place of being written.
    #[serde(skip)]
    Fence(String),
}

/// The variant is the format, so a build refuses a batch that it would misread.
#[derive(Serialize, Deserialize)]
enum Batch {
    /// A journal drops whole files, which may hold gigabytes of records. So a start skips the batches before the last `first_needed`.
    Raft3 { first_needed: u64, begins_stream: bool, compressed: Bytes },
}

/// Called once the records are durable.
pub(super) type OnDurable = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The way to the writer, which ends once this is dropped.
pub(super) struct JournalQueue {
    /// Raft bounds what waits here.
    pub(super) records: UnboundedSender<(Vec<Record>, OnDurable)>,
    phase: watch::Sender<Phase>,
    /// See [`Journal::snapshot_bytes`].
    pub(super) snapshot_bytes: Arc<AtomicUsize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// A full disk is no longer waited for.
    Stopping,
    Stopped,
}

impl JournalQueue {
    /// Waits for the `last_writes`, and then until the writer has dropped its journal.
    pub(super) async fn close_after<T>(&self, last_writes: impl Future<Output = T>) -> T {
        self.phase.send_replace(Phase::Stopping);
        let result = last_writes.await;
        self.phase.send_replace(Phase::Stopped);
        self.phase.closed().await;
        result
    }
}

struct RecordWriter {
    journal: Box<dyn Journal>,
    submitted: UnboundedReceiver<(Vec<Record>, OnDurable)>,
    /// Dropped after the journal.
    phase: watch::Receiver<Phase>,
    /// For each batch that has entries: the number of the batch that has begun its stream, and their highest index.
    batches: VecDeque<(u64, u64)>,
    /// The same number for the last batch.
    stream_start: u64,
    /// The batches before this one are forgotten. It begins a stream.
    first_needed: u64,
    /// Its stream, with the bytes of records so far. A start begins a new one.
    stream: Option<(Compressor, usize)>,
    snapshot_bytes: Arc<AtomicUsize>,
}

/// Passes the stored records to `replay`, and starts the writer.
pub(super) fn start(opened: OpenedJournal, mut replay: impl FnMut(Record)) -> io::Result<JournalQueue> {
    let unreadable = |_| io::Error::other("the journal is of another version; start the version that wrote it");
    let read = |bytes: &Bytes| decode::<Batch>(bytes).map_err(unreadable);
    let last = opened.batches.last().map(|(_, bytes)| read(bytes)).transpose()?;
    let first_needed = last.map_or(0, |Batch::Raft3 { first_needed, .. }| first_needed);
    let ((records, submitted), phase) = (mpsc::unbounded_channel(), watch::Sender::new(Phase::Running));
    let snapshot_bytes = Arc::new(AtomicUsize::new(opened.journal.snapshot_bytes()));
    let mut writer = RecordWriter {
        journal: opened.journal,
        submitted,
        phase: phase.subscribe(),
        batches: VecDeque::new(),
        stream_start: 0,
        first_needed,
        stream: None,
        snapshot_bytes: Arc::clone(&snapshot_bytes),
    };
    let mut stream = None;
    for (number, bytes) in opened.batches.into_iter().filter(|(number, _)| *number >= first_needed) {
        let Batch::Raft3 { begins_stream, compressed, .. } = read(&bytes)?;
        if begins_stream {
            stream = Some(Decompressor::new()?);
        }
        // The last batch has been followed by a `forget_before`, which has kept the end of a stream.
        let Some(stream) = &mut stream else { continue };
        let records: Vec<_> = decode(&stream.next(&compressed)?)?;
        writer.note(number, begins_stream, &records);
        records.into_iter().for_each(&mut replay);
    }
    (opened.spawn)(Box::pin(writer.run()))?;
    Ok(JournalQueue { records, phase, snapshot_bytes })
}

impl RecordWriter {
    async fn run(mut self) {
        let (mut result, mut submissions) = (Ok(()), Vec::new());
        loop {
            tokio::select! {
                biased;
                1.. = self.submitted.recv_many(&mut submissions, usize::MAX) => {}
                _ = self.phase.wait_for(|phase| *phase == Phase::Stopped) => return,
            }
            let (records, callbacks): (Vec<_>, Vec<_>) = submissions.drain(..).unzip();
            let records: Vec<_> = records.into_iter().flatten().collect();
            // A failed sync is never retried: the system may have dropped the pages, and would report success.
            if result.is_ok() && !records.is_empty() {
                result = self.write(&records).await;
            }
            for on_durable in callbacks {
                on_durable(result.as_ref().copied().map_err(|error| io::Error::new(error.kind(), error.to_string())));
            }
        }
    }

    async fn write(&mut self, records: &[Record]) -> io::Result<()> {
        if let Some(Record::Fence(why)) = records.iter().find(|record| matches!(record, Record::Fence(_))) {
            self.journal.fence(why).await?;
            return Err(io::Error::other(why.clone()));
        }
        let stream_bytes_max = STREAM_BYTES_MAX.min(self.journal.snapshot_bytes());
        let (mut stream, bytes_before) = match self.stream.take().filter(|(_, bytes)| *bytes < stream_bytes_max) {
            Some(stream) => stream,
            None => (Compressor::new()?, 0),
        };
        let (encoded, begins_stream) = (encode(&records)?, bytes_before == 0);
        let compressed = stream.next(&encoded)?.into();
        let batch = encode(&Batch::Raft3 { first_needed: self.first_needed, begins_stream, compressed })?;
        self.stream = Some((stream, bytes_before + encoded.len()));
        let number = self.until_there_is_space(&batch, |journal, batch| journal.append(batch)).await?;
        self.note(number, begins_stream, records);
        self.snapshot_bytes.store(self.journal.snapshot_bytes(), Ordering::Relaxed);
        let purged =
            records.iter().filter_map(|record| if let Record::Purge(id) = record { Some(id.index) } else { None });
        let Some(purged) = purged.max() else { return Ok(()) };
        while self.batches.pop_front_if(|(_, highest)| *highest <= purged).is_some() {}
        self.first_needed = self.batches.front().map_or(self.stream_start, |(first, _)| *first);
        let first_needed = self.first_needed;
        self.until_there_is_space(&first_needed, |journal, first| journal.forget_before(*first)).await
    }

    async fn until_there_is_space<A: Sync, T>(
        &mut self,
        argument: &A,
        write: impl for<'a> Fn(&'a mut dyn Journal, &'a A) -> BoxFuture<'a, io::Result<T>>,
    ) -> io::Result<T> {
        let mut was_full = false;
        loop {
            let error = match write(&mut *self.journal, argument).await {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => error,
                written => return written,
            };
            if !std::mem::replace(&mut was_full, true) {
                tracing::error!(%error, "the log waits for space on the disk");
            }
            if tokio::time::timeout(FULL_RETRY, self.phase.wait_for(|phase| *phase != Phase::Running)).await.is_ok() {
                return Err(error);
            }
        }
    }

    fn note(&mut self, number: u64, begins_stream: bool, records: &[Record]) {
        if begins_stream {
            self.stream_start = number;
        }
        let index = |record: &Record| if let Record::Entry(entry) = record { Some(entry.log_id.index) } else { None };
        self.batches.extend(records.iter().filter_map(index).max().map(|highest| (self.stream_start, highest)));
    }
}
