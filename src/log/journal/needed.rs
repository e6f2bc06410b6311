//! Which of a journal's batches each group still needs. Pure.

use std::collections::VecDeque;

use super::batch::Chunk;
use crate::groups::{GroupId, PerGroup};

/// The beginning of a compressed stream, which is kept or dropped as a whole.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StreamStart {
    /// The batch's.
    pub(super) number: u64,
    /// See [`WriterProgress::offset`](super::batch::WriterProgress::offset).
    pub(super) offset: u64,
}

#[derive(Default)]
pub(super) struct Needed {
    groups: PerGroup<Option<NeededByGroup>>,
    /// The offset after the last batch.
    pub(super) end: u64,
}

#[derive(Default)]
struct NeededByGroup {
    first: StreamStart,
    /// The streams that have numbered records, each with their highest number.
    numbered: VecDeque<(StreamStart, u64)>,
    /// The offset at which it was last told to repeat its records.
    told_at: u64,
}

impl Needed {
    pub(super) fn note(&mut self, stream: StreamStart, &Chunk { group, highest, purged, is_whole, .. }: &Chunk) {
        self.groups[group].take_if(|_| is_whole);
        let needed = self.groups[group].get_or_insert_with(|| NeededByGroup { first: stream, ..Default::default() });
        if let Some(highest) = highest {
            let earlier = needed.numbered.pop_back_if(|(last, _)| *last == stream);
            needed.numbered.push_back((stream, earlier.map_or(highest, |(_, earlier)| earlier.max(highest))));
        }
        if let Some(purged) = purged {
            while needed.numbered.pop_front_if(|(_, highest)| *highest <= purged).is_some() {}
            needed.first = needed.numbered.front().map_or(stream, |(first, _)| *first);
        }
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.groups[group] = None;
    }

    pub(super) fn has_any(&self, group: GroupId) -> bool {
        self.groups[group].is_some()
    }

    /// The number of the first batch that any group needs.
    pub(super) fn first(&self) -> Option<u64> {
        self.groups.values().flatten().map(|needed| needed.first.number).min()
    }

    /// Whether more than this has been written since the first batch that the group needs, and since this has last returned true.
    pub(super) fn take_overdue(&mut self, group: GroupId, bytes_max: u64) -> bool {
        let Some(needed) = &mut self.groups[group] else { return false };
        let is_overdue = self.end - needed.first.offset.max(needed.told_at) > bytes_max;
        if is_overdue {
            needed.told_at = self.end;
        }
        is_overdue
    }
}
