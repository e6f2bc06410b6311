//! A stream: entries in the order of their ids, and its consumer groups.
//!
//! The whole stream is one sorted sequence of cells (`records.rs`), either flat or in one tree of pages. So `XADD`, `XREADGROUP` and
//! `XACK` each change one key, and an entry that is acknowledged before the next flush is never written to a page as pending. The first
//! cell is the stream's header. A paged stream keeps the header in its head row.

mod check;
mod edit;
mod id;
mod json;
mod lag;
mod portions;
mod read;
mod records;
#[cfg(test)]
mod tests;

pub use self::edit::StreamEdit;
pub use self::id::StreamId;
pub use self::read::Stream;
pub(super) use self::records::known;
pub use self::records::{
    ConsumerGroup, PendingEntry, STREAM_FIELDS_MAX, STREAM_NAME_BYTES_MAX, StreamConsumer, StreamEntry, StreamHeader,
};
