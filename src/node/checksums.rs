//! Gives all shard files checksums, before a node takes its role in the Raft log.

use std::time::Duration;

use crate::replication::log::StoredShards;
use crate::store::Store;

/// How often a file that the store is using is tried again. It has no event for that.
const IN_USE_CHECK_EVERY: Duration = Duration::from_millis(20);

/// A file that cannot get them is used as it is. Returns a note on those, for the node's status.
pub(super) async fn add_to_all(shards: &StoredShards, on_progress: impl Fn(String)) -> Option<String> {
    shards.store.create_files_with_checksums();
    // A directory that cannot be listed must not keep the node from starting.
    let (all, mut left_out) = (shards.off_thread(Store::all_shards).await.unwrap_or_default(), 0);
    for (done, id) in all.iter().enumerate() {
        on_progress(format!("adding checksums, at file {} of {}", done + 1, all.len()));
        let add = || {
            let id = id.clone();
            shards.off_thread(move |store| store.add_checksums(&id))
        };
        let mut added = add().await;
        while matches!(added, Ok(false)) {
            tokio::time::sleep(IN_USE_CHECK_EVERY).await;
            added = add().await;
        }
        // A lost file gets them with its successor.
        if let Err(error) = added
            && !shards.store.is_missing_rows(id)
        {
            tracing::warn!(shard = %id, %error, "the file of this shard gets no checksums; the next start tries again");
            left_out += 1;
        }
    }
    (left_out > 0).then(|| format!("the files of {left_out} shards have no checksums; the log says why"))
}
