//! Checks the hand-written MessagePack code (`PackedWriter` and `PackedReader`) against rmp-serde: both write the same bytes, and read any
//! bytes in the same way. That code has fast paths for the common kinds of messages and journal entries.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;

use super::*;
use crate::replication::register::Vote;
use crate::types::{Expiry, KeyspaceEvents, ValueType};

fn ballot() -> impl Strategy<Value = Ballot> + Clone {
    let edges = [i64::MIN, -1, 0, 127, 128, i64::from(u32::MAX), i64::from(u32::MAX) + 1, i64::MAX];
    prop_oneof![select(edges.to_vec()), 1_i64 << 60..1 << 61].prop_map(Ballot)
}

/// The lengths lie on both sides of those at which MessagePack changes its marker.
fn address() -> impl Strategy<Value = Address> {
    let text = |lengths: &[usize]| select(lengths.to_vec()).prop_map(|length| "a".repeat(length));
    let key = prop_oneof![9 => text(&[1, 31, 32, 255, 256]), 1 => text(&[65_535, 65_536]), 3 => select(vec!["é", "\0p.1"]).prop_map(String::from)];
    (text(&[0, 1, 32]), text(&[1, 2, 128]), key).prop_map(|(org, namespace, key)| Address {
        shard: ShardId::parse(&org, &namespace).unwrap(),
        key: Key::parse_stored(&key).unwrap(),
    })
}

fn record() -> impl Strategy<Value = Record> {
    let length = prop_oneof![9 => select(vec![0, 1, 255, 256]), 1 => select(vec![65_535, 65_536])];
    let kind = select(vec![ValueType::String, ValueType::String, ValueType::Hash, ValueType::SortedSet]);
    let value = (length, kind, prop::option::of(ballot()), 0_u64..1 << 53).prop_map(|(length, kind, end, causes)| {
        let expires = end.map(|Ballot(nanos)| Expiry(nanos));
        Value::from(vec![7; length])
            .with_type(kind)
            .expiring(expires)
            .with_keyspace_events(KeyspaceEvents::from(causes))
    });
    (ballot(), ballot(), prop::option::weighted(0.9, value), vec(ballot(), 0..=LINEAGE_MAX)).prop_map(
        |(ballot, upd, value, lineage)| Record {
            ballot,
            upd,
            op: value.map_or(Op::Del, Op::Put),
            lineage: Lineage(lineage.into()),
        },
    )
}

/// Messages in the forms that this release sends, both of kinds that have a fast path and of kinds that do not.
fn message() -> impl Strategy<Value = Message> {
    let promised =
        |record: Record| Body::Promised { ballot: record.ballot, vote: Vote::of_record(&record, true, None) };
    let body = prop_oneof![
        record().prop_map(|record| Body::Accept { record, next: None }),
        record().prop_map(|record| Body::Chosen { record }),
        record().prop_map(promised),
        ballot().prop_map(|ballot| Body::Accepted { ballot, granted: false }),
        ballot().prop_map(|ballot| Body::Commit { ballot }),
        ballot().prop_map(|ballot| Body::Prepare { ballot, holds: None }),
    ];
    (address(), body).prop_map(|(address, body)| Message { address, body })
}

fn bundle() -> impl Strategy<Value = Bundle> {
    let records = vec((address().prop_map(|address| address.key), record()), 0..3);
    (address(), ballot(), ballot(), records).prop_map(|(Address { shard, .. }, id, ballot, records)| Bundle {
        shard,
        id,
        ballot,
        records,
    })
}

fn bundle_message() -> impl Strategy<Value = BundleMessage> {
    let body = prop_oneof![
        bundle().prop_map(BundleBody::Accept),
        bundle().prop_map(BundleBody::Learn),
        bundle().prop_map(BundleBody::Chosen),
        ballot().prop_map(BundleBody::Accepted),
        ballot().prop_map(BundleBody::Noted),
        ballot().prop_map(BundleBody::Settled),
        (ballot(), address()).prop_map(|(ballot, address)| BundleBody::Prepare { ballot, keys: vec![address.key] }),
    ];
    (address(), body).prop_map(|(Address { shard, .. }, body)| BundleMessage { shard, body })
}

fn entry() -> impl Strategy<Value = Entry> {
    prop_oneof![
        (address(), record()).prop_map(|(address, record)| Entry::Accepted(address, record)),
        (address(), record()).prop_map(|(address, record)| Entry::Chosen(address, record)),
        (address(), ballot()).prop_map(|(address, ballot)| Entry::Committed(address, ballot)),
        bundle().prop_map(Entry::Bundled),
        (address(), ballot()).prop_map(|(address, id)| Entry::Noted(address.shard, id)),
        (address(), ballot()).prop_map(|(address, id)| Entry::Settled(address.shard, id)),
    ]
}

fn by_serde(value: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec_named(value).unwrap()
}

fn packed(messages: &[Message]) -> Vec<u8> {
    let mut bytes = Vec::new();
    PackedWriter(&mut bytes).messages(messages).unwrap();
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(32), failure_persistence: None, ..ProptestConfig::default() })]

    // Messages are compared as bytes, because `==` on values ignores their `KeyspaceEvents` (the keyspace events that travel with a record). The
    // reader's argument, 17, is the most messages that it accepts.
    #[test]
    fn messages_have_the_bytes_of_serde_and_are_read_back(messages in vec(message(), 0..18)) {
        let bytes = packed(&messages);
        prop_assert!(bytes == by_serde(&messages));
        let mut reader = PackedReader::new(&bytes);
        prop_assert!(reader.messages(17).is_some_and(|read| by_serde(&read) == bytes));
        prop_assert!(reader.rest().is_empty());
    }

    #[test]
    fn bundle_messages_are_written_and_read_as_by_serde(
        message in bundle_message(),
        changes in vec((any::<Index>(), any::<u8>()), 32),
    ) {
        let mut whole = Vec::new();
        PackedWriter(&mut whole).bundle_message(&message).unwrap();
        prop_assert!(whole == by_serde(&message));
        prop_assert!(PackedReader::new(&whole).bundle_message().is_some_and(|read| by_serde(&read) == whole));
        for (offset, byte) in changes {
            let mut changed = whole.clone();
            *offset.get_mut(&mut changed) = byte;
            if let Some(read) = PackedReader::new(&changed).bundle_message() {
                prop_assert!(by_serde(&read) == by_serde(&messagepack::decode::<BundleMessage>(&changed).unwrap()));
            }
        }
    }

    #[test]
    fn entries_have_the_bytes_of_serde(entries in vec(entry(), 0..18)) {
        let mut bytes = Vec::new();
        PackedWriter(&mut bytes).entries(&entries).unwrap();
        prop_assert!(bytes == by_serde(&entries));
    }

    #[test]
    fn corrupted_bytes_are_rejected_or_read_as_serde_reads_them(
        messages in vec(message(), 1..3),
        changes in vec((any::<Index>(), any::<u8>()), 32),
    ) {
        let whole = packed(&messages);
        // With one byte changed, whatever the reader accepts must equal what serde reads. Input that is cut off there is always rejected.
        for (offset, byte) in changes {
            let (mut changed, offset) = (whole.clone(), offset.index(whole.len()));
            changed[offset] = byte;
            if let Some(read) = PackedReader::new(&changed).messages(usize::MAX) {
                prop_assert!(by_serde(&read) == by_serde(&messagepack::decode::<Vec<Message>>(&changed).unwrap()));
            }
            prop_assert!(PackedReader::new(&whole[..offset]).messages(usize::MAX).is_none());
        }
    }
}
