//! Makes one voter a group's only one, without a majority's consent. It runs on the journal of a replica that is closed.
//!
//! The voter takes the longest log among the survivors, applies all of it, and replaces its own by a snapshot. That has a far higher term
//! and index than any other log, and takes no call from one. So every other node has to fetch all rows again, and none keeps a write that was given up.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use futures_util::future::{join_all, try_join_all};
use openraft::storage::RaftLogStorage;
use openraft::{LogIdOptionExt, RaftLogReader};
use outrigger_protocol::clock::Clock;
use outrigger_types::{Ballot, NodeId, ShardId, Slot};

use super::machine::Machine;
use super::storage::Storage;
use super::types::{Checkpoint, Entry, LogId, Member, Membership, Vote};
use super::voters::identify;
use super::{lost_files, snapshot};
use crate::journal::GroupJournal;
use crate::kept::KeptReplies;
use crate::shards::Shards;
use crate::stream::{Network, Opening, Reader, Writer};
use crate::transfer::delete_missing;

/// An operator's order to go on without the disks and files that are lost.
pub struct Recovery {
    /// That of the voter which goes on.
    pub name: NodeId,
    /// The log takes the voters of any later configuration.
    pub epoch: u64,
    /// The group's other voters that run. All of them have to answer.
    pub survivors: BTreeSet<NodeId>,
    /// Further nodes that run. One of them may have the log of a recovery that has broken off.
    pub others: BTreeSet<NodeId>,
    /// The cluster's, in Unix nanoseconds.
    pub time: i64,
}

impl Recovery {
    /// Returns the shards whose lost files no survivor could make up for. A replica can start on the journal even after an error.
    pub async fn run(
        &self,
        journal: GroupJournal,
        shards: Arc<dyn Shards>,
        network: &dyn Network,
        clock: Arc<dyn Clock>,
    ) -> io::Result<BTreeSet<ShardId>> {
        let storage = Storage::open_unbounded(journal)?;
        let given_up = self.take_over(&Machine::new(shards, storage.clone(), clock), network).await;
        storage.close_after(async {}).await;
        given_up
    }

    async fn take_over(&self, machine: &Machine, network: &dyn Network) -> io::Result<BTreeSet<ShardId>> {
        // The replica may have been closed on a full disk.
        machine.storage.flush().await?;
        let last_entry = async |voter| match identify(network, voter).await {
            Ok(identity) => Ok((identity.last_entry, voter)),
            Err(_) => Err(io::Error::other(format!("{voter} does not say what it has; try again once it has started"))),
        };
        let of_survivors = try_join_all(self.survivors.iter().map(last_entry)).await?;
        let of_others = join_all(self.others.iter().map(last_entry)).await.into_iter().flatten();
        let longest = of_others.chain(of_survivors).max();
        // This voter's entries go on from its snapshot. A survivor that is behind that has most of the rows at least.
        machine.replace_failed_files().await?;
        for shard in machine.storage.lost() {
            if !lost_files::restore_from(machine, &shard, &self.survivors, network).await {
                for voter in &self.survivors {
                    let _ = lost_files::fetch_rows(machine, &shard, (voter, 0), network).await;
                }
            }
        }
        let mut state = machine.checkpoint();
        let mut entries = machine.storage.entries_after(state.meta.last_log_id);
        if let Some((_, voter)) = longest.filter(|(last, _)| *last > machine.storage.last()) {
            (state, entries) = fetch_whole_log(machine, voter, network).await.map_err(|error| {
                io::Error::other(format!("the longer log of {voter} could not be fetched ({error}); recover there"))
            })?;
        }
        // Any of them may have been committed.
        for entry in entries {
            machine.advance(&mut state, entry).await?;
        }
        let version = state.remembered.version;
        self.replace_log(machine, state).await?;
        let given_up = machine.storage.lost();
        for shard in &given_up {
            // Not earlier: as long as the old log stands, another voter may still bring the rest.
            delete_torn_keys(&*machine.shards, shard, version).await?;
            machine.storage.set_lost(shard, false).await?;
            machine.shards.set_restoring(shard, false);
        }
        Ok(given_up)
    }

    async fn replace_log(&self, machine: &Machine, mut state: Checkpoint) -> io::Result<()> {
        let (mut storage, disk_id, last) = (machine.storage.clone(), machine.storage.disk_id(), state.meta.last_log_id);
        let known_term = storage.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
        // No log gets a term each millisecond, nor an entry each microsecond.
        let micros = self.time.unsigned_abs() / 1_000;
        let term = (micros / 1_000).max(1 + known_term.max(last.map_or(0, |last| last.leader_id.term)));
        let (vote, index) = (Vote::new(term, disk_id), last.next_index().max(micros));
        let member = Member { name: self.name.to_string(), epoch: self.epoch, recovered_in: term };
        let members = Membership::new(vec![BTreeSet::from([disk_id])], BTreeMap::from([(disk_id, member)]));
        // The writes that are given up have lower versions too.
        let written = (Ballot::at(self.time, Slot::default()), KeptReplies::default());
        state.advance(LogId::new(vote.leader_id, index), Some(written), Some(members.map_err(io::Error::other)?));
        storage.save_vote(&vote).await?;
        // Raft drops the entries before a snapshot when it starts.
        machine.install(state).await
    }
}

/// The log may have had only the last changes of a large collection. Nobody could read such a key, and it would keep a backup's value out.
async fn delete_torn_keys(shards: &dyn Shards, shard: &ShardId, version: Ballot) -> io::Result<()> {
    let torn = shards.torn_keys(shard).await?;
    if torn.is_empty() {
        return Ok(());
    }
    tracing::warn!(%shard, keys = torn.len(), "deleting the large collections of which only parts are left");
    delete_missing(shards, shard, (None, None), |key| !torn.contains(key), version).await?;
    shards.sync_shard(shard).await
}

/// Returns the state that the shards have reached, and the voter's entries after that.
async fn fetch_whole_log(
    machine: &Machine,
    voter: &NodeId,
    network: &dyn Network,
) -> io::Result<(Checkpoint, Vec<Entry>)> {
    let (mut writer, mut reader) = network.open(voter).await?.begin(&Opening::WholeLog).await?;
    let (state, mut entries) = (snapshot::receive(machine, &mut writer, &mut reader).await?, Vec::new());
    while let Some(entry) = reader.next().await? {
        entries.push(entry);
    }
    Ok((state, entries))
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
