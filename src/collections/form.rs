//! The two forms of a collection, and reading elements from either. A *flat* collection is one value. A *paged* one is a tree of rows
//! (pages), to which the key's own row, the *head*, points.

use std::ops::{ControlFlow, Range};
use std::rc::Rc;

use bytes::Bytes;

use super::cells::{Cells, Malformed};
use super::element::Element;
use super::field_times;
use super::paged::{NoPages, PageSource, Paged};
use crate::types::{Value, ValueType};

/// A collection of any type, in either form. It does not know its type, so most methods take that as `kind`.
#[derive(Debug, Clone)]
pub enum RawCollection {
    /// One value holds the whole collection.
    Flat(Cells),
    Paged(Box<Paged>),
}

impl Default for RawCollection {
    fn default() -> Self {
        Self::Flat(Cells::default())
    }
}

impl RawCollection {
    /// Opens a value that is a collection. `pages` is called only if it is paged.
    pub fn open(value: &Value, pages: impl FnOnce() -> Rc<dyn PageSource>) -> Result<Self, Malformed> {
        if !value.is_paged() {
            return Self::flat(value);
        }
        Paged::open(value.value_type(), value.clone().into_bytes(), &pages()).map(Paged::into_form)
    }

    /// Opens a value that has no pages.
    pub fn flat(value: &Value) -> Result<Self, Malformed> {
        Cells::open(value.clone().into_bytes()).map(|cells| Self::of_cells(value.value_type(), cells))
    }

    pub(super) fn of_cells(kind: ValueType, cells: Cells) -> Self {
        Self::Flat(if kind == ValueType::Hash { field_times::without_expired(cells) } else { cells })
    }

    /// Opens a value only to get its length and its size. The elements of a paged collection cannot be read then.
    pub fn without_pages(value: &Value) -> Result<Self, Malformed> {
        Self::open(value, || Rc::new(NoPages))
    }

    /// The value of a flat collection. For a paged one, the head that it was opened from.
    pub fn bytes(&self) -> &Bytes {
        match self {
            Self::Flat(cells) => cells.bytes(),
            Self::Paged(paged) => paged.head(),
        }
    }

    /// The number of elements. For a stream this counts all of its records; `count` (in `convert.rs`) gives its entries.
    pub fn len(&self, kind: impl Into<ValueType>) -> usize {
        let kind: ValueType = kind.into();
        match self {
            Self::Flat(cells) if kind == ValueType::Hash => cells.len() / 2,
            Self::Flat(cells) => cells.len(),
            Self::Paged(paged) => paged.len(),
        }
    }

    /// The approximate size of the elements in bytes.
    pub fn approximate_bytes(&self) -> usize {
        match self {
            Self::Flat(cells) => cells.bytes().len(),
            Self::Paged(paged) => paged.approximate_bytes(),
        }
    }

    #[inline]
    pub(super) fn element(&self, kind: ValueType, index: usize) -> Element<'_> {
        match self {
            Self::Flat(cells) => flat_element(kind, cells, index),
            Self::Paged(paged) => paged.element(kind, index),
        }
    }

    /// Calls `visit` for the elements at the indexes in `range`, until it breaks.
    pub(super) fn walk(
        &self,
        kind: ValueType,
        range: Range<usize>,
        is_reverse: bool,
        mut visit: impl FnMut(Element<'_>) -> ControlFlow<()>,
    ) {
        match self {
            Self::Flat(cells) => {
                let mut range = range.start..range.end.min(self.len(kind));
                let visit = |index| visit(flat_element(kind, cells, index));
                let _ = if is_reverse { range.rev().try_for_each(visit) } else { range.try_for_each(visit) };
            }
            Self::Paged(paged) => paged.walk(kind, range, is_reverse, visit),
        }
    }
}

impl Paged {
    pub(super) fn into_form(self) -> RawCollection {
        RawCollection::Paged(Box::new(self))
    }
}

#[inline]
fn flat_element(kind: ValueType, cells: &Cells, index: usize) -> Element<'_> {
    match kind {
        ValueType::Hash => Element::pair(cells.get(2 * index), cells.get(2 * index + 1)),
        ValueType::SortedSet => {
            let (score, member) = flat_entry(cells.get(index));
            Element::scored(score, member)
        }
        ValueType::List | ValueType::Set | ValueType::Stream | ValueType::String => Element::plain(cells.get(index)),
    }
}

/// A cell of a flat sorted set: a big-endian IEEE 754 double, and the member.
pub(super) fn flat_entry(cell: &[u8]) -> (f64, &[u8]) {
    cell.split_first_chunk().map_or((f64::NAN, cell), |(score, member)| (f64::from_be_bytes(*score), member))
}
