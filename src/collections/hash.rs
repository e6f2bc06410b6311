//! A Redis hash. In the flat form (a small hash, stored as one sequence of byte strings, or *cells*), each field has one cell for its name,
//! followed by one for its value. `paged/` has the form of large ones.

use super::Collection;
use super::cells::{Cells, Malformed, Splice, are_distinct, require, search};
use super::form::RawCollection;
use crate::types::ValueType;

/// Up to this many fields keep their insertion order. Redis does not promise that, but programs rely on it. More fields are sorted by
/// name. The number is part of the stored format.
const UNSORTED_MAX: usize = 128;

#[derive(Debug, Clone, Default)]
pub struct Hash(pub(super) RawCollection);

impl Collection for Hash {
    const KIND: ValueType = ValueType::Hash;

    fn of(form: RawCollection) -> Self {
        Self(form)
    }

    fn form(&self) -> &RawCollection {
        &self.0
    }
}

impl Hash {
    /// The value of the field with this index.
    pub fn value(&self, index: usize) -> &[u8] {
        self.element(index).value
    }

    pub fn get(&self, field: &[u8]) -> Option<&[u8]> {
        match &self.0 {
            RawCollection::Flat(cells) => find(cells, field).ok().map(|index| cells.get(2 * index + 1)),
            RawCollection::Paged(paged) => paged.value_of(field),
        }
    }

    pub fn pairs(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        (0..self.len()).map(|index| self.element(index)).map(|field| (field.name, field.value))
    }

    /// A copy with these fields and values, as if they were set one after the other.
    pub fn with<'a>(&self, pairs: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> Self {
        let pairs = pairs.into_iter();
        Self(match &self.0 {
            RawCollection::Flat(cells) => RawCollection::Flat(with_pairs(cells, pairs)),
            RawCollection::Paged(paged) => {
                paged.with_entries(pairs.map(|(field, value)| (field, Some(value)))).into_form()
            }
        })
    }

    pub fn without<'a>(&self, fields: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let fields = fields.into_iter();
        Self(match &self.0 {
            RawCollection::Flat(cells) => {
                // The 2 is the number of cells of each field.
                RawCollection::Flat(cells.without(fields.filter_map(|field| find(cells, field).ok()).collect(), 2))
            }
            RawCollection::Paged(paged) => paged.with_entries(fields.map(|field| (field, None))).into_form(),
        })
    }
}

/// `Hash::with` for the flat form.
fn with_pairs<'a>(cells: &Cells, pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Cells {
    let mut pairs: Vec<_> = pairs.enumerate().collect();
    pairs.sort_by_key(|(_, (field, _))| *field);
    // A field that is given twice keeps its first position and its last value.
    pairs.dedup_by(|(_, later), (_, first)| (later.0 == first.0).then(|| *first = *later).is_some());
    // A small hash appends new fields in the order in which they were given.
    if !is_stored_sorted(cells) {
        pairs.sort_unstable_by_key(|(arrival, _)| *arrival);
    }
    // A splice inserts or removes cells at an index of the old sequence. An existing field gets a new value, a new field two cells.
    let mut splices = Vec::with_capacity(2 * pairs.len());
    for (_, (field, value)) in pairs {
        splices.extend(match find(cells, field).map(|index| 2 * index + 1) {
            Ok(old) => [Splice::insert(old, value), Splice::remove(old..old + 1)],
            Err(index) => [field, value].map(|cell| Splice::insert(2 * index, cell)),
        });
    }
    splices.sort_by_key(|splice| splice.range.start);
    let after = cells.spliced(splices.iter().cloned());
    // Sort once, when the hash grows past `UNSORTED_MAX`.
    if is_stored_sorted(&after) == is_stored_sorted(cells) { after } else { sorted(&after) }
}

/// Whether the hash has so many fields that they are stored sorted. This does not check their order.
fn is_stored_sorted(cells: &Cells) -> bool {
    cells.len() / 2 > UNSORTED_MAX
}

fn sorted(cells: &Cells) -> Cells {
    let mut pairs: Vec<_> =
        (0..cells.len() / 2).map(|index| [cells.get(2 * index), cells.get(2 * index + 1)]).collect();
    pairs.sort_unstable();
    Cells::default().spliced(pairs.as_flattened().iter().map(|cell| Splice::insert(0, cell)))
}

/// The index of a field, or the index at which it would be inserted.
fn find(cells: &Cells, field: &[u8]) -> Result<usize, usize> {
    if is_stored_sorted(cells) {
        return search(cells.len() / 2, |index| cells.get(2 * index), field);
    }
    cells.iter().step_by(2).position(|name| name == field).ok_or(cells.len() / 2)
}

/// Checks that the cells are a valid hash in the flat form.
pub(super) fn check(cells: &Cells) -> Result<(), Malformed> {
    require(cells.len().is_multiple_of(2), "a field has no value")?;
    require(!is_stored_sorted(cells) || cells.iter().step_by(2).is_sorted(), "its fields are out of order")?;
    require(are_distinct(cells.iter().step_by(2)), "a field is there twice")
}
