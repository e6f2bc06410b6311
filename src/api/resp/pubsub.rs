//! `SUBSCRIBE` and its like: a shard's changes as Redis' keyspace notifications.
//!
//! | channel | message | when |
//! | --- | --- | --- |
//! | `__keyspace@0__:<key>` | `set`, `del` or `expired` | this key was written, deleted, or has expired |
//! | `__keyevent@0__:set`, `…:del`, `…:expired` | the key | any key of the connection's shard was |
//!
//! The 0 is the database. A pattern that leaves it open tells of the selected one.
//!
//! A subscription stays with the shard that the connection had chosen when it was made; a channel or pattern that spells out
//! a key of the canonical layout, with the namespace that the key names. As in Redis, what happens while nobody is subscribed
//! is not told later, and a subscriber that reads too slowly is cut off.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Notify;

use super::args::{Refusal, database};
use super::glob::{self, Glob};
use super::keyspace::Keyspace;
use super::reply::Reply;
use super::spelling::{bytes_of, key_of};
use crate::api::access::Want;
use crate::api::budget::{Budget, ITEM_STEPS, SLICE_STEPS, Slice};
use crate::api::error::{ApiError, Written};
use crate::api::guest::Guest;
use crate::api::room::{BufferRoom, Share};
use crate::api::watch::PORTION_BYTES_SOFT_MAX;
use crate::store::feed::{Event, Taken, Watch};
use crate::store::update::Op;
use crate::types::ShardId;

/// The most channels and patterns of one connection.
const SUBSCRIPTIONS_MAX: usize = 256;
/// The most messages that a portion of changes becomes before they leave: a change may be told once for each subscription.
const PORTION_MESSAGES_SOFT_MAX: usize = 512;
/// The most memory for the subscriptions of all connections, beyond a small allowance for each.
pub(super) const ROOM_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The store picks changes by so much of a key's beginning at most, as all of a connection's prefixes are told anew when one changes.
const PREFIX_BYTES_MAX: usize = 256;
/// The most that one pattern may take over one key. None can take as much where keys have at most 4 KiB.
const MATCH_STEPS_MAX: usize = 16 * SLICE_STEPS;

const KEYSPACE: &str = "__keyspace@";
const KEYEVENT: &str = "__keyevent@";
const EVENTS: [&str; 3] = ["set", "del", "expired"];

/// Channels are named whole; patterns are Redis' globs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Channel,
    Pattern,
}

/// A change of what a connection is subscribed to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Pubsub {
    Subscribe(By, Vec<Bytes>),
    /// From all of them where none is named.
    Unsubscribe(By, Vec<Bytes>),
}

/// A shard, and the number that its channels have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Origin {
    shard: ShardId,
    database: u8,
}

/// Where to look for what one channel or pattern tells of.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Source {
    origin: Origin,
    prefix: String,
    /// Empty for a channel.
    glob: Glob,
}

/// A message, for every subscription that it matches.
#[derive(Debug)]
struct Notice {
    origin: Origin,
    channel: Vec<u8>,
    message: Vec<u8>,
    /// The last pattern that was tried, where a slice ended before all were.
    after: Option<Bytes>,
}

/// What one connection is subscribed to.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    channels: BTreeMap<Bytes, Source>,
    patterns: BTreeMap<Bytes, Source>,
    watches: BTreeMap<Origin, Watch>,
    /// Of one portion of changes of each watch.
    notices: VecDeque<Notice>,
    share: Option<Share>,
    /// Rings when there is something to deliver.
    pub(super) bell: Arc<Notify>,
    /// There may be something to deliver.
    pub(super) is_rung: bool,
}

impl Subscriptions {
    /// How many channels, and how many patterns.
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.channels.len(), self.patterns.len())
    }

    fn len(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Ends all of them.
    pub(super) fn clear(&mut self) {
        self.channels.clear();
        self.patterns.clear();
        self.watches.clear();
        self.notices.clear();
        self.share = None;
    }

    fn of(&mut self, by: By) -> &mut BTreeMap<Bytes, Source> {
        match by {
            By::Channel => &mut self.channels,
            By::Pattern => &mut self.patterns,
        }
    }

    /// Subscribes to all of `names`, each told of in `reply`; or to none of them.
    pub(super) fn subscribe(
        &mut self,
        by: By,
        names: Vec<Bytes>,
        keyspace: &Keyspace,
        guest: &Guest,
        room: &Arc<BufferRoom>,
        reply: &mut Reply<'_>,
    ) -> Result<(), Refusal> {
        let (mut count, mut sources) = (self.len(), BTreeMap::new());
        let mut new = BTreeSet::new();
        for name in &names {
            if !self.of(by).contains_key(name) && new.insert(name.clone()) && count + new.len() > SUBSCRIPTIONS_MAX {
                let why = format!("a connection may have {SUBSCRIPTIONS_MAX} subscriptions; use a pattern");
                return Err(ApiError::Busy(why).into());
            }
            if !sources.contains_key(name) {
                sources.insert(name.clone(), source(by, name, keyspace)?);
            }
        }
        let replace = |(name, source): (Bytes, Source)| Some((name.clone(), self.of(by).insert(name, source)?));
        let replaced: Vec<_> = sources.into_iter().filter_map(replace).collect();
        self.share.get_or_insert_with(|| room.share());
        if let Err(why) = self.watch(guest) {
            self.of(by).retain(|name, _| !new.contains(name));
            self.of(by).extend(replaced);
            // What there was before fits.
            let _ = self.watch(guest);
            return Err(why.into());
        }
        for name in names {
            count += usize::from(new.remove(&name));
            reply.push(3);
            reply.bulk(match by {
                By::Channel => b"subscribe",
                By::Pattern => b"psubscribe",
            });
            reply.bulk(&name);
            reply.count(count);
        }
        Ok(())
    }

    /// Ends the subscriptions to `names`, or to all of the kind; each is told of in `reply`.
    pub(super) fn unsubscribe(&mut self, by: By, names: Vec<Bytes>, guest: &Guest, reply: &mut Reply<'_>) {
        let names = if names.is_empty() { self.of(by).keys().cloned().collect() } else { names };
        let word: &[u8] = match by {
            By::Channel => b"unsubscribe",
            By::Pattern => b"punsubscribe",
        };
        if names.is_empty() {
            reply.push(3);
            reply.bulk(word);
            reply.nil();
            reply.count(self.len());
        }
        for name in names {
            self.of(by).remove(&name);
            reply.push(3);
            reply.bulk(word);
            reply.bulk(&name);
            reply.count(self.len());
        }
        // Fewer than before always fit.
        let _ = self.watch(guest);
    }

    /// Watches what is subscribed to, and nothing else.
    fn watch(&mut self, guest: &Guest) -> Result<(), ApiError> {
        let all = self.channels.iter().chain(&self.patterns);
        let bytes = all.map(|(name, source)| name.len() + source.prefix.len() + source.glob.bytes()).sum();
        if self.share.as_mut().is_some_and(|share| share.resize(bytes).is_err()) {
            return Err(ApiError::Busy(format!(
                "the subscriptions of all connections take up the {ROOM_BYTES_MAX} bytes that they may; use fewer or shorter patterns"
            )));
        }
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
                    let watch = guest.subscribe(&origin.shard, prefixes, &self.bell)?;
                    self.watches.insert(origin, watch);
                }
            }
        }
        Ok(())
    }

    /// Writes the messages of some changes, for as long as the slice lasts. An error is the end of all subscriptions.
    pub(super) fn deliver(&mut self, guest: &Guest, slice: &mut Slice, reply: &mut Reply<'_>) -> Result<(), ApiError> {
        if self.notices.is_empty() {
            self.take(guest, slice)?;
        }
        while !slice.is_overdrawn()
            && let Some(mut notice) = self.notices.pop_front()
        {
            notice.after = self.tell(&notice, slice, reply)?;
            if notice.after.is_some() {
                self.notices.push_front(notice);
            }
        }
        self.is_rung |= !self.notices.is_empty();
        Ok(())
    }

    /// Takes a portion of changes from each watch.
    fn take(&mut self, guest: &Guest, slice: &mut Slice) -> Result<(), ApiError> {
        self.is_rung = false;
        // By key and by event, each to its channel and to every pattern.
        let events_max = (PORTION_MESSAGES_SOFT_MAX / (2 * (self.watches.len() + self.patterns.len()).max(1))).max(1);
        slice.spend(self.len() * ITEM_STEPS);
        for (origin, watch) in &self.watches {
            // A token may have been taken back meanwhile.
            guest.check(Want::Read(&origin.shard))?;
            let Taken { events, more, .. } = watch.take(events_max, PORTION_BYTES_SOFT_MAX)?;
            self.is_rung |= more;
            self.notices.extend(events.iter().flat_map(|event| notices(origin, event)));
        }
        Ok(())
    }

    /// Tells the subscriptions that match. Where the slice ends first, returns the last pattern that was tried.
    fn tell(&self, notice: &Notice, slice: &mut Slice, reply: &mut Reply<'_>) -> Result<Option<Bytes>, ApiError> {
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

/// A change by its key, and by what happened.
fn notices(origin: &Origin, event: &Event) -> [Notice; 2] {
    let key = &*bytes_of(&event.key);
    let what = match event.op {
        Op::Put(_) => "set",
        Op::Del if event.has_expired => "expired",
        Op::Del => "del",
    };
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

/// Where to look for what `name` tells of, on a connection with this keyspace.
fn source(by: By, name: &[u8], keyspace: &Keyspace) -> Result<Source, Refusal> {
    let literal = match by {
        By::Channel => name.to_vec(),
        By::Pattern => glob::literal_prefix(name),
    };
    let database = named_database(&literal).unwrap_or(keyspace.database());
    let keyspace = keyspace.select(database)?;
    let [by_key, by_event] = [KEYSPACE, KEYEVENT].map(|kind| channel_head(kind, database));
    let source = |shard, prefix: &str| Source {
        origin: Origin { shard, database },
        prefix: prefix.split_at(prefix.floor_char_boundary(PREFIX_BYTES_MAX)).0.to_owned(),
        glob: if by == By::Pattern { Glob::new(name) } else { Glob::default() },
    };
    if let Some(key) = literal.strip_prefix(by_key.as_bytes()) {
        if by == By::Channel {
            let key = key_of(key, crate::types::KEY_BYTES_LIMIT).map_err(ApiError::from)?;
            let shard = keyspace.shard_of(key.as_str())?.into_owned();
            return Ok(source(shard, key.as_str()));
        }
        let (shard, prefix) = keyspace.of_pattern(key)?;
        return Ok(source(shard, &prefix));
    }
    let could_be = |channel: &str| match by {
        By::Channel => literal == channel.as_bytes(),
        By::Pattern => channel.as_bytes().starts_with(&literal),
    };
    let is_event = EVENTS.iter().any(|event| could_be(&format!("{by_event}{event}")));
    let may_be_keyspace = by == By::Pattern && by_key.as_bytes().starts_with(&literal);
    if is_event || may_be_keyspace {
        return Ok(source(keyspace.shard.clone(), ""));
    }
    let got = name.get(..name.len().min(128)).unwrap_or_default().escape_ascii();
    Err(Refusal::new(format!(
        "ERR there is no channel like '{got}': want {by_key}<key>, {by_event}set, {by_event}del or {by_event}expired, or a pattern of these"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(by: By, name: &str) -> Option<(String, String)> {
        let keyspace = Keyspace::of_user(b"acme/*").unwrap().unwrap();
        let source = source(by, name.as_bytes(), &keyspace).ok()?;
        Some((source.origin.shard.namespace.to_string(), source.prefix))
    }

    #[test]
    fn channels_and_patterns_say_where_to_look() {
        let at = |namespace: &str, prefix: &str| Some((namespace.to_owned(), prefix.to_owned()));
        for (by, name, expected) in [
            (By::Channel, "__keyspace@0__:a", at("default", "a")),
            (By::Channel, "__keyspace@0__:a*", at("default", "a*")),
            (By::Channel, "__keyspace@0__:wf/mail/1", at("mail", "wf/mail/1")),
            (By::Channel, "__keyspace@0__:", None),
            (By::Channel, "__keyspace@1__:a", at("default.1", "a")),
            (By::Channel, "__keyspace@16__:a", None),
            (By::Channel, "__keyevent@0__:set", at("default", "")),
            (By::Channel, "__keyevent@0__:del", at("default", "")),
            (By::Channel, "__keyevent@0__:expired", at("default", "")),
            (By::Channel, "news", None),
            (By::Pattern, "__keyspace@0__:a*", at("default", "a")),
            (By::Pattern, "__keyspace@0__:wf/mail/*", at("mail", "wf/mail/")),
            (By::Pattern, "__keyspace@0__:wf/ma*", at("default", "wf/ma")),
            (By::Pattern, "__keyspace@0__:a\\*", at("default", "a*")),
            (By::Pattern, "__key*", at("default", "")),
            (By::Pattern, "*", at("default", "")),
            (By::Pattern, "__keyevent@0__:*", at("default", "")),
            (By::Pattern, "__keyevent@0__:s?t", at("default", "")),
            (By::Pattern, "__keyevent@0__:x*", None),
            (By::Pattern, "news*", None),
        ] {
            assert_eq!(found(by, name), expected, "{by:?} {name}");
        }
    }
}
