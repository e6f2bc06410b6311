//! Format 2 of the journal: the mark of a data directory that has held values that expire.
//!
//! Builds before expiry would serve such values for ever. They refuse a journal with one in it, but old segments are given up. A
//! higher number in the node header or a shard file would shut out 0.1.0 too, which reads all of it rightly.
//!
//! So the mark is a vote for a value that expires, and the end of that vote. Builds before expiry cannot decode it, say that the
//! journal is of a later version, and do not start. For all later ones it comes to nothing. Every compaction repeats it.

use crate::replication::register::{Address, Entry, Lineage, Record};
use crate::store::update::Op;
use crate::types::{Ballot, Expiry, Key, ShardId, Value};

/// In the cluster's own shard, which no client can name.
const KEY: &str = "journal-format-2";

/// The mark's entries, for one batch.
pub(in crate::replication) fn entries() -> impl Iterator<Item = Entry> {
    Key::parse(KEY).into_iter().flat_map(|key| {
        let address = Address { shard: ShardId::system(), key };
        let op = Op::Put(Value::default().expiring(Some(Expiry(0))));
        let vote = Record { ballot: Ballot::ZERO, upd: Ballot::ZERO, op, lineage: Lineage::default() };
        [Entry::Accepted(address.clone(), vote), Entry::Dropped(address, Ballot::ZERO)]
    })
}

pub(super) fn is_in(batch: &[Entry]) -> bool {
    batch.iter().any(|entry| matches!(entry, Entry::Dropped(at, _) if at.shard.is_system() && at.key.as_str() == KEY))
}
