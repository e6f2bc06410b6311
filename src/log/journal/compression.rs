//! Compresses a sequence of messages as one Zstandard stream. A collection's row differs little from its last version, so an entry that
//! repeats 8 KiB of an earlier one takes a few bytes. Pure.

use std::io::{self, Write};

use zstd::stream::write::{Decoder, Encoder};

/// The fastest levels only look for repetitions.
const LEVEL: i32 = -1;
/// Repetitions are found up to 2^18 bytes back. Either end holds that much.
const WINDOW_LOG: u32 = 18;

pub(super) struct Compressor(Encoder<'static, Vec<u8>>);

impl Compressor {
    pub(super) fn new() -> io::Result<Self> {
        let mut encoder = Encoder::new(Vec::new(), LEVEL)?;
        encoder.window_log(WINDOW_LOG)?;
        Ok(Self(encoder))
    }

    pub(super) fn next(&mut self, message: &[u8]) -> io::Result<Vec<u8>> {
        self.0.write_all(message)?;
        self.0.flush()?;
        Ok(std::mem::take(self.0.get_mut()))
    }
}

/// Needs all messages of one [`Compressor`], in order.
pub(super) struct Decompressor(Decoder<'static, Vec<u8>>);

impl Decompressor {
    pub(super) fn new() -> io::Result<Self> {
        Decoder::new(Vec::new()).map(Self)
    }

    pub(super) fn next(&mut self, compressed: &[u8]) -> io::Result<Vec<u8>> {
        self.0.write_all(compressed)?;
        self.0.flush()?;
        Ok(std::mem::take(self.0.get_mut()))
    }
}
