//! Writes a position in the log as an event's id, and reads it back. Pure.
//!
//! An id's second half is the position's version, and its first half the id of the cluster's founding. A position within a transaction
//! also counts changes, which holds only for the same shard and prefix. So there the first half is that count, masked with a hash of all three.

use outrigger_log::WatchPosition;
use twox_hash::XxHash3_64;

use crate::cluster::identity::FoundingId;
use crate::store::feed::EventId;
use crate::types::{Ballot, ShardId, StorageId};

/// No transaction has so many changes. The other 40 bits tell a foreign id.
const COUNT_MAX: u32 = 1 << 24;

/// The ids of one watch.
#[derive(Clone, Copy)]
pub(super) struct EventIds {
    founding: u64,
    mask: u64,
}

impl EventIds {
    pub(super) fn new(FoundingId(founding): FoundingId, shard: &ShardId, prefix: &str) -> Self {
        Self { founding, mask: XxHash3_64::oneshot(format!("{founding}/{shard}/{prefix}").as_bytes()) }
    }

    pub(super) fn of(self, WatchPosition { version, count }: WatchPosition) -> EventId {
        let first_half = if count == 0 { self.founding } else { self.mask ^ u64::from(count) };
        EventId { storage_id: StorageId(first_half), number: version.0.cast_unsigned() }
    }

    /// A watch that is given this one begins with a snapshot.
    pub(super) fn without_position(self, version: Ballot) -> EventId {
        self.of(WatchPosition { version, count: COUNT_MAX })
    }

    /// `None` unless this watch could have given out the id.
    pub(super) fn position(
        self,
        EventId { storage_id: StorageId(first_half), number }: EventId,
    ) -> Option<WatchPosition> {
        let count = if first_half == self.founding { 0 } else { u32::try_from(first_half ^ self.mask).ok()? };
        (count < COUNT_MAX).then_some(WatchPosition { version: Ballot(number.try_into().ok()?), count })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_holds_in_its_founding_and_within_a_transaction_only_for_its_keys() {
        let ids = |founding, namespace, prefix| {
            EventIds::new(FoundingId(founding), &ShardId::parse("acme", namespace).unwrap(), prefix)
        };
        let (own, whole) = (ids(7, "a", "k"), WatchPosition::after(Ballot(8)));
        let within = whole.next_within(Ballot(10));
        let read_by = |other: EventIds| [whole, within].map(|position| other.position(own.of(position)));
        assert_eq!(read_by(own), [Some(whole), Some(within)]);
        assert_eq!(read_by(ids(7, "a", "k1")), [Some(whole), None]);
        assert_eq!(read_by(ids(7, "b", "k")), [Some(whole), None]);
        assert_eq!(read_by(ids(6, "a", "k")), [None, None]);
        assert_eq!(own.position(EventId { number: u64::MAX, ..own.of(whole) }), None);
    }
}
