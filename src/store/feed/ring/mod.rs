//! The change feed's ring buffer: the latest changes of the watched shards, and how far each watcher has read. It has no I/O, clock or
//! locking: `mod.rs` adds those.
//!
//! - An *event* is one change of one key. Events are numbered across all shards, and the oldest is evicted first.
//! - A *channel* holds the events of one shard.
//! - A *watcher* reads the events under some key prefixes. It stores the number of its next unread event, or none if it is up to date.
//!   So changes under other prefixes cost an up-to-date watcher nothing, and their eviction does not affect it.
//! - A *key watch* reads no events. It is only woken when one key changes.
//! - A *notifier* wakes a watcher or a key watch. Methods return the notifiers, and the caller does the waking.
//!
//! A committed write (a *frame*) becomes an event only if its version is above the one that clients saw before. The channel knows that
//! version for every key that it has an event for. For other keys the caller supplies it ([`Previous`]). If the caller does not know it
//! either, the channel's history is incomplete, and its watchers start over with a snapshot.

mod details;
pub(super) mod log;
mod remote;

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

pub(crate) use self::details::with_derived_events;
use super::causes::DeletionCause;
use super::event::{Event, EventBatch, EventDetails, Previous, WatchEnd};
use super::key_watches::{KeyWatchId, KeyWatches};
use super::prefix_index::{PrefixIndex, WatcherId};
use crate::store::Frame;
use crate::store::update::Op;
use crate::types::{Ballot, Expiry, Key, ShardId, Value};

/// The most events that one read looks at, whether or not they concern the reader.
const SCAN_EVENTS_MAX: usize = 1_024;

/// How much a ring may hold.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    /// Events of all shards together.
    pub(super) events_max: usize,
    /// Their size in memory, in bytes.
    pub(super) bytes_max: usize,
    /// Shards whose events are kept.
    pub(super) shards_max: usize,
    pub(super) watchers_max: usize,
    /// The limit on key watches. One org may have half of them.
    pub(super) key_watches_max: usize,
    /// Prefixes of all watchers together.
    pub(super) prefixes_max: usize,
    /// How long the events of a shard are kept once nobody watches it.
    pub(super) kept_for: Duration,
}

/// The limit that a new watch would exceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ExceededLimit {
    pub(super) what: &'static str,
    pub(super) max: usize,
}

/// A key's latest event in a channel.
#[derive(Debug, Clone, Copy)]
struct LatestEvent {
    number: u64,
    ballot: Ballot,
    upd: Ballot,
    has_value: bool,
    expires: Option<Expiry>,
}

impl LatestEvent {
    fn as_previous(&self) -> Previous {
        Previous::Known { ballot: self.ballot, upd: self.upd, has_value: self.has_value, expires: self.expires }
    }
}

/// The events and watchers of one shard.
#[derive(Debug, Default)]
struct Channel {
    events: VecDeque<Event>,
    /// Those of each event, in the same order.
    details: VecDeque<EventDetails>,
    latest: HashMap<Key, LatestEvent>,
    /// Every change after this event number is in `events`, so a watcher can resume from here or later. This is not the GC floor.
    floor: u64,
    /// The events up to this number were dropped because of an unknown change, and not for room.
    gap: u64,
    index: PrefixIndex,
    /// The number of watchers, including key watches.
    watchers: usize,
    /// Since when nobody watches.
    idle_since: Duration,
}

#[derive(Debug)]
struct Watcher<Notifier> {
    shard: ShardId,
    prefixes: Vec<String>,
    /// Single keys that it watches too. Its owner bounds them.
    keys: HashSet<Key>,
    /// Set for the watcher that serves clients' caches.
    tracking: Option<remote::TrackingWatcher>,
    /// An event number. `None` if no event that concerns it is left.
    next_unread: Option<u64>,
    /// If set, the watcher must start over with a snapshot.
    has_missed_change: bool,
    /// It goes on once the ring is closed.
    outlasts_close: bool,
    /// It only passes on the names of events, and keeps no state that a flush would outdate.
    is_subscriber: bool,
    notifier: Notifier,
}

impl<Notifier> Watcher<Notifier> {
    /// Whether it has missed a change, or has lost unread events to one.
    fn has_gap(&self, channel: &Channel) -> bool {
        self.has_missed_change || self.next_unread.is_some_and(|next| next <= channel.gap)
    }

    fn needs_values(&self) -> bool {
        !self.is_subscriber && self.tracking.is_none()
    }

    fn is_concerned_by(&self, key: &Key) -> bool {
        self.keys.contains(key) || self.prefixes.iter().any(|prefix| key.as_str().starts_with(prefix.as_str()))
    }
}

/// All channels and watchers.
#[derive(Debug)]
pub(super) struct Ring<Notifier> {
    bounds: Bounds,
    /// The highest event number used so far.
    last_number: u64,
    channels: HashMap<ShardId, Channel>,
    watchers: HashMap<WatcherId, Watcher<Notifier>>,
    key_watches: KeyWatches<Notifier>,
    /// Events of these shards after this number are not visible to watchers yet: they may be only a part of a transaction.
    withheld_after: HashMap<ShardId, u64>,
    /// The shards whose events come from a replica. Frames that still reach their files are none.
    remote_shards: HashSet<ShardId>,
    /// The shard of each event, oldest first. This is the order of eviction.
    eviction_order: VecDeque<ShardId>,
    bytes: usize,
    /// The number of prefixes of all watchers together.
    prefixes: usize,
    last_watcher_id: u64,
    is_closed: bool,
}

impl<Notifier: Clone> Ring<Notifier> {
    /// An empty ring whose event numbers start after `last_number`.
    pub(super) fn new(bounds: Bounds, last_number: u64) -> Self {
        Self {
            bounds,
            last_number,
            channels: HashMap::new(),
            watchers: HashMap::new(),
            key_watches: KeyWatches::new(),
            withheld_after: HashMap::new(),
            remote_shards: HashSet::new(),
            eviction_order: VecDeque::new(),
            bytes: 0,
            prefixes: 0,
            last_watcher_id: 0,
            is_closed: false,
        }
    }

    pub(super) fn watchers(&self) -> usize {
        self.watchers.len()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Whether events of any shard are kept.
    pub(super) fn is_recording(&self) -> bool {
        !self.channels.is_empty()
    }

    pub(super) fn is_watched(&self, shard: &ShardId) -> bool {
        self.channels.get(shard).is_some_and(|channel| channel.watchers > 0)
    }

    pub(super) fn has_event_readers(&self, shard: &ShardId) -> bool {
        self.is_watched(shard)
            && self.watchers.values().any(|watcher| watcher.shard == *shard && !watcher.prefixes.is_empty())
    }

    pub(super) fn watched(&self) -> Vec<ShardId> {
        let watched = self.channels.iter().filter(|(_, channel)| channel.watchers > 0);
        let mut shards: Vec<_> = watched.map(|(shard, _)| shard.clone()).collect();
        // Sorted, because the simulation needs a deterministic order.
        shards.sort_unstable();
        shards
    }

    /// Whether [`Ring::push`] needs the key's previous version for this frame.
    pub(super) fn needs_previous(&self, frame: &Frame) -> bool {
        self.channels.get(&frame.shard).is_some_and(|channel| !channel.latest.contains_key(&frame.key))
    }

    /// Records a committed frame. `previous` is used only if the channel has no event of the key. Returns the notifiers of the waiting
    /// watchers that the frame concerns.
    pub(super) fn push(&mut self, frame: &Frame, previous: Previous) -> Vec<Notifier> {
        if self.remote_shards.contains(&frame.shard) {
            return Vec::new();
        }
        let Some(channel) = self.channels.get_mut(&frame.shard) else { return Vec::new() };
        let latest = channel.latest.get_mut(&frame.key);
        let seen_by_clients = latest.as_deref().map_or(previous, LatestEvent::as_previous);
        let Previous::Known { ballot, upd, has_value, expires } = seen_by_clients else {
            return self.invalidate_key(&frame.shard, &frame.key);
        };
        if frame.ballot <= ballot || frame.upd <= upd {
            // The frame is older than what clients see, or a later round has chosen the same version again. Neither is a change.
            if frame.upd == upd
                && let Some(latest) = latest
            {
                latest.ballot = latest.ballot.max(frame.ballot);
            }
            return Vec::new();
        }
        let replaced = if has_value { upd } else { Ballot::ZERO };
        self.add_event(&frame.shard, &frame.key, &frame.op, (frame.ballot, frame.upd), expires, Some(replaced))
    }

    /// What the key's latest event says of it. `None` if the shard's changes are not kept.
    pub(super) fn latest(&self, shard: &ShardId, key: &Key) -> Option<Previous> {
        Some(
            self.channels
                .get(shard)
                .filter(|_| !self.remote_shards.contains(shard))?
                .latest
                .get(key)
                .map_or(Previous::Unknown, LatestEvent::as_previous),
        )
    }

    /// Records a local write, whose version is above the key's previous one. Its later commit is not a change, nor are older
    /// commits of the key.
    pub(super) fn push_local_write(&mut self, shard: &ShardId, key: &Key, op: &Op, upd: Ballot) -> Vec<Notifier> {
        // Without a copy the previous version is not known. The replica tells of the write if it wins.
        if self.is_remote(shard) {
            return self.note_changed_key(shard, key, None);
        }
        let latest = self.channels.get(shard).and_then(|channel| channel.latest.get(key));
        let (ballot, expires) = latest.map_or((Ballot::ZERO, None), |latest| (latest.ballot, latest.expires));
        self.add_event(shard, key, op, (ballot, upd), expires, None)
    }

    /// Adds the event of a key that now has version `upd`, as of `ballot`. Returns the notifiers to wake.
    pub(super) fn add_event(
        &mut self,
        shard: &ShardId,
        key: &Key,
        op: &Op,
        (ballot, upd): (Ballot, Ballot),
        previous_expiry: Option<Expiry>,
        replaced: Option<Ballot>,
    ) -> Vec<Notifier> {
        // A round deletes an expired value only under a ballot that is past the expiry (rules 5 and 15).
        let has_expired =
            *op == Op::Del && previous_expiry.is_some_and(|previous_expiry| previous_expiry.is_past(upd.nanos()));
        let event =
            Event { number: 0, key: key.clone(), op: with_derived_events(op, previous_expiry), upd, has_expired };
        let is_only_read = *op == Op::Del && replaced == Some(Ballot::ZERO) && upd < ballot;
        let deletion_cause = is_only_read.then_some(DeletionCause::OnlyRead);
        self.append(shard, event, EventDetails { deletion_cause, replaced, ..Default::default() }, ballot)
    }

    /// Gives the event the next number, and adds it.
    fn append(&mut self, shard: &ShardId, mut event: Event, details: EventDetails, ballot: Ballot) -> Vec<Notifier> {
        let Some(channel) = self.channels.get_mut(shard) else { return Vec::new() };
        self.last_number += 1;
        event.number = self.last_number;
        let (number, key, upd) = (event.number, &event.key.clone(), event.upd);
        let (has_value, expires) = (event.op.value().is_some(), event.op.value().and_then(Value::expires));
        channel.latest.insert(key.clone(), LatestEvent { number, ballot, upd, has_value, expires });
        self.bytes += event.cost();
        channel.events.push_back(event);
        channel.details.push_back(details);
        self.eviction_order.push_back(shard.clone());
        // Notify the key watches, and the watchers that had read everything. The others will reach this event as they read on.
        let mut notifiers: Vec<_> = self.key_watches.of_key(shard, key).collect();
        for id in channel.index.watchers_of(key.as_str()) {
            if let Some(watcher) = self.watchers.get_mut(&id)
                && watcher.next_unread.is_none()
                // The index takes a single key for a prefix.
                && (watcher.keys.is_empty() || watcher.is_concerned_by(key))
            {
                watcher.next_unread = Some(number);
                notifiers.push(watcher.notifier.clone());
            }
        }
        while self.eviction_order.len() > self.bounds.events_max || self.bytes > self.bounds.bytes_max {
            self.drop_oldest();
        }
        notifiers
    }

    /// Withholds the shard's new events from its watchers, or releases them. A release returns the notifiers of the watchers that have
    /// unread events.
    pub(super) fn set_withheld(&mut self, shard: &ShardId, is_withheld: bool) -> Vec<Notifier> {
        if is_withheld && !self.remote_shards.contains(shard) {
            self.withheld_after.insert(shard.clone(), self.last_number);
            return Vec::new();
        }
        self.withheld_after.remove(shard);
        if !self.is_watched(shard) {
            return Vec::new();
        }
        let has_unread = |watcher: &&Watcher<Notifier>| watcher.next_unread.is_some() && watcher.shard == *shard;
        self.watchers.values().filter(has_unread).map(|watcher| watcher.notifier.clone()).collect()
    }

    fn drop_oldest(&mut self) {
        let Some(channel) = self.eviction_order.pop_front().and_then(|shard| self.channels.get_mut(&shard)) else {
            return;
        };
        let Some(event) = channel.events.pop_front() else { return };
        channel.details.pop_front();
        self.bytes -= event.cost();
        channel.floor = event.number;
        if channel.latest.get(&event.key).is_some_and(|latest| latest.number == event.number) {
            channel.latest.remove(&event.key);
        }
    }

    /// Handles a possible, unknown change of a key: its watchers start over, and so do those with unread events in this
    /// shard.
    pub(super) fn invalidate_key(&mut self, shard: &ShardId, key: &Key) -> Vec<Notifier> {
        self.drop_history(shard);
        let Some(channel) = self.channels.get(shard) else { return Vec::new() };
        let ids: Vec<_> = channel.index.watchers_of(key.as_str()).collect();
        self.mark_missed_change(ids).into_iter().chain(self.key_watches.of_key(shard, key)).collect()
    }

    /// Any key of the shard may have changed: all its watchers begin again.
    pub(super) fn reset_watchers(&mut self, shard: &ShardId) -> Vec<Notifier> {
        self.drop_history(shard);
        let of_shard = self.watchers.iter().filter(|(_, watcher)| watcher.shard == *shard);
        let ids: Vec<_> = of_shard.map(|(id, _)| *id).collect();
        self.mark_missed_change(ids).into_iter().chain(self.key_watches.of_shard(shard)).collect()
    }

    /// Drops a shard's events because its history is incomplete. No watcher can resume from an earlier position.
    fn drop_history(&mut self, shard: &ShardId) {
        self.skip_event_number();
        self.drop_events(shard);
        if let Some(channel) = self.channels.get_mut(shard) {
            (channel.floor, channel.gap) = (self.last_number, self.last_number);
        }
    }

    /// Uses up one event number. A channel's floor that is set to it is above every position that a watcher has been given.
    fn skip_event_number(&mut self) {
        self.last_number += 1;
    }

    /// Marks these watchers as having missed a change, and returns their notifiers.
    fn mark_missed_change(&mut self, ids: Vec<WatcherId>) -> Vec<Notifier> {
        let mut notifiers = Vec::new();
        for id in ids {
            if let Some(watcher) = self.watchers.get_mut(&id) {
                watcher.has_missed_change = true;
                notifiers.push(watcher.notifier.clone());
            }
        }
        notifiers
    }

    fn drop_events(&mut self, shard: &ShardId) {
        let Some(channel) = self.channels.get_mut(shard) else { return };
        channel.latest.clear();
        channel.details.clear();
        // Skip the pass over all shards' events: it is long, and this may run for every frame.
        if channel.events.is_empty() {
            return;
        }
        self.bytes -= channel.events.drain(..).map(|event| event.cost()).sum::<usize>();
        self.eviction_order.retain(|other| other != shard);
    }

    /// Adds a watcher of the keys of `shard` under any of `prefixes`. Returns true if it resumes after `since`. Otherwise
    /// it starts now, and has missed earlier events. Its shard's events are kept from now on.
    pub(super) fn watch(
        &mut self,
        shard: &ShardId,
        prefixes: Vec<String>,
        since: Option<u64>,
        notifier: Notifier,
    ) -> Result<(WatcherId, bool), ExceededLimit> {
        if self.watchers.len() >= self.bounds.watchers_max {
            return Err(ExceededLimit { what: "watchers", max: self.bounds.watchers_max });
        }
        let floor = self.enter_channel(shard)?;
        self.last_watcher_id += 1;
        let id = WatcherId(self.last_watcher_id);
        let watcher = Watcher {
            shard: shard.clone(),
            prefixes: Vec::new(),
            keys: HashSet::new(),
            tracking: None,
            next_unread: None,
            has_missed_change: false,
            outlasts_close: false,
            is_subscriber: false,
            notifier,
        };
        self.watchers.insert(id, watcher);
        let resumed = since.filter(|since| (floor..=self.last_number).contains(since));
        if let Err(full) = self.set_prefixes(id, prefixes) {
            self.remove_watcher(id, Duration::ZERO);
            return Err(full);
        }
        if let Some(since) = resumed {
            self.rewind(id, since);
        }
        Ok((id, resumed.is_some()))
    }

    /// Adds a key watch: `notifier` is returned with every change of the key.
    pub(super) fn add_key_watch(
        &mut self,
        shard: &ShardId,
        key: &Key,
        notifier: Notifier,
    ) -> Result<KeyWatchId, ExceededLimit> {
        if self.key_watches.len_of(&shard.org) >= self.bounds.key_watches_max / 2 {
            return Err(ExceededLimit {
                what: "keys with blocked clients of one org",
                max: self.bounds.key_watches_max / 2,
            });
        }
        if self.key_watches.len() >= self.bounds.key_watches_max {
            return Err(ExceededLimit { what: "keys with blocked clients", max: self.bounds.key_watches_max });
        }
        self.enter_channel(shard)?;
        Ok(self.key_watches.add(shard, key, notifier))
    }

    pub(super) fn remove_key_watch(&mut self, shard: &ShardId, key: &Key, id: KeyWatchId, now: Duration) {
        self.key_watches.remove(shard, key, id);
        self.leave_channel(shard, now);
    }

    /// Counts one more watcher or key watch of the shard. Returns the first position from which it can resume.
    fn enter_channel(&mut self, shard: &ShardId) -> Result<u64, ExceededLimit> {
        if !self.channels.contains_key(shard) {
            if self.channels.len() >= self.bounds.shards_max {
                self.drop_longest_idle()?;
            }
            // No watcher may resume from a time when changes were not recorded.
            self.skip_event_number();
        }
        let channel = self
            .channels
            .entry(shard.clone())
            .or_insert_with(|| Channel { floor: self.last_number, ..Channel::default() });
        channel.watchers += 1;
        Ok(channel.floor)
    }

    fn leave_channel(&mut self, shard: &ShardId, now: Duration) {
        if let Some(channel) = self.channels.get_mut(shard) {
            channel.watchers -= 1;
            channel.idle_since = now;
        }
    }

    /// Moves a watcher to the first event after number `since`.
    fn rewind(&mut self, id: WatcherId, since: u64) {
        let Some(watcher) = self.watchers.get_mut(&id) else { return };
        let Some(channel) = self.channels.get(&watcher.shard) else { return };
        let first_unread = channel.events.partition_point(|event| event.number <= since);
        watcher.next_unread = channel.events.get(first_unread).map(|event| event.number);
    }

    /// Replaces a watcher's prefixes.
    pub(super) fn set_prefixes(&mut self, id: WatcherId, prefixes: Vec<String>) -> Result<(), ExceededLimit> {
        let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(()) };
        let Some(channel) = self.channels.get_mut(&watcher.shard) else { return Ok(()) };
        let new_total = self.prefixes - watcher.prefixes.len() + prefixes.len();
        if new_total > self.bounds.prefixes_max {
            return Err(ExceededLimit { what: "watched prefixes", max: self.bounds.prefixes_max });
        }
        self.prefixes = new_total;
        // Usually only one of many prefixes is added or removed, so those that both lists begin and end with stay in the index.
        let is_same = |(old, new): &(&String, &String)| old == new;
        let same_at_start = watcher.prefixes.iter().zip(&prefixes).take_while(is_same).count();
        let (old, new) = (watcher.prefixes.iter().skip(same_at_start).rev(), prefixes.iter().skip(same_at_start).rev());
        let same_at_end = old.clone().zip(new.clone()).take_while(is_same).count();
        old.skip(same_at_end).for_each(|prefix| channel.index.remove(prefix, id));
        new.skip(same_at_end).for_each(|prefix| channel.index.add(prefix, id));
        watcher.prefixes = prefixes;
        Ok(())
    }

    /// Restarts a watcher at this moment, skipping what it has missed. Returns the number of the latest event.
    pub(super) fn skip_to_latest(&mut self, id: WatcherId) -> u64 {
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.next_unread = None;
            watcher.has_missed_change = false;
        }
        self.last_number
    }

    /// Lets a watcher that has missed a change go on with the events that are left. Returns whether it had.
    pub(super) fn skip_gap(&mut self, id: WatcherId) -> bool {
        let Some(watcher) = self.watchers.get_mut(&id) else { return false };
        let has_gap = self.channels.get(&watcher.shard).is_some_and(|channel| watcher.has_gap(channel));
        if has_gap {
            watcher.has_missed_change = false;
            // A gap drops all earlier events of its shard.
            self.rewind(id, 0);
        }
        has_gap
    }

    fn is_closed_for(&self, id: WatcherId) -> bool {
        self.is_closed && !self.watchers.get(&id).is_some_and(|watcher| watcher.outlasts_close)
    }

    /// Whether [`Ring::take`] has events or an error to return.
    pub(super) fn is_pending(&self, id: WatcherId) -> bool {
        let has_visible_event = |watcher: &Watcher<Notifier>| {
            watcher.next_unread.is_some_and(|next| {
                self.withheld_after.get(&watcher.shard).is_none_or(|last_visible| next <= *last_visible)
            })
        };
        self.is_closed_for(id)
            || self.watchers.get(&id).is_none_or(|watcher| has_visible_event(watcher) || watcher.has_missed_change)
    }

    /// The next events that concern a watcher: at most `events_max`, and no further one once they have `bytes_max` bytes
    /// of keys and values together.
    pub(super) fn take(&mut self, id: WatcherId, events_max: usize, bytes_max: usize) -> Result<EventBatch, WatchEnd> {
        if self.is_closed_for(id) {
            return Err(WatchEnd::Stopping);
        }
        let Some(watcher) = self.watchers.get_mut(&id) else { return Err(WatchEnd::Lost) };
        let Some(channel) = self.channels.get(&watcher.shard) else { return Err(WatchEnd::Lost) };
        if watcher.has_gap(channel) {
            return Err(WatchEnd::Lost);
        }
        let Some(next) = watcher.next_unread else {
            return Ok(EventBatch { events: Vec::new(), upto: self.last_number, more: false });
        };
        // The watcher's next event has been evicted.
        if next <= channel.floor {
            return Err(WatchEnd::Overrun);
        }
        let start = channel.events.partition_point(|event| event.number < next);
        let (mut events, mut bytes) = (Vec::new(), 0);
        let mut upto = next - 1;
        let mut unread = channel.events.range(start..).zip(channel.details.range(start..)).peekable();
        // Read on from there, but not into withheld events. `upto` advances over events of other prefixes too.
        let last_visible = self.withheld_after.get(&watcher.shard).copied().unwrap_or(self.last_number);
        let visible = std::iter::from_fn(|| unread.next_if(|(event, _)| event.number <= last_visible));
        for (event, details) in visible.take(SCAN_EVENTS_MAX) {
            upto = event.number;
            if watcher.is_concerned_by(&event.key) && !(details.is_hollow && watcher.needs_values()) {
                bytes += event.bytes();
                events.push(event.clone());
                if events.len() >= events_max || bytes >= bytes_max {
                    break;
                }
            }
        }
        watcher.next_unread = unread.next().map(|(event, _)| event.number);
        let more = watcher.next_unread.is_some_and(|next| next <= last_visible);
        if watcher.next_unread.is_none() {
            upto = self.last_number;
        }
        Ok(EventBatch { events, upto, more })
    }

    /// Removes a watcher at `now`.
    pub(super) fn remove_watcher(&mut self, id: WatcherId, now: Duration) {
        // Removing prefixes cannot exceed their limit.
        let _ = self.set_prefixes(id, Vec::new());
        let keys: Vec<_> = self.watchers.get(&id).into_iter().flat_map(|watcher| &watcher.keys).cloned().collect();
        self.change_keys(id, &[], &keys);
        if let Some(watcher) = self.watchers.remove(&id) {
            self.leave_channel(&watcher.shard, now);
        }
    }

    /// Drops the events of shards that nobody has watched for long.
    pub(super) fn expire(&mut self, now: Duration) {
        let kept_for = self.bounds.kept_for;
        let is_expired =
            |channel: &Channel| channel.watchers == 0 && now.saturating_sub(channel.idle_since) >= kept_for;
        let expired: Vec<_> =
            self.channels.iter().filter(|(_, channel)| is_expired(channel)).map(|(shard, _)| shard.clone()).collect();
        for shard in expired {
            self.drop_channel(&shard);
        }
    }

    /// Drops the channel that has been without watchers for the longest time. Fails if all are watched.
    fn drop_longest_idle(&mut self) -> Result<(), ExceededLimit> {
        let idle = self.channels.iter().filter(|(_, channel)| channel.watchers == 0);
        let longest = idle.min_by_key(|(shard, channel)| (channel.idle_since, *shard)).map(|(shard, _)| shard.clone());
        let shard = longest.ok_or(ExceededLimit { what: "watched shards", max: self.bounds.shards_max })?;
        self.drop_channel(&shard);
        Ok(())
    }

    fn drop_channel(&mut self, shard: &ShardId) {
        self.drop_events(shard);
        self.channels.remove(shard);
    }

    /// Ends all current and future watches. Returns all their notifiers.
    pub(super) fn close(&mut self) -> Vec<Notifier> {
        self.is_closed = true;
        self.watchers.values().map(|watcher| watcher.notifier.clone()).chain(self.key_watches.all()).collect()
    }
}

/// What a ring holds.
#[cfg(test)]
pub(super) struct RingTotals {
    pub(super) events: usize,
    pub(super) bytes: usize,
}

#[cfg(test)]
impl<Notifier> Ring<Notifier> {
    /// The number of events and their cost. Asserts that a recount matches the running totals.
    pub(super) fn audit(&self) -> RingTotals {
        let events = || self.channels.values().flat_map(|channel| &channel.events);
        let cost = events().map(Event::cost).sum();
        assert_eq!((self.eviction_order.len(), self.bytes), (events().count(), cost));
        let latest: usize = self.channels.values().map(|channel| channel.latest.len()).sum();
        assert!(
            latest <= self.eviction_order.len(),
            "{latest} keys remembered of {} events",
            self.eviction_order.len()
        );
        RingTotals { events: self.eviction_order.len(), bytes: cost }
    }
}
