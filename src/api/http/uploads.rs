//! `/v1/uploads/{org}/{ns}/{id}`: uploads a collection of any size in chunks. The client picks the id, 32 hexadecimal digits, at random.
//!
//! | request | what it does |
//! | --- | --- |
//! | `POST ?type=&offset=` | adds the collection in the body after `offset` elements; answers `{"length":N}`, the next offset |
//! | `PUT ?key=&length=` | moves all of it to `key`, with the conditions and lifetimes of any `PUT` |
//! | `DELETE` | discards it |

use axum::extract::Request;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::json;

use super::conditions::Conditions;
use super::kv::{json, write_response};
use super::request::{self, TtlOptions};
use super::typed::{self, JSON_EXPANSION_MAX};
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;
use crate::api::execution::command::Consistency;
use crate::api::execution::pages::{Destination, Upload};
use crate::types::{Key, ValueType};

const ID_DIGITS: usize = 32;
/// The bytes that a chunk may have in addition to one field and one value of the maximum size.
const PORTION_BYTES_SOFT_MAX: usize = 1024 * 1024;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ChunkOptions {
    #[serde(rename = "type")]
    kind: ValueType,
    offset: usize,
    timeout: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct FinishOptions {
    key: String,
    length: usize,
    ttl: Option<String>,
    #[serde(default)]
    keep_ttl: bool,
    timeout: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DiscardOptions {
    timeout: Option<String>,
}

/// The upload that the request's path names.
fn upload_in(uri: &Uri, timeout: Option<&str>, caller: &Caller) -> Result<Upload, ApiError> {
    let is_id = |id: &&str| id.len() == ID_DIGITS && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    let id = uri.path().rsplit('/').next().filter(is_id).and_then(|id| u128::from_str_radix(id, 16).ok());
    let id = id.ok_or_else(|| {
        ApiError::Invalid(format!("the id of an upload: want {ID_DIGITS} hexadecimal digits, chosen at random"))
    })?;
    Ok(Upload { shard: request::shard(uri, "/v1/uploads/")?, id, timeout: request::timeout(timeout, caller)? })
}

/// `POST`: adds one chunk, which error messages call a portion.
pub(super) async fn add(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let ChunkOptions { kind, offset, timeout } = request::query(request.uri())?;
    let upload = upload_in(request.uri(), timeout.as_deref(), &caller)?;
    if kind.is_string() {
        return Err(ApiError::Invalid("type=string: want hash, list, set, zset or stream".to_owned()));
    }
    // Check before the body takes up memory.
    caller.check(Permission::Write(&upload.shard))?;
    let element_max = caller.config().value_bytes_max;
    let max = PORTION_BYTES_SOFT_MAX + 2 * element_max;
    // `max` limits the parsed chunk. Its JSON may be several times as long, because of escapes.
    let sent = request::body(&caller, request.into_body(), JSON_EXPANSION_MAX * max, "the portion").await?;
    let parse = move |json: &[u8], caller: &Caller| typed::parse_large(kind, json, element_max, caller.clock_offset());
    let (chunk, _input) = sent.parse(&caller, &upload.shard.org, parse).await?;
    if chunk.as_bytes().len() > max {
        let why = format!("the portion takes more than {max} bytes; nothing was added: send fewer elements at once");
        return Err(ApiError::TooLarge(why));
    }
    let length = Box::pin(caller.add_chunk(&upload, offset, &chunk)).await?;
    Ok(json(&json!({ "length": length })))
}

/// `PUT`: moves the uploaded collection to its key.
pub(super) async fn finish(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let FinishOptions { key, length, ttl, keep_ttl, timeout } = request::query(request.uri())?;
    let upload = upload_in(request.uri(), timeout.as_deref(), &caller)?;
    let to = Destination {
        key: Key::parse_bytes(key.as_bytes(), caller.config().key_bytes_max)?,
        condition: Conditions::of(request.headers())?.write_condition(),
        expires: TtlOptions { ttl, keep_ttl }.expires(&caller, Consistency::Quorum)?,
        keeps_expiry: keep_ttl,
    };
    write_response(&Box::pin(caller.finish_upload(&upload, length, &to)).await?)
}

pub(super) async fn discard(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let DiscardOptions { timeout } = request::query(request.uri())?;
    let upload = upload_in(request.uri(), timeout.as_deref(), &caller)?;
    caller.discard_upload(&upload).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
