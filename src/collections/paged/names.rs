//! The internal keys of paged collections: large ones, which are stored as trees of rows called *pages*. Numbers are in hexadecimal.
//! Anchors let the garbage collector find the pages that no collection uses any more.
//!
//! | key, after a NUL | value |
//! | --- | --- |
//! | `p<generation>.<page>` | a page |
//! | `a<generation>` | the *anchor*: the key whose collection has this generation, or had it last |
//! | `a<generation>.<page>` | the version of this page, which was detached from its tree together with the pages below it |
//! | `s<token>` | a collection that is being uploaded |

use crate::types::Key;

/// A generation: identifies the pages of one collection, from when it becomes paged until it is flat again, deleted or replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u64);

/// The key prefix of anchors, and of the notes on detached pages.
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

    /// The key of the note that this page, with all pages below it, was detached from its tree.
    pub fn cut_off_key(self, page: u64) -> Key {
        Key::internal(format_args!("a{:016x}.{page:x}", self.0))
    }

    /// The generation that the page with this key belongs to.
    pub fn of_page(key: &Key) -> Option<Self> {
        let (generation, _) = key.as_str().strip_prefix(PAGES_PREFIX)?.split_once('.')?;
        u64::from_str_radix(generation, 16).ok().map(Self)
    }

    /// The generation that an anchor's key names. For the note on a detached page, also the page's number.
    pub fn of_anchor(key: &Key) -> Option<(Self, Option<u64>)> {
        let mut numbers = key.as_str().strip_prefix(ANCHORS_PREFIX)?.split('.').map(|hex| u64::from_str_radix(hex, 16));
        Some((Self(numbers.next()?.ok()?), numbers.next().transpose().ok()?))
    }
}

/// The key under which an upload collects its chunks.
pub fn upload_key(token: u128) -> Key {
    Key::internal(format_args!("s{token:032x}"))
}
