//! The messages between proposers and acceptors. One message concerns one key; the driver sends them in batches.

use std::hash::{Hash, Hasher};

use serde::{Deserialize, Serialize, Serializer};

use super::record::{Record, Vote};
use crate::replication::Decision;
use crate::store::update::{Op, Update};
use crate::types::{Ballot, Key, ShardId};

/// Which register: one key of one shard.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub struct Address {
    #[serde(rename = "s")]
    pub shard: ShardId,
    /// The key in it.
    #[serde(rename = "k")]
    pub key: Key,
}

/// Inlined, like the hash of its [`ShardId`].
impl Hash for Address {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.shard.hash(state);
        state.write(self.key.as_str().as_bytes());
    }
}

/// Serialized as a list, without field names, to save space: every write involves a dozen addresses. All releases read both forms.
impl Serialize for Address {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { shard: ShardId { org, namespace }, key } = self;
        ((org, namespace), key).serialize(serializer)
    }
}

/// Why an acceptor refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Refusal {
    /// The acceptor has promised or accepted a higher ballot, or it refuses all ballots up to a floor that covers this one.
    Outbid,
    /// The ballot is further ahead of its clock than `max_skew`.
    ClockAhead,
    /// The acceptor is fenced: it must not vote, because its disk failed or lost data.
    Barred,
    /// Its disk or one of its queues is full.
    Full,
    /// The key has a *write intent*: an accepted record of a bundle, which has to be settled first (rule 14 of docs/protocol.md).
    Bundled,
}

/// The body of a message about one key.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Body {
    /// Asks for a promise.
    Prepare {
        ballot: Ballot,
        /// The version that the sender already holds. The answer need not include the value of that version.
        holds: Option<Ballot>,
    },
    /// The promise that a `Prepare` asked for.
    Promised {
        ballot: Ballot,
        /// What the acceptor holds.
        vote: Vote,
    },
    /// Asks for a vote.
    Accept {
        record: Record,
        /// A further ballot that nodes of release 0.1.0 ask to have promised with this vote. An acceptor may ignore it.
        next: Option<Ballot>,
    },
    /// The vote: the record is on the acceptor's disk.
    Accepted {
        ballot: Ballot,
        /// Whether `next` was promised too, which only nodes of 0.1.0 do.
        granted: bool,
    },
    /// Refuses a Prepare or an Accept.
    Refused {
        /// The round that was refused.
        ballot: Ballot,
        /// The ballot that the next try must exceed.
        above: Ballot,
        why: Refusal,
    },
    /// Asks what is held, promising nothing.
    Read {
        /// Identifies the request, so that a late answer is not taken for that of another request.
        round: Ballot,
        /// As in Prepare.
        holds: Option<Ballot>,
    },
    /// Answers a Read with what the acceptor holds, all of which is on disk.
    Held {
        round: Ballot,
        /// What the acceptor holds.
        vote: Vote,
    },
    /// The record of this round is chosen.
    Commit { ballot: Ballot },
    /// Asks for the chosen record: a Commit came for one that is not here.
    Pull {
        /// The round that was committed: an older record is of no use.
        ballot: Ballot,
    },
    /// Hands out a chosen record.
    Chosen { record: Record },
    /// Forwards an update of a contended key to the key's home, which proposes it. Delivered at most once, like every message.
    Propose {
        /// Identifies the request in the answer.
        id: u64,
        update: Update,
        /// How long the asker still waits, in milliseconds.
        within_ms: u32,
    },
    /// The home's answer to a forwarded update.
    Decided {
        id: u64,
        /// How it ended.
        decision: Decision,
        /// The ballot of the record that the answer is based on, or zero if there is none.
        ballot: Ballot,
    },
}

impl Body {
    /// True for what asks an acceptor for a promise, a vote, or what it holds.
    #[must_use]
    pub fn asks_acceptor(&self) -> bool {
        matches!(self, Self::Prepare { .. } | Self::Accept { .. } | Self::Read { .. })
    }

    /// Whether the message asks for a vote or is one, and so is valid only between nodes in the same epoch. Chosen
    /// records and clients' requests are valid in every epoch.
    #[must_use]
    pub fn requires_same_epoch(&self) -> bool {
        match self {
            Self::Prepare { .. }
            | Self::Promised { .. }
            | Self::Accept { .. }
            | Self::Accepted { .. }
            | Self::Refused { .. }
            | Self::Read { .. }
            | Self::Held { .. } => true,
            Self::Commit { .. }
            | Self::Pull { .. }
            | Self::Chosen { .. }
            | Self::Propose { .. }
            | Self::Decided { .. } => false,
        }
    }
}

/// One message about one key.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Deserialize)]
pub struct Message {
    /// The register it concerns.
    #[serde(rename = "a")]
    pub address: Address,
    /// The content of the message.
    #[serde(rename = "m")]
    pub body: Body,
}

/// As a list, like its [`Address`].
impl Serialize for Message {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { address, body } = self;
        (address, body).serialize(serializer)
    }
}

impl Message {
    /// About how many bytes it takes on the wire.
    #[must_use]
    pub fn estimated_bytes(&self) -> usize {
        let op = match &self.body {
            Body::Promised { vote: Vote::Record { op, .. }, .. } | Body::Held { vote: Vote::Record { op, .. }, .. } => {
                op.as_ref()
            }
            Body::Accept { record, .. } | Body::Chosen { record } => Some(&record.op),
            _ => None,
        };
        let value = match &self.body {
            Body::Propose { update, .. } => update.change.value(),
            Body::Decided { decision: Decision::Accept(outcome), .. } => outcome.after.as_ref().map(|row| &row.value),
            _ => op.and_then(Op::value),
        };
        let value = value.map_or(0, |value| value.as_bytes().len());
        let Address { shard, key } = &self.address;
        // A flat estimate for everything but the address and the value.
        const REST: usize = 64;
        REST + shard.org.as_str().len() + shard.namespace.as_str().len() + key.as_str().len() + value
    }
}
