//! The keys and versions of a store's last commits, in one ring buffer for all shards. Entries are numbered, and each links to the
//! previous one of its shard.

use std::collections::VecDeque;

use parking_lot::Mutex;

use crate::store::recent::RowChange;

/// How many entries a reader copies while commits wait.
const READ_AT_ONCE: usize = 128;
/// What an entry counts as, at least. The ring and the keys' texts so stay within the bound together.
const ENTRY_BYTES_MIN: usize = 128;

#[derive(Debug)]
struct LinkedChange {
    change: RowChange,
    previous: u64,
}

impl LinkedChange {
    fn bytes(&self) -> usize {
        (size_of::<Self>() + self.change.key.as_str().len()).max(ENTRY_BYTES_MIN)
    }
}

#[derive(Debug, Default)]
struct ChangeRing {
    entries: VecDeque<LinkedChange>,
    /// The number of the last entry that was dropped. Numbers begin at 1, so 0 links to nothing.
    dropped: u64,
    bytes: usize,
}

#[derive(Debug)]
pub(crate) struct ChangeLog {
    ring: Mutex<ChangeRing>,
    bytes_max: usize,
}

impl ChangeLog {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { ring: Mutex::default(), bytes_max }
    }

    /// Adds a change behind the entry `previous`, and returns its number.
    pub(crate) fn push(&self, previous: u64, change: RowChange) -> u64 {
        let (entry, mut ring) = (LinkedChange { change, previous }, self.ring.lock());
        ring.bytes += entry.bytes();
        while ring.bytes > self.bytes_max
            && let Some(oldest) = ring.entries.pop_front()
        {
            ring.bytes -= oldest.bytes();
            ring.dropped += 1;
        }
        ring.entries.push_back(entry);
        ring.dropped + ring.entries.len() as u64
    }

    /// The entry `next` and the earlier ones of its shard, as far as they are kept.
    pub(crate) fn back_from(&self, mut next: u64) -> impl Iterator<Item = RowChange> {
        let read_some = move || {
            let ring = self.ring.lock();
            let read_one = || {
                let entry = ring.entries.get(usize::try_from(next.checked_sub(ring.dropped + 1)?).ok()?)?;
                next = entry.previous;
                Some(entry.change.clone())
            };
            let some: Vec<_> = std::iter::from_fn(read_one).take(READ_AT_ONCE).collect();
            (!some.is_empty()).then_some(some)
        };
        std::iter::from_fn(read_some).flatten()
    }

    /// Drops all entries, and frees their memory.
    pub(crate) fn clear(&self) {
        let mut ring = self.ring.lock();
        *ring = ChangeRing { dropped: ring.dropped + ring.entries.len() as u64, ..ChangeRing::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::recent::SummedRow;
    use crate::types::{Ballot, Key};

    #[test]
    fn each_shard_finds_its_own_changes_among_the_last_that_fit() {
        let (log, mut newest) = (ChangeLog::new(400 * ENTRY_BYTES_MIN), [0, 0]);
        let change = |n| RowChange {
            key: Key::parse("k").unwrap(),
            row: SummedRow { upd: Ballot(n), is_live: true },
            delta: None,
        };
        for (n, shard) in (0..1_000).zip([0, 1].into_iter().cycle()) {
            newest[shard] = log.push(newest[shard], change(n));
        }
        assert!(log.back_from(newest[0]).map(|change| change.row.upd.0).eq((300..500).rev().map(|n| 2 * n)));
        log.clear();
        let only = log.push(newest[1], change(0));
        assert_eq!([only, newest[0]].map(|from| log.back_from(from).count()), [1, 0]);
    }
}
