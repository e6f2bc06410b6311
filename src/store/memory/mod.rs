//! What the store holds in memory: frames on their way into files, and what is remembered of files.

pub(super) mod cache;
pub(super) mod overlay;
pub(super) mod summaries;
