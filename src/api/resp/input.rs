//! A connection's input buffer: the bytes that have been read and not yet processed. Pure.
//!
//! The buffer is only resized explicitly, so that the memory for it can be reserved first.

/// How much is read at once if commands are small.
pub(super) const READ_BYTES: usize = 16 * 1024;
/// The least spare capacity that is worth a read.
const SPARE_BYTES_MIN: usize = READ_BYTES / 4;
/// A length that a client announces is trusted only up to this multiple of the bytes that it has sent.
const GROWTH_MAX: usize = 16;

pub(super) struct ReadBuffer {
    buffer: Vec<u8>,
    /// The bytes before this offset are consumed.
    start: usize,
}

impl std::ops::Deref for ReadBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.buffer.get(self.start..).unwrap_or_default()
    }
}

impl ReadBuffer {
    pub(super) fn new(buffer: Vec<u8>) -> Self {
        Self { buffer, start: 0 }
    }

    /// All the memory that it takes.
    pub(super) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// Whether the last read has filled it, so that more input may be waiting.
    pub(super) fn is_full(&self) -> bool {
        self.buffer.len() == self.capacity()
    }

    /// Marks this many bytes as consumed.
    pub(super) fn advance(&mut self, bytes: usize) {
        self.start += bytes;
    }

    /// The capacity that the buffer should have. If more is to be read now, `needed` is the length that the input is known to reach.
    pub(super) fn wanted(&self, needed: Option<usize>) -> usize {
        let (length, capacity) = (self.len(), self.capacity());
        match needed {
            // Nearly full: grow towards the announced length, and at least by one read or a quarter.
            Some(needed) if capacity - length < SPARE_BYTES_MIN => {
                let trusted_length = (needed + SPARE_BYTES_MIN).min(length * GROWTH_MAX);
                trusted_length.max(length + READ_BYTES.max(length / 4))
            }
            // Large and at most a quarter used: shrink.
            _ if capacity > 2 * READ_BYTES && length.max(needed.unwrap_or(0)) <= capacity / 4 => length + READ_BYTES,
            _ => capacity,
        }
    }

    pub(super) fn resize(&mut self, capacity: usize) {
        if capacity != self.capacity() {
            self.compact();
            self.buffer.reserve_exact(capacity.saturating_sub(self.len()));
            self.buffer.shrink_to(capacity);
        }
    }

    /// Drops the consumed bytes, and returns the buffer to read into, with as much spare capacity as possible.
    pub(super) fn compact(&mut self) -> &mut Vec<u8> {
        self.buffer.drain(..std::mem::take(&mut self.start));
        &mut self.buffer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: half-sent commands took three times their limit, because a buffer doubled, and kept its size after its command
    /// was discarded.
    #[test]
    fn a_buffer_grows_only_to_its_command_and_shrinks_afterwards() {
        let mut input = ReadBuffer::new(vec![0; 30]);
        // 30 bytes that announce a command of 1.1 MB do not make the buffer that large.
        assert!(input.wanted(Some(1_100_000)) < 2 * READ_BYTES, "a claim alone takes nothing");
        // Fill the buffer three times. It grows at most sixteenfold each time, and stops at the announced length.
        for _ in 0..3 {
            let capacity = input.wanted(Some(1_100_000));
            input.resize(capacity);
            input.compact().resize(capacity, 0);
        }
        assert_eq!(input.capacity(), 1_100_000 + SPARE_BYTES_MIN);
        input.advance(1_100_000);
        input.resize(input.wanted(Some(0)));
        assert_eq!((input.len(), input.capacity()), (SPARE_BYTES_MIN, SPARE_BYTES_MIN + READ_BYTES));
    }
}
