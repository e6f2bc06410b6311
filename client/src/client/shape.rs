//! A value's metadata: its type, length, version and expiry, without its bytes.

use bytes::Bytes;
use hyper::Method;
use serde::Deserialize;

use super::{Client, Error};
use crate::types::{Ballot, Expiry, Kind, ValueType};

/// The type and length that a listing or a watch reports with a value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "ShapeFields")]
#[non_exhaustive]
pub struct Shape {
    /// Its type.
    pub kind: Kind,
    /// Whether it is a stream. `Kind` has no variant for streams, so `kind` then says list.
    pub is_stream: bool,
    /// The number of elements of a large collection, whose value is left out: [`Client::get`] reads it. `None` if the value is included.
    pub length: Option<u64>,
}

#[derive(Deserialize)]
struct ShapeFields {
    #[serde(rename = "type", default)]
    kind: ValueType,
    #[serde(default)]
    length: Option<u64>,
}

impl From<ShapeFields> for Shape {
    fn from(ShapeFields { kind, length }: ShapeFields) -> Self {
        Self { kind: kind.kind(), is_stream: kind == ValueType::Stream, length }
    }
}

impl Shape {
    #[must_use]
    #[doc(hidden)]
    pub fn value_type(&self) -> ValueType {
        if self.is_stream { ValueType::Stream } else { self.kind.into() }
    }
}

/// A value without its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Described {
    /// Its type.
    pub kind: Kind,
    /// Whether it is a stream. `Kind` has no variant for streams, so `kind` then says list.
    pub is_stream: bool,
    /// Its version.
    pub upd: Ballot,
    /// When it expires. `None` if it never does.
    pub expires: Option<Expiry>,
}

impl Client {
    /// Reads a value's type, version and expiry without transferring its bytes; `None` if the key has no value.
    pub async fn describe(&self, key: &str) -> Result<Option<Described>, Error> {
        let path = self.key_path(key)?;
        let mut answer = self.send("get", self.request(Method::HEAD, &path, Bytes::new(), None)?).await?;
        if !answer.status.is_success() && !answer.is_absent() {
            // The error response to a `HEAD` has no body, so repeat the request as a `GET` to learn the reason.
            answer = self.send("get", self.request(Method::GET, &path, Bytes::new(), None)?).await?;
        }
        if answer.is_absent() {
            return Ok(None);
        }
        let answer = answer.success()?;
        let (kind, upd, expires) = (answer.kind()?, answer.required_etag()?, answer.expires()?);
        Ok(Some(Described { kind: kind.kind(), is_stream: kind == ValueType::Stream, upd, expires }))
    }
}
