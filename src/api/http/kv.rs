//! `/v1/kv`: one key, and lists of keys.
//!
//! A path is split before it is percent-decoded, and everything after the namespace is the key. Slashes, empty segments and dots in the key
//! have no special meaning.
//!
//! A key takes `GET`, `HEAD`, `PUT` and `DELETE`, and its version (`upd`) is its `ETag`. A path without a key lists a shard or an org.
//! Strings travel as raw bytes, and collections as JSON. A large collection is *paged*: its key's row holds only the head of a tree of
//! rows. Single-key requests go through `Shared`, the state of all connections, which hands those on hot (contended) keys to the executor.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{ALLOW, CONTENT_TYPE, ETAG};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::accept;
use super::conditions::{Conditions, ReadVerdict};
use super::entries::{self, ListEntry, Placeholder};
use super::format::{Blob, Format};
use super::request::{self, Options, PutOptions};
use super::typed::{self, IN_PORTIONS, JSON_TIMES_MAX, JsonView, TYPE};
use crate::api::access::Want;
use crate::api::access::caller::Caller;
use crate::api::error::{ApiError, date};
use crate::api::execution::command::{Address, Consistency, Get, List, Scope, Write};
use crate::api::execution::list::{FullListing, PAGE_KEYS_DEFAULT, PAGE_KEYS_MAX};
use crate::api::execution::pages::{ASSEMBLED_BYTES_MAX, Destination, Upload};
use crate::api::execution::service::not_blind;
use crate::api::resp::Shared;
use crate::clock::ClockOffset;
use crate::collections;
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::store::{Item, ListQuery};
use crate::types::{Ballot, Expiry, Key, Org, ShardId, Value, ValueType};

/// When the value expires. HTTP's own `Expires` is about copies in caches.
const EXPIRES: HeaderName = HeaderName::from_static("outrigger-expires");
const KEY_PATH: &str = "/v1/kv/{org}/{namespace}/{key}";
const NDJSON: &str = "application/x-ndjson";

/// Every request under `/v1/kv`.
pub(super) async fn handle(
    caller: Caller,
    Extension(shared): Extension<Arc<Shared>>,
    request: Request,
) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    let mut parts = head.uri.path().strip_prefix("/v1/kv/").unwrap_or_default().splitn(3, '/');
    let org = parts.next().filter(|org| !org.is_empty());
    let org = org.ok_or_else(|| ApiError::NotFound(format!("want {KEY_PATH}")))?;
    let org = Org::parse(&request::decoded(org)?)?;
    match (parts.next().filter(|namespace| !namespace.is_empty()), parts.next()) {
        (None, Some(key)) if !key.is_empty() => {
            Err(ApiError::Invalid(format!("the namespace is empty: want {KEY_PATH}")))
        }
        (None, _) => list(&caller, Scope::Org(org), &head).await,
        (Some(namespace), key) => {
            let shard = ShardId::parse(org.as_str(), &request::decoded(namespace)?)?;
            let Some(key) = key else { return list(&caller, Scope::Shard(shard), &head).await };
            let key = request::decoded(key)?;
            let key = Key::parse_bytes(key.as_bytes(), caller.config().key_bytes_max)?;
            one_key(&caller, &shared, Address { shard, key }, &head, body).await
        }
    }
}

async fn one_key(
    caller: &Caller,
    shared: &Arc<Shared>,
    at: Address,
    head: &Parts,
    body: Body,
) -> Result<Response, ApiError> {
    match head.method {
        Method::GET | Method::HEAD => get(caller, shared, at, head).await,
        Method::PUT => put(caller, shared, at, head, body).await,
        Method::DELETE => delete(caller, shared, at, head).await,
        ref method => Ok(other_method(method, "a key", "GET,HEAD,PUT,DELETE")),
    }
}

/// Responds to a method that `what` does not support: 204 for `OPTIONS`, otherwise 405. Both list the allowed methods.
pub(super) fn other_method(method: &Method, what: &str, allowed: &'static str) -> Response {
    let mut response = if *method == Method::OPTIONS {
        StatusCode::NO_CONTENT.into_response()
    } else {
        let allowed = allowed.replace(',', ", ");
        ApiError::MethodNotAllowed(format!("{method} of {what}: want one of {allowed}")).into_response()
    };
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    response
}

async fn get(caller: &Caller, shared: &Arc<Shared>, at: Address, head: &Parts) -> Result<Response, ApiError> {
    let options: Options = request::query(&head.uri)?;
    let (consistency, timeout) = (options.read_consistency()?, options.timeout(caller)?);
    let conditions = Conditions::of(&head.headers)?;
    let not_found = ApiError::NotFound(format!("key {:?} has no value in {}", at.key, at.shard));
    let org = at.shard.org.clone();
    let get = Get { at, consistency, timeout };
    // `share` reserves the value's bytes in the memory pool for replies, until they are sent.
    let (mut row, mut share) = shared.get_to_send(caller, get.clone()).await?;
    // Read a paged collection's pages only if its value will be sent. Reserve the memory for it first.
    let needs_pages = |row: &mut Row| {
        row.value.is_paged() && head.method == Method::GET && conditions.of_read(row.upd) == ReadVerdict::SendValue
    };
    if let Some(paged) = row.take_if(needs_pages) {
        let bytes = collections::stored_bytes(&paged.value).min(ASSEMBLED_BYTES_MAX);
        share.resize_by(bytes, &caller.deadline(caller.timeout(timeout))).await?;
        row = Box::pin(caller.assemble(get, paged)).await?;
    }
    let mut row = row.ok_or(not_found)?;
    // `shown` converts the cluster's time to a date.
    let expires = row.value.expires().map(|expires| caller.clock_offset().shown(expires));
    let mut response = match conditions.of_read(row.upd) {
        ReadVerdict::Failed => return Err(ApiError::ConditionFailed { current: Some(row.upd) }),
        ReadVerdict::NotModified => StatusCode::NOT_MODIFIED.into_response(),
        // A `HEAD` request. The `Content-Length` is unknown without reading the pages, so use a streamed body, which has none.
        ReadVerdict::SendValue if row.value.is_paged() => {
            let nothing = Body::from_stream(futures_util::stream::empty::<Result<Bytes, Infallible>>());
            ([(CONTENT_TYPE, "application/json"), (TYPE, row.value.value_type().name())], nothing).into_response()
        }
        ReadVerdict::SendValue if row.value.is_collection() => {
            JsonView::new(caller, &org).show(&mut row.value).await?;
            ([(CONTENT_TYPE, "application/json"), (TYPE, row.value.value_type().name())], row.value.into_bytes())
                .into_response()
        }
        ReadVerdict::SendValue => {
            ([(CONTENT_TYPE, "application/octet-stream")], share.kept_by(row.value.into_bytes())).into_response()
        }
    };
    set_etag(response.headers_mut(), row.upd);
    let expires = expires.and_then(date);
    if let Some(expires) = expires.and_then(|time| HeaderValue::from_str(&time).ok()) {
        response.headers_mut().insert(EXPIRES, expires);
    }
    Ok(response)
}

async fn put(
    caller: &Caller,
    shared: &Arc<Shared>,
    at: Address,
    head: &Parts,
    body: Body,
) -> Result<Response, ApiError> {
    let options: PutOptions = request::query(&head.uri)?;
    let kind = typed::kind_of_put(options.kind, &head.headers)?;
    let (options, lifetime) = options.parts();
    let (consistency, timeout) = (options.write_consistency()?, options.timeout(caller)?);
    let condition = Conditions::of(&head.headers)?.of_write();
    check_blind(consistency, &condition)?;
    let expires = lifetime.expires(caller)?;
    // Check before the body takes up memory.
    caller.check(Want::Write(&at.shard))?;
    let max = caller.config().value_bytes_max;
    // A collection arrives as JSON, which is longer than its stored form, and it may be too large for one value.
    let body_max = if kind.is_string() { max } else { ASSEMBLED_BYTES_MAX.max(JSON_TIMES_MAX * max) };
    let sent = request::body(caller, body, body_max, "the value").await.map_err(|why| match why {
        ApiError::TooLarge(why) if kind.is_string() => {
            ApiError::TooLarge(format!("{why} by store.value_size_max; split it, or raise that on all nodes"))
        }
        ApiError::TooLarge(why) => ApiError::TooLarge(format!("{why}; {IN_PORTIONS}")),
        why => why,
    })?;
    // `_input` keeps the body's memory reserved until the request ends.
    let (value, _input) = if kind.is_string() {
        (Value::from(sent.bytes.clone()), None)
    } else {
        let parse = move |json: &[u8], _: &Caller| typed::parse_large(kind, json, max);
        let (value, input) = Box::pin(sent.parse(caller, &at.shard.org, parse)).await?;
        (value, Some(input))
    };
    // A local write of a collection is refused below, whatever its size.
    if value.as_bytes().len() > max && consistency == Consistency::Quorum {
        // Too large for one write: upload it in chunks under an internal key, and then move it to its key.
        let upload = Upload { shard: at.shard, id: rand::random(), timeout };
        let to = Destination { key: at.key, condition, expires, keeps_expiry: lifetime.keep_ttl };
        return written(&Box::pin(caller.upload_whole(&upload, value, &to)).await?);
    }
    let update = Update { condition, change: lifetime.put(value, expires) };
    let outcome = shared.write(caller, Write { at, update, consistency, timeout }).await?;
    written(&outcome)
}

async fn delete(caller: &Caller, shared: &Arc<Shared>, at: Address, head: &Parts) -> Result<Response, ApiError> {
    let options: Options = request::query(&head.uri)?;
    let (consistency, timeout) = (options.write_consistency()?, options.timeout(caller)?);
    let condition = Conditions::of(&head.headers)?.of_write();
    check_blind(consistency, &condition)?;
    let update = Update { condition, change: Change::Del };
    let outcome = shared.write(caller, Write { at, update, consistency, timeout }).await?;
    written(&outcome)
}

/// Refuses a local write with a condition, before its body is read. A local write must be *blind*: independent of the current value.
fn check_blind(consistency: Consistency, condition: &Condition) -> Result<(), ApiError> {
    if consistency == Consistency::Local && *condition != Condition::Always { Err(not_blind()) } else { Ok(()) }
}

/// The response to a write: 204, with the version if the key now has a value.
pub(super) fn written(outcome: &Outcome) -> Result<Response, ApiError> {
    check(outcome)?;
    let mut response = StatusCode::NO_CONTENT.into_response();
    if let Some(row) = &outcome.after {
        set_etag(response.headers_mut(), row.upd);
    }
    Ok(response)
}

/// Turns the outcome of a write that was not applied into an error.
pub(super) fn check(outcome: &Outcome) -> Result<(), ApiError> {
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

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ListOptions {
    #[serde(default)]
    prefix: String,
    after: Option<String>,
    limit: Option<usize>,
    #[serde(default)]
    keys_only: bool,
    /// Leaves the values out as `keys_only` does, but includes their type and expiry.
    #[serde(default)]
    describe: bool,
    consistency: Option<String>,
    timeout: Option<String>,
}

/// Lists the keys of a shard or an org: one page as JSON, or all of them as newline-delimited JSON if `Accept` prefers that.
async fn list(caller: &Caller, scope: Scope, head: &Parts) -> Result<Response, ApiError> {
    if !matches!(head.method, Method::GET | Method::HEAD) {
        return Ok(other_method(&head.method, &format!("a list (a key is at {KEY_PATH})"), "GET,HEAD"));
    }
    let options: ListOptions = request::query(&head.uri)?;
    if request::consistency(options.consistency.as_deref(), Consistency::Local)? == Consistency::Quorum {
        let why = "lists are of this node's copy; consistency=quorum is not supported, read the keys one by one";
        return Err(ApiError::NotSupported(why.to_owned()));
    }
    let timeout = caller.timeout(request::timeout(options.timeout.as_deref(), caller)?);
    let after = options.after.filter(|after| !after.is_empty());
    let list = List {
        scope,
        prefix: options.prefix,
        after: after.map(|after| Key::parse(&after)).transpose()?,
        limit: options.limit.unwrap_or(PAGE_KEYS_DEFAULT),
        keys_only: options.keys_only && !options.describe,
    };
    if !(1..=PAGE_KEYS_MAX).contains(&list.limit) {
        return Err(ApiError::Invalid(format!("limit={} is out of range: want 1 to {PAGE_KEYS_MAX}", list.limit)));
    }
    let is_stream = accept::preferred(&head.headers, &[("application/json", false), (NDJSON, true)]);
    if is_stream.unwrap_or(false) {
        if options.describe {
            return Err(ApiError::Invalid(format!("describe=true is for pages: ask without Accept: {NDJSON}")));
        }
        return Ok(accept::varying(stream(caller, list, options.limit).await?));
    }
    let scope = list.scope.clone();
    let page = tokio::time::timeout(timeout, caller.list(list));
    let listing = page.await.map_err(|_| caller.late(&scope, timeout))??;
    let (Scope::Org(org) | Scope::Shard(ShardId { org, .. })) = &scope;
    let mut share = caller.answer_share(org);
    share.resize(listing.bytes())?;
    let mut view = JsonView::new(caller, org);
    let mut items = Vec::with_capacity(listing.items.len());
    for (_, mut item) in listing.items {
        items.push(if options.describe {
            ItemBody { value: None, ..ItemBody::new(item, caller.clock_offset()) }
        } else {
            view.show_item(&mut item).await?;
            ItemBody::new(item, caller.clock_offset())
        });
    }
    // `entries::answer` writes the items where the `Placeholder` stands.
    Ok(entries::answer(Format::Json, &PageBody { items: Placeholder::default(), next: listing.next }, items, share))
}

/// One row of a list, or one change of it.
#[derive(Debug, Serialize)]
pub(super) struct ItemBody {
    key: Key,
    #[serde(rename = "type", skip_serializing_if = "ValueType::is_string")]
    kind: ValueType,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Blob>,
    /// The number of elements of a paged collection, given instead of its value.
    #[serde(skip_serializing_if = "Option::is_none")]
    length: Option<usize>,
    /// The row's version.
    upd: Ballot,
    /// In Unix nanoseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<Expiry>,
    /// Why a key was deleted, if not because a client said so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reason: Option<&'static str>,
}

/// One page of a list.
#[derive(Debug, Serialize)]
struct PageBody {
    items: Placeholder,
    next: Option<Key>,
}

impl ListEntry for ItemBody {
    fn value(&mut self) -> Option<&mut Blob> {
        self.value.as_mut()
    }
}

impl ItemBody {
    /// Builds the body of an item that has passed through a [`JsonView`].
    pub(super) fn new(item: Item, clock_offset: ClockOffset) -> Self {
        let expires = item.value.as_ref().and_then(Value::expires).map(|expires| clock_offset.shown(expires));
        let kind = item.value.as_ref().map(Value::value_type).unwrap_or_default();
        let paged = item.value.as_ref().filter(|value| value.is_paged());
        let length = paged.map(|head| collections::len_of(head).unwrap_or_default());
        let value = item.value.filter(|_| length.is_none()).map(|value| Blob(value.into_bytes()));
        Self { key: item.key, kind, value, length, upd: item.upd, expires, reason: None }
    }
}

pub(super) fn json(body: &impl Serialize) -> Response {
    match serde_json::to_vec(body) {
        Ok(bytes) => ([(CONTENT_TYPE, "application/json")], bytes).into_response(),
        Err(why) => {
            let detail = format!("the answer cannot be written as JSON: {why}");
            ApiError::Internal { detail, written: crate::api::error::Written::No }.into_response()
        }
    }
}

/// Streams every row as a line of JSON, from one snapshot of each shard. After the first rows, a failure (such as a client that reads too
/// slowly) is reported as a problem in the last line.
async fn stream(caller: &Caller, list: List, rows_max: Option<usize>) -> Result<Response, ApiError> {
    let rows_max = rows_max.unwrap_or(usize::MAX);
    let query = ListQuery { prefix: list.prefix, after: list.after, keys_only: list.keys_only };
    let (Scope::Org(org) | Scope::Shard(ShardId { org, .. })) = list.scope.clone();
    let mut whole = ShownRows { rows: caller.whole(list.scope, query, rows_max).await?, caller: caller.clone(), org };
    // The first rows decide on the status.
    let (first, clock_offset) = (whole.next().await?, caller.clock_offset());
    // The state is the rows to send next, their source, and how many rows may still be sent. `None` ends the stream.
    let pieces = futures_util::stream::unfold(Some((Ok(first), whole, rows_max)), move |state| async move {
        let (rows, mut whole, mut rows_left) = state?;
        let mut rows = match rows {
            Ok(rows) => rows?,
            Err(error) => return Some((Ok::<_, Infallible>(last_line(&error)), None)),
        };
        rows.truncate(rows_left);
        rows_left -= rows.len();
        let piece = lines(rows, clock_offset);
        let state = if rows_left > 0 { Some((whole.next().await, whole, rows_left)) } else { None };
        Some((Ok(piece), state))
    });
    Ok(([(CONTENT_TYPE, NDJSON)], Body::from_stream(pieces)).into_response())
}

/// The rows of a stream, with their collections as JSON.
struct ShownRows {
    rows: FullListing,
    caller: Caller,
    org: Org,
}

impl ShownRows {
    async fn next(&mut self) -> Result<Option<Vec<Item>>, ApiError> {
        let Some(mut items) = self.rows.next().await? else { return Ok(None) };
        let mut view = JsonView::new(&self.caller, &self.org);
        for item in &mut items {
            view.show_item(item).await?;
        }
        Ok(Some(items))
    }
}

/// An error as the last line of a stream.
fn last_line(error: &ApiError) -> Bytes {
    let mut line = serde_json::to_vec(&error.problem()).unwrap_or_default();
    line.push(b'\n');
    Bytes::from(line)
}

fn lines(rows: Vec<Item>, clock_offset: ClockOffset) -> Bytes {
    let mut out = BytesMut::new();
    for row in rows {
        // Writing into a growing buffer cannot fail, and every key is text.
        let _ = serde_json::to_writer((&mut out).writer(), &ItemBody::new(row, clock_offset));
        out.put_u8(b'\n');
    }
    out.freeze()
}
