//! The arguments of the calls that have many.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::store::digest::{Buckets, Summary};
use crate::types::{Key, ShardId};

/// The arguments of `Shard::list_changes`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ChangesRequest {
    pub(in crate::replication) shard: ShardId,
    /// The peer first settles its open votes on the shard.
    pub(in crate::replication) settle: bool,
    pub(in crate::replication) since: Option<Summary>,
    pub(in crate::replication) depth: usize,
    pub(in crate::replication) buckets: Option<Buckets>,
}

/// A range of a snapshot: rows in key order.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RangeRequest {
    pub(in crate::replication) snapshot_of: ShardId,
    pub(in crate::replication) after: Option<Key>,
    pub(in crate::replication) range_bytes: usize,
    /// A peer whose file is smaller declines.
    pub(in crate::replication) file_bytes_min: u64,
}

impl RangeRequest {
    pub(in crate::replication) fn empty(shard: &ShardId) -> Self {
        Self { snapshot_of: shard.clone(), after: None, range_bytes: 0, file_bytes_min: 0 }
    }
}

/// One chunk of a large batch.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MessageChunk {
    /// The checksum of the whole batch, which also identifies it.
    #[serde(rename = "parcel")]
    pub(in crate::replication) checksum: u32,
    /// The chunk's offset in the batch.
    #[serde(rename = "at")]
    pub(in crate::replication) offset: usize,
    pub(in crate::replication) is_last: bool,
    pub(in crate::replication) bytes: Bytes,
}
