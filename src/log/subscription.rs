//! Both ends of an origin's subscription to the committed changes under some prefixes. Pure.
//!
//! The changes travel on the stream of its requests, in the order of the log. An answer comes after the changes of all entries that were
//! applied before it. So a request covers the prefixes that were added before it, and its answer shows that nothing earlier is left to come.
//! The origin knows how far it has got, and the next leader goes on from there.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use outrigger_types::{KeyMap, ShardId};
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

/// The next changes for an origin.
#[derive(Default, Serialize, Deserialize)]
pub struct Committed {
    /// The index of the last entry that they cover.
    pub(crate) upto: u64,
    /// The log has lost some changes before these.
    pub has_gap: bool,
    /// A shard may come several times.
    pub changes: Vec<(ShardId, Vec<Change>)>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SubscriptionUpdate {
    /// A leader that has no prefixes of this origin begins after this entry, or else with the next that it applies.
    pub(crate) after: Option<u64>,
    /// Each with whether it is added or removed.
    prefixes: BTreeMap<Prefix, bool>,
}

/// The origin's end.
#[derive(Default)]
pub(crate) struct Subscription {
    prefixes: BTreeSet<Prefix>,
    unsent: BTreeMap<Prefix, bool>,
    progress: Heard,
    /// For the first update of a stream or a leadership.
    resume_after: Option<u64>,
}

/// How far the changes have come since there are prefixes.
#[derive(Default, Clone, Copy)]
enum Heard {
    #[default]
    NotAsked,
    Asked,
    /// The leader that was asked has not said where it began, and the next may repeat a reply from back then.
    Lost,
    Upto(u64),
}

impl Subscription {
    pub(crate) fn set(&mut self, prefix: Prefix, is_wanted: bool) {
        let is_new = if is_wanted { self.prefixes.insert(prefix.clone()) } else { self.prefixes.remove(&prefix) };
        if self.prefixes.is_empty() {
            (self.progress, self.resume_after) = (Heard::NotAsked, None);
        }
        // Two unsent steps cancel out, so that these do not grow while there is no leader.
        if is_new && self.unsent.remove(&prefix).is_none() {
            self.unsent.insert(prefix, is_wanted);
        }
    }

    pub(crate) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    pub(crate) fn take_unsent(&mut self) -> Option<SubscriptionUpdate> {
        if !self.has_unsent() {
            return None;
        }
        if matches!(self.progress, Heard::NotAsked) && !self.prefixes.is_empty() {
            self.progress = Heard::Asked;
        }
        Some(SubscriptionUpdate { after: self.resume_after.take(), prefixes: std::mem::take(&mut self.unsent) })
    }

    /// For another leadership, or another stream.
    pub(crate) fn send_again(&mut self) {
        self.unsent = self.prefixes.iter().map(|prefix| (prefix.clone(), true)).collect();
        match self.progress {
            Heard::Asked => self.progress = Heard::Lost,
            Heard::Upto(index) => self.resume_after = Some(index),
            Heard::NotAsked | Heard::Lost => {}
        }
    }

    /// Returns the changes if they are wanted.
    pub(crate) fn on_committed(&mut self, mut committed: Committed) -> Option<Committed> {
        if self.prefixes.is_empty() {
            return None;
        }
        committed.has_gap |= matches!(self.progress, Heard::Lost);
        self.progress = Heard::Upto(committed.upto);
        Some(committed)
    }
}

/// The leader's end.
#[derive(Default)]
pub(crate) struct Filter(KeyMap<ShardId, ShardFilter>);

#[derive(Default)]
struct ShardFilter {
    with_values: BTreeSet<Vec<u8>>,
    hollow: BTreeSet<Vec<u8>>,
}

impl Filter {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn update(&mut self, update: SubscriptionUpdate) {
        for (Prefix { shard, text, with_values }, is_added) in update.prefixes {
            let filter = self.0.entry(shard.clone()).or_default();
            let prefixes = if with_values { &mut filter.with_values } else { &mut filter.hollow };
            if is_added {
                prefixes.insert(text.into());
            } else {
                prefixes.remove(text.as_bytes());
            }
            if filter.with_values.is_empty() && filter.hollow.is_empty() {
                self.0.remove(&shard);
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
        let (mut subscription, prefix) = (Subscription::default(), Prefix::all_keys(crate::tests::fakes::shard()));
        let has_gap = |subscription: &mut Subscription, upto| {
            subscription.on_committed(Committed { upto, ..Committed::default() }).unwrap().has_gap
        };
        let after = |subscription: &mut Subscription| subscription.take_unsent().unwrap().after;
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
