//! Format 2 of the journal: a marker in a data directory that has held expiring values, which keeps builds without expiry from starting.
//!
//! Such builds would serve these values for ever. They refuse a journal that contains one, but old segments get deleted. A
//! higher format number in the node header or a shard file would also shut out 0.1.0, which reads all of this correctly.
//!
//! So the marker is a vote for an expiring value, followed by an entry that drops that vote. Builds without expiry cannot decode it, report
//! that the journal is of a later version, and do not start. On all later builds it has no effect. Every compaction writes it again.

use crate::replication::register::{Address, Entry, Lineage, Record};
use crate::store::update::Op;
use crate::types::{Ballot, Expiry, Key, ShardId, Value};

/// In the cluster's own shard, which no client can name.
const KEY: &str = "journal-format-2";

/// The marker's entries, for one batch.
pub(in crate::replication) fn entries() -> impl Iterator<Item = Entry> {
    Key::parse(KEY).into_iter().flat_map(|key| {
        let address = Address { shard: ShardId::system(), key };
        let op = Op::Put(Value::default().expiring(Some(Expiry(0))));
        let vote = Record { ballot: Ballot::ZERO, upd: Ballot::ZERO, op, lineage: Lineage::default() };
        [Entry::Accepted(address.clone(), vote), Entry::Dropped(address, Ballot::ZERO)]
    })
}

/// Whether the batch contains the marker.
pub(super) fn is_in(batch: &[Entry]) -> bool {
    batch.iter().any(|entry| matches!(entry, Entry::Dropped(at, _) if at.shard.is_system() && at.key.as_str() == KEY))
}
