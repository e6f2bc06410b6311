//! Reads a journal at a start, and writes its further batches. While one sync runs, the records of all groups gather for the next.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;

use super::batch::{Batch, Chunk, Contents, Owner, WriterProgress};
use super::compression::{Compressor, Decompressor};
use super::needed::{Needed, StreamStart};
use super::{Encoder, Journal, OnDurable, RECORD_OVERHEAD_BYTES};
use crate::groups::{GroupId, PerGroup};
use crate::stream::{decode, encode};

/// How often a full disk is tried again.
const FULL_RETRY: Duration = Duration::from_millis(200);
/// A batch begins a new compressed stream after this many bytes of records.
const STREAM_BYTES_MAX: usize = 1024 * 1024;

pub(super) struct Submission {
    pub(super) owner: Owner,
    pub(super) chunk: Chunk,
    /// `None` if there are none.
    pub(super) records: Option<Encoder>,
    /// See [`Role::Fence`](super::Role::Fence).
    pub(super) fence: Option<String>,
}

/// What the writer tells the groups.
#[derive(Default)]
pub(super) struct WriterStatus {
    /// See [`Journal::snapshot_bytes`].
    pub(super) snapshot_bytes: AtomicUsize,
    pub(super) snapshots_due: watch::Sender<()>,
    pub(super) needed: Mutex<Needed>,
}

pub(super) struct RecordWriter {
    journal: Box<dyn Journal>,
    /// Dropped after the journal.
    is_closing: watch::Receiver<bool>,
    pub(super) is_stalled: watch::Sender<bool>,
    pub(super) status: Arc<WriterStatus>,
    pub(super) owners: BTreeMap<GroupId, Owner>,
    progress: WriterProgress,
    /// That of the last batch.
    stream_start: StreamStart,
    /// Its stream, with the bytes of records so far. A start begins a new one.
    stream: Option<(Compressor, usize)>,
}

impl RecordWriter {
    pub(super) fn new(journal: Box<dyn Journal>, is_closing: watch::Receiver<bool>) -> Self {
        let status = Arc::new(WriterStatus { snapshot_bytes: journal.snapshot_bytes().into(), ..Default::default() });
        let (is_stalled, owners, progress, stream_start) = Default::default();
        Self { journal, is_closing, is_stalled, status, owners, progress, stream_start, stream: None }
    }

    /// Returns each group's encoded records.
    pub(super) fn replay(&mut self, batches: Vec<(u64, Bytes)>) -> io::Result<PerGroup<Vec<Bytes>>> {
        let last = batches.last().map(|(_, bytes)| Batch::read(bytes)).transpose()?;
        let first_needed = last.map_or(0, |Batch::Raft6 { progress, .. }| progress.first_needed);
        let (mut records, mut stream) = (PerGroup::<Vec<_>>::default(), None);
        for (number, bytes) in batches.into_iter().filter(|(number, _)| *number >= first_needed) {
            let Batch::Raft6 { progress, begins_stream, compressed } = Batch::read(&bytes)?;
            if begins_stream {
                stream = Some(Decompressor::new()?);
            }
            // The last batch has been followed by a `forget_before`, which has kept the end of a stream.
            let Some(stream) = &mut stream else { continue };
            let Contents { owners, chunks } = decode(&stream.next(&compressed)?)?;
            for (group, owner) in owners.into_iter().flatten() {
                if self.set_owner(group, owner) {
                    records[group].clear();
                }
            }
            self.progress = progress;
            self.note(number, begins_stream, &chunks);
            chunks.into_iter().for_each(|(chunk, bytes)| records[chunk.group].push(bytes));
        }
        Ok(records)
    }

    pub(super) async fn run(mut self, mut submitted: UnboundedReceiver<(Submission, OnDurable)>) {
        let (mut result, mut waiting) = (Ok(()), Vec::new());
        loop {
            tokio::select! {
                biased;
                1.. = submitted.recv_many(&mut waiting, usize::MAX) => {}
                _ = self.is_closing.wait_for(|is_closing| *is_closing) => return,
            }
            let (submissions, callbacks): (Vec<_>, Vec<_>) = waiting.drain(..).unzip();
            // A failed sync is never retried: the system may have dropped the pages, and would report success.
            if result.is_ok() {
                result = self.write(submissions).await;
                self.set_stalled(result.is_err());
            }
            for on_durable in callbacks {
                on_durable(result.as_ref().copied().map_err(|error| io::Error::new(error.kind(), error.to_string())));
            }
        }
    }

    async fn write(&mut self, submissions: Vec<Submission>) -> io::Result<()> {
        let (mut chunks, mut has_new_owner) = (Vec::<(Chunk, _)>::new(), false);
        for Submission { owner, chunk, records, fence } in submissions {
            if let Some(why) = fence {
                self.journal.fence(&why).await?;
                return Err(io::Error::other(why));
            }
            if self.set_owner(chunk.group, owner) {
                chunks.retain(|(earlier, _)| earlier.group != chunk.group);
                has_new_owner = true;
            }
            if let Some(records) = records {
                chunks.push((chunk, records()?));
            }
        }
        if chunks.is_empty() && !has_new_owner {
            return Ok(());
        }
        let stream_bytes_max = STREAM_BYTES_MAX.min(self.journal.snapshot_bytes());
        let (mut stream, bytes_before) = match self.stream.take().filter(|(_, bytes)| *bytes < stream_bytes_max) {
            Some(stream) => stream,
            None => (Compressor::new()?, 0),
        };
        let begins_stream = bytes_before == 0;
        let contents = Contents { owners: (begins_stream || has_new_owner).then(|| self.owners.clone()), chunks };
        let encoded = encode(&contents)?;
        let compressed = stream.next(&encoded)?.into();
        let batch = encode(&Batch::Raft6 { progress: self.progress, begins_stream, compressed })?;
        self.stream = Some((stream, bytes_before + encoded.len()));
        let number = self.until_there_is_space(&batch, |journal, batch| journal.append(batch)).await?;
        self.note(number, begins_stream, &contents.chunks);
        self.compact().await
    }

    /// Has the groups take snapshots when those are due, and drops the batches that none of them needs.
    async fn compact(&mut self) -> io::Result<()> {
        let snapshot_bytes = self.journal.snapshot_bytes();
        self.status.snapshot_bytes.store(snapshot_bytes, Ordering::Relaxed);
        if self.progress.offset - self.progress.last_due >= snapshot_bytes as u64 {
            self.progress.last_due = self.progress.offset;
            self.status.snapshots_due.send_replace(());
        }
        let first_needed = self.status.needed.lock().first().unwrap_or(self.stream_start.number);
        if std::mem::replace(&mut self.progress.first_needed, first_needed) == first_needed {
            return Ok(());
        }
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
            if tokio::time::timeout(FULL_RETRY, self.is_closing.wait_for(|is_closing| *is_closing)).await.is_ok() {
                return Err(error);
            }
        }
    }

    /// Returns whether that is a change.
    fn set_stalled(&self, is_stalled: bool) -> bool {
        self.is_stalled.send_if_modified(|before| std::mem::replace(before, is_stalled) != is_stalled)
    }

    /// Returns whether that is a change.
    fn set_owner(&mut self, group: GroupId, owner: Owner) -> bool {
        let is_new = self.owners.insert(group, owner) != Some(owner);
        if is_new {
            self.status.needed.lock().forget(group);
        }
        is_new
    }

    fn note(&mut self, number: u64, begins_stream: bool, chunks: &[(Chunk, Bytes)]) {
        if begins_stream {
            self.stream_start = StreamStart { number, offset: self.progress.offset };
        }
        let bytes: usize =
            chunks.iter().map(|(chunk, bytes)| bytes.len() + chunk.numbered * RECORD_OVERHEAD_BYTES).sum();
        self.progress.offset += bytes as u64;
        let mut needed = self.status.needed.lock();
        needed.end = self.progress.offset;
        chunks.iter().for_each(|(chunk, _)| needed.note(self.stream_start, chunk));
    }
}
