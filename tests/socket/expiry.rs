//! Values that expire, over both dialects.

use std::time::{Duration, SystemTime};

use outrigger::clock::OsClock;

use crate::socket::support::{Dialogue, Node};

/// Answers as redis-server 7.4 gives them, but for what depends on the moment.
#[tokio::test]
async fn every_command_about_expiry_answers_as_redis_does() {
    let (node, clock) = Node::with_manual_clock().await;
    let mut client = node.connect().await;
    let dialogue: &Dialogue = &[
        (&["SET", "k", "v", "EX", "100"], "+OK\r\n"),
        (&["TTL", "k"], ":100\r\n"),
        (&["SET", "k", "w", "KEEPTTL"], "+OK\r\n"),
        (&["TTL", "k"], ":100\r\n"),
        (&["APPEND", "k", "x"], ":2\r\n"),
        (&["TTL", "k"], ":100\r\n"),
        (&["PERSIST", "k"], ":1\r\n"),
        (&["PERSIST", "k"], ":0\r\n"),
        (&["PERSIST", "none"], ":0\r\n"),
        (&["TTL", "k"], ":-1\r\n"),
        (&["PTTL", "k"], ":-1\r\n"),
        (&["EXPIRETIME", "k"], ":-1\r\n"),
        (&["TTL", "none"], ":-2\r\n"),
        (&["PEXPIRETIME", "none"], ":-2\r\n"),
        (&["SET", "k", "v", "PXAT", "33177117420000"], "+OK\r\n"),
        (&["PEXPIRETIME", "k"], ":9223372036854\r\n"),
        (&["SET", "k", "v", "EXAT", "4102444800"], "+OK\r\n"),
        (&["EXPIRETIME", "k"], ":4102444800\r\n"),
        (&["PEXPIRETIME", "k"], ":4102444800000\r\n"),
        (&["SET", "k", "v"], "+OK\r\n"),
        (&["TTL", "k"], ":-1\r\n"),
        (&["EXPIRE", "k", "100", "XX"], ":0\r\n"),
        (&["EXPIRE", "k", "100", "GT"], ":0\r\n"),
        (&["EXPIRE", "k", "100", "NX"], ":1\r\n"),
        (&["EXPIRE", "k", "100", "NX"], ":0\r\n"),
        (&["EXPIRE", "k", "50", "GT"], ":0\r\n"),
        (&["EXPIRE", "k", "200", "GT"], ":1\r\n"),
        (&["EXPIRE", "k", "300", "LT"], ":0\r\n"),
        (&["EXPIRE", "k", "150", "xx", "lt"], ":1\r\n"),
        (&["TTL", "k"], ":150\r\n"),
        (&["EXPIREAT", "k", "4102444800"], ":1\r\n"),
        (&["EXPIREAT", "k", "4102444800"], ":1\r\n"),
        (&["PEXPIREAT", "k", "4102444800001"], ":1\r\n"),
        (&["PEXPIRETIME", "k"], ":4102444800001\r\n"),
        (&["PEXPIRE", "none", "1"], ":0\r\n"),
        (&["EXPIRE", "k", "1", "NX", "XX"], "-ERR NX and XX, GT or LT options at the same time are not compatible\r\n"),
        (&["EXPIRE", "k", "1", "GT", "LT"], "-ERR GT and LT options at the same time are not compatible\r\n"),
        (&["EXPIRE", "k", "1", "what"], "-ERR Unsupported option what\r\n"),
        (&["EXPIRE", "k", "x"], "-ERR value is not an integer or out of range\r\n"),
        (&["EXPIRE", "k", "9223372036854775807"], "-ERR invalid expire time in 'expire' command\r\n"),
        (&["PEXPIRE", "k", "9223372036854775807"], "-ERR invalid expire time in 'pexpire' command\r\n"),
        (&["SET", "k", "v", "EX", "0"], "-ERR invalid expire time in 'set' command\r\n"),
        (&["SET", "k", "v", "PX", "-1"], "-ERR invalid expire time in 'set' command\r\n"),
        (&["SET", "k", "v", "EX", "x"], "-ERR value is not an integer or out of range\r\n"),
        (&["SET", "k", "v", "EX"], "-ERR syntax error\r\n"),
        (&["SET", "k", "v", "EX", "10", "PX", "10"], "-ERR syntax error\r\n"),
        (&["SET", "k", "v", "EX", "10", "KEEPTTL"], "-ERR syntax error\r\n"),
        (&["SETEX", "k", "100", "v"], "+OK\r\n"),
        (&["TTL", "k"], ":100\r\n"),
        (&["SETEX", "k", "0", "v"], "-ERR invalid expire time in 'setex' command\r\n"),
        (&["PSETEX", "k", "100500", "v"], "+OK\r\n"),
        (&["GETEX", "k", "EX", "50"], "$1\r\nv\r\n"),
        (&["TTL", "k"], ":50\r\n"),
        (&["GETEX", "k"], "$1\r\nv\r\n"),
        (&["GETEX", "k", "PERSIST"], "$1\r\nv\r\n"),
        (&["TTL", "k"], ":-1\r\n"),
        (&["GETEX", "k", "what", "1"], "-ERR syntax error\r\n"),
        (&["GETEX", "none", "EX", "1"], "$-1\r\n"),
        (&["EXPIRE", "k", "-1"], ":1\r\n"),
        (&["EXISTS", "k"], ":0\r\n"),
        (&["SET", "k", "v", "PXAT", "1"], "+OK\r\n"),
        (&["GET", "k"], "$-1\r\n"),
        (&["SET", "lock", "me", "NX", "EX", "100"], "+OK\r\n"),
        (&["SET", "lock", "you", "NX", "PX", "30"], "$-1\r\n"),
        (&["PEXPIRE", "lock", "30"], ":1\r\n"),
    ];
    client.talk(dialogue).await;
    // A client that waits for the lock gets it once it has expired.
    assert_eq!(node.piped("SET lock you NX EX 100").await, "$-1\r\n");
    clock.advance(Duration::from_millis(31));
    assert_eq!(node.piped("SET lock you NX EX 100").await, "+OK\r\n");
    assert_eq!(node.piped("GET lock").await, "$3\r\nyou\r\n");
}

#[tokio::test]
async fn over_http_a_value_has_a_time_to_live() {
    let node = Node::start().await;
    assert_eq!(node.http("PUT /v1/kv/_/default/k?ttl=1h", b"v").await.status, 204);
    let expires = |answer: &crate::socket::support::Answer| answer.header("outrigger-expires").map(str::to_owned);
    let got = node.http("GET /v1/kv/_/default/k", b"").await;
    let time = humantime::parse_rfc3339(&expires(&got).expect("it expires")).unwrap();
    let now = OsClock::shared().now().wall;
    let nanos = i64::try_from(time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_nanos()).unwrap();
    let left = Duration::from_nanos(u64::try_from(nanos - now).unwrap());
    assert!((Duration::from_secs(3_500)..=Duration::from_secs(3_600)).contains(&left), "{left:?}");
    assert_eq!(expires(&node.http("HEAD /v1/kv/_/default/k", b"").await), expires(&got));

    let listed = node.http("GET /v1/kv/_/default", b"").await.json();
    assert_eq!(listed["items"][0]["expires"], nanos.to_string());

    assert_eq!(node.http("PUT /v1/kv/_/default/k?keep_ttl=true", b"w").await.status, 204);
    assert_eq!(expires(&node.http("GET /v1/kv/_/default/k", b"").await), expires(&got));
    assert_eq!(node.http("PUT /v1/kv/_/default/k", b"w").await.status, 204);
    assert_eq!(expires(&node.http("GET /v1/kv/_/default/k", b"").await), None);

    for bad in ["ttl=0s", "ttl=soon", "ttl=1h&keep_ttl=true", "ttl="] {
        let answer = node.http(&format!("PUT /v1/kv/_/default/k?{bad}"), b"").await;
        assert_eq!(answer.status, 400, "{bad}: {}", String::from_utf8_lossy(&answer.body));
    }
    assert_eq!(node.http("GET /v1/kv/_/default/k?ttl=1h", b"").await.status, 400, "a read has none");

    let batch = br#"{"ops":[{"put":{"key":"b","value":"dg==","ttl":"1h"}},{"get":{"key":"b"}},
        {"put":{"key":"c","value":"dg==","ttl":"1ns"}},{"get":{"key":"c"}}]}"#;
    let answer = node.http("POST /v1/batch/_/default", batch).await.json();
    assert!(answer["results"][1]["expires"].as_str().is_some_and(|nanos| nanos > &*now.to_string()));
    assert_eq!(answer["results"][3]["status"], 404, "{answer}");
}

/// A key that was set again before its expired value had been deleted got no `expired`.
#[tokio::test]
async fn an_expiry_is_announced_before_the_write_that_follows_it() {
    let (node, clock) = Node::with_manual_clock().await;
    node.typed("SET k v EX 1").await;
    let mut listener = node.sent(b"SUBSCRIBE __keyspace@0__:k\r\n").await;
    listener.read_to(":1\r\n").await;
    for (write, events) in [
        ("SET k v EX 3", "expired set expire"),
        ("SET k v PX 1500", "set expire"),
        ("MULTI; HSET k f v; SET other v; EXEC", "expired hset"),
    ] {
        clock.advance(Duration::from_secs(2));
        node.typed(write).await;
        for event in events.split(' ') {
            listener
                .expect(&format!("*3\r\n$7\r\nmessage\r\n$16\r\n__keyspace@0__:k\r\n${}\r\n{event}\r\n", event.len()))
                .await;
        }
    }
}
