//! What an origin and a voter send to each other. Pure.

use std::collections::HashMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Both ends of a stream forget its attachments once they have this many bytes.
const ATTACHMENTS_BYTES_MAX: usize = 2 * 1024 * 1024;
/// What an attachment takes in memory beside its bytes.
const ATTACHMENT_OVERHEAD_BYTES: usize = 64;

/// The random id of an origin's process.
pub(crate) type OriginId = u64;

/// Names one uninterrupted run of a leader: the index of the entry with which it began. A later one has a higher index.
pub(crate) type LeadershipId = u64;

/// What the leader's [`Runner`](crate::Runner) is to run.
#[derive(Debug, Clone, Default)]
pub struct Command {
    /// Opaque to the log.
    pub body: Bytes,
    /// Long parts that many commands share, such as the texts of scripts. A stream carries each only once.
    pub attachments: Vec<Bytes>,
    /// A majority has to confirm the leader for this command, so that its answer depends on no clock.
    pub is_quorum_read: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Request {
    /// Rises with each request of its origin.
    pub(crate) number: u64,
    /// The request of the same client before this one, if that was unanswered.
    pub(crate) follows: Option<u64>,
    /// No leader begins it after this time.
    pub(crate) deadline: i64,
    pub(crate) command: Command,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    Reply(Bytes),
    /// Its deadline had passed. It has written nothing, and never will.
    Late,
    /// It is so old that the log would no longer remember its reply.
    Forgotten,
}

/// From an origin.
#[derive(Serialize, Deserialize)]
pub(crate) struct Requests {
    /// The voter drops them unless this leadership is its own, and goes on.
    pub(crate) leadership: LeadershipId,
    /// The origin sends no request below this number again.
    pub(crate) confirmed: u64,
    pub(crate) requests: Vec<SentRequest>,
}

/// From a voter.
#[derive(Serialize, Deserialize)]
pub(crate) enum Notice {
    /// Whether it leads now. The first message, and one for each change.
    Leads(Option<LeadershipId>),
    /// Each has the number of its request.
    Answers(LeadershipId, Vec<(u64, Answer)>),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SentRequest {
    number: u64,
    follows: Option<u64>,
    deadline: i64,
    body: Bytes,
    attachments: Vec<SentAttachment>,
    is_quorum_read: bool,
}

#[derive(Serialize, Deserialize)]
enum SentAttachment {
    New(Bytes),
    /// Its position in the stream's table.
    Known(usize),
}

/// The attachments that a stream has carried. Both of its ends change their tables in the same way.
#[derive(Default)]
pub(crate) struct Attachments {
    table: Vec<Bytes>,
    positions: HashMap<Bytes, usize>,
    bytes: usize,
}

impl Attachments {
    pub(crate) fn pack(&mut self, Request { number, follows, deadline, command }: Request) -> SentRequest {
        let Command { body, attachments, is_quorum_read } = command;
        let pack = |attachment: Bytes| match self.positions.get(&attachment) {
            Some(position) => SentAttachment::Known(*position),
            None => SentAttachment::New(self.add(attachment)),
        };
        let attachments = attachments.into_iter().map(pack).collect();
        SentRequest { number, follows, deadline, body, attachments, is_quorum_read }
    }

    /// `None` if the request names an attachment that was never sent.
    pub(crate) fn unpack(&mut self, sent: SentRequest) -> Option<Request> {
        let SentRequest { number, follows, deadline, body, attachments, is_quorum_read } = sent;
        let unpack = |attachment| match attachment {
            SentAttachment::Known(position) => self.table.get(position).cloned(),
            SentAttachment::New(attachment) => Some(self.add(attachment)),
        };
        let attachments = attachments.into_iter().map(unpack).collect::<Option<_>>()?;
        Some(Request { number, follows, deadline, command: Command { body, attachments, is_quorum_read } })
    }

    fn add(&mut self, attachment: Bytes) -> Bytes {
        if self.bytes >= ATTACHMENTS_BYTES_MAX {
            *self = Self::default();
        }
        self.bytes += attachment.len() + ATTACHMENT_OVERHEAD_BYTES;
        self.positions.insert(attachment.clone(), self.table.len());
        self.table.push(attachment.clone());
        attachment
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::encode;

    #[test]
    fn an_attachment_travels_once_until_the_table_is_full() {
        let (mut sender, mut receiver) = (Attachments::default(), Attachments::default());
        let mut is_sent_whole = |byte: u8| {
            let attachments = vec![Bytes::from(vec![byte; ATTACHMENTS_BYTES_MAX / 2])];
            let command = Command { attachments: attachments.clone(), ..Command::default() };
            let sent = sender.pack(Request { number: 0, follows: None, deadline: 0, command });
            let bytes = encode(&sent).unwrap().len();
            assert_eq!(receiver.unpack(sent).unwrap().command.attachments, attachments);
            bytes > 100
        };
        assert_eq!(
            [1, 1, 2, 1, 2, 3, 3, 1].map(&mut is_sent_whole),
            [true, false, true, false, false, true, false, true]
        );
    }
}
