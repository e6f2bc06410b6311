//! The feed's ring buffer: the latest changes of the watched shards, and how far each watcher has read. Each shard has a
//! *channel* of events. A *notifier* is what wakes a watcher. No I/O, clock or locking: `mod.rs` adds those.
//!
//! ```text
//!   push ──► order (all shards, oldest first: the order of eviction)
//!        └─► channel of the shard: [17 put a][19 del b][20 put a]   floor 16: a watcher can resume from 16 or later
//!                                              ▲ next of a watcher      index: prefix ──► watchers
//! ```
//!
//! A watcher is only a position in its shard's channel. A watcher that has read all its events has no position: changes
//! under other prefixes cost it nothing, and cannot overrun it.
//!
//! A frame counts as a change if its version is above the key's previous visible version. The channel knows that version
//! for every key that it has an event for. For other keys the caller supplies it ([`Previous`]). If it is unknown, the
//! channel's history is incomplete, and its watchers start over with a snapshot.
//!
//! In the diagram, 17, 19 and 20 are event numbers, which count across all shards. A *key watch* has no position: it only notifies of
//! changes to one key. Methods return the notifiers, so that the caller does the waking.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use super::key_watches::{KeyWatchId, KeyWatches};
use crate::store::Frame;
use crate::store::update::Op;
use crate::types::{Ballot, Expiry, Key, ShardId, Value};

/// What an event costs in memory beside its key and value, roughly, in bytes.
const EVENT_OVERHEAD_BYTES: usize = 256;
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

/// One change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// This node's count of changes: rises from event to event.
    pub number: u64,
    /// Which key.
    pub key: Key,
    /// What became of it.
    pub op: Op,
    /// Its version from now on.
    pub upd: Ballot,
    /// It was deleted after its value had expired.
    pub has_expired: bool,
}

impl Event {
    /// Bytes of its key and value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.as_str().len() + self.op.weight()
    }

    fn cost(&self) -> usize {
        EVENT_OVERHEAD_BYTES + self.bytes()
    }
}

/// The version of a key that clients saw before a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum Previous {
    /// The key's ballot and version (zero if it had none), and its value's expiry.
    Known { ballot: Ballot, upd: Ballot, expires: Option<Expiry> },
    /// The previous version could not be determined.
    Unknown,
}

/// Names a watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct WatcherId(u64);

/// Why a watcher is given no further event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Cut {
    /// Events were evicted before the watcher had read them.
    #[error("this watcher was overrun: it reads more slowly than its keys change, and what it had not read is gone")]
    Overrun,
    /// The history of changes is incomplete.
    #[error("this node lost track of what changed in the shard")]
    Lost,
    /// The node stops.
    #[error("this node is shutting down")]
    Stopping,
}

/// The limit that a new watch would exceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Full {
    pub(super) what: &'static str,
    pub(super) max: usize,
}

/// Some events, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Taken {
    /// At most as many as asked for; empty if nothing concerns the watcher.
    pub events: Vec<Event>,
    /// Everything up to this number has been read.
    pub upto: u64,
    /// There may be more.
    pub more: bool,
}

/// A key's latest event in a channel.
#[derive(Debug, Clone, Copy)]
struct Latest {
    number: u64,
    ballot: Ballot,
    upd: Ballot,
    expires: Option<Expiry>,
}

/// The events and watchers of one shard.
#[derive(Debug, Default)]
struct Channel {
    events: VecDeque<Event>,
    latest: HashMap<Key, Latest>,
    /// Every change after this event number is in `events`. It has nothing to do with the GC floor.
    floor: u64,
    index: Index,
    /// The number of watchers, including key watches.
    watchers: usize,
    /// Since when nobody watches.
    idle_since: Duration,
}

/// Finds the watchers to notify of a change: watchers by prefix, and prefixes by their length.
#[derive(Debug, Default)]
struct Index(BTreeMap<usize, HashMap<String, Vec<WatcherId>>>);

impl Index {
    fn add(&mut self, prefix: &str, id: WatcherId) {
        self.0.entry(prefix.len()).or_default().entry(prefix.to_owned()).or_default().push(id);
    }

    fn remove(&mut self, prefix: &str, id: WatcherId) {
        let Some(of_length) = self.0.get_mut(&prefix.len()) else { return };
        if let Some(ids) = of_length.get_mut(prefix) {
            if let Some(position) = ids.iter().position(|other| *other == id) {
                ids.remove(position);
            }
            if ids.is_empty() {
                of_length.remove(prefix);
            }
        }
        if of_length.is_empty() {
            self.0.remove(&prefix.len());
        }
    }

    /// The watchers with a prefix of `key`. It takes one lookup for each prefix length in use.
    fn of(&self, key: &str) -> impl Iterator<Item = WatcherId> {
        let heads = self.0.range(..=key.len()).filter_map(|(length, by_prefix)| by_prefix.get(key.get(..*length)?));
        heads.flatten().copied()
    }
}

#[derive(Debug)]
struct Watcher<B> {
    shard: ShardId,
    prefixes: Vec<String>,
    /// The watcher's first unread event. `None` if no event that concerns it is left.
    next: Option<u64>,
    /// It has missed a change, and must start over with a snapshot.
    is_lost: bool,
    notifier: B,
}

/// All channels and watchers. `B` is what wakes a watcher.
#[derive(Debug)]
pub(super) struct Ring<B> {
    bounds: Bounds,
    /// The number of the latest event.
    last: u64,
    channels: HashMap<ShardId, Channel>,
    watchers: HashMap<WatcherId, Watcher<B>>,
    key_watches: KeyWatches<B>,
    /// Events of these shards after this number are not given out yet: they may be a part of a transaction.
    held_after: HashMap<ShardId, u64>,
    /// The shard of each event, oldest first. This is the order of eviction.
    order: VecDeque<ShardId>,
    bytes: usize,
    /// The number of prefixes of all watchers together.
    prefixes: usize,
    next_watcher: u64,
    is_closed: bool,
}

impl<B: Clone> Ring<B> {
    /// An empty ring whose event numbers start after `last`.
    pub(super) fn new(bounds: Bounds, last: u64) -> Self {
        Self {
            bounds,
            last,
            channels: HashMap::new(),
            watchers: HashMap::new(),
            key_watches: KeyWatches::new(),
            held_after: HashMap::new(),
            order: VecDeque::new(),
            bytes: 0,
            prefixes: 0,
            next_watcher: 0,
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

    /// Records a committed frame. Returns the notifiers of the waiting watchers that it concerns.
    pub(super) fn push(&mut self, frame: &Frame, before: Previous) -> Vec<B> {
        let Some(channel) = self.channels.get_mut(&frame.shard) else { return Vec::new() };
        let known = channel.latest.get_mut(&frame.key);
        let shown = |l: &&mut Latest| Previous::Known { ballot: l.ballot, upd: l.upd, expires: l.expires };
        let before = known.as_ref().map_or(before, shown);
        let Previous::Known { ballot, upd, expires } = before else {
            return self.invalidate_key(&frame.shard, &frame.key);
        };
        if frame.ballot <= ballot || frame.upd <= upd {
            // The frame is older than what clients see, or a later round has chosen the same version again. Neither is a change.
            if let Some(latest) = known.filter(|_| frame.upd == upd) {
                latest.ballot = latest.ballot.max(frame.ballot);
            }
            return Vec::new();
        }
        self.add(&frame.shard, &frame.key, &frame.op, (frame.ballot, frame.upd), expires)
    }

    /// Records a local write, whose version is above the key's previous one. Its later commit is not a change, nor are older
    /// commits of the key.
    pub(super) fn push_local_write(&mut self, shard: &ShardId, key: &Key, op: &Op, upd: Ballot) -> Vec<B> {
        let latest = self.channels.get(shard).and_then(|channel| channel.latest.get(key));
        let (ballot, expires) = latest.map_or((Ballot::ZERO, None), |latest| (latest.ballot, latest.expires));
        self.add(shard, key, op, (ballot, upd), expires)
    }

    /// Adds the event of a key that now has version `upd`, as of `ballot`. The last argument is the expiry of its
    /// previous value.
    fn add(
        &mut self,
        shard: &ShardId,
        key: &Key,
        op: &Op,
        (ballot, upd): (Ballot, Ballot),
        previous_expiry: Option<Expiry>,
    ) -> Vec<B> {
        let Some(channel) = self.channels.get_mut(shard) else { return Vec::new() };
        self.last += 1;
        let number = self.last;
        // A version is a timestamp, so this tells whether the value had expired by the time of its deletion.
        let has_expired =
            *op == Op::Del && previous_expiry.is_some_and(|previous_expiry| previous_expiry.is_past(upd.nanos()));
        let event = Event { number, key: key.clone(), op: op.clone(), upd, has_expired };
        let expires = op.value().and_then(Value::expires);
        channel.latest.insert(key.clone(), Latest { number, ballot, upd, expires });
        self.bytes += event.cost();
        channel.events.push_back(event);
        self.order.push_back(shard.clone());
        // Notify the key watches, and the watchers that had read everything. The others will reach this event as they read on.
        let mut notifiers: Vec<_> = self.key_watches.of_key(shard, key).collect();
        for id in channel.index.of(key.as_str()) {
            if let Some(watcher) = self.watchers.get_mut(&id)
                && watcher.next.is_none()
            {
                watcher.next = Some(number);
                notifiers.push(watcher.notifier.clone());
            }
        }
        while self.order.len() > self.bounds.events_max || self.bytes > self.bounds.bytes_max {
            self.drop_oldest();
        }
        notifiers
    }

    /// Withholds the shard's events from now on, or releases them. Returns the notifiers of the watchers that may have waited for
    /// that.
    pub(super) fn hold(&mut self, shard: &ShardId, is_held: bool) -> Vec<B> {
        match is_held {
            true => self.held_after.insert(shard.clone(), self.last),
            false => self.held_after.remove(shard),
        };
        if is_held || !self.is_watched(shard) {
            return Vec::new();
        }
        let waits = |watcher: &&Watcher<B>| watcher.next.is_some() && watcher.shard == *shard;
        self.watchers.values().filter(waits).map(|watcher| watcher.notifier.clone()).collect()
    }

    fn drop_oldest(&mut self) {
        let Some(channel) = self.order.pop_front().and_then(|shard| self.channels.get_mut(&shard)) else { return };
        let Some(event) = channel.events.pop_front() else { return };
        self.bytes -= event.cost();
        channel.floor = event.number;
        if channel.latest.get(&event.key).is_some_and(|latest| latest.number == event.number) {
            channel.latest.remove(&event.key);
        }
    }

    /// Handles a possible, unknown change of a key: its watchers start over, and so do those with unread events in this
    /// shard.
    pub(super) fn invalidate_key(&mut self, shard: &ShardId, key: &Key) -> Vec<B> {
        self.drop_history(shard);
        let Some(channel) = self.channels.get(shard) else { return Vec::new() };
        let ids: Vec<_> = channel.index.of(key.as_str()).collect();
        self.mark_lost(ids).into_iter().chain(self.key_watches.of_key(shard, key)).collect()
    }

    /// Any key of the shard may have changed: all its watchers begin again.
    pub(super) fn reset_watchers(&mut self, shard: &ShardId) -> Vec<B> {
        self.drop_history(shard);
        let of_shard = self.watchers.iter().filter(|(_, watcher)| watcher.shard == *shard);
        let ids: Vec<_> = of_shard.map(|(id, _)| *id).collect();
        self.mark_lost(ids).into_iter().chain(self.key_watches.of_shard(shard)).collect()
    }

    /// Drops a shard's events because its history is incomplete. No watcher can resume from an earlier position.
    fn drop_history(&mut self, shard: &ShardId) {
        self.last += 1;
        self.forget_events(shard);
        if let Some(channel) = self.channels.get_mut(shard) {
            channel.floor = self.last;
        }
    }

    /// Marks these watchers as having missed a change, and returns their notifiers.
    fn mark_lost(&mut self, ids: Vec<WatcherId>) -> Vec<B> {
        let mut notifiers = Vec::new();
        for id in ids {
            if let Some(watcher) = self.watchers.get_mut(&id) {
                watcher.is_lost = true;
                notifiers.push(watcher.notifier.clone());
            }
        }
        notifiers
    }

    fn forget_events(&mut self, shard: &ShardId) {
        let Some(channel) = self.channels.get_mut(shard) else { return };
        channel.latest.clear();
        // Skip the pass over all shards' events: it is long, and this may run for every frame.
        if channel.events.is_empty() {
            return;
        }
        self.bytes -= channel.events.drain(..).map(|event| event.cost()).sum::<usize>();
        self.order.retain(|other| other != shard);
    }

    /// Adds a watcher of the keys of `shard` under any of `prefixes`. Returns true if it resumes after `since`. Otherwise
    /// it starts now, and has missed earlier events. Its shard's events are kept from now on.
    pub(super) fn watch(
        &mut self,
        shard: &ShardId,
        prefixes: Vec<String>,
        since: Option<u64>,
        notifier: B,
    ) -> Result<(WatcherId, bool), Full> {
        if self.watchers.len() >= self.bounds.watchers_max {
            return Err(Full { what: "watchers", max: self.bounds.watchers_max });
        }
        let floor = self.enter_channel(shard)?;
        self.next_watcher += 1;
        let id = WatcherId(self.next_watcher);
        let watcher = Watcher { shard: shard.clone(), prefixes: Vec::new(), next: None, is_lost: false, notifier };
        self.watchers.insert(id, watcher);
        let resumed = since.filter(|since| (floor..=self.last).contains(since));
        if let Err(full) = self.set_prefixes(id, prefixes) {
            self.leave(id, Duration::ZERO);
            return Err(full);
        }
        if let Some(since) = resumed {
            self.rewind(id, since);
        }
        Ok((id, resumed.is_some()))
    }

    /// Adds a key watch: `notifier` is returned with every change of the key.
    pub(super) fn add_key_watch(&mut self, shard: &ShardId, key: &Key, notifier: B) -> Result<KeyWatchId, Full> {
        if self.key_watches.len_of(&shard.org) >= self.bounds.key_watches_max / 2 {
            return Err(Full { what: "keys with blocked clients of one org", max: self.bounds.key_watches_max / 2 });
        }
        if self.key_watches.len() >= self.bounds.key_watches_max {
            return Err(Full { what: "keys with blocked clients", max: self.bounds.key_watches_max });
        }
        self.enter_channel(shard)?;
        Ok(self.key_watches.add(shard, key, notifier))
    }

    pub(super) fn remove_key_watch(&mut self, shard: &ShardId, key: &Key, id: KeyWatchId, now: Duration) {
        self.key_watches.remove(shard, key, id);
        self.leave_channel(shard, now);
    }

    /// Counts one more watcher or key watch of the shard. Returns the channel's floor.
    fn enter_channel(&mut self, shard: &ShardId) -> Result<u64, Full> {
        if !self.channels.contains_key(shard) {
            if self.channels.len() >= self.bounds.shards_max {
                self.drop_longest_idle()?;
            }
            // Put the new floor above every earlier event number, so that no watcher resumes from a time when changes were not recorded.
            self.last += 1;
        }
        let channel =
            self.channels.entry(shard.clone()).or_insert_with(|| Channel { floor: self.last, ..Channel::default() });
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
        let missed = channel.events.partition_point(|event| event.number <= since);
        watcher.next = channel.events.get(missed).map(|event| event.number);
    }

    /// Replaces a watcher's prefixes.
    pub(super) fn set_prefixes(&mut self, id: WatcherId, prefixes: Vec<String>) -> Result<(), Full> {
        let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(()) };
        let Some(channel) = self.channels.get_mut(&watcher.shard) else { return Ok(()) };
        let wanted = self.prefixes - watcher.prefixes.len() + prefixes.len();
        if wanted > self.bounds.prefixes_max {
            return Err(Full { what: "watched prefixes", max: self.bounds.prefixes_max });
        }
        self.prefixes = wanted;
        // Usually only one of many prefixes is added or removed, so the others stay in the index.
        let is_same = |(old, new): &(&String, &String)| old == new;
        let head = watcher.prefixes.iter().zip(&prefixes).take_while(is_same).count();
        let (old, new) = (watcher.prefixes.iter().skip(head).rev(), prefixes.iter().skip(head).rev());
        let tail = old.clone().zip(new.clone()).take_while(is_same).count();
        old.skip(tail).for_each(|prefix| channel.index.remove(prefix, id));
        new.skip(tail).for_each(|prefix| channel.index.add(prefix, id));
        watcher.prefixes = prefixes;
        Ok(())
    }

    /// Restarts a watcher at this moment, skipping what it has missed. Returns the number of the latest event.
    pub(super) fn begin_now(&mut self, id: WatcherId) -> u64 {
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.next = None;
            watcher.is_lost = false;
        }
        self.last
    }

    /// Whether [`Ring::take`] has events or an error to return.
    pub(super) fn is_pending(&self, id: WatcherId) -> bool {
        let has_next = |watcher: &Watcher<B>| {
            watcher.next.is_some_and(|next| self.held_after.get(&watcher.shard).is_none_or(|last| next <= *last))
        };
        self.is_closed || self.watchers.get(&id).is_none_or(|watcher| has_next(watcher) || watcher.is_lost)
    }

    /// The next events that concern a watcher: at most `events_max`, and no further one once they have `bytes_max` bytes
    /// of keys and values together.
    pub(super) fn take(&mut self, id: WatcherId, events_max: usize, bytes_max: usize) -> Result<Taken, Cut> {
        if self.is_closed {
            return Err(Cut::Stopping);
        }
        let Some(watcher) = self.watchers.get_mut(&id) else { return Err(Cut::Lost) };
        let Some(channel) = self.channels.get(&watcher.shard) else { return Err(Cut::Lost) };
        if watcher.is_lost {
            return Err(Cut::Lost);
        }
        let Some(next) = watcher.next else {
            return Ok(Taken { events: Vec::new(), upto: self.last, more: false });
        };
        // The watcher's next event has been evicted.
        if next <= channel.floor {
            return Err(Cut::Overrun);
        }
        let start = channel.events.partition_point(|event| event.number < next);
        let (mut events, mut bytes, mut upto) = (Vec::new(), 0, next - 1);
        let mut rest = channel.events.range(start..).peekable();
        // Read on from there, but not into withheld events. `upto` advances over events of other prefixes too.
        let last = self.held_after.get(&watcher.shard).copied().unwrap_or(self.last);
        let given_out = std::iter::from_fn(|| rest.next_if(|event| event.number <= last));
        for event in given_out.take(SCAN_EVENTS_MAX) {
            upto = event.number;
            if watcher.prefixes.iter().any(|prefix| event.key.as_str().starts_with(prefix.as_str())) {
                bytes += event.bytes();
                events.push(event.clone());
                if events.len() >= events_max || bytes >= bytes_max {
                    break;
                }
            }
        }
        watcher.next = rest.next().map(|event| event.number);
        let more = watcher.next.is_some_and(|next| next <= last);
        Ok(Taken { events, upto: if watcher.next.is_some() { upto } else { self.last }, more })
    }

    /// Removes a watcher at `now`.
    pub(super) fn leave(&mut self, id: WatcherId, now: Duration) {
        // Giving prefixes back never fails.
        let _ = self.set_prefixes(id, Vec::new());
        if let Some(watcher) = self.watchers.remove(&id) {
            self.leave_channel(&watcher.shard, now);
        }
    }

    /// Drops the events of shards that nobody has watched for long.
    pub(super) fn expire(&mut self, now: Duration) {
        let kept_for = self.bounds.kept_for;
        let is_over = |channel: &Channel| channel.watchers == 0 && now.saturating_sub(channel.idle_since) >= kept_for;
        let over: Vec<_> = self.channels.iter().filter(|(_, c)| is_over(c)).map(|(shard, _)| shard.clone()).collect();
        for shard in over {
            self.drop_channel(&shard);
        }
    }

    /// Drops the channel that has been without watchers for the longest time. Fails if all are watched.
    fn drop_longest_idle(&mut self) -> Result<(), Full> {
        let idle = self.channels.iter().filter(|(_, channel)| channel.watchers == 0);
        let longest = idle.min_by_key(|(shard, channel)| (channel.idle_since, *shard)).map(|(shard, _)| shard.clone());
        let shard = longest.ok_or(Full { what: "watched shards", max: self.bounds.shards_max })?;
        self.drop_channel(&shard);
        Ok(())
    }

    fn drop_channel(&mut self, shard: &ShardId) {
        self.forget_events(shard);
        self.channels.remove(shard);
    }

    /// Ends all current and future watches. Returns all their notifiers.
    pub(super) fn close(&mut self) -> Vec<B> {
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
impl<B> Ring<B> {
    /// The number of events and their cost. Asserts that a recount matches the running totals.
    pub(super) fn audit(&self) -> RingTotals {
        let events = || self.channels.values().flat_map(|channel| &channel.events);
        let cost = events().map(Event::cost).sum();
        assert_eq!((self.order.len(), self.bytes), (events().count(), cost));
        let latest: usize = self.channels.values().map(|channel| channel.latest.len()).sum();
        assert!(latest <= self.order.len(), "{latest} keys remembered of {} events", self.order.len());
        RingTotals { events: self.order.len(), bytes: cost }
    }
}
