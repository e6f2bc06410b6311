//! Hashes, lists, sets and sorted sets, each as the bytes of one value. Pure.
//!
//! Commands know the four types by their methods alone; `cells.rs` has the stored form. Opening a collection reads its header and
//! nothing else. A change returns a new collection, and copies what stays in whole runs.
//!
//! Bytes from outside go through [`check`]. Unchecked garbage yields wrong elements, and never a panic.

mod cells;
mod hash;
mod json;
mod list;
pub mod rdb;
mod set;
mod sorted_set;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use self::cells::Cells;
pub use self::cells::{CELL_OVERHEAD_BYTES, Malformed};
pub use self::hash::Hash;
pub use self::json::{from_json, to_json};
pub use self::list::List;
pub use self::set::Set;
pub use self::sorted_set::SortedSet;
use crate::types::Kind;

/// What the four types have in common. The default is the empty one, which is never stored.
pub trait Collection: Default + Clone + 'static {
    const KIND: Kind;

    fn open(bytes: Bytes) -> Result<Self, Malformed>;

    /// The stored form.
    fn bytes(&self) -> &Bytes;

    /// How many fields, elements or members it has.
    fn len(&self) -> usize;

    /// The field, element or member at `place`; empty past the end.
    fn name(&self, place: usize) -> &[u8];

    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn names(&self) -> impl DoubleEndedIterator<Item = &[u8]> + ExactSizeIterator + Clone {
        (0..self.len()).map(|place| self.name(place))
    }
}

/// Whether commands could have left these bytes as a value of this kind.
pub fn check(kind: Kind, bytes: &Bytes) -> Result<(), Malformed> {
    let cells = || Cells::open(bytes.clone())?.checked();
    match kind {
        Kind::String => Ok(()),
        Kind::List => cells().map(drop),
        Kind::Hash => Hash(cells()?).check(),
        Kind::Set => Set(cells()?).check(),
        Kind::SortedSet => SortedSet(cells()?).check(),
    }
}

/// How many fields, elements or members a collection has.
pub fn len(kind: Kind, bytes: &Bytes) -> usize {
    Cells::or_empty(bytes).len() / if kind == Kind::Hash { 2 } else { 1 }
}

/// How Redis 7.2 would keep such a collection by default, for `OBJECT ENCODING`.
pub fn redis_encoding(kind: Kind, bytes: &Bytes) -> &'static str {
    let cells = Cells::or_empty(bytes);
    let fits = |count, length| cells.len() <= count && cells.iter().all(|cell| cell.len() <= length);
    match kind {
        Kind::String => "raw",
        Kind::List if bytes.len() > 8 * 1024 => "quicklist",
        Kind::Hash if !fits(2 * 512, 64) => "hashtable",
        Kind::Set if Set(cells.clone()).as_few_integers().is_some() => "intset",
        Kind::Set if !fits(128, 64) => "hashtable",
        Kind::SortedSet if !fits(128, size_of::<f64>() + 64) => "skiplist",
        _ => "listpack",
    }
}
