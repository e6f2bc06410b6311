//! What an origin and a voter send to each other. Pure.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use bytes::Bytes;
use outrigger_types::Ballot;
use serde::{Deserialize, Serialize};

use crate::pop::{IsUnwanted, Popped};
use crate::subscription::{Committed, SubscriptionUpdate};

/// Both ends of a stream forget its attachments once they have this many bytes.
const ATTACHMENTS_BYTES_MAX: usize = 2 * 1024 * 1024;
/// What an attachment takes in memory beside its bytes.
const ATTACHMENT_OVERHEAD_BYTES: usize = 64;

/// The random id of an origin's process.
pub(crate) type OriginId = u64;

/// Names one uninterrupted run of a leader: the index of the entry with which it began. A later one has a higher index.
pub(crate) type LeadershipId = u64;

/// What the leader's [`Runner`](crate::Runner) is to run.
#[derive(Clone, Default)]
pub struct Command {
    /// Opaque to the log. One that is empty does nothing.
    pub body: Bytes,
    /// Long parts that many commands share, such as the texts of scripts. A stream carries each only once.
    pub attachments: Vec<Bytes>,
    /// A majority has to confirm the leader for this command, so that its answer depends on no clock.
    pub is_quorum_read: bool,
    /// Its reply need not wait until the node's [copies](crate::Copies) have what it shows. It stays at the origin.
    pub is_fresh_read: bool,
    /// Set by [`Origin::wait`](crate::Origin::wait), for a command that may block.
    pub blocking: Option<Blocking>,
    /// For a pop. It stays at the origin.
    pub is_unwanted: Option<IsUnwanted>,
    /// Set by the leader, once it has given the command [more time](crate::Ran::NeedsTime).
    pub is_extended: bool,
}

/// What the leader has to know of a command that may block.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Blocking {
    /// The command that has waited longest is served first.
    pub(crate) since: i64,
    /// It may have run before, and found nothing.
    pub has_waited: bool,
}

#[derive(Clone, Default)]
pub(crate) struct Request {
    /// Rises with each request of its origin.
    pub(crate) number: u64,
    /// The request of the same client before this one, if that was unanswered.
    pub(crate) follows: Option<u64>,
    /// No leader begins it after this time.
    pub(crate) deadline: i64,
    pub(crate) command: Command,
    /// It is a pop that has run, and is to be undone.
    pub(crate) is_returned: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    Reply(Bytes),
    /// It has not taken effect, and never will: its deadline had passed, or it was withdrawn or undone.
    Late,
    /// It is so old that the log would no longer remember its reply.
    Forgotten,
    /// The leader holds too many of this origin's replies. It runs nothing more of this round, whose earlier answers it has all sent.
    SendAgain,
    /// A reply, unless its request is returned.
    Popped(Box<Popped>),
    /// Its reply would be longer than its origin can take. It has not taken effect, and never will.
    NoRoom,
    /// It has begun, and its deadline is later by this much. Another answer follows.
    Extended(Duration),
}

impl Answer {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Reply(reply) => reply.len(),
            Self::Popped(popped) => popped.reply.len(),
            _ => 0,
        }
    }

    pub(crate) fn popped(&self) -> Option<&Popped> {
        if let Self::Popped(popped) = self { Some(popped) } else { None }
    }

    /// Whether the log says that it must not be sent.
    pub(crate) fn is_withheld(&self) -> bool {
        self.popped().is_some_and(|popped| popped.withheld.is_some())
    }
}

/// From an origin.
#[derive(Serialize, Deserialize)]
pub(crate) enum FromOrigin {
    Requests(Progress, Vec<SentRequest>),
    /// It needs a leader, so the group must not rest. Every voter gets this.
    Need,
}

/// What an origin says with each message.
#[derive(Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The voter drops the message unless this leadership is its own, and goes on.
    pub(crate) leadership: LeadershipId,
    /// Rises whenever the origin begins to send all that is unanswered again, as it does on each stream.
    pub(crate) round: u64,
    /// The origin sends no request below this number again, except for blocking ones. Those may wait for long.
    pub(crate) confirmed: u64,
    pub(crate) blocking: StillAwaited,
    /// These blocking requests are to wait no longer. Each was sent in this round, at the latest with this message.
    pub(crate) withdrawn: Vec<u64>,
    pub(crate) subscription: Option<SubscriptionUpdate>,
    /// Answers the last [ping](Notice::Ping), unless an earlier message has.
    pub(crate) ping: Option<u64>,
    /// Set while the origin is short of memory.
    pub(crate) reply_bytes_max: Option<usize>,
}

/// The blocking requests that an origin may send again.
#[derive(Serialize, Deserialize)]
pub(crate) enum StillAwaited {
    /// In the first message of a round.
    Only(BTreeSet<u64>),
    /// These have ended since the last message.
    AllBut(Vec<u64>),
}

/// From a voter.
#[derive(Serialize, Deserialize)]
pub(crate) enum Notice {
    /// Whether it leads now. The first message, and one for each change.
    Leads(Option<LeadershipId>),
    /// Asks for a sign of life.
    Ping(LeadershipId, u64),
    /// With the version of the last write that the leader has applied.
    Answers(Answers, Ballot),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Answers {
    pub(crate) leadership: LeadershipId,
    /// The index of the last entry that this message can show.
    pub(crate) applied: u64,
    /// The changes for a subscription. They come before the answers.
    pub(crate) committed: Option<Committed>,
    /// Each has the number of its request.
    pub(crate) answers: Vec<(u64, Answer)>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SentRequest {
    number: u64,
    follows: Option<u64>,
    deadline: i64,
    body: Bytes,
    attachments: Vec<SentAttachment>,
    is_quorum_read: bool,
    blocking: Option<Blocking>,
    is_returned: bool,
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
    pub(crate) fn pack(&mut self, Request { number, follows, deadline, command, is_returned }: Request) -> SentRequest {
        let Command { body, attachments, is_quorum_read, blocking, .. } = command;
        let pack = |attachment: Bytes| match self.positions.get(&attachment) {
            Some(position) => SentAttachment::Known(*position),
            None => SentAttachment::New(self.add(attachment)),
        };
        let attachments = attachments.into_iter().map(pack).collect();
        SentRequest { number, follows, deadline, body, attachments, is_quorum_read, blocking, is_returned }
    }

    /// `None` if the request names an attachment that was never sent.
    pub(crate) fn unpack(&mut self, sent: SentRequest) -> Option<Request> {
        let SentRequest { number, follows, deadline, body, attachments, is_quorum_read, blocking, is_returned } = sent;
        let unpack = |attachment| match attachment {
            SentAttachment::Known(position) => self.table.get(position).cloned(),
            SentAttachment::New(attachment) => Some(self.add(attachment)),
        };
        let attachments = attachments.into_iter().map(unpack).collect::<Option<_>>()?;
        let command = Command { body, attachments, is_quorum_read, blocking, ..Command::default() };
        Some(Request { number, follows, deadline, command, is_returned })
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
            let sent = sender.pack(Request { command, ..Request::default() });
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
