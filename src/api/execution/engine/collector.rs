//! Looks for garbage in the files of the groups that this voter leads, and sends commands that delete it. The leader checks each again, so a scan may
//! be out of date. Each kind of garbage has one small command under way at a time, which leaves the leader to the clients.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::Engine;
use crate::blocking;
use crate::replication::quorum::split_into_groups;
use crate::store::expiry::{ExpiryOrder, ExpiryScan};
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Condition};
use crate::store::{Error, Shard, Store, StoredRow, flush_marker};
use crate::types::{Ballot, Key, ShardId};

/// How long the collector rests once it has found nothing.
const CHECK_EVERY: Duration = Duration::from_millis(400);
/// How many values or anchors one scan takes.
const SCANNED_MAX: usize = 4_096;
/// How many hashes of a shard get a write before the next shard's turn.
const HASHES_MAX: usize = 64;
/// How many anchors one command names.
const ANCHORS_MAX: usize = 64;
/// A scan for pages reads all anchors of a shard. If it finds no garbage, the next waits this many times as long as it took.
const SCAN_PAUSE_FACTOR: u32 = 20;

pub(super) struct GarbageTask {
    pub(super) engine: Arc<Engine>,
    pub(super) store: Arc<Store>,
}

impl GarbageTask {
    /// Never ends.
    pub(super) async fn run(self) {
        let _only_one = self.engine.collecting.lock().await;
        let is_led = |id: &ShardId| self.engine.group(id).leads();
        let expired = async {
            loop {
                let (mut has_more, shards) = (false, self.store.shards_with_expired());
                for id in shards.into_iter().filter(is_led) {
                    has_more |= or_later(&id, self.delete_expired(&id).await);
                }
                sleep(if has_more { Duration::ZERO } else { CHECK_EVERY }).await;
            }
        };
        let flushed = async {
            loop {
                for (id, version) in self.store.flushes_in_force().into_iter().filter(|(id, _)| is_led(id)) {
                    or_later(&id, self.delete_flushed(&id, version).await);
                }
                sleep(CHECK_EVERY).await;
            }
        };
        // Each deletion makes its shard due again.
        let pages = async {
            loop {
                let (mut has_more, began) = (false, self.store.clock().monotonic());
                let mut unswept = Unswept(&self.store, self.store.take_shards_to_sweep().into_keys().collect());
                for id in unswept.1.clone().into_iter().filter(is_led) {
                    if let Some(has_deleted) = or_later(&id, self.delete_pages(&id).await.map(Some)) {
                        has_more |= has_deleted;
                        unswept.1.remove(&id);
                    }
                }
                drop(unswept);
                let took = self.store.clock().monotonic().saturating_sub(began);
                sleep(if has_more { Duration::ZERO } else { CHECK_EVERY + took * SCAN_PAUSE_FACTOR }).await;
            }
        };
        tokio::join!(biased; expired, flushed, pages);
    }

    async fn scan<T: Send + 'static>(
        &self,
        id: &ShardId,
        scan: impl FnOnce(Arc<Shard>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let shard = self.store.get(id).await?;
        blocking::run(move || scan(shard)).await.unwrap_or(Err(Error::Closed))
    }

    async fn delete_values(&self, id: &ShardId, keys_and_bytes: Vec<(Key, usize)>) -> Result<(), Error> {
        for keys in split_into_groups(keys_and_bytes) {
            self.engine.collect(id.clone(), keys).await?;
        }
        Ok(())
    }

    /// Returns whether more has expired.
    async fn delete_expired(&self, id: &ShardId) -> Result<bool, Error> {
        let ExpiryScan { values, hashes } =
            self.scan(id, |shard| shard.expired_in_order(ExpiryOrder::EarliestFirst, SCANNED_MAX)).await?;
        let mut has_more = values.len() == SCANNED_MAX || hashes.len() > HASHES_MAX;
        self.delete_values(id, values.into_iter().map(|value| (value.key, value.bytes)).collect()).await?;
        for hash in hashes.into_iter().take(HASHES_MAX) {
            if let Some((purge, leaves_fields)) = self.scan(id, |shard| shard.purge_of_fields(hash.key)).await? {
                has_more |= self.engine.write_if(id.clone(), purge).await? && leaves_fields;
            }
        }
        if has_more {
            self.store.shard(id).keep_due();
        }
        Ok(has_more)
    }

    async fn delete_flushed(&self, id: &ShardId, version: Ballot) -> Result<(), Error> {
        let marker = self.scan(id, |shard| shard.committed_row(&flush_marker())).await?;
        // The store hears of a flush a moment before it has the marker.
        if marker.ballot() < version {
            return Ok(());
        }
        let Some(marker) = marker.row.and_then(StoredRow::into_row) else {
            self.store.forget_flush(id, version);
            return Ok(());
        };
        let mut after = None;
        loop {
            let values;
            (values, after) = self.scan(id, move |shard| shard.flushed_values(after.as_ref(), SCANNED_MAX)).await?;
            self.delete_values(id, values).await?;
            if after.is_none() {
                break;
            }
        }
        let (when, then) = (vec![(flush_marker(), Condition::UpdIs(marker.upd))], vec![(flush_marker(), Change::Del)]);
        self.engine.write_if(id.clone(), Transaction { when, then, ..Transaction::default() }).await.map(drop)
    }

    /// Returns whether it has deleted any.
    async fn delete_pages(&self, id: &ShardId) -> Result<bool, Error> {
        let (orphans, _) = self.scan(id, |shard| shard.find_orphans(SCANNED_MAX, |_| true)).await?;
        let mut has_deleted = false;
        for anchors in orphans.chunks(ANCHORS_MAX) {
            let keys: Vec<_> = anchors.iter().map(|anchor| anchor.key.clone()).collect();
            while self.engine.collect(id.clone(), keys.clone()).await? > 0 {
                has_deleted = true;
            }
        }
        Ok(has_deleted)
    }
}

/// The shards that are still due if another voter leads them, their sweep fails, or the leadership ends first.
struct Unswept<'a>(&'a Store, BTreeSet<ShardId>);

impl Drop for Unswept<'_> {
    fn drop(&mut self) {
        std::mem::take(&mut self.1).into_iter().for_each(|id| self.0.keep_to_sweep(id));
    }
}

/// What was not deleted is found again.
fn or_later<T: Default>(shard: &ShardId, result: Result<T, Error>) -> T {
    result.inspect_err(|error| tracing::debug!(%shard, %error, "garbage is deleted later")).unwrap_or_default()
}
