//! `GET /v1/backup`: the shards to copy, and a copy of one.
//!
//! `GET /v1/backup?org=&consistency=` returns `{"cluster","node","version","shards":[{"org","namespace"}]}`, for all orgs if none is given.
//! `GET /v1/backup/{org}/{ns}?consistency=` returns a complete SQLite database, or 404.
//!
//! `consistency` is `quorum` by default: the copy has every write that a quorum acknowledged before the request. `local` takes this node's
//! copy, if that is undamaged and complete. With `salvage=true` in addition, the response is whatever the node has, and the header
//! `Outrigger-Flaw` says what is wrong with it. `format` is the newest format of shard files that the caller knows. A copy with
//! large (paged) collections requires `format=3` or higher, one with streams `format=4`, and one with fields that expire `format=5`.

use std::io;

use axum::body::Body;
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;

use super::kv::json;
use super::request;
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;
use crate::api::execution::backup::Copied;
use crate::api::execution::command::{Consistency, parse_org};
use crate::blocking::{self, BlockingDrop};
use crate::types::Flaw;

/// How much of a copy is read at once.
const CHUNK_BYTES: u64 = 256 * 1024;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct BackupListOptions {
    org: Option<String>,
    consistency: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CopyOptions {
    #[serde(default)]
    salvage: bool,
    /// The latest format of shard files that the caller knows.
    #[serde(default)]
    format: i64,
    consistency: Option<String>,
}

/// Lists the shards to copy.
pub(super) async fn list(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let options: BackupListOptions = request::query(request.uri())?;
    let consistency = request::consistency(options.consistency.as_deref(), Consistency::Quorum)?;
    let org = options.org.map(|org| parse_org(&org)).transpose()?;
    let shards = caller.shards_to_copy(org, consistency).await?;
    let shards: Vec<_> = shards.iter().map(|shard| json!({ "org": shard.org, "namespace": shard.namespace })).collect();
    let cluster_info = caller.cluster();
    let (cluster, node, version) = (cluster_info.cluster, cluster_info.node, cluster_info.version);
    Ok(json(&json!({ "cluster": cluster, "node": node, "version": version, "shards": shards })))
}

/// Streams a copy of one shard.
pub(super) async fn copy(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let options: CopyOptions = request::query(request.uri())?;
    let consistency = request::consistency(options.consistency.as_deref(), Consistency::Quorum)?;
    let shard = request::shard(request.uri(), "/v1/backup/")?;
    let copied = match (options.salvage, consistency) {
        (false, _) => caller.back_up_shard(&shard, consistency).await?,
        (true, Consistency::Local) => caller.salvage(&shard).await?,
        (true, _) => {
            return Err(ApiError::Invalid("salvage=true takes this node's copy: add consistency=local".to_owned()));
        }
    };
    let copied = copied.ok_or_else(|| ApiError::NotFound(format!("there is no shard {shard}")))?;
    // Older versions of the program would silently leave the pages out of a repository.
    if let Some(format) = copied.copy.format().filter(|format| *format > options.format) {
        return Err(ApiError::Invalid(format!(
            "shard {shard} has large collections, streams or fields that expire, so its file is of format {format}: back it up with an \
             outrigger as new as this node, or add format={format} to the request"
        )));
    }
    let (bytes, flaw) = (copied.copy.bytes(), copied.flaw);
    // After an error the body ends before its announced length, so no client mistakes it for complete.
    let chunks =
        futures_util::stream::try_unfold((BlockingDrop::new(copied), 0), |(copied, at)| read_chunk(copied, at));
    let mut response = Body::from_stream(chunks).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/vnd.sqlite3"));
    headers.insert(CONTENT_LENGTH, HeaderValue::from(bytes));
    if let Some(flaw) = flaw {
        headers.insert(Flaw::HEADER, HeaderValue::from_static(flaw.as_str()));
    }
    Ok(response)
}

/// The chunk of a copy at offset `at`, and the next offset. `None` at the end.
async fn read_chunk(copied: BlockingDrop<Copied>, at: u64) -> io::Result<Option<(Bytes, (BlockingDrop<Copied>, u64))>> {
    let read = blocking::run(move || {
        let bytes = CHUNK_BYTES.min(copied.copy.bytes().saturating_sub(at));
        let mut chunk = vec![0; usize::try_from(bytes).unwrap_or(0)];
        let read = copied.copy.read_at(&mut chunk, at);
        read.map(|()| (bytes > 0).then(|| (Bytes::from(chunk), (copied, at + bytes))))
    });
    read.await.map_err(io::Error::other)?.map_err(io::Error::other)
}
