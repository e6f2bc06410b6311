//! A sorted set: a cell for each member, by score and then by name. A cell is the score, a big-endian IEEE 754 double, and the name.
//!
//! Ranks and scores are found by bisection; names by one pass, however many are looked for.

use std::collections::HashMap;
use std::ops::Range;

use bytes::Bytes;

use super::Collection;
use super::cells::{Cells, Malformed, Splice, are_distinct, partition, require};
use crate::types::Kind;

/// For so many names, a pass for each is faster than hashing every member.
const PASSES_MAX: usize = 4;

#[derive(Debug, Clone, Default)]
pub struct SortedSet(pub(super) Cells);

impl Collection for SortedSet {
    const KIND: Kind = Kind::SortedSet;

    fn open(bytes: Bytes) -> Result<Self, Malformed> {
        Cells::open(bytes).map(Self)
    }

    fn bytes(&self) -> &Bytes {
        self.0.bytes()
    }

    fn len(&self) -> usize {
        self.0.len()
    }

    fn name(&self, place: usize) -> &[u8] {
        self.entry(place).1
    }
}

impl SortedSet {
    /// The score and the member of a rank.
    pub fn entry(&self, rank: usize) -> (f64, &[u8]) {
        entry_of(self.0.get(rank))
    }

    pub fn score(&self, rank: usize) -> f64 {
        self.entry(rank).0
    }

    pub fn entries(&self) -> impl Iterator<Item = (f64, &[u8])> {
        self.0.iter().map(entry_of)
    }

    pub fn rank(&self, member: &[u8]) -> Option<usize> {
        self.entries().position(|(_, name)| name == member)
    }

    pub fn ranks<'a>(&self, members: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Vec<Option<usize>> {
        if members.len() <= PASSES_MAX || self.is_empty() {
            return members.map(|member| self.rank(member)).collect();
        }
        let mut found: HashMap<_, _> = members.clone().map(|member| (member, None)).collect();
        for (rank, (_, name)) in self.entries().enumerate() {
            if let Some(wanted) = found.get_mut(name) {
                *wanted = Some(rank);
            }
        }
        members.map(|member| *found.get(member)?).collect()
    }

    /// The first rank whose score and member are not before what is looked for.
    pub fn partition(&self, is_before: impl Fn((f64, &[u8])) -> bool) -> usize {
        partition(self.len(), |rank| is_before(self.entry(rank)))
    }

    /// With these scores. No member is among them twice, and no score is NaN.
    pub fn with<'a>(&self, entries: impl IntoIterator<Item = (f64, &'a [u8])>) -> Self {
        // Adding 0 turns -0 into 0.
        let mut entries: Vec<_> = entries.into_iter().map(|(score, member)| (score + 0.0, member)).collect();
        entries.sort_unstable_by(|one, other| one.0.total_cmp(&other.0).then_with(|| one.1.cmp(other.1)));
        let old = self.ranks(entries.iter().map(|(_, member)| *member)).into_iter().flatten();
        let inserted = entries.iter().map(|&(score, member)| Splice {
            score: Some(score),
            ..Splice::insert(self.partition(|entry| entry < (score, member)), member)
        });
        let mut splices: Vec<_> = inserted.chain(old.map(|rank| Splice::remove(rank..rank + 1))).collect();
        splices.sort_by_key(|splice| splice.places.start);
        Self(self.0.spliced(splices.iter().cloned()))
    }

    pub fn without<'a>(&self, members: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Self {
        Self(self.0.without(self.ranks(members).into_iter().flatten().collect(), 1))
    }

    pub fn without_ranks(&self, ranks: Range<usize>) -> Self {
        Self(self.0.spliced([Splice::remove(ranks)].into_iter()))
    }

    pub(super) fn check(&self) -> Result<(), Malformed> {
        require(self.entries().all(|(score, _)| !score.is_nan()), "a member has no score")?;
        require(self.entries().is_sorted(), "its members are out of order")?;
        require(are_distinct(self.names()), "a member is there twice")
    }
}

fn entry_of(cell: &[u8]) -> (f64, &[u8]) {
    cell.split_first_chunk().map_or((f64::NAN, cell), |(score, member)| (f64::from_be_bytes(*score), member))
}
