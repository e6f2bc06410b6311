//! A large sorted set, stored in pages. It has two trees of *cells* (byte strings): `tree`, whose cells are a score and a member, and
//! `by_name`, which has the members by name, with their scores as values. A cell's *rank* is its index in its tree.
//!
//! A score is stored as an IEEE 754 double, with its sign bit set if it is positive, and all bits inverted if not. So cells sort by
//! their bytes.

use std::ops::Range;

use super::Paged;

const SIGN: u64 = 1 << 63;

/// A score in its stored form, described above.
pub(super) fn sortable(score: f64) -> [u8; 8] {
    // Adding 0 turns -0 into 0.
    let bits = (score + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }.to_be_bytes()
}

pub(super) fn scored_cell(score: f64, member: &[u8]) -> Vec<u8> {
    [&sortable(score), member].concat()
}

pub(super) fn score_and_member(cell: &[u8]) -> (f64, &[u8]) {
    let Some((score, member)) = cell.split_first_chunk() else { return (0.0, cell) };
    let bits = u64::from_be_bytes(*score);
    (f64::from_bits(if bits & SIGN == 0 { !bits } else { bits & !SIGN }), member)
}

impl Paged {
    pub(in crate::collections) fn score_of(&self, member: &[u8]) -> Option<f64> {
        self.by_name.as_ref()?.value_of(member).map(|score| score_and_member(score).0)
    }

    /// How many members come before this score and name.
    pub(in crate::collections) fn rank_of(&self, score: f64, member: &[u8]) -> usize {
        self.tree.rank(&scored_cell(score, member))
    }

    /// How many members have at most this score.
    pub(in crate::collections) fn rank_after(&self, score: f64) -> usize {
        // Count the cells below the next higher stored score.
        self.tree.rank(&u64::from_be_bytes(sortable(score)).saturating_add(1).to_be_bytes())
    }

    /// A copy with these scores. A member without a score is removed. No member may appear twice with a score.
    pub(in crate::collections) fn with_scores(&self, scores: &[(&[u8], Option<f64>)]) -> Self {
        // Each entry is a cell, and whether it is inserted or removed.
        let mut cells = Vec::with_capacity(2 * scores.len());
        for &(member, new) in scores {
            let old = self.score_of(member);
            if old != new {
                cells.extend(old.map(|old| (scored_cell(old, member), false)));
                cells.extend(new.map(|new| (scored_cell(new, member), true)));
            }
        }
        let entries_by_name = scores.iter().map(|&(member, score)| (member, score.map(sortable)));
        let by_name = self.by_name.as_ref().map(|by_name| by_name.with_entries(entries_by_name));
        Self { by_name, ..self.with_tree(self.tree.with_sorted_cells(cells)) }
    }

    /// A copy without the members at these ranks.
    pub(in crate::collections) fn without_ranks(&self, ranks: Range<usize>) -> Self {
        // `get` keeps each page in memory, which the borrowed names need. It returns an empty cell past the end, or if a page is missing.
        let cells = ranks.clone().map(|rank| self.tree.get(rank)).take_while(|cell| !cell.is_empty());
        let entries_by_name = cells.map(|cell| {
            let (_score, member) = score_and_member(cell);
            (member, None::<&[u8]>)
        });
        let by_name = self.by_name.as_ref().map(|by_name| by_name.with_entries(entries_by_name));
        let (removed, inserted) = ([ranks], []);
        Self { by_name, ..self.spliced(removed, inserted) }
    }
}
