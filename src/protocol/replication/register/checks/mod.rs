//! Checked reads (rule 19 of docs/protocol.md). A node reads chosen rows from its own copy. Then a majority of the replicas *vouches*
//! for their versions: each says that it has nothing newer. That needs no clock, no sync, and no state on the replicas.
//!
//! This file has the messages and the replica's rule. `reader.rs` gathers a node's reads into checks, and counts the answers.

#[cfg(test)]
pub(super) mod model;
mod read_version;
mod reader;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub use self::read_version::{CheckOutcome, ReadVersion};
pub use self::reader::{CheckAction, CheckTargets, Checker};
use super::acceptor::Acceptor;
use super::message::Address;
use crate::messagepack::at_most;
use crate::store::Stored;
use crate::store::update::Op;
use crate::types::{Key, ShardId};

/// The most keys of one check. A replica looks them up in one go, and handles no votes meanwhile.
pub const CHECK_KEYS_MAX: usize = 512;

/// Asks a replica to vouch for versions that were all read before this message was made.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Check {
    /// Identifies the check in its answers. A node uses none twice, even across restarts.
    #[serde(rename = "i")]
    pub id: u64,
    /// The epoch by whose replicas the reader counts a majority.
    #[serde(rename = "e")]
    pub epoch: u64,
    /// The shard of all the keys.
    #[serde(rename = "s")]
    pub shard: ShardId,
    /// At most [`CHECK_KEYS_MAX`].
    #[serde(rename = "v", deserialize_with = "at_most::<_, _, CHECK_KEYS_MAX>")]
    pub versions: Vec<ReadVersion>,
}

/// A replica's answer to a [`Check`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckAnswer {
    /// It vouches for all versions but those at these positions.
    VouchesExcept(#[serde(deserialize_with = "at_most::<_, _, CHECK_KEYS_MAX>")] Vec<usize>),
    /// It cannot speak for the shard now.
    Abstains,
}

impl Acceptor {
    /// Answers a check on a replica that is in `epoch`. `stored` is called for each key in turn, and returns its committed row, or `None`
    /// if that cannot be read.
    ///
    /// The answer promises nothing, so it waits for no sync. A vote that a crash may take back only makes it more cautious.
    pub fn on_check(&self, check: &Check, epoch: u64, mut stored: impl FnMut(&Key) -> Option<Stored>) -> CheckAnswer {
        if check.epoch != epoch || self.has_lost(&check.shard) {
            return CheckAnswer::Abstains;
        }
        let mut outdated = Vec::new();
        for (position, read) in check.versions.iter().enumerate() {
            let Some(stored) = stored(&read.key) else { return CheckAnswer::Abstains };
            if !self.vouches(&check.shard, read, &stored) {
                outdated.push(position);
            }
        }
        CheckAnswer::VouchesExcept(outdated)
    }

    fn vouches(&self, shard: &ShardId, read: &ReadVersion, stored: &Stored) -> bool {
        let covers_row = match &stored.row {
            Some(row) => read.covers(row.ballot, row.upd, &row.op),
            // A deletion as new as the floor may have been collected.
            None => read.covers(stored.floor, stored.floor, &Op::Del),
        };
        let covers_votes = || {
            let address = Address { shard: shard.clone(), key: read.key.clone() };
            self.voted_records(&address).all(|record| read.covers(record.ballot, record.upd, &record.op))
        };
        covers_row && (self.pending_count() == 0 || covers_votes())
    }
}
