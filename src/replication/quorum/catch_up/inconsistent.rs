//! Repairs an inconsistent copy, which may hold only part of a transaction (rule 17 of docs/protocol.md), and finds such copies
//! after a crash.
//!
//! A copy is inconsistent while it has a *gap*: a chosen record has arrived that is, or may skip, part of a bundle which the copy does not
//! have in full. A fetch from a majority closes the gaps that were open when it began.

use std::collections::BTreeSet;

use super::on_demand;
use super::rows::{PeerComparison, fetches_ended};
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::input::RepairProgress;
use crate::replication::register::{Bundle, Restored};
use crate::store::Store;
use crate::types::ShardId;

/// Fetches the shard from a majority, and reports the start and the outcome to the driver.
pub(in crate::replication::quorum) async fn repair(shard: ShardId, handles: Handles) {
    // The send fails only during shutdown.
    let tell = async |step| drop(handles.inputs.send(Input::RepairProgress(shard.clone(), step)).await);
    // Wait for the fetches in progress. Their rows would open new gaps, and require yet another fetch.
    fetches_ended(&handles, Some(&shard)).await;
    // The driver learns of the start before any row is fetched, because the fetch below begins with a later request to the driver.
    tell(RepairProgress::Begins).await;
    if !handles.holding().is_mine(&shard) {
        // This node gets no commits for the shard. The copy is about to be dropped, or to be replicated here.
        return tell(if handles.manager.exists(&shard) { RepairProgress::Failed } else { RepairProgress::Done }).await;
    }
    // With a lock of its own, the fetch does not queue behind full comparisons.
    let peers = match on_demand::rows(&shard, &handles.with_own_fetch_lock()).await {
        Ok(peers) => peers,
        Err(why) => {
            tracing::debug!(%shard, %why, "an inconsistent copy is repaired later");
            return tell(RepairProgress::Failed).await;
        }
    };
    tell(RepairProgress::Done).await;
    let Some(peer) = peers.first() else {
        return tracing::warn!(%shard, "this copy counts as it is, as there is no other; after `cluster recover` it may hold a part of a transaction");
    };
    // A transaction raises the ballot of a row that it only reads, but keeps its version. The fetch above compares versions, and so
    // misses such rows. Fetch them too, or each would open another gap at its next write.
    if let Err(error) = PeerComparison::new(peer, &handles).fetch_raised(&shard).await {
        tracing::debug!(%shard, %peer, %error, "ballots were not compared");
    }
}

/// The copies that are inconsistent at startup: those that the journal marks so, and those whose file got part of a bundle before the
/// journal recorded the bundle as settled.
pub(in crate::replication::quorum) async fn inconsistent_at_start(
    restored: &Restored,
    manager: &Store,
) -> BTreeSet<ShardId> {
    let mut inconsistent = restored.inconsistent();
    for (bundle, _) in &restored.bundles {
        if !inconsistent.contains(&bundle.shard) && holds_a_part(bundle, manager).await.unwrap_or(true) {
            inconsistent.insert(bundle.shard.clone());
        }
    }
    inconsistent
}

/// Whether the shard has reached the bundle's ballot on some of its keys, but not on all.
async fn holds_a_part(bundle: &Bundle, manager: &Store) -> Result<bool, HelperError> {
    let Some(open) = manager.find(&bundle.shard).await? else { return Ok(false) };
    let (keys, name): (Vec<_>, _) = (bundle.keys().cloned().collect(), bundle.id);
    let held = move || keys.iter().map(|key| Ok(open.known(key)?.ballot() >= name)).collect();
    let held: BTreeSet<bool> = blocking(held).await?;
    // The set has both `true` and `false` only if the keys differ.
    Ok(held.len() > 1)
}
