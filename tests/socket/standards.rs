//! What RFC 9110, 9112 and 3986 ask of an origin server, as bytes on the wire.

use crate::socket::support::{Answer, Node, VALUE_BYTES_MAX};

/// Sends `request` on a connection of its own, in which `\n` ends a line, and reads until the node closes it.
async fn told(node: &Node, request: &str) -> String {
    let mut client = node.connect().await;
    // The node may have heard enough before all is sent.
    let _ = tokio::io::AsyncWriteExt::write_all(&mut client.0, request.replace('\n', "\r\n").as_bytes()).await;
    client.finish().await
}

/// A request, its status, and headers of the answer: with a value, `-` where there must be none, `+` for any. In all of them
/// `KEY` stands for the path of a key with a value of five bytes, `TAG` for its entity tag, `LONG` and `HUGE` for much text. `\n` ends
/// a line; a request without content ends by itself.
type Row = (&'static str, u16, &'static [(&'static str, &'static str)]);

async fn check(rows: &[Row]) {
    let node = Node::start().await;
    let put = node.http("PUT /v1/kv/_/default/k", b"value").await;
    let tag = put.header("etag").unwrap();
    let (long, huge) = ("x".repeat(70_000), "x".repeat(600_000));
    let mut wrong = Vec::new();
    for (request, status, headers) in rows {
        let end = if request.contains("\n\n") { "" } else { "\n\n" };
        let sent = request.replace("KEY", "/v1/kv/_/default/k").replace("TAG", tag);
        let answer = told(&node, &(sent.replace("LONG", &long).replace("HUGE", &huge) + end)).await;
        if answer.is_empty() {
            wrong.push(format!("{request:?}: no answer"));
            continue;
        }
        let answer = Answer::parse(answer.as_bytes());
        if answer.status != *status {
            wrong.push(format!("{request:?}: {} instead of {status}", answer.status));
        }
        for (name, expected) in *headers {
            let found = answer.header(name);
            let is_right = match *expected {
                "+" => found.is_some(),
                "-" => found.is_none(),
                "TAG" => found == Some(tag),
                value => found == Some(value),
            };
            if !is_right {
                wrong.push(format!("{request:?}: {name}: {found:?} instead of {expected}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// RFC 9112, sections 2 to 6, and RFC 3986, section 2.1. Requests without a `Host` were taken, and a `%` that escapes nothing.
#[tokio::test]
#[rustfmt::skip]
async fn heads_are_read_as_the_standards_say() {
    check(&[
        ("GET KEY HTTP/1.1", 400, &[("date", "+")]),
        ("GET KEY HTTP/1.1\nHost: a\nHost: a", 400, &[]),
        ("GET KEY HTTP/1.1\nHost: a b", 400, &[]),
        ("GET KEY HTTP/1.1\nHost:", 200, &[]),
        ("GET KEY HTTP/1.1\nHost: [::1]:80", 200, &[]),
        ("GET KEY HTTP/1.0", 200, &[("content-length", "5")]),
        ("GET http://elsewhere:80KEY HTTP/1.1\nHost: o", 200, &[]),
        ("GET KEY% HTTP/1.1\nHost: o", 400, &[]),
        ("GET KEY%4 HTTP/1.1\nHost: o", 400, &[]),
        ("GET KEY%zz HTTP/1.1\nHost: o", 400, &[]),
        ("GET /v1/kv/_/default/%6b HTTP/1.1\nHost: o", 200, &[]),
        ("GET /v1/kv/_/default?prefix=100% HTTP/1.1\nHost: o", 400, &[]),
        ("GET /v1/kv/_/default?prefix=%ff HTTP/1.1\nHost: o", 400, &[]),
        ("GET KEYLONG HTTP/1.1\nHost: o", 414, &[("date", "+"), ("connection", "close")]),
        ("GET KEYHUGE HTTP/1.1\nHost: o", 414, &[]),
        ("GET KEY HTTP/1.1\nHost: o\nx: HUGE", 413, &[("date", "+")]),
        ("GET  KEY HTTP/1.1\nHost: o", 400, &[("date", "+")]),
        ("GET KEY HTTP/1.1\nHost : o", 400, &[]),
        ("GET KEY HTTP/1.1\nHost: o\nx: a\n b", 400, &[]),
        ("PUT KEY HTTP/1.1\nHost: o\nContent-Length: 1\nContent-Length: 2\n\nvv", 400, &[]),
        ("PUT KEY HTTP/1.1\nHost: o\nContent-Length: +1\n\nv", 400, &[]),
        ("PUT KEY HTTP/1.1\nHost: o\nTransfer-Encoding: gzip\n\nv", 400, &[]),
        ("PUT KEY HTTP/1.1\nHost: o\nTransfer-Encoding: gzip, chunked\n\n1\nv\n0\n\n", 501, &[]),
        ("PUT KEY HTTP/1.1\nHost: o\nTransfer-Encoding: chunked\n\nxyz\nv\n0\n\n", 400, &[]),
        ("PUT KEY HTTP/1.0\nTransfer-Encoding: chunked\n\n1\nv\n0\n\n", 400, &[]),
    ])
    .await;
}

/// RFC 9110, sections 8 to 10, 14 and 15. There was no `Allow`, and compressed or partial content was stored as if it were the value.
#[tokio::test]
#[rustfmt::skip]
async fn methods_and_content_are_as_the_standards_say() {
    const KEY: &str = "GET,HEAD,PUT,DELETE";
    check(&[
        ("POST KEY HTTP/1.1\nHost: o", 405, &[("allow", KEY), ("date", "+")]),
        ("OPTIONS KEY HTTP/1.1\nHost: o", 204, &[("allow", KEY), ("content-length", "-")]),
        ("PUT /v1/kv/_/default HTTP/1.1\nHost: o", 405, &[("allow", "GET,HEAD")]),
        ("OPTIONS /v1/kv/_/default HTTP/1.1\nHost: o", 204, &[("allow", "GET,HEAD")]),
        ("DELETE /v1/orgs HTTP/1.1\nHost: o", 405, &[("allow", "GET,HEAD")]),
        ("OPTIONS /v1/orgs HTTP/1.1\nHost: o", 204, &[("allow", "GET,HEAD")]),
        ("GET /v1/batch/_/default HTTP/1.1\nHost: o", 405, &[("allow", "POST")]),
        ("OPTIONS * HTTP/1.1\nHost: o", 204, &[]),
        ("OPTIONS /nowhere HTTP/1.1\nHost: o", 404, &[]),
        ("PUT KEY HTTP/1.1\nHost: o\nContent-Encoding: gzip\nContent-Length: 1\n\nv", 415, &[("accept-encoding", "identity")]),
        ("PUT KEY HTTP/1.1\nHost: o\nContent-Range: bytes 0-0/5\nContent-Length: 1\n\nv", 400, &[]),
        ("POST /v1/batch/_/default HTTP/1.1\nHost: o\nContent-Encoding: br\nContent-Length: 2\n\n{}", 415, &[]),
        ("PUT /v1/kv/_/default/i HTTP/1.1\nHost: o\nContent-Encoding: Identity\nContent-Length: 1\n\nv", 204, &[]),
        ("HEAD KEY HTTP/1.1\nHost: o", 200, &[("content-length", "5"), ("etag", "TAG")]),
        ("HEAD /v1/kv/_/default/none HTTP/1.1\nHost: o", 404, &[("content-length", "+")]),
        ("HEAD KEY HTTP/1.1\nHost: o\nIf-None-Match: TAG", 304, &[("content-length", "-"), ("etag", "TAG")]),
        ("GET KEY HTTP/1.1\nHost: o\nIf-None-Match: TAG", 304, &[("content-length", "-"), ("content-type", "-")]),
    ])
    .await;
}

/// RFC 9110, sections 12 and 13. Lists of tags, weak tags and two headers at once were refused or passed over, and weights too.
#[tokio::test]
#[rustfmt::skip]
async fn conditions_and_preferences_are_heeded_as_the_standards_say() {
    const JSON: (&str, &str) = ("content-type", "application/json");
    const LINES: (&str, &str) = ("content-type", "application/x-ndjson");
    check(&[
        ("GET KEY HTTP/1.1\nHost: o\nIf-None-Match: \"x\", W/TAG", 304, &[]),
        ("GET KEY HTTP/1.1\nHost: o\nIf-None-Match: \"x\"\nIf-None-Match: TAG", 304, &[]),
        ("GET KEY HTTP/1.1\nHost: o\nIf-Match: \"x\"", 412, &[("etag", "TAG")]),
        ("GET KEY HTTP/1.1\nHost: o\nIf-Match: W/TAG", 412, &[]),
        ("GET KEY HTTP/1.1\nHost: o\nIf-Match: TAG\nIf-None-Match: \"x\"", 200, &[]),
        ("GET KEY HTTP/1.1\nHost: o\nIf-Modified-Since: Fri, 31 Dec 2100 23:59:59 GMT", 200, &[]),
        ("GET /v1/kv/_/default/none HTTP/1.1\nHost: o\nIf-Match: \"x\"", 404, &[]),
        ("PUT KEY HTTP/1.1\nHost: o\nIf-None-Match: TAG\nContent-Length: 1\n\nv", 412, &[("etag", "TAG")]),
        ("PUT KEY HTTP/1.1\nHost: o\nIf-Match: W/TAG\nContent-Length: 1\n\nv", 412, &[]),
        ("PUT KEY HTTP/1.1\nHost: o\nIf-Match: *\nIf-None-Match: TAG\nContent-Length: 1\n\nv", 412, &[]),
        ("DELETE KEY HTTP/1.1\nHost: o\nIf-None-Match: *", 412, &[("etag", "TAG")]),
        ("DELETE /v1/kv/_/default/none HTTP/1.1\nHost: o\nIf-None-Match: *", 204, &[]),
        ("PUT /v1/kv/_/default/new HTTP/1.1\nHost: o\nIf-None-Match: \"x\"\nContent-Length: 1\n\nv", 204, &[]),
        ("GET /v1/kv/_/default HTTP/1.1\nHost: o", 200, &[JSON, ("vary", "accept")]),
        ("GET /v1/kv/_/default HTTP/1.1\nHost: o\nAccept: application/x-ndjson", 200, &[LINES, ("vary", "accept")]),
        ("GET /v1/kv/_/default HTTP/1.1\nHost: o\nAccept: Application/X-NDJSON", 200, &[LINES]),
        ("GET /v1/kv/_/default HTTP/1.1\nHost: o\nAccept: application/x-ndjson;q=0", 200, &[JSON]),
        ("GET /v1/kv/_/default HTTP/1.1\nHost: o\nAccept: application/x-ndjson;q=0.1, */*", 200, &[JSON]),
        // Last, as it changes the value.
        ("PUT KEY HTTP/1.1\nHost: o\nIf-Match: \"x\", TAG\nContent-Length: 1\n\nv", 204, &[("etag", "+")]),
    ])
    .await;
}

/// hyper answers in the version of the request before, and an answer in HTTP/1.0 was taken for that of a long head.
#[tokio::test]
async fn a_malformed_line_is_told_as_such_after_other_requests() {
    let node = Node::start().await;
    for first in ["HTTP/1.1\nHost: o", "HTTP/1.0\nConnection: keep-alive"] {
        let got = told(&node, &format!("GET /v1/orgs {first}\n\nnonsense\n\n")).await;
        let (_, second) = got.split_once("{\"orgs\":[]}").unwrap_or_else(|| panic!("{got}"));
        let answer = Answer::parse(second.as_bytes());
        assert_eq!(answer.problem(), (400, "invalid-request".to_owned(), "no".to_owned()), "after {first}");
    }
}

/// The node asked for a body that it had already seen to be too large.
#[tokio::test]
async fn nobody_is_told_to_send_what_is_too_large() {
    let node = Node::start().await;
    for (length, expected) in [(VALUE_BYTES_MAX + 1, "HTTP/1.1 413 "), (5, "HTTP/1.1 100 Continue\r\n\r\n")] {
        let head = "PUT /v1/kv/_/default/k HTTP/1.1\r\nhost: o\r\nexpect: 100-continue\r\n";
        let mut client = node.sent(format!("{head}content-length: {length}\r\n\r\n").as_bytes()).await;
        client.expect(expected).await;
        if length == 5 {
            client.send(b"value").await;
            client.expect("HTTP/1.1 204 No Content\r\n").await;
        }
    }
}
