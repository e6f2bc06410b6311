//! Hashes whose fields expire, small and in pages, over both dialects. `redis/` compares the commands' replies with those of Redis.

use std::time::Duration;

use serde_json::json;

use crate::socket::support::Node;

const SECOND: Duration = Duration::from_secs(1);
/// So many fields put a hash into pages.
const MANY: usize = 3_000;

/// Gives the hash `h` the fields `0` to `count - 1`, with these options of `HSETEX`.
async fn fill(node: &Node, count: usize, options: &str) {
    let pairs: Vec<_> = (0..count).map(|number| format!("{number} value")).collect();
    assert_eq!(node.typed(&format!("HSETEX h {options} FIELDS {count} {}", pairs.join(" "))).await, ":1");
}

#[tokio::test]
async fn no_command_shows_an_expired_field() {
    for count in [3, MANY] {
        let (node, clock) = Node::with_manual_clock().await;
        fill(&node, count, "EX 1").await;
        assert_eq!(
            node.typed("HSET h a 5; HEXPIRE h 9 FIELDS 1 a; HINCRBY h a 1; HLEN h").await,
            format!(":1 *1 :1 :6 :{}", count + 1)
        );
        clock.advance(SECOND);
        for (commands, replies) in [
            ("HLEN h; HGET h 0; HEXISTS h 1; HSTRLEN h 2; HTTL h FIELDS 2 0 a", ":1 $-1 :0 :0 *2 :-2 :8"),
            ("HGETALL h; HKEYS h; HRANDFIELD h -2", "*2 $1 a $1 6 *1 $1 a *2 $1 a $1 a"),
            ("COPY h copy; HLEN copy; HTTL copy FIELDS 1 a; TTL copy", ":1 :1 *1 :8 :-1"),
            ("MULTI; HLEN h; HSETNX h 0 new; HINCRBY h 1 1; EXEC", "+OK +QUEUED +QUEUED +QUEUED *3 :1 :1 :1"),
            ("HTTL h FIELDS 2 0 1; HDEL h 0 1 2; HLEN h", "*2 :-1 :-1 :2 :1"),
        ] {
            assert_eq!(node.typed(commands).await, replies, "{commands} with {count} fields");
        }
        let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
        while found.is_empty() || cursor != "0" {
            let page = node.typed(&format!("HSCAN h {cursor} NOVALUES")).await;
            let mut words = page.split(' ').filter(|word| !word.starts_with(['*', '$'])).map(str::to_owned);
            cursor = words.next().unwrap();
            found.extend(words);
        }
        assert_eq!(found, ["a"]);
    }
}

#[tokio::test]
async fn a_key_goes_with_its_last_field_and_keeps_a_time_of_its_own() {
    for count in [3, MANY] {
        let (node, clock) = Node::with_manual_clock().await;
        fill(&node, count, "EX 5").await;
        let own_time = "TTL h; PERSIST h; EXPIRE h 100 NX; TTL h; HPERSIST h FIELDS 1 0; RENAME h g; RENAME g h; TTL h";
        assert_eq!(node.typed(own_time).await, ":-1 :0 :1 :100 *1 :1 +OK +OK :100");
        clock.advance(5 * SECOND);
        assert_eq!(node.typed("HLEN h; HEXPIRE h 1 FIELDS 1 0; TTL h; DBSIZE").await, ":1 *1 :1 :95 :1");
        clock.advance(2 * SECOND);
        assert_eq!(node.typed("EXISTS h; TYPE h; DBSIZE; KEYS *; HSET h a 1; TTL h").await, ":0 +none :0 *0 :1 :-1");
    }
}

#[tokio::test]
async fn a_hash_is_stored_as_before_once_no_field_expires() {
    let node = Node::start().await;
    node.typed("HSET plain a 1; HSETEX h EX 9 FIELDS 1 a 1; HPERSIST h FIELDS 1 a").await;
    let shard = node.shard("_", "default").await;
    assert_eq!(shard.get("h").await.unwrap().unwrap().value, shard.get("plain").await.unwrap().unwrap().value);
}

#[tokio::test]
async fn http_and_dumps_carry_the_times() {
    for count in [3, MANY] {
        let (node, clock) = Node::with_manual_clock().await;
        fill(&node, count, "PX 1").await;
        node.typed("HSET h a 1 b 2; HPEXPIREAT h 4000000000000 FIELDS 1 a").await;
        clock.advance(SECOND);
        let answer = node.http("GET /v1/kv/_/default/h", b"").await;
        let mut fields = answer.json().as_array().unwrap().clone();
        fields.sort_by_key(ToString::to_string);
        assert_eq!(fields, [json!(["a", "1", 4_000_000_000_000_i64]), json!(["b", "2"])]);
        node.http("PUT /v1/kv/_/default/put?type=hash", answer.text().as_bytes()).await;
        node.typed("EVAL \"redis.call('RESTORE', 'restored', 0, redis.call('DUMP', 'h'))\" 0").await;
        for key in ["put", "restored"] {
            assert_eq!(node.typed(&format!("HPEXPIRETIME {key} FIELDS 3 a b 0")).await, "*3 :4000000000000 :-1 :-2");
        }
    }
    let refused = Node::start().await.http("PUT /v1/kv/_/default/h?type=hash", br#"[["a", "1", -5]]"#).await;
    assert!(refused.text().contains("Unix milliseconds from 0"), "{}", refused.text());
}

#[tokio::test]
async fn xread_begins_at_the_last_entry_for_a_plus() {
    let node = Node::start().await;
    assert_eq!(node.typed("XREAD STREAMS s +; XADD s 1 a 1; XADD s 2 b 2").await, "*-1 $3 1-0 $3 2-0");
    for options in ["", "BLOCK 0"] {
        let mut client = node.connect().await;
        client.send(format!("XREAD {options} STREAMS s +\r\n").as_bytes()).await;
        client.expect("*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n2-0\r\n*2\r\n$1\r\nb\r\n$1\r\n2\r\n").await;
    }
}

#[tokio::test]
async fn client_kill_takes_an_age() {
    let (node, clock) = Node::with_manual_clock().await;
    let mut old = node.connect().await;
    old.say(&["PING"], "+PONG\r\n").await;
    clock.advance(5 * SECOND);
    assert_eq!(node.typed("CLIENT KILL MAXAGE 6; CLIENT KILL MAXAGE 5 SKIPME no").await, ":0 :1");
}
