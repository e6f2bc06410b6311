//! The writes that the leader has run, and that its shards do not show yet. Later commands run on top of them. Pure.

use std::sync::atomic::{AtomicU64, Ordering};

use outrigger_protocol::store::StoredRow;
use outrigger_types::{Key, KeyMap, ShardId};
use parking_lot::Mutex;

use super::sessions::EntryNumber;
use crate::change::{Cause, Change, Changes};
use crate::lease::KeyHash;
use crate::lease::holds::Touched;
use crate::pop::Source;

/// The work on a command of so many keys is long.
const LONG_KEYS: usize = 2_048;

/// The writes of the entries that are being replicated or gathered.
#[derive(Default)]
pub struct InFlight {
    writes: Mutex<KeyMap<ShardId, KeyMap<Key, Write>>>,
    /// The last entry of which the running command has seen a write.
    seen: AtomicU64,
    /// What it has looked at. The pages of a collection are read only with its key.
    touched: Mutex<Touched>,
    notes: Mutex<Notes>,
    /// The entry of the last flush, while that is in flight.
    flushed_in: AtomicU64,
    /// The last entry that has a large command, until it is applied. Otherwise zero.
    large_in: AtomicU64,
    /// How many entries were proposed.
    sealed: AtomicU64,
    guards: Mutex<Vec<(EntryNumber, Box<dyn Send>)>>,
}

/// What the running command has said beside its reply and its changes. It counts only if those do.
#[derive(Default)]
pub(super) struct Notes {
    pub(super) guards: Vec<Box<dyn Send>>,
    pub(super) deleted: Vec<(ShardId, Option<Key>)>,
    pub(super) source: Option<Source>,
}

struct Write {
    row: StoredRow,
    entry: EntryNumber,
}

impl InFlight {
    /// The key's last write, if that is in flight. The running command is then answered only once that write is committed.
    pub fn get(&self, shard: &ShardId, key: &Key) -> Option<StoredRow> {
        if !key.is_internal() {
            let keys = &mut self.touched.lock().keys;
            keys.push(KeyHash::of(shard, key));
            if keys.len() == LONG_KEYS {
                self.note_large();
            }
        }
        let writes = self.writes.lock();
        let write = writes.get(shard)?.get(key)?;
        self.seen.fetch_max(write.entry, Ordering::Relaxed);
        Some(write.row.clone())
    }

    /// The running command depends on keys that it has not named, as a list or a count does.
    pub fn touch_all(&self) {
        self.touched.lock().is_all = true;
    }

    /// The running command deletes or replaces this key, or all of the shard, if there is anything to delete. No earlier pop of it is undone.
    pub fn note_deletion(&self, shard: &ShardId, key: Option<&Key>) {
        self.notes.lock().deleted.push((shard.clone(), key.cloned()));
    }

    /// The running command is a pop that can be [undone](crate::Turn::Undo).
    pub fn note_pop(&self, source: Source) {
        self.notes.lock().source = Some(source);
    }

    /// Whether the shard's own rows lack any write.
    pub fn has_any(&self, shard: &ShardId) -> bool {
        self.writes.lock().contains_key(shard)
    }

    /// Drops the guard once the shards show what the running command writes, or the leadership has ended.
    pub fn keep(&self, guard: impl Send + 'static) {
        self.notes.lock().guards.push(Box::new(guard));
    }

    pub(super) fn take_seen(&self) -> (EntryNumber, Touched) {
        (self.seen.swap(0, Ordering::Relaxed), std::mem::take(&mut self.touched.lock()))
    }

    /// The running command has many keys or bytes.
    pub(super) fn note_large(&self) {
        self.large_in.store(self.sealed.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Whether the leader's next steps may take long.
    pub(super) fn has_large(&self) -> bool {
        self.large_in.load(Ordering::Relaxed) > 0
    }

    /// No command runs, and none has anything left to do in the entries up to this one.
    pub(super) fn end_large(&self, upto: EntryNumber) {
        let _ = self.large_in.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |entry| (entry <= upto).then_some(0));
    }

    pub(super) fn take_notes(&self) -> Notes {
        std::mem::take(&mut self.notes.lock())
    }

    /// Until this entry is applied.
    pub(super) fn hold(&self, guards: Vec<Box<dyn Send>>, entry: EntryNumber) {
        self.guards.lock().extend(guards.into_iter().map(|guard| (entry, guard)));
    }

    /// False if the shard's own row is the key's last write.
    pub(super) fn may_change(&self, shard: &ShardId, key: &Key) -> bool {
        let writes = self.writes.lock();
        writes.get(shard).is_some_and(|writes| writes.contains_key(key) || self.flushed_in.load(Ordering::SeqCst) > 0)
    }

    pub(super) fn add(&self, shard: &ShardId, changes: &[Change], entry: EntryNumber) {
        if changes.iter().any(|change| change.cause == Cause::Flush) {
            self.flushed_in.store(entry, Ordering::SeqCst);
        }
        let write = |Change { row, .. }: &Change| {
            let stored = StoredRow { op: row.op.clone(), upd: row.upd(), ballot: row.version };
            (row.key.clone(), Write { row: stored, entry })
        };
        self.writes.lock().entry(shard.clone()).or_default().extend(changes.iter().map(write));
    }

    /// Ends the entry that is being gathered. Its changes that are overwritten lose their values, or go if no subscriber would get them.
    pub(super) fn seal(&self, gathered: &mut Changes) {
        self.sealed.fetch_add(1, Ordering::Relaxed);
        let writes = self.writes.lock();
        for (shard, changes) in gathered {
            let Some(writes) = writes.get(shard) else { continue };
            changes.retain_mut(|change| {
                let is_last = writes.get(&change.row.key).is_some_and(|last| last.row.ballot == change.row.version);
                if !is_last {
                    *change = change.hollowed();
                }
                is_last || change.cause != Cause::Internal
            });
        }
    }

    /// The shards show this entry now.
    pub(super) fn forget(&self, applied: EntryNumber) {
        let _ = self.flushed_in.compare_exchange(applied, 0, Ordering::SeqCst, Ordering::SeqCst);
        self.guards.lock().retain(|(entry, _)| *entry > applied);
        self.writes.lock().retain(|_, writes| {
            writes.retain(|_, write| write.entry > applied);
            !writes.is_empty()
        });
    }
}
