//! Deletes the pages of collections that were deleted, replaced or cut, in the background. So those writes cost one row each.
//!
//! The home of an anchor does it. A life that has left its key never comes back, so a sweep may stop anywhere and be repeated by any
//! node. Pages go from the leaves up, and the anchor last: what is left can always be found. It only deletes, which a full disk allows.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{BoxFuture, try_join_all};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use metrics::counter;

use crate::clock::Clock as _;
use crate::collections::paged::{Life, ROOT_PAGES, children_of, life_of};
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking, connected};
use crate::replication::{Decision, Proposal};
use crate::store::update::{Row, Update};
use crate::store::{Item, Room, owner_in};
use crate::telemetry;
use crate::types::{Key, ShardId};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A look reads all anchors of a shard. The next waits so many times as long as that took.
const LOOK_REST: u32 = 100;
/// When to look again at what was left to another node, or has failed.
const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// How many anchors one look takes up, and how many are swept at once.
const ANCHORS_MAX: usize = 1_024;
const AT_ONCE_MAX: usize = 8;
/// After so long other shards have their turn.
const TURN_MAX: Duration = Duration::from_secs(10);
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
    let now = || handles.clock.now().monotonic;
    // When each shard may be looked at next, and whether it is to be.
    let mut shards = BTreeMap::<ShardId, (Duration, bool)>::new();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        handles.manager.take_shards_to_sweep().into_iter().for_each(|shard| shards.entry(shard).or_default().1 = true);
        for (shard, (next, is_due)) in shards.iter_mut().filter(|(_, (next, is_due))| *is_due && *next <= now()) {
            let (rest, is_left) = match tokio::time::timeout(TURN_MAX, turn(&handles, shard)).await {
                Ok(Ok(ended)) => ended,
                Ok(Err(error)) => {
                    tracing::debug!(%shard, %error, "the pages of deleted collections are deleted later");
                    (LOOK_AGAIN_AFTER, true)
                }
                Err(_) => (Duration::ZERO, true),
            };
            (*next, *is_due) = (now() + rest, is_left);
        }
        shards.retain(|_, (next, is_due)| *is_due || *next > now());
    }
}

/// Returns how long the shard is to be left alone, and whether it has more to sweep.
async fn turn(handles: &Handles, shard: &ShardId) -> Result<(Duration, bool), SweepError> {
    let Some(open) = handles.manager.find(shard).await.map_err(HelperError::from)? else {
        return Ok((Duration::ZERO, false));
    };
    let (here, membership, me) = (connected(handles).await, handles.greeter.membership(), handles.greeter.node());
    let began = handles.clock.now().monotonic;
    let is_home = {
        let shard = shard.clone();
        move |key: &Key| {
            membership.home(&shard, key, |member| here.contains(&member.replica())).is_some_and(|home| home.node == me)
        }
    };
    let (orphans, has_others) = blocking(move || open.orphans(ANCHORS_MAX, is_home)).await?;
    let rest = handles.clock.now().monotonic.saturating_sub(began) * LOOK_REST;
    let sweep = Sweep { handles, shard, is_hurried: orphans.len() >= ANCHORS_MAX };
    stream::iter(orphans).map(Ok).try_for_each_concurrent(AT_ONCE_MAX, |anchor| sweep.anchor(anchor)).await?;
    Ok((if sweep.is_hurried { Duration::ZERO } else { rest }, has_others))
}

struct Sweep<'a> {
    handles: &'a Handles,
    shard: &'a ShardId,
    is_hurried: bool,
}

impl Sweep<'_> {
    async fn anchor(&self, Item { key, value, upd }: Item) -> Result<(), SweepError> {
        let value = value.unwrap_or_default();
        match Life::of_anchor(&key) {
            Some((life, Some(page))) => self.pages(life, page, Some(value.as_bytes().to_vec())).await?,
            Some((life, None)) => {
                let Some(owner) = owner_in(&value) else { return Ok(()) };
                // In this order: the anchor named the owner before that was read, and after. A `RENAME` rewrites it.
                let is_owned =
                    self.agree(owner, Update::read()).await?.is_some_and(|row| life_of(&row.value) == Some(life));
                if is_owned || self.agree(key.clone(), Update::read()).await?.is_none_or(|row| row.upd != upd) {
                    return Ok(());
                }
                for root in ROOT_PAGES {
                    self.pages(life, root, None).await?;
                }
            }
            None => return Ok(()),
        }
        self.agree(key, Update::del()).await.map(drop)
    }

    /// Deletes a page and all below it. While its life goes on, only the version with `stamp` says which pages those are.
    fn pages(&self, life: Life, page: u64, stamp: Option<Vec<u8>>) -> BoxFuture<'_, Result<(), SweepError>> {
        Box::pin(async move {
            let found = self.agree(life.page_key(page), Update::read()).await?.map(|row| row.value.into_bytes());
            let Some(found) = found.filter(|found| stamp.as_ref().is_none_or(|stamp| found.starts_with(stamp))) else {
                return Ok(());
            };
            let (children, are_leaves) = children_of(&found);
            if are_leaves {
                self.delete(life, children.into_iter().map(|(leaf, _)| leaf).collect()).await?;
            } else {
                for (child, of_child) in children {
                    self.pages(life, child, stamp.as_ref().map(|_| of_child.to_vec())).await?;
                }
            }
            self.delete(life, vec![page]).await
        })
    }

    async fn delete(&self, life: Life, pages: Vec<u64>) -> Result<(), SweepError> {
        let began = self.handles.clock.now().monotonic;
        let deleted =
            try_join_all(pages.into_iter().map(|page| self.agree(life.page_key(page), Update::del()))).await?;
        counter!(telemetry::SWEPT_PAGES).increment(deleted.iter().flatten().count() as u64);
        if !self.is_hurried && self.handles.manager.room() == Room::Plenty {
            tokio::time::sleep((self.handles.clock.now().monotonic.saturating_sub(began) * REST).min(REST_MAX)).await;
        }
        Ok(())
    }

    /// The row before.
    async fn agree(&self, key: Key, update: Update) -> Result<Option<Row>, SweepError> {
        let proposal = Proposal { shard: self.shard.clone(), key, update, timeout: Some(STEP_WITHIN) };
        match self.handles.ask(|reply| Input::Propose { proposal, reply }).await? {
            Some(Decision::Accept(outcome)) => Ok(outcome.before),
            _ => Err(SweepError::Undecided),
        }
    }
}
