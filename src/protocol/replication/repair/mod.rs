//! Anti-entropy repair: when to compare rows with a peer, and which rows to fetch from it.
//!
//! Keys are hashed into *buckets*. A shard's *digest* has a checksum for each bucket, its *summary* one for the whole shard, and a node's
//! *root* is a hash of all its shards. A comparison narrows down from the root:
//!
//! ```text
//!   root (gossip) ─► summaries of shards ─► digests of those that differ ─► keys of buckets that differ ─► rows newer there
//! ```
//!
//! Keys are listed only for the buckets whose difference the nodes' recent changes do not explain (`store/recent/`).
//!
//! Each node fetches for itself, so two nodes that differ both end up with the newer row of every key.
//!
//! A comparison takes several *passes* over the digests. The first pass fetches the newer rows. But writes in flight also make buckets
//! differ, so further passes, a moment apart, recheck the buckets that have differed every time. What remains at the end is what the
//! peer has missed, and the peer will fetch that.
//!
//! `Comparison` tracks the passes of one comparison, and `doubt.rs` decides when to begin one. Both are pure: `catch_up/` has the steps
//! for one shard, and `quorum/catch_up/comparison.rs` sends the requests.

mod doubt;

use std::collections::BTreeMap;

pub use doubt::{ComparisonScheduler, RootVerdict};

use crate::store::digest::{Buckets, Digest, Summary};
use crate::types::{Key, ShardId};

/// The most passes in one comparison.
pub const PASSES_MAX: u32 = 3;
/// Keys in one request for rows.
pub const KEYS_PER_REQUEST_MAX: usize = 4096;
/// Bytes of keys in one request for rows. This stays below the transport's limit, with a margin for the longest key.
pub const KEY_BYTES_PER_REQUEST: usize = 512 * 1024;
/// What a key takes on the wire beside its text, at most.
const KEY_OVERHEAD_BYTES: usize = 8;

/// One comparison of all rows with one peer's.
#[derive(Debug, Default)]
pub struct Comparison {
    /// How many passes have ended.
    passes_done: u32,
    /// The buckets that have differed in every pass so far.
    always_differing: BTreeMap<ShardId, Buckets>,
    /// The buckets that differ in this pass.
    differing_now: BTreeMap<ShardId, Buckets>,
}

/// What follows a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ComparisonStatus {
    /// No bucket has differed in every pass: the two nodes are in sync.
    Same,
    /// Make another pass in a moment.
    Again,
    /// Some buckets still differ after the last pass. This node has fetched what was newer, so the peer has missed something.
    Different,
}

impl Comparison {
    /// The shards whose digests to ask for, given the summaries of both sides: those that differ, and those whose GC floor
    /// is higher on the peer. A shard that one side lacks counts as empty there.
    #[must_use]
    pub fn begin(mine: &BTreeMap<ShardId, Summary>, theirs: &BTreeMap<ShardId, Summary>) -> Vec<ShardId> {
        let empty = Summary::default();
        let mut shards = Vec::new();
        for (shard, their_summary) in theirs {
            let my_summary = mine.get(shard).unwrap_or(&empty);
            if !my_summary.agrees(their_summary) || their_summary.floor > my_summary.floor {
                shards.push(shard.clone());
            }
        }
        let only_here = mine.iter().filter(|(shard, summary)| !theirs.contains_key(*shard) && !summary.agrees(&empty));
        shards.extend(only_here.map(|(shard, _)| shard.clone()));
        shards
    }

    /// The shards to compare in the next pass.
    #[must_use]
    pub fn shards(&self) -> Vec<ShardId> {
        self.always_differing.keys().cloned().collect()
    }

    /// Whether this is the first pass, which alone fetches rows. Later writes are announced like every chosen record.
    #[must_use]
    pub fn is_first_pass(&self) -> bool {
        self.passes_done == 0
    }

    /// Compares both sides' digests of `shard`. Returns the buckets that differ now, and have differed in every earlier pass.
    pub fn buckets(&mut self, shard: &ShardId, mine: &Digest, theirs: &Digest) -> Buckets {
        let mut buckets = mine.differing(theirs);
        if self.passes_done > 0 {
            buckets = self.always_differing.get(shard).map_or_else(Buckets::default, |before| buckets.and(before));
        }
        self.note_differing(shard, buckets.clone());
        buckets
    }

    /// Notes the buckets of `shard` that the next pass has to recheck.
    pub fn note_differing(&mut self, shard: &ShardId, buckets: Buckets) {
        if !buckets.is_empty() {
            self.differing_now.insert(shard.clone(), buckets);
        }
    }

    /// Ignores buckets of `shard` that changed here while the peer was being asked, since they prove nothing. Under load some
    /// writes are always in flight, and the peer would seem to have missed them.
    pub fn ignore_changed_buckets(&mut self, shard: &ShardId, changed: &Buckets) {
        let Some(differing) = self.differing_now.remove(shard) else { return };
        let remaining = differing.and(&changed.not());
        if !remaining.is_empty() {
            self.differing_now.insert(shard.clone(), remaining);
        }
    }

    /// Ends a pass, after all shards were compared and the peer's newer rows were fetched.
    pub fn end_pass(&mut self) -> ComparisonStatus {
        self.always_differing = std::mem::take(&mut self.differing_now);
        self.passes_done += 1;
        match self.always_differing.is_empty() {
            true => ComparisonStatus::Same,
            false if self.passes_done < PASSES_MAX => ComparisonStatus::Again,
            false => ComparisonStatus::Different,
        }
    }
}

/// Splits keys into chunks that each fit into one request.
#[must_use]
pub fn split_into_requests(keys: Vec<Key>) -> Vec<Vec<Key>> {
    let mut chunks: Vec<Vec<Key>> = Vec::new();
    let mut chunk_bytes = 0;
    for key in keys {
        let key_bytes = key.as_str().len() + KEY_OVERHEAD_BYTES;
        match chunks.last_mut() {
            Some(chunk) if chunk.len() < KEYS_PER_REQUEST_MAX && chunk_bytes + key_bytes <= KEY_BYTES_PER_REQUEST => {
                chunk_bytes += key_bytes;
                chunk.push(key);
            }
            _ => {
                chunk_bytes = key_bytes;
                chunks.push(vec![key]);
            }
        }
    }
    chunks
}

#[cfg(test)]
mod tests;
