//! Spans as the protobuf message `ExportTraceServiceRequest`. Pure.
//!
//! Written by hand: these few fields are stable, and OpenTelemetry's crates would lengthen every first build. The numbers are those of
//! `trace.proto` and `common.proto` in opentelemetry-proto, against which `tests/traces/` reads what a node sends.

use std::borrow::Cow;

use bytes::BufMut;

const VARINT: u8 = 0;
const FIXED_64: u8 = 1;
const DELIMITED: u8 = 2;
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

pub(super) fn encode(resource: &[Attribute], spans: &[SpanRecord]) -> Vec<u8> {
    let mut request = Protobuf::default();
    request.message(1, |resource_spans| {
        resource_spans.message(1, |out| out.attributes(1, resource));
        resource_spans.message(2, |scope_spans| {
            scope_spans.message(1, |scope| scope.bytes(1, b"outrigger"));
            spans.iter().for_each(|span| scope_spans.message(2, |out| out.span(span)));
        });
    });
    request.0
}

/// A message that is being written. All its fields have numbers below 16, so each tag is one byte.
#[derive(Default)]
struct Protobuf(Vec<u8>);

impl Protobuf {
    fn span(&mut self, span: &SpanRecord) {
        self.bytes(1, &span.trace.to_be_bytes());
        self.bytes(2, &span.id.to_be_bytes());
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

    fn attributes(&mut self, field: u8, attributes: &[Attribute]) {
        for (name, value) in attributes {
            self.message(field, |pair| {
                pair.bytes(1, name.as_bytes());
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
