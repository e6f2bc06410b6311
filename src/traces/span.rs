//! Decides which requests are traced, and records their spans until these end.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use metrics::Counter;
use tokio::sync::mpsc;

use super::context::{TraceParent, trace_state};
use super::otlp::{Attribute, AttributeValue, SpanRecord};
use super::settings::MILLION;
use crate::clock::{Clock, nanos};
use crate::telemetry;

/// Spans that wait to be sent. Each takes some 300 bytes.
const QUEUED_SPANS_MAX: usize = 16_384;
/// The most requests whose traces show one unit of shared work.
const PARENTS_MAX: usize = 64;

/// Begins traces, and takes the spans that have ended. Never waits.
#[derive(Debug)]
pub(crate) struct Tracer {
    clock: Arc<dyn Clock>,
    /// How many of a million requests without a `traceparent` header are traced.
    per_million: u32,
    queue: mpsc::Sender<SpanRecord>,
    overflowed: Counter,
}

impl Tracer {
    pub(super) fn new(clock: Arc<dyn Clock>, per_million: u32) -> (Arc<Self>, mpsc::Receiver<SpanRecord>) {
        let (queue, ended) = mpsc::channel(QUEUED_SPANS_MAX);
        let overflowed = metrics::counter!(telemetry::SPANS_DROPPED, "reason" => "full");
        (Arc::new(Self { clock, per_million, queue, overflowed }), ended)
    }

    /// The span of a request, if it is sampled: as its `traceparent` says, or at random if it has none.
    pub(crate) fn request<'a>(
        self: &Arc<Self>,
        traceparent: Option<&[u8]>,
        tracestate: impl IntoIterator<Item = &'a [u8]>,
    ) -> Option<TraceSpan> {
        // `caller` is the id of the client's span, or 0 if the trace begins here.
        let (trace, caller) = match traceparent.and_then(TraceParent::parse) {
            Some(parent) => parent.is_sampled.then_some((parent.trace, parent.span))?,
            None if rand::random_range(0..MILLION) < self.per_million => (rand::random::<u128>().max(1), 0),
            None => return None,
        };
        // `tracestate` belongs to the caller's trace, so a new trace does not get it.
        let state = (caller != 0).then(|| trace_state(tracestate.into_iter())).flatten().map(Arc::from);
        let now = self.clock.now();
        let origin = now.wall.saturating_sub(nanos(now.monotonic));
        let parent =
            SpanParent { tracer: Arc::clone(self), ids: Arc::new([SpanIds { trace, span: caller, state, origin }]) };
        let mut span = parent.child("");
        span.0.is_server = true;
        Some(span)
    }
}

/// Identifies a span within one trace. `state` is the `tracestate` header that came with the request.
#[derive(Debug, Clone)]
struct SpanIds {
    trace: u128,
    span: u64,
    state: Option<Arc<str>>,
    /// The wall time of the monotonic clock's zero when the request began, so that a step of the wall clock does not distort the trace.
    origin: i64,
}

/// A handle for creating child spans, even after the parent has ended. It may stand for the spans of several requests that share work.
#[derive(Debug, Clone)]
pub(crate) struct SpanParent {
    tracer: Arc<Tracer>,
    ids: Arc<[SpanIds]>,
}

impl SpanParent {
    /// A parent whose children appear under each of these.
    pub(crate) fn merged<'a>(parents: impl Iterator<Item = &'a Self>) -> Option<Self> {
        let mut parents = parents.peekable();
        let tracer = Arc::clone(&parents.peek()?.tracer);
        Some(Self { tracer, ids: parents.flat_map(|parent| parent.ids.iter().cloned()).take(PARENTS_MAX).collect() })
    }

    pub(crate) fn child(&self, name: &'static str) -> TraceSpan {
        let own = |parent: &SpanIds| SpanIds { span: rand::random::<u64>().max(1), ..parent.clone() };
        TraceSpan(Box::new(OpenSpan {
            own: Self { tracer: Arc::clone(&self.tracer), ids: self.ids.iter().map(own).collect() },
            parents: Arc::clone(&self.ids),
            name: name.into(),
            is_server: false,
            started: self.tracer.clock.monotonic(),
            attributes: Vec::new(),
            has_failed: false,
        }))
    }

    /// Counts a child span that was dropped for lack of capacity.
    pub(crate) fn count_dropped(&self) {
        self.tracer.overflowed.increment(1);
    }
}

/// A span. It ends when it is dropped.
#[derive(Debug)]
pub(crate) struct TraceSpan(Box<OpenSpan>);

#[derive(Debug)]
struct OpenSpan {
    /// This span's ids in each trace that it is part of. `parents` has its parent's, in the same order.
    own: SpanParent,
    parents: Arc<[SpanIds]>,
    name: Cow<'static, str>,
    is_server: bool,
    started: Duration,
    attributes: Vec<Attribute>,
    has_failed: bool,
}

impl TraceSpan {
    pub(crate) fn as_parent(&self) -> &SpanParent {
        &self.0.own
    }

    pub(crate) fn rename(&mut self, name: String) {
        self.0.name = name.into();
    }

    pub(crate) fn set_text(&mut self, name: &'static str, text: impl Into<Cow<'static, str>>) {
        self.set(name, AttributeValue::Text(text.into()));
    }

    pub(crate) fn set_number(&mut self, name: &'static str, number: u64) {
        self.set(name, AttributeValue::Number(number));
    }

    /// Marks the span as failed. Takes an error's label and never its message, which may name a key.
    pub(crate) fn fail(&mut self, label: &'static str) {
        self.set_text("error.type", label);
        self.0.has_failed = true;
    }

    fn set(&mut self, name: &'static str, value: AttributeValue) {
        self.0.attributes.retain(|(other, _)| *other != name);
        self.0.attributes.push((name, value));
    }
}

impl Drop for OpenSpan {
    fn drop(&mut self) {
        let tracer = &self.own.tracer;
        let ended = tracer.clock.monotonic();
        for (own, parent) in self.own.ids.iter().zip(self.parents.iter()) {
            let Ok(permit) = tracer.queue.try_reserve() else {
                tracer.overflowed.increment(1);
                continue;
            };
            let date = |at| u64::try_from(own.origin.saturating_add(nanos(at))).unwrap_or_default();
            permit.send(SpanRecord {
                trace: own.trace,
                id: own.span,
                state: own.state.clone(),
                parent: parent.span,
                name: self.name.clone(),
                is_server: self.is_server,
                start: date(self.started),
                end: date(ended),
                attributes: self.attributes.clone(),
                has_failed: self.has_failed,
            });
        }
    }
}
