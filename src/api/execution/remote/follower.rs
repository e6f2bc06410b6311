//! Brings the changes that this node's watchers need of a remote shard into its feed, from a subscription on one replica.
//!
//! One task for each shard polls, one poll at a time: when the replica wakes it, when watchers want more, and to see that the replica
//! is alive. If changes may have been missed, as when the replica dies, all watchers start over. None are missed if the replica stops in
//! order (`handover.rs`).
//!
//! A watcher waits for the poll that names its prefix or key before it reads, or confirms a subscription. Only a tracked script or
//! transaction does not, since that would be its third round trip. The versions that it has read are checked afterwards instead.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, OptionFuture};
use outrigger_log::Prefix;

use super::call::without_copy_error;
use super::lists::RemoteRows;
use super::messages::{ChangesPoll, PollEnd, PollKind, PolledChange, PolledChanges, ReplicaQuery};
use super::state::{EventNumbering, PollProgress, ShardFollower};
use crate::api::error::ApiError;
use crate::api::execution::checked::{IfWithheld, SnapshotRead};
use crate::api::execution::service::Service;
use crate::api::execution::transaction_buffer::RowVersion;
use crate::store::feed::{ChangeSource, Event, EventId, KeyChange, Watch, WatchEnd};
use crate::store::{Frame, ListQuery, Subscriber};
use crate::timers::{EVENTS_CATCH_UP_TIMEOUT, POLL_EVERY, POLL_RETRY, WATCH_LINGER};
use crate::types::{Ballot, Key, NodeId, ShardId};

/// Each subscriber notices a gap by itself, and one line is enough for all.
const GAP_LOGGED_EVERY: Duration = Duration::from_secs(1);
/// If the prefixes are longer than this together, the whole shard is followed instead.
const PREFIXES_BYTES_MAX: usize = 256 * 1024;
/// The followed keys of a shard take at most the memory for tracking, divided by this. The replica may allow less.
const KEYS_MEMORY_DIVISOR: usize = 16;

/// Ends once a poll has been answered or has failed.
pub(in crate::api) type PollWait = BoxFuture<'static, ()>;

impl ShardFollower {
    /// `None` if the poll has ended.
    fn wait_for(&self, poll: u64) -> Option<PollWait> {
        let mut progress = self.progress.subscribe();
        let is_due = progress.borrow().ended < poll;
        is_due.then(|| async move { drop(progress.wait_for(|progress| progress.ended >= poll).await) }.boxed())
    }
}

impl Service {
    /// Whether this node gets the shard's changes only by asking for them, or does not know that yet.
    pub(in crate::api) fn needs_follower(&self, shard: &ShardId) -> bool {
        !self.replicator.has_or_is_fetching_copy(shard)
    }

    /// Call it when a watch on the shard has got new prefixes. Those are followed after the wait.
    pub(in crate::api) fn follow_prefixes(&self, shard: &ShardId, watch: &Watch) -> Option<PollWait> {
        if let Some(engine) = self.engine.get() {
            return engine.subscribe(watch.prefixes_needed()).map(|barrier| barrier.map(drop).boxed());
        }
        self.with_follower(shard, |follower| {
            let mut interest = follower.interest.lock();
            interest.prefixes_poll = interest.next_poll();
            interest.prefixes_poll
        })
    }

    /// After the wait, the feed has the event of every write that was acknowledged before the call, if it is ever to have it.
    pub(in crate::api) fn events_caught_up(self: &Arc<Self>, shard: &ShardId) -> Option<PollWait> {
        if let Some(engine) = self.engine.get() {
            return Some(engine.group(shard).barrier(shard).map(drop).boxed());
        }
        self.peers.get()?;
        if !self.replicator.is_remote(shard) {
            let (service, shard) = (Arc::clone(self), shard.clone());
            return Some(async move { _ = service.catch_up_for_events(&shard).await }.boxed());
        }
        // A new subscription on a replica begins after such writes.
        self.follower(shard)?;
        self.with_follower(shard, |follower| {
            let mut interest = follower.interest.lock();
            interest.is_catch_up_due = true;
            interest.next_poll()
        })
    }

    /// Brings this node's copy up to date, unless that takes long. Returns whether it has.
    pub(super) async fn catch_up_for_events(&self, shard: &ShardId) -> bool {
        let caught_up = async {
            self.catch_up_before_listing(shard).await.ok()?;
            // The feed holds events back while the copy has only part of a transaction.
            self.store().wait_for_repair(shard, EVENTS_CATCH_UP_TIMEOUT).await.ok()
        };
        matches!(tokio::time::timeout(EVENTS_CATCH_UP_TIMEOUT, caught_up).await, Ok(Some(())))
    }

    /// Counts and logs that a subscriber may have missed keyspace events.
    pub(in crate::api) fn on_event_gap(&self, shard: &ShardId) {
        metrics::counter!(crate::telemetry::KEYSPACE_EVENT_GAPS).increment(1);
        let (now, mut logged_at) = (self.monotonic(), self.remote.gap_logged_at.lock());
        if logged_at.is_none_or(|at| now >= at + GAP_LOGGED_EVERY) {
            *logged_at = Some(now);
            tracing::warn!(%shard, "subscribers may have missed keyspace events; their subscriptions go on");
        }
    }

    /// Whether the shard is remote, and no replica has answered the last poll for its changes.
    pub(in crate::api) fn lacks_events(&self, shard: &ShardId) -> bool {
        if let Some(engine) = self.engine.get() {
            return engine.group(shard).has_last_barrier_failed();
        }
        self.follower(shard).is_some_and(|follower| {
            let progress = follower.progress.borrow();
            progress.ended > 0 && progress.subscription.is_none()
        })
    }

    /// Waits for what [`Self::follow_prefixes`] has begun in any shard.
    pub(in crate::api) async fn prefixes_followed(&self) {
        let groups = self.engine.get().into_iter().flat_map(|engine| engine.groups.values());
        let barriers: Vec<_> = groups.filter_map(|group| group.last_barrier()).collect();
        futures_util::future::join_all(barriers).await;
        let wait = |follower: &Arc<ShardFollower>| follower.wait_for(follower.interest.lock().prefixes_poll);
        let waits: Vec<_> = self.remote.followers.lock().values().filter_map(wait).collect();
        futures_util::future::join_all(waits).await;
    }

    /// After the wait, the feed tells of the next change of each key, or else makes the shard's watchers start over.
    pub(in crate::api) fn follow_keys(&self, shard: &ShardId, keys: &[Key]) -> Option<PollWait> {
        if let Some(engine) = self.engine.get() {
            // The reads of the keys come after this on the origin's stream.
            let barrier = engine.subscribe([Prefix::all_keys(shard.clone())]).filter(|_| keys.is_empty());
            return barrier.map(|barrier| barrier.map(drop).boxed());
        }
        self.with_follower(shard, |follower| {
            let known =
                |key| self.remote_row(shard, key).and_then(|known| known.row).map_or(Ballot::ZERO, |row| row.upd);
            let mut interest = follower.interest.lock();
            let poll = keys.iter().map(|key| interest.add(key, || known(key))).max();
            poll.unwrap_or(0).max(interest.prefixes_poll)
        })
    }

    /// Those of the keys whose next change the feed might miss, if they were read now.
    pub(in crate::api) fn unfollowed_among(&self, shard: &ShardId, mut keys: Vec<Key>) -> Vec<Key> {
        if let Some(follower) = self.follower(shard) {
            let interest = follower.interest.lock();
            keys.retain(|key| !interest.is_followed(key));
        }
        keys
    }

    /// For a command that has read these keys before they were followed, and has found the versions in `read`. Once they are followed, the
    /// feed tells of each key that has another version by then, or of which that is not known.
    pub(in crate::api) async fn report_missed_changes(
        self: Arc<Self>,
        shard: ShardId,
        keys: Arc<[Key]>,
        read: BTreeMap<Key, RowVersion>,
    ) {
        let (mut versions, mut memory) = (Vec::new(), self.pools.tracking.reservation_for(&shard.org));
        let bytes = read.keys().map(|key| key.as_str().len() + size_of::<(Key, RowVersion)>()).sum();
        if !read.is_empty() && !keys.is_empty() && memory.resize(bytes).is_ok() {
            OptionFuture::from(self.follow_keys(&shard, &keys)).await;
            versions = match self.read_snapshot(&shard, &keys, None, None, IfWithheld::Leave).await {
                Ok(SnapshotRead::Found(rows)) => rows.into_iter().map(|row| row.map(|row| row.upd)).collect(),
                Ok(SnapshotRead::Versions(versions)) => versions,
                _ => Vec::new(),
            };
        }
        let mut versions = versions.into_iter();
        for key in &*keys {
            if versions.next().is_none_or(|now| read.get(key) != Some(&now)) {
                self.feed().note_changed_key(&shard, key, None);
            }
        }
    }

    /// Whether the feed will tell of the key's next change, after the wait of [`Self::follow_keys`].
    pub(in crate::api) fn hears_of(&self, shard: &ShardId, key: &Key) -> bool {
        if let Some(engine) = self.engine.get() {
            engine.subscribe([Prefix::all_keys(shard.clone())]);
            return true;
        }
        !self.needs_follower(shard)
            || self.follower(shard).is_some_and(|follower| follower.interest.lock().is_wanted(key))
    }

    /// Stops following a key that nobody tracks any more.
    pub(in crate::api) fn unfollow_key(&self, shard: &ShardId, key: &Key) {
        if let Some(follower) = self.follower(shard) {
            let mut interest = follower.interest.lock();
            if interest.is_followed(key) && !self.feed().has_key_watch(shard, key) {
                interest.remove(key);
            }
        }
    }

    pub(in crate::api) fn follow_own_remote_writes(&self) {
        self.replicator.subscribe(Arc::new(OwnRemoteWrites(Weak::clone(&self.this))));
    }

    /// Tells leases, caches and later messages of a write that another node has made for this one, which has no copy of the shard.
    pub(in crate::api) fn on_forwarded_write(&self, shard: &ShardId, key: Key, version: Ballot) {
        if key.is_internal() {
            return;
        }
        self.store().shard(shard).forget_remote_row(&key);
        self.peers.get().inspect(|peers| peers.leases().give_up(shard, &key));
        self.on_own_remote_write(shard, &key, version);
        self.messages.note_commit(shard, key, version);
    }

    /// Tells of a write of this node at once, so that its client's cache is invalidated with the reply.
    fn on_own_remote_write(&self, shard: &ShardId, key: &Key, upd: Ballot) {
        if let Some(follower) = self.follower(shard).filter(|_| !key.is_internal())
            && follower.interest.lock().on_change(key, upd) != Some(false)
        {
            let change = KeyChange { version: upd, replaced: None, source: ChangeSource::ThisNode };
            self.feed().note_changed_key(shard, key, Some(change));
        }
    }

    /// The snapshot of a watch whose prefix is followed, and the position in this node's feed from which its changes go on.
    pub(in crate::api) async fn remote_snapshot(
        &self,
        shard: &ShardId,
        prefix: &str,
    ) -> Result<(RemoteRows, EventId), ApiError> {
        let unreachable = || without_copy_error(shard, "no replica reports its changes");
        let follower = self.follower(shard).ok_or_else(unreachable)?;
        let mut progress = follower.progress.subscribe();
        let subscription = progress.borrow().subscription.clone();
        let (replica, _) = subscription.as_ref().ok_or_else(unreachable)?;
        let numbering = Arc::new(EventNumbering::default());
        follower.numberings.lock().push(Arc::downgrade(&numbering));
        let before = self.feed().position();
        let (last_event, rows) = self.remote_rows(shard, ListQuery::prefix(prefix), Some(replica)).await?;
        follower.poll_due.notify_one();
        let reached = progress.wait_for(|now| now.subscription != subscription || now.upto >= last_event).await;
        if !reached.is_ok_and(|now| now.subscription == subscription) {
            return Err(WatchEnd::Lost.into());
        }
        let in_snapshot = numbering.lock().iter().rfind(|(there, _)| *there <= last_event).copied();
        Ok((rows, in_snapshot.map_or(before, |(_, here)| self.feed().id(here))))
    }

    pub(super) fn follower(&self, shard: &ShardId) -> Option<Arc<ShardFollower>> {
        self.remote.followers.lock().get(shard).cloned()
    }

    /// Runs `change` on the shard's follower, which is started if need be. It returns the poll to wait for.
    fn with_follower(&self, shard: &ShardId, change: impl FnOnce(&ShardFollower) -> u64) -> Option<PollWait> {
        let service = self.needs_follower(shard).then(|| self.this.upgrade())??;
        let mut followers = self.remote.followers.lock();
        let follower = followers.entry(shard.clone()).or_insert_with(|| start_follower(service, shard, None));
        let poll = change(follower);
        if poll >= follower.interest.lock().next_poll() {
            follower.poll_due.notify_one();
        }
        follower.wait_for(poll)
    }
}

/// `whole_shard` is a subscription to all keys that has begun already.
pub(super) fn start_follower(
    service: Arc<Service>,
    shard: &ShardId,
    whole_shard: Option<(NodeId, u64)>,
) -> Arc<ShardFollower> {
    let (interest, numberings, poll_due, progress) = Default::default();
    let follower = Arc::new(ShardFollower { interest, poll_due, progress, numberings });
    let prefixes = whole_shard.iter().map(|_| String::new()).collect();
    let poller = Poller {
        service,
        shard: shard.clone(),
        follower: Arc::clone(&follower),
        subscription: whole_shard,
        prefixes,
        has_gap: false,
    };
    tokio::spawn(poller.run());
    follower
}

/// Hears of this node's writes in remote shards: those of its own rounds, and the single updates that it has forwarded.
struct OwnRemoteWrites(Weak<Service>);

impl Subscriber for OwnRemoteWrites {
    fn on_commit(&self, _: &Frame) {}

    fn on_commit_without_copy(&self, frames: &[Frame]) {
        let Some(service) = self.0.upgrade() else { return };
        for frame in frames.iter().filter(|frame| service.peers.get().is_some_and(|peers| peers.is_own(frame.upd))) {
            service.on_own_remote_write(&frame.shard, &frame.key, frame.upd);
        }
    }

    fn on_forwarded_write(&self, shard: &ShardId, key: &Key, version: Ballot) {
        self.0.upgrade().inspect(|service| service.on_forwarded_write(shard, key.clone(), version));
    }
}

pub(super) struct Poller {
    pub(super) service: Arc<Service>,
    pub(super) shard: ShardId,
    pub(super) follower: Arc<ShardFollower>,
    pub(super) subscription: Option<(NodeId, u64)>,
    /// Those that the subscription has.
    pub(super) prefixes: Vec<String>,
    /// Watchers have gone without a subscription, and have to start over once there is one.
    has_gap: bool,
}

impl Poller {
    async fn run(mut self) {
        let mut watched_at = self.service.monotonic();
        loop {
            let _ = tokio::time::timeout(POLL_EVERY, self.follower.poll_due.notified()).await;
            let is_decided = self.service.replicator.decide_on_copy(&self.shard).await.is_ok();
            if self.end_if_unneeded(&mut watched_at) {
                return;
            }
            let was_subscribed = self.subscription.is_some();
            // After a loss, the second poll begins a subscription on any replica.
            if is_decided && (self.poll().await || (was_subscribed && self.poll().await)) {
                continue;
            }
            let ended = self.on_loss();
            if was_subscribed {
                self.service.feed().reset_watchers(&self.shard);
            }
            self.follower.progress.send_replace(PollProgress { ended, ..PollProgress::default() });
            tokio::time::sleep(POLL_RETRY).await;
        }
    }

    /// Under the lock of the followers, so that a new watcher either counts here or starts another task.
    fn end_if_unneeded(&self, watched_at: &mut Duration) -> bool {
        let Self { service, shard, follower, .. } = self;
        let (mut followers, now) = (service.remote.followers.lock(), service.monotonic());
        if service.feed().is_watched(shard) {
            *watched_at = now;
        }
        let ends = now > *watched_at + WATCH_LINGER || service.is_draining() || !service.needs_follower(shard);
        if ends {
            followers.remove(shard);
            follower.progress.send_replace(PollProgress { ended: u64::MAX, ..PollProgress::default() });
        }
        ends
    }

    /// Returns whether it was answered.
    async fn poll(&mut self) -> bool {
        let Self { service, shard, follower, .. } = &*self;
        let (poll, has_more, catches_up) = {
            let mut interest = follower.interest.lock();
            let (poll, has_more) = interest.begin_poll();
            (poll, has_more, !has_more && std::mem::take(&mut interest.is_catch_up_due))
        };
        let mut prefixes = service.feed().needed_prefixes(shard);
        if prefixes.iter().map(String::len).sum::<usize>() > PREFIXES_BYTES_MAX {
            prefixes = vec![String::new()];
        }
        let (subscription, changed) = (self.subscription.as_ref().map(|(_, id)| *id), prefixes != self.prefixes);
        let poll = ChangesPoll { subscription, prefixes: changed.then(|| prefixes.clone()), ..poll };
        let kind = PollKind { catches_up, is_last: false };
        let query = ReplicaQuery::Changes(poll, kind);
        let answer = match &self.subscription {
            Some((replica, _)) => service.call_replica(replica, shard, &query).await.map_err(ApiError::from),
            None => service.call_any_replica(shard, &query).await,
        };
        let (PolledChanges { subscription, changes, keys_bytes_max, mut upto, end }, call) = match answer {
            Ok(answer) => answer,
            Err(why) => {
                if let Some((replica, _)) = &self.subscription {
                    tracing::info!(%shard, %replica, %why, "a replica no longer reports changes, so watchers start over");
                }
                self.on_loss();
                return false;
            }
        };
        if self.has_gap {
            service.feed().reset_watchers(shard);
        }
        self.record(changes);
        let subscription = (call.replica().clone(), subscription);
        if catches_up && end.has_more {
            let Some(rest) = self.take_all(&subscription, PollKind::default()).await else {
                self.on_loss();
                return false;
            };
            (upto, _) = rest;
        }
        let bytes_max = keys_bytes_max.min(service.memory_bounds().tracking / KEYS_MEMORY_DIVISOR);
        let evicted = follower.interest.lock().evict(bytes_max, |key| service.feed().has_key_watch(shard, key));
        evicted.iter().for_each(|key| service.feed().note_changed_key(shard, key, None));
        if has_more {
            follower.poll_due.notify_one();
        }
        let (ended, subscription) = (follower.interest.lock().on_answer(), Some(subscription));
        follower.progress.send_replace(PollProgress { ended, subscription: subscription.clone(), upto });
        (self.subscription, self.prefixes, self.has_gap) = (subscription, prefixes, false);
        if end.is_leaving && self.hand_over().await.is_none() {
            self.on_loss();
            return false;
        }
        true
    }

    /// Polls until no changes are left. Returns the number of the last event, and how the first poll has ended.
    pub(super) async fn take_all(&self, (replica, id): &(NodeId, u64), mut kind: PollKind) -> Option<(u64, PollEnd)> {
        let mut first_end = None;
        loop {
            let query = ReplicaQuery::Changes(ChangesPoll { subscription: Some(*id), ..ChangesPoll::default() }, kind);
            let (PolledChanges { changes, upto, end, .. }, _) =
                self.service.call_replica(replica, &self.shard, &query).await.ok()?;
            self.record(changes);
            let first_end = *first_end.get_or_insert(end);
            if !end.has_more {
                return Some((upto, first_end));
            }
            kind.catches_up = false;
        }
    }

    fn on_loss(&mut self) -> u64 {
        (self.subscription, self.prefixes, self.has_gap) = (None, Vec::new(), true);
        self.forget_keys()
    }

    /// Tells the readers of single keys that those are followed no more. Returns the number of the last poll that anybody may wait for.
    pub(super) fn forget_keys(&self) -> u64 {
        let mut interest = self.follower.interest.lock();
        let (had_keys, ended) = (interest.has_keys(), interest.on_loss());
        drop(interest);
        if had_keys {
            self.service.feed().reset_key_readers(&self.shard);
        }
        ended
    }

    fn record(&self, changes: Vec<PolledChange>) {
        let (feed, shard, mut events) = (self.service.feed(), &self.shard, Vec::new());
        let keeps_keys = feed.keeps_keys(shard);
        for PolledChange { number, key, upd, op, has_expired, details } in changes {
            let mut interest = self.follower.interest.lock();
            let is_news = interest.on_change(&key, upd) == Some(true);
            // Tracking tells of one change only, unless it skips a connection's own.
            if is_news && !keeps_keys && interest.is_followed(&key) && !feed.has_key_watch(shard, &key) {
                interest.remove(&key);
            }
            match op {
                Some(op) => events.push((Event { number, key, op, upd, has_expired }, details)),
                None if is_news || keeps_keys => {
                    let source = if is_news { ChangeSource::Replica } else { ChangeSource::ReplicaAgain };
                    feed.note_changed_key(
                        shard,
                        &key,
                        Some(KeyChange { version: upd, replaced: details.replaced, source }),
                    );
                }
                None => {}
            }
        }
        let mut numberings = self.follower.numberings.lock();
        numberings.retain(|numbering| numbering.strong_count() > 0);
        feed.push_remote(shard, events, |there, here| {
            numberings.iter().filter_map(Weak::upgrade).for_each(|numbering| numbering.lock().push((there, here)));
        });
    }
}
