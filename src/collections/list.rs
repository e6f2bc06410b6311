//! A Redis list. In the flat form (a small list, stored as one sequence of byte strings, or *cells*) it has one cell for each element,
//! starting at the left end. `paged/` has the form of large ones.

use std::ops::Range;

use super::Collection;
use super::cells::Splice;
use super::form::Form;
use crate::types::ValueType;

#[derive(Debug, Clone, Default)]
pub struct List(pub(super) Form);

impl Collection for List {
    const KIND: ValueType = ValueType::List;

    fn of(form: Form) -> Self {
        Self(form)
    }

    fn form(&self) -> &Form {
        &self.0
    }
}

impl List {
    /// A copy with `elements` instead of those at the indexes `places`. Either may be empty.
    pub fn spliced<'a>(
        &self,
        places: Range<usize>,
        elements: impl IntoIterator<Item = &'a [u8], IntoIter: Clone>,
    ) -> Self {
        Self(match &self.0 {
            Form::Flat(cells) => {
                let start = places.start;
                let inserted = elements.into_iter().map(|element| Splice::insert(start, element));
                Form::Flat(cells.spliced(inserted.chain([Splice::remove(places)])))
            }
            Form::Paged(paged) => paged.spliced([places], elements).into_form(),
        })
    }

    /// A copy with only the elements at the indexes `places`.
    pub fn trimmed(&self, places: Range<usize>) -> Self {
        self.without_all([0..places.start, places.end..self.len()].into_iter())
    }

    /// A copy without the elements at the indexes `places`, which may be in any order.
    pub fn without(&self, mut places: Vec<usize>) -> Self {
        places.sort_unstable();
        self.without_all(places.iter().map(|place| *place..place + 1))
    }

    fn without_all(&self, removed: impl Iterator<Item = Range<usize>> + Clone) -> Self {
        Self(match &self.0 {
            Form::Flat(cells) => Form::Flat(cells.spliced(removed.map(Splice::remove))),
            Form::Paged(paged) => paged.spliced(removed, []).into_form(),
        })
    }
}
