//! The single keys of a remote shard whose changes this node wants to hear of, and how much of that the replica knows. No I/O.
//!
//! Polls are numbered. A key is *followed* once the poll that names it has been answered: each change after a read that begins then
//! will be reported.

use std::collections::{BTreeMap, BTreeSet};

use super::messages::ChangesPoll;
use crate::types::{Ballot, Key};

/// The most bytes of keys in one poll.
const POLL_KEY_BYTES_MAX: usize = 512 * 1024;

/// What a followed key takes in memory, on either node.
pub(super) fn key_weight(key: &Key) -> usize {
    192 + 2 * key.as_str().len()
}

struct WantedKey {
    /// Changes up to this version are no news to any reader.
    known: Ballot,
    poll: u64,
}

#[derive(Default)]
pub(super) struct Interest {
    keys: BTreeMap<Key, WantedKey>,
    bytes: usize,
    /// The keys that the replica has yet to add, and to remove. No key is in both.
    added: BTreeSet<Key>,
    removed: BTreeSet<Key>,
    /// The last poll that has left with all that was due, and the last such poll that was answered.
    sent: u64,
    answered: u64,
    /// The poll that brings the watchers' present prefixes.
    pub(super) prefixes_poll: u64,
    /// The next poll has to bring every write that was acknowledged before it.
    pub(super) is_catch_up_due: bool,
    last_evicted: Option<Key>,
}

impl Interest {
    pub(super) fn next_poll(&self) -> u64 {
        self.sent + 1
    }

    /// Returns the poll from whose answer on the key is followed. Reads will find at least the version `known`.
    pub(super) fn add(&mut self, key: &Key, known: impl FnOnce() -> Ballot) -> u64 {
        if let Some(wanted) = self.keys.get(key) {
            return wanted.poll;
        }
        // Without its removal, the replica simply goes on with it.
        if !self.removed.remove(key) {
            self.added.insert(key.clone());
        }
        let poll = self.next_poll();
        self.keys.insert(key.clone(), WantedKey { known: known(), poll });
        self.bytes += key_weight(key);
        poll
    }

    pub(super) fn remove(&mut self, key: &Key) {
        if self.keys.remove(key).is_some() {
            self.bytes -= key_weight(key);
            if !self.added.remove(key) {
                self.removed.insert(key.clone());
            }
        }
    }

    /// Removes keys, round-robin, until the others fit into `bytes_max`. Their readers have to be told as of a change.
    pub(super) fn evict(&mut self, bytes_max: usize, is_spared: impl Fn(&Key) -> bool) -> Vec<Key> {
        let (mut excess, mut evicted) = (self.bytes.saturating_sub(bytes_max), Vec::new());
        let later = self.last_evicted.iter().flat_map(|last| self.keys.range::<Key, _>(last..));
        for (key, _) in later.chain(&self.keys).take(self.keys.len()) {
            if excess == 0 {
                break;
            }
            if !is_spared(key) {
                excess = excess.saturating_sub(key_weight(key));
                evicted.push(key.clone());
            }
        }
        for key in &evicted {
            self.remove(key);
            self.last_evicted = Some(key.clone());
        }
        evicted
    }

    pub(super) fn is_wanted(&self, key: &Key) -> bool {
        self.keys.contains_key(key)
    }

    pub(super) fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    pub(super) fn is_followed(&self, key: &Key) -> bool {
        self.keys.get(key).is_some_and(|wanted| wanted.poll <= self.answered)
    }

    /// Notes a change. Returns whether it is news, or `None` if the key is not wanted.
    pub(super) fn on_change(&mut self, key: &Key, upd: Ballot) -> Option<bool> {
        let wanted = self.keys.get_mut(key)?;
        let is_news = upd > wanted.known;
        wanted.known = wanted.known.max(upd);
        Some(is_news)
    }

    /// The keys for the next poll, and whether more are due.
    pub(super) fn begin_poll(&mut self) -> (ChangesPoll, bool) {
        let mut bytes = 0;
        let mut take = |keys: &mut BTreeSet<Key>| {
            let next =
                || (bytes < POLL_KEY_BYTES_MAX).then(|| keys.pop_first())?.inspect(|key| bytes += key_weight(key));
            std::iter::from_fn(next).collect()
        };
        let (removed_keys, added_keys) = (take(&mut self.removed), take(&mut self.added));
        let has_more = !self.added.is_empty() || !self.removed.is_empty();
        self.sent += u64::from(!has_more);
        (ChangesPoll { added_keys, removed_keys, ..ChangesPoll::default() }, has_more)
    }

    /// Returns the number of the last poll that has ended.
    pub(super) fn on_answer(&mut self) -> u64 {
        self.answered = self.sent;
        self.sent
    }

    /// The subscription is lost, and with it all keys. Returns the number of the last poll that anybody may wait for.
    pub(super) fn on_loss(&mut self) -> u64 {
        *self = Self {
            sent: self.next_poll(),
            prefixes_poll: self.prefixes_poll,
            is_catch_up_due: self.is_catch_up_due,
            ..Self::default()
        };
        self.sent
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Long keys make a poll's keys take several requests.
    #[test]
    fn the_replica_has_every_key_that_counts_as_followed() {
        let keys: Vec<_> =
            (0..12).map(|n| Key::parse_stored(&format!("{n}{}", "k".repeat(n * 5_000))).unwrap()).collect();
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let (mut interest, mut replica, mut in_flight) = (Interest::default(), BTreeSet::new(), None);
            let mut followed = 0;
            for _ in 0..2_000 {
                let key = &keys[random.random_range(0..keys.len())];
                match random.random_range(0..100) {
                    0 => (_, replica, in_flight) = (interest.on_loss(), BTreeSet::new(), None),
                    1..4 => drop(interest.evict(0, |_| false)),
                    4..20 => interest.remove(key),
                    20..92 => drop(interest.add(key, || Ballot::ZERO)),
                    // At worst, removals apply as the poll leaves, and additions as it is answered.
                    _ => match in_flight.take() {
                        None => {
                            let (poll, _) = interest.begin_poll();
                            assert!(poll.removed_keys.iter().all(|key| replica.remove(key)));
                            in_flight = Some(poll.added_keys);
                        }
                        Some(added) => {
                            assert!(added.into_iter().all(|key| replica.insert(key)));
                            interest.on_answer();
                        }
                    },
                }
                assert!(!interest.is_followed(key) || replica.contains(key), "seed {seed}");
                followed += usize::from(interest.is_followed(key));
            }
            assert!(followed > 100, "seed {seed}: {followed}");
        }
    }
}
