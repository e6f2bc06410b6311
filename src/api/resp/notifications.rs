//! A shard's changes as Redis' keyspace notifications.
//!
//! | channel | message | when |
//! | --- | --- | --- |
//! | `__keyspace@0__:<key>` | `set`, `del` or `expired` | this key was written, deleted, or has expired |
//! | `__keyevent@0__:set`, `…:del`, `…:expired` | the key | that happened to any key of the connection's shard |
//!
//! A change of a collection is reported under Redis' event name, such as `hset` or `lpop`, if its record carries the name, and as
//! `restore` otherwise. For commands that were committed as one record, each name is reported once.
//!
//! The 0 is the database. A pattern that does not name a database reports on the selected one.
//!
//! A subscription stays with the shard that the connection had selected when it subscribed. After a login as `<org>/*`, a channel or
//! pattern whose key names a namespace (`wf/mail/…`, see `keyspace.rs`) stays with that namespace. As in Redis, changes made while no
//! client is subscribed are not reported later, and a subscriber that reads too slowly is disconnected.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Notify;

use super::args::{Refusal, database};
use super::key_encoding::{bytes_of, key_of};
use super::keyspace::Keyspace;
use super::reply::Reply;
use crate::api::access::Want;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Budget, ITEM_STEPS, SLICE_STEPS, Slice};
use crate::api::error::{ApiError, Written};
use crate::api::execution::watch::PORTION_BYTES_SOFT_MAX;
use crate::api::glob::{self, Glob};
use crate::api::messages::TopicKind;
use crate::store::feed::{Event, Taken, Watch};
use crate::store::update::Op;
use crate::types::{Causes, ShardId};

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

const KEYSPACE: &str = "__keyspace@";
const KEYEVENT: &str = "__keyevent@";
const EVENTS: [&str; 3] = ["set", "del", "expired"];

/// A shard, and the database number that appears in its channel names. Unrelated to the origin node of a write.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Origin {
    shard: ShardId,
    database: u8,
}

/// Where the changes come from that one channel or pattern reports.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Source {
    origin: Origin,
    /// Only changes of keys with this prefix can match.
    prefix: String,
    /// The compiled pattern. Empty for a channel.
    glob: Glob,
}

/// A notification, to be sent to every subscription that it matches.
#[derive(Debug)]
struct Notice {
    origin: Origin,
    channel: Vec<u8>,
    message: Vec<u8>,
    /// The last pattern that was tried, if the time slice ended before all were tried.
    after: Option<Bytes>,
}

/// The subscriptions of a connection that can match keyspace notifications.
#[derive(Debug, Default)]
pub(super) struct Notifications {
    channels: BTreeMap<Bytes, Source>,
    patterns: BTreeMap<Bytes, Source>,
    watches: BTreeMap<Origin, Watch>,
    /// The pending notifications: those of one chunk of changes from each watch.
    notices: VecDeque<Notice>,
}

impl Notifications {
    fn len(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    /// Whether `name` is subscribed to here. `by` says if it is a channel, a pattern, or a channel of `SSUBSCRIBE`, which never matches.
    pub(super) fn has(&mut self, by: TopicKind, name: &Bytes) -> bool {
        by != TopicKind::ShardChannel && self.of(by).contains_key(name)
    }

    fn of(&mut self, by: TopicKind) -> &mut BTreeMap<Bytes, Source> {
        if by == TopicKind::Pattern { &mut self.patterns } else { &mut self.channels }
    }

    /// Subscribes to all `names` that can match keyspace notifications, or on an error to none. `notifier` is notified when there are
    /// changes.
    pub(super) fn subscribe<'a>(
        &mut self,
        by: TopicKind,
        names: impl Iterator<Item = &'a Bytes>,
        keyspace: &Keyspace,
        caller: &Caller,
        notifier: &Arc<Notify>,
    ) -> Result<(), Refusal> {
        // Find the source of each name that can match, and check the limit, before anything is changed.
        let (mut count, mut sources) = (self.len(), BTreeMap::new());
        for name in names.filter(|_| by != TopicKind::ShardChannel) {
            if !sources.contains_key(name)
                && let Some(source) = source(by, name, keyspace)?
            {
                count += usize::from(!self.of(by).contains_key(name));
                sources.insert(name.clone(), source);
            }
            if count > SUBSCRIPTIONS_MAX {
                let why = format!(
                    "a connection may have {SUBSCRIPTIONS_MAX} subscriptions that match keyspace notifications; use a pattern for many"
                );
                return Err(ApiError::Busy(why).into());
            }
        }
        if sources.is_empty() {
            return Ok(());
        }
        // Add the subscriptions, and keep what they replace, to roll back if the store refuses the watches.
        let before: Vec<_> =
            sources.into_iter().map(|(name, source)| (name.clone(), self.of(by).insert(name, source))).collect();
        let Err(why) = self.watch(caller, notifier) else { return Ok(()) };
        for (name, source) in before {
            self.of(by).remove(&name);
            self.of(by).extend(source.map(|source| (name, source)));
        }
        // The previous subscriptions are within the limits, so this cannot fail.
        let _ = self.watch(caller, notifier);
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
        for by in [TopicKind::Channel, TopicKind::Pattern] {
            self.of(by).retain(|name, _| is_kept(by, name));
        }
        if self.len() < before {
            // Fewer subscriptions than before are always within the limits.
            let _ = self.watch(caller, notifier);
        }
    }

    /// Watches what is subscribed to, and nothing else.
    fn watch(&mut self, caller: &Caller, notifier: &Arc<Notify>) -> Result<(), ApiError> {
        let mut wanted: BTreeMap<Origin, Vec<String>> = BTreeMap::new();
        for source in self.channels.values().chain(self.patterns.values()) {
            wanted.entry(source.origin.clone()).or_default().push(source.prefix.clone());
        }
        self.watches.retain(|origin, _| wanted.contains_key(origin));
        for (origin, mut prefixes) in wanted {
            prefixes.sort_unstable();
            prefixes.dedup();
            let failed = |error| ApiError::from_store(error, Written::No);
            match self.watches.get(&origin) {
                Some(watch) => watch.set_prefixes(prefixes).map_err(failed)?,
                None => {
                    let watch = caller.subscribe(&origin.shard, prefixes, notifier)?;
                    self.watches.insert(origin, watch);
                }
            }
        }
        Ok(())
    }

    /// Writes the messages for some changes, until the time slice ends. Returns true if there may be more. An error ends all
    /// subscriptions.
    pub(super) fn deliver(
        &mut self,
        caller: &Caller,
        slice: &mut Slice,
        reply: &mut Reply<'_>,
    ) -> Result<bool, ApiError> {
        let has_more = !self.notices.is_empty() || self.take(caller, slice)?;
        while !slice.is_overdrawn()
            && let Some(mut notice) = self.notices.pop_front()
        {
            notice.after = self.write_notice(&notice, slice, reply)?;
            if notice.after.is_some() {
                self.notices.push_front(notice);
            }
        }
        Ok(has_more || !self.notices.is_empty())
    }

    /// Takes a chunk of changes from each watch. Returns true if a watch has more.
    fn take(&mut self, caller: &Caller, slice: &mut Slice) -> Result<bool, ApiError> {
        let mut has_more = false;
        // A change makes two notifications, by key and by event. Each may go to its channel and to every pattern.
        let events_max = (CHUNK_MESSAGES_SOFT_MAX / (2 * (self.watches.len() + self.patterns.len()).max(1))).max(1);
        slice.spend(self.len() * ITEM_STEPS);
        for (origin, watch) in &self.watches {
            // The token may have been revoked in the meantime.
            caller.check_permission(Want::Read(&origin.shard))?;
            let Taken { events, more, .. } = watch.take(events_max, PORTION_BYTES_SOFT_MAX)?;
            has_more |= more;
            for event in &events {
                self.notices.extend(event_names(event).into_iter().flat_map(|what| notices(origin, event, what)));
            }
        }
        Ok(has_more)
    }

    /// Writes a notification for each subscription that matches. If the time slice ends first, returns the last pattern that was tried.
    fn write_notice(
        &self,
        notice: &Notice,
        slice: &mut Slice,
        reply: &mut Reply<'_>,
    ) -> Result<Option<Bytes>, ApiError> {
        let (name, message) = (&*notice.channel, &*notice.message);
        slice.spend(ITEM_STEPS + name.len());
        if notice.after.is_none() && self.channels.get(name).is_some_and(|source| source.origin == notice.origin) {
            reply.push(3);
            [b"message", name, message].iter().for_each(|part| reply.bulk(part));
        }
        let from = notice.after.clone().map_or(Bound::Unbounded, Bound::Excluded);
        for (pattern, source) in
            self.patterns.range((from, Bound::Unbounded)).filter(|(_, source)| source.origin == notice.origin)
        {
            let budget = Budget::of_steps(MATCH_STEPS_MAX);
            let too_costly = |_| {
                ApiError::TooLarge(format!(
                    "a pattern took more than {MATCH_STEPS_MAX} steps over one key: use a simpler one"
                ))
            };
            if source.glob.matches(name, &budget).map_err(too_costly)? {
                reply.push(4);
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

/// The Redis event names under which a change is reported.
fn event_names(event: &Event) -> Vec<&'static str> {
    // A value's `causes` are the event names that its commands recorded. `UNANNOUNCED` stands for a change without a Redis event.
    match &event.op {
        Op::Put(value) if value.causes().names().next().is_some() => {
            value.causes().names().filter(|name| *name != Causes::UNANNOUNCED).collect()
        }
        // Not `set`, because listeners react to that with `GET`.
        Op::Put(value) if value.is_collection() => vec!["restore"],
        Op::Put(_) => vec!["set"],
        Op::Del if event.has_expired => vec!["expired"],
        Op::Del => vec!["del"],
    }
}

/// The two notifications of a change: one on the channel of its key, and one on the channel of the event `what`.
fn notices(origin: &Origin, event: &Event, what: &str) -> [Notice; 2] {
    let key = &*bytes_of(&event.key);
    [(KEYSPACE, key, what.as_bytes()), (KEYEVENT, what.as_bytes(), key)].map(|(kind, subject, message)| Notice {
        origin: origin.clone(),
        channel: [channel_head(kind, origin.database).as_bytes(), subject].concat(),
        message: message.to_owned(),
        after: None,
    })
}

fn channel_head(kind: &str, database: u8) -> String {
    format!("{kind}{database}__:")
}

/// The database that the beginning of a channel names.
fn named_database(literal: &[u8]) -> Option<u8> {
    let rest = [KEYSPACE, KEYEVENT].iter().find_map(|kind| literal.strip_prefix(kind.as_bytes()))?;
    database(rest.split(|byte| *byte == b'_').next()?).ok()
}

/// The source of the changes that the channel or pattern `name` reports, on a connection with this keyspace. `None` if it cannot match any
/// keyspace notification.
fn source(by: TopicKind, name: &[u8], keyspace: &Keyspace) -> Result<Option<Source>, Refusal> {
    // `literal` is the part before any wildcard. Every notification channel begins with `_`.
    let literal = if by == TopicKind::Pattern { glob::literal_prefix(name) } else { name.to_vec() };
    if literal.first().is_some_and(|first| *first != b'_') {
        return Ok(None);
    }
    let database = named_database(&literal).unwrap_or(keyspace.database());
    let keyspace = keyspace.select(database)?;
    let [by_key, by_event] = [KEYSPACE, KEYEVENT].map(|kind| channel_head(kind, database));
    let source = |shard, prefix: &str| Source {
        origin: Origin { shard, database },
        prefix: prefix.split_at(prefix.floor_char_boundary(PREFIX_BYTES_MAX)).0.to_owned(),
        glob: if by == TopicKind::Pattern { Glob::new(name) } else { Glob::default() },
    };
    // The name is in `__keyspace@N__:`, so it gives a key, or a prefix of keys, and only those are watched.
    if let Some(key) = literal.strip_prefix(by_key.as_bytes()) {
        if by == TopicKind::Channel {
            let key = key_of(key, crate::types::KEY_BYTES_LIMIT).map_err(ApiError::from)?;
            let shard = keyspace.shard_of(key.as_str())?.into_owned();
            return Ok(Some(source(shard, key.as_str())));
        }
        let (shard, prefix) = keyspace.of_pattern(key)?;
        return Ok(Some(source(shard, &prefix)));
    }
    // Otherwise all keys of the shard are watched, if the name can match an event's channel or, as `__key*` does, any key's channel.
    let could_be = |channel: &str| {
        if by == TopicKind::Pattern { channel.as_bytes().starts_with(&literal) } else { literal == channel.as_bytes() }
    };
    let is_event = EVENTS.iter().chain(Causes::NAMES).any(|event| could_be(&format!("{by_event}{event}")));
    let may_be_keyspace = by == TopicKind::Pattern && by_key.as_bytes().starts_with(&literal);
    Ok((is_event || may_be_keyspace).then(|| source(keyspace.shard.clone(), "")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The namespace and the key prefix that a subscription of the user `acme/*` watches.
    fn found(by: TopicKind, name: &str) -> Option<(String, String)> {
        let keyspace = Keyspace::of_user(b"acme/*").unwrap().unwrap();
        let source = source(by, name.as_bytes(), &keyspace).ok()??;
        Some((source.origin.shard.namespace.to_string(), source.prefix))
    }

    #[test]
    fn a_subscription_watches_the_namespace_and_prefix_that_it_names() {
        // U+FDD0 followed by `empty` is how the empty key is stored. There is no database 16. Some event names begin with `x`, such as
        // `xadd`, but none with `y`.
        let at = |namespace: &str, prefix: &str| Some((namespace.to_owned(), prefix.to_owned()));
        for (by, name, expected) in [
            (TopicKind::Channel, "__keyspace@0__:a", at("default", "a")),
            (TopicKind::Channel, "__keyspace@0__:a*", at("default", "a*")),
            (TopicKind::Channel, "__keyspace@0__:wf/mail/1", at("mail", "wf/mail/1")),
            (TopicKind::Channel, "__keyspace@0__:", at("default", "\u{fdd0}empty")),
            (TopicKind::Channel, "__keyspace@1__:a", at("default.1", "a")),
            (TopicKind::Channel, "__keyspace@16__:a", None),
            (TopicKind::Channel, "__keyevent@0__:set", at("default", "")),
            (TopicKind::Channel, "__keyevent@0__:del", at("default", "")),
            (TopicKind::Channel, "__keyevent@0__:expired", at("default", "")),
            (TopicKind::Channel, "news", None),
            (TopicKind::Pattern, "__keyspace@0__:a*", at("default", "a")),
            (TopicKind::Pattern, "__keyspace@0__:wf/mail/*", at("mail", "wf/mail/")),
            (TopicKind::Pattern, "__keyspace@0__:wf/ma*", at("default", "wf/ma")),
            (TopicKind::Pattern, "__keyspace@0__:a\\*", at("default", "a*")),
            (TopicKind::Pattern, "__key*", at("default", "")),
            (TopicKind::Pattern, "*", at("default", "")),
            (TopicKind::Pattern, "__keyevent@0__:*", at("default", "")),
            (TopicKind::Pattern, "__keyevent@0__:s?t", at("default", "")),
            (TopicKind::Pattern, "__keyevent@0__:x*", at("default", "")),
            (TopicKind::Pattern, "__keyevent@0__:y*", None),
            (TopicKind::Pattern, "news*", None),
        ] {
            assert_eq!(found(by, name), expected, "{by:?} {name}");
        }
    }
}
