//! How far a group has read, counted in entries that were ever added. Deletions in the middle of a stream leave that unknown.
//! The rules are those of Redis 7.2, whose `XINFO` shows the results.

use super::id::StreamId;
use super::read::Stream;
use super::records::ConsumerGroup;

impl Stream {
    /// How many entries were added after the last one that the group was given.
    pub fn lag(&self, group: &ConsumerGroup) -> Option<i64> {
        let added = self.header().entries_added;
        if added == 0 {
            return Some(0);
        }
        let counted = group.entries_read.filter(|_| !self.has_deletion_from(group.last_delivered_id));
        counted.or_else(|| self.added_up_to(group.last_delivered_id)).map(|read| added.saturating_sub(read))
    }

    /// Notes in `group` that it is given its next entry.
    pub fn advance(&self, group: &mut ConsumerGroup, id: StreamId) {
        let counted = group.entries_read.filter(|_| !self.has_deletion_from(id)).map(|read| read.saturating_add(1));
        (group.entries_read, group.last_delivered_id) = (counted.or_else(|| self.added_up_to(id)), id);
    }

    /// How many entries had been added when the stream reached `id`, where its ends tell.
    pub(in crate::collections) fn added_up_to(&self, id: StreamId) -> Option<i64> {
        let header = self.header();
        if header.entries_added == 0 || id == header.last_id || (header.length == 0 && id < header.last_id) {
            return Some(header.entries_added);
        }
        let (first, gone) = (self.first_entry_id(), header.entries_added.saturating_sub(header.length as i64));
        (id <= first && id < header.last_id && header.max_deleted_id < first).then(|| gone + i64::from(id == first))
    }

    fn has_deletion_from(&self, id: StreamId) -> bool {
        let header = self.header();
        let deleted = header.max_deleted_id;
        header.length > 0 && deleted > StreamId::ZERO && deleted >= id && deleted >= self.first_entry_id()
    }
}
