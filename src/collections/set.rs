//! A Redis set. In the flat form (a small set, stored as one sequence of byte strings, or *cells*) it has one cell for each member, sorted
//! by their bytes. `paged/` has the form of large ones.

use super::Collection;
use super::cells::{Cells, Malformed, Splice, require, search};
use super::form::RawCollection;
use crate::types::ValueType;

/// Redis keeps a set of up to this many integers in numeric order, as an *intset*.
const INTSET_MEMBERS_MAX: usize = 512;
const CELLS_PER_MEMBER: usize = 1;
/// A paged set is stored like a hash whose values are all empty.
const EMPTY_VALUE: &[u8] = &[];

#[derive(Debug, Clone, Default)]
pub struct Set(pub(super) RawCollection);

impl Collection for Set {
    const KIND: ValueType = ValueType::Set;

    fn of(form: RawCollection) -> Self {
        Self(form)
    }

    fn form(&self) -> &RawCollection {
        &self.0
    }
}

impl Set {
    pub fn contains(&self, member: &[u8]) -> bool {
        match &self.0 {
            RawCollection::Flat(cells) => find(cells, member).is_ok(),
            RawCollection::Paged(paged) => paged.value_of(member).is_some(),
        }
    }

    /// A copy with these members added.
    pub fn with<'a>(&self, members: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let members = members.into_iter();
        Self(match &self.0 {
            RawCollection::Flat(cells) => {
                // The members that are not in the set yet, each with the index at which it belongs.
                let mut new: Vec<_> = members.filter_map(|member| Some((find(cells, member).err()?, member))).collect();
                new.sort_unstable();
                new.dedup();
                RawCollection::Flat(cells.spliced(new.iter().map(|(index, member)| Splice::insert(*index, member))))
            }
            RawCollection::Paged(paged) => {
                paged.with_entries(members.map(|member| (member, Some(EMPTY_VALUE)))).into_form()
            }
        })
    }

    /// A copy with these members removed.
    pub fn without<'a>(&self, members: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let members = members.into_iter();
        Self(match &self.0 {
            RawCollection::Flat(cells) => {
                let indexes = members.filter_map(|member| find(cells, member).ok()).collect();
                RawCollection::Flat(cells.without(indexes, CELLS_PER_MEMBER))
            }
            RawCollection::Paged(paged) => paged.with_entries(members.map(|member| (member, None))).into_form(),
        })
    }

    /// The members' indexes in numeric order, or `None` unless this is a small set of integers. Redis lists such a set in that order, and
    /// programs rely on it.
    pub fn indexes_in_numeric_order(&self) -> Option<Vec<usize>> {
        if self.len() > INTSET_MEMBERS_MAX {
            return None;
        }
        let members = self.names();
        let mut numbers: Vec<_> =
            members.enumerate().map(|(index, member)| Some((parse_integer(member)?, index))).collect::<Option<_>>()?;
        numbers.sort_unstable();
        Some(numbers.into_iter().map(|(_, index)| index).collect())
    }
}

/// The index of `member`, or as `Err` the index at which it would be inserted.
fn find(cells: &Cells, member: &[u8]) -> Result<usize, usize> {
    search(cells.len(), |index| cells.get(index), member)
}

pub(super) fn check(cells: &Cells) -> Result<(), Malformed> {
    require(cells.iter().is_sorted_by(|one, next| one < next), "its members are out of order, or there twice")
}

/// Parses an integer, if the text is its shortest form.
fn parse_integer(text: &[u8]) -> Option<i64> {
    let is_shortest = text.len() <= 20 && matches!(text, b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    std::str::from_utf8(is_shortest.then_some(text)?).ok()?.parse().ok()
}
