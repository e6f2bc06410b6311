//! What one client of HTTP sends, asks for or leaves behind costs the others nothing.

use std::io::Write as _;

use outrigger::api;
use outrigger::clock::OsClock;
use outrigger::store::replicator::Decision;
use outrigger::store::update::{Change, Condition, Outcome, Row, Verdict};
use outrigger::store::{Manager, StoreConfig};
use outrigger::types::{Ballot, ShardId};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::socket::support::{Answer, Client, Node, TEST_TIMEOUT, VALUE_BYTES_MAX, until};

const LOCK: &str = "/v1/locks/acme/a/job";

/// A client that has sent this request, and has read nothing.
async fn asking(node: &Node, line: &str, body: &str) -> Client {
    let request = format!("{line} HTTP/1.1\r\nhost: o\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    node.sent(request.as_bytes()).await
}

fn is_watched(node: &Node) -> bool {
    node.manager.feed().is_watched(&ShardId::parse("acme", "a").unwrap())
}

/// Clients that gave up kept their places for a minute, and each was given the lock in its turn.
#[tokio::test]
async fn a_waiter_that_left_loses_its_place_and_one_that_only_sends_no_more_gets_the_lock() {
    let node = Node::start().await;
    let held = node.http(&format!("POST {LOCK}?ttl=1h"), b"holder").await.json();
    let wait = format!("POST {LOCK}?ttl=1h&wait=1m");
    let gone = [asking(&node, &wait, "gone").await, asking(&node, &wait, "gone").await];
    until("they wait", async || is_watched(&node)).await;
    let mut patient = asking(&node, &wait, "patient").await;
    patient.0.shutdown().await.unwrap();
    drop(gone);
    until("two left", async || node.piped("INFO clients").await.contains("connected_clients:2\r")).await;
    node.http(&format!("DELETE {LOCK}?token={}", held["token"].as_str().unwrap()), b"").await;
    assert_eq!(patient.answer().await.status, 200);
}

#[tokio::test]
async fn a_lock_is_released_whose_client_left_while_it_was_agreed_on() {
    let after = Some(Row { value: "gone".into(), upd: Ballot(7) });
    let written = Outcome { verdict: Verdict::Written, before: None, after };
    let (node, script) = Node::scripted(Decision::Accept(written), 0).await;
    let gone = asking(&node, &format!("POST {LOCK}"), "gone").await;
    until("taken", async || script.asked.lock().len() == 1).await;
    // Not just dropped: a process that another test starts holds a copy of it for a moment.
    gone.0.into_std().unwrap().shutdown(std::net::Shutdown::Both).unwrap();
    script.turns.add_permits(2);
    until("released", async || script.asked.lock().len() == 2).await;
    let release = script.asked.lock()[1].update.clone();
    assert_eq!((release.condition, release.change), (Condition::UpdIs(Ballot(7)), Change::Del));
}

#[tokio::test]
async fn reads_end_when_their_client_leaves_and_writes_go_on() {
    let (node, script) = Node::scripted(Decision::Timeout, 0).await;
    let gone = [
        asking(&node, "GET /v1/kv/acme/a/k?consistency=quorum&timeout=1m", "").await,
        asking(&node, "POST /v1/batch/acme/a?consistency=quorum&timeout=1m", r#"{"ops":[{"get":{"key":"k"}}]}"#).await,
        asking(&node, "PUT /v1/kv/acme/a/k?timeout=1m", "v").await,
    ];
    until("all proposed", async || script.asked.lock().len() == 3).await;
    drop(gone);
    until("the readers left", async || node.piped("INFO clients").await.contains("connected_clients:2\r")).await;
    assert_eq!(node.service.in_flight(), 1);
}

/// A watcher that had left kept its place until the next heartbeat. Here time stands still, so there is none.
#[tokio::test]
async fn a_watcher_that_left_loses_its_place_at_once() {
    let node = Node::start().await;
    let mut watcher = asking(&node, "GET /v1/watch/acme/a", "").await;
    let mut told = Vec::new();
    while !String::from_utf8_lossy(&told).contains("snapshot-end") {
        watcher.0.read_buf(&mut told).await.unwrap();
    }
    assert!(is_watched(&node));
    tokio::time::pause();
    watcher.0.into_std().unwrap().shutdown(std::net::Shutdown::Both).unwrap();
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
    }
    tokio::time::resume();
    assert!(node.resp(&[&["INFO", "clients"]]).await.contains("connected_clients:1\r"));
}

/// At SIGTERM 128 connections were taken from the system's queue. The others were reset, with their requests.
#[tokio::test]
async fn every_client_that_waits_to_be_accepted_at_the_end_is_answered() {
    for connections_max in [api::CONNECTIONS_MAX, 8] {
        let node = Node::configured(|config| api::Config { connections_max, ..config }).await;
        // The node has this thread, so it accepts none meanwhile.
        let connect = |_| {
            let mut client = std::os::unix::net::UnixStream::connect(node.path()).unwrap();
            client.write_all(b"PING\r\n").unwrap();
            client.set_nonblocking(true).unwrap();
            client
        };
        let clients: Vec<_> = (0..200).map(connect).collect();
        assert_eq!(node.server.shutdown(TEST_TIMEOUT).await, 0);
        for client in clients {
            let answer = Client(UnixStream::from_std(client).unwrap()).rest_text().await;
            assert!(answer == "+PONG\r\n" || answer.starts_with("-BUSY") && answer.contains(" 8 "), "{answer}");
        }
    }
}

/// A million operations were read, into 400 MiB, before they were counted.
#[tokio::test]
async fn a_batch_is_read_no_further_than_one_operation_too_many() {
    let node = Node::start().await;
    let text = format!(r#"{{"ops":[{} never read"#, r#"{"get":{"key":"k"}},"#.repeat(1_001));
    let binary = [&b"\x81\xa3ops\xdd\x00\x10\x00\x00"[..], &b"\x81\xa3get\x81\xa3key\xa1k".repeat(100_000)].concat();
    for (kind, body) in [("json", text.into_bytes()), ("msgpack", binary)] {
        let answer = node.http(&format!("POST /v1/batch/acme/a\ncontent-type: application/{kind}"), &body).await;
        assert!(answer.status == 413 && answer.text().contains("more than 1000"), "{}", answer.text());
    }
}

/// An unknown field of 900 KB came back twice.
#[tokio::test]
async fn errors_repeat_little_of_what_was_sent() {
    let node = Node::start().await;
    let long = "€".repeat(100_000);
    for op in [json!({"get": {&long: 1}}), json!({"put": {"key": "k", "value": "", "ttl": long}})] {
        let answer = node.http("POST /v1/batch/acme/a", json!({"ops": [op]}).to_string().as_bytes()).await;
        assert!(answer.problem().0 == 400 && answer.body.len() < 2_000, "{}", answer.body.len());
    }
    assert!(node.http(&format!("GET /{}", "x".repeat(60_000)), b"").await.body.len() < 10_000);
}

/// The connection ended unannounced, and the next request on it was lost.
#[tokio::test]
async fn a_refusal_says_so_where_it_ends_the_connection() {
    let node = Node::start().await;
    for (expect, megabytes) in [("", 66), ("expect: 100-continue\r\n", 0)] {
        let (mut reader, mut writer) = node.connect().await.0.into_split();
        let head = format!("PUT /v1/kv/acme/a/k HTTP/1.1\r\nhost: o\r\n{expect}content-length: 200000000\r\n\r\n");
        writer.write_all(head.as_bytes()).await.unwrap();
        // Both end with an error where bytes are on their way.
        let _ = writer.write_all(&vec![0; megabytes << 20]).await;
        let mut answer = Vec::new();
        let _ = reader.read_to_end(&mut answer).await;
        let answer = Answer::parse(&answer);
        assert_eq!((answer.status, answer.header("connection")), (413, Some("close")));
        assert!(answer.text().contains("value_size_max"), "{}", answer.text());
    }
}

/// Each connection could hold 256 KiB of a head, beside the bound on input.
#[tokio::test]
async fn long_heads_count_as_input() {
    let node = Node::with_room(64 * 1024).await;
    for (bytes, status) in [(80_000, 200), (200_000, 503), (80_000, 200)] {
        assert_eq!(node.http(&format!("GET /v1/orgs\nx: {}", "x".repeat(bytes)), b"").await.status, status);
    }
}

/// A batch of 20 KB that was not read took 170 MiB, on each connection.
#[tokio::test]
async fn large_answers_that_are_not_read_have_one_bound_and_small_ones_pass() {
    let node = Node::start().await;
    node.http("PUT /v1/kv/acme/a/k", &vec![b'x'; VALUE_BYTES_MAX]).await;
    let gets = |count| json!({"ops": vec![json!({"get": {"key": "k"}}); count]}).to_string();
    let last_of = async |count: usize| {
        node.http("POST /v1/batch/acme/a", gets(count).as_bytes()).await.json()["results"][count - 1]["status"].take()
    };
    let mut silent = Vec::new();
    for _ in 0..5 {
        let mut client = asking(&node, "POST /v1/batch/acme/a", &gets(1_000)).await;
        client.expect("HTTP/1.1 200").await;
        silent.push(client);
    }
    assert_eq!((last_of(4).await, last_of(20).await), (json!(200), json!(503)));
    drop(silent);
    until("room", async || last_of(20).await == 200).await;
}

/// Snapshots that were not read kept all shards open that may be, and no other org could open one.
#[tokio::test]
async fn the_slow_readers_of_one_org_leave_shards_for_others_to_open() {
    let node = Node::start().await;
    let dir = tempfile::tempdir().unwrap();
    let store = StoreConfig { open_shards_max: 4, ..StoreConfig::at(dir.path()) };
    let manager = Manager::with_config(store, OsClock::shared()).unwrap();
    let service = api::Service::new(node.service.config().clone(), manager.clone(), node.told.clone(), None);
    let watch = async |org, namespace| {
        let shard = ShardId::parse(org, namespace).unwrap();
        manager.get(&shard).await.unwrap();
        service.watch(&shard, "", None).await
    };
    tokio::time::pause();
    let _unread = [watch("acme", "a").await.unwrap(), watch("acme", "b").await.unwrap()];
    assert!(watch("acme", "c").await.unwrap_err().to_string().contains("2 at most"));
    assert!(watch("other", "a").await.is_ok());
}
