//! Request and response bodies in JSON or, if the client asks for it, in MessagePack.

use std::{fmt, io};

use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::accept;
use super::request::ECHO_BYTES_MAX;
use crate::api::error::{ApiError, shortened};
use crate::{messagepack, text};

/// Bytes that are serialized as base64 in a text format, and as binary otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Blob(pub(super) Bytes);

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return serializer.serialize_str(&STANDARD.encode(&self.0));
        }
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            return Bytes::deserialize(deserializer).map(Self);
        }
        let text = String::deserialize(deserializer)?;
        let wrong =
            |why| serde::de::Error::custom(format!("no base64: {why} (plain text goes in `text`, not `value`)"));
        Ok(Self(Bytes::from(STANDARD.decode(text).map_err(wrong)?)))
    }
}

/// The bytes that a `put` has as its `text` or its `value`, and which of the two that is.
pub(super) fn content(text: Option<String>, value: Option<Blob>) -> Result<(&'static str, Bytes), ApiError> {
    match (text, value) {
        (Some(text), None) => Ok(("text", text.into())),
        (None, Some(Blob(bytes))) => Ok(("value", bytes)),
        _ => Err(ApiError::Invalid("want one of text and value (bytes, in JSON as base64)".to_owned())),
    }
}

/// Adds the location within the body to an error.
pub(super) fn with_field_path(location: &str, error: ApiError) -> ApiError {
    match error {
        ApiError::Invalid(why) => ApiError::Invalid(format!("{location}: {why}")),
        ApiError::TooLarge(why) => ApiError::TooLarge(format!("{location}: {why}")),
        other => other,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Json,
    MsgPack,
}

/// The media types of the formats.
const FORMATS: &[(&str, Format)] = &[
    ("application/json", Format::Json),
    ("application/msgpack", Format::MsgPack),
    ("application/x-msgpack", Format::MsgPack),
    ("application/vnd.msgpack", Format::MsgPack),
];

impl Format {
    /// The format of the body: JSON unless the client says otherwise. The default content type of `curl -d` is ignored.
    pub(super) fn of_body(headers: &HeaderMap) -> Result<Self, ApiError> {
        let Some(value) = headers.get(CONTENT_TYPE) else { return Ok(Self::Json) };
        let text = value.to_str().unwrap_or_default();
        let kind = text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
        let found = FORMATS.iter().find(|(name, _)| *name == kind).map(|(_, format)| *format);
        found.or((kind == "application/x-www-form-urlencoded").then_some(Self::Json)).ok_or_else(|| {
            ApiError::UnsupportedMediaType(format!("{text:?}: want application/json or application/msgpack"))
        })
    }

    /// The format of the response: the one that the client prefers, or the request body's if it has no preference.
    pub(super) fn for_response(self, headers: &HeaderMap) -> Self {
        let (own, others): (Vec<_>, Vec<_>) = FORMATS.iter().partition(|(_, format)| *format == self);
        accept::preferred(headers, &[own, others].concat()).unwrap_or(self)
    }

    /// Parses a body. `what` names it in errors, which give the location of the fault, as in `ops[2].put.key`.
    pub(super) fn read<T: DeserializeOwned>(self, body: &[u8], what: &str) -> Result<T, ApiError> {
        let bad = |why: &dyn fmt::Display| ApiError::Invalid(format!("{what} cannot be read: {why}"));
        match self {
            _ if body.trim_ascii().is_empty() => Err(bad(&"it is empty")),
            Self::Json => {
                let json = text::decode_lines(body).map_err(|why| bad(&why))?;
                let hinted = |why: String, line| bad(&(why + &text::hint(&json, line)));
                let mut reader = serde_json::Deserializer::from_str(&json);
                let read = serde_path_to_error::deserialize(&mut reader);
                let read = read.map_err(|why| hinted(with_location(&why), why.inner().line()))?;
                reader.end().map_err(|why| hinted(why.to_string(), why.line()))?;
                Ok(read)
            }
            Self::MsgPack => serde_path_to_error::deserialize(&mut messagepack::reader(body))
                .map_err(|why| bad(&with_location(&why))),
        }
    }

    pub(super) fn write(self, out: &mut impl io::Write, value: &impl Serialize) -> io::Result<()> {
        match self {
            Self::Json => Ok(serde_json::to_writer(out, value)?),
            Self::MsgPack => rmp_serde::encode::write_named(out, value).map_err(io::Error::other),
        }
    }

    pub(super) fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::MsgPack => "application/msgpack",
        }
    }
}

/// Formats an error with its location. Both are shortened, as either may echo megabytes of the body.
fn with_location(error: &serde_path_to_error::Error<impl fmt::Display>) -> String {
    let why = shortened(error.inner(), ECHO_BYTES_MAX);
    if error.path().iter().all(|part| matches!(part, serde_path_to_error::Segment::Unknown)) {
        return why;
    }
    format!("{}: {why}", shortened(error.path(), ECHO_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_their_location_in_either_format() {
        #[derive(Debug, Deserialize, Serialize)]
        struct Body {
            ops: Vec<Op>,
        }
        #[derive(Debug, Deserialize, Serialize)]
        #[serde(rename_all = "lowercase", deny_unknown_fields)]
        enum Op {
            Put { value: Blob },
        }
        let wrong = serde_json::json!({ "ops": [{ "put": { "value": "aGk=" } }, { "put": { "value": 5 } }] });
        for (format, body) in [
            (Format::Json, wrong.to_string().into_bytes()),
            (Format::MsgPack, rmp_serde::to_vec_named(&wrong).unwrap()),
        ] {
            let refused = format.read::<Body>(&body, "the body").unwrap_err().to_string();
            assert!(refused.starts_with("the body cannot be read: ops[1].put.value: invalid type"), "{refused}");
        }
        assert!(Format::Json.read::<Body>(br#"{"ops":[]} and more"#, "the body").is_err());
    }
}
