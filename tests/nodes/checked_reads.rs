//! Quorum reads that are answered from the node's copy, once a majority has confirmed it.

use std::cell::Cell;

use futures_util::future::join_all;
use tokio::io::AsyncWriteExt;

use super::redis::Redis;
use crate::common::{Cluster, Node, REST, start_all, until};
use crate::operator::raw;

/// Three voters and an observer.
async fn start() -> Cluster {
    let mut cluster = Cluster::prepare_voters(4, 3);
    start_all(&mut cluster.nodes).await;
    cluster
}

async fn reader(node: &Node) -> Redis {
    let mut redis = Redis::at(&node.socket()).await;
    redis.ask("READWRITE").await;
    redis
}

/// The words of all replies to a pipeline, with only the first word of an error.
pub(super) async fn replies(redis: &mut Redis, commands: &str) -> Vec<String> {
    redis.0.write_all(format!("{}\r\n", commands.replace("; ", "\r\n")).as_bytes()).await.unwrap();
    let mut words = Vec::new();
    for _ in commands.split("; ") {
        words.extend(redis.reply().await.iter().map(|text| text.split(' ').next().unwrap().to_owned()));
    }
    words
}

async fn confirmed(node: &Node) -> f64 {
    node.metric("outrigger_checked_reads_total{outcome=\"confirmed\"}").await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_quorum_read_is_checked_and_none_is_stale() {
    let cluster = start().await;
    let (observer, mut writer) = (&cluster.nodes[3], reader(&cluster.nodes[0]).await);
    let mut redis = reader(observer).await;
    let many = format!("MGET a {}b", (0..600).map(|n| format!("none{n} ")).collect::<String>());
    // The first of these finds the observer without a copy.
    for (n, read) in ["GET a; GET b", "MGET a b", &many].into_iter().cycle().take(9).enumerate() {
        writer.ask(&format!("MSET a {n} b {n}")).await;
        assert_eq!(replies(&mut redis, read).await, [n.to_string(), n.to_string()]);
    }
    writer.ask(&format!("RPUSH paged {}last", "0123456789 ".repeat(3000))).await;
    let mut local = Redis::at(&observer.socket()).await;
    until("the observer has the list", async || local.number("AUTH default~local any; LLEN paged").await == 3001).await;

    for (commands, expected, keys) in [
        ("GET a", "8", 1),
        (
            "GET a; LINDEX paged 1500; LLEN a; GET; STRLEN b; NONSENSE; GET none; PING",
            "8 0123456789 -WRONGTYPE -ERR 1 -ERR PONG",
            5,
        ),
        (&many, "8 8", 602),
        ("EXISTS a none a", "2", 3),
        ("LCS a b", "8", 2),
        ("WATCH a none; UNWATCH", "OK OK", 2),
        ("MULTI; GET a; GET b; EXEC", "OK QUEUED QUEUED 8 8", 2),
        ("EVAL \"return redis.call('GET', 'a')\" 0", "8", 1),
    ] {
        let before = confirmed(observer).await;
        assert_eq!(replies(&mut redis, commands).await.join(" "), expected);
        assert!(confirmed(observer).await >= before + f64::from(keys), "{commands:.60}");
    }
    let before = confirmed(observer).await;
    let body = r#"{"then":[{"get":{"key":"a"}},{"get":{"key":"b"}}]}"#;
    let head =
        format!("host: n\r\nconnection: close\r\ncontent-type: application/json\r\ncontent-length: {}", body.len());
    let answer = raw(observer, &format!("POST /v1/txn/_/default HTTP/1.1\r\n{head}\r\n\r\n{body}"));
    assert!(answer.starts_with("HTTP/1.1 200") && confirmed(observer).await >= before + 2.0, "{answer}");

    writer.ask("SET short v PX 50").await;
    until("the value has expired", async || replies(&mut redis, "GET short; GET a").await == ["8"]).await;
    assert_eq!(writer.number("EXISTS short a").await, 1);
}

/// An `MGET` showed half of a transaction, and a pipeline's second `GET` an older state than its first.
#[tokio::test(flavor = "multi_thread")]
async fn reads_of_keys_that_are_always_written_end_and_never_go_back() {
    let (cluster, is_over) = (start().await, Cell::new(false));
    reader(&cluster.nodes[0]).await.ask("MSET a 0 b 0").await;
    let write = async |node| {
        let mut redis = reader(node).await;
        while !is_over.get() {
            redis.number("MULTI; INCR a; INCR b; EXEC").await;
            tokio::time::sleep(REST).await;
        }
    };
    let read = async |node: &Node, setting| {
        let (mut redis, mut seen) = (Redis::at(&node.socket()).await, Vec::new());
        redis.ask(setting).await;
        for _ in 0..40 {
            let words = replies(&mut redis, "MGET a none b; GET a; GET none; GET b; GET a").await;
            assert_eq!(words[0], words[1]);
            seen.extend(words.iter().map(|word| word.parse::<u64>().expect(word)));
        }
        assert!(seen.is_sorted(), "{seen:?}");
    };
    tokio::join!(join_all(cluster.nodes[..2].iter().map(&write)), async {
        join_all(cluster.nodes[2..].iter().flat_map(|node| [read(node, "READWRITE"), read(node, "PING")])).await;
        is_over.set(true);
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watched_key_that_is_absent_again_has_changed() {
    let cluster = start().await;
    let mut other = reader(&cluster.nodes[0]).await;
    let mut numbers = 0..;
    // The observer's first `WATCH` finds it without a copy.
    for node in [3, 1] {
        let mut redis = Redis::at(&cluster.nodes[node].socket()).await;
        for (work, done) in [("SET k mine", "OK"), ("INCR n", "1"), ("ECHO read", "read")] {
            for (before, meanwhile, has_changed) in [
                ("PING", "SET k 1; DEL k", true),
                ("SET k 1; DEL k", "RPUSH k 1; LPOP k", true),
                ("PING", "SET k 1; PEXPIREAT k 1", true),
                ("SET k 1; DEL k", "DEL k", false),
                // The bundle of this transaction votes on the key's absence.
                ("PING", "EVAL \"redis.call('GET', KEYS[1]) redis.call('INCR', 'e')\" 1 k", false),
            ] {
                let key = format!(" k{}", numbers.next().unwrap());
                let named = |commands: &str| commands.replace(" k", &key);
                for command in format!("DEL n; {}", named(before)).split("; ") {
                    replies(&mut other, command).await;
                }
                replies(&mut redis, &named("WATCH k")).await;
                for command in named(meanwhile).split("; ") {
                    replies(&mut other, command).await;
                }
                let got = replies(&mut redis, &named(&format!("MULTI; {work}; EXEC"))).await;
                let expected = if has_changed { vec!["OK", "QUEUED"] } else { vec!["OK", "QUEUED", done] };
                assert_eq!(got, expected, "node {node}: {before}; WATCH; {meanwhile}; {work}");
            }
        }
    }
}
