//! How commands read and write large collections. Such a collection is a tree of *pages*, and its key's row is the tree's *head*.
//!
//! ```text
//!   command ─► PageReader ─► written by earlier commands ─► this node's copy ─► replaced since ─► fetched
//!      ▲            │ another version, or none
//!      └─ again ─ PageSupply::refill: asks a quorum
//! ```
//!
//! A running command cannot wait. If a page is missing, the command runs to its end on wrong data, its result is discarded, and it runs
//! again once the page is fetched.

mod assemble;
mod reader;
mod supply;
mod upload;
mod written;

pub(super) use self::assemble::{ASSEMBLED_BYTES_MAX, VersionAssembler};
pub(super) use self::reader::PageReader;
pub(super) use self::supply::PageSupply;
pub(crate) use self::upload::{Destination, Upload};
pub(super) use self::written::WrittenPages;
