//! Raft's log storage. It answers from memory, and has the journal make each change durable.
//!
//! Entries leave memory only after a snapshot, which needs the disk. So the log may be *full*, and its users then wait for room.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, RaftLogReader};
use outrigger_types::{Ballot, ShardId};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::record::{Marks, Record};
use super::types::{Checkpoint, Entry, LogId, Types, Vote};
use crate::budget::{Budget, Share};
use crate::entry::EncodedEffects;
use crate::journal::{GroupJournal, JournalQueue, OnDurable, RECORD_OVERHEAD_BYTES};
use crate::subscription::Position;

/// A message to a follower takes no further entry once it has this many bytes.
const APPEND_BYTES_MAX: usize = 1024 * 1024;
/// See [`Storage::kept_bytes`].
const KEPT_DIVISOR: usize = 64;

#[derive(Clone)]
pub(crate) struct Storage(Arc<StorageState>);

struct StorageState {
    log: Mutex<Log>,
    journal: JournalQueue<Record>,
    /// The last entry that this disk has.
    durable: watch::Sender<Option<LogId>>,
    has_room: watch::Sender<bool>,
    /// Changes when the log is nearly full although a snapshot covers the entries up to this index.
    purge_overdue: watch::Sender<u64>,
}

/// What the records so far add up to.
#[derive(Default)]
struct Log {
    vote: Option<Vote>,
    entries: BTreeMap<u64, Entry>,
    purged: Option<LogId>,
    snapshot: Option<Checkpoint>,
    /// What the entries take.
    memory: Share,
    largest_bytes: usize,
    fenced: Option<String>,
    marks: Marks,
    /// Those that the journal has got. It gets newer ones with its next batch.
    saved_marks: Marks,
    lost: BTreeSet<ShardId>,
}

fn bytes_of(entry: &Entry) -> usize {
    RECORD_OVERHEAD_BYTES + if let EntryPayload::Normal(effects) = &entry.payload { effects.0.len() } else { 0 }
}

impl Log {
    fn last(&self) -> Option<LogId> {
        self.entries.values().next_back().map(|entry| entry.log_id).or(self.purged)
    }

    /// The largest entry does not count. It may be one that only a further entry can commit, and so free.
    fn has_room(&self, quarters: usize) -> bool {
        self.memory.bytes() - self.largest_bytes < self.memory.bytes_max() / 4 * quarters
    }

    /// The last entry that the snapshot covers.
    fn covered(&self) -> Option<LogId> {
        self.snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id)
    }

    /// The entry before the last ones that fit into these bytes.
    fn before_last(&self, mut bytes: usize) -> Option<LogId> {
        let exceeds = |entry: &&Entry| bytes.checked_sub(bytes_of(entry)).map(|left| bytes = left).is_none();
        self.entries.values().rev().find(exceeds).map(|entry| entry.log_id)
    }

    /// The records without a number that lead to this state, once the entries up to this one are `purged`.
    fn summary(&self, purged: Option<LogId>) -> impl Iterator<Item = Record> {
        let snapshot = self.snapshot.clone().map(Box::new).map(Record::Snapshot);
        let notes = [Record::Marks(self.marks), Record::Lost(self.lost.clone())];
        self.vote.map(Record::Vote).into_iter().chain(snapshot).chain(notes).chain(purged.map(Record::Purge))
    }

    /// All records that lead to this state.
    fn records(&self) -> Vec<Record> {
        self.summary(self.purged).chain(self.entries.values().cloned().map(Record::Entry)).collect()
    }

    fn has_unsaved_marks(&self) -> bool {
        self.marks != self.saved_marks
    }

    fn take_unsaved_marks(&mut self) -> Option<Record> {
        (std::mem::replace(&mut self.saved_marks, self.marks) != self.marks).then_some(Record::Marks(self.marks))
    }

    fn count_bytes(&mut self) {
        let sizes = self.entries.values().map(bytes_of);
        let (all, largest) = sizes.fold((0, 0), |(all, largest), one| (all + one, largest.max(one)));
        self.memory.set(all);
        self.largest_bytes = largest;
    }

    fn apply(&mut self, record: Record) {
        match record {
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Entry(entry) => {
                let bytes = bytes_of(&entry);
                // A replay finds an entry again if it was repeated.
                let replaced = self.entries.insert(entry.log_id.index, entry).as_ref().map_or(0, bytes_of);
                self.memory.set(self.memory.bytes() + bytes - replaced);
                self.largest_bytes = self.largest_bytes.max(bytes);
            }
            Record::Truncate(last) => {
                self.entries.split_off(&last.map_or(0, |id| id.index + 1));
                self.count_bytes();
            }
            // One that was built may end after a later one was installed.
            Record::Snapshot(new)
                if self.snapshot.as_ref().is_some_and(|old| old.meta.last_log_id > new.meta.last_log_id) => {}
            Record::Snapshot(new) => self.snapshot = Some(*new),
            Record::Marks(marks) => (self.marks, self.saved_marks) = (marks, marks),
            Record::Lost(lost) => self.lost = lost,
            Record::Purge(last) => {
                (self.entries, self.purged) = (self.entries.split_off(&(last.index + 1)), Some(last));
                self.count_bytes();
            }
            Record::Fence(why) => self.fenced = Some(why),
        }
    }
}

impl Storage {
    pub(crate) fn open(journal: GroupJournal, memory: &Budget) -> io::Result<Self> {
        let mut log = Log { memory: memory.share(), ..Log::default() };
        let journal = journal.open(|record| log.apply(record))?;
        let (has_room, purge_overdue) = (watch::Sender::new(log.has_room(4)), watch::Sender::default());
        let (durable, log) = (watch::Sender::new(log.last().max(log.covered())), Mutex::new(log));
        Ok(Self(Arc::new(StorageState { log, journal, durable, has_room, purge_overdue })))
    }

    /// For work without a replica, which takes no entries.
    pub(crate) fn open_unbounded(journal: GroupJournal) -> io::Result<Self> {
        Self::open(journal, &Budget::new(usize::MAX))
    }

    pub(crate) fn disk_id(&self) -> u64 {
        self.0.journal.disk_id()
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.0.log.lock().memory.bytes()
    }

    pub(super) fn has_room(&self) -> bool {
        *self.0.has_room.borrow()
    }

    /// Waits until the log is not full.
    pub(super) async fn room(&self) {
        if !self.has_room() {
            let _ = self.0.has_room.subscribe().wait_for(|has_room| *has_room).await;
        }
    }

    /// Raft purges no entry that it still has to send. So once the log is three quarters full, this tells the streams to followers that
    /// they are in the way.
    pub(super) fn demand_purge(&self, last: LogId) {
        let log = self.0.log.lock();
        if log.purged < Some(last) && !log.has_room(3) {
            self.0.purge_overdue.send_replace(last.index);
        }
    }

    /// See [`Self::demand_purge`].
    pub(super) fn purge_demands(&self) -> watch::Receiver<u64> {
        self.0.purge_overdue.subscribe()
    }

    pub(super) fn last(&self) -> Option<LogId> {
        self.0.log.lock().last()
    }

    /// Whether the log ends before an entry that it once had, although no later leader can have removed that.
    pub(crate) fn has_lost(&self, entry: LogId) -> bool {
        let log = self.0.log.lock();
        log.last().max(log.covered()) < Some(entry) && log.vote.is_none_or(|vote| vote.leader_id <= entry.leader_id)
    }

    /// The reason for a [fence](Self::fence).
    pub(super) fn fenced(&self) -> Option<String> {
        self.0.log.lock().fenced.clone()
    }

    /// See [`Journal::fence`](crate::Journal::fence). All later writes fail.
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

    /// `None` if the log does not know that entry.
    pub(super) fn position(&self, index: u64) -> Option<Position> {
        let log = self.0.log.lock();
        let id = log.entries.get(&index).map(|entry| entry.log_id).or(log.purged.filter(|id| id.index == index))?;
        Some(Position { index, leader: id.leader_id.node_id })
    }

    /// Those after this one.
    pub(super) fn entries_after(&self, last: Option<LogId>) -> Vec<Entry> {
        self.0.log.lock().entries.range(last.map_or(0, |id| id.index + 1)..).map(|(_, entry)| entry.clone()).collect()
    }

    /// The shards whose files lack rows.
    pub(super) fn lost(&self) -> BTreeSet<ShardId> {
        self.0.log.lock().lost.clone()
    }

    pub(super) async fn set_lost(&self, shard: &ShardId, is_lost: bool) -> io::Result<()> {
        self.write(|log| {
            let others = log.lost.iter().filter(|other| *other != shard);
            vec![Record::Lost(others.chain(is_lost.then_some(shard)).cloned().collect())]
        })
        .await
    }

    pub(super) fn marks(&self) -> Marks {
        self.0.log.lock().marks
    }

    pub(super) fn note_committed(&self, entry: Option<LogId>) {
        let marks = &mut self.0.log.lock().marks;
        marks.committed = marks.committed.max(entry);
    }

    /// See [`Marks::required`]. Waits until that is durable, unless the journal stalls.
    pub(super) async fn require(&self, index: u64) {
        let saving = {
            let mut log = self.0.log.lock();
            log.marks.required = log.marks.required.max(Some(index));
            // Nothing may pile up behind a journal that has stalled. Its next batch takes the marks along.
            if self.0.journal.is_stalled() {
                return;
            }
            self.0.journal.write_unless_stalled(log.take_unsaved_marks().into_iter().collect())
        };
        saving.await;
    }

    /// Writes the marks without waiting for another record.
    pub(super) fn save_marks(&self) {
        if !self.0.journal.is_stalled() && { self.0.log.lock() }.has_unsaved_marks() {
            let _ = self.submit(|_| Vec::new(), Box::new(drop));
        }
    }

    /// For a committed entry: whether this disk has it.
    pub(super) fn is_durable(&self, entry: Option<LogId>) -> bool {
        *self.0.durable.borrow() >= entry
    }

    /// Waits for that, unless the journal stalls.
    pub(super) async fn wait_until_durable(&self, entry: Option<LogId>) {
        let mut durable = self.0.durable.subscribe();
        tokio::select! {
            biased;
            _ = durable.wait_for(|durable| *durable >= entry) => {}
            () = self.0.journal.stalled() => {}
        }
    }

    /// That of the last write up to this entry. `None` if the log does not reach back to it.
    pub(super) fn version_upto(&self, index: u64) -> Option<Ballot> {
        let log = self.0.log.lock();
        for index in (0..=index).rev() {
            let ends_here = |snapshot: &&Checkpoint| snapshot.meta.last_log_id.is_some_and(|last| last.index == index);
            if let Some(snapshot) = log.snapshot.as_ref().filter(ends_here) {
                return Some(snapshot.remembered.version);
            }
            // A leadership's first entry has no version.
            if let EntryPayload::Normal(effects) = &log.entries.get(&index)?.payload
                && effects.version()? > Ballot::ZERO
            {
                return effects.version();
            }
        }
        Some(Ballot::ZERO)
    }

    /// The last entries of so many bytes stay in the log, however much other groups write. They need no snapshot either.
    pub(super) fn kept_bytes(&self) -> usize {
        (self.0.journal.snapshot_bytes() / KEPT_DIVISOR).min(self.0.log.lock().memory.sure_bytes() / 4)
    }

    /// The last entry that may be purged, and whether more could be after another snapshot.
    pub(super) fn surplus(&self) -> (Option<LogId>, bool) {
        let (kept_bytes, log) = (self.kept_bytes(), self.0.log.lock());
        let last = log.before_last(kept_bytes);
        (last.min(log.covered()), last > log.covered())
    }

    /// See [`JournalQueue::repeat_if_overdue`].
    pub(crate) fn repeat_if_overdue(&self) {
        let log = self.0.log.lock();
        self.0.journal.repeat_if_overdue(log.memory.bytes(), || log.records());
    }

    pub(super) fn snapshot(&self) -> Option<Checkpoint> {
        self.0.log.lock().snapshot.clone()
    }

    pub(super) async fn save_snapshot(&self, snapshot: Checkpoint) -> io::Result<()> {
        let last = snapshot.meta.last_log_id;
        self.write(|_| vec![Record::Snapshot(Box::new(snapshot))]).await?;
        self.0.durable.send_modify(|durable| *durable = last.max(*durable));
        Ok(())
    }

    /// Waits until all records so far are durable.
    pub(super) async fn flush(&self) -> io::Result<()> {
        self.write(|_| Vec::new()).await
    }

    /// It changes once the journal has grown enough for further snapshots, or some group's log has become full.
    pub(super) fn snapshots_due(&self) -> watch::Receiver<()> {
        self.0.journal.snapshots_due().subscribe()
    }

    /// Other groups may have left it more memory.
    pub(super) fn check_room(&self) {
        self.note_room(&self.0.log.lock());
    }

    fn note_room(&self, log: &Log) {
        let has_room = log.has_room(4);
        if self.0.has_room.send_if_modified(|before| std::mem::replace(before, has_room) != has_room) && !has_room {
            self.0.journal.snapshots_due().send_replace(());
        }
    }

    /// See [`JournalQueue::close_after`]. The group's journal can be opened again afterwards.
    pub(crate) async fn close_after<T>(&self, last_writes: impl Future<Output = T>) -> T {
        let result = self.0.journal.close_after(last_writes).await;
        self.0.journal.leave(self.0.log.lock().records());
        result
    }

    /// The journal gets the records in the order in which memory does.
    fn submit(&self, records: impl FnOnce(&Log) -> Vec<Record>, on_durable: OnDurable) -> io::Result<()> {
        let mut log = self.0.log.lock();
        let mut records = records(&log);
        records.iter().cloned().for_each(|record| log.apply(record));
        records.extend(log.take_unsaved_marks());
        self.note_room(&log);
        self.0.journal.submit(records, on_durable)
    }

    async fn write(&self, records: impl FnOnce(&Log) -> Vec<Record>) -> io::Result<()> {
        let (on_durable, durable) = oneshot::channel();
        self.submit(records, Box::new(|result| drop(on_durable.send(result))))?;
        tokio::select! {
            biased;
            written = durable => written.map_err(io::Error::other)?,
            error = self.0.journal.given_up() => Err(error),
        }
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
        let (entries, durable): (Vec<_>, _) = (entries.into_iter().collect(), self.0.durable.clone());
        let last = entries.last().map(|entry| entry.log_id);
        let on_durable = move |result: io::Result<()>| {
            durable.send_modify(|durable| *durable = last.filter(|_| result.is_ok()).max(*durable));
            flushed.io_completed(result);
        };
        self.submit(|_| entries.into_iter().map(Record::Entry).collect(), Box::new(on_durable))
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.write(|_| vec![Record::Truncate(last)]).await
    }

    /// Raft need not wait for this. If the record is lost, the entries are still there.
    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        self.submit(|log| log.summary(Some(last)).collect(), Box::new(drop))
    }
}
