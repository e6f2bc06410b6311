//! The leader's end of leases: who has which, what to recall, and whose confirmation it waits for. Times are monotonic.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use outrigger_protocol::store::update::Row;

use super::holds::{Holds, Touched};
use super::{Grant, KeyHash, RecallNumber, ToHolder};
use crate::budget::{Budget, Share};

/// A holder that takes longer to confirm a recall gets no term for a while. So a slow one delays few writes.
const CONFIRM_WITHIN: Duration = Duration::from_millis(100);
const SLOW_HOLDER_PAUSE: Duration = Duration::from_secs(10);
/// What a lease takes in memory.
const LEASE_BYTES: usize = 48;

/// Names a holder's stream.
pub(crate) type HolderId = u64;

/// What a command has written.
pub(crate) type Written = Vec<RangeInclusive<KeyHash>>;

/// A wanted key's position in its question, its hash and its row.
pub(crate) type FoundRow = (usize, KeyHash, Option<Row>);

#[derive(Default)]
struct KnownHolder {
    /// Its term may be running.
    has_term: bool,
    /// Each with when it was made.
    unconfirmed: VecDeque<(RecallNumber, Duration)>,
    no_term_until: Duration,
    /// Its leases bound these.
    unsent: Vec<ToHolder>,
}

/// The leases of one leadership.
#[derive(Default)]
pub(crate) struct Grantor {
    leases: BTreeSet<(KeyHash, HolderId)>,
    /// As of the last lease that it has reserved, or the last holder that has left.
    memory: Share,
    /// The last key that was evicted.
    hand: KeyHash,
    holders: BTreeMap<HolderId, KnownHolder>,
    /// Those that have something to be sent.
    to_wake: BTreeSet<HolderId>,
    pub(crate) holds: Holds,
}

impl Grantor {
    pub(crate) fn new(memory: &Budget) -> Self {
        Self { memory: memory.share(), ..Self::default() }
    }

    /// Notes a command that has run, and that waits for the recall `earlier` like the one before it. Returns the one that it waits for.
    pub(crate) fn on_command(
        &mut self,
        now: Duration,
        touched: &Touched,
        written: Written,
        earlier: RecallNumber,
    ) -> RecallNumber {
        let own = written.into_iter().fold(0, |last, keys| last.max(self.recall(now, keys)));
        self.holds.add(touched, own.max(earlier))
    }

    /// Returns the recall's number, or zero if no term is running. The caller has to pass it to the holds.
    fn recall(&mut self, now: Duration, keys: RangeInclusive<KeyHash>) -> RecallNumber {
        let (number, mut is_awaited) = (self.holds.last() + 1, false);
        for (hash, id) in self.leases.extract_if((*keys.start(), 0)..=(*keys.end(), HolderId::MAX), |_| true) {
            let holder = self.holders.entry(id).or_default();
            if holder.has_term && holder.unconfirmed.back().is_none_or(|(last, _)| *last < number) {
                holder.unconfirmed.push_back((number, now));
            }
            let awaited = holder.has_term.then_some(number);
            match holder.unsent.last_mut() {
                Some(ToHolder::Recall(hashes, last)) => {
                    hashes.push(hash);
                    *last = awaited.max(*last);
                }
                _ => holder.unsent.push(ToHolder::Recall(vec![hash], awaited)),
            }
            is_awaited |= holder.has_term;
            self.to_wake.insert(id);
        }
        if is_awaited { number } else { 0 }
    }

    /// The first step of a grant, before the key's row is read. From now on, a write of the key prevents that grant or recalls it.
    pub(crate) fn reserve(&mut self, now: Duration, holder: HolderId, hash: KeyHash) {
        if self.leases.len() >= self.memory.bytes_max() / LEASE_BYTES
            && let Some(&(evicted, _)) = self.leases.range((self.hand, HolderId::MAX)..).next().or(self.leases.first())
        {
            self.hand = evicted;
            self.on_command(now, &Touched { keys: vec![evicted], is_all: false }, vec![evicted..=evicted], 0);
        }
        self.leases.insert((hash, holder));
        self.memory.set(self.leases.len() * LEASE_BYTES);
    }

    /// For a lease that the holder does not have, and will not get.
    pub(crate) fn forget(&mut self, holder: HolderId, hash: KeyHash) {
        self.leases.remove(&(hash, holder));
    }

    pub(crate) fn may_have_term(&self, now: Duration, holder: HolderId) -> bool {
        self.holders.get(&holder).is_none_or(|holder| {
            now >= holder.no_term_until && holder.unconfirmed.front().is_none_or(|(_, at)| now < *at + CONFIRM_WITHIN)
        })
    }

    /// Answers the holder's question with a term, and with those of the reserved `rows` that may still be leased. The caller must know
    /// that no other voter can lead before it [ends](Self::end_term) that term.
    pub(crate) fn grant(&mut self, id: HolderId, ends_at: i64, rows: Vec<FoundRow>) {
        let is_free = |hash| self.leases.contains(&(hash, id)) && self.holds.of([hash]) <= self.holds.released();
        let rows = rows.into_iter().filter(|(_, hash, _)| is_free(*hash)).map(|(at, _, row)| (at, row)).collect();
        self.answer(id, Some(Grant { ends_at, rows })).has_term = true;
    }

    pub(crate) fn refuse(&mut self, id: HolderId) {
        self.answer(id, None);
    }

    fn answer(&mut self, id: HolderId, grant: Option<Grant>) -> &mut KnownHolder {
        self.to_wake.insert(id);
        let holder = self.holders.entry(id).or_default();
        holder.unsent.push(ToHolder::Answer(grant));
        holder
    }

    pub(crate) fn on_confirm(&mut self, now: Duration, id: HolderId, upto: RecallNumber) {
        let holder = self.holders.entry(id).or_default();
        while let Some((_, at)) = holder.unconfirmed.pop_front_if(|(number, _)| *number <= upto) {
            if now >= at + CONFIRM_WITHIN {
                holder.no_term_until = now + SLOW_HOLDER_PAUSE;
            }
        }
        let first_open = self.holders.values().filter_map(|holder| holder.unconfirmed.front()).min();
        self.holds.release(first_open.map_or(self.holds.last(), |(number, _)| number - 1));
    }

    /// The holder keeps its leases. It gets its next term only after the recalls so far.
    pub(crate) fn end_term(&mut self, now: Duration, id: HolderId) {
        self.on_confirm(now, id, RecallNumber::MAX);
        self.holders.entry(id).or_default().has_term = false;
    }

    /// Its stream and its term have ended.
    pub(crate) fn remove(&mut self, id: HolderId) {
        self.leases.retain(|(_, holder)| *holder != id);
        self.memory.set(self.leases.len() * LEASE_BYTES);
        self.holders.remove(&id);
    }

    /// The holders that have got something to be sent since the last call.
    pub(crate) fn take_woken(&mut self) -> BTreeSet<HolderId> {
        std::mem::take(&mut self.to_wake)
    }

    pub(crate) fn take_unsent(&mut self, id: HolderId) -> Vec<ToHolder> {
        self.holders.get_mut(&id).map(|holder| std::mem::take(&mut holder.unsent)).unwrap_or_default()
    }
}
