//! Checks a shard's *digest*, the checksums by which nodes compare it, against the rows in its file.
//!
//! The digest is updated with every write. It becomes wrong if another program or the disk changes the file. The shard may then keep
//! differing from a peer's although there is nothing to fetch.

use std::sync::Arc;

use metrics::counter;

use crate::clock::Clock as _;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::store::Shard;
use crate::telemetry;
use crate::types::ShardId;

/// A check that reads a whole file from one snapshot is left out once the file's write-ahead log has grown by this much.
pub(in crate::replication::quorum) const LOG_GROWTH_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Takes the shards that still differ after a comparison, and checks the digests of those that have differed repeatedly.
pub(super) async fn check_suspect_digests(handles: &Handles, differing: Vec<ShardId>) {
    let now = handles.clock.monotonic();
    let due_for_check = handles.suspect_digests.lock().note_differences(now, differing);
    for shard in due_for_check {
        let checked = match handles.store.find(&shard).await {
            Ok(Some(copy)) => repair_digest(&copy).await,
            Ok(None) => continue,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = checked {
            tracing::debug!(%shard, %error, "a digest could not be verified");
        }
    }
}

/// Checks a shard's digest against its rows, and corrects it. Returns true if it was wrong.
pub(in crate::replication::quorum) async fn repair_digest(shard: &Arc<Shard>) -> Result<bool, HelperError> {
    let copy = shard.clone();
    let wrong_buckets = blocking(move || copy.verify_digest_within(Some(LOG_GROWTH_BYTES_MAX))).await?;
    if !wrong_buckets.is_empty() {
        counter!(telemetry::SCRUB_FOUND, "kind" => "digest").increment(1);
        tracing::error!(
            shard = %shard.id(), buckets = wrong_buckets.len(),
            "rows of this shard were added, deleted or given other versions in its file by another program, or the disk; \
             its digest is corrected, and the other replicas are asked"
        );
    }
    Ok(!wrong_buckets.is_empty())
}
