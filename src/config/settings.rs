//! The settings themselves, section by section.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::replication::journal::Durability;
use crate::transport::tls::Identity;
use crate::types::NodeId;

/// The most entries in `peer.seeds`.
pub const SEEDS_MAX: usize = 255;
/// The most that `socket.replies_size_max` and `socket.replies_total_size_max` may be, in bytes.
pub const REPLIES_BYTES_LIMIT: usize = 64 * 1024 * 1024 * 1024;
/// The longest path of a Unix socket, in bytes: what the kernel's address holds, without its closing NUL.
pub const SOCKET_PATH_BYTES_MAX: usize = 107;

/// This node's name, and where it stores its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// Its name, unique in the cluster.
    pub name: NodeId,
    /// Where shards and the journal live.
    pub data_dir: PathBuf,
}

/// The socket that applications connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SocketConfig {
    /// The Unix socket, at most [`SOCKET_PATH_BYTES_MAX`] bytes.
    pub path: PathBuf,
    /// Its file mode, 0 to 0o777.
    pub mode: u32,
    /// How many bytes of replies may wait in memory for one client.
    pub replies_size_max: usize,
    /// How many may wait for all clients together.
    pub replies_total_size_max: usize,
}

/// The one UDP port for gossip and replication. Unused if the node is [alone](super::Config::is_alone).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerConfig {
    /// Where to listen; port 0 lets the system choose.
    pub listen: SocketAddr,
    /// The address that other nodes dial, as `host:port`. If `listen` has port 0, the port that the system chose is used.
    pub advertise: String,
    /// Where to look for others first, each `host:port`.
    pub seeds: Vec<String>,
}

/// The cluster that this node belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterConfig {
    /// Nodes of different ids refuse each other.
    pub id: String,
    /// The voters of epoch 1, as listed, without duplicates. A node that is not among them joins as an observer through its seeds. If the
    /// list is empty, the seeds are all that the node knows.
    pub voters: Vec<NodeId>,
    /// How many of the voters replicate each shard in epoch 1. `None` means all.
    pub replication_factor: Option<usize>,
    /// How nodes authenticate each other. Present unless the node [is alone](super::Config::is_alone).
    pub identity: Option<Identity>,
    /// How far ahead of this node's clock a remote time may be before it is refused.
    pub max_skew: Duration,
    /// How far ahead of the physical clock the *ceiling* is set. That is a bound on ballots which is kept on disk, so that it outlasts a
    /// restart.
    pub ceiling_lead: Duration,
}

/// The TCP port for metrics, probes and the status page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminConfig {
    /// Where to listen; port 0 lets the system choose.
    pub listen: SocketAddr,
}

/// How shards are kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreConfig {
    /// A shard unused for this long is closed.
    pub idle_evict_after: Duration,
    /// How many bytes of recently used rows stay in memory.
    pub cache_size: usize,
    /// A copy of a shard that this node does not replicate is dropped once it is unused for this long.
    pub unused_drop_after: Duration,
    /// How durable an accepted frame is when the node acknowledges it.
    pub durability: Durability,
    /// The minimum time for which a tombstone is kept.
    pub tombstone_grace: Duration,
    /// How often each shard is read through and compared with the other replicas', values included; zero for never.
    pub scrub_every: Duration,
    /// How many bytes per second a scrub reads.
    pub scrub_rate: usize,
    /// The largest value, in bytes.
    pub value_size_max: usize,
    /// The longest key, in bytes.
    pub key_size_max: usize,
    /// The limit of the outbox: how many keys may have a local write that waits for a quorum.
    pub outbox_entries_max: usize,
    /// How much such writes may take up together, in bytes.
    pub outbox_size_max: usize,
}

/// How long things may take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimeoutConfig {
    /// How long a write or quorum read waits for a quorum, unless the request sets a timeout.
    pub propose: Duration,
}
