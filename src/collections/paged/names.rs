//! The internal keys of paged collections. Numbers are in hexadecimal.
//!
//! | key, behind a NUL | value |
//! | --- | --- |
//! | `p<life>.<page>` | a page |
//! | `a<life>` | the *anchor*: the key whose collection has this life, or had it last |
//! | `a<life>.<page>` | the stamp of this page: it and those below it were cut off from their tree |
//! | `s<token>` | a collection that is being uploaded |

use crate::types::Key;

/// Names the pages of one collection, from when it gets pages until it is small again, deleted or replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Life(pub u64);

/// What the keys of anchors and of notes on pages that were cut off begin with.
pub const ANCHORS_PREFIX: &str = "\0a";
/// What the keys of all pages begin with.
pub const PAGES_PREFIX: &str = "\0p";

impl Life {
    pub fn page_key(self, page: u64) -> Key {
        Key::internal(format_args!("p{:016x}.{page:x}", self.0))
    }

    /// What the keys of its pages begin with.
    pub fn pages_prefix(self) -> String {
        format!("{PAGES_PREFIX}{:016x}.", self.0)
    }

    pub fn anchor_key(self) -> Key {
        Key::internal(format_args!("a{:016x}", self.0))
    }

    pub fn cut_off_key(self, page: u64) -> Key {
        Key::internal(format_args!("a{:016x}.{page:x}", self.0))
    }

    /// The life whose page this is.
    pub fn of_page(key: &Key) -> Option<Self> {
        let (life, _) = key.as_str().strip_prefix(PAGES_PREFIX)?.split_once('.')?;
        u64::from_str_radix(life, 16).ok().map(Self)
    }

    /// The life that an anchor names; or that of a page that was cut off, and its number.
    pub fn of_anchor(key: &Key) -> Option<(Self, Option<u64>)> {
        let mut numbers = key.as_str().strip_prefix(ANCHORS_PREFIX)?.split('.').map(|hex| u64::from_str_radix(hex, 16));
        Some((Self(numbers.next()?.ok()?), numbers.next().transpose().ok()?))
    }
}

/// Where an upload gathers its portions.
pub fn upload_key(token: u128) -> Key {
    Key::internal(format_args!("s{token:032x}"))
}
