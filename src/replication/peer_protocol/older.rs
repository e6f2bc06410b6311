//! Translates between [`PeerMessage`] and what peers of versions 10 to 13 say, the releases 0.3.0 and 0.4.0. Answers to calls need no
//! translation. This file goes once no release rolls from those.
//!
//! Their requests have many types, which are tried in turn. In their batches, some messages follow an empty batch as a second value, a
//! *trailer*. Others take the form of a message that no round would send.

use std::collections::BTreeSet;

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};

use super::{BatchHeader, ChangesRequest, PeerBatch, PeerMessage, RangeRequest};
use crate::cluster::hello::{VERSION_WITH_NAMED_MESSAGES, VERSION_WITH_QUERIES, VERSION_WITH_REMOTE_SHARDS};
use crate::cluster::membership::{Member, Membership};
use crate::messagepack::decode_second;
use crate::replication::register::{
    Address, Body, BundleBody, BundleMessage, CheckMessage, LeaseMessage, Message, Refusal, Vote,
};
use crate::replication::wire::{self, Batch, GcRound, Malformed, Request};
use crate::types::{Ballot, Key, ShardId, StorageId};

/// Two refusals of a round that does not exist.
const DISK_FULL: Body = Body::Refused { ballot: Ballot::ZERO, above: Ballot::ZERO, why: Refusal::Full };
const BACKLOG: Body = Body::Refused { ballot: Ballot::ZERO, above: Ballot(1), why: Refusal::Full };
/// A read of `PROBE_KEY` in the cluster's own shard.
const PROBE: Body = Body::Read { round: Ballot::ZERO, holds: None };
const PROBE_KEY: &str = "probe";

/// The calls that begin with fixed bytes, each with the first version that has it. A ping is a request of `Commands`, so it comes first.
const PREFIXES: [(PeerMessage, &[u8], u16); 6] = [
    (PeerMessage::Ping, b"\xaacommands 1\xa4Ping", 0),
    (PeerMessage::Commands, b"\xaacommands 1", 0),
    (PeerMessage::Publications, b"\xaamessages 3", 0),
    (PeerMessage::Query, b"\xa9queries 1", VERSION_WITH_QUERIES),
    (PeerMessage::AccessTimes, b"\xaeaccess times 1", VERSION_WITH_QUERIES),
    (PeerMessage::RemoteShard, b"\xa8remote 1", VERSION_WITH_REMOTE_SHARDS),
];

/// The requests that are named by a variant, but not by one of `wire::Request`.
#[derive(Serialize, Deserialize)]
enum LaterRequest {
    Present,
    Leave(StorageId),
    Changes(ChangesRequest),
    CatchUp(GcRound),
    SizeOf(ShardId),
    Unfollow(ShardId),
    HellosSeen,
}

/// With `if_caught_up`, the range is empty, and this is a `HasAllRows`.
#[derive(Serialize, Deserialize)]
struct RangeOrQuestion {
    snapshot_of: ShardId,
    after: Option<Key>,
    range_bytes: usize,
    file_bytes_min: u64,
    #[serde(default)]
    if_caught_up: bool,
}

#[derive(Serialize, Deserialize)]
struct LostVoters {
    epoch: u64,
    given_up: BTreeSet<usize>,
}

#[derive(Debug, thiserror::Error)]
#[error("this message cannot be in this batch, if it is for a peer before version 14")]
struct Untranslatable;

pub(in crate::replication) fn is_needed(version: u16) -> bool {
    version < VERSION_WITH_NAMED_MESSAGES
}

/// The shard's home as their drivers pick it. It differs from the one to which they forward commands.
pub(in crate::replication) fn shard_home<'a>(
    membership: &'a Membership,
    shard: &ShardId,
    is_eligible: impl Fn(&Member) -> bool,
) -> Option<&'a Member> {
    membership.home(shard, &Key::parse("tombstones").ok()?, is_eligible)
}

/// A message that becomes a trailer must be alone in its batch.
pub(super) fn encode_batch(batch: &PeerBatch, encoded: Vec<u8>) -> Result<Bytes, Malformed> {
    let BatchHeader { epoch, wall, correction } = batch.header;
    let mut older = Batch { epoch, wall, correction, messages: batch.messages.clone(), bundles: Vec::new() };
    if let ([], [only]) = (batch.messages.as_slice(), batch.others.as_slice())
        && let Some(trailer) = encode_trailer(only, &older)
    {
        return Ok([older.append_to(encoded)?, trailer?].concat().into());
    }
    let about = |key, body| Message { address: Address { shard: ShardId::system(), key }, body };
    let probe_key = || Key::parse(PROBE_KEY).map_err(Malformed::because);
    for message in batch.others.iter().cloned() {
        match message {
            PeerMessage::Bundle(message) => older.bundles.push(message),
            PeerMessage::ConditionalAccept(bundle) => {
                let (shard, ballot) = (bundle.shard.clone(), bundle.ballot);
                let body = BundleBody::Promised { ballot, votes: Vec::new(), bundles: vec![(bundle, false)] };
                older.bundles.push(BundleMessage { shard, body });
            }
            PeerMessage::ReleaseClaim(shard, ballot) => {
                let body = BundleBody::Refused { ballot, above: Ballot::ZERO, why: Refusal::Outbid };
                older.bundles.push(BundleMessage { shard, body });
            }
            PeerMessage::DiskFull => older.messages.push(about(Key::configuration(), DISK_FULL)),
            PeerMessage::Backlog => older.messages.push(about(Key::configuration(), BACKLOG)),
            PeerMessage::Probe => older.messages.push(about(probe_key()?, PROBE)),
            PeerMessage::ProbeAnswer => {
                let body = Body::Held { round: Ballot::ZERO, vote: Vote::Absent(Ballot::ZERO) };
                older.messages.push(about(probe_key()?, body));
            }
            _ => return Err(Malformed::because(Untranslatable)),
        }
    }
    older.append_to(encoded)
}

fn encode_trailer(message: &PeerMessage, empty: &Batch) -> Option<Result<Bytes, Malformed>> {
    if matches!(message, PeerMessage::Bundle(_) | PeerMessage::ConditionalAccept(_)) {
        return None;
    }
    Some(match message.clone() {
        PeerMessage::Check(check) => wire::encode(&CheckMessage::Check(check)),
        PeerMessage::Checked(id, answer) => wire::encode(&CheckMessage::Checked(id, answer)),
        PeerMessage::LeaseRequest(holder, request) => wire::encode(&LeaseMessage::Request(holder, request)),
        PeerMessage::LeaseNotice(holder, notice) => wire::encode(&LeaseMessage::Notice(holder, notice)),
        PeerMessage::LeaseConfirm(holder, upto) => wire::encode(&LeaseMessage::Confirm(holder, upto)),
        PeerMessage::Relay(messages, bundles) => Batch { messages, bundles, ..*empty }.encode(0),
        PeerMessage::Clock(reading) => wire::encode(&reading),
        _ => return None,
    })
}

pub(super) fn decode_batch(bytes: &[u8], sender: Option<usize>) -> Result<PeerBatch, Malformed> {
    let Batch { epoch, wall, correction, mut messages, bundles } = Batch::decode(bytes)?;
    let mut others: Vec<_> = bundles.into_iter().map(|message| PeerMessage::of_bundle(message, sender)).collect();
    if messages.is_empty() && others.is_empty() {
        others.extend(decode_trailer(bytes));
    }
    messages.retain(|message| notice_in(message).map(|notice| others.push(notice)).is_none());
    Ok(PeerBatch { header: BatchHeader { epoch, wall, correction }, messages, others })
}

fn decode_trailer(bytes: &[u8]) -> Option<PeerMessage> {
    let of_check = |message| match message {
        CheckMessage::Check(check) => PeerMessage::Check(check),
        CheckMessage::Checked(id, answer) => PeerMessage::Checked(id, answer),
    };
    decode_second(bytes)
        .map(of_check)
        .or_else(|| decode_second::<LeaseMessage>(bytes).map(PeerMessage::from))
        .or_else(|| decode_second(bytes).map(|batch: Batch| PeerMessage::Relay(batch.messages, batch.bundles)))
        .or_else(|| decode_second(bytes).map(PeerMessage::Clock))
}

/// What the message stands for, if it belongs to no round.
fn notice_in(Message { address, body }: &Message) -> Option<PeerMessage> {
    let is_about_probe = || address.shard.is_system() && address.key.as_str() == PROBE_KEY;
    match body {
        Body::Refused { .. } if *body == DISK_FULL => Some(PeerMessage::DiskFull),
        Body::Refused { .. } if *body == BACKLOG => Some(PeerMessage::Backlog),
        Body::Read { round: Ballot::ZERO, .. } if is_about_probe() => Some(PeerMessage::Probe),
        Body::Held { round: Ballot::ZERO, .. } if is_about_probe() => Some(PeerMessage::ProbeAnswer),
        _ => None,
    }
}

/// `None` also for a message that is no call.
pub(super) fn encode_call(message: &PeerMessage, version: u16) -> Option<Vec<u8>> {
    use std::mem::discriminant;
    if let Some((_, prefix, since)) = PREFIXES.iter().find(|(kind, ..)| discriminant(kind) == discriminant(message)) {
        return (version >= *since).then(|| prefix.to_vec());
    }
    let range = |RangeRequest { snapshot_of, after, range_bytes, file_bytes_min }, if_caught_up| {
        wire::encode(&RangeOrQuestion { snapshot_of, after, range_bytes, file_bytes_min, if_caught_up })
    };
    let (first, later) = (|request: Request| wire::encode(&request), |request: LaterRequest| wire::encode(&request));
    let encoded = match message.clone() {
        PeerMessage::Follow { shards, replaces } => first(Request::Follow { shards, anew: replaces }),
        PeerMessage::Root => first(Request::Root),
        PeerMessage::ListShards => first(Request::Shards),
        PeerMessage::Digest(shard) => first(Request::Digest(shard)),
        PeerMessage::ListVersions(shard, buckets) => first(Request::Pairs(shard, buckets)),
        PeerMessage::ListRaisedBallots(shard) => first(Request::Raised(shard)),
        PeerMessage::Rows(shard, keys) => first(Request::Rows(shard, keys)),
        PeerMessage::Settle(shard) => first(Request::Settle(shard)),
        PeerMessage::Fingerprints { shard, after, upto, sum } => first(Request::Prints { shard, after, upto, sum }),
        PeerMessage::RefuseOldBallots(round) => first(Request::Refuse(round)),
        PeerMessage::OldRowsDigest(round, floor) => first(Request::Old(round, floor)),
        PeerMessage::RaiseGcFloor(round, disk) => first(Request::Forget(round, disk)),
        PeerMessage::Register(disk) => first(Request::Register(disk)),
        PeerMessage::DiskOf(node) => first(Request::DiskOf(node)),
        PeerMessage::FetchAssignedShards(next) => first(Request::Level(next)),
        PeerMessage::AwaitOldVotes { epoch, slot } => first(Request::Inherited { epoch, slot }),
        PeerMessage::CaughtUpWith => first(Request::Scanned),
        PeerMessage::ListConnected => later(LaterRequest::Present),
        PeerMessage::Leave(disk) => later(LaterRequest::Leave(disk)),
        PeerMessage::ListChanges(request) => later(LaterRequest::Changes(request)),
        PeerMessage::CatchUp(round) => later(LaterRequest::CatchUp(round)),
        PeerMessage::SizeOf(shard) => later(LaterRequest::SizeOf(shard)),
        PeerMessage::Unfollow(shard) => later(LaterRequest::Unfollow(shard)),
        PeerMessage::HellosSeen => later(LaterRequest::HellosSeen),
        PeerMessage::SnapshotRange(request) => range(request, false),
        PeerMessage::HasAllRows(shard) => range(RangeRequest::empty(&shard), true),
        PeerMessage::VotersLost { epoch, slots } => wire::encode(&LostVoters { epoch, given_up: slots }),
        PeerMessage::Chunk(chunk) => wire::encode(&chunk),
        _ => return None,
    };
    encoded.ok().map(Vec::from)
}

pub(super) fn decode_call(request: &mut Bytes) -> Result<PeerMessage, Malformed> {
    if let Some((message, prefix, _)) = PREFIXES.into_iter().find(|(_, prefix, _)| request.starts_with(prefix)) {
        request.advance(prefix.len());
        return Ok(message);
    }
    let of_range = |RangeOrQuestion { snapshot_of, after, range_bytes, file_bytes_min, if_caught_up }| {
        if if_caught_up {
            PeerMessage::HasAllRows(snapshot_of)
        } else {
            PeerMessage::SnapshotRange(RangeRequest { snapshot_of, after, range_bytes, file_bytes_min })
        }
    };
    let of_lost = |LostVoters { epoch, given_up }| PeerMessage::VotersLost { epoch, slots: given_up };
    wire::decode(request).map(of_request).or_else(|malformed| {
        wire::decode(request)
            .map(of_later_request)
            .or_else(|_| wire::decode(request).map(of_range))
            .or_else(|_| wire::decode(request).map(PeerMessage::Chunk))
            .or_else(|_| wire::decode(request).map(of_lost))
            .or(Err(malformed))
    })
}

fn of_request(request: Request) -> PeerMessage {
    match request {
        Request::Follow { shards, anew } => PeerMessage::Follow { shards, replaces: anew },
        Request::Root => PeerMessage::Root,
        Request::Shards => PeerMessage::ListShards,
        Request::Digest(shard) => PeerMessage::Digest(shard),
        Request::Pairs(shard, buckets) => PeerMessage::ListVersions(shard, buckets),
        Request::Raised(shard) => PeerMessage::ListRaisedBallots(shard),
        Request::Rows(shard, keys) => PeerMessage::Rows(shard, keys),
        Request::Settle(shard) => PeerMessage::Settle(shard),
        Request::Prints { shard, after, upto, sum } => PeerMessage::Fingerprints { shard, after, upto, sum },
        Request::Refuse(round) => PeerMessage::RefuseOldBallots(round),
        Request::Old(round, floor) => PeerMessage::OldRowsDigest(round, floor),
        Request::Forget(round, disk) => PeerMessage::RaiseGcFloor(round, disk),
        Request::Register(disk) => PeerMessage::Register(disk),
        Request::DiskOf(node) => PeerMessage::DiskOf(node),
        Request::Level(next) => PeerMessage::FetchAssignedShards(next),
        Request::Inherited { epoch, slot } => PeerMessage::AwaitOldVotes { epoch, slot },
        Request::Scanned => PeerMessage::CaughtUpWith,
    }
}

fn of_later_request(request: LaterRequest) -> PeerMessage {
    match request {
        LaterRequest::Present => PeerMessage::ListConnected,
        LaterRequest::Leave(disk) => PeerMessage::Leave(disk),
        LaterRequest::Changes(request) => PeerMessage::ListChanges(request),
        LaterRequest::CatchUp(round) => PeerMessage::CatchUp(round),
        LaterRequest::SizeOf(shard) => PeerMessage::SizeOf(shard),
        LaterRequest::Unfollow(shard) => PeerMessage::Unfollow(shard),
        LaterRequest::HellosSeen => PeerMessage::HellosSeen,
    }
}
