//! A batch: the messages that one driver has queued for another.

use super::PeerMessage;
use crate::replication::register::Message;

/// The fields that every batch carries besides its messages.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::replication) struct BatchHeader {
    pub(in crate::replication) epoch: u64,
    /// The sender's wall clock, in nanoseconds, with the correction included.
    pub(in crate::replication) wall: i64,
    /// What the sender adds to its system clock because a majority contradicts it, in nanoseconds.
    pub(in crate::replication) correction: i64,
}

#[derive(Debug, Clone, Default)]
pub(in crate::replication) struct PeerBatch {
    pub(in crate::replication) header: BatchHeader,
    /// The contents of the [`PeerMessage::Key`]s.
    pub(in crate::replication) messages: Vec<Message>,
    pub(in crate::replication) others: Vec<PeerMessage>,
}

impl PeerBatch {
    pub(in crate::replication) fn new(header: BatchHeader, messages: impl IntoIterator<Item = PeerMessage>) -> Self {
        let mut batch = Self { header, ..Self::default() };
        for message in messages {
            match message {
                PeerMessage::Key(message) => batch.messages.push(message),
                other => batch.others.push(other),
            }
        }
        batch
    }
}
