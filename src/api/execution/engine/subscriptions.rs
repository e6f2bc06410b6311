//! Keeps the origins subscribed to the prefixes that the feed's watchers need.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use outrigger_log::{Command, Prefix};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::messages::{LeaderCommand, encode};
use super::{Engine, LogGroup};
use crate::store::feed::WATCHED_PREFIXES_MAX;
use crate::types::ShardId;

/// How often the prefixes are compared with the watchers.
const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// A prefix outlasts its last watcher by so many sweeps, so that one who returns needs no barrier.
const IDLE_SWEEPS_MAX: u32 = 60;
/// With more prefixes than this, none does.
const PREFIXES_MAX: usize = 2 * WATCHED_PREFIXES_MAX;

/// A round trip to the leader, after which all earlier subscriptions hold. It gives `None` if it fails.
pub(in crate::api) type Barrier = Shared<BoxFuture<'static, Option<()>>>;

#[derive(Default)]
pub(super) struct SubscribedPrefixes {
    by_prefix: Mutex<BTreeMap<Prefix, Subscribed>>,
    added: Notify,
}

/// Those of one group.
#[derive(Default)]
pub(super) struct Barriers {
    last: Mutex<Option<Barrier>>,
    /// Each barrier for new prefixes holds a clone until it has ended.
    pending: Arc<()>,
}

struct Subscribed {
    barrier: Barrier,
    idle_sweeps: u32,
}

impl LogGroup {
    /// Once it has succeeded, the feed has the changes of all writes that were acknowledged before the call, if it is ever to have them.
    pub(in crate::api) fn barrier(&self, shard: &ShardId) -> Barrier {
        let command = Command { body: encode(&LeaderCommand::Barrier(shard.clone())), ..Command::default() };
        let reply = self.origin.submit(command, None, self.timeout_default);
        let barrier = async move { reply.reply(Duration::ZERO).await.ok().map(drop) };
        self.barriers.last.lock().insert(barrier.boxed().shared()).clone()
    }

    /// It comes after all subscriptions so far.
    pub(in crate::api) fn last_barrier(&self) -> Option<Barrier> {
        self.barriers.last.lock().clone()
    }

    pub(in crate::api) fn has_last_barrier_failed(&self) -> bool {
        self.last_barrier().is_some_and(|last| last.peek() == Some(&None))
    }

    /// Whether the leader may not know all prefixes yet.
    pub(super) fn is_subscribing(&self) -> bool {
        Arc::strong_count(&self.barriers.pending) > 1
    }

    /// Changes wait in the log while this node is cut off, and those under new prefixes are missed. So clients drop their caches when that
    /// begins, and again when it has ended. Never ends.
    pub(crate) async fn reset_caches_around_outages(&self) -> Infallible {
        let reset = || {
            let shards: BTreeSet<_> = self.feed.prefixes_needed().into_iter().map(|prefix| prefix.shard).collect();
            shards.iter().filter(|shard| self.id.has(shard)).for_each(|shard| self.feed.reset_key_readers(shard));
        };
        loop {
            self.origin.cut_off().await;
            reset();
            self.origin.leader_found().await;
            while self.catch_up_copies().await.is_err() {
                tokio::time::sleep(SWEEP_EVERY).await;
            }
            reset();
        }
    }
}

impl Engine {
    /// The prefixes are of one shard. They cover this node's later commands at once, and those of other nodes after the barrier.
    /// Their watchers must exist already.
    pub(in crate::api) fn subscribe(&self, prefixes: impl IntoIterator<Item = Prefix>) -> Option<Barrier> {
        let mut prefixes = prefixes.into_iter().peekable();
        let group = self.group(&prefixes.peek()?.shard);
        let (mut by_prefix, mut new, mut is_pending) = (self.subscriptions.by_prefix.lock(), Vec::new(), false);
        for prefix in prefixes {
            match by_prefix.get_mut(&prefix).filter(|known| known.barrier.peek() != Some(&None)) {
                Some(known) => (known.idle_sweeps, is_pending) = (0, is_pending || known.barrier.peek().is_none()),
                None => new.push(prefix),
            }
        }
        new.iter().for_each(|prefix| group.origin.subscribe(prefix.clone()));
        let Some(barrier) = new.first().map(|first| group.barrier(&first.shard)) else {
            return is_pending.then(|| group.last_barrier())?;
        };
        let pending = Arc::clone(&group.barriers.pending);
        tokio::spawn(barrier.clone().map(move |_| drop(pending)));
        by_prefix
            .extend(new.into_iter().map(|prefix| (prefix, Subscribed { barrier: barrier.clone(), idle_sweeps: 0 })));
        self.subscriptions.added.notify_one();
        Some(barrier)
    }

    /// Never ends.
    pub(crate) async fn drop_unneeded_prefixes(self: Arc<Self>) {
        loop {
            if !self.feed.expire() && self.subscriptions.by_prefix.lock().is_empty() {
                self.subscriptions.added.notified().await;
            }
            tokio::time::sleep(SWEEP_EVERY).await;
            let mut by_prefix = self.subscriptions.by_prefix.lock();
            let needed = self.feed.prefixes_needed();
            let idle_sweeps_max = if by_prefix.len() > PREFIXES_MAX { 0 } else { IDLE_SWEEPS_MAX };
            let is_unneeded = |prefix: &Prefix, subscribed: &mut Subscribed| {
                subscribed.idle_sweeps = if needed.contains(prefix) { 0 } else { subscribed.idle_sweeps + 1 };
                subscribed.idle_sweeps > idle_sweeps_max
            };
            for (prefix, _) in by_prefix.extract_if(.., is_unneeded) {
                self.group(&prefix.shard).origin.unsubscribe(prefix);
            }
            // New subscribers are told of a gap while the last barrier is one that has failed.
            for group in self.groups.values().filter(|group| group.has_last_barrier_failed() && group.has_leader()) {
                if let Some(any) = needed.iter().find(|prefix| group.id.has(&prefix.shard)) {
                    tokio::spawn(group.barrier(&any.shard));
                }
            }
        }
    }
}
