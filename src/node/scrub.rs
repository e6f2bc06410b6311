//! What a scrub asks of the voters of the Raft log: their rows, and whether they could replace a damaged file.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use outrigger_log::{Compared, Comparison, Row, Voters};
use tokio::sync::watch;

use crate::api::Engine;
use crate::replication::log::{PeerStreams, StoredShards};
use crate::replication::scrubber::{Findings, ScrubPeers, Scrubber};
use crate::store::{RowRepair, RowState, Shard, StoredRow};
use crate::types::{Ballot, Key, NodeId, ShardId};

pub(super) struct LogPeers {
    pub(super) name: NodeId,
    pub(super) voters: watch::Receiver<Voters>,
    pub(super) engine: Arc<Engine>,
    pub(super) shards: Arc<StoredShards>,
    pub(super) network: PeerStreams,
}

impl LogPeers {
    fn comparison(&self) -> Comparison<'_> {
        // New voters may still be catching up.
        let voters = self.voters.borrow().old.clone();
        Comparison { name: &self.name, voters, shards: &*self.shards, network: &self.network }
    }

    fn complete_version(&self, shard: &ShardId, floor: Ballot) -> io::Result<Ballot> {
        let version = self.engine.complete_version(shard).filter(|version| *version >= floor);
        version.ok_or_else(|| io::Error::other("this node's copy is catching up"))
    }
}

#[async_trait]
impl ScrubPeers for LogPeers {
    fn keep_held(&self, shards: &mut Vec<ShardId>) {
        shards.retain(|shard| self.engine.holds(shard));
    }

    async fn can_restore(&self, _: &ShardId) -> bool {
        self.comparison().are_others_healthy().await
    }

    async fn compare(&self, scrubber: &Scrubber, shard: &ShardId, findings: &mut Findings) -> io::Result<bool> {
        let mut after = None;
        loop {
            // While it is held, no other file takes its place.
            let Some(copy) = self.shards.store.find(shard).await.map_err(io::Error::other)? else { return Ok(false) };
            let floor = copy.gc_floor();
            let version = self.complete_version(shard, floor)?;
            let Compared { last, values, bytes, wrong, unclear } =
                self.comparison().next_range(shard, after, version).await?;
            // The voters may have deleted a key later, and dropped its tombstone. Once that is here, the repair leaves the key alone.
            if !wrong.is_empty() {
                self.engine.catch_up_copies().await.map_err(io::Error::other)?;
                self.complete_version(shard, floor)?;
            }
            let cost = scrubber.count_read(&copy, values, bytes);
            let repaired = self.shards.off_thread(move |_| repair(&copy, floor, wrong)).await?;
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
