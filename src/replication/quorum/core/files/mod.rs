//! The core's side of the journal and the shard files: what is read from them, what becomes visible in them, and whether they
//! have room. It knows none of the other parts.

mod disk;
mod journal;
mod parked;
mod room;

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
use crate::store::{self, Frame, Store, Stored, StoredRow, Tear};
use crate::telemetry;
use crate::types::{Ballot, Key, KeyMap, ShardId};

pub(super) struct Files {
    manager: Arc<Store>,
    subscribers: Subscribers,
    /// Work on other threads reports its end here.
    inputs: mpsc::Sender<Input>,
    disk: Appender,
    /// The number of the last frame.
    seq: u64,
    parked: KeyMap<ShardId, Parked>,
    parked_tasks: usize,
    /// A chosen record was let go for want of room: rows are compared anew once there is some.
    missed: bool,
    /// The last writes before a restart whose fate is open. Local reads of their keys wait.
    unsettled: KeyMap<Address, Ballot>,
    /// Shards whose file failed here, and up to where this node may have voted on them.
    lost: BTreeMap<ShardId, Ballot>,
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
            // Boots in the high bits: the count rises across restarts without being written down.
            seq: handles.greeter.boot() << 40,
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

    /// True where the node's readiness may have changed since the last call.
    pub(crate) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    /// What is known of the key; `None` where the shard's file has to be opened for it.
    pub(crate) fn stored(&self, address: &Address) -> Result<Option<Stored>, store::Error> {
        self.manager.known(&address.shard, &address.key)
    }

    /// The key's row, where it can be had without waiting for a file.
    pub(crate) fn row_at_hand(&self, address: &Address) -> Option<StoredRow> {
        let has_to_wait = self.manager.has_to_wait(&address.shard, || vec![address.key.clone()]);
        if has_to_wait { None } else { self.stored(address).ok()??.row }
    }

    /// The bytes of the key's row, where they are known without opening a file.
    pub(crate) fn weight_of(&self, shard: &ShardId, key: &Key) -> Option<usize> {
        self.manager.value_bytes(shard, key).or_else(|| Some(self.manager.known(shard, key).ok()??.row?.op.weight()))
    }

    /// Whether the keys hold more than those of a transaction and of a bundle in its way may. A proposer without a copy cannot know.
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

    /// Shows a local write to this node's clients. One that `is_newest` frees their reads from what a restart left open of the key.
    pub(crate) fn show_local(&mut self, address: &Address, write: &LocalWrite, is_newest: bool) {
        self.manager.show(&address.shard, &address.key, &write.op, write.upd);
        if is_newest {
            self.manager.settle(&address.shard, &address.key);
        }
    }

    pub(crate) fn hide_local(&mut self, address: &Address, upd: Ballot) {
        self.manager.hide(&address.shard, &address.key, upd);
    }

    /// The flag by which the store learns that its copy of the shard is torn.
    pub(crate) fn tear(&self, shard: &ShardId) -> Tear {
        self.manager.tear(shard)
    }

    /// Has local reads of these keys wait: a restart found their last votes open.
    pub(crate) fn unsettle(&mut self, open: Vec<(Address, Ballot)>) {
        for (address, ballot) in open {
            self.manager.unsettle(&address.shard, &address.key);
            self.unsettled.insert(address, ballot);
        }
    }

    /// The key is decided up to this ballot.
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

    /// Whether a file that gave this error may be of use again later.
    pub(crate) fn is_passing(&self, error: &store::Error) -> bool {
        self.manager.is_passing(error)
    }

    pub(crate) fn has_lost_any(&self) -> bool {
        !self.lost.is_empty()
    }

    pub(crate) fn note_lost(&mut self, shard: &ShardId, upto: Ballot) {
        self.manager.lacks(shard);
        self.lost.insert(shard.clone(), upto);
    }

    /// Tells the helper that fetches lost shards which they are.
    pub(crate) fn show_lost(&mut self) {
        self.lost_shards.set(self.lost.len() as f64);
        self.shown_lost.send_replace(self.lost.keys().cloned().collect());
        self.has_news = true;
    }

    /// Up to where this node may have voted on the shard, if its file is lost.
    pub(crate) fn lost_upto(&self, shard: &ShardId) -> Option<Ballot> {
        self.lost.get(shard).copied()
    }

    pub(crate) fn note_regained(&mut self, shard: &ShardId) {
        self.lost.remove(shard);
        self.manager.has_all_again(shard);
        self.show_lost();
    }
}
