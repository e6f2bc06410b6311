//! Chunked messages. A message that is too large for a peer's normal send queue, or would delay the votes behind it, is sent in
//! chunks. Each chunk is a *call*: a request of its own, which the peer answers. In the code, a `parcel` is a whole message, or the
//! checksum that identifies it.
//!
//! ```text
//!   Core ─► ChunkSender (one per peer, in order) ─► a call for each chunk ─► Reassembly ─► Input::Chunked ─► the peer's Core
//! ```
//!
//! Such a message is a [`Batch`], encoded and decoded outside the driver's task. It may be lost like any other message. A node of
//! protocol version 1 refuses the first chunk, and gets the message through the normal send queue, if it fits.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use crate::replication::wire::{self, Answer, Batch};
use crate::transport::{REQUEST_BYTES_MAX, Transport};
use crate::types::NodeId;

/// A message of at least this size is sent in chunks. It is more than a small transaction writes.
pub(super) const CHUNKED_BYTES_MIN: usize = 8 << 20;
/// The size limit of a chunked message. It is many times the largest answer to a `Prepare` that the limits on transactions allow.
const CHUNKED_BYTES_MAX: usize = 2 << 30;
/// Maximum number of chunked messages queued for one peer. The oldest is evicted first: its round is the most likely to
/// be over.
const WAITING_MAX: usize = 8;
/// Leaves space in a call's request for the chunk's other fields.
const CHUNK_BYTES: usize = REQUEST_BYTES_MAX - 1024;
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// One chunk of a large message, sent as the request of a call.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MessageChunk {
    /// The checksum of the whole message, which also identifies it.
    parcel: u32,
    /// The chunk's offset in the message.
    at: usize,
    is_last: bool,
    bytes: Bytes,
}

/// Sends chunked messages to one peer, until it is dropped.
#[derive(Debug)]
pub(super) struct ChunkSender {
    waiting: Arc<QueuedChunkedMessage>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct QueuedChunkedMessage {
    messages: Mutex<VecDeque<Batch>>,
    filled: Notify,
}

impl ChunkSender {
    pub(super) fn start(to: NodeId, transport: Arc<dyn Transport>) -> Self {
        let waiting = Arc::<QueuedChunkedMessage>::default();
        let taken = Arc::clone(&waiting);
        let task = tokio::spawn(async move {
            loop {
                let next = taken.messages.lock().pop_front();
                let Some(parcel) = next else {
                    taken.filled.notified().await;
                    continue;
                };
                if let Err(why) = deliver(parcel, &to, &*transport).await {
                    tracing::debug!(peer = %to, why, "a large message was dropped");
                }
            }
        });
        Self { waiting, _task: AbortOnDropHandle::new(task) }
    }

    pub(super) fn send(&self, parcel: Batch) {
        let mut messages = self.waiting.messages.lock();
        if messages.len() == WAITING_MAX {
            messages.pop_front();
        }
        messages.push_back(parcel);
        self.waiting.filled.notify_one();
    }
}

type Undelivered = Box<dyn std::error::Error + Send + Sync>;

async fn deliver(batch: Batch, to: &NodeId, transport: &dyn Transport) -> Result<(), Undelivered> {
    let encode = move || wire::encode(&batch).map(|whole| (crc32c::crc32c(&whole), whole));
    let (parcel, whole) = crate::blocking::spawn(encode).await??;
    for at in (0..whole.len()).step_by(CHUNK_BYTES) {
        let end = whole.len().min(at + CHUNK_BYTES);
        let chunk = MessageChunk { parcel, at, is_last: end == whole.len(), bytes: whole.slice(at..end) };
        match tokio::time::timeout(CHUNK_TIMEOUT, send_chunk(&chunk, to, transport)).await?? {
            Answer::Done => {}
            // The peer may be too old to know chunks.
            _ if at == 0 => return Ok(transport.send(to, whole)?),
            refused => return Err(format!("{refused:?}").into()),
        }
    }
    Ok(())
}

async fn send_chunk(chunk: &MessageChunk, to: &NodeId, transport: &dyn Transport) -> Result<Answer, Undelivered> {
    let mut answers = transport.call(to, wire::encode(chunk)?).await?;
    Ok(wire::decode(&answers.recv().await.ok_or("no answer")??)?)
}

/// A chunk that does not start where the last one ended, or that makes its message too large.
#[derive(Debug, thiserror::Error)]
#[error("a piece of a large message came out of turn, or the message has more than {CHUNKED_BYTES_MAX} bytes")]
pub(super) struct StrayChunk;

/// The partly received message of each peer: its checksum, and the bytes so far.
#[derive(Debug, Default)]
pub(super) struct Reassembly(Mutex<BTreeMap<NodeId, (u32, Vec<u8>)>>);

impl Reassembly {
    /// Adds a chunk. Returns the whole message after the last one.
    pub(super) fn add(&self, from: &NodeId, chunk: &MessageChunk) -> Result<Option<Vec<u8>>, StrayChunk> {
        let begun = self.0.lock().remove(from).filter(|_| chunk.at > 0);
        let (parcel, mut bytes) = begun.unwrap_or((chunk.parcel, Vec::new()));
        if (parcel, bytes.len()) != (chunk.parcel, chunk.at) || bytes.len() >= CHUNKED_BYTES_MAX {
            return Err(StrayChunk);
        }
        bytes.extend_from_slice(&chunk.bytes);
        if chunk.is_last {
            return Ok(Some(bytes));
        }
        self.0.lock().insert(from.clone(), (parcel, bytes));
        Ok(None)
    }

    /// The peer is gone, and the rest will not come.
    pub(super) fn forget(&self, from: &NodeId) {
        self.0.lock().remove(from);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_of_two_messages_are_never_joined() {
        let (reassembly, from) = (Reassembly::default(), NodeId::parse("b").unwrap());
        let add =
            |parcel, at, is_last| reassembly.add(&from, &MessageChunk { parcel, at, is_last, bytes: "ab".into() }).ok();
        // `add` takes the message's checksum, the offset and whether the chunk is the last. It gives `None` for a refused chunk, and
        // `Some(None)` while the message is incomplete. A chunk of another message or after a gap is refused; offset 0 starts over.
        assert_eq!([add(1, 0, false), add(2, 2, true)], [Some(None), None]);
        assert_eq!([add(1, 0, false), add(1, 4, true)], [Some(None), None], "one is missing");
        assert_eq!([add(1, 0, false), add(2, 0, false)], [Some(None), Some(None)], "the first was given up");
        assert_eq!(add(2, 2, true), Some(Some(b"abab".to_vec())));
    }
}
