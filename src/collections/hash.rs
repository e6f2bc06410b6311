//! A Redis hash. In the flat form (a small hash, stored as one sequence of byte strings, or *cells*), each field has one cell for its name,
//! followed by one for its value. `paged/` has the form of large ones.
//!
//! A field may expire (`field_times.rs`). An open hash never shows the fields that its value says are gone.

use std::collections::HashMap;

use bytes::Bytes;

use super::cells::{Cells, Malformed, Splice, are_distinct, require, search};
use super::form::RawCollection;
use super::{Collection, field_times};
use crate::types::ValueType;

/// Up to this many fields keep their insertion order. Redis does not promise that, but programs rely on it. More fields are sorted by
/// name. The number is part of the stored format.
const UNSORTED_MAX: usize = 128;
const CELLS_PER_FIELD: usize = 2;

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
    /// Opens the stored bytes of a flat hash.
    pub(super) fn flat(bytes: &Bytes) -> Self {
        Self(RawCollection::of_cells(Self::KIND, Cells::or_empty(bytes)))
    }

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

    /// False if no field expires.
    pub fn may_have_expiries(&self) -> bool {
        match &self.0 {
            RawCollection::Flat(cells) => cells.has_field_times(),
            RawCollection::Paged(paged) => paged.has_expiry_index(),
        }
    }

    /// When the field expires, in milliseconds. `None` if it never does, or there is no such field.
    pub fn expiry(&self, field: &[u8]) -> Option<i64> {
        match &self.0 {
            RawCollection::Flat(cells) if !cells.has_field_times() => None,
            RawCollection::Flat(cells) => field_times::time_of(cells, find(cells, field).ok()?),
            RawCollection::Paged(paged) => paged.expiry_of(field),
        }
    }

    /// A copy with these fields and values, as if they were set one after the other. They do not expire.
    pub fn with<'a>(&self, pairs: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> Self {
        let pairs = pairs.into_iter();
        Self(match &self.0 {
            RawCollection::Flat(cells) if cells.has_field_times() => {
                let pairs: Vec<_> = pairs.collect();
                let fields = with_pairs(&field_times::without_times(cells), pairs.iter().copied());
                self.flat_with_times(&fields, &pairs.iter().map(|(field, _)| (*field, None)).collect())
            }
            RawCollection::Flat(cells) => RawCollection::Flat(with_pairs(cells, pairs)),
            RawCollection::Paged(paged) => {
                paged.with_entries(pairs.map(|(field, value)| (field, Some(value)))).into_form()
            }
        })
    }

    /// Like `with`, but a field that exists keeps its expiry.
    pub fn with_keeping_expiry<'a>(
        &self,
        pairs: impl IntoIterator<Item = (&'a [u8], &'a [u8]), IntoIter: Clone>,
    ) -> Self {
        let pairs = pairs.into_iter();
        self.with(pairs.clone()).with_expiries_of(self, pairs.map(|(field, _)| field))
    }

    /// A copy in which these fields, which have to exist, expire at these times. If a field comes twice, the last counts.
    pub fn with_expiries<'a>(&self, expiries: impl IntoIterator<Item = (&'a [u8], Option<i64>)>) -> Self {
        let expiries: HashMap<_, _> = expiries.into_iter().collect();
        Self(match &self.0 {
            _ if expiries.is_empty() => self.0.clone(),
            RawCollection::Flat(cells) => self.flat_with_times(&field_times::without_times(cells), &expiries),
            RawCollection::Paged(paged) => paged.with_expiries(expiries).into_form(),
        })
    }

    /// Gives these fields, which do not expire here, the times that they have in `other`.
    pub(super) fn with_expiries_of<'a>(self, other: &Self, fields: impl Iterator<Item = &'a [u8]>) -> Self {
        if !other.may_have_expiries() {
            return self;
        }
        self.with_expiries(fields.filter_map(|field| Some((field, Some(other.expiry(field)?)))))
    }

    /// This flat hash is a part of `whole`. Gives its fields their times.
    pub(super) fn as_part_of(&self, whole: &Self) -> Self {
        self.clone().with_expiries_of(whole, self.names())
    }

    pub fn without<'a>(&self, fields: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let fields = fields.into_iter();
        Self(match &self.0 {
            RawCollection::Flat(cells) => {
                let indexes = fields.filter_map(|field| find(cells, field).ok()).collect();
                if cells.has_field_times() {
                    self.flat_with_times(
                        &field_times::without_times(cells).without(indexes, CELLS_PER_FIELD),
                        &HashMap::new(),
                    )
                } else {
                    RawCollection::Flat(cells.without(indexes, CELLS_PER_FIELD))
                }
            }
            RawCollection::Paged(paged) => paged.with_entries(fields.map(|field| (field, None))).into_form(),
        })
    }

    /// A copy in which fewer expired fields are stored: the first `count_max` are removed, but none after `bytes_max` of values.
    pub fn purged(&self, count_max: usize, bytes_max: usize) -> Self {
        match &self.0 {
            RawCollection::Flat(_) => self.clone(),
            RawCollection::Paged(paged) => Self(paged.purged(count_max, bytes_max).into_form()),
        }
    }

    /// The flat hash of these `fields`. Each expires as `changed` says, or else as it does here.
    fn flat_with_times(&self, fields: &Cells, changed: &HashMap<&[u8], Option<i64>>) -> RawCollection {
        let time_of = |index| {
            let name = fields.get(CELLS_PER_FIELD * index);
            changed.get(name).copied().unwrap_or_else(|| self.expiry(name))
        };
        RawCollection::Flat(field_times::with_times(fields.clone(), time_of))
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
    names(cells).position(|name| name == field).ok_or(cells.len() / 2)
}

fn names(cells: &Cells) -> impl Iterator<Item = &[u8]> {
    cells.iter().step_by(2).take(cells.len() / 2)
}

/// Checks that the cells are a valid hash in the flat form.
pub(super) fn check(cells: &Cells) -> Result<(), Malformed> {
    require(cells.len() > 1 && cells.len().is_multiple_of(2) != cells.has_field_times(), "a field has no value")?;
    if cells.has_field_times() {
        field_times::check(cells)?;
    }
    require(!is_stored_sorted(cells) || names(cells).is_sorted(), "its fields are out of order")?;
    require(are_distinct(names(cells)), "a field is there twice")
}
