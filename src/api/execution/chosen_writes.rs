//! This node's writes that are chosen, and that its copy does not show yet. The next batch on their keys runs on their rows, so it need not
//! wait until they are settled (rule 29 of docs/protocol.md).
//!
//! There is at most one for each running batch, and each is a small transaction.

use std::sync::Arc;

use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

use crate::replication::register::Bundle;
use crate::store::Store;
use crate::store::update::Row;
use crate::types::{Key, KeyMap, ShardId};

/// The latest such write of each key.
#[derive(Default)]
pub(super) struct ChosenWrites(RwLock<KeyMap<ShardId, KeyMap<Key, Arc<ChosenWrite>>>>);

struct ChosenWrite {
    bundle: Bundle,
    ended: CancellationToken,
}

/// Keeps a write in the table. Drop it once the write is visible and its messages are published.
pub(super) struct ChosenWriteGuard {
    table: Arc<ChosenWrites>,
    write: Arc<ChosenWrite>,
}

impl Drop for ChosenWriteGuard {
    fn drop(&mut self) {
        let (mut by_shard, bundle) = (self.table.0.write(), &self.write.bundle);
        if let Some(by_key) = by_shard.get_mut(&bundle.shard) {
            for key in bundle.keys() {
                if by_key.get(key).is_some_and(|latest| Arc::ptr_eq(latest, &self.write)) {
                    by_key.remove(key);
                }
            }
            if by_key.is_empty() {
                by_shard.remove(&bundle.shard);
            }
        }
        self.write.ended.cancel();
    }
}

impl ChosenWrites {
    pub(super) fn add(self: &Arc<Self>, bundle: Bundle) -> ChosenWriteGuard {
        let write = Arc::new(ChosenWrite { bundle, ended: CancellationToken::new() });
        let by_key = write.bundle.keys().map(|key| (key.clone(), Arc::clone(&write)));
        self.0.write().entry(write.bundle.shard.clone()).or_default().extend(by_key);
        ChosenWriteGuard { table: Arc::clone(self), write }
    }

    /// `None` if no such write has the key. Otherwise the row that it leaves, unless that is deleted or has expired.
    pub(super) fn row(&self, shard: &ShardId, key: &Key, store: &Store) -> Option<Option<Row>> {
        let by_shard = self.0.read();
        let record = by_shard.get(shard)?.get(key)?.bundle.record(key)?;
        Some(record.op.value().and_then(|value| Row { value: value.clone(), upd: record.upd }.at(store.time())))
    }

    /// The writes that have any of these keys now.
    pub(super) fn of_keys<'a>(&self, shard: &ShardId, keys: impl IntoIterator<Item = &'a Key>) -> EarlierWrites {
        let by_shard = self.0.read();
        let Some(by_key) = by_shard.get(shard) else { return EarlierWrites(Vec::new()) };
        let mut writes: Vec<_> = keys.into_iter().filter_map(|key| by_key.get(key).cloned()).collect();
        writes.dedup_by_key(|write| write.bundle.ballot);
        EarlierWrites(writes)
    }
}

pub(super) struct EarlierWrites(Vec<Arc<ChosenWrite>>);

impl EarlierWrites {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) async fn ended(&self) {
        for write in &self.0 {
            write.ended.cancelled().await;
        }
    }
}
