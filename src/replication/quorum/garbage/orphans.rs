//! Deletes, in the background, the pages of large collections that were deleted, replaced or trimmed. So each of those writes costs
//! only one row.
//!
//! - A *generation* is one paged collection from its creation to its end.
//! - Its *anchor* is a row that names the key that owns it. The anchor is an *orphan* once that key no longer holds the generation.
//! - A *trim marker* is a similar row, which trimming leaves for each subtree of pages that it cuts off. It is stored among the anchors,
//!   and the code treats it as an anchor that is always an orphan.
//! - A *sweep* deletes one orphan and its pages. It runs on the *home* of the orphan's key: the one connected replica that the
//!   configuration picks for that key. So the replicas share the work.
//!
//! A generation that has left its key never comes back, so a sweep may stop anywhere and be repeated by any node. Pages are deleted from
//! the leaves up and the anchor last, so the rest can always be found. A sweep only deletes, which works on a full disk too.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use metrics::counter;

use super::homes::Homes;
use super::pacing::{DeletedRows, credit_remote_deletions};
use super::sweep_plan::SweepOutcome;
use crate::clock::Clock as _;
use crate::collections::paged::{Generation, ROOT_PAGES, children_of, generation_of};
use crate::replication::quorum::Input;
use crate::replication::quorum::catch_up::snapshot;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::reply::DecisionSender;
use crate::replication::{Decision, Proposal};
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Change, Condition, Row, Update, Verdict};
use crate::store::{FreeSpace, Item, ROW_OVERHEAD_BYTES, Shard, Throttle, parse_anchor_owner};
use crate::telemetry;
use crate::types::{Ballot, Key, ShardId, Value};

/// When to recheck work that was left to another node, or that failed.
pub(super) const RECHECK_AFTER: Duration = Duration::from_secs(10);
/// The most anchors that one scan returns.
const ANCHORS_MAX: usize = 1_024;
/// The most sweeps that run at once. As many failures end a shard's time slice.
const AT_ONCE_MAX: usize = 8;
/// With at least this many anchors, the sweep does not pause, and the shard's writers are throttled to its pace.
const BACKLOG_MIN: usize = 256;
/// After this long a time slice begins no further scan. The sweeps after one scan may take as long.
const TIME_SLICE_MAX: Duration = Duration::from_secs(10);
/// A deletion takes no further pages once it has this many bytes, because votes carry them.
const GROUP_BYTES: u64 = 256 * 1024;
/// The assumed size of a deleted page, on a node that is no replica and only sees the deletions arrive.
const PAGE_BYTES_USUAL: u64 = 4 * 1024;
/// The timeout of each quorum read and each deletion.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// After a deletion the task sleeps this many times as long as it took, unless there are many anchors or little disk
/// space.
const DELETION_PAUSE_FACTOR: u32 = 2;
const DELETION_PAUSE_MAX: Duration = Duration::from_millis(100);

/// Stands for no bound on the height of a page's children.
const ANY_HEIGHT: u8 = u8::MAX;

/// Why a sweep has ended early.
#[derive(Debug, thiserror::Error)]
enum SweepError {
    #[error(transparent)]
    Helper(#[from] HelperError),
    #[error("the replicas did not agree to a step")]
    Undecided,
}

/// Runs one time slice for a shard: scans for orphaned anchors, and sweeps those whose home is this node. With a backlog it scans
/// again, and its writers stay throttled meanwhile.
pub(super) async fn sweep_shard(handles: &Handles, shard: &ShardId) -> Result<SweepOutcome, HelperError> {
    let without_scan = |again_after| Ok(SweepOutcome { scan_took: Duration::ZERO, again_after });
    if !handles.store.exists(shard) {
        return without_scan(None);
    }
    // A snapshot brings the anchors before their owners, so all would look orphaned.
    if snapshot::is_unsynced(handles, shard) {
        return without_scan(Some(RECHECK_AFTER));
    }
    let membership = handles.handshake.membership();
    // Only a replica can be a home, and so sweep. Any other node only throttles its writers.
    if !handles.own_slot().is_some_and(|me| membership.is_replica(shard, me)) {
        return throttle_writers(handles, shard).await;
    }
    let Some(copy) = handles.store.find(shard).await? else { return without_scan(None) };
    let (slice_ends, mut throttle) = (handles.clock.monotonic() + TIME_SLICE_MAX, None);
    let find = |homes: Homes| {
        let copy = Arc::clone(&copy);
        blocking(move || copy.find_orphans(ANCHORS_MAX, |key| homes.is_own(key)))
    };
    let of_pages = true;
    loop {
        let (mut homes, began) = (Homes::of(handles, shard).await, handles.clock.monotonic());
        let (mut orphans, mut other_homes_have_orphans) = find(homes.clone()).await?;
        let scan_took = handles.clock.monotonic().saturating_sub(began);
        if other_homes_have_orphans && homes.exclude_incomplete(handles).await {
            (orphans, other_homes_have_orphans) = find(homes).await?;
        }
        let has_backlog = orphans.len() >= BACKLOG_MIN;
        throttle = has_backlog.then(|| throttle.unwrap_or_else(|| handles.store.throttles().begin(shard)));
        let deletions = copy.deletions(of_pages);
        let sweeps = run_sweeps(handles, &copy, throttle.as_ref(), orphans);
        let again_after = match tokio::time::timeout(TIME_SLICE_MAX, sweeps).await {
            // The time slice is over, and work is left.
            Err(_) => Some(Duration::ZERO),
            Ok(Err(error)) => {
                tracing::debug!(%shard, %error, "the pages of deleted collections are deleted later");
                Some(RECHECK_AFTER)
            }
            // Anchors that cannot be swept must not keep the writers waiting.
            Ok(Ok(())) if has_backlog && copy.deletions(of_pages) > deletions => {
                if handles.clock.monotonic() < slice_ends {
                    continue;
                }
                Some(Duration::ZERO)
            }
            Ok(Ok(())) => (has_backlog || other_homes_have_orphans).then_some(RECHECK_AFTER),
        };
        return Ok(SweepOutcome { scan_took, again_after });
    }
}

/// Sweeps these orphans, several at once, and returns the first failure. One failure does not stop the other sweeps. `AT_ONCE_MAX`
/// failures do, since they mean that there is no quorum.
async fn run_sweeps(
    handles: &Handles,
    copy: &Arc<Shard>,
    throttle: Option<&Throttle>,
    orphans: Vec<Item>,
) -> Result<(), SweepError> {
    let sweep = |Item { key, value, upd }| {
        let sweep = Sweep { handles, copy, throttle, anchor: (key, upd), owner: None };
        sweep.run(value.unwrap_or_default())
    };
    let results = stream::iter(orphans).map(sweep).buffer_unordered(AT_ONCE_MAX);
    let failures = results.filter_map(|result| std::future::ready(result.err()));
    let failures: Vec<SweepError> = failures.take(AT_ONCE_MAX).collect().await;
    failures.into_iter().next().map_or(Ok(()), Err)
}

/// Throttles writers on a node that is not a replica. Its copy shows the backlog of all homes.
async fn throttle_writers(handles: &Handles, shard: &ShardId) -> Result<SweepOutcome, HelperError> {
    let (began, mut throttle) = (handles.clock.monotonic(), None);
    let mut outcome = SweepOutcome { scan_took: Duration::ZERO, again_after: Some(RECHECK_AFTER) };
    while let Some(copy) = handles.store.get_if_open(shard) {
        let (shared_copy, scan_began) = (Arc::clone(&copy), handles.clock.monotonic());
        let (orphans, _) = blocking(move || shared_copy.find_orphans(ANCHORS_MAX, |_| true)).await?;
        outcome.scan_took = handles.clock.monotonic().saturating_sub(scan_began);
        if orphans.len() < BACKLOG_MIN {
            break;
        }
        if scan_began >= began + TIME_SLICE_MAX {
            return Ok(SweepOutcome { again_after: Some(Duration::ZERO), ..outcome });
        }
        let throttle = throttle.get_or_insert_with(|| handles.store.throttles().begin(shard));
        // For a moment, watch the homes' deletions arrive, and let the writers write in proportion to them.
        credit_remote_deletions(&copy, throttle, DeletedRows::Pages, PAGE_BYTES_USUAL).await;
    }
    Ok(outcome)
}

/// The sweep of one anchor or trim marker.
///
/// A backup must never hold a collection whose pages are gone. That could happen on a copy that has seen a sweep's deletions, but missed
/// the write that ended the collection. So every deletion is a transaction with the anchor, and the first also with the owner's key. Such a
/// copy then holds part of a transaction, and is not backed up until it is repaired (rule 17 of docs/protocol.md).
struct Sweep<'a> {
    handles: &'a Handles,
    copy: &'a Arc<Shard>,
    /// Set if the shard has a backlog.
    throttle: Option<&'a Throttle>,
    /// The anchor's key and version.
    anchor: (Key, Ballot),
    /// The key that owned the collection. Cleared after the first deletion.
    owner: Option<Key>,
}

impl Sweep<'_> {
    /// Deletes the pages and then the anchor or trim marker, whose value is given. Does nothing if a quorum read shows that the pages are
    /// in use.
    async fn run(mut self, value: Value) -> Result<(), SweepError> {
        let (anchor, version) = self.anchor.clone();
        let Some((generation, trimmed_page)) = Generation::of_anchor_or_marker(&anchor) else { return Ok(()) };
        if let Some(top_page) = trimmed_page {
            // A trim marker. Its value is the stamp of the subtree's top page (see `delete_subtree`).
            self.delete_subtree(generation, top_page, ANY_HEIGHT, Some(value.as_bytes().to_vec())).await?;
            return self.delete(vec![anchor]).await;
        }
        // The anchor of a whole generation. Its value names the owner's key.
        let Some(owner) = parse_anchor_owner(&value) else { return Ok(()) };
        let owner_row = self.read(owner.clone()).await?;
        if owner_row.is_some_and(|row| generation_of(&row.value) == Some(generation)) {
            return Ok(());
        }
        // A `RENAME` may have moved the collection to another key. That rewrites the anchor, so check the anchor after the owner.
        let anchor_has_changed = self.read(anchor.clone()).await?.is_none_or(|row| row.upd != version);
        if anchor_has_changed {
            return Ok(());
        }
        self.owner = Some(owner);
        for root in ROOT_PAGES {
            self.delete_subtree(generation, root, ANY_HEIGHT, None).await?;
        }
        self.delete_remaining(generation).await?;
        self.delete(vec![anchor]).await
    }

    /// Deletes a page and all pages below it. `height_max` bounds the height of its children.
    ///
    /// A page's bytes begin with its *stamp*, which identifies that version of the page. If a `stamp` is given, a page with another one
    /// is left alone: the generation is still live, and has reused that page's number.
    fn delete_subtree(
        &mut self,
        generation: Generation,
        page: u64,
        height_max: u8,
        stamp: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<(), SweepError>> {
        Box::pin(async move {
            let Some(row) = self.read(generation.page_key(page)).await? else { return Ok(()) };
            let page_bytes = row.value.into_bytes();
            if stamp.as_ref().is_some_and(|stamp| !page_bytes.starts_with(stamp)) {
                return Ok(());
            }
            let (mut group, mut bytes) = (Vec::new(), 0_u64);
            for child in children_of(&page_bytes, height_max) {
                if child.height > 0 {
                    let child_stamp = stamp.is_some().then(|| child.stamp.to_vec());
                    self.delete_subtree(generation, child.page, child.height, child_stamp).await?;
                    continue;
                }
                group.push(generation.page_key(child.page));
                bytes = bytes.saturating_add(child.bytes);
                if bytes >= GROUP_BYTES {
                    bytes = 0;
                    self.delete(std::mem::take(&mut group)).await?;
                }
            }
            group.push(generation.page_key(page));
            self.delete(group).await
        })
    }

    /// Deletes the remaining pages of an ended generation, which no other page points to, as in a tree that has lost a
    /// page.
    async fn delete_remaining(&mut self, generation: Generation) -> Result<(), SweepError> {
        loop {
            let shared_copy = Arc::clone(self.copy);
            let pages = blocking(move || shared_copy.some_pages_of(generation)).await?;
            if pages.is_empty() {
                return Ok(());
            }
            for page in pages {
                self.delete(vec![page]).await?;
            }
        }
    }

    /// Deletes these keys in one transaction, provided that the anchor is unchanged. Then lets throttled writers write some more
    /// bytes or, without a backlog, pauses.
    async fn delete(&mut self, keys: Vec<Key>) -> Result<(), SweepError> {
        let (began, (anchor, version)) = (self.handles.clock.monotonic(), self.anchor.clone());
        let page_count = keys.iter().filter(|key| **key != anchor).count();
        // The owner's key is only read, which makes it part of the transaction.
        let owner = self.owner.clone().map(|owner| (owner, Change::Read));
        let then = keys.into_iter().map(|key| (key, Change::Del)).chain(owner).collect();
        let transaction =
            Transaction { when: vec![(anchor, Condition::UpdIs(version))], then, ..Transaction::default() };
        let (shard, timeout) = (self.copy.id().clone(), Some(STEP_TIMEOUT));
        let request = |reply| Input::Transact { shard, transaction, timeout, reply: DecisionSender::Retrying(reply) };
        let outcomes = match self.handles.ask(request).await? {
            Some(Decision::Accept(TransactionOutcome { succeeded: true, outcomes })) => outcomes,
            _ => return Err(SweepError::Undecided),
        };
        // The outcomes are in the order of `then`, in which the pages come first.
        let deleted = outcomes.iter().take(page_count).filter(|outcome| outcome.verdict == Verdict::Written).count();
        if deleted > 0 {
            self.owner = None;
        }
        counter!(telemetry::SWEPT_PAGES).increment(deleted as u64);
        let freed = outcomes.iter().take(page_count).filter_map(|outcome| outcome.before.as_ref());
        let freed: u64 = freed.map(|row| row.value.as_bytes().len() as u64).sum();
        // Grant half of what was freed, so that the backlog shrinks.
        if let Some(throttle) = self.throttle {
            throttle.grant(freed / 2 + ROW_OVERHEAD_BYTES);
        }
        if self.throttle.is_none() && self.handles.store.free_space() == FreeSpace::Plenty {
            tokio::time::sleep(
                (self.handles.clock.monotonic().saturating_sub(began) * DELETION_PAUSE_FACTOR).min(DELETION_PAUSE_MAX),
            )
            .await;
        }
        Ok(())
    }

    /// A quorum read of one key.
    async fn read(&self, key: Key) -> Result<Option<Row>, SweepError> {
        let proposal =
            Proposal { shard: self.copy.id().clone(), key, update: Update::read(), timeout: Some(STEP_TIMEOUT) };
        match self.handles.ask(|reply| Input::Propose { proposal, reply: DecisionSender::Retrying(reply) }).await? {
            Some(Decision::Accept(outcome)) => Ok(outcome.before),
            _ => Err(SweepError::Undecided),
        }
    }
}
