//! The latch table, which decides which commands run together and which wait. Pure.
//!
//! A command needs a *latch* (an exclusive lock) for each of its keys. If all its latches are free, it becomes a batch at once.
//! Otherwise it waits in the queue of each latch, and holds none of them. When a batch ends, the commands that waited for it become the
//! next batches. Each command gets a *ticket*, an increasing number. Every queue is in ticket order, so there is no deadlock.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::hash::Hash;
use std::task::{Context, Poll, Waker};

use crate::types::KeyMap;

/// The most entries in one batch.
const ENTRIES_MAX: usize = 1_024;
/// Once a batch holds this many latches, no entry that needs another latch joins it.
const LATCHES_MAX: usize = 256;

/// `L` is the name of a latch, and `E` an entry: something that waits to run.
pub(super) struct LatchTable<L, E> {
    /// The queue of each latch that is held or waited for.
    queues: KeyMap<L, LatchQueue>,
    /// The entries that wait, by ticket.
    waiting: KeyMap<u64, Ticketed<L, E>>,
    /// The last number given to an entry or a batch.
    counter: u64,
}

#[derive(Default)]
struct LatchQueue {
    /// The number of the batch that holds the latch.
    holder: Option<u64>,
    /// The tickets of the waiting entries, in ascending order.
    tickets: VecDeque<u64>,
    /// Wakes the holder once this many entries wait.
    awaited: Option<(usize, Waker)>,
}

/// An entry with its ticket.
pub(super) struct Ticketed<L, E> {
    ticket: u64,
    /// The latches that the entry needs, without duplicates.
    pub(super) latches: Vec<L>,
    pub(super) entry: E,
}

/// Entries that may run, in this order. The batch holds their latches until it is [finished](LatchTable::finish).
pub(super) struct LatchedBatch<L, E> {
    number: u64,
    held: Vec<L>,
    pub(super) entries: VecDeque<Ticketed<L, E>>,
}

/// Whether a waiting entry can join a batch.
enum JoinCheck {
    Yes,
    /// Another batch holds one of its latches, or this batch may take no more latches.
    No,
    /// Only after the entry with this ticket, which is ahead of it in one of its queues.
    OnlyAfter(u64),
}

impl<L, E> Default for LatchedBatch<L, E> {
    fn default() -> Self {
        Self { number: 0, held: Vec::new(), entries: VecDeque::new() }
    }
}

impl<L, E> Default for LatchTable<L, E> {
    fn default() -> Self {
        Self { queues: KeyMap::default(), waiting: KeyMap::default(), counter: 0 }
    }
}

impl<L: Clone + Eq + Hash, E> LatchTable<L, E> {
    pub(super) fn is_in_use(&self, latch: &L) -> bool {
        !self.queues.is_empty() && self.queues.contains_key(latch)
    }

    /// Adds an entry. Returns it as a batch if it need not wait.
    pub(super) fn push(&mut self, latches: Vec<L>, entry: E) -> Option<LatchedBatch<L, E>> {
        self.counter += 1;
        let entry = Ticketed { ticket: self.counter, latches, entry };
        if entry.latches.iter().any(|latch| self.is_in_use(latch)) {
            self.enqueue(entry);
            return None;
        }
        let mut batch = self.empty_batch();
        self.try_acquire(&mut batch, entry.latches.iter().cloned());
        batch.entries.push_back(entry);
        Some(batch)
    }

    /// Adds to the batch the entries that wait only for this batch.
    pub(super) fn absorb_waiting(&mut self, batch: &mut LatchedBatch<L, E>) {
        if !self.waiting.is_empty() {
            let candidates = batch.held.iter().filter_map(|latch| self.first_waiter(latch)).collect();
            self.add_runnable(batch, candidates);
        }
    }

    /// Gives a batch further latches, ahead of entries that wait for them. Returns those that it cannot get, as other batches hold them.
    pub(super) fn try_acquire(
        &mut self,
        batch: &mut LatchedBatch<L, E>,
        latches: impl IntoIterator<Item = L>,
    ) -> Vec<L> {
        let mut held_by_others = Vec::new();
        for latch in latches {
            let queue = self.queues.entry(latch.clone()).or_default();
            match queue.holder {
                None => {
                    queue.holder = Some(batch.number);
                    batch.held.push(latch);
                }
                Some(holder) if holder != batch.number => held_by_others.push(latch),
                Some(_) => {}
            }
        }
        held_by_others
    }

    /// Releases the latches of a batch. Entries that are still in it return to their old queue positions. Returns the batches that may
    /// run now.
    pub(super) fn finish(&mut self, batch: LatchedBatch<L, E>) -> Vec<LatchedBatch<L, E>> {
        // The tickets from which a new batch may start: those of the unfinished entries, and the first waiter of each released latch.
        let mut candidates: Vec<_> = batch.entries.iter().map(|entry| entry.ticket).collect();
        batch.entries.into_iter().rev().for_each(|entry| self.enqueue(entry));
        for latch in batch.held {
            match self.queues.get_mut(&latch) {
                Some(queue) if !queue.tickets.is_empty() => {
                    queue.holder = None;
                    candidates.extend(queue.tickets.front());
                }
                _ => drop(self.queues.remove(&latch)),
            }
        }
        candidates.sort_unstable();
        candidates.dedup();
        let mut ready = Vec::new();
        for ticket in candidates {
            let mut batch = self.empty_batch();
            self.add_runnable(&mut batch, vec![ticket]);
            if !batch.entries.is_empty() {
                ready.push(batch);
            }
        }
        ready
    }

    /// [Finishes](Self::finish) all of a batch but its first entry, which keeps its own latches.
    pub(super) fn keep_first(&mut self, batch: &mut LatchedBatch<L, E>) -> Vec<LatchedBatch<L, E>> {
        let own = batch.entries.front().map(|first| first.latches.clone()).unwrap_or_default();
        self.release(batch, 1, |latch| own.contains(latch))
    }

    /// [Finishes](Self::finish) a part of a batch: the entries from `kept_entries` on, and the latches that it need not keep.
    pub(super) fn release(
        &mut self,
        batch: &mut LatchedBatch<L, E>,
        kept_entries: usize,
        must_keep: impl Fn(&L) -> bool,
    ) -> Vec<LatchedBatch<L, E>> {
        let held = batch.held.extract_if(.., |latch| !must_keep(latch)).collect();
        let entries = batch.entries.split_off(kept_entries.min(batch.entries.len()));
        self.finish(LatchedBatch { number: batch.number, held, entries })
    }

    pub(super) fn is_held_by_other(&self, batch: &LatchedBatch<L, E>, latch: &L) -> bool {
        self.queues.get(latch).and_then(|queue| queue.holder).is_some_and(|holder| holder != batch.number)
    }

    pub(super) fn waiters_of(&self, latch: &L) -> usize {
        self.queues.get(latch).map_or(0, |queue| queue.tickets.len())
    }

    /// For the holder of a latch: ready once `count` entries wait for it.
    pub(super) fn poll_waiters(&mut self, latch: &L, count: usize, context: &Context<'_>) -> Poll<()> {
        let Some(queue) = self.queues.get_mut(latch).filter(|queue| queue.tickets.len() < count) else {
            return Poll::Ready(());
        };
        queue.awaited = Some((count, context.waker().clone()));
        Poll::Pending
    }

    fn empty_batch(&mut self) -> LatchedBatch<L, E> {
        self.counter += 1;
        LatchedBatch { number: self.counter, ..LatchedBatch::default() }
    }

    /// The ticket of the first entry that waits for this latch.
    fn first_waiter(&self, latch: &L) -> Option<u64> {
        self.queues.get(latch)?.tickets.front().copied()
    }

    /// Puts an entry into the queue of each of its latches, at the position of its ticket.
    fn enqueue(&mut self, entry: Ticketed<L, E>) {
        for latch in &entry.latches {
            let LatchQueue { tickets, awaited, .. } = self.queues.entry(latch.clone()).or_default();
            tickets.insert(tickets.partition_point(|ticket| *ticket < entry.ticket), entry.ticket);
            if let Some((_, holder)) = awaited.take_if(|(count, _)| *count <= tickets.len()) {
                holder.wake();
            }
        }
        self.waiting.insert(entry.ticket, entry);
    }

    /// Whether a waiting entry can join the batch now.
    fn check_join(&self, batch: &LatchedBatch<L, E>, entry: &Ticketed<L, E>) -> JoinCheck {
        let (mut is_held_by_other, mut needs_new_latch, mut ticket_ahead) = (false, false, None);
        for queue in entry.latches.iter().filter_map(|latch| self.queues.get(latch)) {
            is_held_by_other |= queue.holder.is_some_and(|holder| holder != batch.number);
            needs_new_latch |= queue.holder.is_none();
            if ticket_ahead.is_none() {
                ticket_ahead = queue.tickets.front().copied().filter(|first| *first != entry.ticket);
            }
        }
        if is_held_by_other || (needs_new_latch && batch.held.len() >= LATCHES_MAX) {
            return JoinCheck::No;
        }
        ticket_ahead.map_or(JoinCheck::Yes, JoinCheck::OnlyAfter)
    }

    /// Adds to the batch the entries with these tickets that may run, and all runnable entries that share latches with them, directly or
    /// through other entries.
    ///
    /// An entry that is left out because the batch is full is not forgotten. Either it waits for one of this batch's latches, and is
    /// considered when the batch ends, or [`LatchTable::finish`] goes on to start another batch with it.
    fn add_runnable(&mut self, batch: &mut LatchedBatch<L, E>, tickets: Vec<u64>) {
        // Lowest ticket first. The loop ends, because each turn drops a candidate, replaces it by a lower ticket, or ends an entry's wait.
        let mut candidates: BinaryHeap<_> = tickets.into_iter().map(Reverse).collect();
        while batch.entries.len() < ENTRIES_MAX
            && let Some(Reverse(ticket)) = candidates.pop()
        {
            let Some(entry) = self.waiting.get(&ticket) else { continue };
            match self.check_join(batch, entry) {
                JoinCheck::Yes => {}
                JoinCheck::No => continue,
                // Consider the entry ahead instead. If it joins, the entries after it in its queues become candidates, below.
                JoinCheck::OnlyAfter(ticket_ahead) => {
                    candidates.push(Reverse(ticket_ahead));
                    continue;
                }
            }
            // The entry joins: the batch takes its latches, and the next entry in each of their queues becomes a candidate.
            let Some(entry) = self.waiting.remove(&ticket) else { continue };
            for latch in &entry.latches {
                let Some(queue) = self.queues.get_mut(latch) else { continue };
                if queue.holder.replace(batch.number).is_none() {
                    batch.held.push(latch.clone());
                }
                queue.tickets.pop_front();
                candidates.extend(queue.tickets.front().copied().map(Reverse));
            }
            batch.entries.push_back(entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Wake;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn entries<L, E: Copy>(batch: &LatchedBatch<L, E>) -> Vec<E> {
        batch.entries.iter().map(|entry| entry.entry).collect()
    }

    /// Finishes a batch whose entries have all run. Returns the entries of each batch that may run next.
    fn finish_completely<L: Clone + Eq + Hash, E: Copy>(
        schedule: &mut LatchTable<L, E>,
        mut batch: LatchedBatch<L, E>,
    ) -> Vec<Vec<E>> {
        batch.entries.clear();
        schedule.finish(batch).iter().map(entries).collect()
    }

    #[test]
    fn entries_that_are_linked_run_as_one_batch_and_others_apart() {
        let mut schedule = LatchTable::default();
        // Each letter is a latch, and an entry is named after the latches that it needs.
        let first = schedule.push("abcd".chars().collect(), "abcd").unwrap();
        for keys in ["a", "b", "c", "ab", "d", "ce"] {
            assert!(schedule.push(keys.chars().collect(), keys).is_none());
        }
        // No batch holds `e`, but the entry `ce` waits for it, and must not be overtaken.
        assert!(schedule.push(vec!['e'], "e").is_none(), "`e` must wait behind `ce`");
        assert!(schedule.push(vec!['f'], "f").is_some());
        assert_eq!(finish_completely(&mut schedule, first), [vec!["a", "b", "ab"], vec!["c", "ce", "e"], vec!["d"]]);
    }

    #[test]
    fn keep_first_requeues_the_other_entries_in_their_order() {
        let mut schedule = LatchTable::default();
        let mut batch = schedule.push(vec!['a'], "a").unwrap();
        for keys in ["ab", "bc", "c"] {
            assert!(schedule.push(keys.chars().collect(), keys).is_none());
        }
        schedule.absorb_waiting(&mut batch);
        // No other batch can start: `ab` waits for `a`, and `bc` and `c` are queued behind it.
        assert!(schedule.keep_first(&mut batch).is_empty(), "no batch may overtake `ab`");
        assert_eq!((entries(&batch), &batch.held[..]), (vec!["a"], &['a'][..]));
        assert_eq!(finish_completely(&mut schedule, batch), [["ab", "bc", "c"]]);
    }

    #[test]
    fn a_holder_is_woken_once_as_many_entries_wait_as_it_expects() {
        struct Woken(AtomicBool);
        impl Wake for Woken {
            fn wake(self: Arc<Self>) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let (mut schedule, woken) = (LatchTable::default(), Arc::new(Woken(false.into())));
        let (_holder, waker) = (schedule.push(vec!['a'], ()), Waker::from(Arc::clone(&woken)));
        assert!(schedule.poll_waiters(&'a', 2, &Context::from_waker(&waker)).is_pending());
        for (latch, is_woken) in [('a', false), ('b', false), ('a', true)] {
            schedule.push(vec![latch], ());
            assert_eq!(woken.0.load(Ordering::Relaxed), is_woken);
        }
        assert!(schedule.poll_waiters(&'a', 2, &Context::from_waker(&waker)).is_ready());
    }

    #[test]
    fn a_batch_is_bounded() {
        let mut schedule = LatchTable::default();
        // Entries that all need the same latch: the next batch stops at `ENTRIES_MAX`.
        let first = schedule.push(vec![0], 0).unwrap();
        (1..2_000).for_each(|n| assert!(schedule.push(vec![0], n).is_none()));
        assert_eq!(finish_completely(&mut schedule, first), [(1..=ENTRIES_MAX).collect::<Vec<_>>()]);
        // Entries that each need one further latch: the next batch stops at `LATCHES_MAX`.
        let first = schedule.push(vec![1], 1).unwrap();
        (2..2_000).for_each(|n| assert!(schedule.push(vec![1, n], n).is_none()));
        assert_eq!(finish_completely(&mut schedule, first), [(2..=LATCHES_MAX).collect::<Vec<_>>()]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(47), ..ProptestConfig::default() })]

        /// Batches end in any order, give some entries back, and take further latches.
        #[test]
        fn every_entry_runs_once_and_in_the_order_of_its_latches(
            steps in prop::collection::vec((prop::collection::btree_set(0..6_u8, 0..3), 0..8_usize, 0..4_usize), 1..120),
        ) {
            let (mut schedule, mut running) = (LatchTable::default(), Vec::new());
            let (mut last_to_run, mut pushed, mut ran) = (BTreeMap::new(), 0, 0);
            // A `pick` of 4 or more adds an entry. A lower one ends a batch after `count` entries. The appended steps drain the table.
            for (latches, pick, count) in steps.into_iter().chain(std::iter::repeat_n((Default::default(), 0, 1), 120)) {
                if pick >= 4 {
                    pushed += 1;
                    running.extend(schedule.push(latches.into_iter().collect(), pushed));
                } else if !running.is_empty() {
                    let mut batch = running.swap_remove(pick % running.len());
                    schedule.try_acquire(&mut batch, latches);
                    schedule.absorb_waiting(&mut batch);
                    prop_assert!(running.iter().all(|other| other.held.iter().all(|latch| !batch.held.contains(latch))));
                    for entry in batch.entries.drain(..count.min(batch.entries.len())) {
                        ran += 1;
                        for latch in entry.latches {
                            prop_assert!(batch.held.contains(&latch) && last_to_run.insert(latch, entry.entry) < Some(entry.entry));
                        }
                    }
                    running.extend(schedule.finish(batch));
                }
            }
            prop_assert_eq!((ran, running.len(), schedule.queues.len()), (pushed, 0, 0));
        }
    }
}
