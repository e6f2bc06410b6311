//! A program that uses the client. With `OUTRIGGER` it talks to that program.

use std::path::Path;
use std::time::Duration;

use outrigger::client::{BatchOp, Cas, Change, Client, Condition, Expect, Health, Operation, Versioned};
use tokio::process::{Child, Command};

const MINUTE: Duration = Duration::from_secs(60);

async fn start(dir: &Path) -> (Child, Client) {
    let program = std::env::var_os("OUTRIGGER").unwrap_or_else(|| env!("CARGO_BIN_EXE_outrigger").into());
    let flags = ["serve", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0", "--log-level=error"];
    let node = Command::new(program).args(flags).current_dir(dir).kill_on_drop(true).spawn().unwrap();
    let client = Client::builder(dir.join("outrigger.sock")).shard("acme", "shop").unwrap().timeout(MINUTE).build();
    let ready = async {
        while !matches!(client.health().await, Ok(Health::Ready)) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(MINUTE, ready).await.unwrap();
    (node, client)
}

#[tokio::test]
async fn a_shop() {
    let dir = tempfile::tempdir().unwrap();
    let (_node, client) = start(dir.path()).await;
    let mut watch = client.watch("apples", None).await.unwrap();
    assert_eq!([watch.next().await.unwrap(), watch.next().await.unwrap()], [Change::Snapshot, Change::SnapshotEnd]);
    let upd = client.put("apples", "10").await.unwrap();
    assert_eq!(
        watch.next().await.unwrap(),
        Change::Put { key: "apples".into(), value: "10".into(), upd, expires: None }
    );
    assert_eq!(client.get("apples").await.unwrap(), Some(Versioned { value: "10".into(), upd, expires: None }));
    assert_eq!(client.cas("apples", Expect::Absent, "0").await.unwrap(), Cas::Mismatch(Some(upd)));
    assert!(matches!(client.cas("apples", Expect::Upd(upd), "7").await.unwrap(), Cas::Written(new) if new > upd));

    let found = client.snapshot(["apples", "cart"]).await.unwrap();
    let buy = client.transaction().when("apples", Condition::still(found[0].as_ref()));
    let buy = buy.then(Operation::put("apples", "4")).then(Operation::put("cart", "3"));
    assert_eq!([buy.send().await.unwrap().succeeded, buy.send().await.unwrap().succeeded], [true, false]);

    let put = BatchOp::Put { key: "session".into(), value: "ada".into(), expect: None, ttl: Some(MINUTE * 60) };
    let done = client.batch(&[put, BatchOp::Get("session".into()), BatchOp::Del("cart".into())]).await.unwrap();
    assert!(done[1].as_ref().unwrap().expires.is_some());
    assert_eq!(client.page("", None, 1, true).await.unwrap().items[0].key, "apples");
    assert_eq!(client.list("s", false).await.unwrap().next().await.unwrap().unwrap().value.unwrap(), "ada");

    let lock = client.lock("report", "a", MINUTE * 5, Duration::ZERO).await.unwrap().unwrap();
    assert!(lock.is_held());
    assert!(client.lock("report", "b", MINUTE, Duration::ZERO).await.unwrap().is_none());
    assert_eq!(client.holders("report").await.unwrap().next().await.unwrap().unwrap().name, "a");
    lock.release().await.unwrap();

    assert_eq!(client.cluster().await.unwrap().voters.len(), 1);
    assert_eq!(client.shards(None).await.unwrap()[0].keys, 2);
    assert!(client.get("").await.unwrap_err().is_bad_request());
    client.del("session").await.unwrap();
    assert_eq!(client.clear().await.unwrap(), 1);
}
