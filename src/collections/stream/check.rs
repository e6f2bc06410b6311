//! Validates a stream that comes from outside, as from a dump or a backup: its records (`records.rs`) must be in order, and must agree with
//! each other and with the header's counts. The error messages call a record a part.

use super::id::StreamId;
use super::read::Stream;
use super::records::{CellKey, StreamRecord};
use crate::collections::Collection as _;
use crate::collections::cells::{Malformed, require};

impl Stream {
    /// Validates a *flat* stream: one that is stored as a single value, not in pages.
    pub(in crate::collections) fn check(&self) -> Result<(), Malformed> {
        require(matches!(self.record(0), Some(StreamRecord::Header(_))), "it has no header")?;
        let header = self.header();
        let mut last_key = Vec::new();
        let (mut entries, mut pending, mut pending_by_consumer) = (0, 0, 0);
        for index in 0..self.len() {
            let record = self.record(index).ok_or(Malformed("a name is too long, or a part is unreadable"))?;
            let CellKey(key) = record.key();
            require(last_key < key, "its parts are out of order, or there twice")?;
            last_key = key;
            match record {
                StreamRecord::Header(_) | StreamRecord::Group(_) => {}
                StreamRecord::Entry(entry) => {
                    require(
                        StreamId::ZERO < entry.id && entry.id <= header.last_id,
                        "an id is 0-0, or above the last",
                    )?;
                    require(entry.has_valid_fields(), "an entry has no fields or too many, or a field has no value")?;
                    entries += 1;
                }
                StreamRecord::Consumer(group, _) => require(self.group(&group).is_some(), "a consumer has no group")?,
                StreamRecord::Pending(group, entry) => {
                    require(self.consumer(&group, &entry.consumer).is_some(), "a pending entry has no consumer")?;
                    // Each pending entry is listed a second time, under its consumer.
                    let key_by_consumer = StreamRecord::PendingByConsumer(group, entry.consumer, entry.id).key();
                    require(self.find(&key_by_consumer).is_some(), "a consumer lacks a pending entry")?;
                    pending += 1;
                }
                StreamRecord::PendingByConsumer(..) => pending_by_consumer += 1,
            }
        }
        require(entries == header.length && pending_by_consumer == pending, "its counts are wrong")
    }

    /// The size of the stream's largest entry: the bytes of its fields and values together.
    pub(in crate::collections) fn largest_entry_bytes(&self) -> usize {
        self.entries().map(|index| self.entry(index).fields_and_values().map(<[u8]>::len).sum()).max().unwrap_or(0)
    }
}
