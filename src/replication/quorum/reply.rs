//! How the driver answers a proposal of this node.

use tokio::sync::oneshot;

use crate::replication::Decision;
use crate::replication::register::{Contended, OnConflict};

#[derive(Debug)]
pub(crate) enum DecisionSender<T> {
    /// Lost rounds are retried until the deadline.
    Retrying(oneshot::Sender<Decision<T>>),
    UnlessContended(oneshot::Sender<Result<Decision<T>, Contended>>),
}

/// A client that has gone needs no answer.
impl<T> DecisionSender<T> {
    pub(super) fn on_conflict(&self) -> OnConflict {
        match self {
            Self::Retrying(_) => OnConflict::Retry,
            Self::UnlessContended(_) => OnConflict::ReturnToCaller,
        }
    }

    pub(super) fn send(self, decision: Result<Decision<T>, Contended>) {
        match self {
            Self::Retrying(sender) => drop(sender.send(decision.unwrap_or_else(|why| Decision::Reject(why.into())))),
            Self::UnlessContended(sender) => drop(sender.send(decision)),
        }
    }
}
