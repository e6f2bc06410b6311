//! Makes one voter the only one, without a majority's consent. It runs before Raft starts.
//!
//! The voter takes the longest log in its reach, applies all of it, and replaces its own by a snapshot. That has a far higher term and
//! index than any other log. So every other node has to fetch all rows again, and none keeps a write that was given up.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use futures_util::future::join_all;
use openraft::storage::RaftLogStorage;
use openraft::{LogIdOptionExt, RaftLogReader};
use outrigger_types::{Ballot, NodeId, Slot};

use super::machine::Machine;
use super::types::{Checkpoint, LogId, Member, Membership, Vote};
use super::voters::identify;
use super::{lost_files, snapshot};
use crate::kept::KeptReplies;
use crate::stream::{Network, Opening, Reader, Writer};

/// What a recovery needs to know.
pub(crate) struct Recovery<'a> {
    pub(crate) name: &'a NodeId,
    /// That of the configuration which is to name this voter alone.
    pub(crate) epoch: u64,
    /// The cluster's, in Unix nanoseconds.
    pub(crate) time: i64,
}

impl Recovery<'_> {
    pub(super) async fn run(&self, disk_id: u64, machine: &Machine, network: &dyn Network) -> io::Result<()> {
        machine.replace_failed_files().await?;
        let peers = network.peers();
        let mut state = apply_longest_log(machine, &peers, network).await?;
        for shard in machine.storage.lost() {
            if !lost_files::fetch_from_any(machine, &shard, &peers, network).await {
                tracing::warn!(%shard, "the rows of this shard's lost file are given up: restore a backup");
                machine.storage.set_lost(&shard, false).await?;
                machine.shards.set_restoring(&shard, false);
            }
        }

        let (mut storage, last) = (machine.storage.clone(), state.meta.last_log_id);
        let known_term = storage.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
        // A forced configuration skips a million epochs, and no log gets an entry each microsecond.
        let term = self.epoch.max(1 + known_term.max(last.map_or(0, |last| last.leader_id.term)));
        let index = last.next_index().max(self.time.unsigned_abs() / 1_000);
        let vote = Vote::new(term, disk_id);
        let member = Member { name: self.name.to_string(), epoch: self.epoch };
        let members = Membership::new(vec![BTreeSet::from([disk_id])], BTreeMap::from([(disk_id, member)]));
        // The writes that are given up have lower versions too.
        let written = (Ballot::at(self.time, Slot::default()), KeptReplies::default());
        state.advance(LogId::new(vote.leader_id, index), Some(written), Some(members.map_err(io::Error::other)?));
        storage.save_vote(&vote).await?;
        // Raft drops the entries before a snapshot when it starts.
        machine.install(state).await?;
        tracing::warn!(epoch = self.epoch, "this voter goes on alone; the writes that only other disks had are lost");
        Ok(())
    }
}

/// Returns the state after all of its entries, since any may have been committed.
async fn apply_longest_log(
    machine: &Machine,
    peers: &BTreeSet<NodeId>,
    network: &dyn Network,
) -> io::Result<Checkpoint> {
    let last_entry = async |peer| (identify(network, peer).await.ok().and_then(|found| found.last_entry), peer);
    let longest = join_all(peers.iter().map(last_entry)).await.into_iter().max();
    let Some((_, peer)) = longest.filter(|(last, _)| *last > machine.storage.last()) else {
        let mut state = machine.checkpoint();
        for entry in machine.storage.entries_after(state.meta.last_log_id) {
            machine.advance(&mut state, entry).await?;
        }
        return Ok(state);
    };
    tracing::info!(%peer, "fetching the longer log of this voter");
    let (mut writer, mut reader) = network.open(peer).await?.begin(&Opening::WholeLog).await?;
    let mut state = snapshot::receive(machine, &mut writer, &mut reader).await?;
    while let Some(entry) = reader.next().await? {
        machine.advance(&mut state, entry).await?;
    }
    Ok(state)
}

/// The other end: a snapshot, and then the entries that it does not cover.
pub(super) async fn send_whole_log(machine: &Machine, (mut writer, mut reader): (Writer, Reader)) -> io::Result<()> {
    let state = snapshot::send(machine, &mut writer, &mut reader).await?;
    let entries = machine.storage.entries_after(state.meta.last_log_id);
    snapshot::end(state, &mut writer).await?;
    for entry in entries.into_iter().map(Some).chain([None]) {
        writer.send(&entry).await?;
    }
    Ok(())
}
