//! Every message, and the forms that 0.5.0 has fixed.

use bytes::Bytes;
use serde_json::{Value as Json, json};

use super::*;
use crate::replication::register::{Address, Body, Lineage, Record};
use crate::replication::wire;
use crate::store::update::Op;
use crate::types::Slot;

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
        PeerMessage::DiskFullUpTo(crate::store::WritePriority::Worker),
        PeerMessage::LongStep,
        PeerMessage::ExpectPrepare(Ballot(1)),
        PeerMessage::Overdue(Ballot(1)),
        PeerMessage::Learners(Ballot(1), BTreeSet::new()),
    ]
}

fn calls() -> Vec<PeerMessage> {
    use PeerMessage as M;
    let (round, disk) = (|| GcRound { shard: shard(), floor: ballot(), epoch: 3 }, StorageId(8));
    let changes = ChangesRequest { shard: shard(), settle: true, since: None, depth: 5, buckets: Some(Buckets::all()) };
    vec![
        M::Follow { shards: vec![shard()], replaces: true },
        M::Unfollow(shard()),
        M::SizeOf(shard()),
        M::Root,
        M::ListShards,
        M::ListChanges(changes),
        M::Digest(shard()),
        M::ListVersions(shard(), Buckets::all()),
        M::ListRaisedBallots(shard()),
        M::Rows(shard(), vec![key()]),
        M::SnapshotRange(RangeRequest { range_bytes: 9, ..RangeRequest::empty(&shard()) }),
        M::Settle(shard()),
        M::Fingerprints { shard: shard(), after: Some(key()), upto: None, sum: Fingerprint::default() },
        M::RefuseOldBallots(round()),
        M::OldRowsDigest(round(), Ballot(1)),
        M::CatchUp(round()),
        M::RaiseGcFloor(round(), disk),
        M::HasAllRows(shard()),
        M::Register(disk),
        M::Leave(disk),
        M::ListConnected,
        M::DiskOf(NodeId::parse("b").unwrap()),
        M::HellosSeen,
        M::FetchAssignedShards("next".into()),
        M::AwaitOldVotes { epoch: 3, slot: 1 },
        M::CaughtUpWith,
        M::VotersLost { epoch: 3, slots: [1].into() },
        M::Chunk(MessageChunk { checksum: 1, offset: 2, is_last: true, bytes: "ab".into() }),
        M::Ping,
        M::Commands,
        M::RemoteShard,
        M::Query,
        M::AccessTimes,
        M::Publications,
        M::LongRequest,
        M::ExpiryAwaited(shard()),
        M::HighestBallot { shard: shard(), epoch: 2, slot: 1 },
    ]
}

fn encode_alone(message: &PeerMessage) -> Bytes {
    PeerBatch::new(HEADER, [message.clone()]).encode(Vec::new()).unwrap()
}

fn name_of(message: &PeerMessage) -> String {
    format!("{message:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}

#[test]
fn every_message_has_a_sample() {
    let refusal = wire::decode::<PeerMessage>(b"\xa1?").unwrap_err().to_string();
    let names: BTreeSet<_> = refusal.split('`').skip(3).step_by(2).map(str::to_owned).collect();
    let samples = batch_messages().into_iter().chain(calls());
    assert_eq!(samples.map(|sample| name_of(&sample)).collect::<BTreeSet<_>>(), names);
}

#[test]
fn a_batch_is_read_as_it_was_sent() {
    for message in batch_messages() {
        let read = PeerBatch::decode(&encode_alone(&message)).unwrap();
        assert_eq!(format!("{read:?}"), format!("{:?}", PeerBatch::new(HEADER, [message])));
    }
}

#[test]
fn a_call_is_read_as_it_was_sent_and_leaves_its_payload() {
    for call in calls() {
        let mut request = Bytes::from([call.encode_call().unwrap(), b"payload".to_vec()].concat());
        assert_eq!(format!("{:?}", PeerMessage::decode_call(&mut request).unwrap()), format!("{call:?}"));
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
    for message in batch_messages().into_iter().chain(calls()) {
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
        assert!(has_name(&encode_alone(message), message), "{message:?}");
    }
    for call in &calls {
        assert!(has_name(&call.encode_call().unwrap(), call), "{call:?}");
    }
}

/// An acceptor that lacks a bundle refuses its `Learn` in the same form as a proposer releases its claim.
#[test]
fn only_a_refusal_by_the_rounds_own_proposer_releases_its_claim() {
    let body = BundleBody::Refused { ballot: ballot(), above: Ballot(0), why: Refusal::Outbid };
    let refusal = BundleMessage { shard: shard(), body };
    assert!(matches!(PeerMessage::of_bundle(refusal.clone(), Some(SENDER)), PeerMessage::ReleaseClaim(..)));
    for sender in [Some(SENDER + 1), None] {
        assert!(matches!(PeerMessage::of_bundle(refusal.clone(), sender), PeerMessage::Bundle(_)));
    }
}

/// The samples pin the format of version 14.
#[test]
fn the_samples_of_version_14_are_read() {
    let batch = PeerBatch::decode(include_bytes!("../../../tests/fuzz/corpus/peers/named-batch")).unwrap();
    let names: Vec<_> = batch.others.iter().map(name_of).collect();
    assert_eq!(names, ["Check", "LeaseRequest", "LeaseConfirm", "ReleaseClaim", "Backlog", "Probe"]);
    let mut call = Bytes::from_static(include_bytes!("../../../tests/fuzz/corpus/peers/named-call"));
    assert!(matches!(
        PeerMessage::decode_call(&mut call),
        Ok(PeerMessage::ListChanges(ChangesRequest { depth: 5, .. }))
    ));
}
