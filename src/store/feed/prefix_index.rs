//! Finds the watchers to notify when a key changes: those that watch a prefix of the key.

use std::collections::{BTreeMap, HashMap};

/// Identifies a watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct WatcherId(pub(super) u64);

/// The watchers of one shard, grouped first by the length of a prefix and then by the prefix.
#[derive(Debug, Default)]
pub(super) struct PrefixIndex(BTreeMap<usize, HashMap<String, Vec<WatcherId>>>);

impl PrefixIndex {
    pub(super) fn add(&mut self, prefix: &str, id: WatcherId) {
        self.0.entry(prefix.len()).or_default().entry(prefix.to_owned()).or_default().push(id);
    }

    pub(super) fn remove(&mut self, prefix: &str, id: WatcherId) {
        let Some(by_prefix) = self.0.get_mut(&prefix.len()) else { return };
        if let Some(ids) = by_prefix.get_mut(prefix) {
            if let Some(position) = ids.iter().position(|other| *other == id) {
                ids.remove(position);
            }
            if ids.is_empty() {
                by_prefix.remove(prefix);
            }
        }
        if by_prefix.is_empty() {
            self.0.remove(&prefix.len());
        }
    }

    /// The watchers with a prefix of `key`. It takes one lookup for each prefix length in use.
    pub(super) fn watchers_of(&self, key: &str) -> impl Iterator<Item = WatcherId> {
        let matches = self.0.range(..=key.len()).filter_map(|(length, by_prefix)| by_prefix.get(key.get(..*length)?));
        matches.flatten().copied()
    }
}
