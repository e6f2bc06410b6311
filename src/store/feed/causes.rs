//! Why keys were deleted. A deletion's record has no room for that, so another record of the same transaction tells:
//!
//! - The new key of a `RENAME` has [`KeyspaceEvents::DELETIONS_ARE_RENAMES`] among its events.
//! - An eviction depends on the absence of an [`eviction_marker`], and so has a record of that key, which never has a value.
//!
//! A node that gets a deletion apart from its transaction, as when it catches up, does not learn the cause.

use serde::{Deserialize, Serialize};

use crate::store::Frame;
use crate::types::{Ballot, Key, KeyspaceEvents};

/// What the internal keys of evictions begin with.
const EVICTION_MARKER_PREFIX: &str = "\0e";
/// There are this many, so that the evictions which run at one time do not wait for each other.
const EVICTION_MARKERS: usize = 16;

/// The key that marks the transaction with this number as an eviction, if its absence is a condition.
pub(crate) fn eviction_marker(number: usize) -> Key {
    Key::internal(format_args!("e{}", number % EVICTION_MARKERS))
}

pub(crate) fn is_eviction_marker(key: &Key) -> bool {
    key.as_str().starts_with(EVICTION_MARKER_PREFIX)
}

/// The cause of a deletion that is neither a client's nor an expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DeletionCause {
    Renamed,
    Evicted,
    /// Nothing was deleted: a transaction has relied on the key's absence, which is voted on as a deletion with an old version.
    OnlyRead,
}

/// The causes that some frames name.
#[derive(Debug, Default)]
pub(super) struct NamedCauses {
    /// The versions of renames. A later transaction that only reads the new key votes on its value again, but keeps its version.
    renames: Vec<Ballot>,
    /// The ballots of evictions. A marker is never written, so its version says nothing.
    evictions: Vec<Ballot>,
}

impl NamedCauses {
    pub(super) fn of(frames: &[Frame]) -> Self {
        let mut causes = Self::default();
        for Frame { key, op, upd, ballot, .. } in frames {
            if op.value().is_some_and(|value| value.keyspace_events().contains(KeyspaceEvents::DELETIONS_ARE_RENAMES)) {
                causes.renames.push(*upd);
            } else if is_eviction_marker(key) {
                causes.evictions.push(*ballot);
            }
        }
        causes.renames.sort_unstable();
        causes
    }

    /// Whether the frame is a value that was written together with a rename.
    pub(super) fn follows_rename(&self, frame: &Frame) -> bool {
        frame.op.value().is_some() && self.renames.binary_search(&frame.upd).is_ok()
    }

    /// Why the frame deletes its key, if it does and that is known.
    pub(super) fn of_deletion(&self, frame: &Frame) -> Option<DeletionCause> {
        match frame.op.value() {
            None if self.renames.binary_search(&frame.upd).is_ok() => Some(DeletionCause::Renamed),
            // An eviction that fails votes again on a client's deletion, which keeps its version.
            None if frame.upd == frame.ballot && self.evictions.contains(&frame.ballot) => Some(DeletionCause::Evicted),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::update::Op;
    use crate::types::ShardId;

    #[test]
    fn a_clients_deletion_that_an_eviction_votes_on_again_is_no_eviction() {
        let shard = ShardId::parse("acme", "cache").unwrap();
        let deletion =
            |key, upd| Frame { shard: shard.clone(), seq: 0, key, op: Op::Del, upd: Ballot(upd), ballot: Ballot(9) };
        let key = |name| Key::parse(name).unwrap();
        let frames = [deletion(key("evicted"), 9), deletion(key("deleted"), 5), deletion(eviction_marker(0), 0)];
        let causes = NamedCauses::of(&frames);
        assert_eq!([0, 1].map(|index| causes.of_deletion(&frames[index])), [Some(DeletionCause::Evicted), None]);
    }
}
