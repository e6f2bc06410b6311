//! Which voters the conversion needs. Pure.
//!
//! The configuration was a register too. An open vote on it may be chosen, so its voters are needed beside those of the last chosen one.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use outrigger_protocol::cluster::membership::{Member, Membership};
use outrigger_protocol::replication::register::Restored;
use outrigger_types::{Ballot, Key, NodeId, ShardId, StorageId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Configuration {
    ballot: Ballot,
    is_chosen: bool,
    #[serde(serialize_with = "write_as_stored", deserialize_with = "read_as_stored")]
    membership: Membership,
}

fn write_as_stored<S: Serializer>(membership: &Membership, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_bytes(&membership.encode())
}

fn read_as_stored<'de, D: Deserializer<'de>>(from: D) -> Result<Membership, D::Error> {
    Membership::decode(&Bytes::deserialize(from)?).map_err(serde::de::Error::custom)
}

impl Configuration {
    /// The chosen one, unless the node has never heard of any, and that of its open vote.
    pub(super) fn of_disk((ballot, membership): (Ballot, Membership), restored: &Restored) -> io::Result<Vec<Self>> {
        let mut all =
            Vec::from_iter((membership.voter_count() > 0).then_some(Self { ballot, is_chosen: true, membership }));
        for (address, record) in &restored.pending {
            if let Some(value) =
                record.op.value().filter(|_| address.shard.is_system() && address.key == Key::configuration())
            {
                let membership = Membership::decode(value.as_bytes()).map_err(io::Error::other)?;
                all.push(Self { ballot: record.ballot, is_chosen: false, membership });
            }
        }
        if all.iter().all(|one| one.membership.is_fully_replicated()) {
            return Ok(all);
        }
        Err(io::Error::other(
            "this cluster has a replication factor, which the log lacks. Start the earlier release, and give each voter all shards: \
             outrigger cluster replication-factor all",
        ))
    }

    /// The last chosen one, and then the open votes above it, in the order of their ballots.
    pub(super) fn current<'a>(all: impl Iterator<Item = &'a Self> + Clone) -> Vec<Self> {
        // A recovery has a higher epoch, whatever its node's clock was.
        let chosen = all.clone().filter(|one| one.is_chosen).max_by_key(|one| (one.membership.epoch(), one.ballot));
        let Some(chosen) = chosen else { return Vec::new() };
        let is_later = |one: &&Self| one.ballot > chosen.ballot && one.membership.epoch() >= chosen.membership.epoch();
        let by_ballot: BTreeMap<_, _> = all.filter(is_later).chain([chosen]).map(|one| (one.ballot, one)).collect();
        by_ballot.into_values().cloned().collect()
    }

    pub(super) fn voters(&self) -> Vec<NodeId> {
        self.membership.voter_names()
    }

    pub(super) fn has_voter(&self, node: &NodeId, disk_id: u64) -> bool {
        self.membership.voters().any(|voter| voter.is_node_on_disk(node, StorageId(disk_id)))
    }

    pub(super) fn names_disk(&self, disk_id: u64) -> bool {
        self.membership.voters().any(|voter| voter.storage_id == Some(StorageId(disk_id)))
    }

    pub(super) fn has_quorum(&self, disks: &BTreeMap<NodeId, u64>) -> bool {
        let is_present = |voter: &Member| {
            disks.get(&voter.node).is_some_and(|disk_id| voter.is_node_on_disk(&voter.node, StorageId(*disk_id)))
        };
        self.membership.quorums().is_met(|slot| self.membership.member(slot).is_some_and(is_present))
    }

    /// The log begins with the voters before a change that is under way, and then makes that change. Returns them with their epoch.
    pub(super) fn first_voters(&self, disks: &BTreeMap<NodeId, u64>) -> (BTreeMap<NodeId, Option<u64>>, u64) {
        let voters = self.membership.old_voters().iter().filter_map(|slot| self.membership.member(*slot));
        let with_disk = |Member { node, storage_id, .. }: &Member| {
            (node.clone(), storage_id.map(|id| id.0).or(disks.get(node).copied()))
        };
        (voters.map(with_disk).collect(), self.membership.epoch() - u64::from(self.membership.is_joint()))
    }

    /// Those in force. No client has heard of one that is pending.
    pub(super) fn flushes(&self) -> impl Iterator<Item = (&ShardId, Ballot)> {
        self.membership.flushes().in_force().iter().map(|(shard, flush)| (shard, flush.version))
    }
}
