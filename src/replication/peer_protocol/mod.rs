//! All that nodes say to each other after their hellos: [`PeerMessage`]. Pure.
//!
//! A message travels in one of two ways:
//!
//! - In a *batch*, from one driver to another. Batches arrive in order, or not at all.
//! - As a *call*, on a stream of its own. The peer serves it beside its driver, and answers with *parts* on that stream.
//!
//! `quorum/core/dispatch.rs` hands each message to the code that handles it. `encoding.rs` has the bytes.

mod batch;
mod call;
mod encoding;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub(super) use self::batch::{BatchHeader, PeerBatch};
pub(super) use self::call::{ChangesRequest, MessageChunk, RangeRequest};
use super::register::{
    Bundle, BundleBody, BundleMessage, Check, CheckAnswer, HolderId, LeaseMessage, LeaseNotice, LeaseRequest, Message,
    Refusal,
};
use super::wire::{BATCH_MESSAGES_MAX, GcRound, SHARDS_PER_ANSWER_MAX};
use crate::cluster::timekeeping::ClockReading;
use crate::messagepack::at_most;
use crate::store::WritePriority;
use crate::store::digest::{Buckets, Fingerprint};
use crate::types::{Ballot, Key, NodeId, ShardId, StorageId, Value};

/// A message from one node to another. The names of the variants and of their fields are the wire format. The rules are those of
/// docs/protocol.md.
///
/// A call's answer ends with `Answer::Done`, or with `Answer::Failed` and a reason. Where no other part is named below, there is none.
///
/// The type is not public, so that a release can add a variant. Send that only to peers whose version has it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum PeerMessage {
    // In batches: agreement.
    /// A step of Paxos on one key. Its `Body` is one of these:
    ///
    /// | message | from, to | answered by |
    /// | --- | --- | --- |
    /// | `Prepare` | a proposer, the replicas | `Promised` or `Refused` |
    /// | `Accept` | a proposer, the replicas | `Accepted` or `Refused` |
    /// | `Read` | a reader, the replicas | `Held` or `Refused` |
    /// | `Commit` | a proposer, the nodes with a copy | nothing, or `Pull` if the record is not there |
    /// | `Pull` | a node with a copy, the sender of a `Commit` | `Chosen` |
    /// | `Chosen` | a node that has the record, one that may not | nothing |
    /// | `Propose` | a node that keeps being outbid, the key's home | `Decided` |
    Key(Message),
    /// A step of a transaction (rule 14). Its [`BundleBody`] is one of these:
    ///
    /// | message | from, to | answered by |
    /// | --- | --- | --- |
    /// | `Prepare` | a proposer, the replicas | `Promised` or `Refused` |
    /// | `Accept` | a proposer, the replicas | `Accepted` or `Refused` |
    /// | `Learn` | a proposer, the replicas | `Noted` or `Refused` |
    /// | `Accept` | a proposer, the learners that are no replicas (rule 28) | nothing |
    /// | `Accepted`, `Noted` | also: a replica, the other replicas or the learners (rule 27) | nothing |
    /// | `Read` | a reader, the replicas | `Held` or `Refused` |
    /// | `Settled` | a proposer, the replicas that have the bundle | nothing |
    /// | `Chosen` | a proposer or a relay, the other nodes with a copy | nothing |
    Bundle(BundleMessage),
    /// From a proposer that is a replica to the other replicas: a bundle's Prepare and Accept in one (rule 21). Answered as the Accept if
    /// the keys hold nothing newer than what the bundle builds on, and otherwise as the Prepare. It also stands for a `Learn` of each
    /// unsettled bundle that it builds on (rule 29).
    ConditionalAccept(Bundle),
    /// From that proposer to the other replicas, just before: the members in these slots are the bundle's learners (rule 27). Not answered.
    Learners(Ballot, BTreeSet<usize>),
    /// From a large transaction's proposer to the replicas: the round of this ballot needs its keys no longer. Not answered.
    ReleaseClaim(ShardId, Ballot),
    /// From a proposer to the replicas: a Prepare of this ballot follows once its ceiling is on disk, so theirs may rise meanwhile (rule 2).
    /// Not answered.
    ExpectPrepare(Ballot),
    /// From a replica to a node whose request it has held back in vain: the proposer of the bundle with this id has not settled it, and may
    /// be gone (rule 26). Not answered.
    Overdue(Ballot),
    /// From a node to all its peers: it begins a step of a very large transaction, during which it answers no probe. Not answered.
    LongStep,
    /// From an observer to one replica, which passes these announcements of chosen records on to the other observers. Not answered.
    Relay(
        #[serde(deserialize_with = "at_most::<_, _, BATCH_MESSAGES_MAX>")] Vec<Message>,
        #[serde(deserialize_with = "at_most::<_, _, BATCH_MESSAGES_MAX>")] Vec<BundleMessage>,
    ),

    // In batches: reads of a copy.
    /// From a reader to replicas: are these versions still the newest (rule 19)? Answered by `Checked`.
    Check(Arc<Check>),
    /// A replica's answer to the `Check` with this id.
    Checked(u64, CheckAnswer),
    /// From a reader to replicas: renews its leases, and may ask for more (rule 20). Answered by `LeaseNotice`.
    LeaseRequest(HolderId, LeaseRequest),
    /// From a replica to a reader: what is granted and what is recalled. Recalls are answered by `LeaseConfirm`.
    LeaseNotice(HolderId, LeaseNotice),
    /// From a reader: it has given up what the recalls up to this number name. Not answered.
    LeaseConfirm(HolderId, u64),

    // In batches: the sender's state.
    /// From every node to its peers, at intervals: its time (rule 11). Not answered.
    Clock(ClockReading),
    /// From a node to its peers, for as long as its disk has no room for values. Not answered.
    DiskFull,
    /// Takes its place from version 15 on, and names the highest priority that is refused.
    DiskFullUpTo(WritePriority),
    /// From a node to its peers, for as long as its shard files do not keep up. Not answered.
    Backlog,
    /// From a node whose reads wait to the voters. Answered by `ProbeAnswer`, if the receiver can vote in the sender's epoch.
    Probe,
    /// A voter's answer to a `Probe`.
    ProbeAnswer,

    // Calls: keeping a copy up to date (rules 8 and 22). Any node sends these to a peer that holds the same shards.
    /// Asks for the commits of these shards from now on. Ends once all that was chosen before is visible on the peer.
    Follow {
        #[serde(deserialize_with = "at_most::<_, _, SHARDS_PER_ANSWER_MAX>")]
        shards: Vec<ShardId>,
        /// The shards replace those that the sender followed before.
        replaces: bool,
    },
    /// The sender wants no more commits of the shard.
    Unfollow(ShardId),
    /// Asks how large a copy of the shard would be. Answered by its bytes, as a list of one number.
    SizeOf(ShardId),
    /// Asks for one hash of all shards that both nodes hold. Answered by `Answer::Root`.
    Root,
    /// Asks for the peer's shards, each with a checksum. Answered by parts of `Answer::Shards`.
    ListShards,
    /// Asks for a shard's checksums and recent changes. Answered by parts of `ChangesAnswer`.
    ListChanges(ChangesRequest),
    /// Asks for a checksum of each bucket of the shard's keys. Answered by `Answer::Digest`.
    Digest(ShardId),
    /// Asks for the keys and versions in these buckets. Answered by parts of `Answer::Pairs`, in any order.
    ListVersions(ShardId, Buckets),
    /// Asks for the keys that a later round has chosen again, each with that ballot. Answered by parts of `Answer::Pairs`.
    ListRaisedBallots(ShardId),
    /// Asks for the rows of these keys. Answered by parts of `Answer::Rows`.
    Rows(ShardId, Vec<Key>),
    /// Asks for a range of a snapshot. Answered by parts of `RangeAnswer`, or by none if the peer declines.
    SnapshotRange(RangeRequest),
    /// Ends once the peer has committed all that it had accepted in this shard.
    Settle(ShardId),
    /// Asks whether the peer has the same live rows in a range of keys, values included. Answered by `Answer::SamePrints`, or by parts of
    /// `Answer::Prints`.
    Fingerprints {
        shard: ShardId,
        /// The range begins after this key, or at the first.
        after: Option<Key>,
        /// It ends at this key, or at the last.
        upto: Option<Key>,
        /// The combined fingerprint of the sender's rows in the range.
        sum: Fingerprint,
    },

    // Calls: garbage. The shard's home sends the three steps of a collection of tombstones to the other replicas.
    /// Step 1: the peer is to refuse all ballots up to the new GC floor. Answered by `Answer::Refused` once that is on its disk.
    RefuseOldBallots(GcRound),
    /// Step 2: asks for the digest of the rows up to the new floor, without the tombstones up to this ballot. Answered by `Answer::Digest`.
    OldRowsDigest(GcRound, Ballot),
    /// Step 2, if the digests differ: ends once the peer has every row that the sender has, or a newer one.
    CatchUp(GcRound),
    /// Step 3: the peer is to set the new floor, if it still has this disk. Ends once that is durable.
    RaiseGcFloor(GcRound, StorageId),
    /// From a replica that has found another's garbage: is that one caught up? Answered by `RangeAnswer::End` if so, and by no part if not.
    HasAllRows(ShardId),
    /// From a node with a copy to the replicas: its watchers wait for the events of many expired values. It has no answer.
    ExpiryAwaited(ShardId),

    // Calls: membership.
    /// From a new node to a voter: asks for a slot for this disk. Ends once that is chosen.
    Register(StorageId),
    /// From an observer that stops to a voter: removes it, on this disk, from the members.
    Leave(StorageId),
    /// Between voters, before vanished observers are removed. Answered by the slots of the connected members.
    ListConnected,
    /// Between voters: with which disk is this node connected? Answered by `Answer::Disk`.
    DiskOf(NodeId),
    /// To the voters, before the protocol level is raised. Answered by `HellosSeen`, the version that each member spoke last.
    HellosSeen,
    /// From the node that changes the voters to those of this next configuration. Ends once the peer has the shards that it gains.
    FetchAssignedShards(Value),
    /// From a new voter to the old voter in `slot`. Answered by `Answer::Ceiling`, once its votes from before the joint `epoch` are decided.
    AwaitOldVotes { epoch: u64, slot: usize },
    /// From the node that flushes a shard to its replica in `slot` (rule 31). Answered by `Answer::Ceiling`, with the highest ballot that it
    /// has promised or accepted, once it has this `epoch`. Not sent below level 14.
    HighestBallot { shard: ShardId, epoch: u64, slot: usize },
    /// From the node that changes the voters: with which old voters has the peer compared rows? Answered by `Answer::Scanned`.
    CaughtUpWith,
    /// From the node that runs `cluster recover` to the voters: in this joint `epoch`, the old voters in these `slots` will never answer.
    VotersLost { epoch: u64, slots: BTreeSet<usize> },

    // Calls: any node to any other.
    /// A piece of a batch that is too large to be sent at once.
    Chunk(MessageChunk),
    /// Ends at once, which shows that the peer is alive.
    Ping,

    // Calls that `api/` makes and serves. Its request follows as a second value, and its answers have no `Done`.
    /// To a shard's home (rules 18 and 25): a `PeerRequest`, which is `Execute`, `Stand`, `Withdraw`, `Lease` or `Hot`.
    /// Answered by parts of `BatchAnswer`.
    Commands,
    /// Between a node without a copy and a replica (rule 23): a `ReplicaQuery`, which is `Read`, `Search`, `Page`, `Rows`, `Scan`,
    /// `RandomKey`, `KeyCounts`, `Usage`, `Changes` or `Wake`. Each says what answers it.
    RemoteShard,
    /// In place of a `Commands` or `RemoteShard` that is too long for one call: an `UploadStep`, which is `Begin` or `Part`. Each is
    /// confirmed by one part. The request's own answers follow on the call of `Begin`.
    LongRequest,
    /// To all peers, for a Redis command: a `PeerQuery`, which is `NamedClients`, `Script`, `FlushScripts`, `InvalidateAll` or `CatchUp`.
    /// Answered by one part.
    Query,
    /// From a node that evicts from a cache to all peers: when were these keys last used? Answered by one part with their times.
    AccessTimes,
    /// To each peer, once for each connection. Answered by its subscriptions and published messages, as lists of `RelayItem`.
    Publications,
}

impl PeerMessage {
    /// Names a message that the rounds of the member in slot `sender` have made.
    ///
    /// The rounds express a conditional Accept as a promise without votes,
    /// and the release of a claim as a refusal of their own ballot.
    pub(super) fn of_bundle(message: BundleMessage, sender: Option<usize>) -> Self {
        let is_conditional_accept = message.body.as_conditional_accept().is_some();
        match message.body {
            BundleBody::Promised { mut bundles, .. } if is_conditional_accept => {
                Self::ConditionalAccept(bundles.swap_remove(0).0)
            }
            BundleBody::Refused { ballot, above: Ballot::ZERO, why: Refusal::Outbid }
                if sender == Some(ballot.slot().replica()) =>
            {
                Self::ReleaseClaim(message.shard, ballot)
            }
            _ => Self::Bundle(message),
        }
    }

    /// The shard, if this is a step of a round.
    pub(super) fn shard(&self) -> Option<&ShardId> {
        match self {
            Self::Key(message) => Some(&message.address.shard),
            Self::Bundle(BundleMessage { shard, .. })
            | Self::ConditionalAccept(Bundle { shard, .. })
            | Self::ReleaseClaim(shard, _) => Some(shard),
            _ => None,
        }
    }

    /// The bundle whose records this message proposes or announces.
    pub(super) fn bundle(&self) -> Option<&Bundle> {
        use BundleBody::{Accept, Chosen, Learn};
        match self {
            Self::Bundle(BundleMessage { body: Accept(bundle) | Learn(bundle) | Chosen(bundle), .. })
            | Self::ConditionalAccept(bundle) => Some(bundle),
            _ => None,
        }
    }

    /// The ballot of the round, if this is a step of a transaction.
    pub(super) fn bundle_ballot(&self) -> Option<Ballot> {
        match self {
            Self::Bundle(message) => Some(message.ballot()),
            Self::ConditionalAccept(Bundle { ballot, .. })
            | Self::Learners(ballot, _)
            | Self::ReleaseClaim(_, ballot) => Some(*ballot),
            _ => None,
        }
    }

    /// Whether the message is valid only between nodes in the same epoch, as votes and the requests for them are.
    pub(super) fn requires_same_epoch(&self) -> bool {
        match self {
            Self::Key(message) => message.body.requires_same_epoch(),
            Self::Bundle(message) => message.requires_same_epoch(),
            Self::ConditionalAccept(_)
            | Self::Learners(..)
            | Self::ReleaseClaim(..)
            | Self::Probe
            | Self::ProbeAnswer => true,
            _ => false,
        }
    }

    /// Whether the message says that a bundle is settled. That is said only once.
    pub(super) fn announces_bundle(&self) -> bool {
        matches!(self, Self::Bundle(BundleMessage { body: BundleBody::Settled(_) | BundleBody::Chosen(_), .. }))
    }

    /// The bytes that a step of a round counts as in a send queue. It is an estimate.
    pub(super) fn weight(&self) -> usize {
        const FIXED_BYTES: usize = 64;
        match self {
            Self::Key(message) => message.estimated_bytes(),
            Self::Bundle(message) => message.transfer_cost(),
            _ => FIXED_BYTES + self.bundle().map_or(0, Bundle::processing_cost),
        }
    }
}

impl From<LeaseMessage> for PeerMessage {
    fn from(message: LeaseMessage) -> Self {
        match message {
            LeaseMessage::Request(holder, request) => Self::LeaseRequest(holder, request),
            LeaseMessage::Notice(holder, notice) => Self::LeaseNotice(holder, notice),
            LeaseMessage::Confirm(holder, upto) => Self::LeaseConfirm(holder, upto),
        }
    }
}
