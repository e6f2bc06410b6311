//! A key on its way through an import or export, with a value that has been decoded once to check and measure it.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use outrigger::collections::rdb::file::{
    DecodeError, DecodedObject, ObjectForm, RdbReader, TimedPart, UnsupportedPart, ValuePart, read_timed_dump,
};
use tokio::sync::mpsc::Sender;

use super::fetch::DUMPS_BYTES_MAX;
use super::link::StepFailure;
use super::pages::{CHUNK_BYTES_SOFT_MAX, CHUNK_PARTS_MAX};

/// Receives the parts of a value, such as the fields of a hash, as they are decoded. It can stop the decoding.
pub(super) type PartSink<'a> = &'a mut dyn FnMut(TimedPart) -> ControlFlow<()>;

/// A value in Redis' encoding, which can be read again and again.
#[derive(Clone)]
pub(super) enum Encoded {
    /// The output of `DUMP`, in memory.
    Dump(Arc<Vec<u8>>),
    /// An object at this offset of an RDB file.
    InFile { file: Arc<File>, offset: u64, form: ObjectForm },
}

/// A key's value, by the way in which it is written to the target.
pub(super) enum Payload {
    /// A string. It is written by `SET`, which saves the target a checksum and a copy.
    String(Vec<u8>),
    /// A dump, which is written by `RESTORE`.
    Dump(Arc<Vec<u8>>),
    /// A value that is written in chunks.
    Chunked(Encoded),
}

pub(super) struct Record {
    pub(super) key: Vec<u8>,
    /// In Unix milliseconds.
    pub(super) expires_at: Option<i64>,
    pub(super) payload: Payload,
    /// The total length of its elements, and the length of the longest.
    pub(super) bytes: usize,
    pub(super) longest: usize,
    pub(super) has_expiring_fields: bool,
    /// What the value has that cannot be copied, if anything.
    pub(super) unsupported_part: Option<UnsupportedPart>,
}

impl Record {
    /// Decodes the value once, by calling `read` with a size limit and a sink for the parts. `read` also returns the value's dump, unless
    /// that exceeds the limit. `encoded` is the same value in encoded form, which is kept if it has to be written in chunks.
    pub(super) fn new(
        key: Vec<u8>,
        expires_at: Option<i64>,
        read: impl FnOnce(usize, PartSink<'_>) -> Result<DecodedObject, DecodeError>,
        encoded: Encoded,
    ) -> Result<Self, DecodeError> {
        let (mut text, mut bytes, mut longest, mut has_expiring_fields) = (None, 0, 0, false);
        let DecodedObject { omission, dump } = read(DUMPS_BYTES_MAX, &mut |TimedPart { part, expires_at }| {
            bytes += part.strings().map(<[u8]>::len).sum::<usize>();
            longest = part.element_bytes().max(longest);
            has_expiring_fields |= expires_at.is_some();
            if let ValuePart::Text(whole) = part {
                text = Some(whole);
            }
            ControlFlow::Continue(())
        })?;
        let payload = match (text, dump) {
            _ if bytes > DUMPS_BYTES_MAX => Payload::Chunked(encoded),
            (Some(text), _) => Payload::String(text),
            (None, Some(dump)) => Payload::Dump(Arc::new(dump)),
            (None, None) => Payload::Chunked(encoded),
        };
        Ok(Self { key, expires_at, payload, bytes, longest, has_expiring_fields, unsupported_part: omission })
    }

    /// An estimate of the memory that it takes.
    pub(super) fn approximate_bytes(&self) -> usize {
        self.key.len()
            + match &self.payload {
                Payload::String(text) => text.len(),
                Payload::Dump(dump) | Payload::Chunked(Encoded::Dump(dump)) => dump.len(),
                Payload::Chunked(Encoded::InFile { .. }) => 0,
            }
    }
}

impl Encoded {
    /// Decodes the value on a blocking thread, and sends its parts to `chunks`. For a stream, the consumer groups come first, then the
    /// entries, then `StreamEnd`.
    pub(super) async fn read(self, chunks: Sender<Vec<TimedPart>>) -> Result<(), StepFailure> {
        let read = tokio::task::spawn_blocking(move || self.send(&chunks)).await;
        let read = read.map_err(|why| why.to_string()).and_then(|read| read.map_err(|why| why.to_string()));
        read.map_err(|why| StepFailure::KeyError(format!("its value cannot be read: {why}")))
    }

    fn send(&self, chunks: &Sender<Vec<TimedPart>>) -> Result<(), DecodeError> {
        let (mut chunk, mut weight) = (Vec::new(), 0);
        let mut add = |timed: TimedPart| {
            weight += timed.part.approximate_bytes();
            chunk.push(timed);
            if weight < CHUNK_BYTES_SOFT_MAX && chunk.len() < CHUNK_PARTS_MAX {
                return ControlFlow::Continue(());
            }
            weight = 0;
            chunks.blocking_send(std::mem::take(&mut chunk)).map_or(ControlFlow::Break(()), ControlFlow::Continue)
        };
        // A stream's groups are encoded after its entries, so a first pass sends the groups. For other types it stops at the first part.
        let groups = self.decode(&mut |timed| match &timed.part {
            ValuePart::Entry(..) | ValuePart::StreamEnd { .. } => ControlFlow::Continue(()),
            part if part.is_of_group() => add(timed),
            _ => ControlFlow::Break(()),
        });
        // `Abandoned` means that the sink stopped the decoding. That is an error only if the receiver is gone.
        match groups {
            Ok(()) | Err(DecodeError::Abandoned) if !chunks.is_closed() => {}
            other => return other,
        }
        self.decode(&mut |timed| if timed.part.is_of_group() { ControlFlow::Continue(()) } else { add(timed) })?;
        if chunk.is_empty() { Ok(()) } else { chunks.blocking_send(chunk).map_err(|_| DecodeError::Abandoned) }
    }

    fn decode(&self, sink: PartSink<'_>) -> Result<(), DecodeError> {
        match self {
            Self::Dump(dump) => read_timed_dump(dump, 0, sink).map(drop),
            Self::InFile { file, offset, form } => {
                RdbReader::new(OffsetReader::buffered(file, *offset)).read_timed_object(*form, 0, sink).map(drop)
            }
        }
    }
}

/// Reads a file from an offset of its own, so that several readers can share the file.
pub(super) struct OffsetReader<'a>(&'a File, u64);

impl<'a> OffsetReader<'a> {
    pub(super) fn buffered(file: &'a File, offset: u64) -> BufReader<Self> {
        BufReader::with_capacity(256 * 1024, Self(file, offset))
    }
}

impl Read for OffsetReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read_at(buffer, self.1).inspect(|count| self.1 += *count as u64)
    }
}
