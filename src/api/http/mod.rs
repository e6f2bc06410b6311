//! The HTTP dialect: HTTP/1.1 with raw bytes as values, and RFC 9457 problems as errors.
//!
//! `serve` runs one connection on hyper. Each request passes `measure` (metrics and tracing), `route` (back-pressure, the token, and the
//! checks against foreign web pages), and the `router`, whose handlers are in the files of this folder. This file also turns an `ApiError`
//! into a response.

mod accept;
mod backup;
mod batch;
mod browsers;
mod conditions;
mod entries;
mod format;
mod heads;
mod kv;
mod locks;
mod node;
mod page;
mod request;
mod rules;
mod spans;
mod txn;
mod typed;
mod unread;
mod uploads;
mod watch;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{FromRequestParts, Request};
use axum::http::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, delete, get, post, put};
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use self::heads::{ErrorRewritingStream, Traffic, counted};
use super::access::caller::Caller;
use super::admission::backlog::Backlog;
use super::error::{ApiError, RETRY_AFTER_SECONDS, Written};
use super::execution::executor::Executor;
use super::metrics::Class;
use crate::token::TokenDigest;
use crate::traces;

/// How long a client may take to send a request's head, and how long a connection without a request stays open.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest head of a request: request line and headers, in bytes.
const HEAD_BYTES_MAX: usize = 256 * 1024;
/// The most headers of a request. This is hyper's own limit.
const HEADERS_MAX: usize = 100;
/// The longest target of a request, in bytes. This is hyper's own limit. A percent-encoded key has to fit.
const TARGET_BYTES_MAX: usize = 65_534;
/// All requests and answers, for programs that write clients.
const OPENAPI: &str = include_str!("openapi.json");
/// The prefix of a token in the `Authorization` header.
const BEARER: &[u8] = b"Bearer ";
/// Marks an answer that was to be fresh, and came from this node's copy because no majority was in reach.
const STALE: &str = "outrigger-stale";

/// One router for all connections, because it takes tens of kilobytes.
static ROUTER: LazyLock<TowerToHyperService<Router>> = LazyLock::new(|| TowerToHyperService::new(router()));

/// Why a connection ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HttpEnd {
    /// Both sides are done, or the client is gone.
    Done,
    /// The client was sent an error because its request is malformed, or because it sends too much and reads nothing. There may still be
    /// unread input.
    Unread,
}

/// Whether a request that begins with these bytes is one by which operators look at the cluster or change it.
pub(super) fn is_for_operators(first_bytes: &[u8]) -> bool {
    const PREFIXES: [&[u8]; 4] = [b"/v1/cluster", b"/v1/shards", b"/v1/scrub", b"/v1/backup"];
    let target = first_bytes.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
    PREFIXES.iter().any(|prefix| target.starts_with(prefix))
}

/// Serves one connection until either side ends it, or only one request without `keep_alive`.
pub(super) async fn serve<S>(
    stream: &mut S,
    caller: Caller,
    executor: Arc<Executor>,
    backlog: Arc<Backlog>,
    keep_alive: bool,
) -> HttpEnd
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    let traffic = Arc::new(Traffic::default());
    // The wrapper replaces hyper's own bare responses to malformed requests with this API's errors (`heads.rs`).
    let mut tap = ErrorRewritingStream::new(stream, Arc::clone(&traffic), caller.input_reservation());
    let service = service_fn(|mut request: Request<Incoming>| {
        // For requests that go to the executor.
        request.extensions_mut().insert(Arc::clone(&executor));
        counted(Arc::clone(&traffic), measure(caller.with_marked_fallback(), Arc::clone(&backlog), request))
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .half_close(true)
        .keep_alive(keep_alive)
        .serve_connection(TokioIo::new(&mut tap), service);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "an HTTP connection ended early");
    }
    let Some(refusal) = tap.refusal() else {
        return if backlog.is_abandoned() { HttpEnd::Unread } else { HttpEnd::Done };
    };
    caller.metrics().http.requests.increment(1);
    caller.metrics().http.count_error(refusal.row().label);
    // hyper has not flushed if the error response is not its own.
    let _ = tap.flush().await;
    HttpEnd::Unread
}

fn router() -> Router {
    Router::new()
        .route("/v1/kv", any(kv::handle))
        .route("/v1/kv/{*rest}", any(kv::handle))
        .route("/v1/batch/{org}/{ns}", post(batch::handle))
        .route("/v1/txn/{org}/{ns}", post(txn::handle))
        .route("/v1/uploads/{org}/{ns}/{id}", post(uploads::add).put(uploads::finish).delete(uploads::discard))
        .route("/v1/locks/{*rest}", any(locks::handle))
        .route("/v1/backup", get(backup::list))
        .route("/v1/backup/{org}/{ns}", get(backup::copy))
        .route("/v1/watch/{*rest}", get(watch::handle))
        .route("/v1/orgs", get(node::orgs))
        .route("/v1/shards", get(node::shards))
        .route("/v1/shards/{org}/{ns}", delete(node::clear))
        .route("/v1/shards/{org}/{ns}/checkpoint", post(node::checkpoint))
        .route("/v1/shards/{org}/{ns}/scrub", post(node::scrub_one))
        .route("/v1/scrub", get(node::scrubbing).post(node::scrub))
        .route("/v1/cluster", get(node::cluster))
        .route("/v1/cluster/health", get(node::health))
        .route("/v1/cluster/voters/{node}", put(node::add).delete(node::remove))
        .route("/v1/cluster/voters/{node}/replace", post(node::replace))
        .route("/v1/cluster/replication-factor", put(node::factor))
        .route("/v1/cluster/pins/{org}/{ns}", put(node::pin).delete(node::unpin))
        .route("/v1/cluster/recover", post(node::recover))
        .route("/v1/openapi.json", get(async || ([(CONTENT_TYPE, "application/json")], OPENAPI)))
        .fallback(no_route)
        .method_not_allowed_fallback(no_method)
        .layer(middleware::from_fn(rules::enforce))
        .layer(middleware::from_fn(unread::discard))
        // Makes routes of the handlers now, and not for each request.
        .with_state(())
}

/// Extracts the caller, with the token that the request presents.
impl FromRequestParts<()> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(head: &mut Parts, (): &()) -> Result<Self, ApiError> {
        let unknown = || ApiError::Internal { detail: "the request has no caller".to_owned(), written: Written::No };
        head.extensions.remove().ok_or_else(unknown)
    }
}

/// The token of `Authorization: Bearer TOKEN` (RFC 6750), or `None` for another scheme.
fn bearer(header: &HeaderValue) -> Option<TokenDigest> {
    let (scheme, token) = header.as_bytes().split_at_checked(BEARER.len())?;
    scheme.eq_ignore_ascii_case(BEARER).then(|| TokenDigest::of(token.trim_ascii()))
}

async fn no_route(request: Request) -> Response {
    match (request.method(), request.uri().path()) {
        (&Method::OPTIONS, "*") => StatusCode::NO_CONTENT.into_response(),
        (_, path @ ("/metrics" | "/livez" | "/readyz" | "/status.json")) => {
            ApiError::NotFound(format!("there is nothing at {path} here: ask the node's admin port (admin.listen)"))
                .into_response()
        }
        (_, path) => ApiError::NotFound(format!("there is nothing at {path}")).into_response(),
    }
}

/// On routes with a separate handler for each method, the router adds `Allow`.
async fn no_method(request: Request) -> Response {
    match request.method() {
        &Method::OPTIONS => StatusCode::NO_CONTENT.into_response(),
        method => {
            ApiError::MethodNotAllowed(format!("{method} is not a method of {}", request.uri().path())).into_response()
        }
    }
}

/// Routes a request, but only once the client's buffered replies are below the limits. A stuck client gets an error and is disconnected. A
/// read is cancelled if its client disconnects.
async fn route(caller: &Caller, backlog: Arc<Backlog>, mut request: Request<Incoming>) -> Result<Response, Infallible> {
    if let Err(why) = backlog.wait_below_limit().await {
        return Ok(([(CONNECTION, "close")], why).into_response());
    }
    // The connection's caller, with the token that this request presents.
    let token = request.headers().get(AUTHORIZATION).and_then(bearer);
    let request_caller = caller.with_token(token);
    if request_caller.client_probe().is_over_tcp() {
        let port = caller.service().port_http();
        // The page is the key browser. A link from any site may lead to it: it holds no data, and changes nothing by itself.
        if port.has_key_browser && page::matches_request(&request) {
            return Ok(browsers::check_host(request.headers(), port).map(|()| page::answer()).into_response());
        }
        if !request_caller.has_known_token() {
            if !port.needs_no_token {
                return Ok(token_needed_error(token.is_some()).into_response());
            }
            if let Err(why) = browsers::check(request.headers(), port, caller.client_probe().is_over_tls()) {
                return Ok(why.into_response());
            }
        }
    }
    request.extensions_mut().insert(request_caller);
    if !request.method().is_safe() {
        return ROUTER.call(request).await;
    }
    caller
        .client_probe()
        .unless_disconnected(ROUTER.call(request))
        .await
        .unwrap_or_else(|left| Ok(left.into_response()))
}

/// Whatever the rules allow to anyone: an application that fetches URLs for its users can be made to fetch from this port.
fn token_needed_error(has_token: bool) -> ApiError {
    let ways_out =
        "send a token of the rules of [access], use the Unix socket, or set [socket] http_without_token = true";
    if has_token {
        ApiError::TokenUnknown(format!("HTTP on the TCP port takes a token, and this one is unknown here: {ways_out}"))
    } else {
        ApiError::TokenNeeded(format!("HTTP on the TCP port takes a token: {ways_out}"))
    }
}

/// Counts and times every request. While the node drains, asks the client to close the connection, so that the client goes elsewhere before
/// the node closes it. Marks stale answers here, so that a 404, 304 or 412 has the mark too.
async fn measure(caller: Caller, backlog: Arc<Backlog>, request: Request<Incoming>) -> Result<Response, Infallible> {
    let metrics = &caller.metrics().http;
    let class = class_of(request.method(), request.uri().path());
    let started = caller.monotonic();
    metrics.requests.increment(1);
    let span = spans::begin(&caller, &request);
    let parent = span.as_ref().map(|span| span.as_parent().clone());
    let mut response = traces::within(parent, pin!(route(&caller, backlog, request))).await?;
    if caller.is_draining() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    if caller.fallback().is_marked_stale() {
        response.headers_mut().insert(STALE, HeaderValue::from_static("true"));
    }
    metrics.seconds(class).record(caller.monotonic().saturating_sub(started));
    let error = response.extensions().get().map(|Label(label)| *label);
    if let Some(label) = error {
        metrics.count_error(label);
    }
    if let Some(span) = span {
        spans::end(span, response.status(), error);
    }
    Ok(response)
}

fn class_of(method: &Method, path: &str) -> Class {
    match *method {
        Method::GET | Method::HEAD if path.starts_with("/v1/kv/") => Class::Read,
        Method::PUT | Method::DELETE if !path.starts_with("/v1/shards/") => Class::Write,
        _ => Class::Other,
    }
}

/// The metric label of an error response.
#[derive(Debug, Clone, Copy)]
struct Label(&'static str);

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let row = self.row();
        let body = serde_json::to_vec(&self.problem()).unwrap_or_default();
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = row.status;
        response.extensions_mut().insert(Label(row.label));
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if row.status == StatusCode::UNAUTHORIZED {
            // RFC 6750, section 3: at least one parameter, and an error only where a token was shown.
            let challenge = match self {
                Self::TokenUnknown(_) => r#"Bearer realm="outrigger", error="invalid_token""#,
                _ => r#"Bearer realm="outrigger""#,
            };
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
        if row.retry_after {
            headers.insert(RETRY_AFTER, HeaderValue::from(RETRY_AFTER_SECONDS));
        }
        if let Self::ConditionFailed { current: Some(upd) } = self {
            kv::set_etag(headers, upd);
        }
        response
    }
}

/// An error as a raw HTTP response, for a connection without an HTTP server. `date` is the `Date` header line, which is optional from
/// status 500 on.
pub(super) fn raw_answer(error: &ApiError, date: Option<&str>) -> Bytes {
    let row = error.row();
    let body = serde_json::to_string(&error.problem()).unwrap_or_default();
    let retry_after = if row.retry_after { format!("retry-after: {RETRY_AFTER_SECONDS}\r\n") } else { String::new() };
    let date = date.map_or_else(String::new, |date| format!("{date}\r\n"));
    Bytes::from(format!(
        "HTTP/1.1 {} {}\r\ncontent-type: application/problem+json\r\n{date}{retry_after}connection: close\r\ncontent-length: {}\r\n\r\n{body}",
        row.status.as_str(),
        row.status.canonical_reason().unwrap_or_default(),
        body.len(),
    ))
}
