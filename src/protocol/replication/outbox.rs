//! The outbox: local writes, which this node accepted without a quorum and has yet to get chosen (rule 9 of docs/protocol.md). Pure.
//!
//! 1. `put` adds a write, which the caller journals.
//! 2. After `on_durable` it is visible on this node, and its client is answered.
//! 3. `next` hands it out to be proposed, on the condition that the key's version is still below the write's own (`upd`).
//! 4. `decided` queues it for a retry if there was no quorum, or if the outcome is unknown.
//! 5. `on_chosen` removes it.
//!
//! The outbox holds one write per key. A later write replaces an earlier one, which it would supersede anyway. While the
//! earlier write is being proposed the later one waits, so a key's writes arrive in order. A write leaves once its version
//! or a higher one is known to be chosen, whichever node got it chosen and whatever answer its proposer received.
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
/// The most writes that are proposed at a time.
pub const DRAINED_AT_ONCE: usize = 256;
/// No further write is proposed while those in flight have this many bytes, because clients' rounds queue behind them.
const DRAINED_BYTES_MAX: usize = 4 << 20;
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
    /// Chosen.
    pub drained: u64,
    /// Lost to a newer version that was chosen.
    pub superseded: u64,
    /// Lost to a later write of the same key here.
    pub replaced: u64,
}

#[derive(Debug, Clone)]
struct QueuedWrite {
    write: LocalWrite,
    is_durable: bool,
    /// The highest version of the key that is known to be chosen. `on_durable` checks it, because a write that this one replaced may become
    /// durable later, and must not be shown if it is no newer.
    chosen: Ballot,
    /// The proposal in flight for this key: of this write, or of one that it replaced.
    proposed: Option<OpId>,
    /// When it is due to be proposed, if it is queued for that.
    due: Option<Duration>,
}

/// A write that left the outbox because its proposal was answered, though no chosen row replaces it here (see `decided`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overtaken {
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
    /// Durable and not being proposed, by when they are due and how old they are.
    due: BTreeMap<(Duration, Ballot), Address>,
    /// The proposals in flight: each one's key, version and size in bytes.
    proposed: HashMap<OpId, (Address, Ballot, usize)>,
    /// The sum of those sizes.
    proposed_bytes: usize,
    counts: OutboxCounts,
}

/// The bytes that a write counts against the outbox's limit.
fn weight(address: &Address, write: &LocalWrite) -> usize {
    let Address { shard, key } = address;
    let names = shard.org.as_str().len() + shard.namespace.as_str().len() + key.as_str().len();
    ENTRY_OVERHEAD_BYTES + names + write.op.weight()
}

impl Outbox {
    /// An empty one.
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

    /// The version of the oldest, which is the time at which it was accepted.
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
        let (len, held) = (self.len(), self.bytes);
        Err(Rejection::Busy(format!(
            "{len} local writes of {held} bytes wait for a quorum, of {entries_max} and {bytes_max} bytes at most; try \
             again once one is in reach"
        )))
    }

    /// Adds a write. `chosen` is the version of the key's chosen row, or zero if there is none. The write is neither visible
    /// nor proposed until it is durable.
    pub fn put(&mut self, address: Address, write: LocalWrite, chosen: Ballot) {
        self.insert(address, write, false, chosen);
    }

    /// Adds a write that a restart found on disk. The limits are not checked, because the write was already accepted.
    pub fn restore(&mut self, address: &Address, write: LocalWrite) {
        let upd = write.upd;
        self.insert(address.clone(), write, true, Ballot::ZERO);
        self.schedule(address, upd, Duration::ZERO);
    }

    fn insert(&mut self, address: Address, write: LocalWrite, is_durable: bool, chosen: Ballot) {
        let earlier = self.waiting.get(&address).map(|waiting| waiting.write.upd);
        if earlier.is_some_and(|earlier| earlier >= write.upd) {
            return;
        }
        let earlier = self.remove(&address);
        self.counts.replaced += u64::from(earlier.is_some());
        let (known, proposed) = earlier.map_or((Ballot::ZERO, None), |earlier| (earlier.chosen, earlier.proposed));
        let chosen = chosen.max(known);
        self.versions.insert(write.upd);
        self.bytes += weight(&address, &write);
        self.waiting.insert(address, QueuedWrite { write, is_durable, chosen, proposed, due: None });
    }

    /// Learns that a write is on disk. Returns true if it is to become visible, because nothing as new is known to be chosen.
    pub fn on_durable(&mut self, address: &Address, upd: Ballot) -> bool {
        let Some(waiting) = self.waiting.get_mut(address) else { return false };
        if upd <= waiting.chosen {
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
        waiting.chosen = waiting.chosen.max(upd);
        let mine = waiting.write.upd;
        if upd < mine {
            return false;
        }
        self.end(address, upd == mine);
        true
    }

    /// The oldest writes that are due, as many as may be proposed now. Each is to be followed by [`Outbox::propose`].
    #[must_use]
    pub fn next(&self, now: Duration) -> Vec<(Address, LocalWrite)> {
        let capacity = DRAINED_AT_ONCE.saturating_sub(self.proposed.len());
        let due = self.due.iter().take_while(|((due, _), _)| *due <= now).take(capacity);
        let mut bytes = self.proposed_bytes;
        let has_capacity = |(_, write): &(Address, LocalWrite)| {
            let has_capacity = bytes < DRAINED_BYTES_MAX;
            bytes += write.op.weight();
            has_capacity
        };
        due.filter_map(|(_, address)| Some((address.clone(), self.get(address)?.clone())))
            .take_while(has_capacity)
            .collect()
    }

    /// Learns that the key's write is being proposed.
    pub fn propose(&mut self, address: &Address, id: OpId) {
        let Some(waiting) = self.waiting.get_mut(address) else { return };
        let upd = waiting.write.upd;
        waiting.proposed = Some(id);
        if let Some(due) = waiting.due.take() {
            self.due.remove(&(due, upd));
        }
        let bytes = waiting.write.op.weight();
        self.proposed_bytes += bytes;
        self.proposed.insert(id, (address.clone(), upd, bytes));
    }

    /// Learns how a proposal ended. If the write lost to something that is not a row here, such as a garbage-collected
    /// deletion, only this call can end it. Such a write is returned.
    pub fn decided(&mut self, now: Duration, id: OpId, decision: &Decision) -> Option<Overtaken> {
        let (address, upd, bytes) = self.proposed.remove(&id)?;
        self.proposed_bytes -= bytes;
        let waiting = self.waiting.get_mut(&address).filter(|waiting| waiting.proposed == Some(id))?;
        waiting.proposed = None;
        // `is_over`: the proposal got a definite answer. If a later write has replaced the proposed one, the later one is due at once.
        let (mine, is_over) = (waiting.write.upd, matches!(decision, Decision::Accept(_)));
        if is_over && mine == upd {
            self.end(&address, false);
            return Some(Overtaken { address, upd });
        }
        self.schedule(&address, mine, if is_over { Duration::ZERO } else { now + RETRY_AFTER });
        None
    }

    /// Every write, as entries to write again before the journal deletes its old segments.
    #[must_use]
    pub fn entries(&self) -> Vec<Entry> {
        self.waiting.iter().map(|(address, waiting)| Entry::Local(address.clone(), waiting.write.clone())).collect()
    }

    /// Queues the key's write to be proposed at `until`, unless it is not durable yet, in flight or queued already.
    fn schedule(&mut self, address: &Address, upd: Ballot, until: Duration) {
        let Some(waiting) = self.waiting.get_mut(address) else { return };
        if waiting.is_durable && waiting.proposed.is_none() && waiting.due.is_none() {
            waiting.due = Some(until);
            self.due.insert((until, upd), address.clone());
        }
    }

    /// Removes the key's write, and counts it as chosen if `is_drained`, otherwise as superseded.
    fn end(&mut self, address: &Address, is_drained: bool) {
        if self.remove(address).is_some() {
            *(if is_drained { &mut self.counts.drained } else { &mut self.counts.superseded }) += 1;
        }
    }

    fn remove(&mut self, address: &Address) -> Option<QueuedWrite> {
        let gone = self.waiting.remove(address)?;
        self.versions.remove(&gone.write.upd);
        self.bytes -= weight(address, &gone.write);
        if let Some(due) = gone.due {
            self.due.remove(&(due, gone.write.upd));
        }
        Some(gone)
    }

    /// Hashes the state that decides future behaviour, without times. The model checker uses this to compare states.
    #[cfg(test)]
    pub(super) fn print(&self, into: &mut impl std::hash::Hasher) {
        use std::hash::Hash;
        let mut all: Vec<_> = self.waiting.iter().collect();
        all.sort_by_key(|(_, waiting)| waiting.write.upd);
        for (address, QueuedWrite { write, is_durable, chosen, proposed, due }) in all {
            (address, write, is_durable, chosen, proposed, due.is_some()).hash(into);
        }
        let proposed: BTreeMap<_, _> = self.proposed.iter().map(|(id, (_, upd, _))| (id, upd)).collect();
        proposed.hash(into);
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
        outbox.next(now).iter().map(|(_, write)| write.upd.0).collect()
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
        outbox.propose(&address("a"), OpId(1));
        assert_eq!(due(&outbox, NOW), [2]);
        assert!(outbox.on_chosen(&address("a"), Ballot(1)));
        // The write has left the outbox, so the answer to its proposal changes nothing.
        assert_eq!(outbox.decided(NOW, OpId(1), &accept(Verdict::Written)), None, "that is known already");
        assert!(!outbox.on_chosen(&address("b"), Ballot(1)), "an older version ends nothing");
        assert!(outbox.on_chosen(&address("b"), Ballot(3)));
        assert!(outbox.is_empty() && outbox.bytes() == 0 && outbox.oldest().is_none() && due(&outbox, NOW).is_empty());
        assert_eq!(outbox.counts(), OutboxCounts { drained: 1, superseded: 1, replaced: 0 });
    }

    /// Each write has half of `DRAINED_BYTES_MAX`, so only two may be in flight.
    #[test]
    fn few_large_writes_are_proposed_at_once() {
        let mut outbox = Outbox::default();
        let op = Op::Put(Value::from(vec![0; DRAINED_BYTES_MAX / 2]));
        for (key, upd) in [("a", 1), ("b", 2), ("c", 3)] {
            outbox.restore(&address(key), LocalWrite { upd: Ballot(upd), op: op.clone() });
        }
        outbox.propose(&address("a"), OpId(1));
        assert_eq!(due(&outbox, NOW), [2]);
        outbox.decided(NOW, OpId(1), &Decision::Timeout);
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
            outbox.propose(&address("a"), OpId(id as u64));
            assert_eq!(outbox.decided(now, OpId(id as u64), decision), None);
            assert!(due(&outbox, now).is_empty());
        }
        // A definite answer ends the write, even if its condition failed.
        outbox.propose(&address("a"), OpId(7));
        let overtaken = outbox.decided(NOW, OpId(7), &accept(Verdict::ConditionFailed));
        assert_eq!(overtaken, Some(Overtaken { address: address("a"), upd: Ballot(1) }));
        assert!(outbox.is_empty() && due(&outbox, NOW * 9).is_empty());
    }

    #[test]
    fn a_later_write_of_the_key_takes_the_place_of_the_earlier_and_waits_for_its_proposal() {
        let mut outbox = Outbox::default();
        outbox.restore(&address("a"), write(1));
        outbox.propose(&address("a"), OpId(1));
        outbox.put(address("a"), write(2), Ballot::ZERO);
        assert!(outbox.on_durable(&address("a"), Ballot(2)));
        // Version 2 is not due while the proposal of version 1 is in flight.
        assert!(due(&outbox, NOW).is_empty(), "the first is under way");
        assert!(!outbox.on_chosen(&address("a"), Ballot(1)));
        assert_eq!(outbox.decided(NOW, OpId(1), &accept(Verdict::Written)), None);
        assert_eq!((due(&outbox, NOW), outbox.len()), (vec![2], 1));
        outbox.put(address("a"), write(1), Ballot::ZERO);
        assert_eq!(due(&outbox, NOW), [2], "an older one never comes back");
    }

    /// Regression: a newer version was chosen and had already left memory for its file when the older write was about to become visible.
    #[test]
    fn what_was_overtaken_before_it_was_durable_is_not_shown() {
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
