//! Traces: where the time of a request went, sent to an OpenTelemetry collector. Off by default.
//!
//! ```text
//!   Tracer ─► a request's span ─► within ─► span, current ─► children ─► (dropped) ─► queue ─► export ─► otlp ─► collector
//! ```
//!
//! The `Tracer` begins a request's span. `within` makes it the task's current span, of which `span` begins children. A span is queued when
//! it is dropped. `export.rs` sends the queued spans to the collector, in the OTLP encoding (`otlp.rs`).
//!
//! A request that is not traced has no span, so the code that handles it finds no [`current`] one. The names and attributes of spans hold
//! only fixed words, numbers, and names of nodes and shards, never a key.

mod context;
mod export;
mod otlp;
mod settings;
mod span;

use std::pin::Pin;

pub(crate) use self::export::Exporter;
pub(crate) use self::settings::{CollectorHeaders, CollectorUrl, MILLION, TraceSettings, resource_attributes};
pub(crate) use self::span::{SpanParent, TraceSpan, Tracer};

tokio::task_local! {
    static CURRENT: SpanParent;
}

/// Runs `work` with `parent` as the [`current`] span. Pinned by the caller, so that a large future is not held twice.
pub(crate) async fn within<F: Future>(parent: Option<SpanParent>, work: Pin<&mut F>) -> F::Output {
    match parent {
        None => work.await,
        Some(parent) => CURRENT.scope(parent, work).await,
    }
}

/// The span of the request that this task works for, if that is traced.
pub(crate) fn current() -> Option<SpanParent> {
    CURRENT.try_with(SpanParent::clone).ok()
}

/// Begins a child of the current span.
pub(crate) fn span(name: &'static str) -> Option<TraceSpan> {
    CURRENT.try_with(|parent| parent.child(name)).ok()
}
