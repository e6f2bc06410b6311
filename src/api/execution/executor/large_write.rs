//! A home tells an origin before it proposes a large write for it. The steps of such a write can keep a node from sending heartbeats, and
//! the origin would then cancel the write at one home after the other.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tokio::sync::mpsc::WeakSender;

use super::answer_sender::HomeAnswerSender;
use super::forwarded_batch::BatchAnswer;
use crate::api::execution::service::Service;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::store::transaction::SMALL_KEYS_MAX;
use crate::timers::HOME_PATIENCE;
use crate::types::NodeId;

const LARGE_BYTES_MIN: usize = 512 * 1024;

pub(super) fn is_large_write(buffer: &TransactionBuffer) -> bool {
    buffer.rows() > SMALL_KEYS_MAX || buffer.bytes() >= LARGE_BYTES_MIN
}

/// The call on which an origin waits for its batch. It does not keep that call open.
pub(super) struct LargeWriteNotice {
    pub(super) origin: NodeId,
    pub(super) answers: WeakSender<Bytes>,
    pub(super) is_sent: AtomicBool,
}

impl LargeWriteNotice {
    /// Sends the notice if the buffer's write is large, unless it was sent before.
    pub(super) async fn send_if_due(&self, service: &Service, buffer: &TransactionBuffer) {
        if is_large_write(buffer)
            && !self.is_sent.swap(true, Ordering::Relaxed)
            && let (Some(sender), Some(peers)) = (self.answers.upgrade(), service.peers.get())
            && (HomeAnswerSender { sender, is_in_parts: true }).send(BatchAnswer::LargeWrite).await.is_ok()
        {
            // The notice has left this node once a later ping is answered.
            peers.liveness().answers_ping(&self.origin, Some(HOME_PATIENCE)).await;
        }
    }
}
