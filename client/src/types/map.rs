//! A fast hash map for keys, addresses and shards, which every read and write looks up several times.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use foldhash::fast::{FixedState, FoldHasher};

/// A hash map by key, address or shard. Made with `default()`.
pub type KeyMap<K, V> = HashMap<K, V, Seeded>;

/// A hash that is several times faster than that of std for such short texts. Each map has its own seed, so that a client
/// cannot predict which keys collide.
#[derive(Debug, Clone)]
pub struct Seeded(FixedState);

impl Default for Seeded {
    fn default() -> Self {
        Self(FixedState::with_seed(RandomState::new().hash_one(0_u8)))
    }
}

impl BuildHasher for Seeded {
    type Hasher = FoldHasher<'static>;

    fn build_hasher(&self) -> Self::Hasher {
        self.0.build_hasher()
    }
}
