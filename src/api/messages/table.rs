//! The subscription table: for each topic, the local connections that subscribe to it, and each peer's subscriber count. Pure.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::api::admission::budget::{Budget, ITEM_STEPS, Stop};
use crate::api::glob::{self, Glob};
use crate::types::{NodeId, ShardId};

/// How a subscription names its channels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::api) enum TopicKind {
    Channel,
    Pattern,
    /// A channel of `SSUBSCRIBE`. These have a separate set of names, which no pattern matches.
    ShardChannel,
}

/// A channel or a pattern of one org and namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::api) struct Topic {
    pub(in crate::api) scope: ShardId,
    #[serde(rename = "by")]
    pub(in crate::api) kind: TopicKind,
    /// A pattern's prefix before its first wildcard. Patterns are sorted by it, so a message is tried only on those whose prefix fits.
    stem: Bytes,
    pub(in crate::api) name: Bytes,
}

impl Topic {
    pub(in crate::api) fn new(scope: ShardId, kind: TopicKind, name: Bytes) -> Self {
        let stem = if kind == TopicKind::Pattern { glob::literal_prefix(&name).into() } else { Bytes::new() };
        Self { scope, kind, stem, name }
    }

    /// The approximate memory that a subscription to the topic takes.
    pub(in crate::api) fn weight(&self) -> usize {
        // A fixed overhead, plus the name. A pattern is also kept compiled, which is far larger: a character class of three bytes takes 40.
        1024 + self.name.len() * if self.kind == TopicKind::Pattern { 24 } else { 1 }
    }

    /// Whether both topics are of the same kind and namespace.
    pub(super) fn has_same_scope_and_kind(&self, other: &Self) -> bool {
        self.kind == other.kind && self.scope == other.scope
    }
}

/// The subscribers of one topic: connections `C` of this node, and counts by peer.
#[derive(Debug)]
pub(super) struct Audience<C> {
    pub(super) local: Vec<C>,
    pub(super) remote: BTreeMap<NodeId, u32>,
    /// For each voter, the number of subscribers on its other peers that it forwards to.
    pub(super) forwarded: BTreeMap<NodeId, u32>,
    /// The compiled pattern. `None` for a channel.
    glob: Option<Box<Glob>>,
}

impl<C> Audience<C> {
    pub(super) fn has_remote(&self) -> bool {
        !self.remote.is_empty() || !self.forwarded.is_empty()
    }

    /// The number of subscribers on `peer`.
    pub(super) fn count_on(&self, peer: &NodeId) -> usize {
        self.remote.get(peer).map_or(0, |count| *count as usize)
    }

    /// The number of subscribers to which `voter` forwards this node's messages.
    pub(super) fn count_behind(&self, voter: &NodeId) -> usize {
        self.forwarded.get(voter).map_or(0, |count| *count as usize)
    }
}

#[derive(Debug)]
pub(super) struct TopicTable<C> {
    topics: BTreeMap<Topic, Audience<C>>,
    /// How many of them are patterns.
    patterns: usize,
}

pub(super) type TopicEntry<'a, C> = (&'a Topic, &'a Audience<C>);

impl<C> TopicTable<C> {
    pub(super) fn new() -> Self {
        Self { topics: BTreeMap::new(), patterns: 0 }
    }

    pub(super) fn get(&self, topic: &Topic) -> Option<&Audience<C>> {
        self.topics.get(topic)
    }

    pub(super) fn iter_from(&self, first: Bound<&Topic>) -> impl Iterator<Item = TopicEntry<'_, C>> + use<'_, C> {
        self.topics.range((first, Bound::Unbounded))
    }

    /// Changes a topic's subscribers, and returns the new number of local ones. A topic without any subscriber is removed.
    pub(super) fn change(&mut self, topic: &Topic, change: impl FnOnce(&mut Audience<C>)) -> usize {
        let glob = || (topic.kind == TopicKind::Pattern).then(|| Box::new(Glob::new(&topic.name)));
        let empty =
            || Audience { local: Vec::new(), remote: BTreeMap::new(), forwarded: BTreeMap::new(), glob: glob() };
        let before = self.topics.len();
        let audience = self.topics.entry(topic.clone()).or_insert_with(empty);
        change(audience);
        let local = audience.local.len();
        if local == 0 && !audience.has_remote() {
            self.topics.remove(topic);
        }
        if topic.kind == TopicKind::Pattern {
            // The table has grown by one, shrunk by one, or kept its size.
            self.patterns = self.patterns + self.topics.len() - before;
        }
        local
    }

    /// The patterns that have the stem of this one.
    pub(super) fn with_same_prefix(&self, pattern: &Topic) -> impl Iterator<Item = TopicEntry<'_, C>> + use<'_, C> {
        let first = Topic { name: Bytes::new(), ..pattern.clone() };
        self.iter_from(Bound::Included(&first))
            .take_while(move |(topic, _)| topic.stem == first.stem && topic.has_same_scope_and_kind(&first))
    }

    /// The channel itself, then the patterns that match it.
    pub(super) fn matching(&self, channel: &Topic, budget: &Budget) -> Result<Vec<TopicEntry<'_, C>>, Stop> {
        let mut found = Vec::from_iter(self.topics.get_key_value(channel));
        if channel.kind != TopicKind::Channel || self.patterns == 0 {
            return Ok(found);
        }
        // Only a pattern whose stem is a prefix of the name can match. Try those prefixes, longest first, as `probe.stem`. To skip the ones
        // that no pattern has, take the stem that sorts just before the probe, and shorten the probe to what the two have in common.
        let mut probe = Topic {
            scope: channel.scope.clone(),
            kind: TopicKind::Pattern,
            stem: channel.name.clone(),
            name: Bytes::new(),
        };
        loop {
            budget.charge(ITEM_STEPS + probe.stem.len())?;
            for (pattern, audience) in self.with_same_prefix(&probe) {
                if let Some(glob) = &audience.glob
                    && glob.matches(&channel.name, budget)?
                {
                    found.push((pattern, audience));
                }
            }
            let before =
                self.topics.range(..&probe).next_back().filter(|(topic, _)| topic.has_same_scope_and_kind(&probe));
            let Some((before, _)) = before else { return Ok(found) };
            let shared = before.stem.iter().zip(&probe.stem).take_while(|(one, other)| one == other).count();
            probe.stem.truncate(shared);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn topic(namespace: &str, by: TopicKind, name: impl Into<Bytes>) -> Topic {
        Topic::new(ShardId::parse("acme", namespace).unwrap(), by, name.into())
    }

    fn table<'a>(topics: impl IntoIterator<Item = &'a Topic>) -> TopicTable<()> {
        let mut table = TopicTable::new();
        for topic in topics {
            table.change(topic, |audience| audience.local.push(()));
        }
        table
    }

    #[test]
    fn the_index_finds_what_trying_every_pattern_finds() {
        let (mut random, budget) = (StdRng::seed_from_u64(1), Budget::of_steps(usize::MAX));
        let mut draw = |by| {
            let name: Vec<u8> =
                (0..random.random_range(0..5)).map(|_| b"aab*?\\[]"[random.random_range(0..8)]).collect();
            topic(["x", "y"][random.random_range(0..2)], by, name)
        };
        let patterns: BTreeSet<_> = (0..300).map(|_| draw(TopicKind::Pattern)).collect();
        let table = table(&patterns);
        for channel in (0..500).map(|_| draw(TopicKind::Channel)) {
            let mut found: Vec<_> =
                table.matching(&channel, &budget).unwrap().into_iter().map(|(topic, _)| topic).collect();
            found.sort();
            let is_match = |pattern: &&Topic| {
                pattern.scope == channel.scope && Glob::new(&pattern.name).matches(&channel.name, &budget).unwrap()
            };
            assert_eq!(found, Vec::from_iter(patterns.iter().filter(is_match)), "{channel:?}");
        }
    }

    #[test]
    fn patterns_with_another_prefix_are_not_tried() {
        let patterns: Vec<_> = (0..10_000).map(|n| topic("x", TopicKind::Pattern, format!("user:{n}:*"))).collect();
        // The budget is far too small to try all 10,000 patterns, so `matching` would fail if it did.
        let (channel, budget) = (topic("x", TopicKind::Channel, "user:5000:mail"), Budget::of_steps(10 * ITEM_STEPS));
        assert_eq!(table(&patterns).matching(&channel, &budget).unwrap().len(), 1);
    }
}
