//! Deletes the pages of collections that were deleted, replaced or cut, in the background. So those writes cost one row each.
//!
//! The home of an anchor does it. A life that has left its key never comes back, so a sweep may stop anywhere and be repeated by any
//! node. Pages go from the leaves up, and the anchor last: what is left can always be found. It only deletes, which a full disk allows.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use metrics::counter;

use super::pacing::follow_deletions;
use super::sweep_plan::{SweepPlan, SweepTurn};
use crate::clock::Clock as _;
use crate::collections::paged::{Life, ROOT_PAGES, children_of, life_of};
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking, connected};
use crate::replication::register::OnLoss;
use crate::replication::{Decision, Proposal};
use crate::store::transaction::{Transacted, Transaction};
use crate::store::update::{Change, Condition, Row, Update, Verdict};
use crate::store::{Item, ROW_OVERHEAD_BYTES, Room, Shard, Throttle, owner_in};
use crate::telemetry;
use crate::types::{Ballot, Key, ShardId, Value};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The next look at any shard waits so many times as long as the last took, unless there is a backlog or little room.
const NODE_REST: u32 = 20;
const NODE_REST_MAX: Duration = Duration::from_secs(10);
/// When to look again at what was left to another node, or has failed.
const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// How many anchors one look takes up, and how many are swept at once.
const ANCHORS_MAX: usize = 1_024;
const AT_ONCE_MAX: usize = 8;
/// From so many anchors on, the sweep does not rest, and the shard's writers are slowed to its pace.
const BACKLOG_MIN: usize = 256;
/// After so long other shards have their turn.
const TURN_MAX: Duration = Duration::from_secs(10);
/// No further page joins a deletion of so many bytes: votes carry them.
const GROUP_BYTES: u64 = 256 * 1024;
/// What the deletion of a page is taken to free, by a node that only hears of it.
const PAGE_BYTES_USUAL: u64 = 4 * 1024;
const STEP_WITHIN: Duration = Duration::from_secs(5);
/// How many times as long as some deletions took this node rests after them, unless there are many anchors or little room.
const REST: u32 = 2;
const REST_MAX: Duration = Duration::from_millis(100);

/// Why a sweep has ended early.
#[derive(Debug, thiserror::Error)]
enum SweepError {
    #[error(transparent)]
    Helper(#[from] HelperError),
    #[error("the replicas did not agree to a step")]
    Undecided,
}

/// Sweeps until the driver ends.
pub(in crate::replication::quorum) async fn sweep_orphans(handles: Handles) {
    let now = || handles.clock.monotonic();
    let (mut plan, mut planned) = (SweepPlan::new(), now());
    loop {
        if now() >= planned + LOOK_EVERY {
            planned = now();
            plan.update(planned, handles.manager.take_shards_to_sweep());
        }
        let Some(shard) = plan.begin() else {
            handles.idle.sleep(LOOK_EVERY).await;
            continue;
        };
        let turn = turn(&handles, &shard).await.unwrap_or_else(|error| {
            tracing::debug!(%shard, %error, "the pages of deleted collections are deleted later");
            SweepTurn { look_took: Duration::ZERO, again_after: Some(LOOK_AGAIN_AFTER) }
        });
        plan.end(now(), shard, turn);
        if !turn.has_left_some() && handles.manager.room() == Room::Plenty {
            tokio::time::sleep((turn.look_took * NODE_REST).min(NODE_REST_MAX)).await;
        }
    }
}

async fn turn(handles: &Handles, shard: &ShardId) -> Result<SweepTurn, HelperError> {
    let without_look = |again_after| Ok(SweepTurn { look_took: Duration::ZERO, again_after });
    if !handles.manager.exists(shard) {
        return without_look(None);
    }
    let membership = handles.greeter.membership();
    // Only a replica is a home. This node may become one.
    if !handles.me().is_some_and(|me| membership.is_replica(shard, me)) {
        return slow_writers(handles, shard).await;
    }
    let Some(open) = handles.manager.find(shard).await? else { return without_look(None) };
    let (here, me, began) = (connected(handles).await, handles.greeter.node(), handles.clock.monotonic());
    let is_home = {
        let shard = shard.clone();
        move |key: &Key| {
            membership.home(&shard, key, |member| here.contains(&member.replica())).is_some_and(|home| home.node == me)
        }
    };
    let copy = Arc::clone(&open);
    let (orphans, has_others) = blocking(move || copy.orphans(ANCHORS_MAX, is_home)).await?;
    let look_took = handles.clock.monotonic().saturating_sub(began);
    let throttle = (orphans.len() >= BACKLOG_MIN).then(|| handles.manager.throttles().begin(shard));
    let (throttle, open) = (throttle.as_ref(), &open);
    let sweep = |Item { key, value, upd }| {
        let sweep = Sweep { handles, open, throttle, anchor: (key, upd), owner: None };
        sweep.run(value.unwrap_or_default())
    };
    // One that fails stops no other. Where many do, there is no quorum.
    let ended = stream::iter(orphans).map(sweep).buffer_unordered(AT_ONCE_MAX);
    let failures = ended.filter_map(|ended| std::future::ready(ended.err())).take(AT_ONCE_MAX);
    let again_after = match tokio::time::timeout(TURN_MAX, failures.collect::<Vec<_>>()).await.as_deref() {
        Ok([error, ..]) => {
            tracing::debug!(%shard, %error, "the pages of deleted collections are deleted later");
            Some(LOOK_AGAIN_AFTER)
        }
        Ok([]) if throttle.is_none() => has_others.then_some(LOOK_AGAIN_AFTER),
        Ok([]) | Err(_) => Some(Duration::ZERO),
    };
    Ok(SweepTurn { look_took, again_after })
}

/// The turn of a node that is no replica. Its copy shows the backlog of all homes.
async fn slow_writers(handles: &Handles, shard: &ShardId) -> Result<SweepTurn, HelperError> {
    let (began, mut throttle) = (handles.clock.monotonic(), None);
    let mut turn = SweepTurn { look_took: Duration::ZERO, again_after: Some(LOOK_AGAIN_AFTER) };
    while let Some(open) = handles.manager.cached(shard) {
        let (copy, looked) = (Arc::clone(&open), handles.clock.monotonic());
        let (orphans, _) = blocking(move || copy.orphans(ANCHORS_MAX, |_| true)).await?;
        turn.look_took = handles.clock.monotonic().saturating_sub(looked);
        if orphans.len() < BACKLOG_MIN {
            break;
        }
        if looked >= began + TURN_MAX {
            return Ok(SweepTurn { again_after: Some(Duration::ZERO), ..turn });
        }
        let throttle = throttle.get_or_insert_with(|| handles.manager.throttles().begin(shard));
        follow_deletions(&open, throttle, true, PAGE_BYTES_USUAL).await;
    }
    Ok(turn)
}

/// Of one anchor, or one note on pages that were cut off.
///
/// Each deletion is a transaction with the anchor, and the first also with its key. So a copy that has a deletion and still shows the
/// collection is torn (rule 17), and no backup is taken of it.
struct Sweep<'a> {
    handles: &'a Handles,
    open: &'a Arc<Shard>,
    /// Of a shard with a backlog.
    throttle: Option<&'a Throttle>,
    /// With its version.
    anchor: (Key, Ballot),
    /// Until something was deleted.
    owner: Option<Key>,
}

impl Sweep<'_> {
    async fn run(mut self, value: Value) -> Result<(), SweepError> {
        let (anchor, version) = self.anchor.clone();
        match Life::of_anchor(&anchor) {
            Some((life, Some(page))) => self.pages(life, page, u8::MAX, Some(value.as_bytes().to_vec())).await?,
            Some((life, None)) => {
                let Some(owner) = owner_in(&value) else { return Ok(()) };
                // In this order: the anchor named the owner before that was read, and after. A `RENAME` rewrites it.
                let is_owned = self.read(owner.clone()).await?.is_some_and(|row| life_of(&row.value) == Some(life));
                if is_owned || self.read(anchor.clone()).await?.is_none_or(|row| row.upd != version) {
                    return Ok(());
                }
                self.owner = Some(owner);
                for root in ROOT_PAGES {
                    self.pages(life, root, u8::MAX, None).await?;
                }
                self.rest_of(life).await?;
            }
            None => return Ok(()),
        }
        self.delete(vec![anchor]).await
    }

    /// Deletes a page and all below it. While its life goes on, only the version with `stamp` says which pages those are.
    fn pages(
        &mut self,
        life: Life,
        page: u64,
        height_max: u8,
        stamp: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<(), SweepError>> {
        Box::pin(async move {
            let found = self.read(life.page_key(page)).await?.map(|row| row.value.into_bytes());
            let Some(found) = found.filter(|found| stamp.as_ref().is_none_or(|stamp| found.starts_with(stamp))) else {
                return Ok(());
            };
            let (mut group, mut bytes) = (Vec::new(), 0_u64);
            for child in children_of(&found, height_max) {
                if child.height > 0 {
                    self.pages(life, child.page, child.height, stamp.as_ref().map(|_| child.stamp.to_vec())).await?;
                    continue;
                }
                group.push(life.page_key(child.page));
                bytes = bytes.saturating_add(child.bytes);
                if bytes >= GROUP_BYTES {
                    bytes = 0;
                    self.delete(std::mem::take(&mut group)).await?;
                }
            }
            group.push(life.page_key(page));
            self.delete(group).await
        })
    }

    /// Deletes the pages of an ended life to which no other leads, as in a tree that has lost one.
    async fn rest_of(&mut self, life: Life) -> Result<(), SweepError> {
        loop {
            let copy = Arc::clone(self.open);
            let pages = blocking(move || copy.some_pages_of(life)).await?;
            if pages.is_empty() {
                return Ok(());
            }
            for page in pages {
                self.delete(vec![page]).await?;
            }
        }
    }

    async fn delete(&mut self, keys: Vec<Key>) -> Result<(), SweepError> {
        let (began, (anchor, version)) = (self.handles.clock.monotonic(), self.anchor.clone());
        let pages = keys.iter().filter(|key| **key != anchor).count();
        let owner = self.owner.clone().map(|owner| (owner, Change::Read));
        let then = keys.into_iter().map(|key| (key, Change::Del)).chain(owner).collect();
        let transaction =
            Transaction { when: vec![(anchor, Condition::UpdIs(version))], then, ..Transaction::default() };
        let (shard, timeout) = (self.open.id().clone(), Some(STEP_WITHIN));
        let outcomes = match self
            .handles
            .ask(|reply| Input::Transact { shard, transaction, timeout, on_loss: OnLoss::Retry, reply })
            .await?
        {
            Some(Decision::Accept(Transacted { succeeded: true, outcomes })) => outcomes,
            _ => return Err(SweepError::Undecided),
        };
        let deleted = outcomes.iter().take(pages).filter(|outcome| outcome.verdict == Verdict::Written).count();
        self.owner.take_if(|_| deleted > 0);
        counter!(telemetry::SWEPT_PAGES).increment(deleted as u64);
        let freed = outcomes.iter().take(pages).filter_map(|outcome| outcome.before.as_ref());
        let freed: u64 = freed.map(|row| row.value.as_bytes().len() as u64).sum();
        // Half of it, so that the backlog shrinks.
        self.throttle.iter().for_each(|throttle| throttle.grant(freed / 2 + ROW_OVERHEAD_BYTES));
        if self.throttle.is_none() && self.handles.manager.room() == Room::Plenty {
            tokio::time::sleep((self.handles.clock.monotonic().saturating_sub(began) * REST).min(REST_MAX)).await;
        }
        Ok(())
    }

    async fn read(&self, key: Key) -> Result<Option<Row>, SweepError> {
        let proposal =
            Proposal { shard: self.open.id().clone(), key, update: Update::read(), timeout: Some(STEP_WITHIN) };
        match self.handles.ask(|reply| Input::Propose { proposal, on_loss: OnLoss::Retry, reply }).await? {
            Some(Decision::Accept(outcome)) => Ok(outcome.before),
            _ => Err(SweepError::Undecided),
        }
    }
}
