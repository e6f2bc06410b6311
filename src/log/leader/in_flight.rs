//! The writes that the leader has run, and that its shards do not show yet. Later commands run on top of them. Pure.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use outrigger_protocol::store::update::Op;
use outrigger_types::{Ballot, Key, KeyMap, ShardId};
use parking_lot::Mutex;

use super::sessions::EntryNumber;
use crate::entry::Row;

/// The writes of the entries that are being replicated or gathered.
#[derive(Default)]
pub struct InFlight {
    writes: Mutex<KeyMap<ShardId, KeyMap<Key, Write>>>,
    /// The last entry of which the running command has seen a write.
    seen: AtomicU64,
}

struct Write {
    op: Op,
    version: Ballot,
    entry: EntryNumber,
}

impl InFlight {
    /// The key's last write and its version, if that is in flight. The running command is then answered only once that write is committed.
    pub fn get(&self, shard: &ShardId, key: &Key) -> Option<(Op, Ballot)> {
        let writes = self.writes.lock();
        let write = writes.get(shard)?.get(key)?;
        self.seen.fetch_max(write.entry, Ordering::Relaxed);
        Some((write.op.clone(), write.version))
    }

    /// Whether the shard's own rows lack any write.
    pub fn has_any(&self, shard: &ShardId) -> bool {
        self.writes.lock().contains_key(shard)
    }

    pub(super) fn take_seen(&self) -> EntryNumber {
        self.seen.swap(0, Ordering::Relaxed)
    }

    pub(super) fn add(&self, shard: ShardId, changes: Vec<(Key, Op)>, version: Ballot, entry: EntryNumber) {
        let writes = changes.into_iter().map(|(key, op)| (key, Write { op, version, entry }));
        self.writes.lock().entry(shard).or_default().extend(writes);
    }

    /// The rows of the next entry, in the order of their versions. Those of the entry before it are forgotten by then.
    pub(super) fn rows(&self) -> Vec<(ShardId, Vec<Row>)> {
        let rows_of = |writes: &KeyMap<Key, Write>| {
            let row =
                |(key, write): (&Key, &Write)| Row { key: key.clone(), op: write.op.clone(), version: write.version };
            let mut rows: Vec<_> = writes.iter().map(row).collect();
            rows.sort_unstable_by(|one, other| (one.version, &one.key).cmp(&(other.version, &other.key)));
            rows
        };
        let by_shard: BTreeMap<_, _> =
            self.writes.lock().iter().map(|(shard, writes)| (shard.clone(), rows_of(writes))).collect();
        by_shard.into_iter().collect()
    }

    /// The shards show this entry now.
    pub(super) fn forget(&self, applied: EntryNumber) {
        self.writes.lock().retain(|_, writes| {
            writes.retain(|_, write| write.entry > applied);
            !writes.is_empty()
        });
    }
}
