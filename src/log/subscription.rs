//! Both ends of an origin's subscription to the committed changes under some prefixes, and in the shards that it copies. Pure.
//!
//! The changes travel on the stream of its requests, in the order of the log. An answer comes after the changes of all entries that were
//! applied before it. So a request covers the prefixes that were added before it, and its answer shows that nothing earlier is left to come.
//! The origin knows how far it has got, and the next leader goes on from there.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use async_trait::async_trait;
use outrigger_types::{Ballot, KeyMap, ShardId};
use serde::{Deserialize, Serialize};

use crate::change::{Cause, Change, Changes};

/// Some keys whose changes an origin wants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Prefix {
    /// That of the keys.
    pub shard: ShardId,
    /// What they begin with.
    pub text: String,
    /// Otherwise their changes are [hollow](Change::is_hollow).
    pub with_values: bool,
}

impl Prefix {
    /// Without their values.
    #[must_use]
    pub fn all_keys(shard: ShardId) -> Self {
        Self { shard, text: String::new(), with_values: false }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Interest {
    Prefix(Prefix),
    /// All changes of the shard, internal ones included.
    Copy(ShardId),
}

/// An entry of the log. The leader's disk tells it from the same index in the log of another cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub(crate) index: u64,
    pub(crate) leader: u64,
}

/// A node's copies of shards. They get a write before its client or a watcher hears of it.
#[async_trait]
pub trait Copies: Send + Sync + 'static {
    /// Waits until each copy has the entries up to this index, or is not read until it has. Either outlasts a crash, unless the disk is full.
    /// `committed` is what the subscription has brought. Cancel-safe.
    async fn keep(&self, applied: u64, committed: &[&Committed]);

    /// That of the voter, if these are a voter's shards.
    fn disk_id(&self) -> Option<u64> {
        None
    }

    /// The shards that the subscription has to bring from a start on, and the last entry that they have.
    fn followed(&self) -> Option<(Vec<ShardId>, Position)> {
        None
    }
}

/// The next changes for an origin.
#[derive(Default, Serialize, Deserialize)]
pub struct Committed {
    /// The last entry that they cover.
    pub(crate) upto: Position,
    /// They cover all writes up to this version, and perhaps later ones.
    pub version: Ballot,
    /// It is worth a message of its own, if only because the log has moved on by much.
    pub(crate) is_due: bool,
    /// The log has lost some changes before these.
    pub has_gap: bool,
    /// A shard may come several times.
    pub changes: Vec<(ShardId, Vec<Change>)>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SubscriptionUpdate {
    /// A leader that knows no interests of this origin begins after this entry, or else with the next that it applies.
    pub(crate) after: Option<Position>,
    /// Each with whether it is added or removed.
    interests: BTreeMap<Interest, bool>,
}

/// The origin's end.
#[derive(Default)]
pub(crate) struct Subscription {
    interests: BTreeSet<Interest>,
    unsent: BTreeMap<Interest, bool>,
    progress: Heard,
    /// For the first update of a stream or a leadership.
    resume_after: Option<Position>,
}

/// How far the changes have come since there are interests.
#[derive(Default, Clone, Copy)]
enum Heard {
    #[default]
    NotAsked,
    Asked,
    /// The leader that was asked has not said where it began, and the next may repeat a reply from back then.
    Lost,
    Upto(Position),
}

impl Subscription {
    /// For a start. It is [sent](Self::send_again) to the first leader.
    pub(crate) fn resumed(shards: Vec<ShardId>, after: Position) -> Self {
        Self {
            interests: shards.into_iter().map(Interest::Copy).collect(),
            progress: Heard::Upto(after),
            ..Self::default()
        }
    }

    pub(crate) fn set(&mut self, interest: Interest, is_wanted: bool) {
        let is_new = if is_wanted { self.interests.insert(interest.clone()) } else { self.interests.remove(&interest) };
        if self.interests.is_empty() {
            (self.progress, self.resume_after) = (Heard::NotAsked, None);
        }
        // Two unsent steps cancel out, so that these do not grow while there is no leader.
        if is_new && self.unsent.remove(&interest).is_none() {
            self.unsent.insert(interest, is_wanted);
        }
    }

    pub(crate) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    pub(crate) fn take_unsent(&mut self) -> Option<SubscriptionUpdate> {
        if !self.has_unsent() {
            return None;
        }
        if matches!(self.progress, Heard::NotAsked) && !self.interests.is_empty() {
            self.progress = Heard::Asked;
        }
        Some(SubscriptionUpdate { after: self.resume_after.take(), interests: std::mem::take(&mut self.unsent) })
    }

    /// For another leadership, or another stream.
    pub(crate) fn send_again(&mut self) {
        self.unsent = self.interests.iter().map(|interest| (interest.clone(), true)).collect();
        match self.progress {
            Heard::Asked => self.progress = Heard::Lost,
            Heard::Upto(position) => self.resume_after = Some(position),
            Heard::NotAsked | Heard::Lost => {}
        }
    }

    /// Whether the next changes do not go on from the last.
    pub(crate) fn has_gap(&self) -> bool {
        matches!(self.progress, Heard::Lost)
    }

    /// Returns the changes for watchers, if any are wanted.
    pub(crate) fn on_committed(&mut self, mut committed: Committed) -> Option<Committed> {
        if self.interests.is_empty() {
            return None;
        }
        self.progress = Heard::Upto(committed.upto);
        committed.changes.iter_mut().for_each(|(_, changes)| changes.retain(|change| change.cause != Cause::Internal));
        Some(committed)
    }
}

/// The leader's end.
#[derive(Default)]
pub(crate) struct Filter(KeyMap<ShardId, ShardFilter>);

#[derive(Default)]
struct ShardFilter {
    is_copied: bool,
    with_values: BTreeSet<Vec<u8>>,
    hollow: BTreeSet<Vec<u8>>,
}

impl Filter {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn update(&mut self, update: SubscriptionUpdate) {
        for (interest, is_added) in update.interests {
            let (Interest::Prefix(Prefix { shard, .. }) | Interest::Copy(shard)) = &interest;
            let filter = self.0.entry(shard.clone()).or_default();
            if let Interest::Prefix(Prefix { text, with_values, .. }) = &interest {
                let prefixes = if *with_values { &mut filter.with_values } else { &mut filter.hollow };
                if is_added {
                    prefixes.insert(text.as_bytes().to_vec());
                } else {
                    prefixes.remove(text.as_bytes());
                }
            } else {
                filter.is_copied = is_added;
            }
            if !filter.is_copied && filter.with_values.is_empty() && filter.hollow.is_empty() {
                self.0.remove(shard);
            }
        }
    }

    /// The wanted ones among an entry's changes.
    pub(crate) fn select(&self, entry: &Changes) -> impl Iterator<Item = (ShardId, Vec<Change>)> {
        entry.iter().filter_map(|(shard, changes)| {
            let filter = self.0.get(shard)?;
            let wanted: Vec<_> = changes.iter().filter_map(|change| filter.select(change)).collect();
            (!wanted.is_empty()).then(|| (shard.clone(), wanted))
        })
    }
}

impl ShardFilter {
    fn select(&self, change: &Change) -> Option<Change> {
        let key = change.row.key.as_str().as_bytes();
        match change.cause {
            _ if self.is_copied => Some(change.clone()),
            Cause::Internal => None,
            cause if cause == Cause::Flush || has_prefix(key, &self.with_values) => Some(change.clone()),
            _ => has_prefix(key, &self.hollow).then(|| change.hollowed()),
        }
    }
}

fn has_prefix(mut key: &[u8], prefixes: &BTreeSet<Vec<u8>>) -> bool {
    while let Some(before) = prefixes.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back() {
        // Any prefix of the key that sorts before this one is also a prefix of what the two share.
        let shared = key.iter().zip(before).take_while(|(one, other)| one == other).count();
        if shared == before.len() {
            return true;
        }
        (key, _) = key.split_at(shared);
    }
    false
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn a_subscription_resumes_where_it_was_or_has_a_gap() {
        let (mut subscription, prefix) =
            (Subscription::default(), Interest::Prefix(Prefix::all_keys(crate::tests::fakes::shard())));
        let has_gap = |subscription: &mut Subscription, index| {
            let has_gap = subscription.has_gap();
            subscription
                .on_committed(Committed { upto: Position { index, leader: 1 }, ..Committed::default() })
                .unwrap();
            has_gap
        };
        let after =
            |subscription: &mut Subscription| subscription.take_unsent().unwrap().after.map(|after| after.index);
        subscription.set(prefix.clone(), true);
        assert_eq!(after(&mut subscription), None);
        subscription.send_again();
        assert_eq!(after(&mut subscription), None);
        assert!(has_gap(&mut subscription, 5));
        subscription.send_again();
        assert_eq!(after(&mut subscription), Some(5));
        assert!(!has_gap(&mut subscription, 6));

        // More changes of the former subscription are on their way, which the new one must not repeat.
        subscription.set(prefix.clone(), false);
        after(&mut subscription);
        subscription.set(prefix, true);
        assert!(!has_gap(&mut subscription, 7));
        assert_eq!(after(&mut subscription), None);
    }

    #[test]
    fn a_key_is_found_under_each_of_its_prefixes_and_no_other() {
        let mut random = StdRng::seed_from_u64(1);
        let mut word = || -> Vec<u8> { (0..random.random_range(1..5)).map(|_| random.random_range(0..3)).collect() };
        for _ in 0..2_000 {
            let (key, prefixes) = (word(), (0..4).map(|_| word()).collect::<BTreeSet<_>>());
            assert_eq!(has_prefix(&key, &prefixes), prefixes.iter().any(|prefix| key.starts_with(prefix)));
        }
    }
}
