//! Removes the expired fields of hashes (rule 15 of docs/protocol.md), so that they give their room back without a client.

use std::sync::Arc;

use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::groups::transact;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::store::Shard;
use crate::types::{Key, ShardId};

/// How many hashes one turn purges, and how many of them at once.
const HASHES_MAX: usize = 512;
const CONCURRENT_HASHES_MAX: usize = 8;
/// How many writes one turn makes of each of a few hashes.
const WRITES_PER_HASH_MAX: usize = 8;

/// One turn of this work on these hashes. The shard stays due if that leaves some fields.
pub(super) async fn purge(handles: &Handles, shard: &ShardId, mut keys: Vec<Key>) -> Result<(), HelperError> {
    if keys.is_empty() {
        return Ok(());
    }
    let Some(copy) = handles.store.find(shard).await? else { return Ok(()) };
    if keys.len() > HASHES_MAX {
        keys.truncate(HASHES_MAX);
        copy.keep_due();
    }
    let writes_max = (HASHES_MAX / keys.len()).min(WRITES_PER_HASH_MAX);
    let purges = stream::iter(keys).map(|key| purge_hash(handles, &copy, key, writes_max));
    purges.buffer_unordered(CONCURRENT_HASHES_MAX).try_collect().await
}

async fn purge_hash(handles: &Handles, copy: &Arc<Shard>, key: Key, writes_max: usize) -> Result<(), HelperError> {
    for _ in 0..writes_max {
        let (shared_copy, key) = (Arc::clone(copy), key.clone());
        let Some((transaction, leaves_fields)) = blocking(move || shared_copy.purge_of_fields(key)).await? else {
            return Ok(());
        };
        let has_succeeded = transact(handles, copy.id(), transaction).await?.is_some_and(|outcome| outcome.succeeded);
        if !(has_succeeded && leaves_fields) {
            return Ok(());
        }
    }
    copy.keep_due();
    Ok(())
}
