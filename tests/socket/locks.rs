//! Locks over HTTP.

use std::time::Duration;

use outrigger::types::ShardId;
use serde_json::Value;

use crate::socket::support::{Answer, Node, until};

const LOCK: &str = "/v1/locks/acme/web/nightly/report";

fn token(answer: &Answer) -> String {
    assert_eq!(answer.status, 200, "{}", String::from_utf8_lossy(&answer.body));
    answer.json()["token"].as_str().unwrap().to_owned()
}

async fn refused(node: &Node, request: String, why: &str) -> Value {
    let answer = node.http(&request, b"").await;
    let body = answer.json();
    assert_eq!((answer.status, body["type"].as_str()), (409, Some(format!("urn:outrigger:problem:{why}").as_str())));
    assert_eq!(body["written"], "no");
    body
}

#[tokio::test]
async fn a_lock_is_taken_renewed_and_released_by_its_token() {
    let (node, _) = Node::with_manual_clock().await;
    let taken = node.http(&format!("POST {LOCK}?ttl=30s"), b"worker-1").await;
    let first = token(&taken);
    assert_eq!(taken.json()["valid_ms"], 20_000, "another node's clock may be 10 s ahead");
    let held = refused(&node, format!("POST {LOCK}"), "lock-held").await;
    assert_eq!((&held["holder"], &held["expires"]), (&"worker-1".into(), &taken.json()["expires"]));

    let key = node.http("GET /v1/kv/acme/web/lock/nightly/report", b"").await;
    assert_eq!((&*key.body, key.header("etag")), (&b"worker-1"[..], Some(format!("\"{first}\"").as_str())));

    let second = token(&node.http(&format!("PUT {LOCK}?token={first}&ttl=1m"), b"").await);
    assert!(second.parse::<i64>().unwrap() > first.parse::<i64>().unwrap(), "tokens rise");
    refused(&node, format!("PUT {LOCK}?token={first}"), "lock-lost").await;
    refused(&node, format!("DELETE {LOCK}?token={first}"), "lock-lost").await;
    assert_eq!(node.http(&format!("DELETE {LOCK}?token={second}"), b"").await.status, 204);
    let lost = refused(&node, format!("DELETE {LOCK}?token={second}"), "lock-lost").await;
    assert!(lost["detail"].as_str().unwrap().ends_with("which nobody holds"), "{lost}");
}

#[tokio::test]
async fn a_waiter_gets_the_lock_once_it_is_released_or_has_expired() {
    let (node, clock) = Node::with_manual_clock().await;
    let one_waits = async || {
        until("one waits", async || node.manager.feed().is_watched(&ShardId::parse("acme", "web").unwrap())).await;
    };
    let first = token(&node.http(&format!("POST {LOCK}?ttl=1h"), b"worker-1").await);
    let waiting = async { node.http(&format!("POST {LOCK}?ttl=300ms&wait=1m"), b"worker-2").await };
    let release = async {
        one_waits().await;
        // What else happens there is no reason to try.
        assert_eq!(node.http("PUT /v1/kv/acme/web/lock/nightly/report2", b"").await.status, 204);
        clock.advance(Duration::from_millis(50));
        assert_eq!(node.http(&format!("DELETE {LOCK}?token={first}"), b"").await.status, 204);
    };
    let (second, ()) = tokio::join!(waiting, release);
    assert!(second.json()["valid_ms"].as_u64() > Some(150), "it counts from the request, which waited");
    let waiting = async { token(&node.http(&format!("POST {LOCK}?wait=1m"), b"worker-3").await) };
    let expiry = async {
        one_waits().await;
        clock.advance(Duration::from_millis(301));
    };
    let (third, ()) = tokio::join!(waiting, expiry);
    assert!(third > token(&second), "it had expired");
    refused(&node, format!("POST {LOCK}?wait=50ms"), "lock-held").await;
}

#[tokio::test]
async fn what_makes_no_sense_is_refused() {
    let node = Node::start().await;
    for (request, status) in [
        (format!("POST {LOCK}?ttl=0s"), 400),
        (format!("POST {LOCK}?ttl=soon"), 400),
        (format!("POST {LOCK}?wait=2h"), 400),
        (format!("POST {LOCK}?what=1"), 400),
        (format!("PUT {LOCK}"), 400),
        (format!("PUT {LOCK}?token=abc"), 400),
        (format!("DELETE {LOCK}?token="), 400),
        (format!("GET {LOCK}"), 405),
        ("POST /v1/locks/acme/web".to_owned(), 404),
        ("POST /v1/locks/acme/web/".to_owned(), 404),
        ("POST /v1/locks/a%2Fb/web/x".to_owned(), 400),
    ] {
        let answer = node.http(&request, b"").await;
        assert_eq!(answer.status, status, "{request}: {}", String::from_utf8_lossy(&answer.body));
    }
    assert_eq!(node.http(&format!("POST {LOCK}"), &[b'x'; 1025]).await.status, 413);
    let listed = node.http("GET /v1/kv/acme/web", b"").await;
    assert_eq!(listed.text(), r#"{"items":[],"next":null}"#, "nothing was written");
}
