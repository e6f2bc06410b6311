//! Protects the TCP port from web pages other than the node's own key browser. Pure.
//!
//! Any page can make a browser send requests to loopback. By pointing its own name at 127.0.0.1 (DNS rebinding), it can read responses too.
//!
//! So if the port serves requests without a token, they must pass two checks. If `Origin` or `Sec-Fetch-Site` shows that a page sent one,
//! that page must be the node's own. And `Host` must be an IP address or `localhost`, which rebinding cannot produce.

use std::net::IpAddr;

use hyper::header::{HOST, HeaderMap, HeaderValue, ORIGIN};
use hyper::http::uri::Authority;

use crate::api::{ApiError, PortHttp};

const SITE: &str = "sec-fetch-site";

/// Runs both checks on a request without a known token. The node's own key browser is the only page allowed.
pub(super) fn check(headers: &HeaderMap, port: PortHttp, is_tls: bool) -> Result<(), ApiError> {
    let is_of_page = headers.contains_key(ORIGIN) || headers.get(SITE).is_some_and(|site| site != "none");
    if is_of_page && !(port.has_key_browser && is_same_origin(headers, is_tls)) {
        return Err(ApiError::Forbidden("a web page's request to the TCP port takes a token".to_owned()));
    }
    check_host(headers, port)
}

/// Refuses a host name that somebody else may have pointed at this node: a page from that name would count as the node's own.
pub(super) fn check_host(headers: &HeaderMap, port: PortHttp) -> Result<(), ApiError> {
    let is_safe = |host: &[u8]| is_literal_host(host) || (port.takes_bare_host_names && !host.contains(&b'.'));
    if headers.get(HOST).is_some_and(|host| !is_safe(host.as_bytes())) {
        let why =
            "without a token, the TCP port takes only an IP address or localhost as Host: that keeps web pages out";
        return Err(ApiError::Forbidden(why.to_owned()));
    }
    Ok(())
}

/// Whether the sending page came from this node. `Origin` is compared with `Host`, not with the port that the node listens on, because a
/// forwarded port has another number.
fn is_same_origin(headers: &HeaderMap, is_tls: bool) -> bool {
    let Some(host) = headers.get(HOST) else { return false };
    let scheme = if is_tls { "https://" } else { "http://" };
    let is_host = |origin: &HeaderValue| origin.as_bytes().strip_prefix(scheme.as_bytes()) == Some(host.as_bytes());
    headers.get_all(ORIGIN).iter().all(is_host) && headers.get_all(SITE).iter().all(|site| site == "same-origin")
}

/// Whether the host is an IP address or `localhost`, which no DNS record can redirect.
fn is_literal_host(host: &[u8]) -> bool {
    Authority::try_from(host).is_ok_and(|authority| {
        let name = authority.host();
        name.eq_ignore_ascii_case("localhost") || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_from_the_key_browsers_own_origin_are_allowed() {
        let check = |headers: &HeaderMap, has_key_browser, is_tls| {
            check(headers, PortHttp { has_key_browser, ..PortHttp::default() }, is_tls)
        };
        // Each case: the headers `Host`, `Origin` and `Sec-Fetch-Site` (empty if absent), and whether the request is allowed over plain
        // HTTP. Each is also tried without a key browser, when all are refused, and over TLS.
        for (host, origin, site, is_own) in [
            ("localhost:8080", "http://localhost:8080", "same-origin", true),
            ("[::1]:1", "", "same-origin", true),
            ("127.0.0.1", "http://127.0.0.1", "", true),
            ("localhost:8080", "http://localhost:8081", "", false),
            ("localhost:80", "http://localhost:8080", "", false),
            ("localhost:8080", "https://localhost:8080", "", false),
            ("localhost:8080", "null", "same-origin", false),
            ("localhost:8080", "", "same-site", false),
            ("localhost:8080", "http://localhost:8080", "cross-site", false),
            ("rebound.example", "http://rebound.example", "same-origin", false),
            ("", "http://", "same-origin", false),
        ] {
            let given = [("host", host), ("origin", origin), (SITE, site)].into_iter().filter(|(_, v)| !v.is_empty());
            let headers = given.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            assert_eq!(check(&headers, true, false).is_ok(), is_own, "{headers:?}");
            assert!(check(&headers, false, false).is_err(), "{headers:?}");
            let is_own_over_tls = origin.starts_with("https") || (is_own && origin.is_empty());
            assert_eq!(check(&headers, true, true).is_ok(), is_own_over_tls, "{headers:?}");
        }
    }
}
