//! A lost file costs a voter one shard. It sets the file aside, goes on voting, and fetches the rows from another voter.
//!
//! The new file takes the later entries meanwhile. The journal says that it lacks rows, until they are all back.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use outrigger_types::{NodeId, ShardId};

use super::calls::CALL_TIMEOUT;
use super::machine::Machine;
use crate::stream::{Network, Opening, Reader, Writer};
use crate::transfer::{self, Extent};

/// How often a voter looks for files that have failed, and tries again to restore them.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Never ends.
pub(super) async fn restore(machine: &Machine, others: impl Fn() -> BTreeSet<NodeId>, network: &dyn Network) {
    loop {
        if let Err(error) = machine.replace_failed_files().await {
            tracing::error!(%error, "a file that has failed cannot be set aside");
        }
        for shard in machine.storage.lost() {
            restore_from(machine, &shard, &others(), network).await;
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// Returns whether the file is restored.
pub(super) async fn restore_from(
    machine: &Machine,
    shard: &ShardId,
    voters: &BTreeSet<NodeId>,
    network: &dyn Network,
) -> bool {
    for voter in voters {
        match fetch(machine, shard, voter, network).await {
            Ok(()) => {
                tracing::info!(%shard, %voter, "the lost file of this shard is restored");
                return true;
            }
            Err(error) => tracing::debug!(%shard, %voter, %error, "no rows for a lost file"),
        }
    }
    false
}

/// Gets the rows of a voter that has the entry of this index.
pub(super) async fn fetch_rows(
    machine: &Machine,
    shard: &ShardId,
    (voter, needed): (&NodeId, u64),
    network: &dyn Network,
) -> io::Result<Extent> {
    let opening = async { network.open(voter).await?.begin(&Opening::Rows(shard.clone(), needed)).await };
    let (_writer, Reader(parts)) = tokio::time::timeout(CALL_TIMEOUT, opening).await??;
    transfer::receive(parts, &*machine.shards, shard).await
}

async fn fetch(machine: &Machine, shard: &ShardId, voter: &NodeId, network: &dyn Network) -> io::Result<()> {
    let (replacements, needed) = (*machine.replacements.lock().await, machine.shown.last_begun());
    let sent = fetch_rows(machine, shard, (voter, needed), network).await?;
    // Some rows are of entries that this voter has yet to show.
    machine.storage.require(sent.index).await;
    let now = machine.replacements.lock().await;
    if *now != replacements {
        return Err(io::Error::other("another file has failed meanwhile"));
    }
    machine.storage.set_lost(shard, false).await?;
    machine.shards.set_restoring(shard, false);
    Ok(())
}

/// Sends a shard's rows, once they include the entry of this index.
pub(super) async fn send_rows(machine: &Machine, shard: ShardId, needed: u64, mut writer: Writer) -> io::Result<()> {
    tokio::time::timeout(CALL_TIMEOUT, machine.shown.wait_for(needed)).await?;
    transfer::send(&*machine.shards, &shard, || (machine.shown.version(), machine.shown.last_begun()), &mut writer)
        .await
}
