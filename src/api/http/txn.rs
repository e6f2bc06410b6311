//! `POST /v1/txn/{org}/{ns}`: several keys of one shard, all or nothing, serializable.
//!
//! ```json
//! {"if":[{"key":"alice","upd":"1700000000000000000"},{"key":"transfer/1","upd":"absent"},{"key":"mode","text":"on"}],
//!  "then":[{"put":{"key":"alice","text":"90"}},{"put":{"key":"transfer/1","text":"","ttl":"1h"}},{"del":{"key":"old"}}],
//!  "else":[{"get":{"key":"alice"}}]}
//! ```
//!
//! If all conditions in `if` hold, `then` is executed, and otherwise `else`. An `upd` is a version, `absent` or `present`. Formats, values
//! and versions are as in a batch. A branch writes each key at most once, and its gets see the state before the transaction.
//!
//! The answer is 200 either way, with one result for each operation of the branch that was taken, as a batch has them:
//!
//! ```json
//! {"succeeded":false,"results":[{"status":200,"value":"MTAw","upd":"1700000000000000009"}]}
//! ```
//!
//! If values were written, `upd` is their version. A request with any invalid part is refused before anything is done, and the error gives
//! the location, as in `then[2].put.key`.
//!
//! "Batch" here means the HTTP request for many independent operations, in `batch.rs`.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use axum::Extension;
use axum::extract::Request;
use axum::response::Response;
use serde::{Deserialize, Deserializer, Serialize, de};

use super::batch::{ResultBody, result_bodies};
use super::entries::{self, ListEntry as _, Placeholder};
use super::format::{Blob, Format, content, with_field_path};
use super::request::{self, Options, TtlOptions};
use super::typed::{self, JsonConverter};
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::admission::pool::Reservation;
use crate::api::error::ApiError;
use crate::api::execution::batch::check_reply_size;
use crate::api::execution::command::Consistency;
use crate::api::execution::executor::Executor;
use crate::api::execution::pages::VersionAssembler;
use crate::messagepack::at_most;
use crate::store::transaction::{
    TRANSACTION_BYTES_MAX, TRANSACTION_KEYS_MAX, TRANSACTION_PARTS_MAX, Transaction, TransactionOutcome,
};
use crate::store::update::{Change, Condition, Outcome, Verdict};
use crate::types::{Ballot, Key, Org, Value, ValueType};

/// The largest body, in bytes. It allows for base64, which adds a third to the values, and for the structure around them.
const BODY_BYTES_MAX: usize = TRANSACTION_BYTES_MAX / 2 * 3;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TxnBody {
    #[serde(rename = "if", default, deserialize_with = "at_most::<_, _, TRANSACTION_PARTS_MAX>")]
    when: Vec<IfBody>,
    #[serde(default, deserialize_with = "at_most::<_, _, TRANSACTION_PARTS_MAX>")]
    then: Vec<OpBody>,
    #[serde(rename = "else", default, deserialize_with = "at_most::<_, _, TRANSACTION_PARTS_MAX>")]
    otherwise: Vec<OpBody>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct IfBody {
    key: String,
    upd: Option<UpdIs>,
    value: Option<Blob>,
    #[serde(default)]
    text: Option<String>,
}

/// What a condition requires of a key's version.
#[derive(Debug)]
enum UpdIs {
    Absent,
    Present,
    Version(Ballot),
}

impl<'de> Deserialize<'de> for UpdIs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct UpdIsVisitor;

        impl de::Visitor<'_> for UpdIsVisitor {
            type Value = UpdIs;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a version, `absent` or `present`")
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<UpdIs, E> {
                Ok(UpdIs::Version(Ballot(number)))
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<UpdIs, E> {
                let invalid = |_| E::invalid_value(de::Unexpected::Unsigned(number), &self);
                i64::try_from(number).map_err(invalid).and_then(|number| self.visit_i64(number))
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<UpdIs, E> {
                match text {
                    "absent" => Ok(UpdIs::Absent),
                    "present" => Ok(UpdIs::Present),
                    _ => {
                        let invalid = |_| E::invalid_value(de::Unexpected::Str(text), &self);
                        text.parse().map_err(invalid).and_then(|number| self.visit_i64(number))
                    }
                }
            }
        }

        deserializer.deserialize_any(UpdIsVisitor)
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
enum OpBody {
    Put(PutBody),
    Get(KeyBody),
    Del(KeyBody),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PutBody {
    key: String,
    value: Option<Blob>,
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
struct KeyBody {
    key: String,
}

/// The response's envelope. `entries::list_response` encodes the results in place of the placeholder.
#[derive(Debug, Serialize)]
struct TransactedBody {
    succeeded: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    upd: Option<Ballot>,
    results: Placeholder,
}

pub(super) async fn handle(
    caller: Caller,
    Extension(executor): Extension<Arc<Executor>>,
    request: Request,
) -> Result<Response, ApiError> {
    let options: Options = request::query(request.uri())?;
    if options.write_consistency()? == Consistency::Local {
        let why = "a transaction needs a quorum: leave consistency=local out";
        return Err(ApiError::Invalid(why.to_owned()));
    }
    let timeout = options.timeout(&caller)?;
    let shard = request::shard(request.uri(), "/v1/txn/")?;
    let format = Format::of_body(request.headers())?;
    let response_format = format.for_response(request.headers());
    // Whether the transaction writes is known only after its body is parsed.
    caller.check(Permission::Read(&shard))?;
    caller.wait_for_time(Consistency::Quorum).await;
    let body = request::body(&caller, request.into_body(), BODY_BYTES_MAX, "the transaction").await?;
    let parse =
        move |body: &[u8], caller: &Caller| TxnParser { caller, keys: BTreeSet::new() }.transaction(format, body);
    let (transaction, _input_reservation) = body.parse(&caller, &shard.org, parse).await?;
    let (then_get_keys, else_get_keys) = (get_keys(&transaction.then), get_keys(&transaction.otherwise));
    // A large collection is a tree of rows (pages) that later writes replace. The assembler retains those that the gets will need.
    let assembler = Box::pin(caller.assembler(&shard, &transaction)).await?;
    // The transaction goes through the Redis dialect's executor, so that it queues with any Redis commands that are using its keys.
    let transacted = Box::pin(executor.transact(&caller, &shard, transaction, timeout)).await?;
    let get_keys = if transacted.succeeded { then_get_keys } else { else_get_keys };
    build_response(&caller, &shard.org, transacted, &get_keys, assembler, response_format).await
}

/// For each operation of a branch: its key if it is a get, and `None` if it writes.
fn get_keys(branch: &[(Key, Change)]) -> Vec<Option<Key>> {
    branch.iter().map(|(key, change)| (*change == Change::Read).then(|| key.clone())).collect()
}

/// Completes the large collections that the gets have found, converts collections to JSON, and reserves memory for the values. `get_keys`
/// belongs to the branch that ran.
async fn build_response(
    caller: &Caller,
    org: &Org,
    transacted: TransactionOutcome,
    get_keys: &[Option<Key>],
    assembler: VersionAssembler<'_>,
    format: Format,
) -> Result<Response, ApiError> {
    let is_get: Vec<_> = get_keys.iter().map(Option::is_some).collect();
    let (envelope, mut results) = split_results(transacted, &is_get);
    let mut reservation = caller.reply_reservation(org);
    Box::pin(assemble_collections(caller, assembler, get_keys, &mut results, &mut reservation)).await;
    JsonConverter::new(caller, org).convert_reads(&mut results, &is_get).await;
    let mut bodies = result_bodies(results, &is_get, caller.clock_offset());
    let value_bytes = bodies.iter_mut().filter_map(ResultBody::value_mut).map(|value| value.0.len()).sum();
    let reserved = reservation.resize(value_bytes);
    // A transaction that wrote is answered even if the memory pool is full, because the values that it read may be gone by now.
    let is_read_only = get_keys.iter().all(Option::is_some);
    if is_read_only {
        reserved?;
    }
    Ok(entries::list_response(format, &envelope, bodies, reservation))
}

/// Replaces each large collection that a get has found, so far only its head row, by the full value. Each get fails separately, as the
/// transaction has committed.
async fn assemble_collections(
    caller: &Caller,
    mut assembler: VersionAssembler<'_>,
    get_keys: &[Option<Key>],
    results: &mut [Result<Outcome, ApiError>],
    reservation: &mut Reservation,
) {
    // Retain the pages of all collections first, because assembling one takes time in which the others may change.
    for (result, get_key) in results.iter().zip(get_keys) {
        if let (Ok(Outcome { after: Some(row), .. }), Some(_)) = (result, get_key) {
            assembler.retain(&row.value);
        }
    }
    let deadline = caller.deadline(caller.config().timeout_max);
    let mut assembled_bytes = 0;
    // Set once the response is too large. All later collections fail with it.
    let mut size_error: Option<ApiError> = None;
    for (result, get_key) in results.iter_mut().zip(get_keys) {
        let (Ok(Outcome { after: Some(row), .. }), Some(key)) = (&mut *result, get_key) else { continue };
        if !row.value.is_paged() {
            continue;
        }
        if let Some(why) = &size_error {
            *result = Err(why.clone());
            continue;
        }
        let value = match assembler.assemble(key, row, &deadline).await {
            Ok(value) => value,
            Err(why) => {
                *result = Err(why);
                continue;
            }
        };
        assembled_bytes += value.as_bytes().len();
        size_error = check_reply_size(assembled_bytes).and_then(|()| reservation.resize(assembled_bytes)).err();
        match &size_error {
            None => row.value = value,
            Some(why) => *result = Err(why.clone()),
        }
    }
}

/// Splits a finished transaction into the response's envelope and its results. Gets beyond the size limit of a response become errors.
fn split_results(
    TransactionOutcome { succeeded, outcomes }: TransactionOutcome,
    is_get: &[bool],
) -> (TransactedBody, Vec<Result<Outcome, ApiError>>) {
    let written = outcomes.iter().filter(|outcome| outcome.verdict == Verdict::Written);
    let upd = written.filter_map(|outcome| outcome.after.as_ref()).map(|row| row.upd).next();
    let mut reply_bytes = 0;
    let mut results = Vec::with_capacity(outcomes.len());
    for (outcome, &is_get) in outcomes.into_iter().zip(is_get) {
        let size_check = match &outcome.after {
            Some(row) if is_get => {
                reply_bytes += row.value.as_bytes().len();
                check_reply_size(reply_bytes)
            }
            _ => Ok(()),
        };
        results.push(size_check.map(|()| outcome));
    }
    (TransactedBody { succeeded, upd, results: Placeholder::default() }, results)
}

/// Converts a parsed request body into a transaction.
struct TxnParser<'a> {
    caller: &'a Caller,
    /// All keys seen so far.
    keys: BTreeSet<Key>,
}

impl TxnParser<'_> {
    fn transaction(mut self, format: Format, body: &[u8]) -> Result<Transaction, ApiError> {
        let TxnBody { when, then, otherwise } = format.read(body, "the transaction")?;
        let when = when.into_iter().enumerate().map(|(n, body)| self.condition(&format!("if[{n}]"), body));
        let when = when.collect::<Result<_, _>>()?;
        Ok(Transaction { when, then: self.branch("then", then)?, otherwise: self.branch("else", otherwise)? })
    }

    fn condition(&mut self, location: &str, body: IfBody) -> Result<(Key, Condition), ApiError> {
        let condition = match (body.upd, body.text, body.value) {
            (Some(UpdIs::Absent), None, None) => Condition::Absent,
            (Some(UpdIs::Present), None, None) => Condition::Present,
            (Some(UpdIs::Version(upd)), None, None) => Condition::UpdIs(upd),
            (None, Some(text), None) => Condition::ValueIs(Value::from(text.into_bytes())),
            (None, None, Some(value)) => Condition::ValueIs(Value::from(value.0)),
            _ => return Err(ApiError::Invalid(format!("{location}: want one of upd, text and value"))),
        };
        Ok((self.key(location, &body.key)?, condition))
    }

    fn branch(&mut self, name: &str, ops: Vec<OpBody>) -> Result<Vec<(Key, Change)>, ApiError> {
        let mut written = BTreeSet::new();
        let mut parsed = Vec::with_capacity(ops.len());
        for (n, op) in ops.into_iter().enumerate() {
            let (location, key, change) = match op {
                OpBody::Get(get) => (format!("{name}[{n}].get"), get.key, Change::Read),
                OpBody::Del(del) => (format!("{name}[{n}].del"), del.key, Change::Del),
                OpBody::Put(put) => {
                    let location = format!("{name}[{n}].put");
                    let (field, bytes) = content(put.text, put.value).map_err(|why| with_field_path(&location, why))?;
                    let value =
                        typed::parse(put.kind, bytes, self.caller.config().value_bytes_max, self.caller.clock_offset());
                    let value = value.map_err(|why| with_field_path(&format!("{location}.{field}"), why))?;
                    let ttl_options = TtlOptions { ttl: put.ttl, keep_ttl: put.keep_ttl };
                    let expires = ttl_options
                        .expires(self.caller, Consistency::Quorum)
                        .map_err(|why| with_field_path(&format!("{location}.ttl"), why))?;
                    (location, put.key, ttl_options.to_change(value, expires))
                }
            };
            let key = self.key(&location, &key)?;
            if change != Change::Read && !written.insert(key.clone()) {
                let why = format!("{location}.key: {key:?} is written before; a transaction writes a key once at most");
                return Err(ApiError::Invalid(why));
            }
            parsed.push((key, change));
        }
        Ok(parsed)
    }

    /// The key in the object at `location`.
    fn key(&mut self, location: &str, key: &str) -> Result<Key, ApiError> {
        let location = format!("{location}.key");
        let key = Key::parse_bytes(key.as_bytes(), self.caller.config().key_bytes_max);
        let key = key.map_err(|why| with_field_path(&location, why.into()))?;
        self.keys.insert(key.clone());
        if self.keys.len() > TRANSACTION_KEYS_MAX {
            let why =
                format!("{location}: a transaction has at most {TRANSACTION_KEYS_MAX} keys, and this is one more");
            return Err(ApiError::Invalid(why));
        }
        Ok(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::execution::batch::BATCH_REPLY_BYTES_MAX;
    use crate::clock::ClockOffset;
    use crate::store::update::Row;

    /// The writes have committed, so the response cannot be refused as a whole.
    #[test]
    fn gets_beyond_the_response_limit_fail_one_by_one() {
        let row = |bytes| Some(Row { value: Value::from(vec![0; bytes]), upd: Ballot(7) });
        let large = row(BATCH_REPLY_BYTES_MAX / 2);
        // The two large gets use up the limit exactly. The one-byte get after them fails with 413. The write (204) and the get of a missing
        // key (404) are not affected.
        let read = |row: &Option<Row>| Outcome { verdict: Verdict::Unchanged, before: row.clone(), after: row.clone() };
        let write = Outcome { verdict: Verdict::Written, before: None, after: row(1) };
        let outcomes = vec![read(&large), write, read(&large), read(&row(1)), read(&None)];
        let is_get = [true, false, true, true, true];
        let (envelope, results) = split_results(TransactionOutcome { succeeded: true, outcomes }, &is_get);
        let results = result_bodies(results, &is_get, ClockOffset::NONE);
        let statuses: Vec<_> = results.iter().map(|result| result.status).collect();
        assert_eq!((envelope.upd, statuses), (Some(Ballot(7)), vec![200, 204, 200, 413, 404]));
    }
}
