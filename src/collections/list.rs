//! A list: a cell for each element, the head first.

use std::ops::Range;

use bytes::Bytes;

use super::Collection;
use super::cells::{Cells, Malformed, Splice};
use crate::types::Kind;

#[derive(Debug, Clone, Default)]
pub struct List(pub(super) Cells);

impl Collection for List {
    const KIND: Kind = Kind::List;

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
        self.0.get(place)
    }
}

impl List {
    /// With `elements` instead of those at `places`. Either may be empty.
    pub fn spliced<'a>(
        &self,
        places: Range<usize>,
        elements: impl IntoIterator<Item = &'a [u8], IntoIter: Clone>,
    ) -> Self {
        let start = places.start;
        let inserted = elements.into_iter().map(|element| Splice::insert(start, element));
        Self(self.0.spliced(inserted.chain([Splice::remove(places)])))
    }

    /// Only the elements at `places`.
    pub fn trimmed(&self, places: Range<usize>) -> Self {
        Self(self.0.spliced([0..places.start, places.end..self.len()].into_iter().map(Splice::remove)))
    }

    pub fn without(&self, places: Vec<usize>) -> Self {
        Self(self.0.without(places, 1))
    }
}
