//! A Redis stream: entries in the order of their ids, and its consumer groups.
//!
//! The whole stream is one sorted sequence of byte strings, called *cells*: its header first, and then one for each entry, group, consumer
//! and pending entry (`records.rs`). So `XADD`, `XREADGROUP` and `XACK` each change only one key.
//!
//! A small stream is stored as one value. A large one is a tree of pages (`paged/`), whose header and most recent changes stay in the key's
//! own row until that overflows. A pending entry that is acknowledged before then never reaches a page.

mod check;
mod chunks;
mod edit;
mod id;
mod json;
mod lag;
mod read;
mod records;
#[cfg(test)]
mod tests;

pub use self::edit::StreamEdit;
pub use self::id::StreamId;
pub use self::read::Stream;
pub(super) use self::records::none_if_minus_one;
pub use self::records::{
    ConsumerGroup, PendingEntry, STREAM_FIELDS_MAX, STREAM_NAME_BYTES_MAX, StreamConsumer, StreamEntry, StreamHeader,
};
