//! Each row of the outcome table, reached for real on real processes, in both dialects.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::common::{Cluster, Node, Signal, before_any_timeout, until};
use crate::operator::{encoded, sees};

/// One HTTP request on a connection of its own: the status line's code, the head, the body.
pub(crate) async fn http(node: &Node, method: &str, path: &str, headers: &str, body: &[u8]) -> (u16, String, String) {
    let mut stream = UnixStream::connect(node.socket()).await.unwrap();
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: o\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    // The answer to a body that is too large may come before all of it is taken.
    let _ = stream.write_all(body).await;
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer).await;
    let answer = String::from_utf8_lossy(&answer).into_owned();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no answer: {answer:?}"));
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_owned(), body.to_owned())
}

async fn put(node: &Node, key: &str, query: &str) -> (u16, String, String) {
    http(node, "PUT", &format!("/v1/kv/_/default/{key}?{query}"), "", b"v").await
}

/// One RESP command; the first line of its answer.
pub(crate) async fn resp(node: &Node, words: &[&str]) -> String {
    let mut stream = UnixStream::connect(node.socket()).await.unwrap();
    stream.write_all(encoded(words).as_bytes()).await.unwrap();
    let mut line = Vec::new();
    while !line.ends_with(b"\r\n") {
        line.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(line).unwrap().trim_end().to_owned()
}

pub(crate) fn problem(body: &str, key: &str) -> String {
    let body: serde_json::Value = serde_json::from_str(body).unwrap_or_else(|_| panic!("no problem document: {body}"));
    body.get(key).and_then(|value| value.as_str()).unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn accepted_failed_conditions_and_bad_input() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let (status, head, _) = put(node, "k", "").await;
    assert_eq!(status, 204, "{head}");
    let etag = head.lines().find_map(|line| line.strip_prefix("etag: ")).unwrap().to_owned();
    assert_eq!(resp(node, &["SET", "r", "v"]).await, "+OK");

    let path = "/v1/kv/_/default/k";
    let (status, head, body) = http(node, "PUT", path, "if-none-match: *\r\n", b"w").await;
    assert_eq!((status, problem(&body, "written").as_str()), (412, "no"));
    assert!(head.contains(&etag), "the current version comes with it: {head}");
    assert_eq!(http(node, "PUT", path, "if-match: \"1\"\r\n", b"w").await.0, 412);
    assert_eq!(http(node, "PUT", path, &format!("if-match: {etag}\r\n"), b"w").await.0, 204);
    assert_eq!(resp(node, &["SET", "r", "w", "NX"]).await, "$-1");
    assert_eq!(resp(node, &["SETNX", "r", "w"]).await, ":0");

    let (status, _, body) = http(node, "PUT", path, "", &vec![b'x'; (8 << 20) + 1]).await;
    assert_eq!((status, problem(&body, "written").as_str()), (413, "no"));
    let long = "k".repeat(20_000);
    assert_eq!(put(node, &long, "").await.0, 413);
    assert!(resp(node, &["SET", &long, "v"]).await.starts_with("-ERR"));
    for bad in ["/v1/kv/a%2Fb/default/k", "/v1/kv/_/-x/k", "/v1/kv/_/default/%ff", "/v1/kv/_/default/k%00"] {
        let (status, _, body) = http(node, "PUT", bad, "", b"v").await;
        assert_eq!((status, problem(&body, "written").as_str()), (400, "no"), "{bad}");
    }
    // Whatever was sent, the node goes on.
    assert_eq!(put(node, "k", "").await.0, 204);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_quorum_is_known_at_once() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let node = &cluster.nodes[0];
    until("it is noticed", async || !node.is_ready().await).await;
    let (status, head, body) = before_any_timeout("PUT", put(node, "k", "")).await;
    assert_eq!((status, problem(&body, "written").as_str()), (503, "no"), "{body}");
    assert!(head.to_lowercase().contains("retry-after: "), "{head}");
    assert!(before_any_timeout("SET", resp(node, &["SET", "k", "v"])).await.starts_with("-NOQUORUM "));
    let (status, _, body) = http(node, "GET", "/v1/cluster/health", "", b"").await;
    assert_eq!(status, 503);
    assert!(body.contains("1 of 3"), "{body}");
}

/// The Accept has left (a direct round needs no Prepare) and nobody answers: it may yet be accepted.
#[tokio::test(flavor = "multi_thread")]
async fn a_timeout_is_unknown() {
    let cluster = Cluster::start(3).await;
    let node = &cluster.nodes[0];
    // Rounds begin with a Prepare again after each change of who is in reach.
    sees(node, "all in step", |now| now.nodes.iter().filter(|node| node.me || node.in_step).count() == 3).await;
    assert_eq!(put(node, "k", "").await.0, 204);
    tokio::join!(cluster.nodes[1].stop(), cluster.nodes[2].stop());
    let (status, _, body) = put(node, "k", "timeout=2s").await;
    assert_eq!((status, problem(&body, "written").as_str()), (504, "unknown"), "{body}");
    cluster.nodes[1..].iter().for_each(|node| node.signal(Signal::CONT));
    until("writes go on", async || put(node, "probe", "").await.0 == 204).await;
}

/// SIGTERM: not ready, what is in flight is finished, exit 0, and nothing to repair at the next start.
#[tokio::test(flavor = "multi_thread")]
async fn a_stop_is_clean() {
    let mut cluster = Cluster::start(3).await;
    for n in 0..20 {
        assert_eq!(put(&cluster.nodes[0], &format!("k{n}"), "").await.0, 204);
    }
    let ended = cluster.nodes[0].terminate();
    cluster.nodes[0].assert_drained(ended);
    assert!(!cluster.nodes[0].socket().exists(), "the socket file is left behind");
    assert_eq!(put(&cluster.nodes[1], "k0", "").await.0, 204);
    let rows = crate::common::rows_of(&cluster.nodes[0].data().join("_/default.db"));
    assert_eq!(rows.len(), 20);
}
