//! A program that has a node within it, and makes a transfer under a lock.

use std::time::Duration;

use outrigger::client::{Client, Condition, Consistency, Operation};
use outrigger::config::{Environment, Overrides, Setup};
use outrigger::node::Node;

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_under_a_lock() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| Some(dir.path().join(name).display().to_string());
    let overrides = Overrides::default()
        .text("node.data_dir", path("data"))
        .text("socket.path", path("outrigger.sock"))
        .text("socket.connections_max", Some("100".into()))
        .text("peer.listen", Some("127.0.0.1:0".into()))
        .text("admin.listen", Some("127.0.0.1:0".into()))
        .text("timeouts.propose", Some("60s".into()));
    let node = Node::builder(Setup::load(None, &Environment::default(), overrides).unwrap()).start().await.unwrap();
    tokio::time::timeout(MINUTE, node.member().wait_ready()).await.unwrap();

    let builder = Client::builder(dir.path().join("outrigger.sock")).shard("acme", "bank").unwrap().timeout(MINUTE);
    let client = builder.clone().build();
    let lock = client.lock("audit", "ada", 10 * MINUTE, MINUTE).await.unwrap().unwrap();
    let put = |key: &str| Operation::Put { key: key.to_owned(), value: "50".into(), ttl: None };
    let transfer = client.transaction().when("bob", Condition::Absent).then(put("alice")).then(put("bob"));
    assert!(transfer.send().await.unwrap().succeeded);
    lock.release().await.unwrap();
    for reader in [builder.clone(), builder.clone().fresh_reads(), builder.consistency(Consistency::Quorum)] {
        let page = reader.build().page("", None, 10, false).await.unwrap();
        assert_eq!(page.items.iter().map(|item| item.key.as_str()).collect::<Vec<_>>(), ["alice", "bob"]);
    }
    drop(client);
    node.drain().await;
}
