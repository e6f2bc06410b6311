//! The key browser: one static web page, served on the TCP port if `socket.browser` is set.
//!
//! The page holds no data. Its script is an ordinary client of the HTTP API, so the access rules decide what it shows.

use std::sync::LazyLock;

use axum::extract::Request;
use axum::http::Method;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};

const STYLE: &str = include_str!("page.css");
/// The page's script, joined from several files. Each file uses only those before it.
const SCRIPT: &str = concat!(
    "\"use strict\";\n",
    include_str!("text.js"),
    include_str!("api.js"),
    include_str!("values.js"),
    include_str!("stream.js"),
    include_str!("editor.js"),
    include_str!("main.js"),
);

static PAGE: LazyLock<String> = LazyLock::new(|| {
    include_str!("page.html")
        .replace("<style></style>", &format!("<style>{STYLE}</style>"))
        .replace("<script></script>", &format!("<script>{SCRIPT}</script>"))
});

/// The content security policy. It allows only this script and style, forbids turning strings into markup, and forbids framing the page.
static POLICY: LazyLock<String> = LazyLock::new(|| {
    // Browsers normalize line ends before they hash the text, so do the same, whichever line ends the checkout has.
    let hash = |text: &str| STANDARD.encode(digest(&SHA256, text.replace("\r\n", "\n").as_bytes()));
    format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
        hash(SCRIPT),
        hash(STYLE)
    )
});

pub(super) fn matches_request<B>(request: &Request<B>) -> bool {
    request.uri().path() == "/" && matches!(*request.method(), Method::GET | Method::HEAD)
}

pub(super) fn answer() -> Response {
    let headers = [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CONTENT_SECURITY_POLICY, POLICY.as_str()),
        (CACHE_CONTROL, "no-store"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    // The opener policy denies a page that opens this one a reference to its window.
    (headers, [("cross-origin-opener-policy", "same-origin")], PAGE.as_str()).into_response()
}
