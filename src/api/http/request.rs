//! Parses what all HTTP requests have in common: paths, query parameters and bodies.

use std::borrow::Cow;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::Query;
use axum::http::Uri;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::api::access::caller::Caller;
use crate::api::admission::pool::Reservation;
use crate::api::error::{ApiError, Written, shortened};
use crate::api::execution::command::{Consistency, ReadConsistency, parse_org};
use crate::api::execution::locks::{plain_expiry, unknown_time_error};
use crate::store::field_expiry::with_key_expiry;
use crate::store::update::Change;
use crate::types::{Expiry, Namespace, Org, ShardId, Value, ValueType};

/// How long a client may take to send each chunk of a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client may take for the whole body. Its memory is reserved from the start, and is unavailable to others meanwhile.
const BODY_WITHIN: Duration = Duration::from_secs(60);
/// A larger body is parsed off the async worker threads. Up to this size, parsing takes less than a millisecond.
const PARSE_INLINE_BYTES_MAX: usize = 256 * 1024;
/// The most bytes of a client's text that an error message quotes.
pub(super) const ECHO_BYTES_MAX: usize = 256;

/// Reads the query of a request into `T`, whose unknown fields are errors.
pub(super) fn query<T: DeserializeOwned>(uri: &Uri) -> Result<T, ApiError> {
    if percent_encoding::percent_decode_str(uri.query().unwrap_or_default()).decode_utf8().is_err() {
        return Err(ApiError::Invalid("the query is not UTF-8 once it is percent-decoded".to_owned()));
    }
    Query::try_from_uri(uri)
        .map(|Query(query)| query)
        .map_err(|why| ApiError::Invalid(format!("the query of the request cannot be read: {}", why.body_text())))
}

/// Percent-decodes a part of a path.
pub(super) fn decoded(part: &str) -> Result<Cow<'_, str>, ApiError> {
    percent_encoding::percent_decode_str(part)
        .decode_utf8()
        .map_err(|_| ApiError::Invalid("the path is not UTF-8 once it is percent-decoded".to_owned()))
}

/// The shard that a path names as `{org}/{ns}` after `route`.
pub(super) fn shard(uri: &Uri, route: &str) -> Result<ShardId, ApiError> {
    let mut parts = uri.path().strip_prefix(route).unwrap_or_default().split('/');
    let mut part = || decoded(parts.next().unwrap_or_default());
    let (org, namespace) = (part()?, part()?);
    Ok(ShardId { org: parse_org(&org)?, namespace: Namespace::parse(&namespace)? })
}

/// The parameters of a write, and of a read of one key.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Options {
    consistency: Option<String>,
    timeout: Option<String>,
}

/// The parameters of a write that stores a value.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PutOptions {
    consistency: Option<String>,
    timeout: Option<String>,
    ttl: Option<String>,
    #[serde(default)]
    keep_ttl: bool,
    #[serde(rename = "type")]
    pub(super) kind: Option<ValueType>,
}

impl PutOptions {
    /// Splits the parameters into those common to all writes, and the value's lifetime.
    pub(super) fn split(self) -> (Options, TtlOptions) {
        let Self { consistency, timeout, ttl, keep_ttl, .. } = self;
        (Options { consistency, timeout }, TtlOptions { ttl, keep_ttl })
    }
}

/// How long a value is to live: for ever, unless a client says so.
#[derive(Debug)]
pub(super) struct TtlOptions {
    /// A time such as `30s`.
    pub(super) ttl: Option<String>,
    /// Keep the expiry of the previous value.
    pub(super) keep_ttl: bool,
}

impl TtlOptions {
    /// Validates the lifetime and computes the expiry. It can be called before the value is read.
    pub(super) fn expires(&self, caller: &Caller, consistency: Consistency) -> Result<Option<Expiry>, ApiError> {
        let Some(text) = &self.ttl else { return Ok(None) };
        if self.keep_ttl {
            return Err(ApiError::Invalid("ttl and keep_ttl: want one of them".to_owned()));
        }
        let shown = || shortened(text, ECHO_BYTES_MAX);
        let ttl = humantime::parse_duration(text).map_err(|why| {
            let why = shortened(&why, ECHO_BYTES_MAX);
            ApiError::Invalid(format!("ttl={:?}: {why}; want a time such as 30s or 7d", shown()))
        })?;
        if ttl.is_zero() {
            return Err(ApiError::Invalid(format!("ttl={}: want more than 0", shown())));
        }
        if consistency == Consistency::Quorum && caller.is_time_in_doubt() {
            return Err(unknown_time_error());
        }
        let nanos = i64::try_from(ttl.as_nanos()).unwrap_or(i64::MAX);
        Ok(Some(plain_expiry(caller.time().saturating_add(nanos))))
    }

    /// The change that stores `value` with this expiry.
    pub(super) fn to_change(&self, value: Value, expires: Option<Expiry>) -> Change {
        if self.keep_ttl { Change::PutKeepingExpiry(value) } else { Change::Put(with_key_expiry(value, expires)) }
    }
}

impl Options {
    /// How fresh a read must be.
    pub(super) fn read_consistency(&self) -> Result<ReadConsistency, ApiError> {
        read_consistency(self.consistency.as_deref())
    }

    /// Which nodes must have a write before it is acknowledged.
    pub(super) fn write_consistency(&self) -> Result<Consistency, ApiError> {
        consistency(self.consistency.as_deref(), Consistency::Quorum)
    }

    /// How long to wait.
    pub(super) fn timeout(&self, caller: &Caller) -> Result<Option<Duration>, ApiError> {
        timeout(self.timeout.as_deref(), caller)
    }
}

/// Reads the `consistency` parameter of a read.
pub(super) fn read_consistency(text: Option<&str>) -> Result<ReadConsistency, ApiError> {
    match text {
        None | Some("fresh") => Ok(ReadConsistency::Fresh),
        text => consistency(text, Consistency::Quorum).map(Into::into),
    }
}

/// Reads the `consistency` parameter of anything else. There `fresh` means `quorum`, so that a client can send it with every request.
pub(super) fn consistency(text: Option<&str>, default: Consistency) -> Result<Consistency, ApiError> {
    let Some(text) = text else { return Ok(default) };
    Consistency::parse(if text == "fresh" { "quorum" } else { text })
        .ok_or_else(|| ApiError::Invalid(format!("consistency={text:?} is unknown: want local, fresh or quorum")))
}

/// Reads a `timeout` parameter, such as `2s` or `500ms`.
pub(super) fn timeout(text: Option<&str>, caller: &Caller) -> Result<Option<Duration>, ApiError> {
    let Some(text) = text else { return Ok(None) };
    let max = caller.config().timeout_max;
    let timeout = humantime::parse_duration(text)
        .map_err(|why| ApiError::Invalid(format!("timeout={text:?}: {why}; want a time such as 2s or 500ms")))?;
    if timeout.is_zero() || timeout > max {
        let max = humantime::format_duration(max);
        return Err(ApiError::Invalid(format!("timeout={text} is out of range: want more than 0 and at most {max}")));
    }
    Ok(Some(timeout))
}

/// A complete body, and its memory reservation, which is held until the request ends.
pub(super) struct Received {
    pub(super) bytes: Bytes,
    reservation: Reservation,
}

impl Received {
    /// Parses the body. The result replaces the body in memory, and takes over its reservation.
    pub(super) async fn parse<T: Send + 'static>(
        self,
        caller: &Caller,
        org: &Org,
        parse: impl FnOnce(&[u8], &Caller) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<(T, Reservation), ApiError> {
        let Self { bytes, reservation } = self;
        if bytes.len() <= PARSE_INLINE_BYTES_MAX {
            return Ok((parse(&bytes, caller)?, reservation));
        }
        let (permit, caller) = (caller.parser_permit(org).await, caller.clone());
        let parsed = crate::blocking::run(move || {
            let _permit = permit;
            Ok((parse(&bytes, &caller)?, reservation))
        });
        let failed = |why| ApiError::Internal { detail: format!("parsing ended early: {why}"), written: Written::No };
        parsed.await.map_err(failed)?
    }
}

/// Reads a whole body of at most `max` bytes; `what` names it in errors.
pub(super) async fn body(caller: &Caller, mut body: Body, max: usize, what: &str) -> Result<Received, ApiError> {
    let mut reservation = caller.input_reservation();
    let late = || ApiError::SlowClient(format!("{what} did not arrive within {BODY_WITHIN:?}"));
    let received = tokio::time::timeout(BODY_WITHIN, read_chunks(&mut reservation, &mut body, max, what)).await;
    let bytes = received.unwrap_or_else(|_| Err(late()))?;
    Ok(Received { bytes, reservation })
}

/// Reads the body chunk by chunk, reserving its memory in `reservation`.
async fn read_chunks(
    reservation: &mut Reservation,
    body: &mut Body,
    max: usize,
    what: &str,
) -> Result<Bytes, ApiError> {
    let too_large = || ApiError::TooLarge(format!("{what} has more than the {max} bytes allowed"));
    let announced = usize::try_from(HttpBody::size_hint(body).lower()).unwrap_or(usize::MAX);
    if announced > max {
        return Err(too_large());
    }
    reservation.resize(announced)?;
    // A body of one chunk stays in `first`. From the second chunk on, all are collected in `all`.
    let (mut first, mut all) = (Bytes::new(), BytesMut::new());
    let stalled = |_| ApiError::SlowClient(format!("{what} did not arrive in time: nothing came for {BODY_TIMEOUT:?}"));
    while let Some(frame) = tokio::time::timeout(BODY_TIMEOUT, body.frame()).await.map_err(stalled)? {
        let frame = frame.map_err(|why| ApiError::Invalid(format!("{what} ended early: {why}")))?;
        let Ok(data) = frame.into_data() else { continue };
        let bytes = first.len() + all.len() + data.len();
        if bytes > max {
            return Err(too_large());
        }
        reservation.resize(bytes.max(announced))?;
        if first.is_empty() && all.is_empty() {
            first = data;
            continue;
        }
        if all.is_empty() {
            all.reserve(announced);
            all.extend_from_slice(&first);
            first = Bytes::new();
        }
        all.extend_from_slice(&data);
    }
    // A chunk may be a small slice of a large read buffer, and the value must not keep that buffer alive.
    Ok(if all.is_empty() { Bytes::copy_from_slice(&first) } else { all.freeze() })
}
