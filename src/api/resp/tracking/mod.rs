//! `CLIENT TRACKING`, for client-side caching: a client caches what it has read, and gets an *invalidation* when a key changes.
//!
//! ```text
//!   a read ─► Tracking ─► Tracker of the shard ◄─ the store's feed
//!                              └─► Invalidations of the connection ─► sent after its replies
//! ```
//!
//! `Tracking` is one connection's state, and records the keys that it reads with the `Tracker` of their shard. The tracker watches the
//! shard's changes, and puts the changed keys into the `Invalidations` queue of each connection that has read them, its *followers*.
//!
//! A key is recorded before it is read, and invalidations are queued after all replies that are in flight. So a reply that has
//! become stale is always followed by an invalidation. A key that cannot be recorded is invalidated at once, since extra invalidations
//! do no harm. `own_writes.rs` leaves out those of a connection's own writes.

mod interests;
mod invalidations;
mod own_writes;
mod tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Weak};

use bytes::Bytes;

pub(super) use self::invalidations::{CHANNEL, Invalidations};
pub(super) use self::own_writes::{OwnWrite, OwnWrites};
pub(super) use self::tracker::Trackers;
use self::tracker::{Follower, Tracker};
use super::keyspace::Keyspace;
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;
use crate::api::execution::remote::follower::PollWait;
use crate::types::{Key, ShardId};

/// The most keys of one command that are tracked.
const KEYS_MAX: usize = 16_384;
/// The most shards that one connection tracks. Each takes a watch.
const SHARDS_MAX: usize = 64;

/// Which keys a connection gets invalidations for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum TrackingMode {
    #[default]
    AllReads,
    /// Those read right after `CLIENT CACHING YES`.
    OptIn,
    /// Those not read right after `CLIENT CACHING NO`.
    OptOut,
    /// All keys under its prefixes.
    Broadcast,
}

/// The options of `CLIENT TRACKING ON`.
pub(super) struct TrackingOptions {
    pub(super) mode: TrackingMode,
    pub(super) prefixes: BTreeSet<Bytes>,
    /// The client id and the queue of the connection that gets the invalidations instead.
    pub(super) redirect: Option<(i64, Weak<Invalidations>)>,
    /// Set with `NOLOOP`.
    pub(super) own_writes: Option<Arc<OwnWrites>>,
}

/// The tracker of each shard that a connection follows, and the connection's prefixes there.
type FollowedShards = BTreeMap<ShardId, (Arc<Tracker>, Vec<Bytes>)>;

/// The tracking state of one connection, while tracking is on.
pub(super) struct Tracking {
    /// The connection's client id, by which the trackers know it.
    id: i64,
    pub(super) mode: TrackingMode,
    /// The key prefixes of broadcast mode.
    pub(super) prefixes: BTreeSet<Bytes>,
    /// The number of the command that came right after the last `CLIENT CACHING`.
    pub(super) caching_command_number: u64,
    /// What the trackers get of this connection: its caller, its own queue, and the queue to which it redirects, if any.
    follower: Follower,
    shards: FollowedShards,
}

impl fmt::Debug for Tracking {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracking").field("mode", &self.mode).finish_non_exhaustive()
    }
}

impl Tracking {
    pub(super) fn new(id: i64, caller: Caller, own: Arc<Invalidations>) -> Self {
        let (mode, prefixes, shards) = Default::default();
        Self {
            id,
            mode,
            prefixes,
            caching_command_number: 0,
            follower: Follower { caller, own_queue: own, redirect: None, own_writes: None },
            shards,
        }
    }

    /// The connection that gets the invalidations instead of this one, and whether it still exists.
    pub(super) fn redirect(&self) -> Option<(i64, bool)> {
        self.follower.redirect.as_ref().map(|(id, other)| (*id, other.strong_count() > 0))
    }

    /// Replaces the options and applies them. After an error the previous options are in effect again, here and in every tracker.
    pub(super) fn change_options(
        &mut self,
        options: TrackingOptions,
        trackers: &Trackers,
        caller: &Caller,
        keyspace: &Keyspace,
    ) -> Result<(), ApiError> {
        let previous_shards = self.shards.clone();
        let previous_options = self.replace_options(options);
        let result = self.reapply_options(trackers, caller, keyspace);
        if result.is_err() {
            self.replace_options(previous_options);
            self.restore_shards(previous_shards);
        }
        result
    }

    /// Sets the options without applying them, and returns the previous ones.
    fn replace_options(&mut self, options: TrackingOptions) -> TrackingOptions {
        TrackingOptions {
            mode: std::mem::replace(&mut self.mode, options.mode),
            prefixes: std::mem::replace(&mut self.prefixes, options.prefixes),
            redirect: std::mem::replace(&mut self.follower.redirect, options.redirect),
            own_writes: std::mem::replace(&mut self.follower.own_writes, options.own_writes),
        }
    }

    /// Goes back to following the `previous` shards, each with its previous prefixes.
    fn restore_shards(&mut self, previous: FollowedShards) {
        for (shard, (tracker, _)) in &self.shards {
            match previous.get(shard) {
                // The tracker already has at least these prefixes, so its limit cannot refuse them.
                Some((_, prefixes)) => drop(tracker.add_follower(self.id, self.follower.clone(), prefixes.clone())),
                None => tracker.remove_follower(self.id),
            }
        }
        self.shards = previous;
    }

    /// Applies the current options, database and login. Shards that were tracked before remain tracked.
    pub(super) fn reapply_options(
        &mut self,
        trackers: &Trackers,
        caller: &Caller,
        keyspace: &Keyspace,
    ) -> Result<(), ApiError> {
        self.follower.caller = caller.clone();
        // Follow the shard that each prefix refers to, and list the prefix there. Then replace this connection's entry in every tracker.
        for prefix in self.prefixes.clone() {
            let (_, prefixes) = self.follow(trackers, &keyspace.shard_and_prefix(&prefix)?.0)?;
            if !prefixes.contains(&prefix) {
                prefixes.push(prefix);
            }
        }
        let mut shards = self.shards.values();
        shards
            .try_for_each(|(tracker, prefixes)| tracker.add_follower(self.id, self.follower.clone(), prefixes.clone()))
    }

    /// The entry of `shards` for this shard. Joins the shard's tracker if there is none yet.
    fn follow(&mut self, trackers: &Trackers, shard: &ShardId) -> Result<&mut (Arc<Tracker>, Vec<Bytes>), ApiError> {
        if !self.shards.contains_key(shard) && self.shards.len() < SHARDS_MAX {
            let tracker = trackers.get_or_start(shard, &self.follower.caller)?;
            tracker.add_follower(self.id, self.follower.clone(), Vec::new())?;
            self.shards.insert(shard.clone(), (tracker, Vec::new()));
        }
        let too_many = || ApiError::Busy(format!("a connection may track keys of {SHARDS_MAX} namespaces"));
        self.shards.get_mut(shard).ok_or_else(too_many)
    }

    /// Whether the keys that the command with this number reads are recorded.
    pub(super) fn records(&self, command: u64) -> bool {
        match self.mode {
            TrackingMode::AllReads => true,
            TrackingMode::OptIn => command == self.caching_command_number,
            TrackingMode::OptOut => command != self.caching_command_number,
            TrackingMode::Broadcast => false,
        }
    }

    /// Has replicas follow those keys of remote shards that [`Self::record_reads`] is about to record. Returns what to wait for.
    pub(super) fn follow_reads(
        &mut self,
        trackers: &Trackers,
        keyspace: &Keyspace,
        command: u64,
        keys: &[Key],
    ) -> Vec<PollWait> {
        let (mut by_shard, mut waits) = (BTreeMap::<_, Vec<_>>::new(), self.prefix_waits());
        if self.records(command) && keys.len() <= KEYS_MAX {
            for key in keys {
                if let Ok(shard) = keyspace.shard_of(key.as_str()) {
                    by_shard.entry(shard.into_owned()).or_default().push(key.clone());
                }
            }
        }
        for (shard, keys) in by_shard {
            if self.follow(trackers, &shard).is_ok() {
                waits.extend(self.follower.caller.service().follow_keys(&shard, &keys));
            }
        }
        waits
    }

    /// [`Self::follow_reads`] and [`Self::record_reads`] for several commands, each with its number. They must not read before the waits end.
    pub(super) fn follow_and_record(
        &mut self,
        trackers: &Trackers,
        keyspace: &Keyspace,
        mut reads: Vec<(u64, Vec<Key>)>,
    ) -> Vec<PollWait> {
        reads.retain(|(command, _)| self.records(*command));
        let Some(&(command, _)) = reads.first() else { return self.prefix_waits() };
        let keys: Vec<_> = reads.into_iter().flat_map(|(_, keys)| keys).collect();
        let waits = self.follow_reads(trackers, keyspace, command, &keys);
        self.record_reads(trackers, keyspace, command, &keys.iter().collect::<Vec<_>>());
        waits
    }

    /// What to wait for until replicas follow the prefixes in remote shards.
    pub(super) fn prefix_waits(&self) -> Vec<PollWait> {
        let with_prefixes = self.shards.iter().filter(|(_, (_, prefixes))| !prefixes.is_empty());
        with_prefixes.filter_map(|(shard, _)| self.follower.caller.service().follow_keys(shard, &[])).collect()
    }

    /// Records keys that are about to be read by the command with this number, or by the transaction that began with it.
    pub(super) fn record_reads(&mut self, trackers: &Trackers, keyspace: &Keyspace, command: u64, keys: &[&Key]) {
        let is_wanted = self.records(command);
        if is_wanted && keys.len() > KEYS_MAX {
            // Too many to record: invalidate the client's whole cache instead.
            return self.follower.invalidate(None);
        }
        let id = self.id;
        for key in keys.iter().filter(|_| is_wanted) {
            match keyspace.shard_of(key.as_str()).and_then(|shard| self.follow(trackers, &shard)) {
                Ok((tracker, _)) => tracker.remember(id, key),
                Err(_) => self.follower.invalidate(Some(key)),
            }
        }
    }

    pub(super) fn follows(&self, shard: &ShardId) -> bool {
        self.shards.contains_key(shard)
    }

    pub(super) fn invalidate_all(&self) {
        self.follower.invalidate(None);
    }

    /// Processes the trackers' pending changes now, so that the reply to a write is sent together with its invalidation.
    pub(super) fn flush_changes(&self) {
        self.shards.values().for_each(|(tracker, _)| tracker.catch_up());
    }
}

impl Drop for Tracking {
    fn drop(&mut self) {
        self.shards.values().for_each(|(tracker, _)| tracker.remove_follower(self.id));
    }
}
