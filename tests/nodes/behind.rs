//! A node that has missed writes does not answer as if it had not.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tokio::io::AsyncWriteExt;

use super::redis::{Redis, checkpoint};
use crate::common::{Cluster, Node, Signal, eventually, start_all, until};

/// A node that has met no majority so long after its start answers from its copy.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);

fn fill(prefix: &'static str, hundreds: usize) -> impl Iterator<Item = String> {
    (0..hundreds)
        .map(move |hundred| (0..100).fold("MSET".to_owned(), |line, n| format!("{line} {prefix}{hundred}:{n} v")))
}

/// As soon as its socket takes connections.
async fn first_client(node: &Node) -> Redis {
    eventually("the socket is there", async || tokio::net::UnixStream::connect(node.socket()).await.ok()).await;
    Redis::at(&node.socket()).await
}

/// A session that was deleted long before was valid again, and a purge by `KEYS` missed entries for good.
#[tokio::test(flavor = "multi_thread")]
async fn the_first_reads_after_a_restart_are_right() {
    let mut cluster = Cluster::start(3).await;
    Redis::at(&cluster.nodes[2].socket()).await.ask("SET session valid; SADD roles admin").await;
    cluster.nodes[2].kill();
    let mut other = Redis::at(&cluster.nodes[0].socket()).await;
    other.all(fill("k", 40)).await;
    other.ask("SET cache:1 page; DEL session; SREM roles admin").await;
    let started = Instant::now();
    cluster.nodes[2].start();
    let node = &cluster.nodes[2];
    let check = |read: &str, is_right: bool| assert!(is_right || started.elapsed() >= CONNECT_WITHIN, "{read}");
    let ask = async |command: &str, right: &str| {
        check(
            command,
            first_client(node).await.ask(&format!("AUTH default~local any; {command}")).await.join(" ") == right,
        );
    };
    let over_http = async {
        let client = node.local_reader();
        check("HTTP", eventually("the socket is there", async || client.get("session").await.ok()).await.is_none());
    };
    tokio::join!(
        ask("GET session", ""),
        ask("SCARD roles", "0"),
        ask("KEYS cache:*", "cache:1"),
        ask("EVAL \"return redis.call('KEYS', 'cache:*')\" 0", "cache:1"),
        ask("DBSIZE", "4001"),
        over_http
    );
}

/// A deleted session was valid for a quarter of a second, until the node had found its connections closed.
#[tokio::test(flavor = "multi_thread")]
async fn the_first_reads_after_a_pause_are_right() {
    let cluster = Cluster::start(3).await;
    let [writer, _, paused] = &cluster.nodes[..] else { unreachable!() };
    let mut reader = Redis::at(&paused.socket()).await;
    reader.ask("AUTH default~local any; SET session valid").await;
    paused.stop().await;
    for node in &cluster.nodes[..2] {
        until("the connection has ended", async || node.metric("outrigger_peers_live").await == Some(1.0)).await;
    }
    assert_eq!(Redis::at(&writer.socket()).await.ask("DEL session").await, ["1"]);
    reader.0.write_all(b"GET session\r\n").await.unwrap();
    let woken = Instant::now();
    paused.signal(Signal::CONT);
    let read = reader.reply().await;
    assert!(read.is_empty() || woken.elapsed() >= CONNECT_WITHIN, "{read:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_of_keys_honour_quorum_reads_and_a_scan_may_change_nodes() {
    let cluster = Cluster::start(3).await;
    let mut clients = Vec::new();
    for node in &cluster.nodes {
        clients.push(Redis::at(&node.socket()).await);
    }
    for round in 1..=30 {
        clients[0].ask(&format!("SET k{round} v")).await;
        let (command, expected) = match round % 3 {
            0 => ("DBSIZE".to_owned(), round.to_string()),
            1 => (format!("KEYS k{round}"), format!("k{round}")),
            _ => (format!("SCAN 0 MATCH k{round} COUNT 100"), format!("0 k{round}")),
        };
        assert_eq!(clients[1 + round % 2].ask(&format!("READWRITE; {command}")).await.join(" "), expected);
    }
    clients[0].all(fill("more", 2)).await;
    checkpoint(&cluster.nodes[0]);
    let (mut seen, mut cursor, mut pages) = (BTreeSet::new(), "0".to_owned(), 0);
    while pages == 0 || cursor != "0" {
        let mut page = clients[pages % 3].ask(&format!("SCAN {cursor} COUNT 20")).await;
        (cursor, pages) = (page.remove(0), pages + 1);
        seen.extend(page);
    }
    assert_eq!((seen.len(), pages), (230, 2));
}

/// It said "in reach: 3 of 3 replicas, 2 needed".
#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_local_reads_go_on_and_a_write_is_told_who_is_silent() {
    let mut cluster = Cluster::prepare(3);
    cluster.nodes[0].time_out_after(Duration::from_secs(1));
    start_all(&mut cluster.nodes).await;
    let mut redis = Redis::at(&cluster.nodes[0].socket()).await;
    while redis.ask("SET k v").await != ["OK"] {}
    for node in &cluster.nodes[1..] {
        node.stop().await;
    }
    let refusal = redis.ask("SET other v").await.concat();
    let is_told = refusal.contains("(silent: n1, n2)") || refusal.contains("in reach: 1 of 3");
    assert!(refusal.starts_with("-NOQUORUM") && is_told, "{refusal}");
    cluster.nodes[0].terminate();
    cluster.nodes[0].start();
    let mut redis = first_client(&cluster.nodes[0]).await;
    redis.ask("AUTH default~local any").await;
    assert_eq!([redis.ask("GET k").await, redis.ask("KEYS k").await], [["v"], ["k"]]);
}
