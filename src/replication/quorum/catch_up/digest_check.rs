//! Checks a shard's *digest*, the checksums by which nodes compare it, against the rows in its file.
//!
//! The digest is updated with every write. It becomes wrong if another program or the disk changes the file. The shard may then keep
//! differing from a peer's although there is nothing to fetch.

use crate::clock::Clock as _;
use crate::replication::quorum::handles::Handles;
use crate::replication::scrubber::repair_digest;
use crate::types::ShardId;

/// Takes the shards that still differ after a comparison, and checks the digests of those that have differed repeatedly.
pub(super) async fn check_suspect_digests(handles: &Handles, differing: Vec<ShardId>) {
    let now = handles.clock.monotonic();
    let due_for_check = handles.suspect_digests.lock().note_differences(now, differing);
    for shard in due_for_check {
        let checked = match handles.store.find(&shard).await {
            Ok(Some(copy)) => repair_digest(&copy).await,
            Ok(None) => continue,
            Err(error) => Err(error),
        };
        if let Err(error) = checked {
            tracing::debug!(%shard, %error, "a digest could not be verified");
        }
    }
}
