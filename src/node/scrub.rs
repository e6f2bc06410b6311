//! What a scrub asks of the voters of the Raft log: their rows, and whether they could replace a damaged file.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use outrigger_log::{Compared, Comparison, GroupId, Row};

use super::log_role::Roles;
use crate::api::Engine;
use crate::replication::scrubber::{Findings, ScrubPeers, Scrubber};
use crate::store::{RowRepair, RowState, Shard, StoredRow};
use crate::types::{Ballot, Key, ShardId};

pub(super) struct LogPeers {
    pub(super) roles: Arc<Roles>,
    pub(super) engine: Arc<Engine>,
}

impl LogPeers {
    fn comparison(&self, shard: &ShardId) -> Comparison {
        let (Roles { name, voters, shards, .. }, group) = (&*self.roles, GroupId::of(shard));
        // New voters may still be catching up.
        let voters = voters[group].borrow().old.clone();
        Comparison { name: name.clone(), voters, shards: shards.clone(), network: Box::new(self.roles.network(group)) }
    }

    fn complete_version(&self, shard: &ShardId, floor: Ballot) -> io::Result<Ballot> {
        let version = self.engine.group(shard).complete_version(shard).filter(|version| *version >= floor);
        version.ok_or_else(|| io::Error::other("this node's copy is catching up"))
    }
}

#[async_trait]
impl ScrubPeers for LogPeers {
    fn keep_held(&self, shards: &mut Vec<ShardId>) {
        shards.retain(|shard| self.engine.group(shard).holds(shard));
    }

    async fn can_restore(&self, shard: &ShardId) -> bool {
        self.comparison(shard).are_others_healthy().await
    }

    async fn compare(&self, scrubber: &Scrubber, shard: &ShardId, findings: &mut Findings) -> io::Result<bool> {
        let mut after = None;
        loop {
            // While it is held, no other file takes its place.
            let Some(copy) = self.roles.shards.store.find(shard).await.map_err(io::Error::other)? else {
                return Ok(false);
            };
            let floor = copy.gc_floor();
            let version = self.complete_version(shard, floor)?;
            let Compared { last, values, bytes, wrong, unclear } =
                self.comparison(shard).next_range(shard, after, version).await?;
            // The voters may have deleted a key later, and dropped its tombstone. Once that is here, the repair leaves the key alone.
            if !wrong.is_empty() {
                self.engine.group(shard).catch_up_copies().await.map_err(io::Error::other)?;
                self.complete_version(shard, floor)?;
            }
            let cost = scrubber.count_read(&copy, values, bytes);
            let repaired = self.roles.shards.off_thread(move |_| repair(&copy, floor, wrong)).await?;
            scrubber.report(shard, findings, repaired, unclear);
            if last.is_none() {
                return Ok(true);
            }
            after = last;
            scrubber.limit_rate(cost).await;
        }
    }
}

/// Returns how many of the rows were still as they had been compared, and are replaced. Blocking.
fn repair(
    copy: &Shard,
    floor: Ballot,
    wrong: Vec<(Key, Option<Row>, Option<Row>)>,
) -> Result<u64, crate::store::Error> {
    let stored = |row: Row| StoredRow { upd: row.upd(), ballot: row.version, op: row.op };
    let repair = |(key, own, right): (Key, Option<Row>, Option<Row>)| {
        let seen = RowState::of(&key, own.map(stored).as_ref(), floor);
        copy.repair_row(&RowRepair { key, floor, seen, to: right.map(stored) }).map(u64::from)
    };
    wrong.into_iter().map(repair).sum()
}
