//! The writes that wait, one for each key, and when each is to be sent. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::cluster::status::OutboxFigures;
use crate::store::Rejection;
use crate::store::update::Op;
use crate::types::{Ballot, Key, ShardId};

/// What a write costs in memory beside its names and its value, roughly.
const ENTRY_OVERHEAD_BYTES: usize = 512;
/// The bounds on the writes that are sent together, so that other clients' commands do not wait long for them.
const BATCH_WRITES_MAX: usize = 1_024;
const BATCH_BYTES_SOFT_MAX: usize = 1024 * 1024;

pub(super) type KeyInShard = (ShardId, Key);
pub(super) type WritesByKey = BTreeMap<KeyInShard, WaitingWrite>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct WaitingWrite {
    pub(super) version: Ballot,
    pub(super) op: Op,
}

#[derive(Clone)]
pub(super) struct OutboxEntry {
    pub(super) write: WaitingWrite,
    /// A normal write of the key waits for it.
    pub(super) is_awaited: bool,
    /// On the monotonic clock.
    due: Duration,
}

#[derive(Default)]
pub(super) struct OutboxQueue {
    entries_max: usize,
    bytes_max: usize,
    entries: BTreeMap<ShardId, BTreeMap<Key, OutboxEntry>>,
    by_due: BTreeSet<(Duration, KeyInShard)>,
    by_version: BTreeSet<(Ballot, KeyInShard)>,
    bytes: usize,
    drained: u64,
    superseded: u64,
    replaced: u64,
}

/// Writes on their way to the disk. The queue must gain and lose none meanwhile.
#[derive(Default)]
pub(super) struct StagedWrites {
    pub(super) writes: WritesByKey,
    /// The entries and bytes that the queue will have with them.
    totals: Option<(usize, usize)>,
    /// How many have replaced another of these.
    replaced: u64,
}

fn bytes_of((shard, key): &KeyInShard, write: &WaitingWrite) -> usize {
    let names = shard.org.as_str().len() + shard.namespace.as_str().len() + key.as_str().len();
    ENTRY_OVERHEAD_BYTES + names + write.op.value_bytes()
}

impl OutboxQueue {
    pub(super) fn new(entries_max: usize, bytes_max: usize) -> Self {
        Self { entries_max, bytes_max, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.by_due.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn oldest(&self) -> Option<Ballot> {
        self.by_version.first().map(|(version, _)| *version)
    }

    pub(super) fn figures(&self, time: i64) -> OutboxFigures {
        let age_ms = |version: Ballot| u64::try_from(time.saturating_sub(version.nanos()) / 1_000_000).unwrap_or(0);
        let Self { drained, superseded, replaced, .. } = *self;
        let (entries, bytes) = (self.len() as u64, self.bytes as u64);
        OutboxFigures { entries, bytes, oldest_ms: self.oldest().map(age_ms), drained, superseded, replaced }
    }

    pub(super) fn get(&self, (shard, key): &KeyInShard) -> Option<&OutboxEntry> {
        self.entries.get(shard)?.get(key)
    }

    pub(super) fn has(&self, address: &KeyInShard, version: Ballot) -> bool {
        self.get(address).is_some_and(|entry| entry.write.version == version)
    }

    /// Those of the waiting writes of these keys, or of all the shard's.
    pub(super) fn versions<'a>(
        &self,
        shard: &ShardId,
        keys: Option<impl IntoIterator<Item = &'a Key>>,
    ) -> Vec<(KeyInShard, Ballot)> {
        let Some(entries) = self.entries.get(shard) else { return Vec::new() };
        let named = |(key, entry): (&Key, &OutboxEntry)| ((shard.clone(), key.clone()), entry.write.version);
        match keys {
            Some(keys) => keys.into_iter().filter_map(|key| entries.get_key_value(key)).map(named).collect(),
            None => entries.iter().map(named).collect(),
        }
    }

    /// The key's latest write.
    pub(super) fn last<'a>(&'a self, staged: &'a StagedWrites, address: &KeyInShard) -> Option<&'a WaitingWrite> {
        staged.writes.get(address).or_else(|| Some(&self.get(address)?.write))
    }

    /// Refuses a write that exceeds the bounds.
    pub(super) fn stage(
        &self,
        staged: &mut StagedWrites,
        address: KeyInShard,
        write: WaitingWrite,
    ) -> Result<(), Rejection> {
        let (entries, bytes) = staged.totals.unwrap_or((self.len(), self.bytes));
        let freed = self.last(staged, &address).map(|earlier| bytes_of(&address, earlier));
        let totals = (entries + usize::from(freed.is_none()), bytes + bytes_of(&address, &write) - freed.unwrap_or(0));
        let Self { entries_max, bytes_max, .. } = *self;
        if totals.0 > entries_max || totals.1 > bytes_max {
            return Err(Rejection::Busy(format!(
                "{entries} local writes of {bytes} bytes wait for a quorum, of {entries_max} and {bytes_max} bytes at most; try \
                 again once one is in reach"
            )));
        }
        staged.totals = Some(totals);
        staged.replaced += u64::from(staged.writes.insert(address, write).is_some());
        Ok(())
    }

    /// They are on the disk.
    pub(super) fn add_staged(&mut self, staged: StagedWrites, now: Duration) {
        self.replaced += staged.replaced;
        self.add(staged.writes, now);
    }

    pub(super) fn add(&mut self, writes: WritesByKey, now: Duration) {
        for (address, write) in writes {
            let earlier = self.remove(&address);
            self.replaced += u64::from(earlier.is_some());
            // A key that is written all the time keeps its place.
            let due = earlier.map_or(now, |earlier| earlier.due.min(now));
            self.insert(address, OutboxEntry { write, is_awaited: false, due });
        }
    }

    /// These go first.
    pub(super) fn mark_awaited(&mut self, writes: &[(KeyInShard, Ballot)]) {
        for (address, version) in writes {
            if self.get(address).is_some_and(|entry| entry.write.version == *version && !entry.is_awaited)
                && let Some(entry) = self.remove(address)
            {
                self.insert(address.clone(), OutboxEntry { is_awaited: true, due: Duration::ZERO, ..entry });
            }
        }
    }

    pub(super) fn next_due(&self) -> Option<Duration> {
        self.by_due.first().map(|(due, _)| *due)
    }

    /// The next writes to send. They stay due until they are [postponed](Self::postpone) or have [ended](Self::end).
    pub(super) fn batch(&self, now: Duration) -> BTreeMap<ShardId, Vec<(Key, OutboxEntry)>> {
        let (mut batch, mut bytes) = (BTreeMap::<_, Vec<_>>::new(), 0);
        for (_, address) in self.by_due.iter().take_while(|(due, _)| *due <= now).take(BATCH_WRITES_MAX) {
            let Some(entry) = self.get(address).filter(|_| bytes < BATCH_BYTES_SOFT_MAX) else { break };
            bytes += bytes_of(address, &entry.write);
            batch.entry(address.0.clone()).or_default().push((address.1.clone(), entry.clone()));
        }
        batch
    }

    /// Does nothing if the write has been replaced or become awaited since it was `sent`.
    pub(super) fn postpone(&mut self, address: &KeyInShard, sent: &OutboxEntry, due: Duration) {
        let is_as_sent =
            |entry: &OutboxEntry| entry.write.version == sent.write.version && entry.is_awaited == sent.is_awaited;
        if self.get(address).is_some_and(is_as_sent)
            && let Some(entry) = self.remove(address)
        {
            self.insert(address.clone(), OutboxEntry { due, ..entry });
        }
    }

    /// The leader has decided on the key's write.
    pub(super) fn end(&mut self, address: &KeyInShard, is_taken: bool) {
        *(if is_taken { &mut self.drained } else { &mut self.superseded }) += u64::from(self.get(address).is_some());
        self.remove(address);
    }

    fn insert(&mut self, address: KeyInShard, entry: OutboxEntry) {
        self.bytes += bytes_of(&address, &entry.write);
        self.by_due.insert((entry.due, address.clone()));
        self.by_version.insert((entry.write.version, address.clone()));
        self.entries.entry(address.0).or_default().insert(address.1, entry);
    }

    fn remove(&mut self, address: &KeyInShard) -> Option<OutboxEntry> {
        let of_shard = self.entries.get_mut(&address.0)?;
        let entry = of_shard.remove(&address.1)?;
        if of_shard.is_empty() {
            self.entries.remove(&address.0);
        }
        self.bytes -= bytes_of(address, &entry.write);
        self.by_due.remove(&(entry.due, address.clone()));
        self.by_version.remove(&(entry.write.version, address.clone()));
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(9);

    fn address(key: &str) -> KeyInShard {
        (ShardId::parse("", "a").unwrap(), Key::parse(key).unwrap())
    }

    fn write(version: i64, bytes: usize) -> WaitingWrite {
        WaitingWrite { version: Ballot(version), op: Op::Put(vec![0; bytes].into()) }
    }

    fn due(queue: &OutboxQueue, now: Duration) -> Vec<OutboxEntry> {
        queue.batch(now).into_values().flatten().map(|(_, entry)| entry).collect()
    }

    #[test]
    fn the_bounds_count_each_key_once_and_include_what_is_staged() {
        let (mut queue, mut staged) = (OutboxQueue::new(2, 2 * ENTRY_OVERHEAD_BYTES + 50), StagedWrites::default());
        queue.add([(address("a"), write(2, 30))].into(), NOW);
        let writes = [("b", 30), ("b", 1), ("c", 1), ("a", 1), ("b", 30)];
        let fit = writes.map(|(key, bytes)| queue.stage(&mut staged, address(key), write(4, bytes)).is_ok());
        assert_eq!(fit, [false, true, false, true, true]);
        queue.add_staged(staged, NOW);
        queue.end(&address("a"), true);
        queue.end(&address("b"), false);
        let expected = OutboxFigures { drained: 1, superseded: 1, replaced: 2, ..OutboxFigures::default() };
        assert!(queue.is_empty() && queue.figures(0) == expected);
    }

    #[test]
    fn a_write_is_postponed_only_as_it_was_sent() {
        let (mut queue, later) = (OutboxQueue::new(9, usize::MAX), 2 * NOW);
        queue.add([(address("a"), write(2, 1))].into(), NOW);
        let sent = due(&queue, NOW).remove(0);
        queue.postpone(&address("a"), &sent, later);
        assert!(due(&queue, NOW).is_empty() && queue.next_due() == Some(later));

        queue.mark_awaited(&[(address("a"), Ballot(2))]);
        queue.postpone(&address("a"), &sent, later);
        let sent = due(&queue, NOW).remove(0);
        assert!(sent.is_awaited);

        queue.add([(address("a"), write(4, 1))].into(), NOW);
        queue.postpone(&address("a"), &sent, later);
        assert_eq!(due(&queue, NOW).remove(0).write, write(4, 1));
    }
}
