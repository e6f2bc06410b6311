//! The span of an HTTP request, by OpenTelemetry's conventions. It ends when the response's status and headers are ready.

use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode};

use crate::api::access::caller::Caller;
use crate::traces::TraceSpan;

/// A span is named after one of these routes. The rest of the path is left out, because it contains keys.
const ROUTES: [&str; 11] = [
    "/v1/kv",
    "/v1/batch",
    "/v1/txn",
    "/v1/uploads",
    "/v1/locks",
    "/v1/watch",
    "/v1/backup",
    "/v1/orgs",
    "/v1/shards",
    "/v1/scrub",
    "/v1/cluster",
];
const METHODS: [&str; 6] = ["GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS"];

/// Starts the request's span, within the client's trace if the headers name one. `None` if the request is not traced.
pub(super) fn begin<B>(caller: &Caller, request: &Request<B>) -> Option<TraceSpan> {
    let (tracer, headers) = (caller.tracer()?, request.headers());
    let state = headers.get_all("tracestate").iter().map(HeaderValue::as_bytes);
    let mut span = tracer.request(headers.get("traceparent").map(HeaderValue::as_bytes), state)?;
    let method = METHODS.into_iter().find(|method| request.method() == *method);
    let route = ROUTES.into_iter().find(|route| request.uri().path().starts_with(route));
    span.rename([method.unwrap_or("HTTP")].into_iter().chain(route).collect::<Vec<_>>().join(" "));
    span.set_text("http.request.method", method.unwrap_or("_OTHER"));
    if let Some(route) = route {
        span.set_text("http.route", route);
    }
    Some(span)
}

/// Ends the span. A status below 500 does not mark a server span as failed. `error` is the label of the request's error, if any.
pub(super) fn end(mut span: TraceSpan, status: StatusCode, error: Option<&'static str>) {
    span.set_number("http.response.status_code", status.as_u16().into());
    if let Some(label) = error.filter(|_| status.is_server_error()) {
        span.fail(label);
    }
}
