//! The reads of the plain Redis URL: never stale, and local if leased. Without a majority only a named shard answers them.

use super::checked_reads::replies;
use super::redis::Redis;
use crate::common::{Cluster, Node, Signal, start_all, until};
use crate::operator::raw;

const NAMED: &str = "[store]\ncopy_shards = [\"_/default\"]\n";

async fn read_by(node: &Node, by: &str) -> f64 {
    node.metric(&format!("outrigger_fresh_reads_total{{by=\"{by}\"}}")).await.unwrap()
}

fn over_http(node: &Node, path: &str) -> String {
    raw(node, &format!("GET /v1/{path} HTTP/1.1\r\nhost: n\r\nconnection: close\r\n\r\n"))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_plain_read_comes_to_be_leased_and_sees_the_next_write() {
    let mut cluster = Cluster::prepare_voters(5, 3);
    start_all(&mut cluster.nodes).await;
    let (node, mut writer) = (&cluster.nodes[3], Redis::at(&cluster.nodes[4].socket()).await);
    let mut redis = Redis::at(&node.socket()).await;
    writer.ask(&format!("MSET a 1 b 1 c 1 d 1 e 1; RPUSH paged {}last", "0123456789 ".repeat(3000))).await;
    for (read, before, write, after) in [
        ("GET a", "1", "SET a 2", "2"),
        ("GET absent", "", "SET absent 2", "2"),
        ("GET b; LLEN b; GET; STRLEN b; PING", "1 -WRONGTYPE -ERR 1 PONG", "DEL b", "0 -ERR 0 PONG"),
        ("MGET c d", "1 1", "MSET c 2 d 2", "2 2"),
        ("LINDEX paged 1500", "0123456789", "LSET paged 1500 2", "2"),
        ("SET own 1; GET e", "OK 1", "INCR e", "OK 2"),
    ] {
        let leased = read_by(node, "lease").await;
        until(read, async || {
            assert_eq!(replies(&mut redis, read).await.join(" "), before);
            read_by(node, "lease").await > leased
        })
        .await;
        writer.ask(write).await;
        assert_eq!(replies(&mut redis, read).await.join(" "), after, "{read}");
    }
    for n in 0..12 {
        writer.ask(&format!("SET new{n} v")).await;
        let is_found = match n % 4 {
            0 => redis.ask(&format!("KEYS new{n}")).await.len() == 1,
            1 => replies(&mut redis, &format!("SET own 1; GET new{n}; SET own 2")).await == ["OK", "v", "OK"],
            2 => over_http(node, &format!("kv/_/default/new{n}")).ends_with('v'),
            _ => redis.number("DBSIZE").await == 8 + n,
        };
        // A machine that stalls can silence the voters, and HTTP then falls back.
        assert!(is_found || (n % 4 == 2 && read_by(node, "fallback").await > 0.0), "{n}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_plain_reads_of_a_named_shard_come_from_the_copy_and_the_node_says_so() {
    let mut cluster = Cluster::prepare_voters(4, 3);
    cluster.nodes[3].configure(NAMED);
    cluster.nodes[3].time_out_after(std::time::Duration::from_secs(1));
    start_all(&mut cluster.nodes).await;
    let node = &cluster.nodes[3];
    let mut redis = Redis::at(&node.socket()).await;
    until("the node has a copy", async || redis.ask("MSET a 1 b 2; DBSIZE").await == ["2"]).await;
    // A copy that was fetched during the transaction is counted at once, but listed only after its repair, which needs a majority.
    until("the copy is consistent", async || redis.ask("KEYS a").await == ["a"]).await;
    for voter in &cluster.nodes[1..3] {
        voter.stop().await;
    }
    assert_eq!(replies(&mut redis, "GET a; GET b; MGET a b; KEYS a; DBSIZE").await.join(" "), "1 2 1 2 a 2");
    assert!(over_http(node, "kv/_/default/b").ends_with('2'));
    assert!(over_http(node, "kv/_/default").starts_with("HTTP/1.1 200"));
    let mixed = replies(&mut redis, "SET x 1; GET a; SET y 1; MGET a b").await;
    assert_eq!(mixed.join(" "), "-NOQUORUM 1 -NOQUORUM 1 2");
    assert_eq!(replies(&mut redis, "READWRITE; GET a; RESET").await, ["OK", "-NOQUORUM", "RESET"]);
    assert_eq!(redis.ask("CLIENT WRITES local; SET a 3; MGET a b").await, ["3", "2"]);
    assert!(read_by(node, "fallback").await >= 10.0);
    let says_so = || over_http(node, "cluster").contains("fall back");
    assert!(says_so() && node.log().contains("fall back"));

    cluster.nodes[1].signal(Signal::CONT);
    until("the majority is back", async || !says_so()).await;
    assert_eq!(redis.ask("GET a").await, ["3"]);
}

/// Voters that answered, but refused, made every plain read fail.
#[tokio::test(flavor = "multi_thread")]
async fn plain_reads_of_a_named_shard_come_from_the_copy_if_a_majority_has_lost_its_files() {
    let mut cluster = Cluster::start_with(3, NAMED).await;
    let mut redis = Redis::at(&cluster.nodes[0].socket()).await;
    assert_eq!(redis.number("MSET a 1 b 2; WAIT 2 0").await, 2);
    for voter in &mut cluster.nodes[1..] {
        voter.terminate();
    }
    for voter in &mut cluster.nodes[1..] {
        std::fs::remove_file(voter.data().join("_/default.db")).unwrap();
        voter.start();
    }
    let node = &cluster.nodes[0];
    until("the voters are back", async || replies(&mut redis, "SELECT 1; SET k v; SELECT 0").await == ["OK"; 3]).await;
    assert_eq!(replies(&mut redis, "GET a; PING; MGET a b").await.join(" "), "1 PONG 1 2");
    assert!(read_by(node, "fallback").await >= 3.0 && node.log().contains("fall back"));
    let refused = redis.ask("READWRITE; GET a").await.join(" ");
    assert!(refused.contains("-NOQUORUM"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_setting_and_the_user_give_local_reads() {
    let mut cluster = Cluster::prepare(1);
    cluster.nodes[0].reconfigure("[socket]", "[socket]\nlocal_reads = [\"acme/cache*\"]");
    start_all(&mut cluster.nodes).await;
    let node = &cluster.nodes[0];
    for (user, fresh_so_far) in [("acme/cache1", 0.0), ("acme/pay~local", 0.0), ("acme/pay", 1.0)] {
        assert_eq!(Redis::at(&node.socket()).await.ask(&format!("AUTH {user} any; EXISTS k")).await, ["0"]);
        assert_eq!(read_by(node, "majority").await, fresh_so_far, "{user}");
    }
}
