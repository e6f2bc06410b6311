//! Chunked messages (*parcels*). A message that is too large for a peer's *lane* (its normal send queue), or would delay the votes
//! behind it, is sent in chunks over separate calls.
//!
//! ```text
//!   Core ─► Courier (one per peer, in order) ─► a call for each Piece ─► Arrivals ─► Input::Parcel ─► the peer's Core
//! ```
//!
//! A parcel is a [`Batch`], encoded and decoded outside the driver's task. It may be lost like any other message. A node of protocol
//! version 1 refuses the first chunk, and gets the parcel in its lane, if it fits.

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
pub(super) const PARCEL_BYTES_MIN: usize = 8 << 20;
/// Many times the largest promise that bounded transactions lead to.
const PARCEL_BYTES_MAX: usize = 2 << 30;
/// Maximum number of chunked messages queued for one peer. The oldest is evicted first: its round is the most likely to
/// be over.
const WAITING_MAX: usize = 8;
const PIECE_BYTES: usize = REQUEST_BYTES_MAX - 1024;
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);

/// One chunk of a large message, sent as the request of a call.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ParcelPiece {
    /// The checksum of the whole message, which also identifies it.
    parcel: u32,
    /// The chunk's offset in the message.
    at: usize,
    is_last: bool,
    bytes: Bytes,
}

/// Sends chunked messages to one peer, until it is dropped.
#[derive(Debug)]
pub(super) struct Courier {
    waiting: Arc<QueuedParcel>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct QueuedParcel {
    parcels: Mutex<VecDeque<Batch>>,
    filled: Notify,
}

impl Courier {
    pub(super) fn start(to: NodeId, transport: Arc<dyn Transport>) -> Self {
        let waiting = Arc::<QueuedParcel>::default();
        let taken = Arc::clone(&waiting);
        let task = tokio::spawn(async move {
            loop {
                let next = taken.parcels.lock().pop_front();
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
        let mut parcels = self.waiting.parcels.lock();
        if parcels.len() == WAITING_MAX {
            parcels.pop_front();
        }
        parcels.push_back(parcel);
        self.waiting.filled.notify_one();
    }
}

type Undelivered = Box<dyn std::error::Error + Send + Sync>;

async fn deliver(batch: Batch, to: &NodeId, transport: &dyn Transport) -> Result<(), Undelivered> {
    let encode = move || wire::encode(&batch).map(|whole| (crc32c::crc32c(&whole), whole));
    let (parcel, whole) = crate::blocking::spawn(encode).await??;
    for at in (0..whole.len()).step_by(PIECE_BYTES) {
        let end = whole.len().min(at + PIECE_BYTES);
        let piece = ParcelPiece { parcel, at, is_last: end == whole.len(), bytes: whole.slice(at..end) };
        match tokio::time::timeout(PIECE_TIMEOUT, hand_over(&piece, to, transport)).await?? {
            Answer::Done => {}
            _ if at == 0 => return Ok(transport.send(to, whole)?),
            refused => return Err(format!("{refused:?}").into()),
        }
    }
    Ok(())
}

async fn hand_over(piece: &ParcelPiece, to: &NodeId, transport: &dyn Transport) -> Result<Answer, Undelivered> {
    let mut answers = transport.call(to, wire::encode(piece)?).await?;
    Ok(wire::decode(&answers.recv().await.ok_or("no answer")??)?)
}

/// A chunk that does not start where the last one ended, or that makes its message too large.
#[derive(Debug, thiserror::Error)]
#[error("a piece of a large message came out of turn, or the message has more than {PARCEL_BYTES_MAX} bytes")]
pub(super) struct StrayPiece;

/// The partly received message of each peer.
#[derive(Debug, Default)]
pub(super) struct Arrivals(Mutex<BTreeMap<NodeId, (u32, Vec<u8>)>>);

impl Arrivals {
    /// Adds a chunk. Returns the whole message after the last one.
    pub(super) fn add(&self, from: &NodeId, piece: &ParcelPiece) -> Result<Option<Vec<u8>>, StrayPiece> {
        let begun = self.0.lock().remove(from).filter(|_| piece.at > 0);
        let (parcel, mut bytes) = begun.unwrap_or((piece.parcel, Vec::new()));
        if (parcel, bytes.len()) != (piece.parcel, piece.at) || bytes.len() >= PARCEL_BYTES_MAX {
            return Err(StrayPiece);
        }
        bytes.extend_from_slice(&piece.bytes);
        if piece.is_last {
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
    fn pieces_of_two_parcels_never_make_one() {
        let (arrivals, from) = (Arrivals::default(), NodeId::parse("b").unwrap());
        let add =
            |parcel, at, is_last| arrivals.add(&from, &ParcelPiece { parcel, at, is_last, bytes: "ab".into() }).ok();
        assert_eq!([add(1, 0, false), add(2, 2, true)], [Some(None), None]);
        assert_eq!([add(1, 0, false), add(1, 4, true)], [Some(None), None], "one is missing");
        assert_eq!([add(1, 0, false), add(2, 0, false)], [Some(None), Some(None)], "the first was given up");
        assert_eq!(add(2, 2, true), Some(Some(b"abab".to_vec())));
    }
}
