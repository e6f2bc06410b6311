//! `/v1/kv`: reads and writes of one key. A path without a key is a list (`list.rs`).
//!
//! A path is split before it is percent-decoded, and everything after the namespace is the key. Slashes, empty segments and dots in the key
//! have no special meaning.
//!
//! A key takes `GET`, `HEAD`, `PUT` and `DELETE`, and its version (`upd`) is its `ETag`. Strings travel as raw bytes, and collections as
//! JSON. A large collection is *paged*: its parts are in further rows, which have to be assembled before it is sent.
//!
//! Requests go through the executor, which queues those on contended keys.

mod list;

use std::convert::Infallible;
use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{ALLOW, CONTENT_TYPE, ETAG};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Serialize;

pub(super) use self::list::ItemBody;
use self::list::list;
use super::conditions::{Conditions, ReadVerdict};
use super::request::{self, Options, PutOptions};
use super::typed::{self, JSON_EXPANSION_MAX, JsonConverter, TYPE, UPLOAD_ADVICE};
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::error::{ApiError, date};
use crate::api::execution::command::{Address, ClientGet, Consistency, Scope, Write};
use crate::api::execution::executor::Executor;
use crate::api::execution::pages::{ASSEMBLED_BYTES_MAX, Destination, Upload};
use crate::api::execution::service::local_write_needs_quorum_error;
use crate::collections;
use crate::store::field_expiry::key_expiry;
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::types::{Ballot, Key, Org, ShardId, Value, ValueType};

/// When the value expires. HTTP's own `Expires` is about copies in caches.
const EXPIRES: HeaderName = HeaderName::from_static("outrigger-expires");
const KEY_PATH: &str = "/v1/kv/{org}/{namespace}/{key}";

/// Every request under `/v1/kv`.
pub(super) async fn handle(
    caller: Caller,
    Extension(executor): Extension<Arc<Executor>>,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let mut segments = parts.uri.path().strip_prefix("/v1/kv/").unwrap_or_default().splitn(3, '/');
    let org = segments.next().filter(|org| !org.is_empty());
    let org = org.ok_or_else(|| ApiError::NotFound(format!("want {KEY_PATH}")))?;
    let org = Org::parse(&request::decoded(org)?)?;
    match (segments.next().filter(|namespace| !namespace.is_empty()), segments.next()) {
        (None, Some(key)) if !key.is_empty() => {
            Err(ApiError::Invalid(format!("the namespace is empty: want {KEY_PATH}")))
        }
        (None, _) => list(&caller, Scope::Org(org), &parts).await,
        (Some(namespace), key) => {
            let shard = ShardId::parse(org.as_str(), &request::decoded(namespace)?)?;
            let Some(key) = key else { return list(&caller, Scope::Shard(shard), &parts).await };
            let key = request::decoded(key)?;
            let key = Key::parse_bytes(key.as_bytes(), caller.config().key_bytes_max)?;
            one_key(&caller, &executor, Address { shard, key }, &parts, body).await
        }
    }
}

/// Dispatches a request for one key by its method.
async fn one_key(
    caller: &Caller,
    executor: &Arc<Executor>,
    at: Address,
    parts: &Parts,
    body: Body,
) -> Result<Response, ApiError> {
    match parts.method {
        Method::GET | Method::HEAD => get(caller, executor, at, parts).await,
        Method::PUT => put(caller, executor, at, parts, body).await,
        Method::DELETE => delete(caller, executor, at, parts).await,
        ref method => Ok(method_not_allowed(method, "a key", "GET,HEAD,PUT,DELETE")),
    }
}

/// Responds to a method that `what` does not support: 204 for `OPTIONS`, otherwise 405. Both list the allowed methods.
pub(super) fn method_not_allowed(method: &Method, what: &str, allowed: &'static str) -> Response {
    let mut response = if *method == Method::OPTIONS {
        StatusCode::NO_CONTENT.into_response()
    } else {
        let allowed = allowed.replace(',', ", ");
        ApiError::MethodNotAllowed(format!("{method} of {what}: want one of {allowed}")).into_response()
    };
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    response
}

async fn get(caller: &Caller, executor: &Arc<Executor>, at: Address, parts: &Parts) -> Result<Response, ApiError> {
    let options: Options = request::query(&parts.uri)?;
    let (consistency, timeout) = (options.read_consistency()?, options.timeout(caller)?);
    let conditions = Conditions::of(&parts.headers)?;
    let not_found = ApiError::NotFound(format!("key {:?} has no value in {}", at.key, at.shard));
    let org = at.shard.org.clone();
    let get = ClientGet { at, consistency, timeout, fallback: caller.fallback().clone() };
    // The reservation counts the value's bytes in the memory pool for replies. A string keeps it until it is sent. The JSON of a
    // collection gets a reservation of its own from the `JsonConverter`.
    let (mut row, mut reservation) = executor.get_to_send(caller, get.clone()).await?;
    // Read a paged collection's pages only if its value will be sent. Reserve the memory for it first.
    let needs_pages = |row: &mut Row| {
        row.value.is_paged()
            && parts.method == Method::GET
            && conditions.evaluate_read(row.upd) == ReadVerdict::SendValue
    };
    if let Some(paged) = row.take_if(needs_pages) {
        let bytes = collections::stored_bytes(&paged.value).min(ASSEMBLED_BYTES_MAX);
        reservation.resize_with_deadline(bytes, &caller.deadline(caller.timeout(timeout))).await?;
        row = Box::pin(caller.assemble(get, paged)).await?;
    }
    let mut row = row.ok_or(not_found)?;
    let expires = key_expiry(&row.value).map(|expires| caller.clock_offset().to_date(expires));
    let mut response = match conditions.evaluate_read(row.upd) {
        ReadVerdict::Failed => return Err(ApiError::ConditionFailed { current: Some(row.upd) }),
        ReadVerdict::NotModified => StatusCode::NOT_MODIFIED.into_response(),
        // A `HEAD` request. The `Content-Length` is unknown without reading the pages, so use a streamed body, which has none.
        ReadVerdict::SendValue if row.value.is_paged() => {
            let empty_body = Body::from_stream(futures_util::stream::empty::<Result<Bytes, Infallible>>());
            ([(CONTENT_TYPE, "application/json"), (TYPE, row.value.value_type().name())], empty_body).into_response()
        }
        ReadVerdict::SendValue if row.value.is_collection() => {
            JsonConverter::new(caller, &org).convert(&mut row.value).await?;
            ([(CONTENT_TYPE, "application/json"), (TYPE, row.value.value_type().name())], row.value.into_bytes())
                .into_response()
        }
        ReadVerdict::SendValue => {
            ([(CONTENT_TYPE, "application/octet-stream")], reservation.attach_to(row.value.into_bytes()))
                .into_response()
        }
    };
    set_etag(response.headers_mut(), row.upd);
    if let Some(header) = expires.and_then(date).and_then(|text| HeaderValue::from_str(&text).ok()) {
        response.headers_mut().insert(EXPIRES, header);
    }
    Ok(response)
}

async fn put(
    caller: &Caller,
    executor: &Arc<Executor>,
    at: Address,
    parts: &Parts,
    body: Body,
) -> Result<Response, ApiError> {
    let options: PutOptions = request::query(&parts.uri)?;
    let kind = typed::kind_of_put(options.kind, &parts.headers)?;
    let (options, ttl_options) = options.split();
    let (consistency, timeout) = (options.write_consistency()?, options.timeout(caller)?);
    let condition = Conditions::of(&parts.headers)?.write_condition();
    check_local_write(consistency, &condition)?;
    caller.wait_for_time(consistency).await;
    let expires = ttl_options.expires(caller, consistency)?;
    // Check the permission before the body takes up memory.
    caller.check(Permission::Write(&at.shard))?;
    let value_bytes_max = caller.config().value_bytes_max;
    let received = read_value(caller, body, kind).await?;
    // The body's memory stays reserved until the request ends.
    let (value, _input_reservation) = if kind.is_string() {
        (Value::from(received.bytes.clone()), None)
    } else {
        let parse =
            move |json: &[u8], caller: &Caller| typed::parse_large(kind, json, value_bytes_max, caller.clock_offset());
        let (value, input_reservation) = Box::pin(received.parse(caller, &at.shard.org, parse)).await?;
        (value, Some(input_reservation))
    };
    // A local write is never uploaded in chunks: the service refuses local writes of collections, whatever their size.
    if value.as_bytes().len() > value_bytes_max && consistency == Consistency::Quorum {
        // Too large for one write: upload it in chunks under an internal key, and then move it to its key.
        let upload = Upload { shard: at.shard, id: rand::random(), timeout };
        let destination = Destination { key: at.key, condition, expires, keeps_expiry: ttl_options.keep_ttl };
        return write_response(&Box::pin(caller.upload_whole(&upload, value, &destination)).await?);
    }
    let update = Update { condition, change: ttl_options.to_change(value, expires) };
    let outcome = executor.write(caller, Write { at, update, consistency, timeout }).await?;
    write_response(&outcome)
}

/// Reads the body of a `PUT`. If it is too large, the error says what to do instead.
async fn read_value(caller: &Caller, body: Body, kind: ValueType) -> Result<request::Received, ApiError> {
    let value_bytes_max = caller.config().value_bytes_max;
    // A collection arrives as JSON, which is longer than its stored form, and it may be too large for one value.
    let body_max =
        if kind.is_string() { value_bytes_max } else { ASSEMBLED_BYTES_MAX.max(JSON_EXPANSION_MAX * value_bytes_max) };
    request::body(caller, body, body_max, "the value").await.map_err(|why| match why {
        ApiError::TooLarge(why) if kind.is_string() => {
            ApiError::TooLarge(format!("{why} by store.value_size_max; split it, or raise that on all nodes"))
        }
        ApiError::TooLarge(why) => ApiError::TooLarge(format!("{why}; {UPLOAD_ADVICE}")),
        why => why,
    })
}

async fn delete(caller: &Caller, executor: &Arc<Executor>, at: Address, parts: &Parts) -> Result<Response, ApiError> {
    let options: Options = request::query(&parts.uri)?;
    let (consistency, timeout) = (options.write_consistency()?, options.timeout(caller)?);
    let condition = Conditions::of(&parts.headers)?.write_condition();
    check_local_write(consistency, &condition)?;
    let update = Update { condition, change: Change::Del };
    let outcome = executor.write(caller, Write { at, update, consistency, timeout }).await?;
    write_response(&outcome)
}

/// Refuses a local write with a condition, before its body is read. A local write must be *blind*: independent of the current value.
fn check_local_write(consistency: Consistency, condition: &Condition) -> Result<(), ApiError> {
    if consistency == Consistency::Local && *condition != Condition::Always {
        Err(local_write_needs_quorum_error())
    } else {
        Ok(())
    }
}

/// The response to a write: 204, with the version if the key now has a value.
pub(super) fn write_response(outcome: &Outcome) -> Result<Response, ApiError> {
    check_applied(outcome)?;
    let mut response = StatusCode::NO_CONTENT.into_response();
    if let Some(row) = &outcome.after {
        set_etag(response.headers_mut(), row.upd);
    }
    Ok(response)
}

/// Turns the outcome of a write that was not applied into an error.
pub(super) fn check_applied(outcome: &Outcome) -> Result<(), ApiError> {
    match &outcome.verdict {
        Verdict::Written | Verdict::Unchanged => Ok(()),
        Verdict::ConditionFailed => {
            Err(ApiError::ConditionFailed { current: outcome.before.as_ref().map(|row: &Row| row.upd) })
        }
        Verdict::Invalid(why) => Err(ApiError::Invalid(why.to_string())),
    }
}

/// Writes a version as an entity tag.
pub(super) fn set_etag(headers: &mut HeaderMap, upd: Ballot) {
    if let Ok(tag) = HeaderValue::from_str(&format!("\"{upd}\"")) {
        headers.insert(ETAG, tag);
    }
}

/// A response with `body` as JSON.
pub(super) fn json(body: &impl Serialize) -> Response {
    match serde_json::to_vec(body) {
        Ok(bytes) => ([(CONTENT_TYPE, "application/json")], bytes).into_response(),
        Err(why) => {
            let detail = format!("the answer cannot be written as JSON: {why}");
            ApiError::Internal { detail, written: crate::api::error::Written::No }.into_response()
        }
    }
}
