//! Chunked messages. A message that is too large for a peer's normal send queue, or would delay the votes behind it, is sent in
//! chunks. Each chunk is a *call*: a request of its own, which the peer answers.
//!
//! ```text
//!   Core ─► ChunkSender (one per peer, in order) ─► a call for each chunk ─► Reassembly ─► Input::Chunked ─► the peer's Core
//! ```
//!
//! Such a message is a batch, encoded and decoded outside the driver's task. It may be lost like any other message.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use super::calls::PeerCaller;
use crate::replication::peer_protocol::{MessageChunk, PeerBatch, PeerMessage};
use crate::replication::wire::{self, Answer};
use crate::timers::CHUNK_TIMEOUT;
use crate::transport::REQUEST_BYTES_MAX;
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

/// Sends chunked messages to one peer, until it is dropped.
#[derive(Debug)]
pub(super) struct ChunkSender {
    queue: Arc<ChunkedMessageQueue>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct ChunkedMessageQueue {
    messages: Mutex<VecDeque<PeerBatch>>,
    not_empty: Notify,
}

impl ChunkSender {
    pub(super) fn start(to: NodeId, caller: PeerCaller) -> Self {
        let queue = Arc::<ChunkedMessageQueue>::default();
        let task_queue = Arc::clone(&queue);
        let task = tokio::spawn(async move {
            loop {
                let next = task_queue.messages.lock().pop_front();
                let Some(message) = next else {
                    task_queue.not_empty.notified().await;
                    continue;
                };
                if let Err(why) = deliver(message, &to, &caller).await {
                    tracing::debug!(peer = %to, why, "a large message was dropped");
                }
            }
        });
        Self { queue, _task: AbortOnDropHandle::new(task) }
    }

    pub(super) fn send(&self, message: PeerBatch) {
        let mut messages = self.queue.messages.lock();
        if messages.len() == WAITING_MAX {
            messages.pop_front();
        }
        messages.push_back(message);
        self.queue.not_empty.notify_one();
    }
}

type DeliveryError = Box<dyn std::error::Error + Send + Sync>;

async fn deliver(mut batch: PeerBatch, to: &NodeId, caller: &PeerCaller) -> Result<(), DeliveryError> {
    let encode = move || batch.encode(Vec::new()).map(|encoded| (crc32c::crc32c(&encoded), encoded));
    let (checksum, encoded) = crate::blocking::run(encode).await??;
    for offset in (0..encoded.len()).step_by(CHUNK_BYTES) {
        let end = encoded.len().min(offset + CHUNK_BYTES);
        let chunk = MessageChunk { checksum, offset, is_last: end == encoded.len(), bytes: encoded.slice(offset..end) };
        match tokio::time::timeout(CHUNK_TIMEOUT, send_chunk(chunk, to, caller)).await?? {
            Answer::Done => {}
            refused => return Err(format!("{refused:?}").into()),
        }
    }
    Ok(())
}

async fn send_chunk(chunk: MessageChunk, to: &NodeId, caller: &PeerCaller) -> Result<Answer, DeliveryError> {
    let mut answers = caller.call(to, &PeerMessage::Chunk(chunk), &[]).await?;
    Ok(wire::decode(&answers.recv().await.ok_or("no answer")??)?)
}

/// A chunk that does not start where the last one ended, or that makes its message too large.
#[derive(Debug, thiserror::Error)]
#[error("a chunk of a large message arrived out of order, or the message has more than {CHUNKED_BYTES_MAX} bytes")]
pub(super) struct StrayChunk;

/// The partly received message of each peer: its checksum, and the bytes so far.
#[derive(Debug, Default)]
pub(super) struct Reassembly(Mutex<BTreeMap<NodeId, (u32, Vec<u8>)>>);

impl Reassembly {
    /// Adds a chunk. Returns the whole message after the last one.
    pub(super) fn add(&self, from: &NodeId, chunk: &MessageChunk) -> Result<Option<Vec<u8>>, StrayChunk> {
        // A chunk at offset 0 begins a new message, and discards any unfinished one.
        let partial = self.0.lock().remove(from).filter(|_| chunk.offset > 0);
        let (checksum, mut bytes) = partial.unwrap_or((chunk.checksum, Vec::new()));
        if (checksum, bytes.len()) != (chunk.checksum, chunk.offset) || bytes.len() >= CHUNKED_BYTES_MAX {
            return Err(StrayChunk);
        }
        bytes.extend_from_slice(&chunk.bytes);
        if chunk.is_last {
            return Ok(Some(bytes));
        }
        self.0.lock().insert(from.clone(), (checksum, bytes));
        Ok(None)
    }

    /// Discards the unfinished message of a peer that has disconnected.
    pub(super) fn discard_unfinished(&self, from: &NodeId) {
        self.0.lock().remove(from);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_of_two_messages_are_never_joined() {
        let (reassembly, from) = (Reassembly::default(), NodeId::parse("b").unwrap());
        let add = |checksum, offset, is_last| {
            reassembly.add(&from, &MessageChunk { checksum, offset, is_last, bytes: "ab".into() }).ok()
        };
        // `add` takes the message's checksum, the offset and whether the chunk is the last. It gives `None` for a refused chunk, and
        // `Some(None)` while the message is incomplete. A chunk of another message or after a gap is refused; offset 0 starts over.
        assert_eq!([add(1, 0, false), add(2, 2, true)], [Some(None), None]);
        assert_eq!([add(1, 0, false), add(1, 4, true)], [Some(None), None], "a chunk after a gap must be refused");
        assert_eq!([add(1, 0, false), add(2, 0, false)], [Some(None), Some(None)], "offset 0 must begin a new message");
        assert_eq!(add(2, 2, true), Some(Some(b"abab".to_vec())));
    }
}
