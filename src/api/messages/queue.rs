//! A queue that knows how many bytes wait in it. Pure.

use std::collections::VecDeque;

/// A queue that has become empty keeps capacity for this many items.
const RETAINED_CAPACITY_MAX: usize = 256;
/// The limits of all queues are several times this size.
const USUAL_BYTES_MAX: usize = 1024 * 1024;

#[derive(Debug)]
pub(super) struct ByteCountedQueue<T> {
    items: VecDeque<(T, usize)>,
    bytes: usize,
    /// What the largest item has beyond `USUAL_BYTES_MAX`.
    excused_bytes: usize,
}

impl<T> Default for ByteCountedQueue<T> {
    fn default() -> Self {
        Self { items: VecDeque::new(), bytes: 0, excused_bytes: 0 }
    }
}

impl<T> ByteCountedQueue<T> {
    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The bytes by which its reader is judged to be slow. One very large item is no sign of that.
    pub(super) fn backlog_bytes(&self) -> usize {
        self.bytes - self.excused_bytes
    }

    pub(super) fn push(&mut self, bytes: usize, item: T) {
        self.excused_bytes = self.excused_bytes.max(bytes.saturating_sub(USUAL_BYTES_MAX));
        self.bytes += bytes;
        self.items.push_back((item, bytes));
    }

    /// Removes the oldest items until they add up to `bytes_soft_max`. The last one may exceed that limit.
    pub(super) fn take(&mut self, bytes_soft_max: usize) -> Vec<T> {
        let left = self.bytes.saturating_sub(bytes_soft_max);
        let mut taken = Vec::with_capacity(self.len().min(RETAINED_CAPACITY_MAX));
        while self.bytes > left
            && let Some((item, bytes)) = self.items.pop_front()
        {
            self.bytes -= bytes;
            if bytes > USUAL_BYTES_MAX {
                let largest = self.items.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0);
                self.excused_bytes = largest.saturating_sub(USUAL_BYTES_MAX);
            }
            taken.push(item);
        }
        if self.items.is_empty() {
            self.items.shrink_to(RETAINED_CAPACITY_MAX);
        }
        taken
    }
}
