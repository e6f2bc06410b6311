//! The store's in-memory state: committed frames that are not in their files yet, and caches of the files' rows and
//! digests.

pub(super) mod backlog;
pub(super) mod cache;
pub(super) mod change_log;
pub(super) mod key_filter;
pub(super) mod overlay;
pub(super) mod summaries;
