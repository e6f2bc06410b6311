//! A program that has a node within it, and meets a stream through `outrigger-client`.

use std::time::Duration;

use outrigger::config::{Environment, Overrides, Setup};
use outrigger::node::Node;
use outrigger_client::Client;
use outrigger_client::types::Kind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn a_node_within_and_a_stream() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| Some(dir.path().join(name).display().to_string());
    let overrides = Overrides::default()
        .text("node.data_dir", path("data"))
        .text("socket.path", path("outrigger.sock"))
        .text("peer.listen", Some("127.0.0.1:0".into()))
        .text("admin.listen", Some("127.0.0.1:0".into()))
        .text("socket.http_without_token", Some("true".into()))
        .text("timeouts.propose", Some("60s".into()));
    let setup = Setup::load(None, &Environment::default(), overrides).unwrap();
    let node = Node::builder(setup).start().await.unwrap();
    tokio::time::timeout(MINUTE, node.member().wait_ready()).await.unwrap();
    let port = node.listen("127.0.0.1:0".parse().unwrap()).unwrap();

    let (mut redis, mut replies) = (TcpStream::connect(port).await.unwrap(), String::new());
    redis.write_all(b"AUTH acme/shop any\r\nXADD orders 1-0 item apples\r\nQUIT\r\n").await.unwrap();
    tokio::time::timeout(MINUTE, redis.read_to_string(&mut replies)).await.unwrap().unwrap();
    assert_eq!(replies, "+OK\r\n$3\r\n1-0\r\n+OK\r\n");

    let client = Client::builder(format!("redis://{port}")).shard("acme", "shop").unwrap().timeout(MINUTE).build();
    let described = client.describe("orders").await.unwrap().unwrap();
    assert_eq!((described.kind, described.is_stream), (Kind::List, true));
    let (shape, _) = client.list("", false).await.unwrap().next_shaped().await.unwrap().unwrap();
    assert_eq!((shape.kind, shape.is_stream), (Kind::List, true));
    let found = client.get("orders").await.unwrap().unwrap();
    let stream: serde_json::Value = serde_json::from_slice(&found.value).unwrap();
    assert_eq!(stream["entries"], serde_json::json!([{ "id": "1-0", "fields": [["item", "apples"]] }]));
    assert!(client.cluster_report().await.unwrap().scaling.is_none());
    drop(client);
    node.drain().await;
}
