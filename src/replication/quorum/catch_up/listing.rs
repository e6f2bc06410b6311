//! Finds the peer's *pairs* (key and version) that this node may lack, by reading all keys of some buckets on both nodes.
//!
//! Each node reads its file in its own order, and neither list need fit into memory. A lookup for each pair would cost a random read. So
//! both lists are summed up in far more checksums than a digest has, and only the pairs whose checksums differ are looked up.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use crate::replication::quorum::handles::{HelperError, blocking};
use crate::replication::quorum::peer_client::{PeerAnswers, PeerClient};
use crate::replication::repair::KEYS_PER_REQUEST_MAX;
use crate::store::Shard;
use crate::store::compare::{PAIRS_PER_SCAN_MAX, ScanPosition};
use crate::store::digest::Buckets;
use crate::telemetry;
use crate::types::{Ballot, Key};

/// What a pair takes in memory beside its key's text, roughly.
const PAIR_OVERHEAD_BYTES: usize = 64;

type KeyVersions = Vec<(Key, Ballot)>;

/// The peer's checksums less this node's. A key has the same checksum in all its versions. Hashes are seeded anew for each comparison.
struct ChecksumTable {
    hasher: RandomState,
    sums: Vec<u64>,
}

impl ChecksumTable {
    fn of_size(bytes: usize) -> Self {
        Self { hasher: RandomState::new(), sums: vec![0; (bytes / size_of::<u64>()).max(1)] }
    }

    fn index(&self, key_hash: u64) -> usize {
        (key_hash % self.sums.len() as u64) as usize
    }

    fn update(&mut self, pairs: &[(Key, Ballot)], combine: fn(u64, u64) -> u64) {
        for (key, version) in pairs {
            let key_hash = self.hasher.hash_one(key.as_str());
            let (index, pair_hash) = (self.index(key_hash), self.hasher.hash_one((key_hash, version.0)));
            self.sums.get_mut(index).into_iter().for_each(|sum| *sum = combine(*sum, pair_hash));
        }
    }

    fn may_differ(&self, key: &Key) -> bool {
        self.sums.get(self.index(self.hasher.hash_one(key.as_str()))) != Some(&0)
    }
}

/// Yields each key that was newer on the peer when the comparison began, in that version or a later one, and some other keys.
pub(super) struct DifferingPairs {
    table: ChecksumTable,
    /// The peer's list, if it fits into memory ...
    kept: VecDeque<KeyVersions>,
    /// ... and otherwise a second one.
    listed_again: Option<PeerAnswers>,
}

impl DifferingPairs {
    /// Takes about `bytes_max` of memory at most.
    pub(super) async fn find(
        peer: &PeerClient<'_>,
        copy: &Arc<Shard>,
        buckets: &Buckets,
        bytes_max: usize,
    ) -> Result<Self, HelperError> {
        let mut answers = peer.list_versions(copy.id(), buckets).await?;
        let (mut kept, mut bytes, mut listed) = (VecDeque::new(), 0, 0);
        while bytes <= bytes_max / 2
            && let Some(pairs) = answers.next_pairs().await?
        {
            bytes += pairs.iter().map(|(key, _)| PAIR_OVERHEAD_BYTES + key.as_str().len()).sum::<usize>();
            listed += pairs.len();
            kept.push_back(pairs);
        }
        let (mut table, is_too_long) = (ChecksumTable::of_size(bytes), bytes > bytes_max / 2);
        for pairs in &kept {
            table.update(pairs, u64::wrapping_add);
            tokio::task::yield_now().await;
        }
        if is_too_long {
            kept.clear();
            while let Some(pairs) = answers.next_pairs().await? {
                listed += pairs.len();
                table.update(&pairs, u64::wrapping_add);
            }
        }
        metrics::counter!(telemetry::COMPARED_ROWS).increment(listed as u64);
        // The few rows of a peer whose copy has yet to begin are not worth a read of all rows here.
        let mut position = if listed > KEYS_PER_REQUEST_MAX { ScanPosition::Start } else { ScanPosition::End };
        while position != ScanPosition::End {
            let (copy, buckets) = (copy.clone(), buckets.clone());
            let subtract = move || {
                table.update(&copy.next_pairs(&buckets, &mut position, PAIRS_PER_SCAN_MAX)?, u64::wrapping_sub);
                Ok((table, position))
            };
            (table, position) = blocking(subtract).await?;
        }
        let listed_again = if is_too_long { Some(peer.list_versions(copy.id(), buckets).await?) } else { None };
        Ok(Self { table, kept, listed_again })
    }

    /// About as many as one request for rows takes. `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<KeyVersions>, HelperError> {
        let mut differing = Vec::new();
        while differing.len() < KEYS_PER_REQUEST_MAX {
            let pairs = match &mut self.listed_again {
                Some(answers) => answers.next_pairs().await?,
                None => self.kept.pop_front(),
            };
            let Some(pairs) = pairs else {
                self.listed_again = None;
                break;
            };
            differing.extend(pairs.into_iter().filter(|(key, _)| self.table.may_differ(key)));
            tokio::task::yield_now().await;
        }
        Ok(Some(differing).filter(|differing| !differing.is_empty()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_of_a_byte_for_each_row_finds_all_differences_and_few_other_rows() {
        let pair = |n: usize, version| (Key::parse_stored(&format!("k{n}")).unwrap(), Ballot(version));
        let theirs: Vec<_> = (0..20_000).map(|n| pair(n, if n % 500 == 0 { 2 } else { 1 })).collect();
        let mine: Vec<_> = (0..20_000).rev().filter(|n| n % 500 != 1).map(|n| pair(n, 1)).collect();
        let mut table = ChecksumTable::of_size(theirs.len());
        table.update(&theirs, u64::wrapping_add);
        // A row that is in memory and in the file is listed twice, which must not cancel it.
        table.update(&theirs[1..2], u64::wrapping_add);
        table.update(&mine, u64::wrapping_sub);
        let found: Vec<_> = (0..20_000).filter(|n| table.may_differ(&theirs[*n].0)).collect();
        assert_eq!(found.iter().filter(|n| *n % 500 < 2).count(), 80);
        assert!(found.len() < 2_000, "{}", found.len());
    }
}
