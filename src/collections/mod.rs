//! The collection types: hashes, lists, sets, sorted sets and streams. Pure.
//!
//! Commands use the types only through their methods. A small collection is *flat*: it is stored as one value, a sequence of byte
//! strings called *cells* (`cells.rs`). A large collection is *paged*: it is stored as trees of pages (`paged/`). Opening a collection
//! reads only its header. A change returns a new collection. Each type wraps a `RawCollection`, which is one of those two *forms*.
//!
//! Bytes from outside are validated by [`check`]. Invalid bytes that were not checked yield wrong elements, but never a panic.

mod cells;
mod chunks;
mod convert;
mod element;
mod field_times;
mod form;
mod hash;
mod json;
mod json_bytes;
mod list;
pub mod paged;
pub mod rdb;
mod set;
mod sorted_set;
pub mod stream;
#[cfg(test)]
mod tests;

use std::ops::{ControlFlow, Range};

use bytes::Bytes;

pub use self::cells::{CELL_OVERHEAD_BYTES, Malformed};
use self::cells::{Cells, require};
pub use self::convert::{ELEMENTS_MAX, EncodeOptions};
pub use self::element::Element;
pub use self::field_times::FIELD_EXPIRY_MILLIS_MAX;
pub use self::form::RawCollection;
pub use self::hash::Hash;
pub use self::json::{from_json, to_json};
pub use self::list::List;
pub use self::set::Set;
pub use self::sorted_set::SortedSet;
use self::stream::Stream;
use crate::types::{Value, ValueType};

/// What the collection types have in common. The default is the empty collection, which is never stored.
pub trait Collection: Default + Clone + 'static {
    /// The type tag of its stored value.
    const KIND: ValueType;

    /// Treats `form` as a collection of this type.
    fn of(form: RawCollection) -> Self;

    fn form(&self) -> &RawCollection;

    /// The stored bytes of a flat collection. For a paged one, the head that it was opened from.
    fn bytes(&self) -> &Bytes {
        self.form().bytes()
    }

    fn is_paged(&self) -> bool {
        matches!(self.form(), RawCollection::Paged(_))
    }

    /// The number of fields, elements or members. For a stream, the number of cells, which include its header and its groups.
    fn len(&self) -> usize {
        self.form().len(Self::KIND)
    }

    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The element at `index`, or an empty one past the end. Its page stays in memory as long as the collection.
    fn element(&self, index: usize) -> Element<'_> {
        self.form().element(Self::KIND, index)
    }

    /// The *name* of the element at `index`: a hash's field, a list's element, or a set's member.
    fn name(&self, index: usize) -> &[u8] {
        self.element(index).name
    }

    /// The names of all elements, in index order.
    fn names(&self) -> impl DoubleEndedIterator<Item = &[u8]> + ExactSizeIterator + Clone {
        (0..self.len()).map(|index| self.name(index))
    }

    /// Passes the elements at the indexes in `range` to `visit`, until `visit` breaks. Keeps no pages in memory.
    fn walk(&self, range: Range<usize>, is_reverse: bool, visit: impl FnMut(Element<'_>) -> ControlFlow<()>) {
        self.form().walk(Self::KIND, range, is_reverse, visit);
    }
}

/// Checks that these bytes are a flat value of this kind that commands could have produced.
pub fn check(kind: impl Into<ValueType>, bytes: &Bytes) -> Result<(), Malformed> {
    let kind: ValueType = kind.into();
    let cells = || {
        let cells = Cells::open(bytes.clone())?.checked()?;
        require(kind == ValueType::Hash || !cells.has_field_times(), "its format is unknown").map(|()| cells)
    };
    match kind {
        ValueType::String => Ok(()),
        ValueType::List => cells().map(drop),
        ValueType::Hash => hash::check(&cells()?),
        ValueType::Set => set::check(&cells()?),
        ValueType::SortedSet => sorted_set::check(&cells()?),
        ValueType::Stream => Stream(RawCollection::Flat(cells()?)).check(),
    }
}

/// The number of fields, elements, members or stream entries in the stored bytes of a flat collection.
pub fn count_flat_elements(kind: impl Into<ValueType>, bytes: &Bytes) -> usize {
    let kind: ValueType = kind.into();
    RawCollection::of_cells(kind, Cells::or_empty(bytes)).count(kind)
}

/// The number of fields, elements, members or stream entries in a collection of either form. Reads no page.
pub fn count_elements(value: &Value) -> Result<usize, Malformed> {
    Ok(RawCollection::without_pages(value)?.count(value.value_type()))
}

/// The size of a value in bytes, plus the approximate size of its pages.
pub fn stored_bytes(value: &Value) -> usize {
    match value.is_paged().then(|| RawCollection::without_pages(value)) {
        Some(Ok(RawCollection::Paged(paged))) => paged.stored_bytes(),
        _ => value.as_bytes().len(),
    }
}

/// The encoding that Redis 7.4 would use for such a collection by default, for `OBJECT ENCODING`.
pub fn redis_encoding(value: &Value) -> &'static str {
    // The defaults of Redis' settings `*-max-listpack-*`. A larger collection loses the compact encoding, the listpack.
    const LIST_BYTES_MAX: usize = 8 * 1024;
    const HASH_FIELDS_MAX: usize = 512;
    const MEMBERS_MAX: usize = 128;
    const ITEM_BYTES_MAX: usize = 64;

    let mut cells = Cells::or_empty(&value.clone().into_bytes());
    let has_field_times = cells.has_field_times();
    if has_field_times {
        cells = field_times::without_times(&cells);
    }
    let fits = |cells_max, cell_bytes_max| {
        !value.is_paged() && cells.len() <= cells_max && cells.iter().all(|cell| cell.len() <= cell_bytes_max)
    };
    match value.value_type() {
        ValueType::String => "raw",
        ValueType::Stream => "stream",
        ValueType::List if value.is_paged() || value.as_bytes().len() > LIST_BYTES_MAX => "quicklist",
        // A field and its value are two cells.
        ValueType::Hash if !fits(2 * HASH_FIELDS_MAX, ITEM_BYTES_MAX) => "hashtable",
        ValueType::Hash if has_field_times => "listpackex",
        ValueType::Set
            if !value.is_paged() && Set(RawCollection::Flat(cells.clone())).indexes_in_numeric_order().is_some() =>
        {
            "intset"
        }
        ValueType::Set if !fits(MEMBERS_MAX, ITEM_BYTES_MAX) => "hashtable",
        // A sorted set's cell holds the score as well as the member.
        ValueType::SortedSet if !fits(MEMBERS_MAX, size_of::<f64>() + ITEM_BYTES_MAX) => "skiplist",
        _ => "listpack",
    }
}
