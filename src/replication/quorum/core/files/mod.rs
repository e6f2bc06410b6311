//! `Files` is the core's access to the journal and to the store, which holds the shard files. It reads rows, makes commits visible, and
//! tracks free space and lost files. It depends on no other part of the core.

mod appender;
mod free_space;
mod journal;
mod parked;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metrics::Gauge;
use tokio::sync::{mpsc, watch};

pub(in crate::replication::quorum) use self::appender::Appender;
use self::parked::Parked;
pub(super) use self::parked::{BundleHandling, Task};
use super::BOOT_SHIFT;
use crate::replication::quorum::handles::{Handles, Subscribers};
use crate::replication::quorum::input::Input;
use crate::replication::register::{Address, Bundle, Commit, LocalWrite, Record};
use crate::store::{self, BoundedRows, Frame, InconsistencyFlag, LargeValues, Store, Stored, StoredRow};
use crate::telemetry;
use crate::types::{Ballot, Key, KeyMap, ShardId};

pub(super) struct Files {
    store: Arc<Store>,
    /// The receivers of every committed frame.
    subscribers: Subscribers,
    /// Work on other threads reports its end here.
    inputs: mpsc::Sender<Input>,
    /// Writes to the journal.
    journal: Appender,
    /// The number of the last frame.
    seq: u64,
    /// Tasks that wait while another thread opens or reads their shard's file, and their total number.
    parked: KeyMap<ShardId, Parked>,
    parked_tasks: usize,
    /// A chosen record was dropped for lack of space. Rows are compared again once there is space.
    has_dropped_records: bool,
    /// Keys whose last write before a restart is still undecided. Local reads of them wait.
    unsettled: KeyMap<Address, Ballot>,
    /// Shards whose file failed here, each with the highest ballot on which this node may have voted.
    lost: BTreeMap<ShardId, Ballot>,
    /// The shards of `lost`, for the task that fetches their rows again.
    lost_watch: watch::Sender<BTreeSet<ShardId>>,
    lost_gauge: Gauge,
    /// The node's readiness may have changed, so its status has to be published again.
    readiness_changed: bool,
}

/// The records of a chosen bundle.
pub(crate) fn commits_of(bundle: Bundle) -> Vec<Commit> {
    let commit = |(key, record)| Commit { address: Address { shard: bundle.shard.clone(), key }, record };
    bundle.records.into_iter().map(commit).collect()
}

impl Files {
    pub(crate) fn new(journal: Appender, handles: &Handles) -> Self {
        Self {
            store: handles.store.clone(),
            subscribers: handles.subscribers.clone(),
            inputs: handles.inputs.clone(),
            journal,
            // The boot count is in the high bits, so the sequence rises across restarts without being saved.
            seq: handles.handshake.boot() << BOOT_SHIFT,
            parked: KeyMap::default(),
            parked_tasks: 0,
            has_dropped_records: false,
            unsettled: KeyMap::default(),
            lost: BTreeMap::new(),
            lost_watch: handles.lost_shards.clone(),
            lost_gauge: metrics::gauge!(telemetry::LOST_SHARDS),
            readiness_changed: false,
        }
    }

    /// True if the node's readiness may have changed since the last call.
    pub(crate) fn take_readiness_changed(&mut self) -> bool {
        std::mem::take(&mut self.readiness_changed)
    }

    /// The key's committed row and its shard's GC floor. `None` if the shard's file would have to be opened first.
    pub(crate) fn stored(&self, address: &Address) -> Result<Option<Stored>, store::Error> {
        self.store.committed_row_without_opening(&address.shard, &address.key)
    }

    /// [`Files::stored`] for several keys. An open file is read in one transaction.
    pub(crate) fn all_stored<'k>(
        &self,
        shard: &ShardId,
        keys: impl IntoIterator<Item = &'k Key> + Clone,
        wanted: LargeValues,
    ) -> Result<Option<BoundedRows>, store::Error> {
        if let Some(open) = self.store.get_if_open(shard) {
            let (mut rows, mut keys) = (BoundedRows::new(wanted), keys.clone().into_iter());
            match open.with_reads(|reader| keys.try_for_each(|key| reader.add_to(&mut rows, key))).flatten() {
                Err(_) if open.is_closed() => {}
                read => return read.map(|()| Some(rows)),
            }
        }
        let (mut rows, is_absent) = (BoundedRows::new(wanted), self.store.is_absent(shard));
        for key in keys {
            let stored = if is_absent {
                Some(Stored::default())
            } else {
                self.store.committed_row_without_opening(shard, key)?
            };
            let Some(stored) = stored else { return Ok(None) };
            rows.push(stored);
        }
        Ok(Some(rows))
    }

    /// [`Files::stored`] for the task's address. A large value may be left empty if the task looks only at its version and type.
    pub(crate) fn stored_for(&self, task: &Task) -> Result<Option<Stored>, store::Error> {
        let address = task.address();
        let wanted = match task {
            Task::Bundle { .. } | Task::CommitBundle { .. } | Task::Check { .. } => LargeValues::IfFew,
            // A transaction that only reads has one for each of its keys.
            Task::Chosen { decisions, .. } if decisions.is_empty() => LargeValues::Never,
            _ => return self.stored(address),
        };
        Ok(self.all_stored(&address.shard, [&address.key], wanted)?.and_then(|mut rows| rows.stored.pop()))
    }

    /// The first of these keys whose row cannot be read without opening the shard's file.
    pub(crate) fn first_in_closed_file<'a>(
        &self,
        shard: &ShardId,
        mut keys: impl Iterator<Item = &'a Key>,
    ) -> Option<&'a Key> {
        if self.store.get_if_open(shard).is_some() || self.store.is_absent(shard) {
            return None;
        }
        keys.find(|key| matches!(self.store.committed_row_without_opening(shard, key), Ok(None)))
    }

    /// The key's row, if it can be read without waiting for a closed or slow file.
    pub(crate) fn row_without_waiting(&self, address: &Address) -> Option<StoredRow> {
        let has_to_wait = self.store.would_block(&address.shard, || vec![address.key.clone()]);
        if has_to_wait { None } else { self.stored(address).ok()??.row }
    }

    /// The bytes of the key's value, if they are known without waiting for a closed or slow file.
    pub(crate) fn value_size(&self, shard: &ShardId, key: &Key) -> Option<usize> {
        self.store.value_size(shard, key)
    }

    /// Makes a chosen record visible.
    pub(crate) fn make_visible(&mut self, commit: &Commit) {
        self.report_expiry(commit);
        let frame = self.frame(commit);
        for subscriber in self.subscribers.read().iter() {
            subscriber.on_commit(&frame);
        }
    }

    /// Makes chosen records of one shard visible at one moment.
    pub(crate) fn make_visible_together(&mut self, commits: &[Commit]) {
        commits.iter().for_each(|commit| self.report_expiry(commit));
        let frames: Vec<_> = commits.iter().map(|commit| self.frame(commit)).collect();
        for subscriber in self.subscribers.read().iter().filter(|_| !frames.is_empty()) {
            subscriber.on_commit_together(&frames);
        }
    }

    /// What this node remembers of a key of a remote shard. A missing row says nothing.
    pub(crate) fn remote_row(&self, address: &Address) -> Stored {
        self.store.shard(&address.shard).remote_row(&address.key).unwrap_or_default()
    }

    /// Remembers chosen records of one remote shard, and tells the subscribers of the new versions.
    pub(crate) fn remember_remote_rows(&mut self, commits: &[Commit]) {
        let frames: Vec<_> = commits.iter().map(|commit| self.frame(commit)).collect();
        let frames = self.store.remember_remote_rows(frames);
        self.subscribers.read().iter().for_each(|subscriber| subscriber.on_commit_without_copy(&frames));
    }

    /// Tells the subscribers of chosen records of one shard whose file has failed.
    pub(crate) fn report_without_storing(&mut self, commits: &[Commit]) {
        let frames: Vec<_> = commits.iter().map(|commit| self.frame(commit)).collect();
        self.subscribers.read().iter().for_each(|subscriber| subscriber.on_commit_without_copy(&frames));
    }

    /// Tells the subscribers of a write that the key's home has made for this node, in a remote shard.
    pub(crate) fn report_forwarded_write(&self, Address { shard, key }: &Address, version: Ballot) {
        self.subscribers.read().iter().for_each(|subscriber| subscriber.on_forwarded_write(shard, key, version));
    }

    fn report_expiry(&self, Commit { address, record }: &Commit) {
        if record.op.value().is_some() {
            self.store.report_expiry(&address.shard, &address.key, record.upd, |ballot| record.successor_of(ballot));
        }
    }

    fn frame(&mut self, commit: &Commit) -> Frame {
        self.seq += 1;
        let Commit { address: Address { shard, key }, record } = commit;
        let Record { ballot, upd, ref op, .. } = *record;
        Frame { shard: shard.clone(), seq: self.seq, key: key.clone(), op: op.clone(), upd, ballot }
    }

    /// Makes a local write visible to this node's clients.
    pub(crate) fn show_local_write(&mut self, address: &Address, write: &LocalWrite) {
        self.store.add_local_write(&address.shard, &address.key, &write.op, write.upd);
    }

    /// Lets reads of the key go on in spite of [`Files::hold_reads`], because a local write is newer than the undecided vote.
    pub(crate) fn release_reads_for_local_write(&mut self, address: &Address) {
        self.store.mark_settled(&address.shard, &address.key);
    }

    /// Hides the key's local write of version `upd`. It has lost to a newer write for which this node has no row, such as a deletion that
    /// was garbage-collected.
    pub(crate) fn hide_local_write(&mut self, address: &Address, upd: Ballot) {
        self.store.remove_local_write(&address.shard, &address.key, upd);
    }

    /// The flag that marks the store's copy of the shard as inconsistent: it may hold only part of a transaction.
    pub(crate) fn inconsistency_flag(&self, shard: &ShardId) -> InconsistencyFlag {
        self.store.inconsistency_flag(shard)
    }

    /// Makes local reads of these keys wait, because their last votes were undecided at the restart.
    pub(crate) fn hold_reads(&mut self, undecided: Vec<(Address, Ballot)>) {
        for (address, ballot) in undecided {
            self.store.mark_unsettled(&address.shard, &address.key);
            // A key may have both a record and a write intent.
            self.unsettled.entry(address).and_modify(|other| *other = ballot.max(*other)).or_insert(ballot);
        }
    }

    /// Called when the key is decided up to this ballot. Its local reads stop waiting if that covers the vote for which they were held.
    pub(crate) fn release_reads(&mut self, address: &Address, ballot: Ballot) {
        if self.unsettled.get(address).is_some_and(|undecided| *undecided <= ballot) {
            self.unsettled.remove(address);
            self.readiness_changed |= self.unsettled.is_empty();
            self.store.mark_settled(&address.shard, &address.key);
        }
    }

    pub(crate) fn unsettled_keys(&self) -> usize {
        self.unsettled.len()
    }

    /// The shards with keys whose last write before the restart is undecided.
    pub(crate) fn unsettled_shards(&self) -> BTreeSet<ShardId> {
        self.unsettled.keys().map(|address| address.shard.clone()).collect()
    }

    /// Whether this error is transient, so that the file may be usable again later.
    pub(crate) fn is_transient(&self, error: &store::Error) -> bool {
        self.store.is_transient(error)
    }

    pub(crate) fn has_lost_any_shard(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Records that the shard's file is lost. This node may have voted in the shard up to the ballot `highest_vote`.
    pub(crate) fn mark_lost(&mut self, shard: &ShardId, highest_vote: Ballot) {
        // Local reads of the shard fail from now on, until `mark_restored`.
        self.store.begin_restoring(shard);
        self.lost.insert(shard.clone(), highest_vote);
    }

    /// Publishes the set of lost shards to the background task that fetches their rows again.
    pub(crate) fn publish_lost_shards(&mut self) {
        self.lost_gauge.set(self.lost.len() as f64);
        self.lost_watch.send_replace(self.lost.keys().cloned().collect());
        self.readiness_changed = true;
    }

    /// The highest ballot on which this node may have voted in the shard, if its file is lost.
    pub(crate) fn highest_lost_vote(&self, shard: &ShardId) -> Option<Ballot> {
        self.lost.get(shard).copied()
    }

    /// Records that the rows of a lost file are back.
    pub(crate) fn mark_restored(&mut self, shard: &ShardId) {
        self.lost.remove(shard);
        self.store.end_restoring(shard);
        self.publish_lost_shards();
    }
}
