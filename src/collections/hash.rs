//! A hash: a cell for each field, and one for its value behind it.

use bytes::Bytes;

use super::Collection;
use super::cells::{Cells, Malformed, Splice, are_distinct, require, search};
use crate::types::Kind;

/// So many fields keep the order in which they came: Redis does not promise that, but programs rely on it. More are sorted by name.
/// The number is part of the stored form.
const UNSORTED_MAX: usize = 128;

#[derive(Debug, Clone, Default)]
pub struct Hash(pub(super) Cells);

impl Collection for Hash {
    const KIND: Kind = Kind::Hash;

    fn open(bytes: Bytes) -> Result<Self, Malformed> {
        Cells::open(bytes).map(Self)
    }

    fn bytes(&self) -> &Bytes {
        self.0.bytes()
    }

    fn len(&self) -> usize {
        self.0.len() / 2
    }

    fn name(&self, place: usize) -> &[u8] {
        self.0.get(2 * place)
    }
}

impl Hash {
    pub fn value(&self, place: usize) -> &[u8] {
        self.0.get(2 * place + 1)
    }

    pub fn get(&self, field: &[u8]) -> Option<&[u8]> {
        self.find(field).ok().map(|place| self.value(place))
    }

    pub fn pairs(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        (0..self.len()).map(|place| (self.name(place), self.value(place)))
    }

    /// With these fields and values, as if they were set one after the other.
    pub fn with<'a>(&self, pairs: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> Self {
        let mut pairs: Vec<_> = pairs.into_iter().enumerate().collect();
        pairs.sort_by_key(|(_, (field, _))| *field);
        pairs.dedup_by(|(_, later), (_, first)| (later.0 == first.0).then(|| *first = *later).is_some());
        if !self.is_sorted() {
            pairs.sort_unstable_by_key(|(arrival, _)| *arrival);
        }
        let mut splices = Vec::with_capacity(2 * pairs.len());
        for (_, (field, value)) in pairs {
            splices.extend(match self.find(field).map(|place| 2 * place + 1) {
                Ok(old) => [Splice::insert(old, value), Splice::remove(old..old + 1)],
                Err(place) => [field, value].map(|cell| Splice::insert(2 * place, cell)),
            });
        }
        splices.sort_by_key(|splice| splice.places.start);
        let after = Self(self.0.spliced(splices.iter().cloned()));
        if after.is_sorted() == self.is_sorted() { after } else { after.sorted() }
    }

    pub fn without<'a>(&self, fields: impl IntoIterator<Item = &'a [u8]>) -> Self {
        Self(self.0.without(fields.into_iter().filter_map(|field| self.find(field).ok()).collect(), 2))
    }

    fn is_sorted(&self) -> bool {
        self.len() > UNSORTED_MAX
    }

    fn sorted(&self) -> Self {
        let mut pairs: Vec<[&[u8]; 2]> = self.pairs().map(Into::into).collect();
        pairs.sort_unstable();
        Self(Cells::default().spliced(pairs.as_flattened().iter().map(|cell| Splice::insert(0, cell))))
    }

    /// Where a field is, or where it belongs.
    fn find(&self, field: &[u8]) -> Result<usize, usize> {
        if self.is_sorted() {
            return search(self.len(), |place| self.name(place), field);
        }
        self.0.iter().step_by(2).position(|name| name == field).ok_or(self.len())
    }

    pub(super) fn check(&self) -> Result<(), Malformed> {
        require(self.0.len().is_multiple_of(2), "a field has no value")?;
        require(!self.is_sorted() || self.names().is_sorted(), "its fields are out of order")?;
        require(are_distinct(self.names()), "a field is there twice")
    }
}
