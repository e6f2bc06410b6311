//! The outbox: local writes, which this node accepted without a quorum and has yet to get chosen (rule 9 of docs/protocol.md). Pure.
//!
//! 1. `put` adds a write, which the caller journals.
//! 2. After `on_durable` it is visible on this node, and its client is answered.
//! 3. `due_writes` hands it out to be proposed, on the condition that the key's version is still below the write's own (`upd`).
//! 4. `on_chosen` removes it once its version, or a higher one, is chosen and visible here.
//! 5. `on_decided` gets the proposal's answer, and queues the write for a retry if there was no quorum, or if the outcome is unknown.
//!
//! The outbox holds one write per key. A later local write of the key *replaces* an earlier one. While the earlier write is being proposed
//! the later one waits, so a key's writes arrive in order. A write is *superseded* if a newer version from any node is chosen first.
//!
//! A version is a timestamp from this node's clock, which never issues the same one twice. So it identifies a write among all keys.
//!
//! The outbox has no promises and no votes, on purpose. A local write is not a vote, and no acceptor looks at it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use super::register::{Address, Entry, LocalWrite, OpId};
use crate::replication::Decision;
use crate::store::Rejection;
use crate::types::Ballot;

/// The most that [`OutboxBounds::entries_max`] may be: all of them are written again when the journal begins a segment.
pub const OUTBOX_ENTRIES_LIMIT: usize = 1_000_000;
/// The most that [`OutboxBounds::bytes_max`] may be, for the same reason.
pub const OUTBOX_BYTES_LIMIT: usize = 1 << 30;
/// The most proposals that are in flight at a time.
pub const IN_FLIGHT_MAX: usize = 256;
/// No further write is proposed while those in flight have this many bytes, because clients' rounds queue behind them.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// The delay before retrying a write that could not be proposed, or whose outcome is unknown.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// What a write costs in memory beside its key and value, roughly, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// The limits of an outbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutboxBounds {
    /// Keys with a write.
    pub entries_max: usize,
    /// Bytes of shard names, keys and values, plus the overhead of each entry.
    pub bytes_max: usize,
}

impl Default for OutboxBounds {
    fn default() -> Self {
        Self { entries_max: 10_000, bytes_max: 64 << 20 }
    }
}

/// How many writes have left the outbox since the start, by cause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OutboxCounts {
    /// Delivered: the write itself was chosen.
    pub drained: u64,
    /// A newer version was chosen instead.
    pub superseded: u64,
    /// A later local write of the same key took its place in the outbox.
    pub replaced: u64,
}

#[derive(Debug, Clone)]
struct QueuedWrite {
    write: LocalWrite,
    is_durable: bool,
    /// The highest version of the key that is known to be chosen. No local write up to it may become visible. For example, local write 1
    /// is replaced by 5, and another node's version 3 is chosen. If write 1 reaches the disk only now, it must not hide version 3.
    chosen_version: Ballot,
    /// The proposal in flight for this key: of this write, or of one that it replaced.
    proposal: Option<OpId>,
    /// When it is due to be proposed, if it is queued for that.
    due: Option<Duration>,
}

/// A proposal that has not been answered yet.
#[derive(Debug, Clone)]
struct InFlightWrite {
    address: Address,
    upd: Ballot,
    value_bytes: usize,
}

/// A write that was superseded, though no newer row has arrived on this node. The caller has to hide it from local reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SupersededWrite {
    pub address: Address,
    /// The version that it had.
    pub upd: Ballot,
}

/// All local writes that wait on this node.
#[derive(Debug, Clone, Default)]
pub struct Outbox {
    bounds: OutboxBounds,
    waiting: HashMap<Address, QueuedWrite>,
    bytes: usize,
    /// The versions (`upd`) of all waiting writes, to find the oldest.
    versions: BTreeSet<Ballot>,
    /// The writes that are durable and not in flight, by the time at which they are due, and then by version.
    due: BTreeMap<(Duration, Ballot), Address>,
    in_flight: HashMap<OpId, InFlightWrite>,
    /// The bytes of the values in flight.
    in_flight_bytes: usize,
    counts: OutboxCounts,
}

/// The bytes that a write counts against the outbox's limit.
fn weight(address: &Address, write: &LocalWrite) -> usize {
    let Address { shard, key } = address;
    let names = shard.org.as_str().len() + shard.namespace.as_str().len() + key.as_str().len();
    ENTRY_OVERHEAD_BYTES + names + write.op.value_bytes()
}

impl Outbox {
    /// An empty outbox with these limits.
    #[must_use]
    pub fn new(bounds: OutboxBounds) -> Self {
        Self { bounds, ..Self::default() }
    }

    /// How many keys have a write here.
    #[must_use]
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether no write waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The bytes that the waiting writes count against the limit.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The version of the oldest write, which is the time at which it was accepted.
    #[must_use]
    pub fn oldest(&self) -> Option<Ballot> {
        self.versions.first().copied()
    }

    /// Counts since the start.
    #[must_use]
    pub fn counts(&self) -> OutboxCounts {
        self.counts
    }

    /// The keys whose writes wait.
    pub fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.waiting.keys()
    }

    /// The key's write.
    #[must_use]
    pub fn get(&self, address: &Address) -> Option<&LocalWrite> {
        self.waiting.get(address).map(|waiting| &waiting.write)
    }

    /// Checks that one more write fits within the limits.
    pub fn check_room(&self, address: &Address, value_bytes: usize) -> Result<(), Rejection> {
        let OutboxBounds { entries_max, bytes_max } = self.bounds;
        let (entries, replaced) = match self.waiting.get(address) {
            Some(waiting) => (self.len(), weight(address, &waiting.write)),
            None => (self.len() + 1, 0),
        };
        let empty = LocalWrite { upd: Ballot::ZERO, op: crate::store::update::Op::Del };
        let bytes = self.bytes.saturating_sub(replaced) + weight(address, &empty) + value_bytes;
        if entries <= entries_max && bytes <= bytes_max {
            return Ok(());
        }
        let (len, used_bytes) = (self.len(), self.bytes);
        Err(Rejection::Busy(format!(
            "{len} local writes of {used_bytes} bytes wait for a quorum, of {entries_max} and {bytes_max} bytes at most; try \
             again once one is in reach"
        )))
    }

    /// Adds a write. `chosen_version` is the version of the key's chosen row, or zero if there is none. The write is neither visible
    /// nor proposed until it is durable.
    pub fn put(&mut self, address: Address, write: LocalWrite, chosen_version: Ballot) {
        self.insert(address, write, false, chosen_version);
    }

    /// Adds a write that a restart found on disk. The limits are not checked, because the write was already accepted.
    pub fn restore(&mut self, address: &Address, write: LocalWrite) {
        let upd = write.upd;
        self.insert(address.clone(), write, true, Ballot::ZERO);
        self.schedule(address, upd, Duration::ZERO);
    }

    fn insert(&mut self, address: Address, write: LocalWrite, is_durable: bool, chosen_version: Ballot) {
        let earlier = self.waiting.get(&address).map(|waiting| waiting.write.upd);
        if earlier.is_some_and(|earlier| earlier >= write.upd) {
            return;
        }
        let earlier = self.remove(&address);
        self.counts.replaced += u64::from(earlier.is_some());
        let (earlier_chosen, proposal) =
            earlier.map_or((Ballot::ZERO, None), |earlier| (earlier.chosen_version, earlier.proposal));
        let chosen_version = chosen_version.max(earlier_chosen);
        self.versions.insert(write.upd);
        self.bytes += weight(&address, &write);
        self.waiting.insert(address, QueuedWrite { write, is_durable, chosen_version, proposal, due: None });
    }

    /// Learns that a write is on disk. Returns true if it is to become visible, because nothing as new is known to be chosen.
    pub fn on_durable(&mut self, address: &Address, upd: Ballot) -> bool {
        let Some(waiting) = self.waiting.get_mut(address) else { return false };
        if upd <= waiting.chosen_version {
            return false;
        }
        if waiting.write.upd == upd {
            waiting.is_durable = true;
            self.schedule(address, upd, Duration::ZERO);
        }
        true
    }

    /// Learns that a version of the key is chosen and visible here. Returns true if that ends the key's write.
    pub fn on_chosen(&mut self, address: &Address, upd: Ballot) -> bool {
        let Some(waiting) = self.waiting.get_mut(address) else { return false };
        waiting.chosen_version = waiting.chosen_version.max(upd);
        let queued_version = waiting.write.upd;
        if upd < queued_version {
            return false;
        }
        self.remove(address);
        if upd == queued_version {
            self.counts.drained += 1;
        } else {
            self.counts.superseded += 1;
        }
        true
    }

    /// The oldest writes that are due, as many as may be proposed now. Each is to be followed by [`Outbox::on_proposed`].
    #[must_use]
    pub fn due_writes(&self, now: Duration) -> Vec<(Address, LocalWrite)> {
        let free_slots = IN_FLIGHT_MAX.saturating_sub(self.in_flight.len());
        let due = self.due.iter().take_while(|((due_at, _), _)| *due_at <= now).take(free_slots);
        let mut bytes = self.in_flight_bytes;
        let mut writes = Vec::new();
        for (_, address) in due {
            if bytes >= IN_FLIGHT_BYTES_MAX {
                break;
            }
            let Some(write) = self.get(address) else { continue };
            bytes += write.op.value_bytes();
            writes.push((address.clone(), write.clone()));
        }
        writes
    }

    /// Learns that the key's write is being proposed.
    pub fn on_proposed(&mut self, address: &Address, id: OpId) {
        let Some(waiting) = self.waiting.get_mut(address) else { return };
        let upd = waiting.write.upd;
        waiting.proposal = Some(id);
        if let Some(due) = waiting.due.take() {
            self.due.remove(&(due, upd));
        }
        let value_bytes = waiting.write.op.value_bytes();
        self.in_flight_bytes += value_bytes;
        self.in_flight.insert(id, InFlightWrite { address: address.clone(), upd, value_bytes });
    }

    /// Learns how a proposal ended. Returns the write if this answer ends it.
    ///
    /// That is rare. The answer comes only after the key's chosen record is visible here, so `on_chosen` has usually removed the write
    /// already. But the newer version may have left no row, as with a deletion that has been garbage-collected.
    pub fn on_decided(&mut self, now: Duration, id: OpId, decision: &Decision) -> Option<SupersededWrite> {
        let InFlightWrite { address, upd, value_bytes } = self.in_flight.remove(&id)?;
        self.in_flight_bytes -= value_bytes;
        let waiting = self.waiting.get_mut(&address).filter(|waiting| waiting.proposal == Some(id))?;
        waiting.proposal = None;
        let queued_version = waiting.write.upd;
        // `Accept` means that a round has evaluated the write, whether or not its condition held.
        let was_evaluated = matches!(decision, Decision::Accept(_));
        if !was_evaluated {
            self.schedule(&address, queued_version, now + RETRY_AFTER);
            return None;
        }
        if queued_version != upd {
            // A later write has replaced the proposed one, and is due at once.
            self.schedule(&address, queued_version, Duration::ZERO);
            return None;
        }
        self.remove(&address);
        self.counts.superseded += 1;
        Some(SupersededWrite { address, upd })
    }

    /// Every write, as entries to write again before the journal deletes its old segments.
    #[must_use]
    pub fn entries(&self) -> Vec<Entry> {
        self.waiting.iter().map(|(address, waiting)| Entry::Local(address.clone(), waiting.write.clone())).collect()
    }

    /// Queues the key's write to be proposed at `due_at`, unless it is not durable yet, in flight or queued already.
    fn schedule(&mut self, address: &Address, upd: Ballot, due_at: Duration) {
        let Some(waiting) = self.waiting.get_mut(address) else { return };
        if waiting.is_durable && waiting.proposal.is_none() && waiting.due.is_none() {
            waiting.due = Some(due_at);
            self.due.insert((due_at, upd), address.clone());
        }
    }

    fn remove(&mut self, address: &Address) -> Option<QueuedWrite> {
        let removed = self.waiting.remove(address)?;
        self.versions.remove(&removed.write.upd);
        self.bytes -= weight(address, &removed.write);
        if let Some(due) = removed.due {
            self.due.remove(&(due, removed.write.upd));
        }
        Some(removed)
    }

    /// Hashes the state that decides future behaviour, without times. The model checker uses this to compare states.
    #[cfg(test)]
    pub(super) fn hash_state(&self, into: &mut impl std::hash::Hasher) {
        use std::hash::Hash;
        let mut all: Vec<_> = self.waiting.iter().collect();
        all.sort_by_key(|(_, waiting)| waiting.write.upd);
        for (address, QueuedWrite { write, is_durable, chosen_version, proposal, due }) in all {
            (address, write, is_durable, chosen_version, proposal, due.is_some()).hash(into);
        }
        let in_flight: BTreeMap<_, _> = self.in_flight.iter().map(|(id, write)| (id, write.upd)).collect();
        in_flight.hash(into);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::update::{Op, Outcome, Verdict};
    use crate::types::{Key, ShardId, Value};

    fn address(key: &str) -> Address {
        Address { shard: ShardId::parse("", "a").unwrap(), key: Key::parse(key).unwrap() }
    }

    fn write(upd: i64) -> LocalWrite {
        LocalWrite { upd: Ballot(upd), op: Op::Put(Value::from(upd.to_string().into_bytes())) }
    }

    fn accept(verdict: Verdict) -> Decision {
        Decision::Accept(Outcome { verdict, before: None, after: None })
    }

    const NOW: Duration = Duration::from_secs(9);

    /// The versions of the writes that may be proposed at `now`.
    fn due(outbox: &Outbox, now: Duration) -> Vec<i64> {
        outbox.due_writes(now).iter().map(|(_, write)| write.upd.0).collect()
    }

    #[test]
    fn a_write_is_proposed_once_it_is_durable_oldest_first_and_gone_once_it_is_chosen() {
        let mut outbox = Outbox::default();
        for (key, upd) in [("b", 2), ("a", 1)] {
            outbox.put(address(key), write(upd), Ballot::ZERO);
        }
        assert!(due(&outbox, NOW).is_empty());
        assert!(outbox.on_durable(&address("b"), Ballot(2)) && outbox.on_durable(&address("a"), Ballot(1)));
        assert_eq!((due(&outbox, NOW), outbox.oldest()), (vec![1, 2], Some(Ballot(1))));
        outbox.on_proposed(&address("a"), OpId(1));
        assert_eq!(due(&outbox, NOW), [2]);
        assert!(outbox.on_chosen(&address("a"), Ballot(1)));
        assert_eq!(
            outbox.on_decided(NOW, OpId(1), &accept(Verdict::Written)),
            None,
            "the write has already left the outbox"
        );
        assert!(!outbox.on_chosen(&address("b"), Ballot(1)), "an older version ends nothing");
        assert!(outbox.on_chosen(&address("b"), Ballot(3)));
        assert!(outbox.is_empty() && outbox.bytes() == 0 && outbox.oldest().is_none() && due(&outbox, NOW).is_empty());
        assert_eq!(outbox.counts(), OutboxCounts { drained: 1, superseded: 1, replaced: 0 });
    }

    /// Each write has half of `IN_FLIGHT_BYTES_MAX`, so only two may be in flight.
    #[test]
    fn few_large_writes_are_proposed_at_once() {
        let mut outbox = Outbox::default();
        let op = Op::Put(Value::from(vec![0; IN_FLIGHT_BYTES_MAX / 2]));
        for (key, upd) in [("a", 1), ("b", 2), ("c", 3)] {
            outbox.restore(&address(key), LocalWrite { upd: Ballot(upd), op: op.clone() });
        }
        outbox.on_proposed(&address("a"), OpId(1));
        assert_eq!(due(&outbox, NOW), [2]);
        outbox.on_decided(NOW, OpId(1), &Decision::Timeout);
        assert_eq!(due(&outbox, NOW), [2, 3]);
    }

    #[test]
    fn a_proposal_with_an_unknown_outcome_is_retried_after_a_while() {
        let mut outbox = Outbox::default();
        outbox.restore(&address("a"), write(1));
        for (id, decision) in
            [Decision::Timeout, Decision::Reject(Rejection::NoQuorum(String::new()))].iter().enumerate()
        {
            let now = NOW * u32::try_from(id).unwrap();
            assert_eq!(due(&outbox, now), [1]);
            outbox.on_proposed(&address("a"), OpId(id as u64));
            assert_eq!(outbox.on_decided(now, OpId(id as u64), decision), None);
            assert!(due(&outbox, now).is_empty());
        }
        // A definite answer ends the write, even if its condition failed.
        outbox.on_proposed(&address("a"), OpId(7));
        let overtaken = outbox.on_decided(NOW, OpId(7), &accept(Verdict::ConditionFailed));
        assert_eq!(overtaken, Some(SupersededWrite { address: address("a"), upd: Ballot(1) }));
        assert!(outbox.is_empty() && due(&outbox, NOW * 9).is_empty());
    }

    #[test]
    fn a_later_write_of_the_key_takes_the_place_of_the_earlier_and_waits_for_its_proposal() {
        let mut outbox = Outbox::default();
        outbox.restore(&address("a"), write(1));
        outbox.on_proposed(&address("a"), OpId(1));
        outbox.put(address("a"), write(2), Ballot::ZERO);
        assert!(outbox.on_durable(&address("a"), Ballot(2)));
        assert!(due(&outbox, NOW).is_empty(), "version 2 waits while version 1 is in flight");
        assert!(!outbox.on_chosen(&address("a"), Ballot(1)));
        assert_eq!(outbox.on_decided(NOW, OpId(1), &accept(Verdict::Written)), None);
        assert_eq!((due(&outbox, NOW), outbox.len()), (vec![2], 1));
        outbox.put(address("a"), write(1), Ballot::ZERO);
        assert_eq!(due(&outbox, NOW), [2], "an older write does not replace a newer one");
    }

    /// Regression: a newer version was chosen and had already left memory for its file when the older write was about to become visible.
    #[test]
    fn a_write_that_is_superseded_before_it_is_durable_is_not_shown() {
        let mut outbox = Outbox::default();
        outbox.put(address("a"), write(1), Ballot::ZERO);
        outbox.put(address("a"), write(5), Ballot::ZERO);
        // Version 3 is chosen before either write is durable. So version 1 must not be shown, but version 5 may be.
        assert!(!outbox.on_chosen(&address("a"), Ballot(3)));
        assert!(!outbox.on_durable(&address("a"), Ballot(1)));
        assert!(outbox.on_durable(&address("a"), Ballot(5)));
        assert!(outbox.on_chosen(&address("a"), Ballot(6)));
        assert!(!outbox.on_durable(&address("a"), Ballot(5)));
        // Version 5 also stays hidden when a later write has entered the outbox since.
        outbox.put(address("a"), write(9), Ballot(6));
        assert!(!outbox.on_durable(&address("a"), Ballot(5)));
        assert!(outbox.on_durable(&address("a"), Ballot(9)));
    }

    #[test]
    fn the_outbox_is_bounded_and_counts_each_key_once() {
        let mut outbox = Outbox::new(OutboxBounds { entries_max: 2, bytes_max: 2 * ENTRY_OVERHEAD_BYTES + 10 });
        for key in ["a", "b"] {
            outbox.check_room(&address(key), 1).unwrap();
            outbox.put(address(key), write(1), Ballot::ZERO);
        }
        assert!(matches!(outbox.check_room(&address("c"), 1), Err(Rejection::Busy(_))));
        outbox.check_room(&address("b"), 1).unwrap();
        assert!(matches!(outbox.check_room(&address("b"), 100), Err(Rejection::Busy(_))));
        outbox.on_chosen(&address("a"), Ballot(1));
        outbox.check_room(&address("c"), 1).unwrap();
    }
}
