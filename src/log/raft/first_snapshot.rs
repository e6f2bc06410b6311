//! Begins a log on shards that have rows already. All voters that have those rows write the same snapshot, and the others are sent it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::sync::Arc;

use openraft::storage::RaftLogStorage;
use outrigger_protocol::clock::Clock;
use outrigger_types::{Ballot, NodeId};
use serde::{Deserialize, Serialize};

use super::machine::Machine;
use super::membership::FIRST_SNAPSHOT_INDEX;
use super::storage::Storage;
use super::types::{Checkpoint, LogId, Member, Membership, Vote};
use crate::journal::GroupJournal;
use crate::kept::KeptReplies;
use crate::shards::Shards;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct FirstSnapshot {
    /// Each with its disk, if that is known.
    pub(crate) voters: BTreeMap<NodeId, Option<u64>>,
    /// That of the configuration which has made them the voters.
    pub(crate) epoch: u64,
    /// No row has a later one.
    pub(crate) version: Ballot,
}

/// Holds the place of a voter whose disk is not known. It is replaced like a lost one.
fn absent_disk(name: &NodeId, epoch: u64) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((name.as_str(), epoch))
}

impl FirstSnapshot {
    /// Syncs the shards first. No replica has run on that journal yet.
    pub(crate) async fn write(
        self,
        journal: GroupJournal,
        shards: Arc<dyn Shards>,
        clock: Arc<dyn Clock>,
    ) -> io::Result<()> {
        let Self { voters, epoch, version } = self;
        let member = |(name, disk): (NodeId, Option<u64>)| {
            (
                disk.unwrap_or_else(|| absent_disk(&name, epoch)),
                Member { name: name.to_string(), epoch, recovered_in: 0 },
            )
        };
        let disks: BTreeMap<_, _> = voters.into_iter().map(member).collect();
        let members = Membership::new(vec![disks.keys().copied().collect()], disks).map_err(io::Error::other)?;
        // No voter has led in this term.
        let (vote, mut state) = (Vote::new(1, 0), Checkpoint::default());
        state.advance(
            LogId::new(vote.leader_id, FIRST_SNAPSHOT_INDEX),
            Some((version, KeptReplies::default())),
            Some(members),
        );
        let mut storage = Storage::open_unbounded(journal)?;
        let machine = Machine::new(shards, storage.clone(), clock);
        let written = async {
            storage.save_vote(&vote).await?;
            machine.install(state).await
        }
        .await;
        storage.close_after(async {}).await;
        written
    }
}
