//! Keeps web pages away from the TCP port. Pure.
//!
//! Any page can have a browser send requests to loopback. By pointing its own name at 127.0.0.1 it can read the answers too.

use std::net::IpAddr;

use hyper::header::{HOST, HeaderMap, ORIGIN};
use hyper::http::uri::Authority;

use crate::api::ApiError;

/// Refuses what a page may have sent. For requests without a known token.
pub(super) fn check(headers: &HeaderMap) -> Result<(), ApiError> {
    if headers.contains_key(ORIGIN) || headers.get("sec-fetch-site").is_some_and(|site| site != "none") {
        return Err(ApiError::Forbidden("a web page's request to the TCP port takes a token".to_owned()));
    }
    if headers.get(HOST).is_some_and(|host| !is_beyond_dns(host.as_bytes())) {
        let why =
            "without a token, the TCP port takes only an IP address or localhost as Host: that keeps web pages out";
        return Err(ApiError::Forbidden(why.to_owned()));
    }
    Ok(())
}

fn is_beyond_dns(host: &[u8]) -> bool {
    Authority::try_from(host).is_ok_and(|authority| {
        let name = authority.host();
        name.eq_ignore_ascii_case("localhost") || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    })
}
