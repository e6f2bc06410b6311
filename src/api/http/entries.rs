//! Encodes responses that contain a list of entries: pages of keys, and the results of batches and transactions.
//!
//! A long response is encoded chunk by chunk, at the client's pace. So no step holds a thread for long, a disconnected client causes no
//! more work, and memory holds only the values, not their encoding too. The response still has a `Content-Length`.
//!
//! The *envelope* is the part of a response around the list.

use std::io;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use serde::Serialize;

use super::accept;
use super::format::{Blob, Format};
use crate::api::admission::pool::Reservation;
use crate::api::error::{ApiError, Written};

/// A chunk ends once it reaches this many bytes.
const CHUNK_BYTES_SOFT_MAX: usize = 256 * 1024;
/// How MessagePack begins a list of up to 15 entries, of up to 65,535, and of more.
const FIXARRAY: u8 = 0x90;
const ARRAY_16: u8 = 0xdc;
const ARRAY_32: u8 = 0xdd;

/// An entry of the list.
pub(super) trait ListEntry: Serialize + Send + 'static {
    /// Its value, whose encoded length is known without encoding it.
    fn value_mut(&mut self) -> Option<&mut Blob>;
}

/// Marks where the entries go in a response's envelope. In JSON no `[` may come before it. In MessagePack nothing may come after it.
#[derive(Debug, Default, Serialize)]
pub(super) struct Placeholder([(); 0]);

/// Responds with `envelope`, with `entries` in its [`Placeholder`]. The memory reservation `reservation` is released once the last
/// entry is encoded.
pub(super) fn list_response(
    format: Format,
    envelope: &impl Serialize,
    entries: Vec<impl ListEntry>,
    reservation: Reservation,
) -> Response {
    let begun = BodyChunks::new(format, envelope, entries, reservation).and_then(BodyChunks::into_response);
    accept::with_vary_accept(begun.unwrap_or_else(|why| {
        let detail = format!("the answer cannot be encoded: {why}");
        ApiError::Internal { detail, written: Written::Unknown }.into_response()
    }))
}

/// The chunks of a response that are still to be sent.
struct BodyChunks<T> {
    format: Format,
    /// The encoded envelope before the entries.
    head: Vec<u8>,
    entries: std::vec::IntoIter<T>,
    /// The encoded envelope after the entries.
    tail: Vec<u8>,
    _reservation: Reservation,
}

impl<T: ListEntry> BodyChunks<T> {
    fn new(format: Format, envelope: &impl Serialize, entries: Vec<T>, reservation: Reservation) -> io::Result<Self> {
        let mut head = Vec::new();
        format.write(&mut head, envelope)?;
        let no_placeholder = || io::Error::other("its frame has no place for the entries");
        // The envelope was encoded with an empty list. In JSON, split it after the `[`. In MessagePack, replace the empty list's header
        // with one that has the real length.
        let tail = match format {
            Format::Json => head.split_off(memchr::memchr(b'[', &head).ok_or_else(no_placeholder)? + 1),
            Format::MsgPack => {
                head.pop_if(|last| *last == FIXARRAY).ok_or_else(no_placeholder)?;
                match u32::try_from(entries.len()).map_err(io::Error::other)?.to_be_bytes() {
                    [0, 0, 0, count @ 0..16] => head.push(FIXARRAY | count),
                    [0, 0, high, low] => head.extend([ARRAY_16, high, low]),
                    count => head.extend([ARRAY_32].into_iter().chain(count)),
                }
                Vec::new()
            }
        };
        Ok(Self { format, head, entries: entries.into_iter(), tail, _reservation: reservation })
    }

    fn is_done(&self) -> bool {
        self.entries.as_slice().is_empty()
    }

    fn next_chunk(&mut self) -> io::Result<Vec<u8>> {
        let mut chunk = std::mem::take(&mut self.head);
        while chunk.len() < CHUNK_BYTES_SOFT_MAX
            && let Some(entry) = self.entries.next()
        {
            self.format.write(&mut chunk, &entry)?;
            if self.format == Format::Json && !self.is_done() {
                chunk.push(b',');
            }
        }
        if self.is_done() {
            chunk.append(&mut self.tail);
        }
        Ok(chunk)
    }

    /// The total size of the chunks after the first.
    fn bytes_left(&mut self) -> io::Result<usize> {
        let is_json = self.format == Format::Json;
        let commas = if is_json { self.entries.len().saturating_sub(1) } else { 0 };
        let mut count = Count(self.tail.len() + commas);
        for entry in self.entries.as_mut_slice() {
            // Take a JSON value out while the entry is measured, so that it is not encoded just to be counted.
            let aside = entry.value_mut().filter(|_| is_json).map(|value| std::mem::take(&mut value.0));
            self.format.write(&mut count, entry)?;
            if let Some((value, bytes)) = entry.value_mut().zip(aside) {
                // As base64 with padding.
                count.0 += bytes.len().div_ceil(3) * 4;
                value.0 = bytes;
            }
        }
        Ok(count.0)
    }

    fn into_response(mut self) -> io::Result<Response> {
        let kind = [(CONTENT_TYPE, self.format.media_type())];
        let first = self.next_chunk()?;
        if self.is_done() {
            return Ok((kind, first).into_response());
        }
        let length = [(CONTENT_LENGTH, first.len() + self.bytes_left()?)];
        let rest = stream::unfold(Some(self), |chunks| async {
            let mut chunks = chunks?;
            tokio::task::yield_now().await;
            Some((chunks.next_chunk(), (!chunks.is_done()).then_some(chunks)))
        });
        Ok((kind, length, Body::from_stream(stream::iter([Ok(first)]).chain(rest))).into_response())
    }
}

/// Counts the bytes that are written to it.
struct Count(usize);

impl io::Write for Count {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admission::pool::{Pool, PoolSpec};

    #[derive(Serialize)]
    struct Frame<T> {
        is_good: bool,
        entries: T,
    }

    impl ListEntry for Option<Blob> {
        fn value_mut(&mut self) -> Option<&mut Blob> {
            self.as_mut()
        }
    }

    #[test]
    fn chunks_are_small_and_add_up_to_the_response_and_its_content_length() {
        for format in [Format::Json, Format::MsgPack] {
            // The number of entries, and the size of each. The counts cover MessagePack's three list headers. The values are full of `[`,
            // which must not be taken for the placeholder.
            for (count, bytes) in [(0, 0), (1, 1), (15, 70_000), (16, 70_000), (1_000, 254), (65_536, 0)] {
                let entry = |n: usize| (n % 7 != 6).then(|| Blob(vec![b'['; bytes + n % 4].into()));
                let entries: Vec<_> = (0..count).map(entry).collect();
                let mut whole = Vec::new();
                format.write(&mut whole, &Frame { is_good: true, entries: &entries }).unwrap();

                let envelope = Frame { is_good: true, entries: Placeholder::default() };
                let mut chunks = BodyChunks::new(
                    format,
                    &envelope,
                    entries,
                    Pool::new(PoolSpec::new("answers", 0), None).reservation(),
                )
                .unwrap();
                let mut all = vec![chunks.next_chunk().unwrap()];
                assert_eq!(all[0].len() + chunks.bytes_left().unwrap(), whole.len(), "{format:?}, {count}");
                while !chunks.is_done() {
                    all.push(chunks.next_chunk().unwrap());
                }
                assert!(all.iter().all(|chunk| chunk.len() < 2 * CHUNK_BYTES_SOFT_MAX));
                assert!(all.concat() == whole, "{format:?}, {count}");
            }
        }
    }
}
