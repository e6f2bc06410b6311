//! Restores a shard from its other replicas after its local file has failed (rule 13 of docs/protocol.md).
//!
//! ```text
//!   durably stop voting on the shard ─► start a new file ─► fetch from a quorum without this node ─► vote again
//! ```
//!
//! Every row in the file was chosen, so a majority had accepted it. Every quorum without this node therefore includes a replica that
//! accepted the row. That replica settles what it had accepted, and then sends its rows.

use std::collections::BTreeSet;

use super::fetch::fetch_once_loaded;
use crate::replication::catch_up::FetchPurpose;
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::input::{AvailableVoters, RecoveryRequest};
use crate::timers::RESTORE_RETRY;
use crate::types::ShardId;

/// Restores the lost shards one after the other. Ends with the driver.
pub(in crate::replication::quorum) async fn restore_lost_shards(handles: Handles) {
    let mut lost = handles.lost_shards.subscribe();
    // The shards whose failure has been logged as a warning. Their further failures are logged only at debug level.
    let mut warned = BTreeSet::new();
    loop {
        let shards = lost.borrow_and_update().clone();
        warned.retain(|shard| shards.contains(shard));
        for shard in &shards {
            match restore(shard, &handles).await {
                Ok(()) => tracing::info!(%shard, "the lost file of this shard is restored"),
                Err(HelperError::Stopping) => return,
                Err(error) if warned.insert(shard.clone()) => {
                    tracing::warn!(%shard, %error, "cannot restore the lost file of this shard yet; retrying");
                }
                Err(error) => tracing::debug!(%shard, %error, "restoring the lost shard failed again"),
            }
        }
        let is_done = lost.borrow().is_empty();
        tokio::select! {
            changed = lost.changed() => if changed.is_err() {
                return;
            },
            () = tokio::time::sleep(RESTORE_RETRY), if !is_done => {}
        }
    }
}

/// One attempt to restore a shard, in the steps of the diagram above. `handles.ask` sends an input to the driver and awaits its reply.
async fn restore(shard: &ShardId, handles: &Handles) -> Result<(), HelperError> {
    // The loss must be durable before the journal may drop what was in the file.
    handles
        .ask(|done| Input::Recovery(RecoveryRequest::AwaitLossesDurable { done }))
        .await?
        .ok_or(HelperError::Stopping)?;
    let voters = handles.ask(|reply| Input::GetVoters { reply }).await?;
    let AvailableVoters { me, peers, membership } = voters.ok_or(HelperError::Stopping)?;
    let (quorums, epoch) = (membership.quorums_on(shard), membership.placement_epoch());
    let replicas = quorums.replicas();
    if replicas.iter().all(|slot| me == Some(*slot)) {
        // Keep the file as it is: there is no other replica.
        return Err(HelperError::NoOtherReplica);
    }
    let (store, id) = (handles.store.clone(), shard.clone());
    // Set the unusable file aside, so that a new one is started.
    blocking(move || store.replace_failed_file(&id)).await?;
    // The slots of the replicas that have sent all their rows, and the last error.
    let (mut sources, mut last_error) = (BTreeSet::new(), None);
    // Ask all reachable replicas, because their files may lack rows too.
    for (slot, peer) in peers.into_iter().filter(|(slot, _)| replicas.contains(slot)) {
        match fetch(&peer, shard, handles).await {
            Ok(()) => drop(sources.insert(slot)),
            Err(error) => last_error = Some(error),
        }
    }
    if !quorums.is_met(|slot| sources.contains(&slot)) {
        return Err(last_error.unwrap_or(HelperError::TooFewAnswers));
    }
    let report_restored =
        |done| Input::Recovery(RecoveryRequest::ShardRestored { shard: shard.clone(), epoch, sources, done });
    handles.ask(report_restored).await?.ok_or(HelperError::TooFewAnswers)
}

/// Fetches the peer's rows, including records that it had accepted but not yet committed.
async fn fetch(peer: &crate::types::NodeId, shard: &ShardId, handles: &Handles) -> Result<(), HelperError> {
    // Nothing reads the file of a remote shard.
    if handles.check_not_given_up(shard).is_err() {
        return Ok(());
    }
    fetch_once_loaded(handles, peer, shard, || FetchPurpose::Restore).await.map(drop)
}
