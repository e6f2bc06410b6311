//! `MULTI` and `EXEC`, and commands that write several keys at once.

use futures_util::future::join_all;
use outrigger::store::replicator::{Decision, Rejection};

use crate::socket::access::{READER, Tenants};
use crate::socket::support::{Dialogue, Node, VALUE_BYTES_MAX, command, pipeline};

#[tokio::test]
async fn what_waits_for_exec_is_carried_out_with_it() {
    let (node, _) = Node::with_manual_clock().await;
    let (mut client, mut other) = (node.connect().await, node.connect().await);
    let before: &Dialogue = &[
        (&["SET", "stock", "7"], "+OK\r\n"),
        (&["MULTI"], "+OK\r\n"),
        (&["DECR", "stock"], "+QUEUED\r\n"),
        (&["SET", "order", "1", "EX", "100"], "+QUEUED\r\n"),
        (&["TTL", "order"], "+QUEUED\r\n"),
        (&["INCRBY", "order", "x"], "+QUEUED\r\n"),
        (&["SETRANGE", "order", "1", "2"], "+QUEUED\r\n"),
        (&["MGET", "stock", "order", "none"], "+QUEUED\r\n"),
        (&["PING"], "+QUEUED\r\n"),
        (&["DEL", "stock", "none"], "+QUEUED\r\n"),
    ];
    client.talk(before).await;
    other.say(&["MGET", "stock", "order"], "*2\r\n$1\r\n7\r\n$-1\r\n").await;
    let answers = "*8\r\n:6\r\n+OK\r\n:100\r\n-ERR value is not an integer or out of range\r\n:2\r\n\
        *3\r\n$1\r\n6\r\n$2\r\n12\r\n$-1\r\n+PONG\r\n:1\r\n";
    client.say(&["EXEC"], answers).await;
    other.say(&["MGET", "stock", "order"], "*2\r\n$-1\r\n$2\r\n12\r\n").await;
    other.say(&["TTL", "order"], ":100\r\n").await;
    client.talk(&[(&["MULTI"], "+OK\r\n"), (&["EXEC"], "*0\r\n"), (&["EXEC"], "-ERR EXEC without MULTI\r\n")]).await;
}

#[tokio::test]
async fn what_cannot_be_part_of_it_takes_all_along() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    let aborted = "-EXECABORT Transaction discarded because of previous errors.\r\n";
    let large = "x".repeat(VALUE_BYTES_MAX + 1);
    let wrong: &[&[&str]] = &[
        &["SUBSCRIBE", "a"],
        &["NOTHING"],
        &["GET"],
        &["AUTH", "a/b", "x"],
        &["FLUSHALL"],
        &["CLIENT", "WRITES", "LOCAL"],
        &["SET", "a", &large],
    ];
    for words in wrong {
        client.talk(&[(&["MULTI"], "+OK\r\n"), (&["SET", "a", "1"], "+QUEUED\r\n")]).await;
        client.send(&[command(words), pipeline("SET a 2; EXEC; PING")].concat()).await;
        let got = client.read_to("+PONG\r\n").await;
        let (error, rest) = got.split_once("\r\n").unwrap();
        assert!(error.starts_with("-ERR "), "{words:?}: {error}");
        assert_eq!(rest, format!("+QUEUED\r\n{aborted}+PONG\r\n"), "{words:?}");
    }
    let ended: &Dialogue = &[
        (&["MULTI"], "+OK\r\n"),
        (&["MULTI"], "-ERR MULTI calls can not be nested\r\n"),
        (&["WATCH", "a"], "-ERR WATCH inside MULTI is not allowed\r\n"),
        (&["GET", "a"], "+QUEUED\r\n"),
        (&["EXEC"], "*1\r\n$-1\r\n"),
        (&["MULTI"], "+OK\r\n"),
        (&["SET", "a", "1"], "+QUEUED\r\n"),
        (&["DISCARD"], "+OK\r\n"),
        (&["DISCARD"], "-ERR DISCARD without MULTI\r\n"),
        (&["MULTI"], "+OK\r\n"),
        (&["SET", "a", "1"], "+QUEUED\r\n"),
        (&["RESET"], "+RESET\r\n"),
        (&["GET", "a"], "$-1\r\n"),
        (&["MULTI"], "+OK\r\n"),
        (&["SET", "a", "1"], "+QUEUED\r\n"),
        (&["QUIT"], "+OK\r\n"),
    ];
    client.talk(ended).await;
    assert_eq!(client.rest().await, b"");
    assert_eq!(node.resp(&[&["DBSIZE"]]).await, ":0\r\n");
}

#[tokio::test]
async fn a_watched_key_that_changes_ends_it() {
    let node = Node::start().await;
    let (mut client, mut other) = (node.connect().await, node.connect().await);
    type Line = (&'static [&'static str], &'static str);
    let set: Line = (&["SET", "a", "1"], "+OK\r\n");
    let cases: &[(&[&str], &[Line], bool)] = &[
        (&["WATCH", "a"], &[], true),
        (&["WATCH", "a"], &[set], false),
        (&["WATCH", "a", "b"], &[(&["SET", "b", "x"], "+OK\r\n")], false),
        (&["WATCH", "a", "b"], &[(&["DEL", "b"], ":1\r\n")], false),
        (&["WATCH", "a", "b"], &[(&["SET", "c", "x"], "+OK\r\n")], true),
        (&["WATCH", "a"], &[(&["PEXPIREAT", "a", "1"], ":1\r\n")], false),
        (&["WATCH", "none", "none"], &[], true),
    ];
    for (watch, changes, is_done) in cases {
        client.talk(&[set, (watch, "+OK\r\n"), (&["MULTI"], "+OK\r\n"), (&["INCR", "n"], "+QUEUED\r\n")]).await;
        other.talk(changes).await;
        client.say(&["EXEC"], if *is_done { "*1\r\n:" } else { "*-1\r\n" }).await;
        if *is_done {
            client.expect("1\r\n").await;
            other.say(&["DEL", "n"], ":1\r\n").await;
        }
    }
    // What the connection itself writes counts, too; and a transaction ends all watching.
    let ended: &Dialogue = &[
        (&["WATCH", "a"], "+OK\r\n"),
        set,
        (&["MULTI"], "+OK\r\n"),
        (&["EXEC"], "*-1\r\n"),
        (&["MULTI"], "+OK\r\n"),
        (&["EXEC"], "*0\r\n"),
        (&["WATCH", "a"], "+OK\r\n"),
        set,
        (&["UNWATCH"], "+OK\r\n"),
        (&["MULTI"], "+OK\r\n"),
        (&["GET", "a"], "+QUEUED\r\n"),
        (&["EXEC"], "*1\r\n$1\r\n1\r\n"),
        (&["HELLO", "3"], "%7\r\n"),
    ];
    client.talk(ended).await;
    assert_eq!(node.resp(&[&["GET", "n"]]).await, "$-1\r\n");
}

#[tokio::test]
#[ignore = "long"]
async fn commands_of_several_keys_write_all_or_nothing() {
    let (node, _) = Node::with_manual_clock().await;
    let mut client = node.connect().await;
    let lines: &Dialogue = &[
        (&["MSETNX", "a", "1", "b", "2"], ":1\r\n"),
        (&["MSETNX", "b", "3", "c", "4"], ":0\r\n"),
        (&["MSETNX", "b"], "-ERR wrong number of arguments for 'msetnx' command\r\n"),
        (&["EXISTS", "c"], ":0\r\n"),
        (&["EXPIRE", "a", "100"], ":1\r\n"),
        (&["RENAME", "a", "b"], "+OK\r\n"),
        (&["TTL", "b"], ":100\r\n"),
        (&["RENAME", "a", "b"], "-ERR no such key\r\n"),
        (&["RENAME", "b", "b"], "+OK\r\n"),
        (&["RENAMENX", "b", "b"], ":0\r\n"),
        (&["RENAMENX", "b", "a"], ":1\r\n"),
        (&["MSET", "b", "2", "b", "3"], "+OK\r\n"),
        (&["RENAMENX", "a", "b"], ":0\r\n"),
        (&["COPY", "a", "b"], ":0\r\n"),
        (&["COPY", "a", "b", "DB", "0", "REPLACE"], ":1\r\n"),
        (&["MGET", "a", "b"], "*2\r\n$1\r\n1\r\n$1\r\n1\r\n"),
        (&["TTL", "b"], ":100\r\n"),
        (&["COPY", "none", "b", "REPLACE"], ":0\r\n"),
        (&["COPY", "a", "a"], "-ERR source and destination objects are the same\r\n"),
        (&["COPY", "a", "b", "DB", "16"], "-ERR DB index is out of range\r\n"),
        (&["COPY", "a", "b", "x"], "-ERR syntax error\r\n"),
    ];
    client.talk(lines).await;
    // More than a transaction has below protocol level 14.
    let pairs: Vec<String> = (0..32_770).map(|n| format!("k{}", n / 2)).collect();
    let words: Vec<&str> = std::iter::once("MSET").chain(pairs.iter().map(String::as_str)).collect();
    client.say(&words, "+OK\r\n").await;
    client.say(&["DBSIZE"], ":16387\r\n").await;
}

#[tokio::test]
async fn all_of_it_is_in_one_shard_and_agreed_on() {
    let node = Node::start().await;
    let refused = "-ERR the keys are of several namespaces; what happens at once can only be in one of them\r\n";
    let mut client = node.connect().await;
    let lines: &Dialogue = &[
        (&["AUTH", "acme/*", "x"], "+OK\r\n"),
        (&["MULTI"], "+OK\r\n"),
        (&["SET", "wf/a/1", "1"], "+QUEUED\r\n"),
        (&["SET", "wf/b/1", "1"], "+QUEUED\r\n"),
        (&["EXEC"], refused),
        (&["MSETNX", "wf/a/1", "1", "wf/b/1", "1"], refused),
        (&["WATCH", "wf/a/1"], "+OK\r\n"),
        (&["MULTI"], "+OK\r\n"),
        (&["SET", "wf/b/1", "1"], "+QUEUED\r\n"),
        (&["EXEC"], refused),
        (&["EXISTS", "wf/a/1", "wf/b/1"], ":0\r\n"),
        (&["MSETNX", "wf/a/1", "1", "wf/a/2", "1"], ":1\r\n"),
        (&["CLIENT", "WRITES", "LOCAL"], "+OK\r\n"),
        (&["MULTI"], "+OK\r\n"),
        (&["SET", "wf/a/1", "2"], "+QUEUED\r\n"),
        (&["EXEC"], "-ERR a condition, and a change of the value that is there, need a quorum"),
    ];
    client.talk(lines).await;
    let shard = node.shard("acme", "a").await;
    assert_eq!(shard.get("wf/a/1").await.unwrap().unwrap().value.as_bytes(), b"1");
}

/// Whether a key has changed cannot be told without knowing how it was.
#[tokio::test]
async fn a_watch_that_failed_ends_the_transaction_that_was_sent_behind_it() {
    let (node, scripted) =
        Node::scripted(Decision::Reject(Rejection::NoQuorum("nobody is there".to_owned())), 1_000).await;
    let got = node.resp(&[&["READWRITE"], &["WATCH", "a"], &["MULTI"], &["SET", "a", "1"], &["EXEC"]]).await;
    let failed = "-NOQUORUM nobody is there\r\n";
    assert_eq!(got, format!("+OK\r\n{failed}+OK\r\n+QUEUED\r\n{failed}"));
    assert_eq!(scripted.asked.lock().len(), 1);
}

/// Money goes from one account to another, from many clients at once, two ways. None of it is lost or made.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_sees_half_a_transfer() {
    const CLIENTS: usize = 8;
    const TRANSFERS: usize = 30;
    let node = Node::start().await;
    node.resp(&[&["MSET", "a", "1000", "b", "1000", "c", "1000"]]).await;
    let client = async |n: usize| {
        let mut client = node.connect().await;
        for transfer in 0..TRANSFERS {
            let (from, to) = [("a", "b"), ("b", "c"), ("c", "a"), ("b", "a")][(n + transfer) % 4];
            if n.is_multiple_of(2) {
                client.send(&pipeline(&format!("MULTI; DECR {from}; INCR {to}; EXEC"))).await;
            } else {
                let script = "redis.call('decr', KEYS[1]) return redis.call('incr', KEYS[2])";
                client.send(&command(&["EVAL", script, "2", from, to])).await;
            }
            let sum = "local sum = 0 for _, key in ipairs(KEYS) do sum = sum + redis.call('get', key) end return sum";
            client.send(&command(&["EVAL_RO", sum, "3", "a", "b", "c"])).await;
        }
        let got = client.finish().await;
        assert_eq!(got.matches("\r\n:3000\r\n").count(), TRANSFERS, "{got}");
    };
    join_all((0..CLIENTS).map(&client)).await;
}

/// A command and `count` different keys, each `times` times.
fn with_keys(name: &str, count: usize, times: usize) -> Vec<u8> {
    let keys = (0..count * times).map(|place| format!("k{}", place / times));
    command(&[name.to_owned()].into_iter().chain(keys).collect::<Vec<_>>())
}

/// redis-py sends no `UNWATCH` then, and the next transaction on that connection of its pool failed with the same words.
#[tokio::test]
async fn a_watch_of_too_many_keys_ends_only_a_transaction_that_was_sent_with_it() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    let refused =
        "-ERR at most 131072 keys can be watched at once: watch fewer, or one key that every writer changes\r\n";
    let transaction = pipeline("MULTI; INCR n; EXEC");
    client.say(&["PING"], "+PONG\r\n").await;
    client.send(&[with_keys("WATCH", 131_073, 1), transaction.clone()].concat()).await;
    client.expect(&format!("{refused}+OK\r\n+QUEUED\r\n{refused}")).await;
    // None of its keys is watched, and those from before still are.
    for (changed, answer) in [("k0", "*1\r\n:1"), ("before", "*-1")] {
        client.say(&["WATCH", "before"], "+OK\r\n").await;
        client.send(&with_keys("WATCH", 131_072, 1)).await;
        client.expect(refused).await;
        client.say(&["SET", changed, "1"], "+OK\r\n").await;
        client.send(&transaction).await;
        client.expect(&format!("+OK\r\n+QUEUED\r\n{answer}\r\n")).await;
    }
    client.send(&with_keys("WATCH", 131_072, 2)).await;
    client.expect("+OK\r\n").await;
}

/// Few know that `pipeline()` of redis-py is a transaction.
#[tokio::test]
async fn a_transaction_of_too_many_keys_is_told_the_way_out() {
    let node = Node::start().await;
    let mut client =
        node.sent(&[command(&["MULTI"]), with_keys("MSET", 131_073, 2), pipeline("EXEC; QUIT")].concat()).await;
    client.expect("+OK\r\n+QUEUED\r\n-ERR a transaction has at most 131072 keys; this one has 131073. ").await;
    assert!(client.rest_text().await.contains("pipeline(transaction=False)"));
}

#[tokio::test]
async fn a_reader_cannot_flush_in_a_transaction() {
    let tenants = Tenants::start().await;
    let replies = tenants.node.typed(&format!("AUTH acme/pay {READER}; MULTI; FLUSHDB; EXEC; DBSIZE")).await;
    assert!(replies.contains("+QUEUED -NOPERM") && replies.ends_with(":2"), "{replies}");
}

/// Bull's `empty()` sends `KEYS` inside `MULTI`, and got `EXECABORT`.
#[tokio::test]
async fn commands_on_all_keys_see_the_writes_before_them() {
    let node = Node::start().await;
    let exec = async |commands: &str| {
        let replies = node.piped(&format!("MULTI; {commands}; EXEC")).await.replace("\r\n", " ");
        replies.rsplit("+QUEUED ").next().unwrap().trim().to_owned()
    };
    node.typed("MSET a 1 b 2").await;
    assert_eq!(exec("DEL a; SET b 3; SET c 4; DBSIZE; KEYS [ac]").await, "*5 :1 +OK +OK :2 *1 $1 c");
    assert_eq!(exec("DEL b; RANDOMKEY; SCAN 0").await, "*3 :1 $1 c *2 $1 0 *1 $1 c");
    assert_eq!(exec("SET d 5; FLUSHDB; RANDOMKEY; SET e 6; RANDOMKEY").await, "*5 +OK +OK $-1 +OK $1 e");
    let script = "return{redis.call('dbsize'),redis.call('randomkey'),redis.call('flushdb'),redis.call('dbsize')}";
    assert_eq!(node.resp(&[&["EVAL", script, "0"]]).await, "*4\r\n:1\r\n$1\r\ne\r\n+OK\r\n:0\r\n");
    assert_eq!(node.typed("EXISTS a b c d e").await, ":0");
}

/// The error spoke of unpacking, which only `RESTORE` does, and named no way out.
#[tokio::test]
async fn too_many_bytes_of_values_are_refused_with_a_way_out() {
    let node = Node::start().await;
    let sets = command(&["SET", "k", &"x".repeat(VALUE_BYTES_MAX)]).repeat(1_025);
    let replies = node.sent(&[pipeline("MULTI"), sets, pipeline("EXEC; EXISTS k")].concat()).await.finish().await;
    let end = replies.rsplit("+QUEUED").next().unwrap();
    assert!(end.contains("bytes together; nothing was written: split it") && end.ends_with(":0\r\n"), "{end}");
}

/// `EXEC` was aborted, unlike in Redis.
#[tokio::test]
async fn a_bit_that_stays_is_no_change() {
    let node = Node::start().await;
    assert_eq!(node.typed("SETBIT f 3 1; WATCH f; SETBIT f 3 1; MULTI; EXEC").await, ":0 +OK :1 +OK *0");
    assert_eq!(node.typed("WATCH f; SETBIT f 8 0; MULTI; EXEC; STRLEN f").await, "+OK :0 +OK *-1 :2");
}
