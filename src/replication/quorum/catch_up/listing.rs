//! Finds the peer's *pairs* (key and version) that this node may lack, by reading all keys of some buckets on both nodes.
//!
//! Each node reads its file in its own order, and a lookup for each pair would cost a random read. So this node keeps its versions in
//! memory. If they do not fit, both nodes' pairs are summed up in far more checksums than a digest has. The peer then lists its pairs
//! again, and only those whose checksums differ are looked up.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use crate::replication::quorum::handles::{HelperError, blocking};
use crate::replication::quorum::peer_client::{PeerAnswers, PeerClient};
use crate::replication::repair::KEYS_PER_REQUEST_MAX;
use crate::store::Shard;
use crate::store::compare::{PAIRS_PER_SCAN_MAX, ScanPosition, VERSION_BYTES, Versions};
use crate::store::digest::Buckets;
use crate::telemetry;
use crate::types::{Ballot, Key};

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
        let hash = |(key, version): &(Key, Ballot)| {
            let key_hash = self.hasher.hash_one(key.as_str());
            (self.index(key_hash), self.hasher.hash_one((key_hash, version.0)))
        };
        // In a loop of their own, the table's cache misses overlap.
        for (index, pair_hash) in pairs.iter().map(hash).collect::<Vec<_>>() {
            self.sums.get_mut(index).into_iter().for_each(|sum| *sum = combine(*sum, pair_hash));
        }
    }

    fn may_differ(&self, key: &Key) -> bool {
        self.sums.get(self.index(self.hasher.hash_one(key.as_str()))) != Some(&0)
    }
}

/// Rules out pairs without a lookup.
enum PairFilter {
    Versions(Versions),
    Checksums(ChecksumTable),
}

/// Yields each key that was newer on the peer when the listing began, in that version or a later one, and some other keys.
pub(super) struct DifferingPairs<'a> {
    peer: &'a PeerClient<'a>,
    copy: Arc<Shard>,
    buckets: Buckets,
    filter_bytes_max: usize,
    answers: PeerAnswers,
    listed: usize,
    filter: Option<PairFilter>,
}

impl<'a> DifferingPairs<'a> {
    pub(super) async fn list(
        peer: &'a PeerClient<'a>,
        copy: Arc<Shard>,
        buckets: Buckets,
        filter_bytes_max: usize,
    ) -> Result<Self, HelperError> {
        let answers = peer.list_versions(copy.id(), &buckets).await?;
        Ok(Self { peer, copy, buckets, filter_bytes_max, answers, listed: 0, filter: None })
    }

    /// Those of the next part of the peer's answer. `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<(Key, Ballot)>>, HelperError> {
        // The few rows of a peer whose copy has yet to begin are not worth a read of all rows here.
        if self.listed > KEYS_PER_REQUEST_MAX && self.filter.is_none() {
            self.filter = Some(self.build_filter().await?);
        }
        let Some(mut pairs) = self.next_listed().await? else { return Ok(None) };
        pairs.retain(|(key, theirs)| match &self.filter {
            None => true,
            Some(PairFilter::Versions(mine)) => mine.of(key).flatten() < Some(*theirs),
            Some(PairFilter::Checksums(table)) => table.may_differ(key),
        });
        Ok(Some(pairs))
    }

    async fn next_listed(&mut self) -> Result<Option<Vec<(Key, Ballot)>>, HelperError> {
        // Many parts may be waiting, and clients share this thread.
        tokio::task::yield_now().await;
        let pairs = self.answers.next_pairs().await?;
        let count = pairs.as_ref().map_or(0, Vec::len);
        self.listed += count;
        metrics::counter!(telemetry::COMPARED_ROWS).increment(count as u64);
        Ok(pairs)
    }

    async fn build_filter(&mut self) -> Result<PairFilter, HelperError> {
        let rows_max = self.filter_bytes_max / VERSION_BYTES;
        if self.copy.estimate_versions(&self.buckets) <= rows_max as u64 {
            let (copy, buckets) = (self.copy.clone(), self.buckets.clone());
            return blocking(move || copy.versions(&buckets, rows_max)).await.map(PairFilter::Versions);
        }
        // The pairs so far have been yielded, so the table need not have them.
        let (mut table, mut position) = (ChecksumTable::of_size(self.filter_bytes_max), ScanPosition::Start);
        while let Some(pairs) = self.next_listed().await? {
            table.update(&pairs, u64::wrapping_add);
        }
        while position != ScanPosition::End {
            let (copy, buckets) = (self.copy.clone(), self.buckets.clone());
            let subtract = move || {
                table.update(&copy.next_pairs(&buckets, &mut position, PAIRS_PER_SCAN_MAX)?, u64::wrapping_sub);
                Ok((table, position))
            };
            (table, position) = blocking(subtract).await?;
        }
        self.answers = self.peer.list_versions(self.copy.id(), &self.buckets).await?;
        Ok(PairFilter::Checksums(table))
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
