//! The checks that RFC 9110, 9112 and 3986 require for every request, and that hyper leaves to the application.

use axum::extract::Request;
use axum::http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_RANGE, HOST, TRANSFER_ENCODING};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, Uri, Version};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::api::error::ApiError;

/// Middleware that passes valid requests on, and refuses the rest.
pub(super) async fn enforce(request: Request, next: Next) -> Response {
    match check(&request) {
        Ok(()) => next.run(request).await,
        Err(why @ ApiError::UnsupportedMediaType(_)) => ([(ACCEPT_ENCODING, "identity")], why).into_response(),
        Err(why) => why.into_response(),
    }
}

fn check(request: &Request) -> Result<(), ApiError> {
    let headers = request.headers();
    check_host(headers, request.version())?;
    check_target(request.uri())?;
    for coding in headers.get_all(CONTENT_ENCODING) {
        if !all_items_are(coding, "identity") {
            return Err(ApiError::UnsupportedMediaType(format!(
                "Content-Encoding: {}: bodies are kept as they are; send it without this header, or decoded",
                String::from_utf8_lossy(coding.as_bytes())
            )));
        }
    }
    // hyper decodes `chunked`, which comes last, and no other transfer coding.
    if headers.get_all(TRANSFER_ENCODING).iter().any(|coding| !all_items_are(coding, "chunked")) {
        return Err(ApiError::NotSupported("Transfer-Encoding: want chunked and no other".to_owned()));
    }
    if request.method() == Method::PUT && headers.contains_key(CONTENT_RANGE) {
        return Err(ApiError::Invalid("Content-Range: a part of a value cannot be written; send all of it".to_owned()));
    }
    Ok(())
}

/// Whether every item of a comma-separated header is `word`.
fn all_items_are(list: &HeaderValue, word: &str) -> bool {
    list.as_bytes().split(|byte| *byte == b',').all(|one| one.trim_ascii().eq_ignore_ascii_case(word.as_bytes()))
}

/// Requires a single, well-formed `Host` (RFC 9112, section 3.2). Its value does not matter here, and may be empty.
fn check_host(headers: &HeaderMap, version: Version) -> Result<(), ApiError> {
    let mut hosts = headers.get_all(HOST).iter();
    match (hosts.next(), hosts.next()) {
        (None, _) if version < Version::HTTP_11 => Ok(()),
        (None, _) => Err(ApiError::Invalid("the request has no Host, which HTTP/1.1 wants".to_owned())),
        (Some(host), None) if is_host(host.as_bytes()) => Ok(()),
        (Some(host), None) => {
            let host = String::from_utf8_lossy(host.as_bytes());
            Err(ApiError::Invalid(format!("Host: {host:?} is no name or address with or without a port")))
        }
        (Some(_), Some(_)) => Err(ApiError::Invalid("the request has more than one Host".to_owned())),
    }
}

fn is_host(host: &[u8]) -> bool {
    if host.is_empty() {
        return true;
    }
    let Ok(authority) = Authority::try_from(host) else { return false };
    let port = authority.as_str().strip_prefix(authority.host());
    port.is_some_and(|port| {
        port.is_empty() || port.strip_prefix(':').is_some_and(|port| port.bytes().all(|byte| byte.is_ascii_digit()))
    })
}

/// Refuses a `%` that begins no escape. It would be taken literally, and so name another key than the client meant.
fn check_target(target: &Uri) -> Result<(), ApiError> {
    let is_escape = |after: &str| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let target = target.path_and_query().map_or("", |target| target.as_str());
    if target.split('%').skip(1).all(is_escape) {
        return Ok(());
    }
    Err(ApiError::Invalid(
        "a % in the target of the request is not followed by two hex digits: want %25 for it".to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_names_or_addresses_with_or_without_a_port() {
        for good in ["", "o", "localhost:80", "a.example:", "127.0.0.1:8080", "[::1]", "[::1]:80", "a_b-c"] {
            assert!(is_host(good.as_bytes()), "{good}");
        }
        for bad in ["a b", "a/b", "me@a", "a:b", "a:80:80", "[::1", "a,b c", "http://a", "a?b", "a#b", "\u{e9}"] {
            assert!(!is_host(bad.as_bytes()), "{bad}");
        }
    }
}
