//! A Redis list. In the flat form (a small list, stored as one sequence of byte strings, or *cells*) it has one cell for each element,
//! starting at the left end. `paged/` has the form of large ones.

use std::ops::Range;

use super::Collection;
use super::cells::Splice;
use super::form::RawCollection;
use crate::types::ValueType;

#[derive(Debug, Clone, Default)]
pub struct List(pub(super) RawCollection);

impl Collection for List {
    const KIND: ValueType = ValueType::List;

    fn of(form: RawCollection) -> Self {
        Self(form)
    }

    fn form(&self) -> &RawCollection {
        &self.0
    }
}

impl List {
    /// A copy with `elements` instead of those at the indexes in `range`. Either may be empty.
    pub fn spliced<'a>(
        &self,
        range: Range<usize>,
        elements: impl IntoIterator<Item = &'a [u8], IntoIter: Clone>,
    ) -> Self {
        Self(match &self.0 {
            RawCollection::Flat(cells) => {
                let start = range.start;
                let inserted = elements.into_iter().map(|element| Splice::insert(start, element));
                RawCollection::Flat(cells.spliced(inserted.chain([Splice::remove(range)])))
            }
            RawCollection::Paged(paged) => paged.spliced([range], elements).into_form(),
        })
    }

    /// A copy with only the elements at the indexes in `range`.
    pub fn trimmed(&self, range: Range<usize>) -> Self {
        self.without_all([0..range.start, range.end..self.len()].into_iter())
    }

    /// A copy without the elements at `indexes`, which may be in any order.
    pub fn without(&self, mut indexes: Vec<usize>) -> Self {
        indexes.sort_unstable();
        self.without_all(indexes.iter().map(|index| *index..index + 1))
    }

    fn without_all(&self, removed: impl Iterator<Item = Range<usize>> + Clone) -> Self {
        Self(match &self.0 {
            RawCollection::Flat(cells) => RawCollection::Flat(cells.spliced(removed.map(Splice::remove))),
            RawCollection::Paged(paged) => paged.spliced(removed, []).into_form(),
        })
    }
}
