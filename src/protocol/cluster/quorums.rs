//! What a majority is, and which voters have which shards. Pure: no tokio, no I/O, no clocks, no randomness.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::types::{NodeId, ShardId};

/// How many of `count` make a majority: any two majorities of the same set share a member.
#[must_use]
pub fn majority(count: usize) -> usize {
    count / 2 + 1
}

/// Which replicas decide together, each named by its slot: a majority of them, or, while a change of voters is under way, a
/// majority of the old *and* one of the new (joint consensus; Ongaro, "Consensus: Bridging Theory and Practice", 2014,
/// section 4.3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quorums(Vec<BTreeSet<usize>>);

impl Quorums {
    /// The quorums that are majorities of these replicas. An empty set has no quorum.
    #[must_use]
    pub fn majority_of(replicas: impl IntoIterator<Item = usize>) -> Self {
        Self(vec![replicas.into_iter().collect()])
    }

    /// Requires both these quorums and the other's.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0.into_iter().chain(other.0).collect())
    }

    /// Whether the replicas for which `has` holds form a quorum.
    pub fn is_met(&self, has: impl Fn(usize) -> bool) -> bool {
        self.0
            .iter()
            .all(|replicas| replicas.iter().filter(|replica| has(**replica)).count() >= majority(replicas.len()))
    }

    /// Every replica that has a vote.
    #[must_use]
    pub fn replicas(&self) -> BTreeSet<usize> {
        self.0.iter().flatten().copied().collect()
    }

    /// A message for people on how far the replicas for which `has` holds are from a quorum: "1 of 3 voters, 2 needed".
    pub fn describe_voters(&self, has: impl Fn(usize) -> bool) -> String {
        self.describe("voters", has)
    }

    /// Like [`Quorums::describe_voters`], for the replicas of this shard: "1 of 3 replicas of acme/pay, 2 needed".
    pub fn describe_replicas(&self, shard: &ShardId, has: impl Fn(usize) -> bool) -> String {
        if shard.is_system() { self.describe_voters(has) } else { self.describe(&format!("replicas of {shard}"), has) }
    }

    fn describe(&self, what: &str, has: impl Fn(usize) -> bool) -> String {
        let each = self.0.iter().map(|replicas| {
            let present = replicas.iter().filter(|replica| has(**replica)).count();
            format!("{present} of {} {what}, {} needed", replicas.len(), majority(replicas.len()))
        });
        each.collect::<Vec<_>>().join(", and ")
    }
}

/// The rendezvous hash (Thaler and Ravishankar, "A Name-Based Mapping Scheme for Rendezvous", 1996) of one replica for one key, or for a
/// whole shard if the key is empty. The highest score wins, so adding or removing a replica moves only the keys that it wins or won.
pub(super) fn score(node: &NodeId, shard: &ShardId, key: &str) -> u64 {
    stable_hash([node.as_str(), shard.org.as_str(), shard.namespace.as_str(), key])
}

/// FNV-1a over the parts, each followed by the byte `0xff`, which no UTF-8 text holds, so that no
/// two different tuples read alike; then the finisher of SplitMix64, as FNV alone leaves the high bits of similar
/// names similar. All nodes must agree on it: changing it is a change of the wire format.
#[must_use]
pub fn stable_hash<const N: usize>(parts: [&str; N]) -> u64 {
    const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;
    let mut hash = OFFSET;
    for part in parts {
        for byte in part.bytes().chain([0xff]) {
            hash = (hash ^ u64::from(byte)).wrapping_mul(PRIME);
        }
    }
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

/// The most pinned shards. More would make the configuration, which is a single value, too large.
pub const PINS_MAX: usize = 1024;

/// The voters and their shards.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Placement {
    /// The members that vote, by their slots.
    pub voters: BTreeSet<usize>,
    /// How many of them replicate each shard. `None` means all of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication_factor: Option<usize>,
    /// For each *pinned* shard, the voters that are chosen first as its replicas, whatever their rendezvous hashes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty", with = "pairs")]
    pub pins: BTreeMap<ShardId, BTreeSet<usize>>,
}

/// Serializes a map whose keys are not strings as a list of pairs.
pub(super) mod pairs {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::types::ShardId;

    pub(crate) fn serialize<S: Serializer, T: Serialize>(map: &BTreeMap<ShardId, T>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(map)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
        from: D,
    ) -> Result<BTreeMap<ShardId, T>, D::Error> {
        Ok(Vec::<(ShardId, T)>::deserialize(from)?.into_iter().collect())
    }
}

impl Placement {
    /// How many replicas each shard has.
    #[must_use]
    pub fn replicas_per_shard(&self) -> usize {
        self.replication_factor.map_or(self.voters.len(), |factor| factor.clamp(1, self.voters.len().max(1)))
    }

    /// Whether every voter replicates every shard.
    #[must_use]
    pub fn is_fully_replicated(&self) -> bool {
        self.replicas_per_shard() >= self.voters.len()
    }

    /// How many of the voters may be missing while the others are sure to have a majority of the replicas of *every* shard,
    /// whichever those are.
    #[must_use]
    pub fn tolerated_failures(&self) -> usize {
        self.replicas_per_shard().saturating_sub(majority(self.replicas_per_shard()))
    }

    /// Whether the voters for which `has` holds include a majority of the replicas of *every* shard, however shards are placed.
    pub fn has_majority_of_every_shard(&self, has: impl Fn(usize) -> bool) -> bool {
        self.voters.iter().filter(|slot| !has(**slot)).count() <= self.tolerated_failures()
    }

    /// Replaces one voter with another, on the same shards.
    pub(super) fn replace_voter(&mut self, old: usize, new: usize) {
        for slots in std::iter::once(&mut self.voters).chain(self.pins.values_mut()) {
            if slots.remove(&old) {
                slots.insert(new);
            }
        }
    }

    /// Removes a voter, also from the pins.
    pub(super) fn remove(&mut self, slot: usize) {
        self.voters.remove(&slot);
        self.pins.retain(|_, pinned| {
            pinned.remove(&slot);
            !pinned.is_empty()
        });
    }
}
