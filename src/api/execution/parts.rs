//! Sends an answer to a call in *parts*, so that a large one is not taken for silence.
//!
//! Each part ends with one byte that says whether it is the answer's last. A heartbeat is a part with nothing else.

use bytes::{Bytes, BytesMut};
use tokio::sync::mpsc::Sender;

use crate::replication::quorum::NoAnswer;
use crate::transport::MESSAGE_BYTES_MAX;

const PART_BYTES_MAX: usize = 128 * 1024;
const MORE_PARTS: u8 = 0;
const LAST_PART: u8 = 1;

pub(super) const HEARTBEAT: Bytes = Bytes::from_static(&[MORE_PARTS]);

/// Returns false if the caller has gone.
pub(super) async fn send_parts(answers: &Sender<Bytes>, encoded: &[u8]) -> bool {
    let mut parts = encoded.chunks(PART_BYTES_MAX).peekable();
    while let Some(content) = parts.next() {
        let mark = if parts.peek().is_some() { MORE_PARTS } else { LAST_PART };
        if answers.send([content, &[mark]].concat().into()).await.is_err() {
            return false;
        }
    }
    true
}

/// The parts that have arrived of one answer.
#[derive(Default)]
pub(super) struct PartialAnswer(BytesMut);

impl PartialAnswer {
    /// Returns the answer if this part is its last.
    pub(super) fn add(&mut self, part: &[u8]) -> Result<Option<Bytes>, NoAnswer> {
        let (mark, content) = part.split_last().filter(|_| self.0.len() < MESSAGE_BYTES_MAX).ok_or(NoAnswer::Ended)?;
        self.0.extend_from_slice(content);
        Ok((*mark == LAST_PART).then(|| std::mem::take(&mut self.0).freeze()))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}
