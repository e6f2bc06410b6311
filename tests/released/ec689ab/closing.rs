//! A program that closes a shard to copy its file.

use outrigger::types::ShardId;
use outrigger::{Error, Manager, copy_file};

/// `Shard::close` was gone for a while.
#[tokio::test]
async fn a_shard_closes_itself() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Manager::new(dir.path()).unwrap();
    let [id, copy] = ["pay", "copy"].map(|namespace| ShardId::parse("acme", namespace).unwrap());
    let shard = manager.get(&id).await.unwrap();
    shard.put("k", "v").await.unwrap();
    shard.close().await.unwrap();
    assert_eq!(manager.open_shard_count(), 0);
    assert!(matches!(shard.get("k").await, Err(Error::Closed)));
    copy_file(manager.shard_path(&copy), shard.path()).unwrap();
    assert!(manager.get(&copy).await.unwrap().get("k").await.unwrap().is_some(), "the file alone has all");

    let anew = manager.get(&id).await.unwrap();
    shard.close().await.unwrap();
    assert!(anew.get("k").await.unwrap().is_some(), "what was opened since stays open");
    drop(manager);
    anew.close().await.unwrap();
}
