//! A *tracker* turns a shard's changes into invalidations for client-side caching. It is one watch on the shard, shared by all connections
//! that track its keys (its *followers*). A write wakes only the connections that it affects.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::interests::Interests;
use super::invalidations::Invalidations;
use super::own_writes::OwnWrites;
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::admission::pool::Reservation;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::execution::service::Service;
use crate::api::messages::GapWatch;
use crate::store::feed::{ChangeSource, KeyChange, Watch, WatchEnd};
use crate::types::{Key, ShardId};

/// The most prefixes of all connections to a shard. Each prefix is compared with each change.
const PREFIXES_MAX: usize = 4096;
/// How many changes are processed before other tasks run.
const CHUNK_EVENTS: usize = 64;

/// A connection that has tracking on.
#[derive(Clone)]
pub(super) struct Follower {
    pub(super) caller: Caller,
    /// The connection's own queue of invalidations.
    pub(super) own_queue: Arc<Invalidations>,
    /// The client id and the queue of the connection that gets the invalidations instead (`CLIENT TRACKING ... REDIRECT`).
    pub(super) redirect: Option<(i64, Weak<Invalidations>)>,
    /// Set if it wants no invalidations for its own writes (`NOLOOP`).
    pub(super) own_writes: Option<Arc<OwnWrites>>,
}

impl Follower {
    /// Sends the invalidation of one key, or with `None` of all keys.
    pub(super) fn invalidate(&self, key: Option<&Key>) {
        match self.redirect.as_ref().map(|(id, other)| other.upgrade().ok_or(*id)) {
            // No redirect; a redirect to a live connection; a redirect to one that has closed.
            None => self.own_queue.put(key),
            Some(Ok(other)) => other.put(key),
            Some(Err(id)) => self.own_queue.put_broken_redirect(id),
        }
    }

    /// The token may have been revoked in the meantime. Its holder must not learn any more key names.
    fn invalidate_in(&self, shard: &ShardId, key: &Key) {
        self.invalidate(self.caller.may(Permission::Read(shard)).then_some(key));
    }

    /// Whether it is not to be told of this change now.
    fn skips(&self, shard: &ShardId, key: &Key, change: KeyChange) -> bool {
        match &self.own_writes {
            Some(own_writes) => own_writes.skips(shard, key, change, || {
                let follower = self.clone();
                Box::new(move |address: &Address| follower.invalidate_in(&address.shard, &address.key))
            }),
            None => change.source == ChangeSource::ReplicaAgain,
        }
    }
}

/// The trackers of a node. Each ends with its last follower.
#[derive(Debug, Default)]
pub(in crate::api::resp) struct Trackers {
    shards: Mutex<HashMap<ShardId, Weak<Tracker>>>,
}

impl Trackers {
    /// Forgets which keys of the shard were read. Its followers then have to be told to empty their caches.
    pub(in crate::api::resp) fn forget_reads(&self, shard: &ShardId) {
        let Some(tracker) = self.shards.lock().get(shard).and_then(Weak::upgrade) else { return };
        tracker.state.lock().interests.forget_reads();
    }

    /// The shard's tracker. If there is none, creates it and starts its task.
    pub(super) fn get_or_start(&self, shard: &ShardId, caller: &Caller) -> Result<Arc<Tracker>, ApiError> {
        caller.check(Permission::Read(shard))?;
        let mut shards = self.shards.lock();
        if let Some(tracker) = shards.get(shard).and_then(Weak::upgrade) {
            return Ok(tracker);
        }
        let notifier = Arc::new(Notify::new());
        // The empty prefix matches every key of the shard.
        let watch = caller.watch_with_notifier(shard, vec![String::new()], &notifier)?;
        watch.set_needed_prefixes(Vec::new());
        let (interests, followers) = Default::default();
        let state = TrackerState {
            shard: shard.clone(),
            interests,
            followers,
            skipping_followers: 0,
            reservation: caller.service().pools.tracking.reservation_for(&shard.org),
        };
        let tracker = Arc::new(Tracker {
            service: Arc::clone(caller.service()),
            watch,
            notifier: Arc::clone(&notifier),
            state: Mutex::new(state),
        });
        shards.retain(|_, tracker| tracker.strong_count() > 0);
        shards.insert(shard.clone(), Arc::downgrade(&tracker));
        tokio::spawn(send_all_changes(Arc::downgrade(&tracker), notifier, caller.messages().watch_gaps()));
        Ok(tracker)
    }
}

/// The tracker's task: sends invalidations as changes arrive, until the tracker is dropped.
async fn send_all_changes(tracker: Weak<Tracker>, notifier: Arc<Notify>, mut gaps: GapWatch) {
    while let Some(has_more) = tracker.upgrade().map(|tracker| tracker.send_changes()) {
        if has_more {
            tokio::task::yield_now().await;
        } else {
            tokio::select! {
                biased;
                // When a gap begins, invalidations stop coming. When it ends, caches may hold what was read locally meanwhile.
                Ok(()) = gaps.changed() => tracker.upgrade().iter().for_each(|tracker| tracker.invalidate_all()),
                () = notifier.notified() => {}
            }
        }
    }
}

pub(super) struct Tracker {
    service: Arc<Service>,
    watch: Watch,
    notifier: Arc<Notify>,
    state: Mutex<TrackerState>,
}

struct TrackerState {
    shard: ShardId,
    /// Which follower has read which key, or tracks which prefix.
    interests: Interests,
    /// By client id.
    followers: BTreeMap<i64, Follower>,
    /// How many of them skip their own writes.
    skipping_followers: usize,
    /// The memory that is reserved for `interests`.
    reservation: Reservation,
}

impl TrackerState {
    fn invalidate(&self, id: i64, key: &Key) {
        if let Some(follower) = self.followers.get(&id) {
            follower.invalidate_in(&self.shard, key);
        }
    }
}

impl Tracker {
    /// Adds a follower, or replaces the entry with the same id.
    pub(super) fn add_follower(&self, id: i64, follower: Follower, prefixes: Vec<Bytes>) -> Result<(), ApiError> {
        let mut state = self.state.lock();
        if state.interests.prefixes_of_others(id) + prefixes.len() > PREFIXES_MAX {
            let why = format!("the connections to a namespace may track {PREFIXES_MAX} prefixes together; use fewer");
            return Err(ApiError::Busy(why));
        }
        state.interests.remove_prefixes(id);
        let has_prefixes = !prefixes.is_empty();
        prefixes.into_iter().for_each(|prefix| state.interests.add_prefix(prefix, id));
        self.watch.set_needed_prefixes(state.interests.key_prefixes());
        if has_prefixes {
            self.service.follow_prefixes(&state.shard, &self.watch);
        }
        self.replace_follower(&mut state, id, Some(follower));
        Ok(())
    }

    pub(super) fn remove_follower(&self, id: i64) {
        let mut state = self.state.lock();
        state.interests.remove_prefixes(id);
        self.watch.set_needed_prefixes(state.interests.key_prefixes());
        self.replace_follower(&mut state, id, None);
    }

    fn replace_follower(&self, state: &mut TrackerState, id: i64, new: Option<Follower>) {
        let count =
            |follower: Option<&Follower>| usize::from(follower.is_some_and(|follower| follower.own_writes.is_some()));
        state.skipping_followers += count(new.as_ref());
        state.skipping_followers -= count(state.followers.remove(&id).as_ref());
        state.followers.extend(new.map(|follower| (id, follower)));
        self.watch.set_keeps_keys(state.skipping_followers > 0);
    }

    /// Records that this connection reads the key. If memory is short, recorded reads are evicted and invalidated.
    pub(super) fn remember(&self, id: i64, key: &Key) {
        let state = &mut *self.state.lock();
        state.interests.add_read(key, id);
        // The watch reports no changes at the moment, so the key must not be cached.
        if self.watch.check_open().is_err() || !self.service.hears_of(&state.shard, key) {
            state.invalidate(id, key);
        }
        while state.reservation.resize(state.interests.bytes()).is_err()
            && let Some((key, id)) = state.interests.evict()
        {
            state.invalidate(id, &key);
        }
    }

    fn invalidate_all(&self) {
        self.state.lock().followers.values().for_each(|follower| follower.invalidate(None));
    }

    /// Sends the invalidations for a chunk of changes, unless the node is stopping.
    pub(super) fn catch_up(&self) {
        if self.watch.check_open().is_ok() {
            self.send_changes();
        }
    }

    /// Sends the invalidations for the next chunk of changes. Returns true if there are more changes.
    fn send_changes(&self) -> bool {
        let state = &mut *self.state.lock();
        // If the watch was cut off, changes were missed, so every follower has to drop its whole cache.
        let taken = self.watch.take_with_details(CHUNK_EVENTS, usize::MAX).inspect_err(|cut| {
            if *cut != WatchEnd::Stopping {
                self.watch.skip_to_latest();
                // The shard may have become remote.
                self.service.follow_prefixes(&state.shard, &self.watch);
            }
            state.followers.values().for_each(|follower| follower.invalidate(None));
        });
        let Ok((taken, details)) = taken else { return taken != Err(WatchEnd::Stopping) };
        for (event, details) in taken.events.iter().zip(details) {
            let source = ChangeSource::Event { is_deletion: event.op.value().is_none() };
            self.on_change(
                state,
                &event.key,
                Some(KeyChange { version: event.upd, replaced: details.replaced, source }),
            );
        }
        for (key, change) in self.watch.take_changed_keys() {
            self.on_change(state, &key, change);
        }
        // The reservation only shrinks, so this cannot fail.
        let _ = state.reservation.resize(state.interests.bytes());
        taken.more
    }

    /// `change` is `None` if nothing is known but that the key may have changed.
    fn on_change(&self, state: &mut TrackerState, key: &Key, change: Option<KeyChange>) {
        let TrackerState { shard, interests, followers, .. } = &mut *state;
        let skips =
            |id| change.zip(followers.get(&id)).is_some_and(|(change, follower)| follower.skips(shard, key, change));
        interests.changed(key, skips).into_iter().for_each(|id| state.invalidate(id, key));
        let is_news_of_replica =
            change.is_some_and(|change| matches!(change.source, ChangeSource::Event { .. } | ChangeSource::Replica));
        if state.skipping_followers > 0 && is_news_of_replica && !state.interests.has_readers(key) {
            self.service.unfollow_key(&state.shard, key);
        }
    }
}

impl Drop for Tracker {
    /// Ends the tracker's task.
    fn drop(&mut self) {
        self.notifier.notify_one();
    }
}
