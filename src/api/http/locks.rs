//! `/v1/locks/{org}/{ns}/{name}`: locks that expire.
//!
//! ```text
//!   POST   ?ttl=15s&wait=10s    body: the holder's name    200 {"token":"…","expires":"…","valid_ms":7500}    409 lock-held
//!   PUT    ?token=…&ttl=15s     renews the lock            200 the same, with a new token                     409 lock-lost
//!   DELETE ?token=…                                        204                                                409 lock-lost
//! ```
//!
//! `POST` takes the lock, and waits up to `wait` if it is held. `DELETE` releases it. A lock is a key, and its *token* is that key's
//! version, so the tokens of one lock only rise.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};

use super::kv::{json, method_not_allowed};
use super::request;
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::execution::executor::Executor;
use crate::api::execution::locks::{HOLDER_BYTES_MAX, PREFIX, TakenLock, WAIT_MAX};
use crate::types::{Ballot, Expiry, Key, ShardId, Value};

/// The default lifetime of a lock.
const TTL_DEFAULT: Duration = Duration::from_secs(15);
const TTL_MIN: Duration = Duration::from_millis(100);
const TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Take {
    ttl: Option<String>,
    wait: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Renew {
    token: String,
    ttl: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Release {
    token: String,
}

#[derive(Debug, Serialize)]
struct TakenBody {
    token: Ballot,
    /// In Unix nanoseconds.
    expires: Expiry,
    /// How long the client may assume that it holds the lock: milliseconds from when it sent the request, by its own clock.
    valid_ms: u64,
}

/// Every request under `/v1/locks`.
pub(super) async fn handle(
    caller: Caller,
    Extension(executor): Extension<Arc<Executor>>,
    request: Request,
) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    let at = address(&caller, head.uri.path())?;
    match head.method {
        Method::POST => {
            let Take { ttl, wait } = request::query(&head.uri)?;
            let ttl = ttl_of(ttl.as_deref())?;
            let wait = duration("wait", wait.as_deref(), Duration::ZERO, Duration::ZERO..=WAIT_MAX)?;
            caller.check(Permission::Write(&at.shard))?;
            let holder = request::body(&caller, body, HOLDER_BYTES_MAX, "the holder's name").await?;
            Ok(taken(caller.take_lock(&executor, &at, Value::from(holder.bytes.clone()), ttl, wait).await?))
        }
        Method::PUT => {
            let Renew { token, ttl } = request::query(&head.uri)?;
            Ok(taken(caller.renew_lock(&executor, &at, version(&token)?, ttl_of(ttl.as_deref())?).await?))
        }
        Method::DELETE => {
            let Release { token } = request::query(&head.uri)?;
            caller.release_lock(&executor, &at, version(&token)?).await?;
            Ok(StatusCode::NO_CONTENT.into_response())
        }
        ref method => Ok(method_not_allowed(method, "a lock", "POST,PUT,DELETE")),
    }
}

/// Everything after the namespace is the lock's name, as with keys.
fn address(caller: &Caller, path: &str) -> Result<Address, ApiError> {
    let mut parts = path.strip_prefix("/v1/locks/").unwrap_or_default().splitn(3, '/');
    let mut part = || parts.next().filter(|part| !part.is_empty());
    let (Some(org), Some(namespace), Some(name)) = (part(), part(), part()) else {
        return Err(ApiError::NotFound("want /v1/locks/{org}/{namespace}/{name}".to_owned()));
    };
    let shard = ShardId::parse(&request::decoded(org)?, &request::decoded(namespace)?)?;
    let key = format!("{PREFIX}{}", request::decoded(name)?);
    Ok(Address { shard, key: Key::parse_bytes(key.as_bytes(), caller.config().key_bytes_max)? })
}

fn taken(TakenLock { token, expires, valid_for: valid }: TakenLock) -> Response {
    json(&TakenBody { token, expires, valid_ms: u64::try_from(valid.as_millis()).unwrap_or(u64::MAX) })
}

fn ttl_of(text: Option<&str>) -> Result<Duration, ApiError> {
    duration("ttl", text, TTL_DEFAULT, TTL_MIN..=TTL_MAX)
}

/// Parses the query parameter `name`, which must be within `range`.
fn duration(
    name: &str,
    text: Option<&str>,
    default: Duration,
    range: std::ops::RangeInclusive<Duration>,
) -> Result<Duration, ApiError> {
    let Some(text) = text else { return Ok(default) };
    let duration = humantime::parse_duration(text)
        .map_err(|why| ApiError::Invalid(format!("{name}={text:?}: {why}; want a time such as 15s or 1m")))?;
    if range.contains(&duration) {
        return Ok(duration);
    }
    let (min, max) = (humantime::format_duration(*range.start()), humantime::format_duration(*range.end()));
    Err(ApiError::Invalid(format!("{name}={text} is out of range: want {min} to {max}")))
}

/// Parses a token.
fn version(text: &str) -> Result<Ballot, ApiError> {
    let wrong = || ApiError::Invalid(format!("token={text:?} is not a token: want the token of the last answer"));
    text.parse().map(Ballot).map_err(|_| wrong())
}
