//! For `import --follow` and `export --follow`: the keys that have changed on the source and are still to be copied. Times are those of a
//! monotonic clock, and come in as arguments.
//!
//! A key is copied by one worker at a time, which has *claimed* it. Otherwise a value that was read earlier could be written later.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

/// Past this size the queue is dropped, and all keys are compared instead.
const WAITING_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The memory that a queued key takes beside its name.
const KEY_OVERHEAD_BYTES: usize = 112;

/// A database, and a key in it.
type DatabaseKey = (u64, Vec<u8>);

#[derive(Default)]
pub(super) struct Backlog {
    /// The oldest change first.
    queue: VecDeque<(Rc<DatabaseKey>, Duration)>,
    /// The keys in `queue`, so that none is queued twice.
    waiting: HashSet<Rc<DatabaseKey>>,
    waiting_bytes: usize,
    /// The keys that are being copied. Those that came from the queue have the time of their change.
    claimed: HashMap<DatabaseKey, Option<Duration>>,
    /// The notifications of all changes before this time have been received.
    pub(super) notified_until: Duration,
    /// The first gap that was noted: since when changes may be missing from the queue, and why.
    pub(super) gap: Option<(Duration, &'static str)>,
}

impl Backlog {
    /// Queues a changed key, unless it is queued already.
    pub(super) fn enqueue(&mut self, database: u64, key: Vec<u8>, now: Duration) {
        let (bytes, key) = (KEY_OVERHEAD_BYTES + key.len(), Rc::new((database, key)));
        if self.waiting.insert(Rc::clone(&key)) {
            self.queue.push_back((key, now));
            self.waiting_bytes += bytes;
        }
        if self.waiting_bytes > WAITING_BYTES_MAX {
            self.note_gap(self.oldest().unwrap_or(now), "more keys have changed than could be remembered");
            (self.queue, self.waiting, self.waiting_bytes) = Default::default();
        }
    }

    /// Records that changes may be missing. A gap that is recorded already is kept, even if `since` is earlier.
    pub(super) fn note_gap(&mut self, since: Duration, why: &'static str) {
        self.gap.get_or_insert((since, why));
    }

    /// Claims up to `count` keys that had changed by `until`, by database.
    pub(super) fn take(&mut self, count: usize, until: Duration) -> BTreeMap<u64, Vec<Vec<u8>>> {
        // `skipped` collects keys that another worker is still copying. They return to the front of the queue.
        let (mut taken, mut skipped, mut left) = (BTreeMap::<_, Vec<_>>::new(), Vec::new(), count);
        while left > 0
            && let Some((key, since)) = self.queue.pop_front_if(|(_, since)| *since <= until)
        {
            if self.claimed.contains_key(&*key) {
                skipped.push((key, since));
                continue;
            }
            self.waiting.remove(&key);
            self.waiting_bytes -= KEY_OVERHEAD_BYTES + key.1.len();
            taken.entry(key.0).or_default().push(key.1.clone());
            self.claimed.insert(Rc::unwrap_or_clone(key), Some(since));
            left -= 1;
        }
        skipped.into_iter().rev().for_each(|entry| self.queue.push_front(entry));
        taken
    }

    /// Claims `keys`, which come from a scan instead of the queue. Those that another worker has claimed are moved from `keys` to the
    /// queue.
    pub(super) fn claim(&mut self, database: u64, keys: &mut Vec<Vec<u8>>, now: Duration) {
        keys.retain(|key| {
            let key = (database, key.clone());
            let is_free = !self.claimed.contains_key(&key);
            if is_free {
                self.claimed.insert(key, None);
            } else {
                self.enqueue(database, key.1, now);
            }
            is_free
        });
    }

    pub(super) fn release(&mut self, database: u64, key: Vec<u8>) {
        self.claimed.remove(&(database, key));
    }

    /// How many changed keys have not reached the target.
    pub(super) fn len(&self) -> usize {
        self.queue.len() + self.claimed.values().flatten().count()
    }

    /// The time of the oldest change that has not reached the target.
    pub(super) fn oldest(&self) -> Option<Duration> {
        self.queue.front().map(|(_, since)| since).into_iter().chain(self.claimed.values().flatten()).min().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: Duration = Duration::MAX;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_key_that_changes_while_it_is_copied_waits_for_that_copy() {
        let mut backlog = Backlog::default();
        let mut scanned = vec![b"a".to_vec()];
        backlog.claim(0, &mut scanned, at(1));
        for (key, time) in [("a", 2), ("b", 3), ("a", 4)] {
            backlog.enqueue(0, key.into(), at(time));
        }
        // "a" is still claimed by the scan, so only "b" is handed out. Both count as not copied yet.
        assert_eq!(backlog.take(9, ALL), [(0, vec![b"b".to_vec()])].into());
        assert_eq!((backlog.len(), backlog.oldest()), (2, Some(at(2))));
        // A scan that finds the claimed "b" queues it again, with time 5. So a `take` up to time 4 gets only "a".
        let mut scanned = vec![b"b".to_vec(), b"c".to_vec()];
        backlog.claim(0, &mut scanned, at(5));
        assert_eq!(scanned, [b"c"]);
        ["a", "b"].into_iter().for_each(|key| backlog.release(0, key.into()));
        assert_eq!(backlog.take(9, at(4)), [(0, vec![b"a".to_vec()])].into());
        assert_eq!(backlog.take(9, ALL), [(0, vec![b"b".to_vec()])].into());
    }

    #[test]
    fn an_overflowing_queue_is_dropped_and_leaves_a_gap() {
        let mut backlog = Backlog::default();
        (1..=4).for_each(|n| backlog.enqueue(n, vec![0; WAITING_BYTES_MAX / 4], at(n)));
        assert_eq!((backlog.len(), backlog.gap.map(|(since, _)| since)), (0, Some(at(1))));
    }
}
