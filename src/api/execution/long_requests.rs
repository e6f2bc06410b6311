//! Calls to a home or a replica with a request of any length. One that is too long for the transport is sent in *parts*.
//!
//! The first call announces the request, and the peer reserves memory for it. Each part is then a call of its own, which the peer confirms.
//! The peer joins the parts, and answers the request on the first call.

use std::sync::{Arc, Weak};

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::peers::Peers;
use super::service::Service;
use crate::api::admission::work_memory::MemoryUse;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::{NoAnswer, WatchedCall};
use crate::timers::{CALL_REQUEST_TIMEOUT, LARGE_PATIENCE, Patience};
use crate::transport::{Call, REQUEST_BYTES_MAX};
use crate::types::NodeId;
use crate::{blocking, messagepack};

/// The longest request that is sent in one piece. It leaves space for the message's name.
const WHOLE_BYTES_MAX: usize = REQUEST_BYTES_MAX - 1024;
const PART_BYTES_MAX: usize = 256 * 1024;
/// The sender keeps the arguments of a command, and their encoding.
const SENDER_COPIES: usize = 2;

const ACCEPTED: Bytes = Bytes::from_static(&[1]);
const REFUSED: Bytes = Bytes::from_static(&[0]);

/// The payload of [`PeerMessage::LongRequest`]. Each is answered by `ACCEPTED` or `REFUSED`.
#[derive(Serialize, Deserialize)]
enum UploadStep {
    /// Announces a payload of this many bytes for the message `kind`. The id is random.
    Begin {
        id: u64,
        kind: Box<PeerMessage>,
        bytes: usize,
    },
    Part {
        id: u64,
        content: Bytes,
    },
}

impl Service {
    /// Sends `request` as the payload of the message `kind`. The node counts as silent once the `patience` for its heartbeats is used up.
    /// That grows with the request.
    pub(super) async fn call_watched(
        &self,
        kind: &PeerMessage,
        node: &NodeId,
        patience: Patience,
        request: &impl Serialize,
    ) -> Result<WatchedCall, NoAnswer> {
        let peers = self.peers.get().ok_or(NoAnswer::Ended)?;
        let mut whole = Vec::new().limit(WHOLE_BYTES_MAX).writer();
        if rmp_serde::encode::write(&mut whole, request).is_ok() {
            let payload = whole.into_inner().into_inner();
            return peers.liveness().call(node, patience.with_transfer_of(payload.len()), kind, &payload).await;
        }
        let _permit = self.uploads.sending.acquire().await;
        let payload = blocking::in_place(|| rmp_serde::to_vec(request)).map_err(|_| NoAnswer::Ended)?;
        let memory = self.pools.work.new_reservation();
        memory.reserve(MemoryUse::Replication, SENDER_COPIES * payload.len()).map_err(|_| NoAnswer::Refused)?;
        Box::pin(upload(peers, kind, node, payload.into())).await
    }

    /// From now on the node takes the long requests of others.
    pub(super) fn serve_long_requests(&self, peers: &Peers) {
        let service = Weak::clone(&self.this);
        peers.handlers().long_request.set(move |call| {
            if let Some(service) = service.upgrade() {
                tokio::spawn(service.serve_upload_step(call));
            }
        });
    }

    async fn serve_upload_step(self: Arc<Self>, Call { node, request, answers }: Call) -> Option<()> {
        match messagepack::decode(&request).ok()? {
            UploadStep::Begin { id, kind, bytes } => {
                let handlers = self.peers.get()?.handlers();
                let handler = match *kind {
                    PeerMessage::Commands => &handlers.commands,
                    PeerMessage::RemoteShard => &handlers.remote_shard,
                    _ => return None,
                };
                let mut memory = self.pools.input.reservation();
                if memory.resize(bytes).is_err() {
                    return answers.send(REFUSED).await.ok();
                }
                let (parts_tx, parts_rx) = mpsc::channel(1);
                self.uploads.arriving.lock().insert((node.clone(), id), parts_tx);
                let joined = join_parts(parts_rx, bytes, &answers).await;
                self.uploads.arriving.lock().remove(&(node.clone(), id));
                handler.handle(Call { node, request: memory.attach_to(joined?.into()), answers });
                Some(())
            }
            UploadStep::Part { id, content } => {
                let parts_tx = self.uploads.arriving.lock().get(&(node, id)).cloned()?;
                parts_tx.send(content).await.ok()?;
                answers.send(ACCEPTED).await.ok()
            }
        }
    }
}

/// Returns the call on which the request will be answered.
async fn upload(peers: &Peers, kind: &PeerMessage, node: &NodeId, payload: Bytes) -> Result<WatchedCall, NoAnswer> {
    let take_step = |step: UploadStep| async move {
        let step = rmp_serde::to_vec(&step).map_err(|_| NoAnswer::Ended)?;
        let mut call = peers.liveness().call(node, LARGE_PATIENCE, &PeerMessage::LongRequest, &step).await?;
        if call.next().await? == ACCEPTED { Ok(call) } else { Err(NoAnswer::Refused) }
    };
    let id = rand::random();
    let call = take_step(UploadStep::Begin { id, kind: Box::new(kind.clone()), bytes: payload.len() }).await?;
    for part in payload.chunks(PART_BYTES_MAX) {
        take_step(UploadStep::Part { id, content: payload.slice_ref(part) }).await?;
    }
    Ok(call)
}

/// `None` if the sender gives up or stalls, or sends more than the `bytes` that it has announced.
async fn join_parts(mut parts: mpsc::Receiver<Bytes>, bytes: usize, answers: &mpsc::Sender<Bytes>) -> Option<Vec<u8>> {
    answers.send(ACCEPTED).await.ok()?;
    let mut joined = Vec::with_capacity(bytes);
    while joined.len() < bytes {
        let part = tokio::select! {
            biased;
            () = answers.closed() => None,
            part = tokio::time::timeout(CALL_REQUEST_TIMEOUT, parts.recv()) => part.ok()?,
        };
        joined.extend_from_slice(&part.filter(|part| joined.len() + part.len() <= bytes)?);
    }
    Some(joined)
}
