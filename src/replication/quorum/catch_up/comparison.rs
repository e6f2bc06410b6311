//! Compares all shards with one peer's, and fetches from it those that differ (`fetch.rs`).
//!
//! Each node does so for itself, on connecting and when gossiped digests keep differing. The *summary* of a shard, which is one checksum,
//! tells whether it differs. Only the first *pass* over those shards fetches rows. Later passes compare their *digests*, a checksum for
//! each bucket of keys, and find out whether the peer has missed rows too.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::digest_check::check_suspect_digests;
use super::fetch::{Fetched, fetch, fetch_once_loaded};
use super::rows::{RowFetcher, own_digest};
use super::snapshot;
use crate::clock::Clock as _;
use crate::replication::catch_up::{FetchPurpose, Unfinished};
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::Input;
use crate::replication::quorum::copies::FollowMode;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::peer_client::PeerClient;
use crate::replication::repair::{Comparison, ComparisonStatus};
use crate::telemetry;
use crate::timers::COMPARISON_RETRY;
use crate::types::{Ballot, NodeId, ShardId};

/// Pause between two passes of one comparison, so that commits in flight can arrive.
const RECHECK_PAUSE: Duration = Duration::from_millis(300);

/// Compares all shards with `node`, whose slot (its number in the configuration) is `peer`, and fetches the missed rows. Reports to the
/// driver when this node has caught up, and then whether the peer has missed anything. Retries on failure. The task is aborted when the
/// peer disconnects.
pub(in crate::replication::quorum) async fn catch_up(peer: usize, node: NodeId, handles: Handles) {
    let task = tokio::task::id();
    let is_observer = !handles.membership.borrow().has_vote(&node);
    let count_outcome = |outcome| metrics::counter!(telemetry::COMPARISONS, "outcome" => outcome).increment(1);
    // Exports the metric even while no rows differ.
    metrics::counter!(telemetry::COMPARED_ROWS).increment(0);
    loop {
        let permit = if is_observer { handles.observer_comparisons.acquire().await.ok() } else { None };
        let began = handles.clock.monotonic();
        let purpose = || match !is_observer && handles.is_catching_up.load(Ordering::Relaxed) {
            true => FetchPurpose::CatchUp,
            false => FetchPurpose::Routine,
        };
        let compared = Comparer::new(&node, &handles, purpose).compare(async |rows| {
            let took = handles.clock.monotonic().saturating_sub(began);
            metrics::histogram!(telemetry::COMPARISON_SECONDS).record(took.as_secs_f64());
            // The send fails only during shutdown.
            let _ = handles.inputs.send(Input::CaughtUp { peer, task, rows }).await;
        });
        match compared.await {
            Ok(same) => {
                count_outcome(if same { "same" } else { "different" });
                let _ = handles.inputs.send(Input::ComparisonEnded { peer, task, same }).await;
                return;
            }
            Err(
                HelperError::PeerIsLoading
                | HelperError::CopyGivenUp
                | HelperError::Unfinished(Unfinished::PeerIsBehind),
            ) => {}
            Err(error) => {
                count_outcome("failed");
                tracing::warn!(peer = %node, %error, "comparing rows failed; it is tried again");
            }
        }
        drop(permit);
        tokio::time::sleep(COMPARISON_RETRY).await;
    }
}

/// Fetches all that `peer` has of the selected shards.
pub(in crate::replication::quorum) async fn fetch_all(
    handles: &Handles,
    peer: &NodeId,
    is_selected: impl Fn(&ShardId) -> bool,
) -> Result<(), HelperError> {
    let mut comparer = Comparer::new(peer, handles, || FetchPurpose::Transfer);
    let shards = comparer.differing_shards(is_selected).await?;
    comparer.fetch_shards(shards).await.map(drop)
}

/// During a change of voters, fetches from a peer that was a voter before the change. `slot` is the peer's slot, and `epoch` the joint
/// epoch. Gets all rows of the selected shards that the peer had stored, or voted for, when it entered that epoch.
///
/// Returns the peer's ceiling: the highest ballot that it may have promised.
pub(in crate::replication::quorum) async fn fetch_from_old_voter(
    handles: &Handles,
    node: &NodeId,
    epoch: u64,
    slot: usize,
    is_selected: impl Fn(&ShardId) -> bool,
) -> Result<Ballot, HelperError> {
    let peer = PeerClient::new(node, handles);
    peer.await_old_votes(epoch, slot).await?;
    fetch_all(handles, node, &is_selected).await?;
    // Suppose that a row has ballot 5 here, and was chosen again at ballot 9 with the same version. An undecided vote at ballot 7
    // would wrongly outrank the local row. So fetch the higher ballots too.
    for shard in peer.shards().await?.into_keys().filter(is_selected) {
        RowFetcher::new(&peer, handles, &shard).fetch_higher_ballots().await?;
    }
    // Ask again, for the ceiling. This fails if the peer has lost its slot meanwhile: a new disk would have had nothing to send.
    peer.await_old_votes(epoch, slot).await
}

/// One comparison with one peer.
struct Comparer<'a, P> {
    peer: PeerClient<'a>,
    handles: &'a Handles,
    /// Asked for each shard, because the node may catch up, or fall behind, in between.
    purpose: P,
    comparison: Comparison,
    fetched_rows: u64,
    /// The first problem with a single shard in the pass under way.
    first_error: Option<HelperError>,
}

impl<'a, P: Fn() -> FetchPurpose> Comparer<'a, P> {
    fn new(node: &'a NodeId, handles: &'a Handles, purpose: P) -> Self {
        Self {
            peer: PeerClient::new(node, handles),
            handles,
            purpose,
            comparison: Comparison::default(),
            fetched_rows: 0,
            first_error: None,
        }
    }

    /// Returns true if both nodes turn out to hold the same rows. Calls `on_caught_up` with the number of fetched rows once
    /// this node has everything that the peer had at the start.
    async fn compare(mut self, on_caught_up: impl AsyncFnOnce(u64)) -> Result<bool, HelperError> {
        // Subscribe first to the shards that this node uses but does not replicate, so that no commit after the comparison is missed.
        self.peer.follow(&self.handles.followed_shards(), FollowMode::Replace).await?;
        // Only shards that both nodes hold are compared.
        let differing = {
            let holders = self.handles.shard_holders();
            self.differing_shards(|shard| holders.is_held_here(shard) && holders.is_held_by(self.peer.node, shard))
                .await?
        };
        let mut next = self.fetch_shards(differing).await?;
        on_caught_up(self.fetched_rows).await;
        while next == ComparisonStatus::Again {
            tokio::time::sleep(RECHECK_PAUSE).await;
            next = self.recheck_shards().await?;
        }
        // Shards that still differ may have a wrong digest here.
        if next == ComparisonStatus::Different {
            check_suspect_digests(self.handles, self.comparison.shards()).await;
        }
        Ok(next == ComparisonStatus::Same)
    }

    /// The selected shards whose summaries differ between the two nodes, or whose GC floor is higher on the peer.
    async fn differing_shards(&self, is_selected: impl Fn(&ShardId) -> bool) -> Result<Vec<ShardId>, HelperError> {
        let mut theirs = self.peer.shards().await?;
        let store = self.handles.store.clone();
        let mut mine = blocking(move || store.summaries()).await?;
        theirs.retain(|shard, _| is_selected(shard));
        // A snapshot's rows count only once they are synced.
        mine.retain(|shard, _| is_selected(shard) && !snapshot::is_unsynced(self.handles, shard));
        Ok(Comparison::begin(&mine, &theirs))
    }

    /// The first pass. Shards that the peer is loading come last, so that the others need not wait for them.
    async fn fetch_shards(&mut self, shards: Vec<ShardId>) -> Result<ComparisonStatus, HelperError> {
        let mut being_loaded = Vec::new();
        for shard in shards {
            match fetch(self.handles, self.peer.node, &shard, (self.purpose)()).await {
                Err(HelperError::PeerIsLoading) => being_loaded.push(shard),
                fetched => self.note_fetched(&shard, fetched)?,
            }
        }
        for shard in being_loaded {
            let fetched = fetch_once_loaded(self.handles, self.peer.node, &shard, &self.purpose).await;
            self.note_fetched(&shard, fetched)?;
        }
        self.end_pass()
    }

    fn note_fetched(&mut self, shard: &ShardId, fetched: Result<Fetched, HelperError>) -> Result<(), HelperError> {
        let Fetched { rows, differing, .. } = match fetched {
            Ok(fetched) => fetched,
            Err(error) => return self.put_off(error),
        };
        self.fetched_rows += rows;
        self.comparison.note_differing(shard, differing);
        Ok(())
    }

    /// A later pass, over the shards that have differed so far.
    async fn recheck_shards(&mut self) -> Result<ComparisonStatus, HelperError> {
        for shard in self.comparison.shards() {
            self.recheck(&shard).await.or_else(|error| self.put_off(error))?;
        }
        self.end_pass()
    }

    /// Keeps a problem with one file, on either node, for the end of the pass, so that other shards catch up. Returns any other error.
    fn put_off(&mut self, error: HelperError) -> Result<(), HelperError> {
        match error {
            HelperError::Store(_)
            | HelperError::Peer(_)
            | HelperError::RowsNotStored
            | HelperError::Unfinished(Unfinished::FileReplaced | Unfinished::PeerIsBehind)
            | HelperError::PeerIsLoading => self.first_error.get_or_insert(error),
            _ => return Err(error),
        };
        Ok(())
    }

    /// Returns whether the nodes are the same, differ, or need another pass.
    fn end_pass(&mut self) -> Result<ComparisonStatus, HelperError> {
        self.first_error.take().map_or_else(|| Ok(self.comparison.end_pass()), Err)
    }

    /// Records which buckets of one shard still differ, and fetches nothing.
    async fn recheck(&mut self, shard: &ShardId) -> Result<(), HelperError> {
        let mine_before = own_digest(self.handles, shard).await?;
        let theirs = self.peer.ask_digest(&PeerMessage::Digest(shard.clone())).await?;
        let mine = own_digest(self.handles, shard).await?;
        self.comparison.buckets(shard, &mine, &theirs);
        // Ignore the buckets that changed here while the peer was asked: they are being written, so their difference proves nothing.
        self.comparison.ignore_changed_buckets(shard, &mine_before.differing(&mine));
        Ok(())
    }
}
