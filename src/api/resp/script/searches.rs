//! What a script has learned from searches for keys, such as `KEYS`.
//!
//! Replicas agree on each key by itself. So a script's writes can depend on a found key still being there, but not on a search having
//! missed no key, such as one that has just been added.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::store::transaction::TRANSACTION_KEYS_MAX;
use crate::types::Key;

/// After this many searches of different prefixes, a script counts as having searched all keys.
const PREFIXES_MAX: usize = 4_096;
const PREFIX_BYTES_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Searches {
    prefixes: BTreeSet<String>,
    /// Each key that was found, and whether the script had written it by then.
    found: BTreeMap<Key, bool>,
}

impl Searches {
    pub(super) fn note(&mut self, prefix: &str, keys: Vec<Key>, buffer: &TransactionBuffer) {
        let kept_bytes = if self.prefixes.len() < PREFIXES_MAX { PREFIX_BYTES_MAX } else { 0 };
        self.prefixes.insert(prefix[..prefix.floor_char_boundary(kept_bytes)].to_owned());
        for key in keys {
            // One more than a transaction may have is enough to have a script refused if it writes.
            if self.found.len() <= TRANSACTION_KEYS_MAX {
                self.found.entry(key).or_insert_with_key(|key| buffer.is_written(key));
            }
        }
    }

    /// Whether a search would have found the key, had it existed. Two scripts that each add such a key could miss each other.
    pub(super) fn would_have_found(&self, key: &Key) -> bool {
        self.prefixes.iter().any(|prefix| key.as_str().starts_with(prefix)) && !self.found.contains_key(key)
    }

    /// The found keys that the script did not create itself.
    pub(super) fn into_found(self) -> impl Iterator<Item = Key> {
        self.found.into_iter().filter_map(|(key, was_written)| (!was_written).then_some(key))
    }
}
