//! Every message in each version that has it, and the forms that earlier releases have fixed.

use bytes::Bytes;
use serde_json::{Value as Json, json};

use super::*;
use crate::cluster::hello::{PROTOCOL_VERSIONS, VERSION_WITH_REMOTE_SHARDS};
use crate::replication::register::{Address, Body, Lineage, Record};
use crate::replication::wire;
use crate::store::update::Op;
use crate::types::Slot;

const NEWEST: u16 = PROTOCOL_VERSIONS.max;
const SENDER: usize = 2;
const HEADER: BatchHeader = BatchHeader { epoch: 3, wall: 4, correction: -5 };

fn shard() -> ShardId {
    ShardId::parse("acme", "s").unwrap()
}

fn key() -> Key {
    Key::parse("k").unwrap()
}

/// A ballot of the sender's own round.
fn ballot() -> Ballot {
    Ballot::at(1 << 40, Slot::new(SENDER.try_into().unwrap()).unwrap())
}

fn bundle() -> Bundle {
    let record = Record { ballot: ballot(), upd: ballot(), op: Op::Put("v".into()), lineage: Lineage::default() };
    Bundle { shard: shard(), id: ballot(), ballot: ballot(), records: vec![(key(), record)] }
}

/// For types whose fields are private.
fn parse<T: serde::de::DeserializeOwned>(fields: &Json) -> T {
    wire::decode(&wire::encode(fields).unwrap()).unwrap()
}

fn batch_messages() -> Vec<PeerMessage> {
    let commit = Message { address: Address { shard: shard(), key: key() }, body: Body::Commit { ballot: ballot() } };
    let of_bundle = |body| BundleMessage { shard: shard(), body };
    vec![
        PeerMessage::Key(commit.clone()),
        PeerMessage::Bundle(of_bundle(BundleBody::Accept(bundle()))),
        PeerMessage::Bundle(of_bundle(BundleBody::Promised {
            ballot: ballot(),
            votes: vec![crate::replication::register::Vote::Absent(Ballot::ZERO)],
            bundles: vec![(bundle(), false)],
        })),
        PeerMessage::ConditionalAccept(bundle()),
        PeerMessage::ReleaseClaim(shard(), ballot()),
        PeerMessage::Relay(vec![commit], vec![of_bundle(BundleBody::Chosen(bundle()))]),
        PeerMessage::Check(Arc::new(Check { id: 7, epoch: 3, shard: shard(), versions: Vec::new() })),
        PeerMessage::Checked(7, CheckAnswer::Abstains),
        PeerMessage::LeaseRequest(HolderId(1), parse(&json!({ "e": 3, "t": [1, 2], "w": null }))),
        PeerMessage::LeaseNotice(HolderId(1), parse(&json!({ "n": 1, "r": [9], "g": null }))),
        PeerMessage::LeaseConfirm(HolderId(1), 9),
        PeerMessage::Clock(parse(&json!({ "time": 1, "past": 2, "lead": 3, "is_agreed": true }))),
        PeerMessage::DiskFull,
        PeerMessage::Backlog,
        PeerMessage::Probe,
        PeerMessage::ProbeAnswer,
    ]
}

/// Each call, with the name by which release 0.4.0 knows it: its variant, its first field, or the text with which it begins.
fn calls() -> Vec<(PeerMessage, &'static str)> {
    use PeerMessage as M;
    let (round, disk) = (|| GcRound { shard: shard(), floor: ballot(), epoch: 3 }, StorageId(8));
    let changes = ChangesRequest { shard: shard(), settle: true, since: None, depth: 5, buckets: Some(Buckets::all()) };
    vec![
        (M::Follow { shards: vec![shard()], replaces: true }, "Follow"),
        (M::Unfollow(shard()), "Unfollow"),
        (M::SizeOf(shard()), "SizeOf"),
        (M::Root, "Root"),
        (M::ListShards, "Shards"),
        (M::ListChanges(changes), "Changes"),
        (M::Digest(shard()), "Digest"),
        (M::ListVersions(shard(), Buckets::all()), "Pairs"),
        (M::ListRaisedBallots(shard()), "Raised"),
        (M::Rows(shard(), vec![key()]), "Rows"),
        (M::SnapshotRange(RangeRequest { range_bytes: 9, ..RangeRequest::empty(&shard()) }), "snapshot_of"),
        (M::Settle(shard()), "Settle"),
        (M::Fingerprints { shard: shard(), after: Some(key()), upto: None, sum: Fingerprint::default() }, "Prints"),
        (M::RefuseOldBallots(round()), "Refuse"),
        (M::OldRowsDigest(round(), Ballot(1)), "Old"),
        (M::CatchUp(round()), "CatchUp"),
        (M::RaiseGcFloor(round(), disk), "Forget"),
        (M::HasAllRows(shard()), "snapshot_of"),
        (M::Register(disk), "Register"),
        (M::Leave(disk), "Leave"),
        (M::ListConnected, "Present"),
        (M::DiskOf(NodeId::parse("b").unwrap()), "DiskOf"),
        (M::HellosSeen, "HellosSeen"),
        (M::FetchAssignedShards("next".into()), "Level"),
        (M::AwaitOldVotes { epoch: 3, slot: 1 }, "Inherited"),
        (M::CaughtUpWith, "Scanned"),
        (M::VotersLost { epoch: 3, slots: [1].into() }, "epoch"),
        (M::Chunk(MessageChunk { checksum: 1, offset: 2, is_last: true, bytes: "ab".into() }), "parcel"),
        (M::Ping, "commands 1"),
        (M::Commands, "commands 1"),
        (M::RemoteShard, "remote 1"),
        (M::Query, "queries 1"),
        (M::AccessTimes, "access times 1"),
        (M::Publications, "messages 3"),
    ]
}

/// The messages that release 0.4.0 does not know.
fn later_calls() -> [PeerMessage; 3] {
    let highest_ballot = PeerMessage::HighestBallot { shard: shard(), epoch: 2, slot: 1 };
    [PeerMessage::LongRequest, PeerMessage::ExpiryAwaited(shard()), highest_ballot]
}

const LATER_IN_BATCHES: [PeerMessage; 5] = [
    PeerMessage::DiskFullUpTo(crate::store::WritePriority::Worker),
    PeerMessage::LongStep,
    PeerMessage::ExpectPrepare(Ballot(1)),
    PeerMessage::Overdue(Ballot(1)),
    PeerMessage::Learners(Ballot(1), BTreeSet::new()),
];

fn encode_alone(message: &PeerMessage, version: u16) -> Bytes {
    PeerBatch::new(HEADER, [message.clone()]).encode(version, Vec::new()).unwrap()
}

fn name_of(message: &PeerMessage) -> String {
    format!("{message:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}

#[test]
fn every_message_has_a_sample() {
    let refusal = wire::decode::<PeerMessage>(b"\xa1?").unwrap_err().to_string();
    let names: BTreeSet<_> = refusal.split('`').skip(3).step_by(2).map(str::to_owned).collect();
    let samples = batch_messages().into_iter().chain(calls().into_iter().map(|(call, _)| call));
    let samples = samples.chain(later_calls()).chain(LATER_IN_BATCHES);
    assert_eq!(samples.map(|sample| name_of(&sample)).collect::<BTreeSet<_>>(), names);
}

#[test]
fn a_batch_is_read_as_it_was_sent_in_every_version() {
    for version in PROTOCOL_VERSIONS.min..=NEWEST {
        for message in batch_messages().into_iter().chain(LATER_IN_BATCHES.into_iter().filter(|_| version == NEWEST)) {
            let read = PeerBatch::decode(&encode_alone(&message, version), Some(SENDER)).unwrap();
            assert_eq!(format!("{read:?}"), format!("{:?}", PeerBatch::new(HEADER, [message])), "version {version}");
        }
    }
}

#[test]
fn a_call_is_read_as_it_was_sent_and_leaves_its_payload() {
    for version in [VERSION_WITH_REMOTE_SHARDS, NEWEST] {
        for (call, _) in calls() {
            let mut request = Bytes::from(call.encode_call(version).unwrap());
            assert_eq!(format!("{:?}", PeerMessage::decode_call(&mut request).unwrap()), format!("{call:?}"));
        }
        let mut request = [PeerMessage::Commands.encode_call(version).unwrap(), b"payload".to_vec()].concat().into();
        assert!(matches!(PeerMessage::decode_call(&mut request), Ok(PeerMessage::Commands)));
        assert_eq!(request, "payload");
    }
}

/// A later release may add a field with a default, without a new version.
#[test]
fn a_field_that_this_release_does_not_know_is_skipped() {
    fn add_field(value: &mut rmpv::Value) {
        match value {
            rmpv::Value::Array(items) => items.iter_mut().for_each(add_field),
            rmpv::Value::Map(fields) => {
                fields.iter_mut().for_each(|(_, field)| add_field(field));
                // A map of one field is a variant.
                fields.extend((fields.len() > 1).then(|| ("later".into(), true.into())));
            }
            _ => {}
        }
    }
    for message in batch_messages().into_iter().chain(calls().into_iter().map(|(call, _)| call)) {
        let (mut value, mut later) =
            (rmpv::decode::read_value(&mut &wire::encode(&message).unwrap()[..]).unwrap(), Vec::new());
        add_field(&mut value);
        rmpv::encode::write_value(&mut later, &value).unwrap();
        assert_eq!(format!("{:?}", wire::decode::<PeerMessage>(&later).unwrap()), format!("{message:?}"));
    }
}

#[test]
fn each_message_travels_under_its_own_name() {
    let has_name = |bytes: &[u8], message| String::from_utf8_lossy(bytes).contains(&name_of(message));
    let (messages, calls) = (batch_messages(), calls());
    // The messages about one key are a list of their own.
    for message in messages.iter().filter(|message| !matches!(message, PeerMessage::Key(_))) {
        assert!(has_name(&encode_alone(message, NEWEST), message), "{message:?}");
    }
    for (call, _) in &calls {
        assert!(has_name(&call.encode_call(NEWEST).unwrap(), call), "{call:?}");
    }
}

#[test]
fn an_older_peer_gets_calls_under_the_names_that_it_knows() {
    for (call, name) in calls() {
        let request = call.encode_call(VERSION_WITH_REMOTE_SHARDS).unwrap();
        // A text comes first, perhaps as the first key of a map.
        let text = if request[0] & 0xf0 == 0x80 { &request[1..] } else { &request[..] };
        assert_eq!(wire::decode::<&str>(text).unwrap(), name);
    }
    for call in [PeerMessage::Query, PeerMessage::AccessTimes, PeerMessage::RemoteShard] {
        assert_eq!(call.encode_call(10), None, "release 0.3.0 does not know {call:?}");
    }
    for call in later_calls() {
        assert_eq!(call.encode_call(VERSION_WITH_REMOTE_SHARDS), None, "release 0.4.0 does not know {call:?}");
    }
}

#[test]
fn an_older_peer_gets_what_has_no_name_there_in_the_form_that_it_knows() {
    let as_read = |message| wire::Batch::decode(&encode_alone(&message, VERSION_WITH_REMOTE_SHARDS)).unwrap();
    assert_eq!(
        as_read(PeerMessage::ConditionalAccept(bundle())).bundles[0].body.as_conditional_accept(),
        Some(&bundle())
    );
    let release = BundleBody::Refused { ballot: ballot(), above: Ballot(0), why: Refusal::Outbid };
    assert_eq!(as_read(PeerMessage::ReleaseClaim(shard(), ballot())).bundles[0].body, release);
    let refusal = |above| Body::Refused { ballot: Ballot(0), above: Ballot(above), why: Refusal::Full };
    let probe = Body::Read { round: Ballot(0), holds: None };
    for (message, body) in
        [(PeerMessage::DiskFull, refusal(0)), (PeerMessage::Backlog, refusal(1)), (PeerMessage::Probe, probe)]
    {
        assert_eq!(as_read(message).messages[0].body, body);
    }
}

/// An acceptor that lacks a bundle refuses its `Learn` in the same form as a proposer releases its claim.
#[test]
fn only_a_refusal_by_the_rounds_own_proposer_releases_its_claim() {
    let bytes = encode_alone(&PeerMessage::ReleaseClaim(shard(), ballot()), VERSION_WITH_REMOTE_SHARDS);
    for sender in [Some(SENDER + 1), None] {
        assert!(matches!(PeerBatch::decode(&bytes, sender).unwrap().others[..], [PeerMessage::Bundle(_)]));
    }
}

/// The samples pin the format of version 14.
#[test]
fn the_samples_of_version_14_are_read() {
    let batch = PeerBatch::decode(include_bytes!("../../../tests/fuzz/corpus/peers/named-batch"), None).unwrap();
    let names: Vec<_> = batch.others.iter().map(name_of).collect();
    assert_eq!(names, ["Check", "LeaseRequest", "LeaseConfirm", "ReleaseClaim", "Backlog", "Probe"]);
    let mut call = Bytes::from_static(include_bytes!("../../../tests/fuzz/corpus/peers/named-call"));
    assert!(matches!(
        PeerMessage::decode_call(&mut call),
        Ok(PeerMessage::ListChanges(ChangesRequest { depth: 5, .. }))
    ));
}
