//! The pages of large collections, as commands read and write them.
//!
//! ```text
//!   command ─► PageReader ─► written by earlier commands ─► this node's copy ─► replaced since ─► fetched
//!      ▲            │ another version, or none
//!      └─ again ─ PageSupply::refill: asks a quorum
//! ```
//!
//! A command cannot wait. Where a page is missing it runs to its end on wrong data, and its result is thrown away.

mod assemble;
mod reader;
mod supply;
mod upload;
mod written;

pub(in crate::api) use self::assemble::{ASSEMBLED_BYTES_MAX, VersionAssembler};
pub(in crate::api) use self::reader::PageReader;
pub(in crate::api) use self::supply::PageSupply;
pub(crate) use self::upload::{Destination, Upload};
pub(in crate::api) use self::written::WrittenPages;
