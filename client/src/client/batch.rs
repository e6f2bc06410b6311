//! Batches: many gets, puts and deletes in one round trip, each with its own result. They are sent as MessagePack.

use std::time::Duration;

use bytes::Bytes;
use hyper::header::HeaderValue;
use serde::{Deserialize, Serialize};

use super::{Error, Expect, Problem, Shape, Written};
use crate::messagepack;
use crate::types::{Ballot, Expiry, ValueType};

/// The most operations of one batch.
pub const BATCH_OPS_MAX: usize = 1_000;
/// About the most bytes of keys and values that one batch carries.
pub const BATCH_BYTES_SOFT_MAX: usize = 15 * 1024 * 1024;

pub(super) const MSGPACK: HeaderValue = HeaderValue::from_static("application/msgpack");

/// One operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchOp {
    /// Reads.
    Get(String),
    /// Writes, if the key is as expected.
    Put {
        /// The key.
        key: String,
        /// What to write.
        value: Bytes,
        /// The condition on the key. `None` writes unconditionally.
        expect: Option<Expect>,
        /// The time to live. `None` means that the value never expires.
        ttl: Option<Duration>,
    },
    /// Deletes, whether there is a value or not.
    Del(String),
}

/// What became of one operation that was carried out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BatchDone {
    /// The value that a get found. `None` if the key has no value, and for writes.
    pub value: Option<Bytes>,
    /// The version of what was read or written.
    pub upd: Option<Ballot>,
    /// When the value that a get found expires. `None` if it never does.
    pub expires: Option<Expiry>,
}

#[derive(Serialize)]
struct BatchRequest<'a> {
    ops: Vec<Op<'a>>,
}

/// A `BatchOp` as it is sent.
#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Op<'a> {
    Get {
        key: &'a str,
    },
    Put {
        key: &'a str,
        value: &'a Bytes,
        /// The version that the key must have.
        if_upd: Option<Ballot>,
        if_absent: bool,
        ttl: Option<String>,
        #[serde(rename = "type", skip_serializing_if = "ValueType::is_string")]
        kind: ValueType,
    },
    Del {
        key: &'a str,
    },
}

impl<'a> Op<'a> {
    fn new(op: &'a BatchOp, kind: ValueType) -> Self {
        match op {
            BatchOp::Get(key) => Self::Get { key },
            BatchOp::Del(key) => Self::Del { key },
            BatchOp::Put { key, value, expect, ttl } => {
                let (if_upd, if_absent) = match *expect {
                    None => (None, false),
                    Some(Expect::Absent) => (None, true),
                    Some(Expect::Upd(upd)) => (Some(upd), false),
                };
                let ttl = ttl.map(|ttl| format!("{}ns", ttl.as_nanos()));
                Self::Put { key, value, if_upd, if_absent, ttl, kind }
            }
        }
    }
}

#[derive(Deserialize)]
struct Results {
    results: Vec<OpResult>,
}

/// A node's result for one operation.
#[derive(Deserialize)]
pub(super) struct OpResult {
    status: u16,
    value: Option<Bytes>,
    upd: Option<Ballot>,
    #[serde(default)]
    expires: Option<Expiry>,
    /// The type of the value that was read or, for an error, the type of the problem.
    #[serde(rename = "type", default)]
    kind: String,
    #[serde(default)]
    title: String,
    #[serde(default)]
    detail: String,
    /// For an error: whether the operation may have been written nevertheless.
    written: Option<Written>,
}

impl OpResult {
    /// Interprets `status`, an HTTP status code. For a get, 404 is a success without a value.
    pub(super) fn result(self, is_get: bool) -> Result<BatchDone, Problem> {
        let Self { status, value, upd, expires, kind, title, detail, written } = self;
        match status {
            200..300 => Ok(BatchDone { value, upd, expires }),
            404 if is_get => Ok(BatchDone::default()),
            _ => Err(Problem { kind, title, status, detail, written }),
        }
    }
}

/// Encodes the request. `kinds` has the value type of each operation; missing ones are strings.
pub(super) fn body(ops: &[BatchOp], kinds: &[ValueType]) -> Result<Bytes, Error> {
    let kinds = kinds.iter().copied().chain(std::iter::repeat(ValueType::String));
    let body = BatchRequest { ops: ops.iter().zip(kinds).map(|(op, kind)| Op::new(op, kind)).collect() };
    rmp_serde::to_vec_named(&body).map(Bytes::from).map_err(|why| Error::malformed_request("/v1/batch", &why))
}

pub(super) type ShapedResult = Result<(Shape, BatchDone), Problem>;

/// One result for each of `ops`, in their order.
pub(super) fn results(body: &[u8], ops: &[BatchOp]) -> Result<Vec<ShapedResult>, Error> {
    let Results { results } = messagepack::decode(body).map_err(|why| Error::Unreadable(why.to_string()))?;
    if results.len() != ops.len() {
        return Err(Error::Unreadable(format!("{} results of {} operations", results.len(), ops.len())));
    }
    let result = |(single, op): (OpResult, &BatchOp)| {
        let shape = Shape::from_type_name(single.kind.as_bytes());
        single.result(matches!(op, BatchOp::Get(_))).map(|done| (shape, done))
    };
    Ok(results.into_iter().zip(ops).map(result).collect())
}
