//! A node's records on disk, and their writer. While one sync runs, records gather for the next.

mod compression;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{oneshot, watch};

use self::compression::{Compressor, Decompressor};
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

impl OpenedJournal {
    /// Whether it is for a [`Replica`](crate::Replica), or for [`ObserverCopies`](crate::ObserverCopies). `None` if it is empty.
    pub fn is_of_voter(&self) -> io::Result<Option<bool>> {
        Ok(self.last_batch()?.map(|Batch::Raft5 { is_of_voter, .. }| is_of_voter))
    }

    fn last_batch(&self) -> io::Result<Option<Batch>> {
        self.batches.last().map(|(_, bytes)| read_batch(bytes)).transpose()
    }
}

fn read_batch(bytes: &[u8]) -> io::Result<Batch> {
    decode(bytes).map_err(|_| io::Error::other("the journal is of another version; start the version that wrote it"))
}

/// What a journal holds.
pub(crate) trait Journalled: Serialize + DeserializeOwned + Send + Sync + 'static {
    const IS_OF_VOTER: bool;

    fn role(&self) -> Role<'_>;
}

/// What a [`Journalled`] means to the writer.
pub(crate) enum Role<'a> {
    /// It is kept until its number is purged.
    Numbered(u64),
    /// The records up to this number are dropped. Its batch repeats all that is still needed of those without a number.
    Purge(u64),
    /// Ends the journal for this reason, in place of being written.
    Fence(&'a str),
    Other,
}

/// The variant is the format, so a build refuses a batch that it would misread.
#[derive(Serialize, Deserialize)]
enum Batch {
    /// A journal drops whole files, which may hold gigabytes of records. So a start skips the batches before the last `first_needed`.
    Raft5 { is_of_voter: bool, first_needed: u64, begins_stream: bool, compressed: Bytes },
}

/// Called once the records are durable.
pub(crate) type OnDurable = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The way to the writer, which ends once this is dropped.
pub(crate) struct JournalQueue<R> {
    /// Its users bound what waits here.
    records: UnboundedSender<(Vec<R>, OnDurable)>,
    phase: watch::Sender<Phase>,
    /// See [`Journal::snapshot_bytes`].
    snapshot_bytes: Arc<AtomicUsize>,
    is_stalled: watch::Receiver<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// A full disk is no longer waited for.
    Stopping,
    Stopped,
}

impl<R> JournalQueue<R> {
    pub(crate) fn submit(&self, records: Vec<R>, on_durable: OnDurable) -> io::Result<()> {
        self.records.send((records, on_durable)).map_err(|_| io::Error::other("the journal's writer has ended"))
    }

    /// The records have their place on return. The future tells whether they are durable, or the journal has [stalled](Self::stalled).
    pub(crate) fn write_unless_stalled(&self, records: Vec<R>) -> impl Future<Output = bool> {
        let (on_durable, durable) = oneshot::channel();
        let _ = self.submit(records, Box::new(|result| drop(on_durable.send(result))));
        async {
            tokio::select! {
                biased;
                result = durable => matches!(result, Ok(Ok(()))),
                () = self.stalled() => false,
            }
        }
    }

    /// Whether the disk is full, or the journal has failed.
    pub(crate) fn is_stalled(&self) -> bool {
        *self.is_stalled.borrow()
    }

    /// Waits for that, or for the journal's end.
    pub(crate) async fn stalled(&self) {
        let _ = self.is_stalled.clone().wait_for(|is_stalled| *is_stalled).await;
    }

    pub(crate) fn snapshot_bytes(&self) -> usize {
        self.snapshot_bytes.load(Ordering::Relaxed)
    }

    /// Waits for the `last_writes`, and then until the writer has dropped its journal.
    pub(crate) async fn close_after<T>(&self, last_writes: impl Future<Output = T>) -> T {
        self.phase.send_replace(Phase::Stopping);
        let result = last_writes.await;
        self.phase.send_replace(Phase::Stopped);
        self.phase.closed().await;
        result
    }
}

struct RecordWriter<R> {
    journal: Box<dyn Journal>,
    submitted: UnboundedReceiver<(Vec<R>, OnDurable)>,
    /// Dropped after the journal.
    phase: watch::Receiver<Phase>,
    /// For each batch that has numbered records: the number of the batch that has begun its stream, and their highest number.
    batches: VecDeque<(u64, u64)>,
    /// The same number for the last batch.
    stream_start: u64,
    /// The batches before this one are forgotten. It begins a stream.
    first_needed: u64,
    /// Its stream, with the bytes of records so far. A start begins a new one.
    stream: Option<(Compressor, usize)>,
    snapshot_bytes: Arc<AtomicUsize>,
    is_stalled: watch::Sender<bool>,
}

/// Passes the stored records to `replay`, and starts the writer.
pub(crate) fn start<R: Journalled>(opened: OpenedJournal, mut replay: impl FnMut(R)) -> io::Result<JournalQueue<R>> {
    let first_needed = opened.last_batch()?.map_or(0, |Batch::Raft5 { first_needed, .. }| first_needed);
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
        is_stalled: watch::Sender::new(false),
    };
    let mut stream = None;
    for (number, bytes) in opened.batches.into_iter().filter(|(number, _)| *number >= first_needed) {
        let Batch::Raft5 { begins_stream, compressed, .. } = read_batch(&bytes)?;
        if begins_stream {
            stream = Some(Decompressor::new()?);
        }
        // The last batch has been followed by a `forget_before`, which has kept the end of a stream.
        let Some(stream) = &mut stream else { continue };
        let records: Vec<_> = decode(&stream.next(&compressed)?)?;
        writer.note(number, begins_stream, &records);
        records.into_iter().for_each(&mut replay);
    }
    let is_stalled = writer.is_stalled.subscribe();
    (opened.spawn)(Box::pin(writer.run()))?;
    Ok(JournalQueue { records, phase, snapshot_bytes, is_stalled })
}

impl<R: Journalled> RecordWriter<R> {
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
                self.set_stalled(result.is_err());
            }
            for on_durable in callbacks {
                on_durable(result.as_ref().copied().map_err(|error| io::Error::new(error.kind(), error.to_string())));
            }
        }
    }

    async fn write(&mut self, records: &[R]) -> io::Result<()> {
        if let Some(Role::Fence(why)) = records.iter().map(R::role).find(|role| matches!(role, Role::Fence(_))) {
            self.journal.fence(why).await?;
            return Err(io::Error::other(why));
        }
        let stream_bytes_max = STREAM_BYTES_MAX.min(self.journal.snapshot_bytes());
        let (mut stream, bytes_before) = match self.stream.take().filter(|(_, bytes)| *bytes < stream_bytes_max) {
            Some(stream) => stream,
            None => (Compressor::new()?, 0),
        };
        let (encoded, begins_stream) = (encode(&records)?, bytes_before == 0);
        let compressed = stream.next(&encoded)?.into();
        let (is_of_voter, first_needed) = (R::IS_OF_VOTER, self.first_needed);
        let batch = encode(&Batch::Raft5 { is_of_voter, first_needed, begins_stream, compressed })?;
        self.stream = Some((stream, bytes_before + encoded.len()));
        let number = self.until_there_is_space(&batch, |journal, batch| journal.append(batch)).await?;
        self.note(number, begins_stream, records);
        self.snapshot_bytes.store(self.journal.snapshot_bytes(), Ordering::Relaxed);
        let purged =
            records.iter().filter_map(|record| if let Role::Purge(last) = record.role() { Some(last) } else { None });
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
        loop {
            let error = match write(&mut *self.journal, argument).await {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => error,
                written => return written,
            };
            if self.set_stalled(true) {
                tracing::error!(%error, "the log waits for space on the disk");
            }
            if tokio::time::timeout(FULL_RETRY, self.phase.wait_for(|phase| *phase != Phase::Running)).await.is_ok() {
                return Err(error);
            }
        }
    }

    /// Returns whether that is a change.
    fn set_stalled(&self, is_stalled: bool) -> bool {
        self.is_stalled.send_if_modified(|before| std::mem::replace(before, is_stalled) != is_stalled)
    }

    fn note(&mut self, number: u64, begins_stream: bool, records: &[R]) {
        if begins_stream {
            self.stream_start = number;
        }
        let index = |record: &R| if let Role::Numbered(index) = record.role() { Some(index) } else { None };
        self.batches.extend(records.iter().filter_map(index).max().map(|highest| (self.stream_start, highest)));
    }
}
