//! How far a consumer group has read in a stream (`entries_read`), and how many entries it has left to read (its *lag*).
//!
//! `entries_read` counts all entries ever added up to the group's position, including those removed since. Deletions in the middle of
//! a stream can make both numbers unknown. The rules are those of Redis 7.2, whose `XINFO` shows the results.

use super::id::StreamId;
use super::read::Stream;
use super::records::ConsumerGroup;

impl Stream {
    /// How many entries were added after the last one that was delivered to the group. `None` if deletions make that unknown.
    pub fn lag(&self, group: &ConsumerGroup) -> Option<i64> {
        let (header, first) = (self.header(), self.first_entry_id());
        // The stream is empty, or all deliveries and deletions precede its first entry: every entry that it has is unread.
        if header.length == 0 || group.last_delivered_id.max(header.max_deleted_id) < first {
            return Some(header.length as i64);
        }
        // The group's counter is usable only if no entry was deleted from its position on. Otherwise derive the count from the id.
        let counted = group.entries_read.filter(|_| !self.has_deletion_from(group.last_delivered_id));
        let read = counted.or_else(|| self.entries_added_up_to(group.last_delivered_id));
        read.map(|read| header.entries_added.saturating_sub(read))
    }

    /// Records in `group` that its next entry is being delivered.
    pub fn advance(&self, group: &mut ConsumerGroup, id: StreamId) {
        let before = group.last_delivered_id;
        // Counting on by one is right only if no entry was trimmed or deleted since the previous delivery.
        let has_no_gap = |_: &i64| before >= self.first_entry_id() && !self.has_deletion_from(before);
        let counted = group.entries_read.filter(has_no_gap).map(|read| read.saturating_add(1));
        (group.entries_read, group.last_delivered_id) = (counted.or_else(|| self.entries_added_up_to(id)), id);
    }

    /// How many entries had been added when the stream reached `id`, if that can be derived from the stream's first and last ids.
    pub(in crate::collections) fn entries_added_up_to(&self, id: StreamId) -> Option<i64> {
        let header = self.header();
        if header.entries_added == 0 || id == header.last_id || (header.length == 0 && id < header.last_id) {
            return Some(header.entries_added);
        }
        // If no entry was deleted from the first remaining one on, exactly the `removed` entries were added before it. That gives the count
        // for an id up to the first entry's. For a later id the count is unknown.
        let (first, removed) = (self.first_entry_id(), header.entries_added.saturating_sub(header.length as i64));
        (id <= first && id < header.last_id && header.max_deleted_id < first).then(|| removed + i64::from(id == first))
    }

    /// Whether an entry with this id or a higher one was deleted.
    fn has_deletion_from(&self, id: StreamId) -> bool {
        let deleted = self.header().max_deleted_id;
        deleted > StreamId::ZERO && deleted >= id
    }
}
