//! Encodes spans for OTLP, the OpenTelemetry protocol, as the protobuf message `ExportTraceServiceRequest`, and decodes the collector's
//! response. Pure.
//!
//! Written by hand, because these few fields are stable, and OpenTelemetry's crates would lengthen every clean build. The field numbers are
//! those of `trace.proto` and `common.proto` in opentelemetry-proto. `tests/traces/` checks a node's output against those files.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::BufMut;

/// Protobuf's wire types, the low three bits of a field's tag.
const VARINT: u8 = 0;
const FIXED_64: u8 = 1;
const DELIMITED: u8 = 2;
const FIXED_32: u8 = 5;
/// Values of OTLP's enums `SpanKind` and `StatusCode`.
const KIND_INTERNAL: u64 = 1;
const KIND_SERVER: u64 = 2;
const STATUS_ERROR: u64 = 2;

#[derive(Debug, Clone)]
pub(crate) enum AttributeValue {
    Text(Cow<'static, str>),
    Number(u64),
}

pub(super) type Attribute = (&'static str, AttributeValue);

/// A span that has ended.
#[derive(Debug)]
pub(super) struct SpanRecord {
    pub(super) trace: u128,
    pub(super) id: u64,
    /// The caller's `tracestate`.
    pub(super) state: Option<Arc<str>>,
    /// Zero for none.
    pub(super) parent: u64,
    pub(super) name: Cow<'static, str>,
    pub(super) is_server: bool,
    /// In Unix nanoseconds.
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) attributes: Vec<Attribute>,
    pub(super) has_failed: bool,
}

/// Encodes one export request. `resource` has the attributes that describe this process.
pub(super) fn encode(resource: &[(String, AttributeValue)], spans: &[SpanRecord]) -> Vec<u8> {
    let mut request = Protobuf::default();
    // The numbers are protobuf fields: resource_spans (1) { resource (1) { attributes (1) }, scope_spans (2) { scope (1), spans (2) } }.
    request.message(1, |resource_spans| {
        resource_spans.message(1, |out| out.attributes(1, resource));
        resource_spans.message(2, |scope_spans| {
            scope_spans.message(1, |scope| scope.bytes(1, b"outrigger"));
            spans.iter().for_each(|span| scope_spans.message(2, |out| out.span(span)));
        });
    });
    request.0
}

/// The spans that a collector rejected from a batch that it answered with success.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PartialSuccess {
    pub(super) rejected_spans: u64,
    pub(super) message: String,
}

impl PartialSuccess {
    /// Decodes an `ExportTraceServiceResponse`. A malformed response counts as rejecting nothing.
    pub(super) fn decode(response: &[u8]) -> Self {
        let mut found = Self::default();
        for field in fields(response) {
            let (1, FieldValue::Bytes(partial)) = field else { continue };
            for field in fields(partial) {
                match field {
                    (1, FieldValue::Number(count)) if count.cast_signed() >= 0 => found.rejected_spans = count,
                    (2, FieldValue::Bytes(text)) => found.message = String::from_utf8_lossy(text).into_owned(),
                    _ => {}
                }
            }
        }
        found
    }
}

enum FieldValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    Fixed,
}

/// The fields of a message with their numbers, up to the first that is malformed.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u64, FieldValue<'_>)> {
    std::iter::from_fn(move || {
        let tag = take_varint(&mut message)?;
        let value = match (tag & 7) as u8 {
            VARINT => FieldValue::Number(take_varint(&mut message)?),
            DELIMITED => {
                let length = usize::try_from(take_varint(&mut message)?).ok()?;
                FieldValue::Bytes(message.split_off(..length)?)
            }
            FIXED_64 => message.split_off(..8).map(|_| FieldValue::Fixed)?,
            FIXED_32 => message.split_off(..4).map(|_| FieldValue::Fixed)?,
            _ => return None,
        };
        Some((tag >> 3, value))
    })
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let last = bytes.iter().take(10).position(|byte| *byte < 0x80)?;
    Some(bytes.split_off(..=last)?.iter().rev().fold(0, |number, byte| (number << 7) | u64::from(byte & 0x7f)))
}

/// A message that is being written. All its fields have numbers below 16, so each tag is one byte.
#[derive(Default)]
struct Protobuf(Vec<u8>);

impl Protobuf {
    fn span(&mut self, span: &SpanRecord) {
        self.bytes(1, &span.trace.to_be_bytes());
        self.bytes(2, &span.id.to_be_bytes());
        if let Some(state) = &span.state {
            self.bytes(3, state.as_bytes());
        }
        if span.parent != 0 {
            self.bytes(4, &span.parent.to_be_bytes());
        }
        self.bytes(5, span.name.as_bytes());
        self.number(6, if span.is_server { KIND_SERVER } else { KIND_INTERNAL });
        self.time(7, span.start);
        self.time(8, span.end);
        self.attributes(9, &span.attributes);
        if span.has_failed {
            self.message(15, |status| status.number(3, STATUS_ERROR));
        }
    }

    fn attributes(&mut self, field: u8, attributes: &[(impl AsRef<str>, AttributeValue)]) {
        for (name, value) in attributes {
            self.message(field, |pair| {
                pair.bytes(1, name.as_ref().as_bytes());
                pair.message(2, |any| match value {
                    AttributeValue::Text(text) => any.bytes(1, text.as_bytes()),
                    AttributeValue::Number(number) => any.number(3, *number),
                });
            });
        }
    }

    fn message(&mut self, field: u8, write: impl FnOnce(&mut Self)) {
        let mut inner = Self::default();
        write(&mut inner);
        self.bytes(field, &inner.0);
    }

    fn bytes(&mut self, field: u8, bytes: &[u8]) {
        self.0.push(field << 3 | DELIMITED);
        self.varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    fn number(&mut self, field: u8, number: u64) {
        self.0.push(field << 3 | VARINT);
        self.varint(number);
    }

    fn time(&mut self, field: u8, nanos: u64) {
        self.0.push(field << 3 | FIXED_64);
        self.0.put_u64_le(nanos);
    }

    fn varint(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.0.push(number as u8);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_fields_are_skipped_and_a_truncated_response_rejects_nothing() {
        let mut answer = Protobuf::default();
        answer.time(7, 1);
        answer.message(1, |partial| {
            partial.number(1, 300);
            partial.bytes(9, b"new");
            partial.bytes(2, b"too old");
        });
        assert_eq!(
            PartialSuccess::decode(&answer.0),
            PartialSuccess { rejected_spans: 300, message: "too old".into() }
        );
        for length in 0..answer.0.len() {
            assert_eq!(PartialSuccess::decode(&answer.0[..length]), PartialSuccess::default());
        }
        assert_eq!(PartialSuccess::decode(&[0xff; 32]), PartialSuccess::default());
    }
}
