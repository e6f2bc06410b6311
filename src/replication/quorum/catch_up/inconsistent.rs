//! Repairs an inconsistent copy, which may hold only part of a transaction (rule 17 of docs/protocol.md), and finds such copies
//! after a crash.
//!
//! A copy becomes inconsistent in one of two ways, and each case is called a *gap*:
//!
//! - It has received one record of a bundle without the others.
//! - It has received a later record of a key, and may have missed a bundle in between.
//!
//! A fetch from a majority closes all gaps that existed when the fetch began.

use std::collections::BTreeSet;

use super::on_demand;
use super::rows::RowFetcher;
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::input::RepairProgress;
use crate::replication::quorum::peer_client::PeerClient;
use crate::replication::register::{Bundle, Restored};
use crate::store::Store;
use crate::types::ShardId;

/// Fetches the shard from a majority, and reports the start and the outcome to the driver.
pub(in crate::replication::quorum) async fn repair(shard: ShardId, handles: Handles) {
    // The send fails only during shutdown.
    let report = async |step| drop(handles.inputs.send(Input::RepairProgress(shard.clone(), step)).await);
    // The fetch below begins with another input to the driver, whose inbox is in order. So the driver sees this report first.
    report(RepairProgress::Begins).await;
    if !handles.shard_holders().is_held_here(&shard) {
        // This node gets no commits for the shard, so a fetch would not keep the copy consistent. The gaps last as long as the file.
        let has_file = handles.store.exists(&shard);
        return report(if has_file { RepairProgress::Failed } else { RepairProgress::Done }).await;
    }
    let peers = match on_demand::fetch_shard(&shard, &handles).await {
        Ok(peers) => peers,
        Err(why) => {
            tracing::debug!(%shard, %why, "an inconsistent copy is repaired later");
            return report(RepairProgress::Failed).await;
        }
    };
    report(RepairProgress::Done).await;
    let Some(peer) = peers.first() else {
        return tracing::warn!(%shard, "no other replica exists, so this copy is taken as consistent; after `cluster recover` it may hold a part of a transaction");
    };
    // A transaction raises the ballot of a row that it only reads, but keeps its version. The fetch above compares versions, and so
    // misses such rows. Fetch them too, or each would open another gap at its next write.
    if let Err(error) = RowFetcher::new(&PeerClient::new(peer, &handles), &handles, &shard).fetch_higher_ballots().await
    {
        tracing::debug!(%shard, %peer, %error, "ballots were not compared");
    }
}

/// The copies that are inconsistent at startup: those that the journal marks so, and those whose file got part of a bundle before the
/// journal recorded the bundle as settled.
pub(in crate::replication::quorum) async fn inconsistent_at_start(
    restored: &Restored,
    store: &Store,
) -> BTreeSet<ShardId> {
    let mut inconsistent = restored.inconsistent();
    for (bundle, _) in &restored.bundles {
        if !inconsistent.contains(&bundle.shard) && is_partly_applied(bundle, store).await.unwrap_or(true) {
            inconsistent.insert(bundle.shard.clone());
        }
    }
    inconsistent
}

/// Whether the shard has reached the bundle's ballot on some of its keys, but not on all.
async fn is_partly_applied(bundle: &Bundle, store: &Store) -> Result<bool, HelperError> {
    let Some(shard) = store.find(&bundle.shard).await? else { return Ok(false) };
    let keys: Vec<_> = bundle.keys().cloned().collect();
    let bundle_ballot = bundle.id;
    blocking(move || {
        let mut applied = 0;
        for key in &keys {
            if shard.committed_row(key)?.ballot() >= bundle_ballot {
                applied += 1;
            }
        }
        Ok(0 < applied && applied < keys.len())
    })
    .await
}
