//! Format 2 of the journal: a marker in a data directory that has held expiring values. It keeps the builds from before release 0.1.0,
//! which know no expiry, from starting there. They would serve expired values for ever.
//!
//! Two simpler ways do not work:
//!
//! - Those builds refuse a journal that contains an expiring value. But the segment with that value is deleted sooner or later.
//! - A higher format number in the node header or in a shard file would shut out 0.1.0 too, which handles expiry correctly.
//!
//! So the marker is a vote for an expiring value, followed by an entry that drops that vote. Builds without expiry cannot decode the vote,
//! report that the journal is of a later version, and do not start. On all later builds the marker has no effect. Every compaction of the
//! journal writes it again.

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
