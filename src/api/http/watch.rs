//! `GET /v1/watch/{org}/{ns}`: a shard's changes as Server-Sent Events
//! (<https://html.spec.whatwg.org/multipage/server-sent-events.html>).
//!
//! ```text
//!   event: snapshot            the rows that follow replace what the client knew
//!   id:                        empty: an `EventSource` forgets the id that it had
//!   data: {}
//!
//!   event: put                 without an id: a partial snapshot cannot be resumed
//!   data: {"key":"a","value":"MQ==","upd":"1795460000123457536"}
//!
//!   event: snapshot-end        complete; from here on every event has an id
//!   id: 00f3a1b2c4d5e6f7.4611686018427387904
//!   data: {}
//!
//!   event: del
//!   id: 00f3a1b2c4d5e6f7.4611686018427387905
//!   data: {"key":"a","upd":"1795460004711120896"}
//!
//!   :                          a keep-alive, with the current id only
//!   id: 00f3a1b2c4d5e6f7.4611686018427387919
//!
//!   event: error               ends the stream; the data is a problem document, as for any HTTP error
//!   data: {"type":"urn:outrigger:problem:slow-client",…}
//! ```

use std::convert::Infallible;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderName};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};

use super::kv::ItemBody;
use super::request;
use super::typed::JsonConverter;
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::Consistency;
use crate::api::execution::watch::{WatchEvent, Watching};
use crate::clock::ClockOffset;
use crate::store::Item;
use crate::store::feed::EventId;
use crate::types::ShardId;

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
const EVENT_STREAM: &str = "text/event-stream";
/// Bytes of a value that are encoded at once. A multiple of three, so that base64 needs no padding in between.
const VALUE_CHUNK_BYTES: usize = 24 * 1024;

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct WatchOptions {
    #[serde(default)]
    prefix: String,
    /// The id of the event after which to resume.
    since: Option<String>,
    /// Accepted as for any read, but only `local` is supported.
    consistency: Option<String>,
    /// How long the watch may take to start.
    timeout: Option<String>,
}

/// Streams events until either side closes. `Last-Event-ID`, which a reconnecting client sends, takes precedence over `since`.
pub(super) async fn handle(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let rest = request.uri().path().strip_prefix("/v1/watch/").unwrap_or_default();
    if rest.split('/').count() != 2 {
        return Err(ApiError::NotFound("want /v1/watch/{org}/{namespace}?prefix=&since=".to_owned()));
    }
    let shard = request::shard(request.uri(), "/v1/watch/")?;
    let options: WatchOptions = request::query(request.uri())?;
    let since = event_id("since", options.since.as_deref().unwrap_or_default())?;
    let since = last_event_id(request.headers())?.or(since);
    if request::consistency(options.consistency.as_deref(), Consistency::Local)? == Consistency::Quorum {
        let why = "a watch tells what this node commits; consistency=quorum is not supported, nor is fresh";
        return Err(ApiError::NotSupported(why.to_owned()));
    }
    let starting = caller.watch(&shard, &options.prefix, since);
    let watching = match request::timeout(options.timeout.as_deref(), &caller)? {
        Some(timeout) => {
            tokio::time::timeout(timeout, starting).await.map_err(|_| ApiError::Timeout(Written::No))??
        }
        None => starting.await?,
    };
    let state = EventStream { watching, caller, shard, prefix: options.prefix };
    let batches = futures_util::stream::unfold(Some(state), |state| async { state?.next_chunks().await });
    let chunks = batches.flat_map(futures_util::stream::iter).then(WatchChunk::encoded);
    let headers = [(CONTENT_TYPE, EVENT_STREAM), (CACHE_CONTROL, "no-store")];
    Ok((headers, Body::from_stream(chunks)).into_response())
}

/// The state of a response between two batches of events.
struct EventStream {
    watching: Watching,
    caller: Caller,
    shard: ShardId,
    prefix: String,
}

impl EventStream {
    /// Waits for the next events. Returns their chunks, and the state after them unless they end the stream with an error. `None` if the
    /// client has disconnected, or the watch has ended.
    async fn next_chunks(mut self) -> Option<(Vec<WatchChunk>, Option<Self>)> {
        let Self { watching, caller, shard, prefix } = &mut self;
        let next = next_events(watching, caller, shard, prefix);
        let Ok(Some(events)) = caller.client_probe().unless_disconnected(next).await else { return None };
        let events = match events {
            Ok(events) => authorize_and_convert(events, &self.caller, &self.shard).await,
            Err(error) => Err(error),
        };
        Some(match events {
            Ok(events) => (encode_events(events, self.caller.clock_offset()), Some(self)),
            Err(error) => (vec![WatchChunk::Text(error_event(&error))], None),
        })
    }
}

/// [`Watching::next`], but the stream goes on with a new snapshot where that is all that the client needs.
async fn next_events(
    watching: &mut Watching,
    caller: &Caller,
    shard: &ShardId,
    prefix: &str,
) -> Option<Result<Vec<WatchEvent>, ApiError>> {
    let events = watching.next().await;
    if !watching.needs_new_snapshot() {
        return events;
    }
    match Box::pin(caller.watch(shard, prefix, None)).await {
        Ok(anew) => *watching = anew,
        Err(error) => return Some(Err(error)),
    }
    watching.next().await
}

/// Checks that the client may still read the shard, as its token may have been revoked. Then converts the events' collections to JSON.
/// A *paged* collection, one that is too large for a single row, is not converted: its event has only its length.
async fn authorize_and_convert(
    mut events: Vec<WatchEvent>,
    caller: &Caller,
    shard: &ShardId,
) -> Result<Vec<WatchEvent>, ApiError> {
    caller.check(Permission::Read(shard))?;
    let mut converter = JsonConverter::new(caller, &shard.org);
    for event in &mut events {
        if let WatchEvent::Put { value, .. } = event {
            converter.convert_unless_paged(value).await?;
        }
    }
    Ok(events)
}

/// Parses an event id. An empty text means none. `name` is the parameter or header, for the error message.
fn event_id(name: &str, text: &str) -> Result<Option<EventId>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some).map_err(|why| {
        let got: String = text.chars().take(64).collect();
        ApiError::Invalid(format!("{name}={got:?} is not the id of an event: {why}"))
    })
}

fn last_event_id(headers: &HeaderMap) -> Result<Option<EventId>, ApiError> {
    let Some(header) = headers.get(LAST_EVENT_ID) else { return Ok(None) };
    event_id("Last-Event-ID", &String::from_utf8_lossy(header.as_bytes()))
}

/// A part of the stream.
enum WatchChunk {
    Text(Bytes),
    /// Part of a large value, not yet in base64. All watchers share these bytes until their clients have read them.
    Value(Bytes),
}

impl WatchChunk {
    async fn encoded(self) -> Result<Bytes, Infallible> {
        match self {
            Self::Text(text) => Ok(text),
            Self::Value(bytes) => {
                tokio::task::yield_now().await;
                Ok(STANDARD.encode(bytes).into())
            }
        }
    }
}

/// Encodes events as Server-Sent Events. A large value becomes separate chunks, which are encoded only as the client reads them.
fn encode_events(events: Vec<WatchEvent>, clock_offset: ClockOffset) -> Vec<WatchChunk> {
    let (mut out, mut chunks) = (BytesMut::new(), Vec::new());
    for event in events {
        match event {
            WatchEvent::Snapshot => out.put_slice(b"event: snapshot\nid:\ndata: {}\n\n"),
            WatchEvent::SnapshotEnd(id) => {
                out.put_slice(format!("event: snapshot-end\nid: {id}\ndata: {{}}\n\n").as_bytes());
            }
            WatchEvent::Put { key, value, upd, id } => {
                let mut item = ItemBody::new(Item { key, value: Some(value), upd }, clock_offset);
                let large_value = item.take_value_larger_than(VALUE_CHUNK_BYTES);
                write_event(&mut out, "put", id, &item);
                if let Some(large_value) = large_value {
                    // The event was written with an empty value. Split it between those two quotes, and put the value's chunks there. They
                    // are the last `""` in the output, as only numbers follow the value.
                    let offset = memchr::memmem::rfind(&out, b"\"\"").unwrap_or_default() + 1;
                    chunks.push(WatchChunk::Text(out.split_to(offset).freeze()));
                    chunks.extend(
                        large_value
                            .chunks(VALUE_CHUNK_BYTES)
                            .map(|chunk| WatchChunk::Value(large_value.slice_ref(chunk))),
                    );
                }
            }
            WatchEvent::Del { key, upd, id, has_expired } => {
                let mut deleted = ItemBody::new(Item { key, value: None, upd }, clock_offset);
                deleted.reason = has_expired.then_some("expired");
                write_event(&mut out, "del", Some(id), &deleted);
            }
            WatchEvent::Idle(id) => out.put_slice(format!(":\nid: {id}\n\n").as_bytes()),
        }
    }
    chunks.push(WatchChunk::Text(out.freeze()));
    chunks
}

/// The `error` event that ends a stream.
fn error_event(error: &ApiError) -> Bytes {
    let mut out = BytesMut::new();
    write_event(&mut out, "error", None, &error.problem());
    out.freeze()
}

/// Appends one event, with `data` as JSON.
fn write_event(out: &mut BytesMut, name: &str, id: Option<EventId>, data: &impl Serialize) {
    out.put_slice(format!("event: {name}\n").as_bytes());
    if let Some(id) = id {
        out.put_slice(format!("id: {id}\n").as_bytes());
    }
    out.put_slice(b"data: ");
    // Writing into a growing buffer cannot fail; JSON escapes line ends, so that data is one line.
    let _ = serde_json::to_writer(out.writer(), data);
    out.put_slice(b"\n\n");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Ballot, Key, Value};

    /// Guards against 500 watchers each encoding a megabyte at once, read or not, while no other client is served.
    #[tokio::test]
    async fn a_large_value_is_the_same_event_in_small_chunks() {
        let (key, upd) = (Key::parse("\"value\":\"").unwrap(), Ballot(7));
        let value = Value::from((0..=u8::MAX).cycle().take(100_000).collect::<Vec<_>>());
        let mut sent = Vec::new();
        for chunk in encode_events(
            vec![WatchEvent::Put { key: key.clone(), value: value.clone(), upd, id: None }; 2],
            ClockOffset::NONE,
        ) {
            sent.push(chunk.encoded().await.unwrap());
        }
        assert!(sent.iter().all(|chunk| chunk.len() < 2 * VALUE_CHUNK_BYTES));
        let mut whole = BytesMut::new();
        write_event(&mut whole, "put", None, &ItemBody::new(Item { key, value: Some(value), upd }, ClockOffset::NONE));
        assert!(sent.concat() == whole.repeat(2));
    }
}
