//! Tests of patches, with sender and receiver together. A *patch* is a message encoded as its difference to a value that the receiver has,
//! its *base*. A link numbers its patches from 0. The receiver reports the numbers that it could not restore (`lacked`), and the link sends
//! those messages again in full if it still keeps them.

use std::sync::Arc;

use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;
use crate::replication::register::{Bundle, Lineage, Record, Vote};

fn address(key: &str) -> Address {
    Address { shard: ShardId::parse("", "s").unwrap(), key: Key::parse(key).unwrap() }
}

/// Random bytes, which only a base can compress.
fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// Version `number` of a value: `length` random bytes, with `number` more in the middle.
fn version(number: usize, length: usize) -> Record {
    let mut bytes = noise(0, length);
    bytes.splice(length / 2..length / 2, noise(1, number));
    let ballot = Ballot(number as i64 + 1);
    Record { ballot, upd: ballot, op: Op::Put(bytes.into()), lineage: Lineage::default() }
}

/// An `Accept` of the record for the key "k", on its own or in a bundle.
fn accept(record: Record, is_bundle: bool) -> AnyMessage {
    let (address, ballot) = (address("k"), record.ballot);
    if !is_bundle {
        return AnyMessage::OfKey(Message { address, body: Body::Accept { record, next: None } });
    }
    let bundle = Bundle { shard: address.shard.clone(), id: ballot, ballot, records: vec![(address.key, record)] };
    AnyMessage::OfBundle(BundleMessage { shard: address.shard, body: BundleBody::Accept(bundle) })
}

/// The patch of `message` against `base`, or `None` if a patch would not save enough.
fn patch_on(base: &Record, message: &AnyMessage) -> Option<Arc<PatchedMessage>> {
    let key = address("k").key;
    Patcher::default().patch(|| message.clone(), &[PatchBase::new(&key, base.upd, &base.op)?]).map(Arc::new)
}

/// A link to a peer whose protocol version has patches.
fn link() -> PatchLink {
    let mut link = PatchLink::default();
    link.agree(true);
    link
}

/// Sends these messages, each with its patch if it has one, as one batch. Returns the batch in full, and the bytes on the wire.
fn send(link: &mut PatchLink, all: &[(AnyMessage, Option<Arc<PatchedMessage>>)]) -> (Batch, Bytes) {
    let mut batch = Batch { epoch: 1, wall: 2, correction: 3, messages: Vec::new(), bundles: Vec::new() };
    for (message, patched) in all {
        match message.clone() {
            AnyMessage::OfKey(message) => {
                link.offer(batch.messages.len(), patched.as_ref());
                batch.messages.push(message);
            }
            AnyMessage::OfBundle(message) => {
                link.offer(batch.bundles.len(), patched.as_ref());
                batch.bundles.push(message);
            }
        }
    }
    let (bytes, _) = link.encode(&batch, 0).unwrap();
    link.on_sent();
    (batch, bytes)
}

/// Restores a batch as a node would that holds this record of every key. Also returns the numbers of the patches that it cannot restore.
fn receive(bytes: &[u8], held: &Record) -> Option<(Batch, Vec<u64>)> {
    // The enclosure is the part before the batch that holds the patches.
    let (enclosure, mut batch) = open(bytes).ok()?;
    let base = |_: &Address, upd| held.op.value().filter(|_| upd == held.upd).cloned();
    // The last argument says which rounds still wait for an answer: only the one with the ballot of `held`.
    let lacked = enclosure
        .map(|enclosure| Patcher::default().restore(&enclosure, &mut batch, base, |round| round == held.ballot));
    Some((batch, lacked.unwrap_or_default()))
}

/// A message with version 1 of a value of this length, and its patch against version 0.
fn one_patch(length: usize) -> [(AnyMessage, Option<Arc<PatchedMessage>>); 1] {
    let message = accept(version(1, length), false);
    [(message.clone(), patch_on(&version(0, length), &message))]
}

proptest! {
    /// Each message builds on the one before it, whether that was sent as a patch or in full.
    #[test]
    fn a_batch_arrives_as_it_was_queued(ways in prop::collection::vec(any::<[bool; 3]>(), 0..12)) {
        let mut all = Vec::new();
        for (number, [is_bundle, is_patched, has_commit]) in ways.into_iter().enumerate() {
            let (base, message) = (version(number, 600), accept(version(number + 1, 600), is_bundle));
            all.push((message.clone(), is_patched.then(|| patch_on(&base, &message).unwrap())));
            let commit = Message { address: address("k"), body: Body::Commit { ballot: base.ballot } };
            all.extend(has_commit.then_some((AnyMessage::OfKey(commit), None)));
        }
        let (sent, bytes) = send(&mut link(), &all);
        let (got, lacked) = receive(&bytes, &version(0, 600)).unwrap();
        prop_assert_eq!((got.epoch, got.messages, got.bundles, lacked), (1, sent.messages, sent.bundles, vec![]));
    }

    /// After one byte is changed on the wire, the receiver gets the original message or nothing.
    #[test]
    fn a_damaged_patch_is_never_another_message(at in any::<prop::sample::Index>(), bits in 1_u8..) {
        let (sent, bytes) = send(&mut link(), &one_patch(600));
        let mut bytes = bytes.to_vec();
        *at.get_mut(&mut bytes) ^= bits;
        let got = receive(&bytes, &version(0, 600)).map(|(batch, _)| batch.messages).unwrap_or_default();
        prop_assert!(got.is_empty() || got == sent.messages);
    }
}

/// A value that grew by one byte takes few bytes on the wire, however large it is. A node without patches rejects such a batch.
#[test]
fn a_patch_takes_little_at_any_size() {
    for length in [PATCHED_BYTES_MIN, 16 << 10, 128 << 10, PATCHED_BYTES_MAX - 200] {
        let (sent, bytes) = send(&mut link(), &one_patch(length));
        assert!(bytes.len() < 200 + length / 1_000, "{} bytes for one more in {length}", bytes.len());
        assert_eq!(receive(&bytes, &version(0, length)).unwrap().0.messages, sent.messages);
        assert!(Batch::decode(&bytes).is_err(), "an older node reads nothing of it");
    }
}

#[test]
fn a_message_that_is_small_or_large_or_all_new_is_sent_in_full() {
    assert!(one_patch(PATCHED_BYTES_MIN - 1)[0].1.is_none() && one_patch(PATCHED_BYTES_MAX + 1)[0].1.is_none());
    let new = Record { op: Op::Put(noise(7, 600).into()), ..version(1, 600) };
    assert!(patch_on(&version(0, 600), &accept(new, false)).is_none());
    let grown = Record { op: Op::Put(vec![0; 6_000].into()), ..version(1, 600) };
    assert!(patch_on(&version(0, 600), &accept(grown, false)).is_none());
}

#[test]
fn a_base_that_is_missing_or_was_changed_brings_the_whole_message() {
    let changed = Record { op: Op::Put(noise(7, 600).into()), ..version(0, 600) };
    for held in [version(5, 600), changed] {
        // The message is sent twice, as patches 0 and 1. The receiver gets only the second, and cannot restore it.
        let (mut link, all) = (link(), one_patch(600));
        send(&mut link, &all);
        let (got, lacked) = receive(&send(&mut link, &all).1, &held).unwrap();
        assert_eq!((got.messages, &lacked), (vec![], &vec![1]));
        // A number that is reported twice is sent again once. The link then sends plain batches for a few slow ticks.
        assert_eq!(link.on_lacked(&[1, 1]), [all[0].0.clone()]);
        assert!(!link.has_to_tell() && Batch::decode(&send(&mut link, &all).1).is_ok(), "the next goes whole too");
        (0..10).for_each(|_| link.on_slow_tick());
        assert!(link.takes_patches());
    }
}

/// If the peer lacks a patch that is no longer kept, it is told to compare rows only if that patch announced a settled bundle. A comparison
/// makes a node unready, so a lost vote must not start one.
#[test]
fn a_peer_is_told_to_compare_rows_only_where_a_settled_bundle_is_kept_no_more() {
    let large = one_patch(400 << 10);
    // Three ways in which kept messages are dropped: by age, by size, and by a new epoch.
    let ends: [&dyn Fn(&mut PatchLink); 3] = [
        &|link| (0..100).for_each(|_| link.on_slow_tick()),
        &|link| (0..25).for_each(|_| drop(send(link, &large))),
        &PatchLink::forget_votes,
    ];
    let AnyMessage::OfBundle(BundleMessage { shard, body: BundleBody::Accept(bundle) }) = accept(version(1, 600), true)
    else {
        panic!("no bundle")
    };
    let settled = AnyMessage::OfBundle(BundleMessage { shard, body: BundleBody::Chosen(bundle) });
    for end in ends {
        let mut link = link();
        // Patch 0 announces the settled bundle, and patch 1 is an `Accept`. `has_to_tell` is true while the peer has yet to be told.
        send(&mut link, &[(settled.clone(), patch_on(&version(1, 600), &settled))]);
        send(&mut link, &one_patch(600));
        end(&mut link);
        assert!(link.on_lacked(&[1, u64::MAX]).is_empty() && !link.has_to_tell());
        assert!(link.on_lacked(&[0]).is_empty() && link.has_to_tell());
        assert!(open(&send(&mut link, &[]).1).unwrap().0.unwrap().has_missed && !link.has_to_tell());
    }
}

/// A batch of tiny patches must not expand to more than `RESTORED_BYTES_MAX`, which is 16 times `PATCHED_BYTES_MAX`.
#[test]
fn a_small_batch_restores_no_more_than_its_bound() {
    let length = PATCHED_BYTES_MAX - 200;
    let (_, bytes) = send(&mut link(), &vec![one_patch(length)[0].clone(); 100]);
    let (got, lacked) = receive(&bytes, &version(0, length)).unwrap();
    // Each patch takes about twice `PATCHED_BYTES_MAX` of the budget, for its base and its message.
    assert_eq!((got.messages.len(), lacked.len()), (8, 92));
}

/// Regression: the slower peer's promise arrived after its round had rewritten the rows. That peer then got only full messages for a while.
#[test]
fn an_answer_is_asked_for_only_while_its_round_waits() {
    // The answer is a patch against `told`, which the receiver has replaced by `held`. It asks for the full answer only if the round is the
    // one that still waits (see `receive`).
    let (told, held) = (version(0, 600), version(5, 600));
    for (round, is_lacked) in [(held.ballot, true), (told.ballot, false)] {
        let Record { ballot, upd, op, lineage } = told.clone();
        let votes = vec![Vote::Record { ballot, upd, op: Some(op), lineage, chosen: true }];
        let message =
            AnyMessage::OfBundle(BundleMessage { shard: address("k").shard, body: BundleBody::Held { round, votes } });
        let (_, bytes) = send(&mut link(), &[(message.clone(), patch_on(&told, &message))]);
        assert_eq!(receive(&bytes, &held).unwrap().1.len(), usize::from(is_lacked));
    }
}

/// The sample is a fixed file from version 7 of the peer protocol, and so pins the format: one patch without bases, and one whose base no
/// node has.
#[test]
fn the_sample_of_version_7_is_read() {
    let sample = include_bytes!("../../../tests/fuzz/corpus/peers/patches");
    let (batch, lacked) = receive(sample, &version(0, 600)).unwrap();
    let bodies: Vec<_> = batch.messages.into_iter().map(|message| message.body).collect();
    assert_eq!((bodies, lacked), (vec![Body::Pull { ballot: Ballot(1) }], vec![6]));
}
