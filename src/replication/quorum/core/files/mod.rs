//! The access of the driver's `Core` to the journal and the shard files: it reads rows, makes commits visible, and tracks free space. It
//! depends on no other part of the core.

mod disk;
mod free_space;
mod journal;
mod parked;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metrics::Gauge;
use tokio::sync::{mpsc, watch};

pub(in crate::replication::quorum) use self::disk::Appender;
use self::parked::Parked;
pub(super) use self::parked::Task;
use crate::replication::quorum::handles::{Handles, Subscribers};
use crate::replication::quorum::input::Input;
use crate::replication::register::{Address, Commit, LocalWrite, Record};
use crate::store::transaction::{FOUND_BYTES_MAX, SMALL_KEYS_MAX};
use crate::store::{self, Frame, InconsistencyFlag, Store, Stored, StoredRow};
use crate::telemetry;
use crate::types::{Ballot, Key, KeyMap, ShardId};

pub(super) struct Files {
    /// The store.
    manager: Arc<Store>,
    /// The receivers of every committed frame.
    subscribers: Subscribers,
    /// Work on other threads reports its end here.
    inputs: mpsc::Sender<Input>,
    /// Writes to the journal.
    disk: Appender,
    /// The number of the last frame.
    seq: u64,
    /// Tasks that wait while another thread opens or reads their shard's file, and their total number.
    parked: KeyMap<ShardId, Parked>,
    parked_tasks: usize,
    /// A chosen record was dropped for lack of space. Rows are compared again once there is space.
    missed: bool,
    /// Keys whose last write before a restart is still undecided. Local reads of them wait.
    unsettled: KeyMap<Address, Ballot>,
    /// Shards whose file failed here, each with the highest ballot on which this node may have voted.
    lost: BTreeMap<ShardId, Ballot>,
    /// The shards of `lost`, for the task that fetches their rows again.
    shown_lost: watch::Sender<BTreeSet<ShardId>>,
    lost_shards: Gauge,
    has_news: bool,
}

impl Files {
    pub(crate) fn new(disk: Appender, handles: &Handles) -> Self {
        Self {
            manager: handles.manager.clone(),
            subscribers: handles.subscribers.clone(),
            inputs: handles.inputs.clone(),
            disk,
            // The boot count is in the high bits, so the sequence rises across restarts without being saved.
            seq: handles.handshake.boot() << 40,
            parked: KeyMap::default(),
            parked_tasks: 0,
            missed: false,
            unsettled: KeyMap::default(),
            lost: BTreeMap::new(),
            shown_lost: handles.lost.clone(),
            lost_shards: metrics::gauge!(telemetry::LOST_SHARDS),
            has_news: false,
        }
    }

    /// True if the node's readiness may have changed since the last call.
    pub(crate) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    /// What is known of the key; `None` if the shard's file has to be opened for it.
    pub(crate) fn stored(&self, address: &Address) -> Result<Option<Stored>, store::Error> {
        self.manager.known(&address.shard, &address.key)
    }

    /// The key's row, if it can be read without waiting for a closed or slow file.
    pub(crate) fn row_at_hand(&self, address: &Address) -> Option<StoredRow> {
        let has_to_wait = self.manager.has_to_wait(&address.shard, || vec![address.key.clone()]);
        if has_to_wait { None } else { self.stored(address).ok()??.row }
    }

    /// The bytes of the key's row, if they are known without opening a file.
    pub(crate) fn weight_of(&self, shard: &ShardId, key: &Key) -> Option<usize> {
        self.manager.value_bytes(shard, key).or_else(|| Some(self.manager.known(shard, key).ok()??.row?.op.weight()))
    }

    /// Whether the keys' rows are larger than twice `FOUND_BYTES_MAX`: the most that a transaction and one conflicting bundle may read
    /// together. A proposer without a copy cannot check that itself. Up to `SMALL_KEYS_MAX` keys always pass.
    pub(crate) fn hold_too_much(&self, shard: &ShardId, keys: &[Key]) -> bool {
        let mut bytes = 0;
        keys.len() > SMALL_KEYS_MAX
            && keys.iter().any(|key| {
                bytes += self.weight_of(shard, key).unwrap_or(0);
                bytes > 2 * FOUND_BYTES_MAX
            })
    }

    /// Makes a chosen record visible.
    pub(crate) fn publish(&mut self, commit: &Commit) {
        let frame = self.frame(commit);
        for subscriber in self.subscribers.read().iter() {
            subscriber.on_commit(&frame);
        }
    }

    /// Makes chosen records of one shard visible at one moment.
    pub(crate) fn publish_together(&mut self, commits: &[Commit]) {
        let frames: Vec<_> = commits.iter().map(|commit| self.frame(commit)).collect();
        for subscriber in self.subscribers.read().iter().filter(|_| !frames.is_empty()) {
            subscriber.on_commit_together(&frames);
        }
    }

    fn frame(&mut self, commit: &Commit) -> Frame {
        self.seq += 1;
        let Commit { address: Address { shard, key }, record } = commit;
        let Record { ballot, upd, ref op, .. } = *record;
        Frame { shard: shard.clone(), seq: self.seq, key: key.clone(), op: op.clone(), upd, ballot }
    }

    /// Makes a local write visible to this node's clients. If it `is_newest`, reads of the key no longer wait for a vote that a
    /// restart left undecided.
    pub(crate) fn show_local(&mut self, address: &Address, write: &LocalWrite, is_newest: bool) {
        self.manager.show(&address.shard, &address.key, &write.op, write.upd);
        if is_newest {
            self.manager.settle(&address.shard, &address.key);
        }
    }

    /// Hides the key's local write of version `upd`, which has lost to something that is not a row here.
    pub(crate) fn hide_local(&mut self, address: &Address, upd: Ballot) {
        self.manager.hide(&address.shard, &address.key, upd);
    }

    /// The flag that marks the store's copy of the shard as inconsistent: it may hold only part of a transaction.
    pub(crate) fn inconsistency_flag(&self, shard: &ShardId) -> InconsistencyFlag {
        self.manager.inconsistency_flag(shard)
    }

    /// Makes local reads of these keys wait, because their last votes were undecided at the restart.
    pub(crate) fn unsettle(&mut self, open: Vec<(Address, Ballot)>) {
        for (address, ballot) in open {
            self.manager.unsettle(&address.shard, &address.key);
            self.unsettled.insert(address, ballot);
        }
    }

    /// Learns that the key is decided up to this ballot. If that covers the vote that `unsettle` named, its local reads stop waiting.
    pub(crate) fn settle(&mut self, address: &Address, ballot: Ballot) {
        if self.unsettled.get(address).is_some_and(|open| *open <= ballot) {
            self.unsettled.remove(address);
            self.has_news |= self.unsettled.is_empty();
            self.manager.settle(&address.shard, &address.key);
        }
    }

    pub(crate) fn unsettled(&self) -> usize {
        self.unsettled.len()
    }

    /// Whether this error is transient, so that the file may be usable again later.
    pub(crate) fn is_passing(&self, error: &store::Error) -> bool {
        self.manager.is_passing(error)
    }

    pub(crate) fn has_lost_any(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Records that the shard's file is lost, and that this node may have voted in it up to the ballot `upto`.
    pub(crate) fn note_lost(&mut self, shard: &ShardId, upto: Ballot) {
        self.manager.lacks(shard);
        self.lost.insert(shard.clone(), upto);
    }

    /// Publishes the set of lost shards to the helper that refetches them.
    pub(crate) fn show_lost(&mut self) {
        self.lost_shards.set(self.lost.len() as f64);
        self.shown_lost.send_replace(self.lost.keys().cloned().collect());
        self.has_news = true;
    }

    /// The highest ballot on which this node may have voted in the shard, if its file is lost.
    pub(crate) fn lost_upto(&self, shard: &ShardId) -> Option<Ballot> {
        self.lost.get(shard).copied()
    }

    /// Records that the rows of a lost file are back.
    pub(crate) fn note_regained(&mut self, shard: &ShardId) {
        self.lost.remove(shard);
        self.manager.has_all_again(shard);
        self.show_lost();
    }
}
