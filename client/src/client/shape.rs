//! A value's metadata: its type, length, version and expiry, without its bytes.

use std::fmt;

use bytes::Bytes;
use hyper::Method;
use serde::Deserialize;

use super::{Client, Error};
use crate::types::{Ballot, Expiry, Kind, ValueType};

/// How much of the name of an unknown type is kept.
const TYPE_NAME_BYTES_MAX: usize = 23;

/// The type and length that a listing or a watch reports with a value.
///
/// # Unknown types
///
/// A newer node may have types that this client does not know. Methods that report no type, such as [`Client::get`], return such a value
/// as the node sent it. Methods that report a [`Kind`] say list and return an *empty* value. No node accepts that as a list, so a program
/// that copies values cannot change their type by mistake. Only [`Client::get_shaped`] returns both the type and the value.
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
    unknown_type: Option<UnknownType>,
}

/// The name of a type that only a later version knows, padded with spaces. It is stored inline because `Shape` is `Copy`.
#[derive(Clone, Copy, PartialEq, Eq)]
struct UnknownType([u8; TYPE_NAME_BYTES_MAX]);

impl UnknownType {
    fn new(name: &[u8]) -> Self {
        let mut padded = [b' '; TYPE_NAME_BYTES_MAX];
        for (to, from) in padded.iter_mut().zip(name) {
            *to = if from.is_ascii_graphic() { *from } else { b'?' };
        }
        Self(padded)
    }

    fn name(&self) -> &str {
        std::str::from_utf8(self.0.trim_ascii_end()).unwrap_or_default()
    }
}

impl fmt::Debug for UnknownType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[derive(Deserialize)]
struct ShapeFields {
    #[serde(rename = "type", default)]
    kind: String,
    #[serde(default)]
    length: Option<u64>,
}

impl From<ShapeFields> for Shape {
    fn from(ShapeFields { kind, length }: ShapeFields) -> Self {
        Self { length, ..Self::from_type_name(kind.as_bytes()) }
    }
}

impl Shape {
    /// `name` is empty if the node named no type, which means a string.
    pub(super) fn from_type_name(name: &[u8]) -> Self {
        match ValueType::from_name(name) {
            Some(known) => Self { kind: known.kind(), is_stream: known == ValueType::Stream, ..Self::default() },
            None if name.is_empty() => Self::default(),
            None => Self { kind: Kind::List, unknown_type: Some(UnknownType::new(name)), ..Self::default() },
        }
    }

    /// The node's name for the type, up to 23 bytes of it, if this client [does not know it](Shape#unknown-types).
    #[must_use]
    pub fn unknown_type(&self) -> Option<&str> {
        self.unknown_type.as_ref().map(UnknownType::name)
    }

    /// Empties a value that would otherwise be taken for a list.
    pub(super) fn clear_if_unknown(&self, value: Option<&mut Bytes>) {
        if let Some(value) = value.filter(|_| self.unknown_type.is_some()) {
            *value = Bytes::new();
        }
    }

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
    unknown_type: Option<UnknownType>,
}

impl Described {
    /// See [`Shape::unknown_type`].
    #[must_use]
    pub fn unknown_type(&self) -> Option<&str> {
        self.unknown_type.as_ref().map(UnknownType::name)
    }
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
        let Shape { kind, is_stream, unknown_type, .. } = answer.shape();
        Ok(Some(Described { kind, is_stream, upd: answer.required_etag()?, expires: answer.expires()?, unknown_type }))
    }
}
