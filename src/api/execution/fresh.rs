//! Fresh reads: checked reads that use leases, and show this node's local writes. While no majority answers, they are refused or
//! [fall back](super::fallback).
//!
//! A local read takes the same way while this node has no current copy: it [is behind](crate::replication::Replicator::is_behind), it
//! is fetching its first copy of the shard, or the shard is remote.

use std::time::Duration;

use futures_util::FutureExt;

use super::checked::{IfWithheld, ReadSet, SnapshotRead};
use super::command::{Address, ClientGet, Consistency, Get, ReadConsistency};
use super::fallback::Fallback;
use super::remote::without_copy_error;
use super::service::Service;
use crate::api::error::{ApiError, Written};
use crate::replication::register::FreshReads;
use crate::store::update::Row;
use crate::timers::MAJORITY_RETRY;
use crate::types::{Key, ShardId};

/// A shorter default timeout would end a read before it can fall back.
const DEFAULT_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// How long the read that begins a first copy waits for it.
const FIRST_COPY_WAIT: Duration = Duration::from_millis(100);

impl Service {
    /// Reads one key for a client. It retries lost rounds until the timeout.
    pub(in crate::api) async fn get_for_client(&self, get: ClientGet) -> Result<Option<Row>, ApiError> {
        if let Some(engine) = self.engine.get().filter(|_| get.consistency != ReadConsistency::Quorum) {
            return Box::pin(engine.get(self, &get)).await;
        }
        let consistency = match get.consistency {
            ReadConsistency::Local => Consistency::Local,
            ReadConsistency::Quorum => Consistency::Quorum,
            ReadConsistency::Fresh => {
                return Box::pin(self.get_fresh(&get, || self.read_quorum(get.at.clone(), get.timeout))).await;
            }
        };
        self.get(get.with(consistency)).await
    }

    /// A fresh read of one key. `read_contended` takes over if its round loses to writers.
    pub(in crate::api) async fn get_fresh<F: Future<Output = Result<Option<Row>, ApiError>>>(
        &self,
        get: &ClientGet,
        read_contended: impl Fn() -> F,
    ) -> Result<Option<Row>, ApiError> {
        match self.read_key_fresh(&get.at, get.timeout, &get.fallback, read_contended).await? {
            Some(row) => Ok(row),
            None => Box::pin(self.read_here(&get.at, get.timeout)).await,
        }
    }

    /// A local read. It ends as soon as the copy is current, and shows only rows that were stored.
    pub(super) async fn get_without_current_copy(
        &self,
        Get { at, timeout, .. }: &Get,
    ) -> Result<Option<Row>, ApiError> {
        if let Some(row) = self.read_local_write(at) {
            return Ok(row);
        }
        let deadline = self.deadline(self.timeout(*timeout));
        self.begin_first_copy(&at.shard).await;
        let by_round = || self.read_stored_row_by_quorum(at, *timeout);
        let fresh = async {
            match self.read_key_fresh(at, *timeout, &Fallback::Always, by_round).await? {
                Some(Some(row)) if row.upd.is_overwritten() => by_round().await.map(Some),
                found => Ok(found),
            }
        };
        match self.unless_copy_is_current(&at.shard, fresh).await? {
            Some(row) => Ok(row),
            None => self.read_here(at, Some(deadline.replication_timeout())).await,
        }
    }

    /// `None` if the caller has to read what this node has.
    async fn read_key_fresh<F: Future<Output = Result<Option<Row>, ApiError>>>(
        &self,
        at: &Address,
        timeout: Option<Duration>,
        fallback: &Fallback,
        read_contended: impl Fn() -> F,
    ) -> Result<Option<Option<Row>>, ApiError> {
        let keys = std::slice::from_ref(&at.key);
        match self.read_fresh(&at.shard, keys, None, timeout, IfWithheld::Load, fallback).await? {
            Some(SnapshotRead::Found(mut rows)) => Ok(rows.pop()),
            Some(SnapshotRead::Contended) => {
                Box::pin(self.unless_majority_lost(&at.shard, 1, timeout, fallback, read_contended)).await
            }
            // The key has a local write, or the read falls back.
            Some(SnapshotRead::KeyByKey | SnapshotRead::Versions(_)) | None => Ok(None),
        }
    }

    /// Waits for a majority on behalf of a local read. `None` once this node's copy is current. A copy also stands in for a majority that
    /// is too slow, since the client has not asked for one.
    pub(super) async fn unless_copy_is_current<T>(
        &self,
        shard: &ShardId,
        asking: impl Future<Output = Result<Option<T>, ApiError>>,
    ) -> Result<Option<T>, ApiError> {
        let current = async {
            if !self.replicator.has_copy(shard) {
                return self.fetch_copy(shard).await;
            }
            self.replicator.caught_up_in(shard).await;
            Ok(())
        };
        tokio::select! {
            biased;
            Ok(()) = current => Ok(None),
            answer = asking => match answer {
                Err(why) if !matches!(why, ApiError::Busy(_)) && !self.replicator.is_remote(shard) => Ok(None),
                answer => answer,
            },
        }
    }

    /// The read that starts a shard's first copy waits briefly. A small shard is then complete after one read, and stays readable in an
    /// outage.
    pub(in crate::api) async fn begin_first_copy(&self, shard: &ShardId) {
        if !self.replicator.is_remote(shard) && !self.replicator.has_or_is_fetching_copy(shard) {
            self.wait_for_first_copy(shard).await;
        }
    }

    pub(super) async fn wait_for_first_copy(&self, shard: &ShardId) {
        let _ = Box::pin(tokio::time::timeout(FIRST_COPY_WAIT, self.fetch_copy(shard))).await;
    }

    /// [`Self::read_snapshot`] for a fresh read. `None` if the caller has to read this node's copy instead.
    pub(in crate::api) async fn read_fresh(
        &self,
        shard: &ShardId,
        keys: &[Key],
        mut at_hand: Option<ReadSet>,
        timeout: Option<Duration>,
        if_withheld: IfWithheld,
        fallback: &Fallback,
    ) -> Result<Option<SnapshotRead>, ApiError> {
        if at_hand.is_none() {
            // No replica knows of a local write.
            let copy = self.store().loaded_shard(shard).filter(|copy| copy.has_local_writes());
            if copy.is_some_and(|copy| keys.iter().any(|key| copy.has_local_write(key))) {
                return Ok(Some(SnapshotRead::KeyByKey));
            }
            self.begin_first_copy(shard).await;
            self.replicator.want_copy(shard);
            at_hand = self.read_copy(shard, keys, &self.deadline(self.timeout(timeout))).await;
            at_hand.iter_mut().for_each(|set| set.use_leases(self, shard));
        }
        if let Some(set) = at_hand.take_if(|set| set.unconfirmed() == 0) {
            return Ok(Some(SnapshotRead::Found(set.into_rows())));
        }
        let unleased = at_hand.as_ref().map_or(keys.len(), ReadSet::unconfirmed);
        let refused =
            || ApiError::NoQuorum(format!("too many replicas of {shard} refuse to vouch; `outrigger status` says why"));
        let attempt = || {
            self.try_read_snapshot(shard, keys, at_hand.take(), timeout, if_withheld)
                .map(|read| read?.ok_or_else(refused))
        };
        let read = Box::pin(self.unless_majority_lost(shard, unleased, timeout, fallback, attempt)).await?;
        if matches!(read, Some(SnapshotRead::Found(_) | SnapshotRead::Versions(_))) {
            self.metrics.fresh_reads.by_majority.increment(unleased as u64);
        }
        Ok(read)
    }

    /// Brings this node's copy as far up to date as a list of this consistency needs.
    pub(in crate::api) async fn catch_up_for(
        &self,
        shard: &ShardId,
        consistency: ReadConsistency,
        fallback: &Fallback,
    ) -> Result<(), ApiError> {
        let catch_up = || self.catch_up_before_listing(shard);
        match consistency {
            ReadConsistency::Local => Ok(()),
            ReadConsistency::Fresh => {
                Box::pin(self.unless_majority_lost(shard, 1, None, fallback, catch_up)).await.map(drop)
            }
            ReadConsistency::Quorum => catch_up().await,
        }
    }

    /// Asks a majority for a fresh read of so many `keys`. If none answers, or this node cannot ask one, the read is refused, or falls
    /// back: `None` tells the caller to read this node's copy. A majority that is too slow for the timeout is an error.
    pub(in crate::api) async fn unless_majority_lost<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        shard: &ShardId,
        keys: usize,
        timeout: Option<Duration>,
        fallback: &Fallback,
        mut attempt: impl FnMut() -> F,
    ) -> Result<Option<T>, ApiError> {
        // A replicator that cannot tell who is silent is asked once, if its copy is behind.
        let Some(fresh_reads) = self.replicator.fresh_reads() else {
            return Ok(if self.replicator.is_behind_in(shard) { attempt().await.ok() } else { None });
        };
        let deadline = self.deadline(timeout.unwrap_or(self.timeout(None).max(DEFAULT_TIMEOUT_MIN)));
        let asking = async {
            loop {
                match attempt().await {
                    Err(ApiError::NoQuorum(_) | ApiError::Timeout(Written::No))
                        if fresh_reads.majority_lost(shard).now_or_never().is_some() =>
                    {
                        return Ok(None);
                    }
                    Err(ApiError::NoQuorum(_) | ApiError::Rejected(_) | ApiError::DiskFull(_))
                        if !deadline.left().is_zero() => {}
                    result => return result.inspect(|_| fresh_reads.on_answered(shard)).map(Some),
                }
                if fresh_reads.on_refused(shard) {
                    return Ok(None);
                }
                tokio::time::sleep(MAJORITY_RETRY).await;
            }
        };
        // A read that would be refused waits as a write does, for as long as the silent replicas are connected. They may only have stalled.
        let lost = async {
            fresh_reads.majority_lost(shard).await;
            while !self.may_fall_back(shard, fallback, fresh_reads) && self.reaches_majority(shard) {
                tokio::time::sleep(MAJORITY_RETRY).await;
                fresh_reads.majority_lost(shard).await;
            }
        };
        let answer = tokio::select! {
            biased;
            () = lost => None,
            answer = asking => answer?,
        };
        if answer.is_none() {
            if !self.may_fall_back(shard, fallback, fresh_reads) {
                return Err(self.refuse_without_majority(shard, keys));
            }
            self.metrics.fresh_reads.by_fallback.increment(keys as u64);
            fallback.mark_stale();
        }
        Ok(answer)
    }

    pub(super) fn reaches_majority(&self, shard: &ShardId) -> bool {
        self.nodes.get().is_some_and(|peers| peers.reaches_majority(shard))
    }

    fn may_fall_back(&self, shard: &ShardId, fallback: &Fallback, fresh_reads: &dyn FreshReads) -> bool {
        match fallback {
            Fallback::IfNamed => fresh_reads.is_named_copy(shard) && self.replicator.has_copy(shard),
            Fallback::Marked(_) => self.replicator.has_copy(shard),
            // A local read waits for a first copy.
            Fallback::Always => !self.replicator.is_remote(shard),
        }
    }

    /// Counts the `keys` of a read as refused, and returns its error.
    pub(super) fn refuse_without_majority(&self, shard: &ShardId, keys: usize) -> ApiError {
        const WHY: &str = "no majority answers";
        self.metrics.fresh_reads.refused.increment(keys as u64);
        if self.replicator.is_remote(shard) {
            return without_copy_error(shard, WHY);
        }
        ApiError::NoQuorum(if self.replicator.has_copy(shard) {
            format!("{WHY}, so this node's copy of {shard} may be stale; try again, or see store.copy_shards")
        } else {
            format!("this node has no copy of {shard} yet, and {WHY}")
        })
    }
}
