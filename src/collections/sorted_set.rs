//! A Redis sorted set. In the flat form (a small one, stored as one sequence of byte strings, or *cells*) it has one cell for each member,
//! sorted by score and then by name. `paged/` has the form of large ones.
//!
//! A member's *rank* is its index in that order. In the flat form, ranks and scores are found by binary search. Names are found by a
//! linear scan, and a single scan serves a long list of names.

use std::collections::HashMap;
use std::ops::Range;

use super::Collection;
use super::cells::{Cells, Malformed, Splice, are_distinct, partition, require};
use super::form::{RawCollection, flat_entry};
use crate::types::ValueType;

/// For up to this many names, one scan for each is faster than hashing every member.
const PASSES_MAX: usize = 4;
const CELLS_PER_MEMBER: usize = 1;

#[derive(Debug, Clone, Default)]
pub struct SortedSet(pub(super) RawCollection);

impl Collection for SortedSet {
    const KIND: ValueType = ValueType::SortedSet;

    fn of(form: RawCollection) -> Self {
        Self(form)
    }

    fn form(&self) -> &RawCollection {
        &self.0
    }
}

impl SortedSet {
    /// The score and the member of a rank.
    pub fn entry(&self, rank: usize) -> (f64, &[u8]) {
        let member = self.element(rank);
        (member.score, member.name)
    }

    pub fn score(&self, rank: usize) -> f64 {
        self.element(rank).score
    }

    pub fn entries(&self) -> impl Iterator<Item = (f64, &[u8])> {
        (0..self.len()).map(|rank| self.entry(rank))
    }

    pub fn rank(&self, member: &[u8]) -> Option<usize> {
        match &self.0 {
            RawCollection::Flat(cells) => rank_in(cells, member),
            RawCollection::Paged(paged) => Some(paged.rank_of(paged.score_of(member)?, member)),
        }
    }

    pub fn scores<'a>(&self, members: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Vec<Option<f64>> {
        match &self.0 {
            RawCollection::Flat(cells) => {
                ranks_in(cells, members).into_iter().map(|rank| Some(self.score(rank?))).collect()
            }
            RawCollection::Paged(paged) => members.map(|member| paged.score_of(member)).collect(),
        }
    }

    /// How many members have a lower score. With `is_inclusive`, members with an equal score count too.
    pub fn rank_of_score(&self, bound: f64, is_inclusive: bool) -> usize {
        match &self.0 {
            RawCollection::Flat(cells) => {
                rank_where(cells, |(score, _)| score < bound || is_inclusive && score == bound)
            }
            RawCollection::Paged(paged) if is_inclusive => paged.rank_after(bound),
            RawCollection::Paged(paged) => paged.rank_of(bound, &[]),
        }
    }

    /// How many members have a lower name. With `is_inclusive`, an equal name counts too. All members must have the same score.
    pub fn rank_of_name(&self, bound: &[u8], is_inclusive: bool) -> usize {
        match &self.0 {
            RawCollection::Flat(cells) => rank_where(cells, |(_, name)| name < bound || is_inclusive && name == bound),
            // `bound` followed by a zero byte is the lowest name above `bound`.
            RawCollection::Paged(paged) if is_inclusive => paged.rank_of(self.score(0), &[bound, &[0]].concat()),
            RawCollection::Paged(paged) => paged.rank_of(self.score(0), bound),
        }
    }

    /// A copy in which these members are added, or have their scores replaced. No member may appear twice, and no score may be NaN.
    pub fn with<'a>(&self, entries: impl IntoIterator<Item = (f64, &'a [u8])>) -> Self {
        // Adding 0 turns -0 into 0.
        let entries = entries.into_iter().map(|(score, member)| (score + 0.0, member));
        Self(match &self.0 {
            RawCollection::Flat(cells) => RawCollection::Flat(with_entries(cells, entries.collect())),
            RawCollection::Paged(paged) => {
                paged.with_scores(&entries.map(|(score, member)| (member, Some(score))).collect::<Vec<_>>()).into_form()
            }
        })
    }

    pub fn without<'a>(&self, members: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Self {
        Self(match &self.0 {
            RawCollection::Flat(cells) => {
                let ranks = ranks_in(cells, members).into_iter().flatten().collect();
                RawCollection::Flat(cells.without(ranks, CELLS_PER_MEMBER))
            }
            RawCollection::Paged(paged) => {
                paged.with_scores(&members.map(|member| (member, None)).collect::<Vec<_>>()).into_form()
            }
        })
    }

    pub fn without_ranks(&self, ranks: Range<usize>) -> Self {
        Self(match &self.0 {
            _ if ranks.len() >= self.len() => RawCollection::default(),
            RawCollection::Flat(cells) => RawCollection::Flat(cells.spliced([Splice::remove(ranks)].into_iter())),
            RawCollection::Paged(paged) => paged.without_ranks(ranks).into_form(),
        })
    }
}

fn rank_in(cells: &Cells, member: &[u8]) -> Option<usize> {
    cells.iter().position(|cell| flat_entry(cell).1 == member)
}

/// The rank of each of `members`, or `None` for one that is absent.
fn ranks_in<'a>(cells: &Cells, members: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Vec<Option<usize>> {
    if members.len() <= PASSES_MAX || cells.len() == 0 {
        return members.map(|member| rank_in(cells, member)).collect();
    }
    let mut found: HashMap<_, _> = members.clone().map(|member| (member, None)).collect();
    for (rank, (_, name)) in cells.iter().map(flat_entry).enumerate() {
        if let Some(wanted) = found.get_mut(name) {
            *wanted = Some(rank);
        }
    }
    members.map(|member| *found.get(member)?).collect()
}

/// The first rank for whose score and member `is_before` is false.
fn rank_where(cells: &Cells, is_before: impl Fn((f64, &[u8])) -> bool) -> usize {
    partition(cells.len(), |rank| is_before(flat_entry(cells.get(rank))))
}

/// The flat form of `SortedSet::with`: removes the members' old cells and inserts their new ones, in one pass.
fn with_entries(cells: &Cells, mut entries: Vec<(f64, &[u8])>) -> Cells {
    entries.sort_unstable_by(|(score_a, name_a), (score_b, name_b)| {
        score_a.total_cmp(score_b).then_with(|| name_a.cmp(name_b))
    });
    let old_ranks = ranks_in(cells, entries.iter().map(|(_, member)| *member)).into_iter().flatten();
    let inserted = entries.iter().map(|&(score, member)| Splice {
        score: Some(score),
        ..Splice::insert(rank_where(cells, |entry| entry < (score, member)), member)
    });
    let mut splices: Vec<_> = inserted.chain(old_ranks.map(|rank| Splice::remove(rank..rank + 1))).collect();
    // The sort is stable, so an insertion stays before a removal at the same rank, and insertions stay in the order of `entries`.
    splices.sort_by_key(|splice| splice.range.start);
    cells.spliced(splices.iter().cloned())
}

/// Checks that the cells are a valid flat sorted set.
pub(super) fn check(cells: &Cells) -> Result<(), Malformed> {
    let entries = cells.iter().map(flat_entry);
    require(entries.clone().all(|(score, _)| !score.is_nan()), "a member has no score")?;
    require(entries.clone().is_sorted(), "its members are out of order")?;
    require(are_distinct(entries.map(|(_, member)| member)), "a member is there twice")
}
