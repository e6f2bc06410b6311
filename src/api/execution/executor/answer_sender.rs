//! Sends a home's answers on the call of an origin.

use std::convert::Infallible;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::forwarded_batch::BatchAnswer;
use crate::api::execution::parts::{HEARTBEAT, send_parts};
use crate::timers::Patience;

/// The call is over without a final answer: the origin has ended it, or this node cannot serve it.
pub(super) struct CallAborted;

/// Sends the answers of one call.
pub(super) struct HomeAnswerSender {
    pub(super) sender: mpsc::Sender<Bytes>,
    /// False for a lease, whose answers are bare `HomeAnswer`s.
    pub(super) is_in_parts: bool,
}

impl HomeAnswerSender {
    /// Fails if the origin has ended the call.
    pub(super) async fn send(&self, answer: impl Into<BatchAnswer>) -> Result<(), CallAborted> {
        let is_sent = match answer.into() {
            BatchAnswer::Home(answer) if !self.is_in_parts => {
                self.sender.send(rmp_serde::to_vec(&answer).map_err(|_| CallAborted)?.into()).await.is_ok()
            }
            answer => {
                let encoded = rmp_serde::to_vec(&answer).map_err(|_| CallAborted)?;
                drop(answer);
                send_parts(&self.sender, &encoded).await
            }
        };
        if is_sent { Ok(()) } else { Err(CallAborted) }
    }

    /// For a call whose answers are in parts. It does not wait for an origin that reads slowly.
    pub(super) fn send_heartbeat(&self) {
        let _ = self.sender.try_send(HEARTBEAT);
    }

    pub(super) async fn keep_alive(&self, patience: Patience) -> Infallible {
        loop {
            tokio::time::sleep(patience.heartbeat).await;
            self.send_heartbeat();
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    pub(super) async fn closed(&self) {
        self.sender.closed().await;
    }
}
