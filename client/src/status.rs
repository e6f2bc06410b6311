//! The status that a node reports about itself and its cluster: the types behind `/v1/cluster`, `status`, the status
//! page and `/readyz`. The server that writes them and the clients that read them share these definitions.
//!
//! An *epoch* numbers the cluster's configurations. A *frame* is a change of one row, which is *chosen* once a majority of the replicas has
//! it on disk. A *voter* votes on changes, and an *observer* does not.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::de::value::StringDeserializer;
use serde::{Deserialize, Deserializer, Serialize};

use crate::types::{Ballot, Namespace, NodeId, Org, ShardId, StorageId};

/// How `ChangeStatus::change` begins if the change moves a shard to other replicas.
#[doc(hidden)]
pub use crate::types::MOVE;
/// The value of `ChangeStatus::change` for a recovery (`cluster recover`). Its `step` text names shards.
#[doc(hidden)]
pub const RECOVER: &str = "recover";

/// What a node does for its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Its vote counts.
    Voter,
    /// It has a copy, and no vote.
    Observer,
    /// Fenced: it is listed as a voter, but its vote must not count, because it has lost promises or its journal failed.
    Barred,
}

fn role_or_observer<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Role, D::Error> {
    let name = StringDeserializer::<D::Error>::new(String::deserialize(deserializer)?);
    Ok(Role::deserialize(name).unwrap_or(Role::Observer))
}

/// One node as the answering node sees it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Its name.
    pub node: NodeId,
    /// True for the node that answers.
    pub me: bool,
    /// Connected, or the answering node itself.
    pub live: bool,
    /// What it does. A role that only a later version knows is read as [`Role::Observer`], so it never counts as a vote.
    #[serde(deserialize_with = "role_or_observer")]
    pub role: Role,
    /// Its data directory's id, once known.
    pub storage_id: Option<StorageId>,
    /// Its peer address, once known.
    pub address: Option<String>,
    /// Smoothed round-trip time, in microseconds; absent for the node itself.
    pub round_trip_us: Option<u64>,
    /// The epoch it has installed, once known.
    pub epoch: Option<u64>,
    /// Shards it holds open, as it gossips them.
    pub open_shards: Option<u64>,
    /// Accepted frames it does not yet know to be chosen, as it gossips them.
    pub pending_frames: Option<u64>,
    /// How far its clock is ahead of ours, in microseconds, at the last message; negative if it is behind.
    pub clock_skew_us: Option<i64>,
    /// True if the last comparison of all rows found the same on this node and that one.
    pub in_step: bool,
    /// Committed frames that wait for their shard file, as it gossips them.
    pub lag_frames: Option<u64>,
}

/// How proposals ended since the node started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecisionCounts {
    /// Accepted.
    pub accept: u64,
    /// Rejected: nothing written.
    pub reject: u64,
    /// Unknown.
    pub timeout: u64,
}

/// The progress of a change of voters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeStatus {
    /// What was asked for.
    pub change: String,
    /// How far it is.
    pub step: String,
    /// True if it ended without having changed anything.
    pub failed: bool,
}

/// Writes that the answering node accepted with `consistency=local` and that are not agreed on yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboxFigures {
    /// Keys with such a write.
    pub entries: u64,
    /// What they take up in memory, in bytes.
    pub bytes: u64,
    /// How long the oldest has waited, in milliseconds; absent if there is none.
    pub oldest_ms: Option<u64>,
    /// Local writes that have been agreed on since the node started.
    pub drained: u64,
    /// Local writes that were dropped since the node started, because a newer version of the key had been agreed on.
    pub superseded: u64,
    /// Local writes that were replaced by a later local write of the same key, since the node started.
    pub replaced: u64,
}

/// The progress of scrubbing, which reads the answering node's shards to find corrupted rows. Counts are since the node started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubStatus {
    /// The interval between scrubs of each shard, in seconds. 0 means only on request.
    pub every_s: u64,
    /// Some shards are being read, or are queued.
    pub running: bool,
    /// How many shards the current or last run covers.
    pub shards: u64,
    /// How many of them are done.
    pub done: u64,
    /// How many could not be compared to the end, and are tried again.
    pub failed: u64,
    /// Rows read and compared.
    pub rows: u64,
    /// Bytes of their keys and values.
    pub bytes: u64,
    /// Rows that were repaired to match a majority of the replicas.
    pub mended: u64,
    /// Rows that differ between replicas without a majority for one value, as last found.
    pub unclear: u64,
    /// Shards whose files are damaged, as last found.
    pub damaged: u64,
    /// Every shard has been scrubbed since this time, in Unix seconds. Absent if a shard never was, or if that is not known yet.
    pub last_pass: Option<i64>,
}

impl ScrubStatus {
    /// The initial status of a node that scrubs at this interval.
    #[must_use]
    pub fn every(every: std::time::Duration) -> Self {
        Self { every_s: every.as_secs(), ..Self::default() }
    }
}

/// A shard that is pinned to named replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    /// Its org.
    pub org: Org,
    /// Its namespace.
    pub namespace: Namespace,
    /// The nodes that replicate it ahead of all others, sorted.
    pub nodes: Vec<NodeId>,
}

impl Pin {
    /// Which shard that is.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        ShardId { org: self.org.clone(), namespace: self.namespace.clone() }
    }
}

/// The answer to `GET /v1/cluster`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The cluster's id.
    pub cluster: String,
    /// The node that answers.
    pub node: NodeId,
    /// The answering program's version.
    pub version: String,
    /// The epoch installed here.
    pub epoch: u64,
    /// The voters of that epoch. While a change is under way, these are both the old and the new voters.
    pub voters: Vec<NodeId>,
    /// How many voters replicate each shard, or absent if all do. While a change is under way, this is the new value.
    #[serde(default)]
    pub replication_factor: Option<u64>,
    /// The pinned shards that the caller may see. While a change is under way, these are the new pins.
    #[serde(default)]
    pub pins: Vec<Pin>,
    /// True while a change of voters, or of what they replicate, is under way.
    #[serde(default)]
    pub joint: bool,
    /// The progress of the change that this node drives, or drove last.
    #[serde(default)]
    pub change: Option<ChangeStatus>,
    /// Every member, and what this node knows of it.
    pub nodes: Vec<NodeStatus>,
    /// Shards open on this node.
    pub open_shards: u64,
    /// How proposals of this node ended.
    pub decisions: DecisionCounts,
    /// Accepted frames that this node does not yet know to be chosen.
    pub pending_frames: u64,
    /// The answering node's local writes that are not yet agreed on.
    #[serde(default)]
    pub outbox: OutboxFigures,
    /// How the answering node scrubs.
    #[serde(default)]
    pub scrub: ScrubStatus,
    /// Why this node cannot serve quorum operations now; absent when it can.
    pub unready: Option<String>,
    /// Which voters are unavailable although there is a quorum. The cluster serves, but tolerates fewer failures than it should.
    /// Absent if all voters are available, or if there is no quorum.
    #[serde(default)]
    pub degraded: Option<String>,
    /// Warnings about the answering node that do not keep it from serving, such as clocks that were wrong. Usually empty.
    #[serde(default)]
    pub notes: Vec<String>,
    /// A row's version is normally also the time of its write. This is how far the voters' versions are ahead of the answering node's
    /// clock, in milliseconds. Absent if versions can be read as times.
    #[serde(default)]
    pub ahead_of_time_ms: Option<u64>,
    /// Connections that failed because one side refused the other. These need an administrator.
    #[serde(default)]
    pub refusals: Vec<String>,
}

impl ClusterStatus {
    /// Fills in [`ClusterStatus::degraded`] by what is known of the nodes.
    #[must_use]
    pub fn with_missing_votes(mut self) -> Self {
        let has_vote = |node: &NodeStatus| node.live && node.role == Role::Voter;
        let is_missing = |voter: &&NodeId| !self.nodes.iter().any(|node| node.node == **voter && has_vote(node));
        let missing: Vec<_> = self.voters.iter().filter(is_missing).map(NodeId::as_str).collect();
        let (count, all) = (missing.len(), self.voters.len());
        self.degraded = (count > 0).then(|| format!("{count} of {all} votes cannot be had: {}", missing.join(", ")));
        self
    }

    /// The status for a caller that may see only the shards for which `shows` holds. A change that moves a shard, or a
    /// recovery, is left out, because its text names shards.
    #[must_use]
    pub fn showing(mut self, shows: impl Fn(&ShardId) -> bool) -> Self {
        self.pins.retain(|pin| shows(&pin.shard()));
        self.change = self.change.filter(|change| !change.change.starts_with(MOVE) && change.change != RECOVER);
        self
    }
}

/// A node's load and resources, as it measured them a few seconds ago. What it could not measure is absent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Vitals {
    /// Its admin port; absent if that is on loopback and the node's peers are on other machines.
    pub admin: Option<SocketAddr>,
    /// Seconds since it started.
    pub uptime_s: u64,
    /// Requests of its clients.
    pub requests_per_s: u64,
    /// Its proposals that ended: writes and quorum reads.
    pub proposals_per_s: u64,
    /// Those of them that timed out.
    pub timeouts_per_s: u64,
    /// Connections of its clients.
    pub connections: u64,
    /// Processor time; 100 is one core.
    pub cpu_percent: Option<u64>,
    /// Resident memory.
    pub memory_bytes: Option<u64>,
    /// Keys in its shard files, as last counted.
    pub keys: Option<u64>,
    /// Size of those files and their logs.
    pub stored_bytes: Option<u64>,
    /// Free space on the file system of its data directory.
    pub disk_free_bytes: Option<u64>,
    /// Local writes that wait to be agreed on.
    pub outbox_writes: u64,
}

/// How the voters compare with the pods of the answering node's `StatefulSet`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Scaling {
    /// How many pods the set should have. Absent if that has not been read.
    pub replicas: Option<u64>,
    /// How the voters differ from those pods, or why the set cannot be read.
    pub mismatch: Option<String>,
}

/// How the cluster's scheduled backups do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BackupStatus {
    /// Seconds since the last backup ended. Absent if there is none yet.
    pub last_backup_age_s: Option<u64>,
    /// Why making or verifying a backup, or shipping changes, has failed and not succeeded since.
    pub failure: Option<String>,
}

/// All of the answer to `GET /v1/cluster`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterReport {
    /// The cluster and its nodes.
    #[serde(flatten)]
    pub status: ClusterStatus,
    /// The program version of each node that publishes it. Nodes of the first release do not.
    #[serde(default)]
    pub versions: BTreeMap<NodeId, String>,
    /// The oldest version of the peers' protocol that a member may speak. Absent if the answering node predates protocol levels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol_level: Option<u16>,
    /// The Raft logs, among which the shards are divided. Empty if the cluster has none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupStatus>,
    /// The resource usage of each node that publishes it. For an unreachable node, these are its last values.
    #[serde(default)]
    pub vitals: BTreeMap<NodeId, Vitals>,
    /// Absent unless the answering node follows a `StatefulSet`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaling: Option<Scaling>,
    /// Absent unless backups are configured on the answering node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backups: Option<BackupStatus>,
}

impl ClusterReport {
    #[doc(hidden)]
    #[must_use]
    pub fn new(status: ClusterStatus, versions: BTreeMap<NodeId, String>) -> Self {
        Self {
            status,
            versions,
            protocol_level: None,
            groups: Vec::new(),
            vitals: BTreeMap::new(),
            scaling: None,
            backups: None,
        }
    }
}

/// One Raft log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct GroupStatus {
    /// Group 0 has the cluster's own shards.
    pub number: u8,
    /// The replicas of its shards, sorted. While a change is under way, these are both the old and the new ones.
    pub voters: Vec<NodeId>,
    /// The voter that runs its commands. Absent unless the answering node reaches it. An observer only looks for those of the groups that it uses.
    pub leader: Option<NodeId>,
}

/// One shard, as `GET /v1/shards` lists it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ShardStatus {
    /// Its org.
    pub org: String,
    /// Its namespace.
    pub namespace: String,
    /// Live keys.
    pub keys: u64,
    /// Size of the file and its WAL, in bytes.
    pub bytes: u64,
    /// The latest version in it, 0 when empty.
    pub last_upd: Ballot,
    /// Deletions that are still remembered.
    #[serde(default)]
    pub tombstones: u64,
    /// When this node last scrubbed the shard, comparing values too, in Unix seconds. Absent if it never did.
    #[serde(default)]
    pub scrubbed: Option<i64>,
    /// The nodes that vote on its keys, sorted. While a change is under way, these are both the old and the new replicas.
    #[serde(default)]
    pub replicas: Vec<NodeId>,
    /// The replicas that held the same rows as this node when all were last compared.
    pub in_step: Vec<NodeId>,
}
