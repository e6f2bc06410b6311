//! Three real processes on loopback under SIGKILL, SIGSTOP and SIGTERM: no acknowledged write is lost, nobody waits
//! for an election, and a node is ready only once it has what the others have.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::try_join_all;
use outrigger::client::{Cas, Client, Expect, Health};

use crate::common::{
    Cluster, Node, REST, Signal, TEST_TIMEOUT, before_any_timeout, items, rows_of, secret, start_all, text, until,
    within,
};
use crate::operator::{out, program};

const WRITERS: usize = 8;

/// What one writer knows: for each key the last value acknowledged, and what was tried after it without an answer.
#[derive(Default)]
struct Ledger {
    acknowledged: HashMap<String, u64>,
    unknown: HashMap<String, Vec<u64>>,
}

/// Writes rising numbers to keys of its own until told to stop.
async fn write(client: Client, writer: usize, stop: Arc<AtomicBool>) -> Ledger {
    let mut ledger = Ledger::default();
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let key = format!("w{writer}/{}", number % 20);
        match client.put(&key, number.to_string()).await {
            Ok(_) => {
                ledger.unknown.remove(&key);
                ledger.acknowledged.insert(key, number);
            }
            Err(error) if error.to_string().is_empty() => unreachable!("errors say something"),
            Err(_) => ledger.unknown.entry(key).or_default().push(number),
        }
        tokio::time::sleep(REST).await;
    }
    ledger
}

/// Every acknowledged number, or a later one of unknown outcome, must be there.
fn check(ledgers: &[Ledger], rows: &HashMap<String, u64>, place: &str) {
    for ledger in ledgers {
        for (key, number) in &ledger.acknowledged {
            let found = rows.get(key);
            let allowed =
                |found: &u64| found == number || ledger.unknown.get(key).is_some_and(|unknown| unknown.contains(found));
            assert!(found.is_some_and(allowed), "{place}: {key} acknowledged as {number}, found {found:?}");
        }
    }
}

async fn rows(client: &Client) -> HashMap<String, u64> {
    let items = items(client, "").await.unwrap();
    items.into_iter().map(|item| (item.key, text(&item.value.unwrap()).parse().unwrap())).collect()
}

/// Kills and restarts nodes, one after the other, while all of them are written to.
#[tokio::test(flavor = "multi_thread")]
async fn killed_nodes_lose_nothing_acknowledged() {
    let mut cluster = Cluster::start(3).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> =
        (0..WRITERS).map(|n| tokio::spawn(write(cluster.nodes[n % 3].client(), n, stop.clone()))).collect();
    let probe = cluster.nodes[0].client();
    for victim in [2, 1, 2] {
        until("writes go on", async || probe.put("probe", "1").await.is_ok()).await;
        cluster.nodes[victim].kill();
        // The others go on at once: this very write is made while the dead node may still count as there.
        before_any_timeout("a write right after the kill", probe.put("probe", "2")).await.unwrap();
        for n in 0..50 {
            probe.put("probe", n.to_string()).await.unwrap();
        }
        cluster.nodes[victim].start_ready().await;
    }
    stop.store(true, Ordering::Relaxed);
    let ledgers = try_join_all(writers).await.unwrap();
    let total: usize = ledgers.iter().map(|ledger| ledger.acknowledged.len()).sum();
    assert!(total >= WRITERS * 10, "too little was written to prove anything: {total} keys");
    cluster.nodes[0].quorum_reader().del("probe").await.unwrap();
    for node in &cluster.nodes {
        let client = node.local_reader();
        until("the deletion arrived", async || client.get("probe").await.unwrap().is_none()).await;
        // What another node acknowledged a moment ago may still be on its way here: completion is in the background.
        let mut found = HashMap::new();
        within(TEST_TIMEOUT, async || {
            found = rows(&client).await;
            ledgers.iter().flat_map(|ledger| &ledger.acknowledged).all(|(key, n)| found.get(key) >= Some(n))
        })
        .await;
        check(&ledgers, &found, &node.name);
    }
    // And in the files themselves, by SQLite alone, after a clean stop.
    for node in &mut cluster.nodes {
        assert!(node.terminate().success(), "{}:\n{}", node.name, node.log());
        let rows = rows_of(&node.data().join("_/default.db"));
        let rows = rows.into_iter().map(|(key, value, _)| (key, String::from_utf8(value).unwrap().parse().unwrap()));
        check(&ledgers, &rows.collect(), &format!("{}'s file", node.name));
    }
}

/// All three die at once, in the middle of a load.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_power_cut_of_all_nodes_loses_nothing_acknowledged() {
    let mut cluster = Cluster::start(3).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> =
        (0..WRITERS).map(|n| tokio::spawn(write(cluster.nodes[n % 3].client(), n, stop.clone()))).collect();
    let probe = cluster.nodes[0].client();
    for n in 0..200 {
        probe.put("probe", n.to_string()).await.unwrap();
    }
    cluster.nodes.iter_mut().for_each(Node::kill);
    stop.store(true, Ordering::Relaxed);
    let ledgers = try_join_all(writers).await.unwrap();
    start_all(&mut cluster.nodes).await;
    for node in &cluster.nodes {
        let reader = node.quorum_reader();
        let mut rows = HashMap::new();
        for key in ledgers.iter().flat_map(|ledger| ledger.acknowledged.keys()) {
            let value = reader.get(key).await.unwrap().unwrap_or_else(|| panic!("{key} is lost")).value;
            rows.insert(key.clone(), std::str::from_utf8(&value).unwrap().parse().unwrap());
        }
        check(&ledgers, &rows, &node.name);
    }
}

/// Two of three gone: known at once, nothing written; back, and it goes on.
#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_writes_are_refused_and_local_reads_go_on() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.nodes[0].client();
    client.put("k", "v").await.unwrap();
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    until("no quorum is noticed", async || !cluster.nodes[0].is_ready().await).await;
    let refused = before_any_timeout("the refusal", client.put("k", "w")).await.unwrap_err();
    assert!(refused.is_unavailable(), "{refused}");
    let local = cluster.nodes[0].local_reader();
    for reader in [&client, &local] {
        assert_eq!(reader.get("k").await.unwrap().unwrap().value, "v");
        assert_eq!(items(reader, "").await.unwrap().len(), 1);
    }
    assert_eq!((client.stale_answers(), local.stale_answers()), (2, 0));
    cluster.nodes[1].start_ready().await;
    until("writes go on", async || client.put("k", "x").await.is_ok()).await;
}

/// A node that hangs (SIGSTOP) is neither waited for nor obeyed; when it wakes it catches up.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_hangs_delays_nobody() {
    let cluster = Cluster::start(3).await;
    let client = cluster.nodes[0].client();
    cluster.nodes[2].stop().await;
    for n in 0..100 {
        before_any_timeout("a write", client.put("k", n.to_string())).await.unwrap();
    }
    cluster.nodes[2].signal(Signal::CONT);
    let woken = cluster.nodes[2].local_reader();
    until("it caught up", async || woken.get("k").await.is_ok_and(|row| row.is_some_and(|row| row.value == "99")))
        .await;
}

/// Compare-and-swap from every node at once: each version is replaced exactly once.
#[tokio::test(flavor = "multi_thread")]
async fn a_version_is_swapped_by_one_client_only() {
    const ROUNDS: usize = 20;
    let cluster = Cluster::start(3).await;
    let clients: Vec<Client> = cluster.nodes.iter().map(Node::quorum_reader).collect();
    clients[0].put("k", "start").await.unwrap();
    for round in 0..ROUNDS {
        let upd = clients[0].get("k").await.unwrap().unwrap().upd;
        let swap = async |n: usize| match clients[n].cas("k", Expect::Upd(upd), format!("{round}/{n}")).await {
            Ok(Cas::Written(_)) => 1,
            Ok(Cas::Mismatch(_)) => 0,
            Err(error) => panic!("{error}"),
        };
        let (a, b, c) = tokio::join!(swap(0), swap(1), swap(2));
        assert_eq!(a + b + c, 1, "round {round}");
    }
}

/// A node that was absent at the start, and one with the wrong key. Only the very first start needs all three.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn an_absent_node_is_fine_and_a_stranger_is_refused() {
    let mut cluster = Cluster::start(3).await;
    for node in &mut cluster.nodes {
        assert!(node.terminate().success());
    }
    start_all(&mut cluster.nodes[..2]).await;
    cluster.nodes[0].client().put("k", "v").await.unwrap();
    // The third comes with another secret.
    secret(&cluster.dir.path().join("wrong.key"), "another secret, just as long as the first\n");
    cluster.nodes[2].reconfigure("cluster.key", "wrong.key");
    cluster.nodes[2].start();
    let refused = async || cluster.nodes[0].has_counted("outrigger_peer_connections_refused_total{").await;
    until("the stranger is refused and counted", refused).await;
    assert!(!cluster.nodes[2].is_ready().await);
    cluster.nodes[0].client().put("k", "w").await.unwrap();
    // With the right one it is let in.
    cluster.nodes[2].kill();
    cluster.nodes[2].reconfigure("wrong.key", "cluster.key");
    cluster.nodes[2].start_ready().await;
    let late = cluster.nodes[2].local_reader();
    assert_eq!(late.get("k").await.unwrap().unwrap().value, "w");
}

/// A node with another secret saw "no quorum" in its status, and nothing of why.
#[tokio::test(flavor = "multi_thread")]
async fn status_says_who_refused_whom_and_why() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[2].kill();
    secret(&cluster.dir.path().join("other.key"), &"f".repeat(64));
    cluster.nodes[2].reconfigure("cluster.key", "other.key");
    cluster.nodes[2].start();
    let client = cluster.nodes[2].client();
    until("the refusal is shown", async || {
        let refusals = client.cluster().await.map(|status| status.refusals).unwrap_or_default();
        refusals.iter().any(|refusal| refusal.contains("127.0.0.1:") && refusal.contains("key_file"))
    })
    .await;
}

/// Has a process run with so many open files at most, however much it would like more.
fn with_files(limit: u64) -> Vec<String> {
    ["sh", "-c", &format!("ulimit -n {limit}; exec \"$@\""), "sh"].map(str::to_owned).to_vec()
}

/// 369 clients took every file that a process with a hard limit of 1,024 may open: no shard could be opened any more, and
/// probes were not let in.
#[tokio::test(flavor = "multi_thread")]
async fn many_clients_leave_shards_and_probes_their_files() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    node.launcher = with_files(1024);
    node.start_ready().await;
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(tokio::net::TcpStream::connect(("127.0.0.1", node.admin_port)).await.unwrap());
    }
    let (mut served, mut busy) = (Vec::new(), 0);
    for _ in 0..600 {
        let mut client = tokio::net::UnixStream::connect(node.socket()).await.unwrap();
        client.write_all(b"*1\r\n$4\r\nPING\r\n").await.unwrap();
        let mut reply = [0; 5];
        client.read_exact(&mut reply).await.unwrap();
        match &reply {
            b"+PONG" => {
                client.read_exact(&mut [0; 2]).await.unwrap();
                served.push(client);
            }
            b"-BUSY" => busy += 1,
            other => panic!("{:?}", String::from_utf8_lossy(other)),
        }
    }
    assert!(served.len() > 100 && busy > 0, "{} served, {busy} told that they are too many", served.len());
    assert!(node.admin("/livez").await.unwrap().starts_with("HTTP/1.1 200"));
    assert!(node.is_ready().await);
    // More shards than may be open at once, by one of those who got in.
    let mut client = served.pop().unwrap();
    for n in 0..100 {
        let shard = format!("acme/s{n}");
        let login = format!("*3\r\n$4\r\nAUTH\r\n${}\r\n{shard}\r\n$1\r\nx\r\n", shard.len());
        let commands = format!("{login}*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n");
        client.write_all(commands.as_bytes()).await.unwrap();
        let mut replies = [0; 17];
        client.read_exact(&mut replies).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&replies), "+OK\r\n+OK\r\n$1\r\nv\r\n", "shard {n}");
    }
    assert!(node.log().contains("the limit of open files is low"), "{}", node.log());
    drop(silent);
}

#[test]
fn a_node_that_may_open_too_few_files_says_so_and_does_not_start() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    node.launcher = with_files(100);
    node.start();
    assert!(!node.wait().success());
    let log = node.log();
    assert!(log.contains("may have 100 files open") && log.contains("LimitNOFILE"), "{log}");
}

/// The status page was green, and `health` content, with a voter away.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_without_one_of_its_voters_is_degraded_at_every_door() {
    let mut cluster = Cluster::start(3).await;
    let node = &cluster.nodes[0];
    until("all are there", async || node.client().cluster().await.unwrap().degraded.is_none()).await;
    assert_eq!(node.client().health().await.unwrap(), Health::Ready);
    cluster.nodes[2].kill();
    let (node, why) = (&cluster.nodes[0], "1 of 3 votes cannot be had: n2");
    until("it is missed", async || node.client().cluster().await.unwrap().degraded.as_deref() == Some(why)).await;
    assert_eq!(node.client().health().await.unwrap(), Health::Degraded(why.to_owned()));
    assert!(node.admin("/readyz").await.unwrap().ends_with(&format!("\r\n\r\nready\ndegraded: {why}\n")));
    assert!(node.admin("/status.json").await.unwrap().contains(&format!("\"degraded\":\"{why}\"")));
    let socket = node.socket();
    for door in [["--socket", socket.to_str().unwrap()], ["--admin", &format!("127.0.0.1:{}", node.admin_port)]] {
        let health = program(&["health"]).args(door).output().unwrap();
        assert!(health.status.success(), "it serves");
        assert_eq!(out(&health), format!("degraded: {why}\n"));
    }
    // Without a quorum it is worse than that.
    cluster.nodes[1].kill();
    let node = &cluster.nodes[0];
    until("no quorum is left", async || matches!(node.client().health().await.unwrap(), Health::Unready(_))).await;
    assert_eq!(node.client().cluster().await.unwrap().degraded, None);
}

/// Rules and limits counted from the next start on only.
#[tokio::test(flavor = "multi_thread")]
async fn rules_are_followed_as_the_configuration_changes_and_bad_ones_are_not() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let before = std::fs::read_to_string(node.config()).unwrap();
    let configure = |rules: &str| std::fs::write(node.config(), format!("{before}{rules}")).unwrap();
    let may_write = async || node.client().put("k", "v").await.is_ok();
    let outdated = async || node.metric("outrigger_access_outdated").await;
    assert!(may_write().await);
    configure("[access]\nrules = [{ anyone = true, orgs = [\"*\"], allow = \"read\" }]\n");
    until("writes are refused", async || !may_write().await).await;
    assert!(node.client().get("k").await.unwrap().is_some());
    configure("[access]\nrules = [{ anyone = true, orgs = [\"*\"], allow = \"everything\" }]\n");
    until("it says that it cannot go by that", async || outdated().await == Some(1.0)).await;
    assert!(node.log().contains("the former rules of [access] and [limits] stay"), "{}", node.log());
    assert!(!may_write().await, "the former rules stay");
    configure("[limits]\norgs = [{ org = \"_\", bytes_max = \"1B\" }]\n");
    until("it is right again", async || outdated().await == Some(0.0)).await;
    let refused = node.client().put("k", "v").await.unwrap_err().to_string();
    assert!(refused.contains("may have 1"), "{refused}");
    configure("");
    until("all is allowed again", async || may_write().await).await;
}
