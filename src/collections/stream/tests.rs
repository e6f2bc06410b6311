//! Tests of a stream's encodings: round trips through JSON, dumps and chunks, the order of groups, and corrupt or oversized input.

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::collections::{self, Collection as _, RawCollection, rdb};
use crate::types::ValueType;

/// Short names from few bytes, so that they often collide or are prefixes of each other.
fn name() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(vec![0, 1, b'a', 0xff]), 0..3)
}

fn id() -> impl Strategy<Value = StreamId> {
    let number = || prop_oneof![1..40_u64, any::<u64>()];
    (number(), number()).prop_map(|(millis, sequence)| StreamId { millis, sequence })
}

/// A stream with entries, groups, consumers and pending entries. `none_if_minus_one` turns -1 into `None`, so optional fields are
/// sometimes absent.
fn stream() -> impl Strategy<Value = Stream> {
    let word = prop_oneof![8 => name(), 1 => (0..5_000_usize).prop_map(|length| vec![b'7'; length])];
    let entries = prop::collection::vec((id(), prop::collection::vec([word.clone(), word], 1..3)), 0..30);
    (entries, prop::collection::vec((name(), name(), id(), any::<i64>()), 0..20)).prop_map(|(entries, pending)| {
        let empty = Stream::default();
        let mut edit = empty.edit();
        for (id, fields) in entries {
            edit.set_entry(id, fields.as_flattened().iter().map(Vec::as_slice));
        }
        for (group, consumer, id, time) in pending {
            edit.set_group(ConsumerGroup {
                name: group.clone(),
                last_delivered_id: id,
                entries_read: none_if_minus_one(time % 3),
            });
            edit.set_consumer(
                &group,
                StreamConsumer { name: consumer.clone(), seen_at: time, active_at: none_if_minus_one(time % 2) },
            );
            edit.set_pending(&group, PendingEntry { id, consumer, delivered_at: time, deliveries: time % 9 });
        }
        edit.finish()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_stream_round_trips_through_json_and_a_dump(stream in stream()) {
        let json = collections::to_json(ValueType::Stream, stream.bytes());
        prop_assert_eq!(&collections::from_json(ValueType::Stream, &json).unwrap(), stream.bytes());
        let dump = rdb::write(ValueType::Stream, stream.bytes());
        prop_assert_eq!(rdb::read(&dump, 1 << 20).unwrap(), (ValueType::Stream, stream.bytes().clone()));
    }

    #[test]
    fn chunks_are_valid_streams_and_merge_into_the_original(stream in stream(), bytes in 0..300_usize) {
        // `portion` returns a chunk of about `bytes` bytes from the index `start` on, and the index after that chunk.
        let (mut whole, mut start) = (RawCollection::default(), 0);
        while start < stream.len() {
            let (portion, behind) = stream.form().chunk_with_limit(ValueType::Stream, start, bytes);
            prop_assert_eq!(collections::check(ValueType::Stream, portion.bytes()), Ok(()));
            (whole, start) = (whole.extended(ValueType::Stream, &portion), behind);
            prop_assert!(whole.clone().contains_chunk(ValueType::Stream, &portion));
        }
        prop_assert_eq!(whole.bytes(), stream.bytes());
    }

    #[test]
    fn groups_are_in_the_order_of_their_names(stream in stream()) {
        prop_assert!(stream.groups().map(|index| stream.group_at(index).name).is_sorted_by(|one, next| one < next));
    }

    #[test]
    fn changed_bytes_do_no_harm(stream in stream(), index: prop::sample::Index, byte: u8) {
        // With one byte overwritten, reading the stored form must not panic, and a dump must be refused or yield a valid value.
        let corrupted = |bytes: &[u8]| {
            let mut bytes = bytes.to_vec();
            *index.get_mut(&mut bytes) = byte;
            Bytes::from(bytes)
        };
        let stored = corrupted(stream.bytes());
        _ = (collections::check(ValueType::Stream, &stored), collections::to_json(ValueType::Stream, &stored));
        if let Ok((kind, read)) = rdb::read(&corrupted(&rdb::write(ValueType::Stream, stream.bytes())), 1 << 20) {
            prop_assert_eq!(collections::check(kind, &read), Ok(()));
        }
    }
}

/// In a dump, entries share their field names, so a small dump can decode to a large stream. Decoding must stop within one entry of the
/// limit, here 20,000 bytes.
#[test]
fn a_dump_is_refused_once_it_has_unpacked_to_the_bound() {
    let (empty, field) = (Stream::default(), [b'f'; 30]);
    let mut edit = empty.edit();
    (1..=1_000).for_each(|millis| _ = edit.set_entry(StreamId { millis, sequence: 0 }, [&field[..], b""].into_iter()));
    let dump = rdb::write(ValueType::Stream, edit.finish().bytes());
    assert!(matches!(rdb::read(&dump, 20_000), Err(rdb::Unreadable::TooLarge { bytes: ..20_100 })), "{}", dump.len());
}
