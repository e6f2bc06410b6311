//! Tests of patches, with sender and receiver together. A *patch* is a message encoded as its difference to a value that the receiver has,
//! its *base*. A link numbers its patches from 0. The receiver reports the numbers that it could not restore, and the link sends
//! those messages again in full if it still keeps them.

use std::sync::Arc;

use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::link::{KEPT_BYTES_MAX, KEPT_TICKS, PAUSE_TICKS};
use super::*;
use crate::replication::register::{Bundle, BundleMessage, Lineage, Record, Vote};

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

/// An `Accept` of the record for the key "k".
fn accept(record: Record) -> PeerMessage {
    PeerMessage::Key(Message { address: address("k"), body: Body::Accept { record, next: None } })
}

/// A message about a bundle that has only this record, for the key "k". `kind` is a variant of `BundleBody`.
fn bundle_message(kind: fn(Bundle) -> BundleBody, record: Record) -> PeerMessage {
    let (Address { shard, key }, ballot) = (address("k"), record.ballot);
    let bundle = Bundle { shard: shard.clone(), id: ballot, ballot, records: vec![(key, record)] };
    PeerMessage::Bundle(BundleMessage { shard, body: kind(bundle) })
}

/// The patch of `message` against `base`, or `None` if a patch would not save enough.
fn patch_on(base: &Record, message: &PeerMessage) -> Option<Arc<PatchedMessage>> {
    let key = address("k").key;
    Patcher::default().patch(|| message.clone(), &[PatchBase::new(&key, base.upd, &base.op)?]).map(Arc::new)
}

/// A link to a connected peer.
fn link() -> PatchLink {
    let mut link = PatchLink::default();
    link.on_connected();
    link
}

/// A message to send, with its patch if it is to go as one.
#[derive(Clone)]
struct Outgoing {
    message: PeerMessage,
    patch: Option<Arc<PatchedMessage>>,
}

impl Outgoing {
    fn patched(message: PeerMessage, base: &Record) -> Self {
        Self { patch: patch_on(base, &message), message }
    }

    fn in_full(message: PeerMessage) -> Self {
        Self { message, patch: None }
    }
}

struct SentBatch {
    /// The batch with all its messages in full.
    batch: PeerBatch,
    /// What goes over the wire.
    bytes: Bytes,
}

struct ReceivedBatch {
    batch: PeerBatch,
    /// The numbers of the patches that the receiver asks to have sent in full.
    unrestored: Vec<u64>,
}

/// Sends these messages as one batch.
fn send(link: &mut PatchLink, all: &[Outgoing]) -> SentBatch {
    let mut batch = PeerBatch::new(BatchHeader { epoch: 1, wall: 2, correction: 3 }, []);
    for Outgoing { message, patch } in all {
        match message.clone() {
            PeerMessage::Key(message) => {
                link.offer(batch.messages.len(), patch.as_ref());
                batch.messages.push(message);
            }
            message => {
                link.offer(batch.others.len(), patch.as_ref());
                batch.others.push(message);
            }
        }
    }
    let (bytes, _) = link.encode(&mut batch, 0).unwrap();
    link.on_sent();
    SentBatch { batch, bytes }
}

/// Restores a batch as a node would that has the record `stored` for every key. `None` if the batch cannot be decoded.
fn receive(bytes: &[u8], stored: &Record) -> Option<ReceivedBatch> {
    receive_while_awaiting(bytes, stored, stored.ballot)
}

/// Like `receive`, on a node where only the round with the ballot `awaited_round` waits for answers.
fn receive_while_awaiting(bytes: &[u8], stored: &Record, awaited_round: Ballot) -> Option<ReceivedBatch> {
    let (prefix, mut batch) = decode_batch(bytes).ok()?;
    let find_base = |_: &Address, upd| stored.op.value().filter(|_| upd == stored.upd).cloned();
    let unrestored = match prefix {
        Some(prefix) => Patcher::default().restore(&prefix, &mut batch, find_base, |round| round == awaited_round),
        None => Vec::new(),
    };
    Some(ReceivedBatch { batch, unrestored })
}

/// An `Accept` of version 1 of a value of this length, patched against version 0.
fn patched_accept(length: usize) -> Outgoing {
    Outgoing::patched(accept(version(1, length)), &version(0, length))
}

proptest! {
    /// Each message builds on the one before it, whether that was sent as a patch or in full.
    #[test]
    fn a_batch_arrives_as_it_was_queued(choices in prop::collection::vec(any::<[bool; 3]>(), 0..12)) {
        let mut all = Vec::new();
        for (number, [is_bundle, is_patched, has_commit]) in choices.into_iter().enumerate() {
            let (base, record) = (version(number, 600), version(number + 1, 600));
            let message = if is_bundle { bundle_message(BundleBody::Accept, record) } else { accept(record) };
            let patch = is_patched.then(|| patch_on(&base, &message).unwrap());
            all.push(Outgoing { message, patch });
            if has_commit {
                let commit = Message { address: address("k"), body: Body::Commit { ballot: base.ballot } };
                all.push(Outgoing::in_full(PeerMessage::Key(commit)));
            }
        }
        let sent = send(&mut link(), &all);
        let ReceivedBatch { batch, unrestored } = receive(&sent.bytes, &version(0, 600)).unwrap();
        prop_assert_eq!(format!("{batch:?}"), format!("{:?}", sent.batch));
        prop_assert!(unrestored.is_empty());
    }

    /// After one byte is changed on the wire, the receiver gets the original message or nothing.
    #[test]
    fn a_damaged_patch_is_never_another_message(at in any::<prop::sample::Index>(), bits in 1_u8..) {
        let sent = send(&mut link(), &[patched_accept(600)]);
        let mut bytes = sent.bytes.to_vec();
        *at.get_mut(&mut bytes) ^= bits;
        let messages = receive(&bytes, &version(0, 600)).map(|received| received.batch.messages).unwrap_or_default();
        prop_assert!(messages.is_empty() || messages == sent.batch.messages);
    }
}

/// A value that grew by one byte takes few bytes on the wire, however large it is.
#[test]
fn a_patch_takes_little_at_any_size() {
    for length in [PATCHED_BYTES_MIN, 16 << 10, 128 << 10, PATCHED_BYTES_MAX - 200] {
        let SentBatch { batch, bytes } = send(&mut link(), &[patched_accept(length)]);
        assert!(bytes.len() < 200 + length / 1_000, "the patch of a value of {length} bytes takes {}", bytes.len());
        assert_eq!(receive(&bytes, &version(0, length)).unwrap().batch.messages, batch.messages);
    }
}

#[test]
fn a_message_that_is_small_or_large_or_all_new_is_sent_in_full() {
    assert!(patched_accept(PATCHED_BYTES_MIN - 1).patch.is_none());
    assert!(patched_accept(PATCHED_BYTES_MAX + 1).patch.is_none());
    let new = Record { op: Op::Put(noise(7, 600).into()), ..version(1, 600) };
    assert!(patch_on(&version(0, 600), &accept(new)).is_none());
    let grown = Record { op: Op::Put(vec![0; 6_000].into()), ..version(1, 600) };
    assert!(patch_on(&version(0, 600), &accept(grown)).is_none());
}

#[test]
fn a_base_that_is_missing_or_was_changed_brings_the_whole_message() {
    let changed = Record { op: Op::Put(noise(7, 600).into()), ..version(0, 600) };
    for stored in [version(5, 600), changed] {
        // The message is sent twice, as patches 0 and 1. The receiver gets only the second, and cannot restore it.
        let mut link = link();
        send(&mut link, &[patched_accept(600)]);
        let second = send(&mut link, &[patched_accept(600)]);
        let ReceivedBatch { batch, unrestored } = receive(&second.bytes, &stored).unwrap();
        assert_eq!((batch.messages, unrestored), (vec![], vec![1]));

        // A number that is reported twice is sent again once.
        let resent = link.on_unrestored(&[1, 1]);
        assert_eq!(format!("{resent:?}"), format!("{:?}", [patched_accept(600).message]));
        assert!(!link.has_pending_report());

        // The link then sends no patches for a few slow ticks.
        let third = send(&mut link, &[patched_accept(600)]);
        assert!(PeerBatch::decode(&third.bytes).is_ok(), "expected a batch without patches");
        (0..PAUSE_TICKS).for_each(|_| link.on_slow_tick());
        assert!(link.accepts_patches());
    }
}

/// If the peer cannot restore a patch that is no longer kept, it is told to compare rows only if that patch announced a settled bundle. A
/// comparison makes a node unready, so a lost vote must not start one.
#[test]
fn a_peer_must_compare_rows_only_if_it_has_lost_a_settled_bundle() {
    const LARGE_BYTES: usize = 400 << 10;
    let large = [patched_accept(LARGE_BYTES)];
    // The three ways in which a link drops the messages that it keeps.
    let by_age = |link: &mut PatchLink| (0..KEPT_TICKS).for_each(|_| link.on_slow_tick());
    let by_size = |link: &mut PatchLink| (0..=KEPT_BYTES_MAX / LARGE_BYTES).for_each(|_| drop(send(link, &large)));
    let by_new_epoch = |link: &mut PatchLink| link.on_new_epoch();
    let ways_to_drop: [&dyn Fn(&mut PatchLink); 3] = [&by_age, &by_size, &by_new_epoch];
    for drop_kept_messages in ways_to_drop {
        // Patch 0 announces a settled bundle, and patch 1 is an `Accept`.
        let mut link = link();
        let settled = bundle_message(BundleBody::Chosen, version(1, 600));
        send(&mut link, &[Outgoing::patched(settled, &version(1, 600))]);
        send(&mut link, &[patched_accept(600)]);
        drop_kept_messages(&mut link);

        // The peer reports the `Accept`, and a number that was never sent.
        let resent = link.on_unrestored(&[1, u64::MAX]);
        assert!(resent.is_empty());
        assert!(!link.has_pending_report(), "a lost Accept must not start a comparison");

        let resent = link.on_unrestored(&[0]);
        assert!(resent.is_empty());
        assert!(link.has_pending_report(), "a lost settled bundle must start a comparison");

        // The next batch tells the peer, even if it has no messages.
        let (prefix, _) = decode_batch(&send(&mut link, &[]).bytes).unwrap();
        assert!(prefix.unwrap().must_compare_rows);
        assert!(!link.has_pending_report());
    }
}

/// A batch of tiny patches must not expand to more than `RESTORED_BYTES_MAX`, which is 16 times `PATCHED_BYTES_MAX`.
#[test]
fn a_small_batch_restores_no_more_than_its_bound() {
    let length = PATCHED_BYTES_MAX - 200;
    let sent = send(&mut link(), &vec![patched_accept(length); 100]);
    let ReceivedBatch { batch, unrestored } = receive(&sent.bytes, &version(0, length)).unwrap();
    // Each patch takes about twice `PATCHED_BYTES_MAX` of the budget, for its base and its message.
    assert_eq!((batch.messages.len(), unrestored.len()), (8, 92));
}

/// Regression: the slower peer's promise arrived after its round had rewritten the rows. That peer then got only full messages for a while.
#[test]
fn an_answer_is_asked_for_only_while_its_round_waits() {
    // The answer is a patch against `old`, which the receiver has replaced by `current`. So it cannot be restored.
    let (old, current) = (version(0, 600), version(5, 600));
    let (finished_round, awaited_round) = (old.ballot, current.ballot);
    for (round, expected_requests) in [(awaited_round, 1), (finished_round, 0)] {
        let Record { ballot, upd, op, lineage } = old.clone();
        let votes = vec![Vote::Record { ballot, upd, op: Some(op), lineage, chosen: true }];
        // `Held` answers a read.
        let answer = BundleMessage { shard: address("k").shard, body: BundleBody::Held { round, votes } };
        let sent = send(&mut link(), &[Outgoing::patched(PeerMessage::Bundle(answer), &old)]);
        let received = receive_while_awaiting(&sent.bytes, &current, awaited_round).unwrap();
        assert_eq!(received.unrestored.len(), expected_requests);
    }
}

/// The sample is a fixed file in version 14 of the peer protocol, and so pins the format: one patch without bases, and one whose base no
/// node has.
#[test]
fn the_sample_of_version_14_is_read() {
    let sample = include_bytes!("../../../tests/fuzz/corpus/peers/patches");
    let ReceivedBatch { batch, unrestored } = receive(sample, &version(0, 600)).unwrap();
    let bodies: Vec<_> = batch.messages.into_iter().map(|message| message.body).collect();
    assert_eq!((bodies, unrestored), (vec![Body::Pull { ballot: Ballot(1) }], vec![6]));
}
