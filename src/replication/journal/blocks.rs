//! Pads journal batches to whole, aligned blocks, for writes that bypass the page cache. Pure.
//!
//! ```text
//!   │ block                 │ block                 │ block                 │
//!   │ earlier batches, again │ batch                        │ zeros         │
//! ```
//!
//! Each write starts at a block boundary, so it repeats the earlier bytes of its first block. Going through the page cache would write the
//! same blocks, but take twice the processor time for a batch of a few kilobytes.

use crate::disk::BLOCK_BYTES;

/// The last, partly filled block of an append-only file.
#[derive(Debug, Default)]
pub(super) struct LastBlock {
    /// The bytes in it so far.
    contents: Vec<u8>,
    /// The memory that `padded_write` returns a part of, reused for each write.
    buffer: Vec<u8>,
}

impl LastBlock {
    /// The bytes to write at the start of this block: its contents so far, `batch`, and at least this many `zeros`, up to a block boundary.
    /// The slice is aligned in memory.
    pub(super) fn padded_write(&mut self, batch: &[u8], zeros: usize) -> &[u8] {
        let length = (self.contents.len() + batch.len() + zeros).next_multiple_of(BLOCK_BYTES);
        self.buffer.clear();
        // Reserve first, so that the buffer does not move after it is aligned.
        self.buffer.reserve_exact(BLOCK_BYTES + length);
        // The distance from the buffer's start to the next aligned address.
        let start = self.buffer.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        self.buffer.resize(start, 0);
        self.buffer.extend_from_slice(&self.contents);
        self.buffer.extend_from_slice(batch);
        self.buffer.resize(start + length, 0);
        self.buffer.get(start..).unwrap_or_default()
    }

    /// Advances past a batch that was written, whether through the page cache or not.
    pub(super) fn advance(&mut self, batch: &[u8]) {
        // The bytes in the new last block. The earlier ones stay only if the batch did not fill their block.
        let tail_len = (self.contents.len() + batch.len()) % BLOCK_BYTES;
        if tail_len <= batch.len() {
            self.contents.clear();
        }
        self.contents.extend_from_slice(batch.get(batch.len().saturating_sub(tail_len)..).unwrap_or_default());
    }
}
