//! A shard's changes as Redis' keyspace notifications.
//!
//! | channel | message | when |
//! | --- | --- | --- |
//! | `__keyspace@0__:<key>` | an event, such as `set`, `del` or `expired` | that happened to this key |
//! | `__keyevent@0__:<event>` | the key | that happened to any key of the connection's shard |
//!
//! A value is reported under Redis' event names, such as `hset` or `expire`, if its record carries them. Otherwise a string is a `set`, and
//! a collection a `restore`. For commands that were committed as one record, each name is reported once. A deletion is a `del`, unless the
//! feed knows another cause.
//!
//! The 0 is the database. A pattern that does not name a database reports on the selected one.
//!
//! A subscription stays with the shard that the connection had selected when it subscribed. The exception is a connection that has logged
//! in to a whole org, as the user `<org>/*`. There a key such as `wf/mail/1` lives in the namespace that its second segment names (`mail`),
//! so a channel or pattern that spells out such a key watches that namespace.
//!
//! As in Redis, changes made before a subscription are not reported to it, and a subscriber that reads too slowly is disconnected. So is one
//! whose node was cut off. If the node has missed changes otherwise, as by a voter's crash, subscriptions go on. A connection that has
//! subscribed to [`GAP_CHANNEL`] is told there in both cases, and stays.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Notify;

use super::args::{Refusal, database};
use super::key_encoding::{decode_key, encode_key};
use super::keyspace::Keyspace;
use super::reply::Reply;
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Budget, ITEM_STEPS, SLICE_STEPS, TimeSlice};
use crate::api::error::{ApiError, Written};
use crate::api::execution::watch::PORTION_BYTES_SOFT_MAX;
use crate::api::glob::{self, Glob};
use crate::api::messages::TopicKind;
use crate::store::feed::{DeletionCause, Event, EventBatch, EventDetails, Watch, WatchEnd};
use crate::store::update::Op;
use crate::types::{KeyspaceEvents, ShardId};

/// The most channels and patterns of one connection that can match keyspace notifications.
const SUBSCRIPTIONS_MAX: usize = 256;
/// The most messages that one chunk of changes expands to before they are sent. A change may be reported once for each subscription.
const CHUNK_MESSAGES_SOFT_MAX: usize = 512;
/// The store filters changes by a key prefix of at most this length, because all of a connection's prefixes are registered again when
/// one of them changes.
const PREFIX_BYTES_MAX: usize = 256;
/// The most steps (units of CPU work, about a nanosecond each) that matching one pattern against one key may take. Keys of up to 4 KiB
/// never reach this.
const MATCH_STEPS_MAX: usize = 16 * SLICE_STEPS;

/// Its message is the number of the database in which events may have been missed.
pub(super) const GAP_CHANNEL: &[u8] = b"__outrigger__:gap";

const KEYSPACE: &str = "__keyspace@";
const KEYEVENT: &str = "__keyevent@";
/// The events that are not among [`KeyspaceEvents::NAMES`].
const DELETION_EVENTS: [&str; 3] = ["del", "expired", "evicted"];

/// A shard, and the database number that appears in its channel names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ShardAndDatabase {
    shard: ShardId,
    database: u8,
}

/// One subscribed channel or pattern: which changes it can match.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Subscription {
    location: ShardAndDatabase,
    /// Only changes of keys with this prefix can match.
    prefix: String,
    /// The compiled pattern. Empty for a channel.
    glob: Glob,
    /// The number of the feed's last event before it began.
    since: u64,
}

impl Subscription {
    fn may_get(&self, notification: &Notification) -> bool {
        self.location == notification.location && self.since < notification.number
    }
}

/// A notification, to be sent to every subscription that it matches.
#[derive(Debug)]
struct Notification {
    location: ShardAndDatabase,
    channel: Vec<u8>,
    message: Vec<u8>,
    /// The number of its event.
    number: u64,
    /// The last pattern that was tried, if the time slice ended before all were tried.
    last_tried_pattern: Option<Bytes>,
}

/// The subscriptions of a connection that can match keyspace notifications.
#[derive(Debug, Default)]
pub(super) struct Notifications {
    channels: BTreeMap<Bytes, Subscription>,
    patterns: BTreeMap<Bytes, Subscription>,
    /// One watch on the change feed for each shard that a subscription needs.
    watches: BTreeMap<ShardAndDatabase, Watch>,
    /// The pending notifications: those of one chunk of changes from each watch.
    pending: VecDeque<Notification>,
    /// The databases in which events were missed, until the connection takes them.
    pub(super) gaps: BTreeSet<u8>,
}

impl Notifications {
    fn len(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    /// Whether `name` is subscribed to here. `kind` says if it is a channel, a pattern, or a channel of `SSUBSCRIBE`, which never matches.
    pub(super) fn has(&mut self, kind: TopicKind, name: &Bytes) -> bool {
        kind != TopicKind::ShardChannel && self.subscriptions_mut(kind).contains_key(name)
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = &ShardId> {
        self.watches.keys().map(|location| &location.shard)
    }

    /// Notes a gap in each watched database. A connection that has only channels is told of database 0.
    pub(super) fn note_gap_everywhere(&mut self) {
        self.gaps.extend(self.watches.keys().map(|location| location.database));
        self.gaps.extend(self.watches.is_empty().then_some(0));
    }

    fn subscriptions_mut(&mut self, kind: TopicKind) -> &mut BTreeMap<Bytes, Subscription> {
        if kind == TopicKind::Pattern { &mut self.patterns } else { &mut self.channels }
    }

    /// Subscribes to all `names` that can match keyspace notifications, or on an error to none. `notifier` is notified when there are
    /// changes.
    pub(super) fn subscribe<'a>(
        &mut self,
        kind: TopicKind,
        names: impl Iterator<Item = &'a Bytes>,
        keyspace: &Keyspace,
        caller: &Caller,
        notifier: &Arc<Notify>,
    ) -> Result<(), Refusal> {
        // Parse each name that can match, and check the limit, before anything is changed.
        let (mut count, mut added) = (self.len(), BTreeMap::new());
        for name in names.filter(|_| kind != TopicKind::ShardChannel) {
            if !added.contains_key(name)
                && let Some(subscription) = parse_subscription(kind, name, keyspace)?
            {
                let before = self.subscriptions_mut(kind).get(name);
                count += usize::from(before.is_none());
                let since = before.map_or_else(|| caller.service().feed().position().number, |before| before.since);
                added.insert(name.clone(), Subscription { since, ..subscription });
            }
            if count > SUBSCRIPTIONS_MAX {
                let why = format!(
                    "a connection may have {SUBSCRIPTIONS_MAX} subscriptions that match keyspace notifications; use a pattern for many"
                );
                return Err(ApiError::Busy(why).into());
            }
        }
        if added.is_empty() {
            return Ok(());
        }
        // Add the subscriptions, and keep what they replace, to roll back if the store refuses the watches.
        let before: Vec<_> = added
            .into_iter()
            .map(|(name, subscription)| (name.clone(), self.subscriptions_mut(kind).insert(name, subscription)))
            .collect();
        let Err(why) = self.sync_watches(caller, notifier) else { return Ok(()) };
        for (name, subscription) in before {
            match subscription {
                Some(replaced) => self.subscriptions_mut(kind).insert(name, replaced),
                None => self.subscriptions_mut(kind).remove(&name),
            };
        }
        // The previous subscriptions are within the limits, so this cannot fail.
        let _ = self.sync_watches(caller, notifier);
        Err(why.into())
    }

    /// Ends the subscriptions that are not to be kept.
    pub(super) fn retain(
        &mut self,
        is_kept: impl Fn(TopicKind, &Bytes) -> bool,
        caller: &Caller,
        notifier: &Arc<Notify>,
    ) {
        let before = self.len();
        for kind in [TopicKind::Channel, TopicKind::Pattern] {
            self.subscriptions_mut(kind).retain(|name, _| is_kept(kind, name));
        }
        if self.len() < before {
            // Fewer subscriptions than before are always within the limits.
            let _ = self.sync_watches(caller, notifier);
        }
    }

    /// Watches what is subscribed to, and nothing else.
    fn sync_watches(&mut self, caller: &Caller, notifier: &Arc<Notify>) -> Result<(), ApiError> {
        let mut wanted: BTreeMap<ShardAndDatabase, Vec<String>> = BTreeMap::new();
        for subscription in self.channels.values().chain(self.patterns.values()) {
            wanted.entry(subscription.location.clone()).or_default().push(subscription.prefix.clone());
        }
        self.watches.retain(|location, _| wanted.contains_key(location));
        for (location, mut prefixes) in wanted {
            prefixes.sort_unstable();
            prefixes.dedup();
            let failed = |error| ApiError::from_store(error, Written::No);
            let watch = match self.watches.entry(location.clone()) {
                Entry::Occupied(known) => {
                    known.get().set_prefixes(prefixes).map(|()| known.into_mut()).map_err(failed)?
                }
                Entry::Vacant(new) => new.insert(caller.watch_with_notifier(&location.shard, prefixes, notifier)?),
            };
            watch.set_subscriber();
            // The connection waits for this before it replies.
            caller.service().follow_prefixes(&location.shard, watch);
        }
        Ok(())
    }

    /// Writes the messages for some changes, until the time slice ends. Returns true if there may be more. An error ends all
    /// subscriptions.
    pub(super) fn deliver(
        &mut self,
        caller: &Caller,
        slice: &mut TimeSlice,
        reply: &mut Reply<'_>,
    ) -> Result<bool, ApiError> {
        let has_more = !self.pending.is_empty() || self.fill_pending(caller, slice)?;
        while !slice.is_overdrawn()
            && let Some(mut notification) = self.pending.pop_front()
        {
            notification.last_tried_pattern = self.write_notification(&notification, slice, reply)?;
            if notification.last_tried_pattern.is_some() {
                self.pending.push_front(notification);
            }
        }
        Ok(has_more || !self.pending.is_empty())
    }

    /// Takes a chunk of changes from each watch. Returns true if a watch has more.
    fn fill_pending(&mut self, caller: &Caller, slice: &mut TimeSlice) -> Result<bool, ApiError> {
        let mut has_more = false;
        // A change makes two notifications, by key and by event. Each may go to its channel and to every pattern.
        let events_max = (CHUNK_MESSAGES_SOFT_MAX / (2 * (self.watches.len() + self.patterns.len()).max(1))).max(1);
        slice.spend(self.len() * ITEM_STEPS);
        for (location, watch) in &self.watches {
            // The token may have been revoked in the meantime.
            caller.check_permission(Permission::Read(&location.shard))?;
            if watch.skip_gap() {
                caller.service().on_event_gap(&location.shard);
                self.gaps.insert(location.database);
            }
            let (EventBatch { events, more, .. }, details) =
                match watch.take_with_details(events_max, PORTION_BYTES_SOFT_MAX) {
                    // The gap has opened just now, and the next call skips it.
                    Err(WatchEnd::Lost) => return Ok(true),
                    taken => taken?,
                };
            has_more |= more;
            for (event, details) in events.iter().zip(details).filter(|(_, details)| !details.is_unlogged) {
                self.pending.extend(
                    event_names(event, details)
                        .into_iter()
                        .flat_map(|event_name| notifications_of(location, event, event_name)),
                );
            }
        }
        Ok(has_more)
    }

    /// Writes a notification for each subscription that matches. If the time slice ends first, returns the last pattern that was tried.
    fn write_notification(
        &self,
        notification: &Notification,
        slice: &mut TimeSlice,
        reply: &mut Reply<'_>,
    ) -> Result<Option<Bytes>, ApiError> {
        let (name, message) = (&*notification.channel, &*notification.message);
        slice.spend(ITEM_STEPS + name.len());
        if notification.last_tried_pattern.is_none()
            && self.channels.get(name).is_some_and(|subscription| subscription.may_get(notification))
        {
            reply.push_header(3);
            [b"message", name, message].iter().for_each(|part| reply.bulk(part));
        }
        let from = notification.last_tried_pattern.clone().map_or(Bound::Unbounded, Bound::Excluded);
        for (pattern, subscription) in
            self.patterns.range((from, Bound::Unbounded)).filter(|(_, subscription)| subscription.may_get(notification))
        {
            let budget = Budget::of_steps(MATCH_STEPS_MAX);
            let too_costly = |_| {
                ApiError::TooLarge(format!(
                    "a pattern took more than {MATCH_STEPS_MAX} steps over one key: use a simpler one"
                ))
            };
            if subscription.glob.matches(name, &budget).map_err(too_costly)? {
                reply.push_header(4);
                [b"pmessage", &**pattern, name, message].iter().for_each(|part| reply.bulk(part));
            }
            slice.spend(MATCH_STEPS_MAX - budget.steps_left());
            if slice.is_overdrawn() {
                return Ok(Some(pattern.clone()));
            }
        }
        Ok(None)
    }
}

/// The shards on whose changes these channels or patterns report.
pub(super) fn reported_shards<'a>(
    kind: TopicKind,
    names: impl Iterator<Item = &'a Bytes>,
    keyspace: &Keyspace,
) -> BTreeSet<ShardId> {
    let subscriptions = names
        .filter(|_| kind != TopicKind::ShardChannel)
        .filter_map(|name| parse_subscription(kind, name, keyspace).ok()?);
    subscriptions.take(SUBSCRIPTIONS_MAX).map(|subscription| subscription.location.shard).collect()
}

/// The Redis event names under which a change is reported.
fn event_names(event: &Event, details: EventDetails) -> Vec<&'static str> {
    // A value's `keyspace_events` are the event names that its commands recorded. `NO_EVENT` stands for a change without a Redis event.
    match &event.op {
        Op::Put(value) if !value.keyspace_events().is_empty() => {
            let unreported = [KeyspaceEvents::NO_EVENT, KeyspaceEvents::DELETIONS_ARE_RENAMES];
            value.keyspace_events().names().filter(|name| !unreported.contains(name)).collect()
        }
        // Not `set`, because listeners react to that with `GET`.
        Op::Put(value) if value.is_collection() => vec!["restore"],
        Op::Put(_) => vec!["set"],
        Op::Del if event.has_expired => vec!["expired"],
        Op::Del => match details.deletion_cause {
            Some(DeletionCause::Renamed) => vec!["rename_from"],
            Some(DeletionCause::Evicted) => vec!["evicted"],
            Some(DeletionCause::OnlyRead) => Vec::new(),
            None => vec!["del"],
        },
    }
}

/// The two notifications of a change: one on the channel of its key, and one on the channel of the event `event_name`.
fn notifications_of(location: &ShardAndDatabase, event: &Event, event_name: &str) -> [Notification; 2] {
    let key = &*decode_key(&event.key);
    let notification = |family: &str, channel_suffix: &[u8], message: &[u8]| Notification {
        location: location.clone(),
        channel: [channel_prefix(family, location.database).as_bytes(), channel_suffix].concat(),
        message: message.to_owned(),
        number: event.number,
        last_tried_pattern: None,
    };
    [notification(KEYSPACE, key, event_name.as_bytes()), notification(KEYEVENT, event_name.as_bytes(), key)]
}

fn channel_prefix(family: &str, database: u8) -> String {
    format!("{family}{database}__:")
}

/// The database that the beginning of a channel names: 3 for `__keyspace@3__:`.
fn named_database(literal: &[u8]) -> Option<u8> {
    let rest = [KEYSPACE, KEYEVENT].iter().find_map(|family| literal.strip_prefix(family.as_bytes()))?;
    database(rest.split(|byte| *byte == b'_').next()?).ok()
}

/// Finds the shard and the keys that the channel or pattern `name` reports on, for a connection with this keyspace. `None` if it cannot
/// match any keyspace notification.
fn parse_subscription(kind: TopicKind, name: &[u8], keyspace: &Keyspace) -> Result<Option<Subscription>, Refusal> {
    // `literal` is the part before any wildcard. Every notification channel begins with `_`.
    let literal = if kind == TopicKind::Pattern { glob::literal_prefix(name) } else { name.to_vec() };
    if literal.first().is_some_and(|first| *first != b'_') {
        return Ok(None);
    }
    let database = named_database(&literal).unwrap_or(keyspace.database());
    let keyspace = keyspace.select(database)?;
    let [by_key, by_event] = [KEYSPACE, KEYEVENT].map(|family| channel_prefix(family, database));
    let new_subscription = |shard, prefix: &str| Subscription {
        location: ShardAndDatabase { shard, database },
        prefix: prefix.split_at(prefix.floor_char_boundary(PREFIX_BYTES_MAX)).0.to_owned(),
        glob: if kind == TopicKind::Pattern { Glob::new(name) } else { Glob::default() },
        since: 0,
    };
    // The name is in `__keyspace@N__:`, so it gives a key, or a prefix of keys, and only those are watched.
    if let Some(key) = literal.strip_prefix(by_key.as_bytes()) {
        if kind == TopicKind::Channel {
            let key = encode_key(key, crate::types::KEY_BYTES_LIMIT).map_err(ApiError::from)?;
            let shard = keyspace.shard_of(key.as_str())?.into_owned();
            return Ok(Some(new_subscription(shard, key.as_str())));
        }
        let (shard, prefix) = keyspace.shard_and_prefix(key)?;
        return Ok(Some(new_subscription(shard, &prefix)));
    }
    // Otherwise all keys of the shard are watched, if the name can match an event's channel or, as `__key*` does, any key's channel.
    let can_match = |channel: &str| {
        if kind == TopicKind::Pattern {
            channel.as_bytes().starts_with(&literal)
        } else {
            literal == channel.as_bytes()
        }
    };
    let is_event =
        DELETION_EVENTS.iter().chain(KeyspaceEvents::NAMES).any(|event| can_match(&format!("{by_event}{event}")));
    let may_be_keyspace = kind == TopicKind::Pattern && by_key.as_bytes().starts_with(&literal);
    Ok((is_event || may_be_keyspace).then(|| new_subscription(keyspace.shard.clone(), "")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The namespace and the key prefix that a subscription of the user `acme/*` watches.
    fn watched_by(kind: TopicKind, name: &str) -> Option<(String, String)> {
        let keyspace = Keyspace::of_user(b"acme/*").unwrap().unwrap();
        let subscription = parse_subscription(kind, name.as_bytes(), &keyspace).ok()??;
        Some((subscription.location.shard.namespace.to_string(), subscription.prefix))
    }

    #[test]
    fn a_subscription_watches_the_namespace_and_prefix_that_it_names() {
        // U+FDD0 followed by `empty` is how the empty key is stored. There is no database 16. Some event names begin with `x`, such as
        // `xadd`, but none with `y`.
        let watches = |namespace: &str, prefix: &str| Some((namespace.to_owned(), prefix.to_owned()));
        for (kind, name, expected) in [
            (TopicKind::Channel, "__keyspace@0__:a", watches("default", "a")),
            (TopicKind::Channel, "__keyspace@0__:a*", watches("default", "a*")),
            (TopicKind::Channel, "__keyspace@0__:wf/mail/1", watches("mail", "wf/mail/1")),
            (TopicKind::Channel, "__keyspace@0__:", watches("default", "\u{fdd0}empty")),
            (TopicKind::Channel, "__keyspace@1__:a", watches("default.1", "a")),
            (TopicKind::Channel, "__keyspace@16__:a", None),
            (TopicKind::Channel, "__keyevent@0__:set", watches("default", "")),
            (TopicKind::Channel, "__keyevent@0__:del", watches("default", "")),
            (TopicKind::Channel, "__keyevent@0__:expired", watches("default", "")),
            (TopicKind::Channel, "news", None),
            (TopicKind::Pattern, "__keyspace@0__:a*", watches("default", "a")),
            (TopicKind::Pattern, "__keyspace@0__:wf/mail/*", watches("mail", "wf/mail/")),
            (TopicKind::Pattern, "__keyspace@0__:wf/ma*", watches("default", "wf/ma")),
            (TopicKind::Pattern, "__keyspace@0__:a\\*", watches("default", "a*")),
            (TopicKind::Pattern, "__key*", watches("default", "")),
            (TopicKind::Pattern, "*", watches("default", "")),
            (TopicKind::Pattern, "__keyevent@0__:*", watches("default", "")),
            (TopicKind::Pattern, "__keyevent@0__:s?t", watches("default", "")),
            (TopicKind::Pattern, "__keyevent@0__:x*", watches("default", "")),
            (TopicKind::Pattern, "__keyevent@0__:y*", None),
            (TopicKind::Pattern, "news*", None),
        ] {
            assert_eq!(watched_by(kind, name), expected, "{kind:?} {name}");
        }
    }
}
