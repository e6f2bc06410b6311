//! Leases (rule 20 of docs/protocol.md). A replica that vouches for a version may promise to vote for no other before it has *recalled*
//! that promise. While a majority's leases stand, their holder reads the key without a message.
//!
//! This file has the messages, which may be lost, repeated and reordered. `grantor.rs` is the replica's side, and `holder.rs` the reader's.

mod grantor;
mod holder;
#[cfg(test)]
pub(super) mod tests;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::grantor::LeaseGrantor;
pub use self::holder::LeaseHolder;
use super::checks::{CHECK_KEYS_MAX, ReadVersion};
use crate::cluster::stable_hash;
use crate::messagepack::at_most;
use crate::types::{Key, ShardId};

/// How long a holder relies on a replica's leases, from when it *sent* the request that renewed them.
pub const HOLDER_TERM: Duration = Duration::from_millis(200);
/// How long a replica honours them, from when it answered. The difference allows for clocks that run at different rates.
pub const GRANTOR_TERM: Duration = Duration::from_millis(250);
/// The most unconfirmed recalls that a replica keeps for one holder. A holder that has missed older ones gives up all its leases there.
const RECALLS_MAX: usize = 512;

/// Stands for a key of a shard in tables and recalls. Keys with the same hash are recalled together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KeyHash(u64);

impl KeyHash {
    fn of(shard: &ShardId, key: &Key) -> Self {
        Self(stable_hash([shard.org.as_str(), shard.namespace.as_str(), key.as_str()]))
    }
}

/// Names one process as a holder, so that no later one in its slot takes its grants or confirms its recalls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct HolderId(pub u64);

/// Asks a replica to renew the holder's term, and perhaps for more leases.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseRequest {
    #[serde(rename = "e")]
    epoch: u64,
    /// The holder's monotonic and wall clocks before the request left, in nanoseconds.
    #[serde(rename = "t")]
    sent_at: (i64, i64),
    #[serde(rename = "w")]
    wanted: Option<ShardVersions>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct ShardVersions(ShardId, #[serde(deserialize_with = "at_most::<_, _, CHECK_KEYS_MAX>")] Vec<ReadVersion>);

/// All that a holder has to know of a replica. It answers a request, or brings new recalls.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseNotice {
    /// The number of the last recall. Numbers rise by one, and skip wherever the replica has forgotten the holder.
    #[serde(rename = "n")]
    last_recall: u64,
    /// The unconfirmed recalls up to that one.
    #[serde(rename = "r", deserialize_with = "at_most::<_, _, RECALLS_MAX>")]
    recalls: Vec<KeyHash>,
    /// The request, without the versions that got no lease. `None` renews nothing.
    #[serde(rename = "g")]
    granted: Option<LeaseRequest>,
}

/// Between the holder of leases and a replica.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LeaseMessage {
    /// From a holder.
    Request(HolderId, LeaseRequest),
    /// From a replica.
    Notice(HolderId, LeaseNotice),
    /// From a holder: it has given up what the recalls up to this number name.
    Confirm(HolderId, u64),
}
