//! The journal and the shards' files, as the Raft log uses them.

use std::sync::Arc;

use super::{config, open_for_log};
use crate::clock::OsClock;
use crate::replication::log::StoredShards;
use crate::store::Store;

#[tokio::test]
async fn they_pass_the_storage_suite_of_openraft() {
    let new_disk = || {
        let dir = tempfile::tempdir().unwrap();
        let journal = open_for_log(config(dir.path()), 1).unwrap();
        let shards = Arc::new(StoredShards::new(Store::new(dir.path()).unwrap()));
        (dir, journal, shards as _)
    };
    outrigger_log::run_storage_suite(new_disk, OsClock::shared()).await.unwrap();
}
