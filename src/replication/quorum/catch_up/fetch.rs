//! Carries out the steps of a [`ShardFetch`], which brings this node's copy of one shard up to one peer's (rule 24 of docs/protocol.md).

use std::sync::Arc;
use std::time::Duration;

use super::recent;
use super::rows::RowFetcher;
use super::{disputes, snapshot};
use crate::replication::catch_up::{
    Compared, CopyMark, FetchEnd, FetchPurpose, FetchStep, Priority, ShardFetch, Situation,
};
use crate::replication::peer_protocol::ChangesRequest;
use crate::replication::quorum::garbage::floors;
use crate::replication::quorum::handles::{Handles, HelperError};
use crate::replication::quorum::peer_client::PeerClient;
use crate::store::Shard;
use crate::store::digest::Buckets;
use crate::types::{NodeId, ShardId};

/// The pause before a peer that loads a snapshot is asked again.
const LOADING_PAUSE: Duration = Duration::from_millis(300);

/// The result of a fetch.
#[derive(Debug, Default)]
pub(in crate::replication::quorum) struct Fetched {
    pub(super) rows: u64,
    /// The buckets in which the peer may lack rows.
    pub(super) differing: Buckets,
    /// The epoch in which the peer has settled its votes.
    pub(super) settled_in_epoch: u64,
}

/// Gives this node's copy of `shard` all that `peer` has now. Fails if the peer is loading a snapshot.
pub(in crate::replication::quorum) async fn fetch(
    handles: &Handles,
    peer: &NodeId,
    shard: &ShardId,
    purpose: FetchPurpose,
) -> Result<Fetched, HelperError> {
    let (mut fetched, mut priority) = (Fetched::default(), purpose.priority());
    let FetchEnd { differing, disputed } = loop {
        let (peer, copy) = (PeerClient::new(peer, handles), handles.store.shard(shard));
        match Box::pin(Steps { handles, peer, copy, purpose, priority, fetched: &mut fetched }.run()).await {
            Err(HelperError::GaveWay) => tracing::debug!(%shard, ?purpose, "a fetch gives way to another"),
            ended => break ended?,
        }
        priority = priority.after_giving_way();
    };
    if !disputed.is_empty() {
        disputes::follow_majority(handles, shard, disputed).await?;
    }
    Ok(Fetched { differing, ..fetched })
}

/// Like [`fetch`], but waits for a peer that is loading a snapshot, for as long as anything waits for the fetch.
pub(super) async fn fetch_once_loaded(
    handles: &Handles,
    peer: &NodeId,
    shard: &ShardId,
    purpose: impl Fn() -> FetchPurpose,
) -> Result<Fetched, HelperError> {
    loop {
        match fetch(handles, peer, shard, purpose()).await {
            Err(HelperError::PeerIsLoading) if purpose().priority() > Priority::Background => {
                tokio::time::sleep(LOADING_PAUSE).await;
            }
            ended => return ended,
        }
    }
}

/// One run of a fetch, up to its end or until it gives way.
struct Steps<'a> {
    handles: &'a Handles,
    /// It holds the shard's turn, once the fetch has that.
    peer: PeerClient<'a>,
    /// This handle opens no file. It keeps the shard's state in memory, and so its file's id.
    copy: Shard,
    purpose: FetchPurpose,
    priority: Priority,
    fetched: &'a mut Fetched,
}

impl Steps<'_> {
    async fn run(mut self) -> Result<FetchEnd, HelperError> {
        let (mut fetch, mut step) = ShardFetch::begin(self.purpose, self.situation());
        loop {
            match step {
                FetchStep::End(end) => return Ok(end?),
                FetchStep::AwaitTurn(_) => self.peer.turn = None,
                _ => {}
            }
            step = match self.peer.turn.clone() {
                None => self.take(&mut fetch, step).await?,
                Some(turn) => tokio::select! {
                    biased;
                    next = self.take(&mut fetch, step) => next?,
                    () = turn.preempted() => return Err(HelperError::GaveWay),
                },
            };
        }
    }

    fn situation(&self) -> Situation {
        let (holders, shard) = (self.handles.shard_holders(), self.copy.id());
        Situation {
            file: self.copy.file_id(),
            is_filling: !shard.is_system() && (holders.is_new_here(shard) || self.handles.store.is_missing_rows(shard)),
            is_peer_replica: holders.is_replicated_by(self.peer.node, shard),
        }
    }

    /// Carries out one step, and returns the next.
    async fn take(&mut self, fetch: &mut ShardFetch, step: FetchStep) -> Result<FetchStep, HelperError> {
        let (handles, peer, shard) = (self.handles, &self.peer, self.copy.id());
        let mut rows = RowFetcher::new(peer, handles, shard);
        let next = match step {
            FetchStep::AwaitTurn(work) => {
                let (turn, has_waited) = handles.turns.take(shard, work, self.priority).await;
                self.peer.turn = Some(Arc::new(turn));
                return Ok(fetch.on_turn(has_waited));
            }
            FetchStep::ProbeSnapshot => fetch.on_snapshot_probed(snapshot::is_due(peer, handles, &self.copy).await?),
            FetchStep::LoadSnapshot => {
                self.fetched.rows += snapshot::load_if_due(peer, handles, &self.copy).await?;
                fetch.on_snapshot_loaded()
            }
            FetchStep::Compare { depth, buckets, settle } => {
                let since = self.copy.summary_in_memory().filter(|_| buckets.is_none());
                let request = ChangesRequest { shard: shard.clone(), settle, since, depth, buckets };
                let (head, difference) = recent::compare(peer, handles, request).await?;
                if settle {
                    self.fetched.settled_in_epoch = head.epoch;
                }
                let (is_all, is_peer_behind, own) = (head.is_all, head.is_behind, self.own_mark().await?);
                fetch.on_compared(Compared { difference, is_all, is_peer_behind, peer: head.mark(), own })
            }
            FetchStep::FetchRows(missed) => fetch.on_rows_fetched(rows.fetch_listed(missed).await?),
            FetchStep::ListNewer(buckets) => fetch.on_newer_listed(rows.fetch_newer_in(buckets).await?),
            FetchStep::CheckDurability => {
                fetch.on_durability_checked(!self.copy.has_unsynced_snapshot(), self.copy.file_id())
            }
            FetchStep::SyncSnapshot => {
                snapshot::sync(handles, &self.copy).await?;
                fetch.on_synced(self.copy.file_id())
            }
            FetchStep::FetchRaisedBallots => {
                rows.fetch_higher_ballots().await?;
                fetch.on_ballots_fetched()
            }
            FetchStep::Confirm => fetch.on_confirmed(recent::copy_mark(peer, shard).await?, self.own_mark().await?),
            FetchStep::MarkOldRows(floor) => fetch.on_marked(floor, self.copy.mark_old_rows(floor)),
            FetchStep::ListDeleted { buckets, floor } => {
                fetch.on_deleted_listed(rows.find_deleted(buckets, floor).await?)
            }
            FetchStep::DropVotes(floor) => {
                floors::drop_votes(handles, shard, floor).await?;
                fetch.on_votes_dropped()
            }
            FetchStep::AdoptFloor { floor, deleted, mark } => {
                fetch.on_adopted(floors::adopt(handles, shard, floor, deleted, mark).await?)
            }
            end @ FetchStep::End(_) => end,
        };
        self.fetched.rows += rows.fetched();
        Ok(next)
    }

    async fn own_mark(&self) -> Result<CopyMark, HelperError> {
        let floor = floors::own_floor(self.handles, self.copy.id()).await?;
        Ok(CopyMark { file: Some(self.copy.file_id()), floor })
    }
}
