//! A program that checks a configuration, has a node within it, and reads fresh values with their exact types.

use std::time::Duration;

use outrigger::config::{Environment, Overrides, Setup};
use outrigger::node::Node;
use outrigger_client::Client;
use outrigger_client::types::Kind;

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn a_checked_setup_and_fresh_reads() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| Some(dir.path().join(name).display().to_string());
    let overrides = Overrides::default()
        .text("node.data_dir", path("data"))
        .text("node.disk_max", Some("1GiB".into()))
        .text("socket.path", path("outrigger.sock"))
        .text("peer.listen", Some("127.0.0.1:0".into()))
        .text("admin.listen", Some("127.0.0.1:0".into()))
        .text("store.copy_size_max", Some("0B".into()))
        .text("timeouts.propose", Some("60s".into()));
    let environment = Environment::default();
    let setup = Setup::load(None, &environment, overrides).unwrap();
    assert_eq!((setup.disk_max, setup.copy_size_max), (Some(1 << 30), Some(0)));
    assert_eq!(setup.check_files(), Ok(()));
    assert_eq!(setup.memory_warning(&environment), None);
    assert_eq!(setup.unused_entry_warnings(), Vec::<String>::new());
    let node = Node::builder(setup).start().await.unwrap();
    tokio::time::timeout(MINUTE, node.member().wait_ready()).await.unwrap();

    let socket = dir.path().join("outrigger.sock");
    let client = Client::builder(socket).shard("acme", "shop").unwrap().timeout(MINUTE).fresh_reads().build();
    assert!(client.get_shaped("stock").await.unwrap().is_none());
    for stock in ["3", "2"] {
        let version = client.put("stock", stock).await.unwrap();
        let (shape, found) = client.get_shaped("stock").await.unwrap().unwrap();
        assert_eq!((shape.kind, shape.is_stream, shape.unknown_type()), (Kind::String, false, None));
        assert_eq!((&found.value[..], found.upd), (stock.as_bytes(), version));
    }
    assert_eq!(client.describe("stock").await.unwrap().unwrap().unknown_type(), None);
    assert!(client.list("", false).await.unwrap().next().await.unwrap().is_some());
    drop(client);
    node.drain().await;
}
