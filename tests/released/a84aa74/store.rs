//! A program that embeds the store.

use std::convert::Infallible;

use outrigger::clock::OsClock;
use outrigger::types::ShardId;
use outrigger::{Error, LocalReplicator, Manager};

#[tokio::test]
async fn the_store_alone() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Manager::new(dir.path()).unwrap();
    manager.with_replicator(LocalReplicator::new(&manager, OsClock::shared()));
    assert!(manager.replicator().is_some());
    let id = ShardId::parse("", "pay").unwrap();
    let shard = manager.get(&id).await.unwrap();
    assert_eq!((shard.org().as_str(), shard.namespace().as_str()), (outrigger::SENTINEL_ORG, "pay"));
    assert_eq!(shard.path(), manager.root_dir().join("_/pay.db"));

    let upd = shard.put("wf/pay/1", "started").await.unwrap();
    shard.put("wf/pay/2", "started").await.unwrap();
    assert!(shard.del("wf/pay/2").await.unwrap());
    let mut listed = Vec::new();
    let list = shard.list("wf/", |key, row| {
        listed.push((key.to_owned(), row.upd));
        Ok::<_, Infallible>(())
    });
    list.await.unwrap();
    assert_eq!(listed, [("wf/pay/1".to_owned(), upd)]);

    shard.checkpoint().await.unwrap();
    manager.close_shard(&shard).await.unwrap();
    assert_eq!(manager.open_shard_count(), 0);
    let shards = manager.list_shards(&id.org).await.unwrap();
    assert_eq!(shards[0].get("wf/pay/1").await.unwrap().unwrap().value.as_bytes(), b"started");
    manager.close().await.unwrap();
    assert!(matches!(manager.get(&id).await, Err(Error::Closed)));
}

#[test]
fn the_layout_of_keys() {
    assert_eq!(outrigger::ns_from_key("wf/pay/a/1"), Some(("wf", "pay", "a/1")));
    assert_eq!(outrigger::split_prefix("wf/pay/"), ("wf", "pay", ""));
    assert!(outrigger::is_cross_namespace_prefix("ns/"));
    assert_eq!(outrigger::CROSS_NAMESPACE_KINDS, ["ns", "nx"]);
}
