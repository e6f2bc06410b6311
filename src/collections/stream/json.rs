//! A stream as JSON. Ids are strings, and times are Unix milliseconds.
//!
//! The `Json*` types mirror what Redis keeps of a stream: entries, consumer groups, and each consumer's *pending* entries, which were
//! delivered but not acknowledged.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::id::StreamId;
use super::read::Stream;
use super::records::{ConsumerGroup, PendingEntry, StreamConsumer};
use crate::collections::json_bytes::{JsonByteBuf, JsonBytes};

/// A parsed stream may have twice the size of its JSON, plus this many bytes. It can grow so much because the JSON names a group only once,
/// while the stored form repeats the name for each pending entry.
const EXPANSION_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The whole stream. `B` is the type of its byte strings, and `E` that of its list of entries, which differs between reading and writing.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, bound(deserialize = "B: Deserialize<'de>, E: Deserialize<'de>"))]
struct JsonStream<B, E> {
    #[serde(default)]
    last_id: JsonId,
    #[serde(default)]
    max_deleted_id: JsonId,
    #[serde(default)]
    entries_added: i64,
    entries: E,
    #[serde(default)]
    groups: Vec<JsonGroup<B>>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonEntry<B> {
    id: JsonId,
    /// A list of pairs, because a field may appear twice.
    fields: Vec<[B; 2]>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, bound(deserialize = "B: Deserialize<'de>"))]
struct JsonGroup<B> {
    name: B,
    last_delivered_id: JsonId,
    entries_read: Option<i64>,
    #[serde(default)]
    consumers: Vec<JsonConsumer<B>>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonConsumer<B> {
    name: B,
    seen_at: i64,
    active_at: Option<i64>,
    #[serde(default)]
    pending: Vec<JsonPending>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonPending {
    id: JsonId,
    delivered_at: i64,
    deliveries: i64,
}

#[derive(Default)]
struct JsonId(StreamId);

impl Serialize for JsonId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for JsonId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let id = StreamId::parse(String::deserialize(deserializer)?.as_bytes(), 0);
        id.map(Self).ok_or_else(|| D::Error::custom("want an id such as \"1700000000000-0\""))
    }
}

/// Serializes a stream's entries one by one.
struct JsonEntries<'a>(&'a Stream);

impl Serialize for JsonEntries<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.entries().map(|index| self.0.entry(index)).map(|entry| {
            let mut words = entry.fields_and_values().map(JsonBytes);
            JsonEntry {
                id: JsonId(entry.id),
                fields: std::iter::from_fn(|| Some([words.next()?, words.next()?])).collect(),
            }
        }))
    }
}

impl Serialize for Stream {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let header = self.header();
        let stream = JsonStream {
            last_id: JsonId(header.last_id),
            max_deleted_id: JsonId(header.max_deleted_id),
            entries_added: header.entries_added,
            entries: JsonEntries(self),
            groups: self.groups().map(|index| self.json_group(self.group_at(index))).collect(),
        };
        stream.serialize(serializer)
    }
}

impl Stream {
    fn json_group(&self, group: ConsumerGroup) -> JsonGroup<JsonByteBuf> {
        let pending = |index| {
            let PendingEntry { id, delivered_at, deliveries, .. } = self.pending_at(index);
            JsonPending { id: JsonId(id), delivered_at, deliveries }
        };
        let consumer = |index| {
            let StreamConsumer { name, seen_at, active_at } = self.consumer_at(index);
            let pending = self.pending(&group.name, Some(&name)).map(pending).collect();
            JsonConsumer { name: JsonByteBuf(name), seen_at, active_at, pending }
        };
        JsonGroup {
            consumers: self.consumers(&group.name).map(consumer).collect(),
            name: JsonByteBuf(group.name),
            last_delivered_id: JsonId(group.last_delivered_id),
            entries_read: group.entries_read,
        }
    }

    /// Parses a stream. Refuses duplicate ids or names, and excessive growth. Any other validation is up to the caller.
    pub(in crate::collections) fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        let stream: JsonStream<JsonByteBuf, Vec<JsonEntry<JsonByteBuf>>> = serde_json::from_slice(json)?;
        let (empty, bytes_max) = (Self::default(), 2 * json.len() + EXPANSION_BYTES_MAX);
        // Build the stream as an edit of an empty one. Each setter returns false if its item was set before.
        let (mut edit, mut is_distinct) = (empty.edit(), true);
        (edit.header.last_id, edit.header.max_deleted_id) = (stream.last_id.0, stream.max_deleted_id.0);
        edit.header.entries_added = stream.entries_added;
        for JsonEntry { id, fields } in stream.entries {
            is_distinct &= edit.set_entry(id.0, fields.as_flattened().iter().map(JsonByteBuf::bytes));
        }
        for JsonGroup { name: JsonByteBuf(group), last_delivered_id, entries_read, consumers } in stream.groups {
            let check_size = |bytes| match bytes > bytes_max {
                true => {
                    Err(serde_json::Error::custom("it has too many consumers or pending entries for names so long"))
                }
                false => Ok(()),
            };
            for JsonConsumer { name: JsonByteBuf(name), seen_at, active_at, pending } in consumers {
                for JsonPending { id, delivered_at, deliveries } in pending {
                    let pending = PendingEntry { id: id.0, consumer: name.clone(), delivered_at, deliveries };
                    is_distinct &= edit.set_pending(&group, pending);
                    check_size(edit.bytes())?;
                }
                is_distinct &= edit.set_consumer(&group, StreamConsumer { name, seen_at, active_at });
                check_size(edit.bytes())?;
            }
            is_distinct &=
                edit.set_group(ConsumerGroup { name: group, last_delivered_id: last_delivered_id.0, entries_read });
        }
        if is_distinct { Ok(edit.finish()) } else { Err(serde_json::Error::custom("an id or a name stands twice")) }
    }
}
