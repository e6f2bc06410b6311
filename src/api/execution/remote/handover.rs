//! Moves a shard's watchers from one source of changes to another without a gap: from a replica that stops, or from a copy that this node
//! gives up.
//!
//! The new subscription begins first, and its changes wait on its replica. The old source then catches up with a majority, and so has every
//! write that the new one will not report. Its changes are taken to the end. The feed drops those that both report, by their versions.
//!
//! Single keys are not moved. Tracking clients are told to flush, and blocked ones look at their keys again.

use std::sync::Arc;

use async_trait::async_trait;

use super::follower::{Poller, start_follower};
use super::messages::{ChangesPoll, PollKind, PolledChanges, ReplicaQuery};
use crate::api::execution::service::Service;
use crate::replication::quorum::WatchKeeper;
use crate::timers::HANDOVER_WITHIN;
use crate::types::{NodeId, ShardId};

impl Service {
    /// Begins a subscription on a replica. One that is stopping refuses that.
    async fn subscribe_anew(&self, shard: &ShardId, prefixes: Vec<String>) -> Option<(NodeId, u64)> {
        let poll = ChangesPoll { prefixes: Some(prefixes), ..ChangesPoll::default() };
        let (PolledChanges { subscription, .. }, call) =
            self.call_any_replica(shard, &ReplicaQuery::Changes(poll, PollKind::default())).await.ok()?;
        Some((call.replica().clone(), subscription))
    }
}

impl Poller {
    /// Leaves a replica that is stopping. `None` if changes may have been missed.
    pub(super) async fn hand_over(&mut self) -> Option<()> {
        let old = self.subscription.clone()?;
        let new = self.service.subscribe_anew(&self.shard, self.prefixes.clone()).await;
        // Even without a new subscription, so that the replica need not wait.
        let (_, end) = self.take_all(&old, PollKind { catches_up: new.is_some(), is_last: true }).await?;
        self.subscription = Some(new.filter(|_| end.has_caught_up)?);
        // Whoever waits for a poll gets the next one.
        self.forget_keys();
        self.follower.poll_due.notify_one();
        Some(())
    }
}

#[async_trait]
impl WatchKeeper for Service {
    async fn move_watches(self: Arc<Self>, shard: &ShardId, make_remote: &(dyn Fn() + Sync)) -> bool {
        // Watchers may come meanwhile, so it covers all keys until its first poll.
        let subscribing = tokio::time::timeout(HANDOVER_WITHIN, self.subscribe_anew(shard, vec![String::new()]));
        let Ok(Some(subscription)) = subscribing.await else { return false };
        if !self.catch_up_for_events(shard).await {
            return false;
        }
        let mut followers = self.remote.followers.lock();
        if followers.contains_key(shard) {
            return false;
        }
        make_remote();
        let follower = start_follower(Arc::clone(&self), shard, Some(subscription));
        follower.poll_due.notify_one();
        followers.insert(shard.clone(), follower);
        drop(followers);
        self.feed().reset_key_readers(shard);
        true
    }
}
