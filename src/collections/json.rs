//! Collections as JSON, for HTTP and the command line.

use std::fmt;

use bytes::Bytes;
use serde::de::{self, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::cells::Cells;
use super::json_bytes::{JsonByteBuf, JsonBytes};
use super::stream::Stream;
use super::{Collection as _, FIELD_EXPIRY_MILLIS_MAX, Hash, List, RawCollection, Set, SortedSet};
use crate::types::ValueType;

/// A hash is an object, a list or a set an array, a sorted set an array of `{"member", "score"}`. A stream is an object.
///
/// Bytes that are not UTF-8 are `{"base64": "…"}`. That cannot be a name in an object, so a hash with such a field is an array of
/// `[field, value]`. So is one with fields that expire, which have their times in Unix milliseconds as a third item.
/// A score is a string: JSON has no infinity, and its readers round numbers.
pub fn to_json(kind: impl Into<ValueType>, bytes: &Bytes) -> Vec<u8> {
    let kind: ValueType = kind.into();
    let (cells, mut json) = (Cells::or_empty(bytes), serde_json::Serializer::new(Vec::new()));
    // Writing into memory cannot fail, and every name in an object is a string.
    let _ = match kind {
        ValueType::String => JsonBytes(bytes).serialize(&mut json),
        ValueType::List | ValueType::Set => json.collect_seq(cells.iter().map(JsonBytes)),
        ValueType::Stream => Stream(RawCollection::Flat(cells)).serialize(&mut json),
        ValueType::Hash => {
            let hash = Hash::flat(bytes);
            if !hash.may_have_expiries() && hash.names().all(|field| std::str::from_utf8(field).is_ok()) {
                json.collect_map(hash.pairs().map(|(field, value)| (JsonBytes(field), JsonBytes(value))))
            } else {
                json.collect_seq(
                    hash.pairs().map(|(name, value)| JsonField(JsonBytes(name), JsonBytes(value), hash.expiry(name))),
                )
            }
        }
        ValueType::SortedSet => json.collect_seq(
            SortedSet(RawCollection::Flat(cells))
                .entries()
                .map(|(score, name)| JsonMember { member: JsonBytes(name), score: JsonScore(score) }),
        ),
    };
    json.into_inner()
}

/// The lossless inverse of [`to_json`]. The result is validated, and may be longer than the JSON.
pub fn from_json(kind: impl Into<ValueType>, json: &[u8]) -> serde_json::Result<Bytes> {
    let kind: ValueType = kind.into();
    let elements = || serde_json::from_slice::<Vec<JsonByteBuf>>(json);
    let bytes = match kind {
        ValueType::String => serde_json::from_slice::<JsonByteBuf>(json)?.0.into(),
        ValueType::List => List::default().spliced(0..0, elements()?.iter().map(JsonByteBuf::bytes)).bytes().clone(),
        ValueType::Set => Set::default().with(elements()?.iter().map(JsonByteBuf::bytes)).bytes().clone(),
        ValueType::Stream => Stream::from_json(json)?.bytes().clone(),
        ValueType::Hash => {
            let JsonPairs(fields) = serde_json::from_slice(json)?;
            let mut hash =
                Hash::default().with(fields.iter().map(|JsonField(name, value, _)| (name.bytes(), value.bytes())));
            if fields.iter().any(|JsonField(.., time)| time.is_some()) {
                hash = hash.with_expiries(fields.iter().map(|JsonField(name, _, time)| (name.bytes(), *time)));
            }
            hash.bytes().clone()
        }
        ValueType::SortedSet => {
            let entries: Vec<JsonMember<JsonByteBuf>> = serde_json::from_slice(json)?;
            SortedSet::default().with(entries.iter().map(|entry| (entry.score.0, entry.member.bytes()))).bytes().clone()
        }
    };
    super::check(kind, &bytes).map(|()| bytes).map_err(de::Error::custom)
}

/// Fields and values, in their order.
#[derive(Default)]
struct JsonPairs(Vec<JsonField<JsonByteBuf>>);

/// A name, its value, and when it expires.
#[derive(Serialize, Deserialize)]
struct JsonField<T>(
    T,
    T,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "field_expiry")] Option<i64>,
);

fn field_expiry<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<i64>, D::Error> {
    match Option::deserialize(deserializer)? {
        time @ (None | Some(0..=FIELD_EXPIRY_MILLIS_MAX)) => Ok(time),
        _ => {
            Err(de::Error::custom(format!("a field expires at Unix milliseconds from 0 to {FIELD_EXPIRY_MILLIS_MAX}")))
        }
    }
}

impl<'de> Deserialize<'de> for JsonPairs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

impl<'de> Visitor<'de> for JsonPairs {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object, or an array of [field, value] or [field, value, Unix milliseconds]")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        let entries = std::iter::from_fn(|| map.next_entry().transpose());
        entries.map(|entry| entry.map(|(name, value)| JsonField(name, value, None))).collect::<Result<_, _>>().map(Self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut pairs: A) -> Result<Self, A::Error> {
        std::iter::from_fn(|| pairs.next_element().transpose()).collect::<Result<_, _>>().map(Self)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonMember<T> {
    member: T,
    score: JsonScore,
}

struct JsonScore(f64);

impl Serialize for JsonScore {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // `Display` would write all 300 digits of 1e300.
        serializer.serialize_str(format!("{:?}", self.0).trim_end_matches(".0"))
    }
}

impl<'de> Deserialize<'de> for JsonScore {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map(Self).map_err(de::Error::custom)
    }
}
