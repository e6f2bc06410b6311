//! `/v1/kv` without a key: lists the keys of a shard or an org.
//!
//! The response is one page as JSON. If `Accept` prefers newline-delimited JSON (NDJSON), all rows are streamed instead, one on each line.
//!
//! Collections are shown as JSON. A *paged* collection, one that is too large for a single row, is listed with its length and no value.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::Method;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};

use super::{KEY_PATH, method_not_allowed};
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;
use crate::api::execution::command::{List, ReadConsistency, Scope};
use crate::api::execution::list::{FullListing, PAGE_KEYS_DEFAULT, PAGE_KEYS_MAX};
use crate::api::http::accept;
use crate::api::http::entries::{self, ListEntry, Placeholder};
use crate::api::http::format::{Blob, Format};
use crate::api::http::request;
use crate::api::http::typed::JsonConverter;
use crate::clock::ClockOffset;
use crate::collections;
use crate::store::field_expiry::key_expiry;
use crate::store::{Item, ListQuery};
use crate::types::{Ballot, Expiry, Key, Org, ShardId, Value, ValueType};

const NDJSON: &str = "application/x-ndjson";

#[derive(Clone, Copy, PartialEq, Eq)]
enum ListFormat {
    Page,
    Stream,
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

/// Checks the query, and responds with a page or a stream.
pub(super) async fn list(caller: &Caller, scope: Scope, parts: &Parts) -> Result<Response, ApiError> {
    if !matches!(parts.method, Method::GET | Method::HEAD) {
        return Ok(method_not_allowed(&parts.method, &format!("a list (a key is at {KEY_PATH})"), "GET,HEAD"));
    }
    let options: ListOptions = request::query(&parts.uri)?;
    let consistency = request::read_consistency(options.consistency.as_deref())?;
    let requested_timeout = request::timeout(options.timeout.as_deref(), caller)?;
    let timeout = caller.timeout(requested_timeout);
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
    let format =
        accept::preferred(&parts.headers, &[("application/json", ListFormat::Page), (NDJSON, ListFormat::Stream)]);
    let is_stream = format == Some(ListFormat::Stream);
    if is_stream && options.describe {
        return Err(ApiError::Invalid(format!("describe=true is for pages: ask without Accept: {NDJSON}")));
    }
    let mut caller = caller.clone();
    if consistency != ReadConsistency::Local {
        // A stream has no timeout unless it names one, so it can wait for the first copy of a large shard.
        let within = if is_stream { requested_timeout.unwrap_or(caller.config().timeout_max) } else { timeout };
        Box::pin(caller.catch_up_to_list(&list, consistency, within)).await?;
    }
    let caller = &caller;
    if is_stream {
        return Ok(accept::with_vary_accept(stream(caller, list, options.limit).await?));
    }
    page(caller, list, timeout, options.describe).await
}

/// Responds with one page. With `describe`, its items have no values.
async fn page(caller: &Caller, list: List, timeout: Duration, describe: bool) -> Result<Response, ApiError> {
    let scope = list.scope.clone();
    let listing = tokio::time::timeout(timeout, caller.list(list))
        .await
        .map_err(|_| caller.list_timeout_error(&scope, timeout))??;
    let (Scope::Org(org) | Scope::Shard(ShardId { org, .. })) = &scope;
    let mut reservation = caller.reply_reservation(org);
    reservation.resize(listing.bytes())?;
    let mut converter = JsonConverter::new(caller, org);
    let mut items = Vec::with_capacity(listing.items.len());
    for (_, mut item) in listing.items {
        items.push(if describe {
            ItemBody { value: None, ..ItemBody::new(item, caller.clock_offset()) }
        } else {
            converter.convert_item(&mut item).await?;
            ItemBody::new(item, caller.clock_offset())
        });
    }
    // The items are written where the `Placeholder` stands.
    Ok(entries::list_response(
        Format::Json,
        &PageBody { items: Placeholder::default(), next: listing.next },
        items,
        reservation,
    ))
}

/// One row of a list, or one change of it.
#[derive(Debug, Serialize)]
pub(in crate::api::http) struct ItemBody {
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
    pub(in crate::api::http) reason: Option<&'static str>,
}

/// One page of a list.
#[derive(Debug, Serialize)]
struct PageBody {
    items: Placeholder,
    next: Option<Key>,
}

impl ItemBody {
    /// Takes the value's bytes out if there are more than `bytes_max`, and leaves an empty value.
    pub(in crate::api::http) fn take_value_larger_than(&mut self, bytes_max: usize) -> Option<Bytes> {
        let Blob(bytes) = self.value.as_mut()?;
        (bytes.len() > bytes_max).then(|| std::mem::take(bytes))
    }

    /// Builds the body of an item. A collection must have been converted by a `JsonConverter` before.
    pub(in crate::api::http) fn new(item: Item, clock_offset: ClockOffset) -> Self {
        let expires = item.value.as_ref().and_then(key_expiry).map(|expires| clock_offset.to_date(expires));
        let kind = item.value.as_ref().map(Value::value_type).unwrap_or_default();
        let paged = item.value.as_ref().filter(|value| value.is_paged());
        let length = paged.map(|paged| collections::count_elements(paged).unwrap_or_default());
        let value = item.value.filter(|_| length.is_none()).map(|value| Blob(value.into_bytes()));
        Self { key: item.key, kind, value, length, upd: item.upd, expires, reason: None }
    }
}

impl ListEntry for ItemBody {
    fn value_mut(&mut self) -> Option<&mut Blob> {
        self.value.as_mut()
    }
}

/// Streams every row as a line of JSON, from one snapshot of each shard. After the first rows, a failure (such as a client that reads too
/// slowly) is reported as a problem in the last line.
async fn stream(caller: &Caller, list: List, rows_max: Option<usize>) -> Result<Response, ApiError> {
    let rows_max = rows_max.unwrap_or(usize::MAX);
    let query = ListQuery { prefix: list.prefix, after: list.after, keys_only: list.keys_only };
    let (Scope::Org(org) | Scope::Shard(ShardId { org, .. })) = list.scope.clone();
    let rows = caller.full_list(list.scope, query, rows_max).await?;
    let mut source = JsonRows { rows, caller: caller.clone(), org };
    // A failure up to here still gets an HTTP error status.
    let first_rows = source.next().await?;
    let state =
        RowStream { next_rows: Ok(first_rows), source, rows_left: rows_max, clock_offset: caller.clock_offset() };
    let chunks = futures_util::stream::unfold(Some(state), |state| async move { state?.next_chunk().await });
    Ok(([(CONTENT_TYPE, NDJSON)], Body::from_stream(chunks.map(Ok::<_, Infallible>))).into_response())
}

/// The state of a stream between two chunks of its body.
struct RowStream {
    /// What `source` returned last, which is sent next.
    next_rows: Result<Option<Vec<Item>>, ApiError>,
    source: JsonRows,
    /// How many more rows the client's `limit` allows.
    rows_left: usize,
    clock_offset: ClockOffset,
}

impl RowStream {
    /// The next chunk, and the state after it unless that chunk is the last. `None` if there are no more rows.
    async fn next_chunk(mut self) -> Option<(Bytes, Option<Self>)> {
        let mut rows = match self.next_rows {
            Ok(rows) => rows?,
            Err(error) => return Some((error_line(&error), None)),
        };
        rows.truncate(self.rows_left);
        self.rows_left -= rows.len();
        let chunk = json_lines(rows, self.clock_offset);
        if self.rows_left == 0 {
            return Some((chunk, None));
        }
        self.next_rows = self.source.next().await;
        Some((chunk, Some(self)))
    }
}

/// The rows of a full list, with their collections converted to JSON.
struct JsonRows {
    rows: FullListing,
    caller: Caller,
    org: Org,
}

impl JsonRows {
    async fn next(&mut self) -> Result<Option<Vec<Item>>, ApiError> {
        let Some(mut items) = self.rows.next().await? else { return Ok(None) };
        let mut converter = JsonConverter::new(&self.caller, &self.org);
        for item in &mut items {
            converter.convert_item(item).await?;
        }
        Ok(Some(items))
    }
}

/// An error as the last line of a stream.
fn error_line(error: &ApiError) -> Bytes {
    let mut line = serde_json::to_vec(&error.problem()).unwrap_or_default();
    line.push(b'\n');
    Bytes::from(line)
}

fn json_lines(rows: Vec<Item>, clock_offset: ClockOffset) -> Bytes {
    let mut out = BytesMut::new();
    for row in rows {
        // Writing into a growing buffer cannot fail, and every key is text.
        let _ = serde_json::to_writer((&mut out).writer(), &ItemBody::new(row, clock_offset));
        out.put_u8(b'\n');
    }
    out.freeze()
}
