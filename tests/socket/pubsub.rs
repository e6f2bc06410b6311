//! Messages and keyspace notifications on one node, byte by byte.

use outrigger::store::feed::FEED_EVENTS_MAX;
use outrigger::store::replicator::{Frame, Op, Subscriber};
use outrigger::types::{Ballot, Key, ShardId};

use crate::socket::support::{Client, Node, TEST_TIMEOUT, pipeline};

/// RESP2: an array of these bulk strings and integers.
fn message(parts: &[&str]) -> String {
    told('*', parts)
}

fn told(kind: char, parts: &[&str]) -> String {
    let part = |part: &&str| match part.strip_prefix(':') {
        Some(number) if !number.is_empty() && number.parse::<u64>().is_ok() => format!(":{number}\r\n"),
        _ => format!("${}\r\n{part}\r\n", part.len()),
    };
    format!("{kind}{}\r\n{}", parts.len(), parts.iter().map(part).collect::<String>())
}

/// A client that has this one subscription.
async fn subscribed(node: &Node, how: &str, name: &str) -> Client {
    let mut client = node.connect().await;
    client.say(&[how, name], &message(&[&how.to_lowercase(), name, ":1"])).await;
    client
}

/// A list was announced as `set`, and the listener's `GET` got `WRONGTYPE`.
#[tokio::test]
async fn no_change_of_a_collection_is_announced_as_set() {
    let node = Node::start().await;
    let mut listener = subscribed(&node, "SUBSCRIBE", "__keyspace@0__:l").await;
    let mut hears = async |events: &str| {
        for event in events.split(' ') {
            listener.expect(&message(&["message", "__keyspace@0__:l", event])).await;
        }
    };
    assert_eq!(node.http("PUT /v1/kv/_/default/l?type=list", br#"["a"]"#).await.status, 204);
    hears("restore").await;
    for (commands, events) in [
        ("EXPIRE l 99", "expire"),
        ("PERSIST l", "persist"),
        ("RPUSH other b; COPY other l REPLACE", "copy_to"),
        ("RENAME other l", "rename_to"),
        ("MULTI; RPUSH l c; EXPIRE l 99; EXEC", "rpush expire"),
        (
            r#"EVAL "redis.call('restore', 'l', 0, redis.call('dump', 'l'), 'replace') redis.call('lpop', 'l')" 0"#,
            "lpop restore",
        ),
        ("SET l string", "set"),
        ("EXPIRE l 99", "expire"),
        ("APPEND l s", "set"),
        ("MULTI; SET l v; EXPIRE l 99; EXEC", "set expire"),
        ("RENAME l away", "rename_from"),
        ("RENAME away l", "rename_to"),
    ] {
        node.typed(commands).await;
        hears(events).await;
    }
}

#[tokio::test]
async fn channels_and_patterns_tell_of_writes_and_deletions() {
    let node = Node::start().await;
    let (mut subscriber, mut writer) = (node.connect().await, node.connect().await);
    let answers =
        message(&["subscribe", "__keyspace@0__:a", ":1"]) + &message(&["subscribe", "__keyevent@0__:del", ":2"]);
    subscriber.say(&["SUBSCRIBE", "__keyspace@0__:a", "__keyevent@0__:del"], &answers).await;
    let answer = message(&["psubscribe", "__keyspace@0__:a[bc]*", ":3"]);
    subscriber.say(&["psubscribe", "__keyspace@0__:a[bc]*"], &answer).await;
    subscriber.say(&["PSUBSCRIBE", "__key*:*"], &message(&["psubscribe", "__key*:*", ":4"])).await;
    for (words, reply) in [
        (&["SET", "a", "1"][..], "+OK\r\n"),
        (&["SET", "ad", "1"], "+OK\r\n"),
        (&["INCR", "ab"], ":1\r\n"),
        (&["DEL", "a"], ":1\r\n"),
        // Changes nothing.
        (&["DEL", "a"], ":0\r\n"),
        (&["SET", "ab", "2", "NX"], "$-1\r\n"),
    ] {
        writer.say(words, reply).await;
    }
    let pattern = |pattern: &str, channel: &str, of: &str| message(&["pmessage", pattern, channel, of]);
    let channel = |channel: &str, of: &str| message(&["message", channel, of]);
    for expected in [
        channel("__keyspace@0__:a", "set"),
        pattern("__key*:*", "__keyspace@0__:a", "set"),
        pattern("__key*:*", "__keyevent@0__:set", "a"),
        pattern("__key*:*", "__keyspace@0__:ad", "set"),
        pattern("__key*:*", "__keyevent@0__:set", "ad"),
        pattern("__key*:*", "__keyspace@0__:ab", "set"),
        pattern("__keyspace@0__:a[bc]*", "__keyspace@0__:ab", "set"),
        pattern("__key*:*", "__keyevent@0__:set", "ab"),
        channel("__keyspace@0__:a", "del"),
        pattern("__key*:*", "__keyspace@0__:a", "del"),
        channel("__keyevent@0__:del", "a"),
        pattern("__key*:*", "__keyevent@0__:del", "a"),
    ] {
        subscriber.expect(&expected).await;
    }
    // One by one, then all that are left; and what was never there.
    let answer = message(&["punsubscribe", "__key*:*", ":3"]) + &message(&["punsubscribe", "news", ":3"]);
    subscriber.say(&["PUNSUBSCRIBE", "__key*:*", "news"], &answer).await;
    writer.say(&["SET", "ad", "2"], "+OK\r\n").await;
    let answers =
        message(&["unsubscribe", "__keyevent@0__:del", ":2"]) + &message(&["unsubscribe", "__keyspace@0__:a", ":1"]);
    subscriber.say(&["UNSUBSCRIBE"], &answers).await;
    subscriber.say(&["UNSUBSCRIBE"], "*3\r\n$11\r\nunsubscribe\r\n$-1\r\n:1\r\n").await;
    subscriber.say(&["PUNSUBSCRIBE"], &message(&["punsubscribe", "__keyspace@0__:a[bc]*", ":0"])).await;
    subscriber.say(&["GET", "ad"], "$1\r\n2\r\n").await;
}

#[tokio::test]
async fn resp2_takes_few_commands_between_messages() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    // In one piece: the reply of a write comes before that it is subscribed, and its own write is not told.
    client.send(&pipeline("SET k 1; SUBSCRIBE __keyspace@0__:k; GET k; PING; ping hi; UNSUBSCRIBE; GET k; PING")).await;
    client.expect("+OK\r\n").await;
    client.expect(&message(&["subscribe", "__keyspace@0__:k", ":1"])).await;
    let refused = "-ERR Can't execute 'get': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context\r\n";
    client.expect(refused).await;
    client.expect(&message(&["pong", ""])).await;
    client.expect(&message(&["pong", "hi"])).await;
    client.expect(&message(&["unsubscribe", "__keyspace@0__:k", ":0"])).await;
    client.expect("$1\r\n1\r\n+PONG\r\n").await;
    // RESET ends it too, and QUIT the connection.
    client.say(&["SUBSCRIBE", "__keyspace@0__:k"], &message(&["subscribe", "__keyspace@0__:k", ":1"])).await;
    client.say(&["RESET"], "+RESET\r\n").await;
    client.say(&["SET", "k", "2"], "+OK\r\n").await;
    client.say(&["SUBSCRIBE", "__keyspace@0__:k"], &message(&["subscribe", "__keyspace@0__:k", ":1"])).await;
    client.say(&["QUIT"], "+OK\r\n").await;
    assert_eq!(client.rest().await, b"");
}

#[tokio::test]
async fn resp3_pushes_and_goes_on_with_everything_else() {
    let node = Node::start().await;
    let mut client = node.sent(&pipeline("HELLO 3; CLIENT GETNAME")).await;
    client.read_to("_\r\n").await;
    let push = |parts: &[&str]| told('>', parts);
    let answer = push(&["psubscribe", "__keyspace@0__:*", ":1"]);
    client.say(&["PSUBSCRIBE", "__keyspace@0__:*"], &answer).await;
    client.say(&["GET", "k"], "_\r\n").await;
    client.say(&["PING"], "+PONG\r\n").await;
    let mut writer = node.connect().await;
    for n in 0..3 {
        writer.say(&["SET", &format!("k{n}"), "1"], "+OK\r\n").await;
    }
    for n in 0..3 {
        client.expect(&push(&["pmessage", "__keyspace@0__:*", &format!("__keyspace@0__:k{n}"), "set"])).await;
    }
    client.say(&["GET", "k0"], "$1\r\n1\r\n").await;
}

#[tokio::test]
async fn subscriptions_are_of_the_connections_shard() {
    let node = Node::start().await;
    let (mut acme, mut other) = (node.connect().await, node.connect().await);
    acme.say(&["AUTH", "acme/*", "x"], "+OK\r\n").await;
    let all = message(&["psubscribe", "__keyspace@0__:*", ":1"]);
    acme.say(&["PSUBSCRIBE", "__keyspace@0__:*"], &all).await;
    other.say(&["SET", "k", "hidden"], "+OK\r\n").await;
    other.say(&["AUTH", "acme/*", "x"], "+OK\r\n").await;
    // A key that names its namespace lives there, and is told to those who spell it out.
    let canonical = "__keyspace@0__:wf/mail/*";
    acme.say(&["PSUBSCRIBE", canonical], &message(&["psubscribe", canonical, ":2"])).await;
    for key in ["mine", "wf/mail/1", "wf/other/1", "last"] {
        other.say(&["SET", key, "v"], "+OK\r\n").await;
    }
    let told = |pattern: &str, key: &str| message(&["pmessage", pattern, &format!("__keyspace@0__:{key}"), "set"]);
    let expected = [told("__keyspace@0__:*", "mine"), told("__keyspace@0__:*", "last"), told(canonical, "wf/mail/1")];
    let mut messages = vec![0; expected.concat().len()];
    tokio::io::AsyncReadExt::read_exact(&mut acme.0, &mut messages).await.unwrap();
    let messages = String::from_utf8(messages).unwrap();
    // Two shards: in order within each.
    for message in &expected {
        assert!(messages.contains(message.as_str()), "{messages} lacks {message}");
    }
    assert!(messages.find("mine").unwrap() < messages.find("last").unwrap());
}

#[tokio::test]
async fn too_many_channels_of_keys_are_refused() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    let names: Vec<String> = (0..257).map(|n| format!("__keyspace@0__:k{n}")).collect();
    let words: Vec<&str> = std::iter::once("SUBSCRIBE").chain(names.iter().map(String::as_str)).collect();
    let refused =
        "-BUSY a connection may have 256 subscriptions that match keyspace notifications; use a pattern for many\r\n";
    client.say(&words, refused).await;
    // None of those was taken.
    client.say(&["GET", "k"], "$-1\r\n").await;
    client.say(&["SUBSCRIBE"], "-ERR wrong number of arguments for 'subscribe' command\r\n").await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_subscriber_that_is_too_slow_is_cut_off_and_told() {
    let node = Node::start().await;
    let mut client = subscribed(&node, "PSUBSCRIBE", "__key*").await;
    let key = "k".repeat(1000);
    let shard = ShardId::parse("_", "default").unwrap();
    let mut read = Vec::with_capacity(16 << 20);
    for n in 1..=2 * i64::try_from(FEED_EVENTS_MAX).unwrap() {
        let upd = Ballot(n * 4096);
        let key = Key::parse(&format!("{key}{}", n % 10)).unwrap();
        let frame = Frame { shard: shard.clone(), seq: 0, key, op: Op::Del, upd, ballot: upd };
        Subscriber::on_commit(&*node.manager, &frame);
        if n % 8_192 == 0 {
            // Slow, but not silent: on a loaded machine this loop outlasts the node's patience with a client that reads nothing.
            let _ = client.0.try_read_buf(&mut bytes::BufMut::limit(&mut read, 256 * 1024));
        }
        if n % 64 == 0 {
            tokio::task::yield_now().await;
        }
    }
    let rest = tokio::time::timeout(TEST_TIMEOUT, client.rest()).await.unwrap();
    let text = String::from_utf8([read, rest].concat()).unwrap();
    let last = text.rsplit("\r\n").find(|line| !line.is_empty()).unwrap();
    assert!(last.starts_with("-ERR this watcher was overrun"), "{last}");
}

#[tokio::test]
async fn subscribers_end_when_the_node_does() {
    let node = Node::start().await;
    let mut client = subscribed(&node, "SUBSCRIBE", "__keyspace@0__:k").await;
    node.service.drain();
    let rest = tokio::time::timeout(TEST_TIMEOUT, client.rest()).await.unwrap();
    assert!(rest.starts_with(b"-BUSY this node is shutting down"), "{}", String::from_utf8_lossy(&rest));
    let mut late = node.connect().await;
    late.say(&["SUBSCRIBE", "__keyspace@0__:k"], "-BUSY this node is shutting down").await;
}

#[tokio::test]
async fn messages_reach_the_namespace_in_any_database_and_no_other() {
    let node = Node::start().await;
    let (mut listener, mut sender) = (subscribed(&node, "SUBSCRIBE", "news").await, node.connect().await);
    listener.say(&["PSUBSCRIBE", "n*"], &message(&["psubscribe", "n*", ":2"])).await;
    listener.say(&["SSUBSCRIBE", "news"], &message(&["ssubscribe", "news", ":1"])).await;
    for (words, answer) in [
        (&["AUTH", "acme/other", "x"][..], "+OK\r\n"),
        (&["PUBLISH", "news", "hidden"], ":0\r\n"),
        (&["PUBSUB", "CHANNELS"], "*0\r\n"),
        (&["RESET"], "+RESET\r\n"),
        (&["SELECT", "3"], "+OK\r\n"),
        (&["SPUBLISH", "news", "a"], ":1\r\n"),
        (&["PUBLISH", "news", "b"], ":2\r\n"),
        (&["PUBSUB", "CHANNELS", "n?ws"], &message(&["news"])),
        (&["PUBSUB", "NUMSUB", "news", "n"], &message(&["news", ":1", "n", ":0"])),
        (&["PUBSUB", "NUMPAT"], ":1\r\n"),
    ] {
        sender.say(words, answer).await;
    }
    for parts in [&["smessage", "news", "a"][..], &["message", "news", "b"], &["pmessage", "n*", "news", "b"]] {
        listener.expect(&message(parts)).await;
    }
    listener.say(&["RESET"], "+RESET\r\n").await;
    sender.say(&["PUBLISH", "news", "c"], ":0\r\n").await;
}

#[tokio::test]
async fn transactions_and_scripts_publish_once_and_only_if_they_take_effect() {
    let node = Node::start().await;
    let (mut listener, mut sender) = (subscribed(&node, "SUBSCRIBE", "c").await, node.connect().await);
    sender.send(b"WATCH k\r\nSET k 1\r\nMULTI\r\nPUBLISH c never\r\nEXEC\r\n").await;
    sender.expect("+OK\r\n+OK\r\n+OK\r\n+QUEUED\r\n*-1\r\n").await;
    sender.send(b"MULTI\r\nPUBLISH c first\r\nINCR k\r\nEXEC\r\n").await;
    sender.expect("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:1\r\n:2\r\n").await;
    // Listing keys has a script begin anew.
    let script = "redis.call('publish', 'c', 'second') return redis.call('publish', 'c', #redis.call('keys', '*'))";
    sender.say(&["EVAL", script, "0"], ":1\r\n").await;
    for text in ["first", "second", "1"] {
        listener.expect(&message(&["message", "c", text])).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publisher_does_not_wait_for_a_subscriber_that_reads_nothing() {
    let node = Node::start().await;
    let (mut listener, mut sender) = (subscribed(&node, "SUBSCRIBE", "c").await, node.connect().await);
    let text = "x".repeat(crate::socket::support::VALUE_BYTES_MAX);
    for _ in 0..(40 << 20) / text.len() {
        sender.say(&["PUBLISH", "c", &text], ":1\r\n").await;
    }
    let heard = listener.rest_text().await;
    assert!(heard.len() < 8 << 20 && heard.lines().last().unwrap().contains("came faster than they were read"));
}

/// Messages that their publisher had been told of as delivered were thrown away.
#[tokio::test]
async fn messages_that_wait_come_before_the_end_of_their_subscription() {
    let node = Node::start().await;
    let (mut listener, mut sender) = (subscribed(&node, "SUBSCRIBE", "c").await, node.connect().await);
    let text = "x".repeat(4000);
    for _ in 0..2000 {
        sender.say(&["PUBLISH", "c", &text], ":1\r\n").await;
    }
    listener.send(b"UNSUBSCRIBE\r\n").await;
    for _ in 0..2000 {
        listener.expect(&message(&["message", "c", &text])).await;
    }
    listener.expect(&message(&["unsubscribe", "c", ":0"])).await;
}
