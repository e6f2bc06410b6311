//! `POST /v1/batch/{org}/{ns}`: many operations in one round trip, each with its own result; not atomic.
//!
//! A request is an object, in JSON or (`Content-Type: application/msgpack`) in MessagePack:
//!
//! ```json
//! {"ops":[
//!   {"put":{"key":"a","text":"hello"}},
//!   {"put":{"key":"b","text":"hello","if_absent":true}},
//!   {"put":{"key":"c","value":"aGVsbG8=","if_upd":"1700000000000000000","ttl":"30s"}},
//!   {"get":{"key":"a"}},
//!   {"del":{"key":"a","if_upd":"1700000000000000000"}}
//! ]}
//! ```
//!
//! A `put` has a `text`, which is stored as UTF-8, or a `value`: base64 in JSON and binary in MessagePack.
//! A version (`upd`) is a string in JSON, where a number is read too, and an integer
//! in MessagePack. At most [`OPS_MAX`] operations and [`BODY_BYTES_MAX`] bytes.
//! Operations on the same key take effect in their order, and others run concurrently. `?consistency=` applies to all operations. By
//! default, gets are fresh and writes need a quorum. `?timeout=` applies to each operation.
//!
//! The answer is in the same format unless `Accept` names the other one: 200 and one result per operation, in order:
//!
//! ```json
//! {"results":[
//!   {"status":204,"upd":"1700000000000000001"},
//!   {"status":412,"type":"urn:outrigger:problem:condition-failed","title":"…","detail":"…","written":"no","upd":"17"},
//!   {"status":200,"value":"aGVsbG8=","upd":"1700000000000000001"},
//!   {"status":404,"type":"urn:outrigger:problem:not-found","title":"…","detail":"…","written":"no"},
//!   {"status":204}
//! ]}
//! ```
//!
//! `status` is what the operation would have got as a request of its own. A failed result has the members of an RFC 9457 problem, and the
//! current version as `upd` if its condition failed on an existing value. If any operation is malformed, or has a key or value that is too
//! large, the whole request is refused before anything is done.

use std::sync::Arc;

use axum::Extension;
use axum::extract::Request;
use axum::response::Response;
use serde::{Deserialize, Serialize};

use super::entries::{self, ListEntry, Placeholder};
use super::format::{Blob, Format, content, with_field_path};
use super::kv::check_applied;
use super::request::{self, Options, TtlOptions};
use super::typed::{self, JsonConverter};
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::error::{ApiError, Problem, Written};
use crate::api::execution::command::{Batch, BatchOp, Consistency};
use crate::api::execution::executor::Executor;
use crate::api::execution::service::local_write_needs_quorum_error;
use crate::clock::ClockOffset;
use crate::messagepack::{TOO_LONG, at_most};
use crate::store::update::{Change, Condition, Outcome, Update};
use crate::types::{Ballot, Expiry, Key, ValueType};

/// The most operations of one batch.
const OPS_MAX: usize = 1_000;
/// The largest body of a batch, in bytes.
const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchBody {
    #[serde(deserialize_with = "at_most::<_, _, OPS_MAX>")]
    ops: Vec<BatchOpBody>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
enum BatchOpBody {
    Put(BatchPutBody),
    Get(GetBody),
    Del(DelBody),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchPutBody {
    key: String,
    value: Option<Blob>,
    if_upd: Option<Ballot>,
    #[serde(default)]
    if_absent: bool,
    ttl: Option<String>,
    #[serde(default)]
    keep_ttl: bool,
    /// These fields come last and have defaults, because MessagePack may encode fields by position.
    #[serde(default)]
    text: Option<String>,
    #[serde(rename = "type", default)]
    kind: ValueType,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct GetBody {
    key: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DelBody {
    key: String,
    if_upd: Option<Ballot>,
}

/// The envelope of the response. `entries::list_response` writes the results where the placeholder is.
#[derive(Debug, Serialize)]
struct ResultsBody {
    results: Placeholder,
}

/// What became of one operation.
#[derive(Debug, Default, Serialize)]
pub(super) struct ResultBody {
    pub(super) status: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Blob>,
    #[serde(skip_serializing_if = "Option::is_none")]
    upd: Option<Ballot>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<Expiry>,
    /// The type of the collection that was read, or of the problem.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    title: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    written: Option<Written>,
}

impl ListEntry for ResultBody {
    fn value_mut(&mut self) -> Option<&mut Blob> {
        self.value.as_mut()
    }
}

pub(super) async fn handle(
    caller: Caller,
    Extension(executor): Extension<Arc<Executor>>,
    request: Request,
) -> Result<Response, ApiError> {
    let options: Options = request::query(request.uri())?;
    let (reads, writes) = (options.read_consistency()?, options.write_consistency()?);
    let timeout = options.timeout(&caller)?;
    let shard = request::shard(request.uri(), "/v1/batch/")?;
    let format = Format::of_body(request.headers())?;
    let answer_format = format.for_response(request.headers());
    // A caller that may not even read the shard is refused outright, not operation by operation.
    caller.check(Permission::Read(&shard))?;
    caller.wait_for_time(writes).await;
    let body = request::body(&caller, request.into_body(), BODY_BYTES_MAX, "the batch").await?;
    // `_input` keeps the body's memory reserved until the request ends.
    let (ops, _input) =
        body.parse(&caller, &shard.org, move |body, caller| parse(format, body, caller, writes)).await?;
    let is_get: Vec<_> = ops.iter().map(|op| matches!(op, BatchOp::Get(_))).collect();
    // A local write must be *blind*: independent of the key's current value.
    let is_refused = |op: &BatchOp| matches!(op, BatchOp::Write(_, update) if update.blind().is_none());
    if writes == Consistency::Local && ops.iter().any(is_refused) {
        return Err(local_write_needs_quorum_error());
    }
    // The memory reservation for the response. It grows by the values that are read.
    let mut reservation = caller.reply_reservation(&shard.org);
    let run = caller.batch(
        Some(&executor),
        reads,
        Batch { shard: shard.clone(), ops, reads: Consistency::default(), writes, timeout },
        &mut reservation,
    );
    // Only a batch without writes is cancelled if its client disconnects.
    let mut results =
        if is_get.contains(&false) { run.await } else { caller.client_probe().unless_disconnected(run).await? };
    // Convert the collections that were read to their JSON form.
    JsonConverter::new(&caller, &shard.org).convert_reads(&mut results, &is_get).await;
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        caller.metrics().http.count_error(error.row().label);
    }
    let results = result_bodies(results, &is_get, caller.clock_offset());
    Ok(entries::list_response(answer_format, &ResultsBody { results: Placeholder::default() }, results, reservation))
}

fn parse(format: Format, body: &[u8], caller: &Caller, writes: Consistency) -> Result<Vec<BatchOp>, ApiError> {
    let batch: BatchBody = format.read(body, "the batch").map_err(|why| match why {
        ApiError::Invalid(why) if why.contains(TOO_LONG) => {
            ApiError::TooLarge(format!("the batch has more than {OPS_MAX} operations; send them as several batches"))
        }
        why => why,
    })?;
    let placed = |(n, op)| checked(op, caller, writes).map_err(|why| with_field_path(&format!("ops[{n}]"), why));
    batch.ops.into_iter().enumerate().map(placed).collect()
}

/// Validates one operation of the body, and converts it for the service.
fn checked(op: BatchOpBody, caller: &Caller, writes: Consistency) -> Result<BatchOp, ApiError> {
    let config = caller.config();
    let parse_key = |key: String| Key::parse_bytes(key.as_bytes(), config.key_bytes_max);
    Ok(match op {
        BatchOpBody::Get(get) => BatchOp::Get(parse_key(get.key)?),
        BatchOpBody::Del(del) => {
            let condition = del.if_upd.map_or(Condition::Always, Condition::UpdIs);
            BatchOp::Write(parse_key(del.key)?, Update { condition, change: Change::Del })
        }
        BatchOpBody::Put(put) => {
            let condition = match (put.if_upd, put.if_absent) {
                (None, false) => Condition::Always,
                (None, true) => Condition::Absent,
                (Some(upd), false) => Condition::UpdIs(upd),
                (Some(_), true) => {
                    return Err(ApiError::Invalid("if_upd and if_absent: want one of them".to_owned()));
                }
            };
            let (_, bytes) = content(put.text, put.value)?;
            let value = typed::parse(put.kind, bytes, config.value_bytes_max, caller.clock_offset())?;
            let lifetime = TtlOptions { ttl: put.ttl, keep_ttl: put.keep_ttl };
            let change = lifetime.to_change(value, lifetime.expires(caller, writes)?);
            BatchOp::Write(parse_key(put.key)?, Update { condition, change })
        }
    })
}

/// The results as they are sent. `is_get` says for each whether its operation was a read.
pub(super) fn result_bodies(
    results: Vec<Result<Outcome, ApiError>>,
    is_get: &[bool],
    clock_offset: ClockOffset,
) -> Vec<ResultBody> {
    results.into_iter().zip(is_get).map(|(result, is_get)| result_body(result, *is_get, clock_offset)).collect()
}

fn result_body(result: Result<Outcome, ApiError>, is_get: bool, clock_offset: ClockOffset) -> ResultBody {
    // `check_applied` turns a write that was not applied into an error.
    let checked = result.and_then(|outcome| check_applied(&outcome).map(|()| outcome));
    match checked {
        Ok(Outcome { after: Some(row), .. }) if is_get => ResultBody {
            status: 200,
            kind: row.value.is_collection().then(|| row.value.value_type().to_string()),
            expires: row.value.expires().map(|expires| clock_offset.to_date(expires)),
            value: Some(Blob(row.value.into_bytes())),
            upd: Some(row.upd),
            ..Default::default()
        },
        Ok(_) if is_get => failed(&ApiError::NotFound("the key has no value".to_owned())),
        Ok(outcome) => ResultBody { status: 204, upd: outcome.after.map(|row| row.upd), ..Default::default() },
        Err(error) => failed(&error),
    }
}

fn failed(error: &ApiError) -> ResultBody {
    let upd = match error {
        ApiError::ConditionFailed { current } => *current,
        _ => None,
    };
    let Problem { kind, title, status, detail, written, .. } = error.problem();
    ResultBody {
        status,
        value: None,
        upd,
        expires: None,
        kind: Some(kind),
        title: Some(title),
        detail: Some(detail),
        written: Some(written),
    }
}
