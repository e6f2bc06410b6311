//! The internal keys of paged collections: large ones, which are stored as trees of rows called *pages*.
//!
//! - A *generation* is a random number that all pages of one collection share.
//! - An *anchor* is a row that says which collection owns a generation. If that collection now has another generation or none, the garbage
//!   collector deletes the pages.
//! - A *detached* page is the root of a subtree that was removed from its tree as a whole. A *marker* row tells the garbage collector to
//!   delete that subtree.
//! - An *upload* builds a large collection chunk by chunk under a temporary key, and then moves it to its real key.
//!
//! | key, after a NUL, with numbers in hexadecimal | row | value |
//! | --- | --- | --- |
//! | `p<generation>.<page>` | a page | a node of the tree |
//! | `a<generation>` | an anchor | the collection's key |
//! | `a<generation>.<page>` | a marker | the version of the detached page |
//! | `s<upload id>` | an upload | the collection so far |

use crate::types::Key;

/// A generation: identifies the pages of one collection, from when it becomes paged until it is flat again, deleted or replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u64);

/// The key prefix of anchors, and of the markers of detached pages.
pub const ANCHORS_PREFIX: &str = "\0a";
/// The key prefix of all pages.
pub const PAGES_PREFIX: &str = "\0p";

impl Generation {
    pub fn page_key(self, page: u64) -> Key {
        Key::internal(format_args!("p{:016x}.{page:x}", self.0))
    }

    /// The key prefix of this generation's pages.
    pub fn pages_prefix(self) -> String {
        format!("{PAGES_PREFIX}{:016x}.", self.0)
    }

    pub fn anchor_key(self) -> Key {
        Key::internal(format_args!("a{:016x}", self.0))
    }

    /// The key of the marker which says that this page is detached.
    pub fn detached_marker_key(self, page: u64) -> Key {
        Key::internal(format_args!("a{:016x}.{page:x}", self.0))
    }

    /// The generation that the page with this key belongs to.
    pub fn of_page(key: &Key) -> Option<Self> {
        let (generation, _) = key.as_str().strip_prefix(PAGES_PREFIX)?.split_once('.')?;
        u64::from_str_radix(generation, 16).ok().map(Self)
    }

    /// Parses the key of an anchor or of a marker. Returns its generation and, for a marker, the page's number.
    pub fn of_anchor_or_marker(key: &Key) -> Option<(Self, Option<u64>)> {
        let mut numbers = key.as_str().strip_prefix(ANCHORS_PREFIX)?.split('.').map(|hex| u64::from_str_radix(hex, 16));
        Some((Self(numbers.next()?.ok()?), numbers.next().transpose().ok()?))
    }
}

/// The key under which an upload collects its chunks.
pub fn upload_key(upload_id: u128) -> Key {
    Key::internal(format_args!("s{upload_id:032x}"))
}
