//! For client-side caching (`CLIENT TRACKING`): which connections have to be notified when a key of one shard changes. A connection is
//! interested in the keys that it has read, or in all keys under some prefixes. Pure.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::api::resp::key_encoding::{decode_key, encoded_prefix};
use crate::types::Key;

/// The approximate memory overhead of a recorded read, besides its key.
const READ_BYTES: usize = 96;

/// Connections are identified by their ids.
#[derive(Debug, Default)]
pub(super) struct Interests {
    /// The recorded reads, each of which is notified once. Those of a closed connection stay until their key changes or memory runs
    /// short.
    reads: BTreeSet<(Key, i64)>,
    /// The approximate memory that `reads` takes.
    bytes: usize,
    /// Eviction continues round-robin from this read, so that no key is always evicted first.
    evicted: Option<(Key, i64)>,
    /// The tracked prefixes, which are notified of every change.
    prefixes: Vec<(Bytes, i64)>,
}

fn weight(key: &Key) -> usize {
    READ_BYTES + key.as_str().len()
}

impl Interests {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// How many prefixes the other connections track.
    pub(super) fn prefixes_of_others(&self, id: i64) -> usize {
        self.prefixes.iter().filter(|(_, owner)| *owner != id).count()
    }

    /// The tracked prefixes, each as what its stored keys begin with.
    pub(super) fn key_prefixes(&self) -> Vec<String> {
        self.prefixes.iter().map(|(prefix, _)| encoded_prefix(prefix).to_owned()).collect()
    }

    pub(super) fn add_read(&mut self, key: &Key, id: i64) {
        if self.reads.insert((key.clone(), id)) {
            self.bytes += weight(key);
        }
    }

    pub(super) fn forget_reads(&mut self) {
        (self.reads, self.bytes) = Default::default();
    }

    pub(super) fn add_prefix(&mut self, prefix: Bytes, id: i64) {
        self.prefixes.push((prefix, id));
    }

    pub(super) fn remove_prefixes(&mut self, id: i64) {
        self.prefixes.retain(|(_, owner)| *owner != id);
    }

    pub(super) fn has_readers(&self, key: &Key) -> bool {
        self.reads.range((key.clone(), i64::MIN)..=(key.clone(), i64::MAX)).next().is_some()
    }

    /// The connections to notify that the key has changed. Those that `skips` the change stay interested.
    pub(super) fn changed(&mut self, key: &Key, skips: impl Fn(i64) -> bool) -> Vec<i64> {
        let readers = self.reads.extract_if((key.clone(), i64::MIN)..=(key.clone(), i64::MAX), |(_, id)| !skips(*id));
        let mut ids: Vec<_> = readers.map(|(_, id)| id).collect();
        self.bytes -= ids.len() * weight(key);
        let name = decode_key(key);
        ids.extend(
            self.prefixes.iter().filter(|(prefix, id)| name.starts_with(prefix) && !skips(*id)).map(|(_, id)| id),
        );
        ids
    }

    /// Evicts one read. Its connection has to be notified as if the key had changed.
    pub(super) fn evict(&mut self) -> Option<(Key, i64)> {
        let later = self.evicted.as_ref().and_then(|last| self.reads.range(last..).find(|read| *read != last));
        let read = later.or(self.reads.first())?.clone();
        self.reads.remove(&read);
        self.bytes -= weight(&read.0);
        Some(self.evicted.insert(read).clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        Key::parse(name).unwrap()
    }

    #[test]
    fn a_read_is_invalidated_once_and_a_prefix_on_every_change() {
        let mut interests = Interests::default();
        [1, 2, 1].into_iter().for_each(|id| interests.add_read(&key("ab"), id));
        interests.add_prefix("a".into(), 3);
        assert!(interests.changed(&key("b"), |_| false).is_empty());
        assert!(interests.changed(&key("ab"), |_| true).is_empty());
        assert_eq!(interests.changed(&key("ab"), |_| false), [1, 2, 3]);
        assert_eq!((interests.changed(&key("ab"), |_| false), interests.bytes()), (vec![3], 0));
    }

    #[test]
    fn eviction_goes_round_even_if_evicted_keys_are_read_again() {
        let mut interests = Interests::default();
        ["a", "b", "c"].into_iter().for_each(|name| interests.add_read(&key(name), 1));
        for name in ["a", "b", "c", "a"] {
            assert_eq!(interests.evict(), Some((key(name), 1)));
            interests.add_read(&key(name), 1);
        }
    }
}
