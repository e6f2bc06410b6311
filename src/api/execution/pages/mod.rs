//! How commands read and write large collections. Such a collection is a tree of *pages*, and its key's row is the tree's *head*.
//!
//! A command gets its pages from a `PageReader`, which looks in this order: among the pages that earlier commands of the batch wrote, in
//! this node's copy, among the pages that writers have replaced since the request began, and among those fetched from a quorum. A head
//! names exact versions of its pages, so a page of another version counts as missing.
//! `request_resources.rs` fetches missing pages.
//!
//! A running command cannot wait. If a page is missing, the command runs to its end on wrong data, its result is discarded, and it runs
//! again once the page is fetched.

mod assemble;
mod encode;
mod reader;
mod request_resources;
mod upload;
mod written;

pub(in crate::api) use self::assemble::{ASSEMBLED_BYTES_MAX, VersionAssembler};
pub(in crate::api) use self::reader::PageReader;
pub(in crate::api) use self::request_resources::RequestResources;
pub(crate) use self::upload::{Destination, Upload};
pub(in crate::api) use self::written::WrittenPages;
