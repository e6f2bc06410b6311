//! Raft's log storage. It answers from memory, and has the journal make each change durable.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::journal::{self, JournalQueue, OnDurable, OpenedJournal, Record};
use super::types::{Checkpoint, Entry, LogId, Types, Vote};
use crate::entry::EncodedEffects;

/// A message to a follower takes no further entry once it has this many bytes.
const APPEND_BYTES_MAX: usize = 1024 * 1024;
/// What an entry takes in memory beside its effects.
const ENTRY_OVERHEAD_BYTES: usize = 256;

#[derive(Clone)]
pub(crate) struct Storage(Arc<StorageState>);

struct StorageState {
    log: Mutex<Log>,
    journal: JournalQueue,
    snapshot_due: Notify,
}

/// What the records so far add up to.
#[derive(Default)]
struct Log {
    vote: Option<Vote>,
    entries: BTreeMap<u64, Entry>,
    purged: Option<LogId>,
    snapshot: Option<Checkpoint>,
    /// Of the entries that were added since a snapshot was last due.
    added_bytes: usize,
    fenced: Option<String>,
}

fn bytes_of(entry: &Entry) -> usize {
    ENTRY_OVERHEAD_BYTES + if let EntryPayload::Normal(effects) = &entry.payload { effects.0.len() } else { 0 }
}

impl Log {
    fn last(&self) -> Option<LogId> {
        self.entries.values().next_back().map(|entry| entry.log_id).or(self.purged)
    }

    fn apply(&mut self, record: Record) {
        match record {
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Entry(entry) => {
                self.added_bytes += bytes_of(&entry);
                self.entries.insert(entry.log_id.index, entry);
            }
            Record::Truncate(last) => drop(self.entries.split_off(&last.map_or(0, |id| id.index + 1))),
            // One that was built may end after a later one was installed.
            Record::Snapshot(new)
                if self.snapshot.as_ref().is_some_and(|old| old.meta.last_log_id > new.meta.last_log_id) => {}
            Record::Snapshot(new) => self.snapshot = Some(*new),
            Record::Purge(last) => {
                (self.entries, self.purged) = (self.entries.split_off(&(last.index + 1)), Some(last));
            }
            Record::Fence(why) => self.fenced = Some(why),
        }
    }
}

impl Storage {
    pub(crate) fn open(opened: OpenedJournal) -> io::Result<Self> {
        let mut log = Log::default();
        let journal = journal::start(opened, |record| log.apply(record))?;
        let covered = log.snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
        log.added_bytes =
            log.entries.range(covered.map_or(0, |id| id.index + 1)..).map(|(_, entry)| bytes_of(entry)).sum();
        Ok(Self(Arc::new(StorageState { log: Mutex::new(log), journal, snapshot_due: Notify::new() })))
    }

    pub(super) fn has_entries(&self) -> bool {
        self.0.log.lock().last().is_some()
    }

    /// Whether the log ends before an entry that it once had, although no later leader can have removed that.
    pub(crate) fn has_lost(&self, entry: LogId) -> bool {
        let log = self.0.log.lock();
        let snapshot = log.snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
        log.last().max(snapshot) < Some(entry) && log.vote.is_none_or(|vote| vote.leader_id <= entry.leader_id)
    }

    /// The reason for a [fence](Self::fence).
    pub(super) fn fenced(&self) -> Option<String> {
        self.0.log.lock().fenced.clone()
    }

    /// See [`Journal::fence`](super::Journal::fence). All later writes fail.
    pub(super) async fn fence(&self, why: &str) -> io::Result<()> {
        self.write(|_| vec![Record::Fence(why.to_owned())]).await
    }

    /// Those of the entry, unless it is one of Raft's own, and its size. `None` if it is purged.
    pub(super) fn effects_at(&self, index: u64) -> Option<(Option<EncodedEffects>, usize)> {
        let log = self.0.log.lock();
        let entry = log.entries.get(&index)?;
        Some((
            if let EntryPayload::Normal(effects) = &entry.payload { Some(effects.clone()) } else { None },
            bytes_of(entry),
        ))
    }

    pub(super) fn snapshot_bytes(&self) -> usize {
        self.0.journal.snapshot_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn snapshot(&self) -> Option<Checkpoint> {
        self.0.log.lock().snapshot.clone()
    }

    pub(super) async fn save_snapshot(&self, snapshot: Checkpoint) -> io::Result<()> {
        self.write(|_| vec![Record::Snapshot(Box::new(snapshot))]).await
    }

    /// Waits until all records so far are durable.
    pub(super) async fn flush(&self) -> io::Result<()> {
        self.write(|_| Vec::new()).await
    }

    /// Waits until the log has grown enough for another snapshot.
    pub(super) async fn snapshot_due(&self) {
        self.0.snapshot_due.notified().await;
    }

    /// See [`JournalQueue::close_after`].
    pub(crate) async fn close_after<T>(&self, last_writes: impl Future<Output = T>) -> T {
        self.0.journal.close_after(last_writes).await
    }

    /// The journal gets the records in the order in which memory does.
    fn submit(&self, records: impl FnOnce(&Log) -> Vec<Record>, on_durable: OnDurable) -> io::Result<()> {
        let mut log = self.0.log.lock();
        let records = records(&log);
        records.iter().cloned().for_each(|record| log.apply(record));
        if log.added_bytes >= self.snapshot_bytes() {
            log.added_bytes = 0;
            self.0.snapshot_due.notify_one();
        }
        self.0
            .journal
            .records
            .send((records, on_durable))
            .map_err(|_| io::Error::other("the journal's writer has ended"))
    }

    async fn write(&self, records: impl FnOnce(&Log) -> Vec<Record>) -> io::Result<()> {
        let (on_durable, durable) = oneshot::channel();
        self.submit(records, Box::new(|result| drop(on_durable.send(result))))?;
        durable.await.map_err(io::Error::other)?
    }
}

impl RaftLogReader<Types> for Storage {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.0.log.lock().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let has_room = bytes < APPEND_BYTES_MAX;
            bytes += bytes_of(entry);
            has_room
        };
        Ok(self.0.log.lock().entries.range(start..end).map(|(_, entry)| entry).take_while(fits).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.log.lock().vote)
    }
}

impl RaftLogStorage<Types> for Storage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let log = self.0.log.lock();
        Ok(LogState { last_purged_log_id: log.purged, last_log_id: log.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.write(|_| vec![Record::Vote(*vote)]).await
    }

    async fn append<I: IntoIterator<Item = Entry> + Send>(
        &mut self,
        entries: I,
        flushed: IOFlushed<Types>,
    ) -> io::Result<()> {
        self.submit(
            |_| entries.into_iter().map(Record::Entry).collect(),
            Box::new(|result| flushed.io_completed(result)),
        )
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.write(|_| vec![Record::Truncate(last)]).await
    }

    /// Raft need not wait for this. If the record is lost, the entries are still there.
    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        let records = |log: &Log| {
            let snapshot = log.snapshot.clone().map(Box::new).map(Record::Snapshot);
            log.vote.map(Record::Vote).into_iter().chain(snapshot).chain([Record::Purge(last)]).collect()
        };
        self.submit(records, Box::new(drop))
    }
}
