//! Compares this node's rows with one peer's, and fetches those that are newer there.
//!
//! Each node does so for itself, on connecting and when gossiped digests keep differing. A comparison narrows down in four steps:
//!
//! 1. the *summary* of each shard, which is one checksum;
//! 2. ever more of the recent changes of a shard that differs, at last with its *digest*, which is a checksum for each bucket of keys. An
//!    older peer sends only the digest;
//! 3. the *pairs*, key and version, of the buckets whose difference is still unexplained. Only this step reads the whole shard;
//! 4. the newer rows. The driver *installs* them: they go through the journal like any chosen record.
//!
//! Only the first *pass* over the shards fetches rows. Later passes compare digests, and find out whether the peer has missed rows too.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedMutexGuard, oneshot, watch};

use super::digest_check::check_suspect_digests;
use super::listing::DifferingPairs;
use super::recent::{self, ChangesRequest, LISTED_ROWS_MAX};
use super::snapshot;
use crate::clock::Clock as _;
use crate::replication::quorum::Input;
use crate::replication::quorum::copies::FollowMode;
use crate::replication::quorum::garbage::floors;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::peer_client::PeerClient;
use crate::replication::register::{Address, Record};
use crate::replication::repair::{Comparison, ComparisonStatus, KEYS_PER_REQUEST_MAX, split_into_requests};
use crate::replication::wire::{Answer, Request};
use crate::store::compare::{PAIRS_PER_SCAN_MAX, ScanPosition, VERSION_BYTES, Versions};
use crate::store::digest::{Buckets, Digest};
use crate::store::update::Op;
use crate::store::{self, Shard, should_fetch, was_collected_by_peer};
use crate::telemetry;
use crate::types::{Ballot, Key, NodeId, ShardId};

/// How long after a failed comparison the next is tried.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Pause between two passes of one comparison, so that commits in flight can arrive. Also before a peer that loads a snapshot is asked again.
const RECHECK_PAUSE: Duration = Duration::from_millis(300);
/// Timeout for the fetch lock, which keeps comparisons with different peers from fetching the same rows.
const FETCH_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a caught-up node lets a newly connected peer compare first, since that peer's rows are probably the older ones.
const NEW_PEER_HEAD_START: Duration = Duration::from_millis(300);
/// The most local rows that `adopt_floor` removes because the peer has deleted and garbage-collected them. With more, it fails.
const DELETED_KEYS_MAX: usize = 1 << 20;
/// Maximum number of fetched chunks that are not durable yet.
const INSTALLS_MAX: usize = 4;
/// How many of its last changes a peer is asked for, until they explain the difference.
const DEPTHS: [usize; 5] = [256, SHALLOW_DEPTH_MAX, 2 * SHALLOW_DEPTH_MAX, 32_768, LISTED_ROWS_MAX];
/// Up to this depth, which covers commits in flight, one checksum is compared. Beyond it digests are, which wait for the files' writers.
const SHALLOW_DEPTH_MAX: usize = 4_096;
/// How long recently changed rows wait for another fetch that may bring them. That one's peer may have died.
const OTHER_FETCH_WAIT: Duration = Duration::from_millis(250);

/// Compares all shards with `node`, whose slot (its number in the configuration) is `peer`, and fetches the missed rows. Reports to the
/// driver when this node has caught up, and then whether the peer has missed anything. A node that `is_caught_up` with a quorum starts
/// after a delay, and waits while a voter catches up. Retries on failure. The task is aborted when the peer disconnects.
pub(in crate::replication::quorum) async fn catch_up(peer: usize, node: NodeId, handles: Handles, is_caught_up: bool) {
    let task = tokio::task::id();
    if is_caught_up {
        tokio::time::sleep(NEW_PEER_HEAD_START).await;
    }
    // An observer seldom has anything new. It gets a separate fetch lock, so that a fleet of them cannot delay comparisons with voters.
    let is_observer = !handles.membership.borrow().has_vote(&node);
    let handles = if is_observer { handles.with_own_fetch_lock() } else { handles };
    let count_outcome = |outcome| metrics::counter!(telemetry::COMPARISONS, "outcome" => outcome).increment(1);
    loop {
        let permit = if is_observer { handles.observer_comparisons.acquire().await.ok() } else { None };
        let began = handles.clock.monotonic();
        let mut fetcher = RowFetcher { can_wait: is_caught_up && !is_observer, ..RowFetcher::new(&node, &handles) };
        let compared = fetcher.compare(async |rows| {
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
            Err(HelperError::PeerIsLoading | HelperError::CopyGivenUp) => {}
            Err(error) => {
                count_outcome("failed");
                tracing::warn!(peer = %node, %error, "comparing rows failed; it is tried again");
            }
        }
        drop(permit);
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// What is left to do after the rows that a peer changed recently were fetched.
struct Remaining {
    /// The buckets in which further rows may be newer on the peer.
    unexplained: Buckets,
    /// The buckets in which the peer lacks rows.
    ahead: Buckets,
    /// The peer's GC floor at its first answer, if that is above this node's.
    higher_floor: Option<Ballot>,
}

impl Remaining {
    fn is_nothing(&self) -> bool {
        self.unexplained.is_empty() && self.higher_floor.is_none()
    }
}

/// Fetches rows from one peer.
pub(in crate::replication::quorum) struct RowFetcher<'a> {
    peer: PeerClient<'a>,
    handles: &'a Handles,
    fetched_rows: u64,
    /// See [`ChangesRequest::can_wait`].
    can_wait: bool,
    /// The epoch in which the peer has settled its votes. An older peer does not tell.
    pub(super) settled_in_epoch: u64,
    /// One receiver for each fetched chunk that is not durable yet.
    installing: VecDeque<oneshot::Receiver<()>>,
}

impl<'a> RowFetcher<'a> {
    pub(in crate::replication::quorum) fn new(node: &'a NodeId, handles: &'a Handles) -> Self {
        // Exports the metric even while no rows differ.
        metrics::counter!(telemetry::COMPARED_ROWS).increment(0);
        Self {
            peer: PeerClient::new(node, handles),
            handles,
            fetched_rows: 0,
            can_wait: false,
            settled_in_epoch: 0,
            installing: VecDeque::new(),
        }
    }

    /// Returns true if both nodes turn out to hold the same rows. Calls `on_caught_up` with the number of fetched rows once
    /// this node has everything that the peer had at the start.
    async fn compare(&mut self, on_caught_up: impl AsyncFnOnce(u64)) -> Result<bool, HelperError> {
        // Subscribe first to the shards that this node uses but does not replicate, so that no commit after the comparison is missed.
        self.peer.follow(&self.handles.followed_shards(), FollowMode::Replace).await?;
        let mut comparison = Comparison::default();
        // Only shards that both nodes hold are compared.
        let differing = {
            let holders = self.handles.shard_holders();
            self.differing_shards(|shard| holders.is_held_here(shard) && holders.is_held_by(self.peer.node, shard))
                .await?
        };
        let mut next = self.run_pass(&mut comparison, differing).await?;
        on_caught_up(self.fetched_rows).await;
        while next == ComparisonStatus::Again {
            tokio::time::sleep(RECHECK_PAUSE).await;
            let shards = comparison.shards();
            next = self.run_pass(&mut comparison, shards).await?;
        }
        // Shards that still differ may have a wrong digest here.
        if next == ComparisonStatus::Different {
            check_suspect_digests(self.handles, comparison.shards()).await;
        }
        Ok(next == ComparisonStatus::Same)
    }

    /// Fetches all rows of `shard` that are newer on the peer. The peer first settles its open votes, so that those are included.
    pub(super) async fn catch_up_shard(&mut self, shard: &ShardId) -> Result<(), HelperError> {
        loop {
            match self.try_catch_up_shard(shard).await {
                Err(HelperError::PeerIsLoading) => tokio::time::sleep(RECHECK_PAUSE).await,
                ended => return ended,
            }
        }
    }

    async fn try_catch_up_shard(&mut self, shard: &ShardId) -> Result<(), HelperError> {
        self.fetched_rows += snapshot::load_if_due(&self.peer, self.handles, shard).await?;
        if !self.peer.lists_changes() {
            self.peer.send_acked(&Request::Settle(shard.clone())).await?;
        } else if self.fetch_recent(shard, true, SHALLOW_DEPTH_MAX).await?.is_nothing() {
            return Ok(());
        }
        let _lock = self.lock_fetches().await;
        self.fetch_newer(&mut Comparison::default(), shard).await
    }

    /// Like `catch_up_shard`, but fails rather than read the whole shard.
    pub(in crate::replication::quorum) async fn catch_up_by_changes(
        &mut self,
        shard: &ShardId,
    ) -> Result<(), HelperError> {
        let remaining = self.fetch_recent(shard, true, LISTED_ROWS_MAX).await?;
        if remaining.is_nothing() { Ok(()) } else { Err(HelperError::Unexplained) }
    }

    /// During a change of voters, fetches from a peer that was a voter before the change. `slot` is the peer's slot, and `epoch` the joint
    /// epoch. Gets all rows of the selected shards that the peer had stored, or voted for, when it entered that epoch.
    ///
    /// Returns the peer's ceiling: the highest ballot that it may have promised.
    pub(in crate::replication::quorum) async fn fetch_from_old_voter(
        &mut self,
        epoch: u64,
        slot: usize,
        is_selected: impl Fn(&ShardId) -> bool,
    ) -> Result<Ballot, HelperError> {
        self.peer.await_old_votes(epoch, slot).await?;
        self.fetch_all(&is_selected).await?;
        // Suppose that a row has ballot 5 here, and was chosen again at ballot 9 with the same version. An undecided vote at ballot 7
        // would wrongly outrank the local row. So fetch the higher ballots too.
        for shard in self.peer.shards().await?.into_keys().filter(is_selected) {
            self.fetch_higher_ballots(&shard).await?;
        }
        // Ask again, for the ceiling. This fails if the peer has lost its slot meanwhile: a new disk would have had nothing to send.
        self.peer.await_old_votes(epoch, slot).await
    }

    /// Fetches the rows that were chosen again at a higher ballot but kept their version. Digests do not show that difference.
    pub(super) async fn fetch_higher_ballots(&mut self, shard: &ShardId) -> Result<(), HelperError> {
        let mut answers = self.peer.list_higher_ballots(shard).await?;
        while let Some(pairs) = answers.next_pairs().await? {
            let copy = self.handles.store.get(shard).await?;
            let find_outdated = move || {
                let mut outdated = Vec::new();
                for (key, ballot) in pairs {
                    if copy.stored(&key)?.map_or_else(|| copy.gc_floor(), |row| row.ballot) < ballot {
                        outdated.push(key);
                    }
                }
                Ok(outdated)
            };
            for keys in split_into_requests(blocking(find_outdated).await?) {
                self.fetch(shard, keys).await?;
            }
        }
        self.wait_installed(0).await
    }

    /// Fetches all rows of the selected shards that are newer on the peer.
    pub(in crate::replication::quorum) async fn fetch_all(
        &mut self,
        is_selected: impl Fn(&ShardId) -> bool,
    ) -> Result<(), HelperError> {
        let shards = self.differing_shards(is_selected).await?;
        self.run_pass(&mut Comparison::default(), shards).await.map(drop)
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

    /// Runs one pass of the comparison over these shards. Returns whether the nodes are the same, differ, or need another pass.
    async fn run_pass(
        &mut self,
        comparison: &mut Comparison,
        shards: Vec<ShardId>,
    ) -> Result<ComparisonStatus, HelperError> {
        let mut first_error = Ok(());
        let mut waiting: VecDeque<_> = shards.into_iter().map(|shard| (shard, false)).collect();
        while let Some((shard, was_put_off)) = waiting.pop_front() {
            let compared = if comparison.is_first_pass() {
                self.load_and_fetch_newer(comparison, &shard).await
            } else {
                self.recheck(comparison, &shard).await
            };
            match compared {
                // A comparison with an observer ends instead, which frees its permit.
                Err(HelperError::PeerIsLoading) if self.handles.membership.borrow().has_vote(self.peer.node) => {
                    // By then all other shards have had their first try.
                    if was_put_off {
                        tokio::time::sleep(RECHECK_PAUSE).await;
                    }
                    waiting.push_back((shard, true));
                }
                // A problem with one file, on either node, must not keep other shards from catching up.
                Err(
                    error @ (HelperError::Store(_)
                    | HelperError::Peer(_)
                    | HelperError::RowsNotStored
                    | HelperError::PeerIsLoading),
                ) => {
                    self.installing.clear();
                    first_error = first_error.and(Err(error));
                }
                compared => compared?,
            }
        }
        first_error?;
        Ok(comparison.end_pass())
    }

    /// A later pass over one shard: records in `comparison` which buckets still differ, and fetches nothing.
    async fn recheck(&self, comparison: &mut Comparison, shard: &ShardId) -> Result<(), HelperError> {
        let _lock = self.lock_fetches().await;
        let mine_before = own_digest(self.handles, shard).await?;
        let theirs = self.peer.ask_digest(&Request::Digest(shard.clone())).await?;
        let mine = own_digest(self.handles, shard).await?;
        comparison.buckets(shard, &mine, &theirs);
        // Ignore the buckets that changed here while the peer was asked: they are being written, so their difference proves nothing.
        let changed_meanwhile = mine_before.differing(&mine);
        comparison.ignore_changed_buckets(shard, &changed_meanwhile);
        Ok(())
    }

    async fn load_and_fetch_newer(&mut self, comparison: &mut Comparison, shard: &ShardId) -> Result<(), HelperError> {
        self.fetched_rows += snapshot::load_if_due(&self.peer, self.handles, shard).await?;
        let _lock = self.lock_fetches().await;
        self.fetch_newer(comparison, shard).await
    }

    /// The first pass over one shard: records in `comparison` which buckets differ, and fetches the peer's newer rows in them.
    async fn fetch_newer(&mut self, comparison: &mut Comparison, shard: &ShardId) -> Result<(), HelperError> {
        if !self.peer.lists_changes() {
            let theirs = self.peer.ask_digest(&Request::Digest(shard.clone())).await?;
            let mine = own_digest(self.handles, shard).await?;
            let higher_floor = Some(theirs.floor()).filter(|floor| *floor > mine.floor());
            return self.fetch_buckets(shard, comparison.buckets(shard, &mine, &theirs), higher_floor).await;
        }
        let _urgent = (!self.can_wait).then(|| FetchGuard::begin(&self.handles.urgent_comparisons, shard));
        loop {
            let mut remaining = self.fetch_recent(shard, false, LISTED_ROWS_MAX).await?;
            // Another fetch has begun meanwhile. Its rows may leave nothing for which all keys would have to be read.
            if !remaining.unexplained.is_empty() && self.handles.shards_being_fetched.borrow().contains(shard) {
                remaining = self.fetch_recent(shard, false, LISTED_ROWS_MAX).await?;
            }
            let Remaining { unexplained, ahead, higher_floor } = remaining;
            comparison.note_differing(shard, ahead.or(&unexplained));
            self.fetch_buckets(shard, unexplained, higher_floor).await?;
            // Tombstones are compared only once the floors are equal.
            if higher_floor.is_none() {
                return Ok(());
            }
        }
    }

    /// Fetches the newer rows among the peer's last changes, going back as far as needed, up to `depth_max`.
    async fn fetch_recent(
        &mut self,
        shard: &ShardId,
        settle: bool,
        depth_max: usize,
    ) -> Result<Remaining, HelperError> {
        let (mut unexplained, mut ahead) = (Buckets::all(), Buckets::default());
        let (mut peer_floor, mut is_all) = (None, false);
        for depth in DEPTHS.into_iter().filter(|depth| *depth <= depth_max) {
            // If the peer knows no earlier changes, the last depth may still find that this node has some which the peer lacks.
            if unexplained.is_empty() || (is_all && depth < LISTED_ROWS_MAX) {
                continue;
            }
            let buckets = (depth > SHALLOW_DEPTH_MAX).then_some(unexplained);
            if buckets.is_some() {
                wait_for_fetches(self.handles, Some(shard)).await;
            }
            let is_first = peer_floor.is_none();
            let since =
                self.handles.store.loaded_shard(shard).filter(|_| is_first).and_then(|copy| copy.summary_in_memory());
            let request = ChangesRequest {
                shard: shard.clone(),
                settle: settle && is_first,
                since,
                depth,
                buckets,
                can_wait: self.can_wait,
            };
            let compared = recent::compare(&self.peer, self.handles, request).await?;
            if settle && is_first {
                self.settled_in_epoch = compared.peer_epoch;
            }
            peer_floor.get_or_insert(compared.peer_floor);
            self.fetch_listed(shard, compared.difference.missed).await?;
            (unexplained, ahead, is_all) =
                (compared.difference.unexplained, ahead.or(&compared.difference.ahead), compared.is_all);
        }
        snapshot::sync(self.handles, shard).await?;
        let own_floor = self.handles.store.find(shard).await?.map_or(Ballot::ZERO, |copy| copy.gc_floor());
        Ok(Remaining { unexplained, ahead, higher_floor: peer_floor.filter(|floor| *floor > own_floor) })
    }

    /// Fetches the rows of those keys that are not here in these versions by now, and waits until they are durable.
    async fn fetch_listed(&mut self, shard: &ShardId, missed: Vec<(Key, Ballot)>) -> Result<(), HelperError> {
        if missed.is_empty() {
            return Ok(());
        }
        let _ = tokio::time::timeout(OTHER_FETCH_WAIT, wait_for_fetches(self.handles, Some(shard))).await;
        let _fetching = FetchGuard::begin(&self.handles.shards_being_fetched, shard);
        let copy = self.handles.store.get(shard).await?;
        let missed = blocking(move || missed_keys(&copy, missed)).await?;
        for keys in split_into_requests(missed.keys) {
            self.fetch(shard, keys).await?;
        }
        self.wait_installed(0).await
    }

    /// Fetches the peer's newer rows in these buckets. A peer with a higher GC floor has dropped tombstones, so some deletions cannot be
    /// fetched as rows.
    async fn fetch_buckets(
        &mut self,
        shard: &ShardId,
        buckets: Buckets,
        higher_floor: Option<Ballot>,
    ) -> Result<(), HelperError> {
        if buckets.is_empty() && higher_floor.is_none() {
            return snapshot::sync(self.handles, shard).await;
        }
        // Some fetches do not share the fetch lock. Wait for those of this shard, so that the same rows are not fetched twice.
        wait_for_fetches(self.handles, Some(shard)).await;
        let _fetching = FetchGuard::begin(&self.handles.shards_being_fetched, shard);
        // Open the shard only now, so that merely asking for a shard that no node stores does not create it.
        let copy = self.handles.store.get(shard).await?;
        if !buckets.is_empty() {
            tracing::debug!(%shard, peer = %self.peer.node, buckets = buckets.len(), "all keys are read to compare them");
            self.fetch_missed(&copy, shard, buckets.clone()).await?;
        }
        // Wait until every fetched chunk is durable. Only then may the floor be adopted.
        self.wait_installed(0).await?;
        if let Some(floor) = higher_floor {
            self.adopt_floor(copy, floor, buckets).await?;
        }
        snapshot::sync(self.handles, shard).await
    }

    /// Adopts the peer's GC floor, below which the peer has garbage-collected its tombstones. Call it after all newer rows
    /// have been fetched. A local row up to the floor that the peer lacks (it lies in one of these buckets) was deleted
    /// while this node was away, and is removed. This gives a new replica the floor before it votes, updates a replica that
    /// missed a collection, and keeps a stale copy from resurrecting rows.
    async fn adopt_floor(&mut self, copy: Arc<Shard>, floor: Ballot, buckets: Buckets) -> Result<(), HelperError> {
        let (mut deleted_keys, mut remaining) = (Vec::new(), buckets);
        while !remaining.is_empty() {
            // The peer's versions may not fit into memory at once. The buckets that do not fit remain for the next iteration.
            let theirs = self.peer_versions(copy.id(), &remaining).await?;
            let covered = theirs.buckets.clone();
            let shared_copy = copy.clone();
            deleted_keys.extend(blocking(move || deleted_since(&shared_copy, &theirs, floor)).await?);
            // If not even one bucket fits, the loop would never end.
            if covered.is_empty() || deleted_keys.len() > DELETED_KEYS_MAX {
                return Err(HelperError::TooFarBehind);
            }
            remaining = remaining.and(&covered.not());
        }
        floors::adopt(self.handles, copy, floor, deleted_keys).await
    }

    /// The peer's keys and versions in as many of these buckets as fit into memory.
    async fn peer_versions(&self, shard: &ShardId, buckets: &Buckets) -> Result<Versions, HelperError> {
        let mut versions = Versions::out_of(buckets.clone());
        let mut answers = self.peer.list_versions(shard, buckets).await?;
        while let Some(pairs) = answers.next_pairs().await? {
            versions.add(&pairs, self.versions_max());
        }
        versions.sort();
        Ok(versions)
    }

    /// Takes the fetch lock, because other comparisons may be fetching the same rows. `None` after a timeout: the caller goes on without.
    async fn lock_fetches(&self) -> Option<OwnedMutexGuard<()>> {
        tokio::time::timeout(FETCH_LOCK_TIMEOUT, self.handles.fetch_lock.clone().lock_owned()).await.ok()
    }

    /// Lists the peer's keys and versions in these buckets, and fetches the rows that are newer there.
    async fn fetch_missed(&mut self, copy: &Arc<Shard>, shard: &ShardId, buckets: Buckets) -> Result<(), HelperError> {
        let bytes_max = self.handles.store.memory().compared_versions;
        let peer = PeerClient::new(self.peer.node, self.handles);
        let mut differing = DifferingPairs::list(peer, copy.clone(), buckets, bytes_max).await?;
        let (mut wanted, mut lacks_old_version) = (Vec::new(), false);
        while let Some(pairs) = differing.next().await? {
            let copy = copy.clone();
            let missed = blocking(move || missed_keys(&copy, pairs)).await?;
            wanted.extend(missed.keys);
            lacks_old_version |= missed.lacks_old_version;
            // Fetch the full chunks now, to bound memory. The last chunk goes on filling.
            if wanted.len() > KEYS_PER_REQUEST_MAX {
                let mut full_chunks = split_into_requests(wanted);
                wanted = full_chunks.pop().unwrap_or_default();
                for keys in full_chunks {
                    self.fetch(shard, keys).await?;
                }
            }
        }
        for keys in split_into_requests(wanted) {
            self.fetch(shard, keys).await?;
        }
        // A late local write keeps its version, so only its ballot tells it from a row that was deleted and collected here.
        if lacks_old_version { self.fetch_higher_ballots(shard).await } else { Ok(()) }
    }

    /// How many rows' versions a comparison keeps in memory.
    fn versions_max(&self) -> usize {
        self.handles.store.memory().compared_versions / VERSION_BYTES
    }

    /// Fetches the peer's rows of these keys, and passes them to the driver. They may not be durable yet on return.
    async fn fetch(&mut self, shard: &ShardId, keys: Vec<Key>) -> Result<(), HelperError> {
        let mut answers = self.peer.ask(&Request::Rows(shard.clone(), keys)).await?;
        while let Some(answer) = answers.next().await? {
            let Answer::Rows(rows) = answer else { return Err(HelperError::UnexpectedAnswer) };
            self.fetched_rows += rows.len() as u64;
            self.install(shard, rows).await?;
        }
        Ok(())
    }

    /// Passes rows to the driver. Only a few chunks are in flight at a time, so that fetched rows do not pile up in memory.
    async fn install(&mut self, shard: &ShardId, rows: Vec<(Key, Record)>) -> Result<(), HelperError> {
        self.handles.wait_for_apply_backlog().await;
        self.handles.check_not_given_up(shard)?;
        self.wait_installed(INSTALLS_MAX - 1).await?;
        let address = |key| Address { shard: shard.clone(), key };
        let rows = rows.into_iter().map(|(key, record)| (address(key), record)).collect();
        let (done, durable) = oneshot::channel();
        self.handles.inputs.send(Input::CommitFetchedRows { rows, done }).await.map_err(|_| HelperError::Stopping)?;
        self.installing.push_back(durable);
        Ok(())
    }

    /// Waits until at most this many chunks that were passed to the driver are not durable yet.
    async fn wait_installed(&mut self, chunks_max: usize) -> Result<(), HelperError> {
        while self.installing.len() > chunks_max
            && let Some(durable) = self.installing.pop_front()
        {
            durable.await.map_err(|_| HelperError::RowsNotStored)?;
        }
        Ok(())
    }
}

/// This node's digest of the shard, or an empty digest if the shard is not here.
pub(in crate::replication::quorum) async fn own_digest(
    handles: &Handles,
    shard: &ShardId,
) -> Result<Digest, HelperError> {
    match handles.store.find(shard).await? {
        Some(copy) => blocking(move || copy.digest()).await,
        None => Ok(Digest::new(Ballot::ZERO)),
    }
}

#[derive(Default)]
struct MissedKeys {
    keys: Vec<Key>,
    /// The peer has a version up to this node's GC floor, of a key that has no row here.
    lacks_old_version: bool,
}

/// The keys among the peer's `pairs` whose row is newer there.
fn missed_keys(copy: &Shard, pairs: Vec<(Key, Ballot)>) -> Result<MissedKeys, store::Error> {
    let mut missed = MissedKeys::default();
    for (key, theirs) in pairs {
        let mine = copy.stored(&key)?.map(|row| row.upd);
        if should_fetch(theirs, mine, copy.gc_floor()) {
            missed.keys.push(key);
        } else {
            missed.lacks_old_version |= mine.is_none();
        }
    }
    Ok(missed)
}

/// The live local keys, in the buckets that `theirs` covers, that the peer has since deleted and garbage-collected.
fn deleted_since(copy: &Shard, theirs: &Versions, floor: Ballot) -> Result<Vec<Key>, store::Error> {
    let (mut position, mut deleted) = (ScanPosition::Start, Vec::new());
    while position != ScanPosition::End {
        for (key, _) in copy.next_pairs(&theirs.buckets, &mut position, PAIRS_PER_SCAN_MAX)? {
            // The outer `None` means that the key's bucket is not covered. An inner `None` means that the peer has no row of the key.
            let Some(theirs @ None) = theirs.of(&key) else { continue };
            let live = copy.stored(&key)?.filter(|row| row.op != Op::Del);
            let was_deleted_and_collected = live.is_some_and(|row| was_collected_by_peer(row.ballot, theirs, floor));
            if was_deleted_and_collected {
                deleted.push(key);
            }
        }
    }
    Ok(deleted)
}

/// Waits until no rows of this shard (or of any shard) are being fetched, at most for the timeout of the fetch lock.
pub(in crate::replication::quorum) async fn wait_for_fetches(handles: &Handles, shard: Option<&ShardId>) {
    let mut fetches = handles.shards_being_fetched.subscribe();
    let have_ended = |fetching: &Vec<ShardId>| shard.map_or(fetching.is_empty(), |shard| !fetching.contains(shard));
    let _ = tokio::time::timeout(FETCH_LOCK_TIMEOUT, fetches.wait_for(have_ended)).await;
}

/// A guard that keeps a shard in a list of fetches or comparisons.
struct FetchGuard {
    fetches: watch::Sender<Vec<ShardId>>,
    shard: ShardId,
}

impl FetchGuard {
    fn begin(fetches: &watch::Sender<Vec<ShardId>>, shard: &ShardId) -> Self {
        fetches.send_modify(|shards| shards.push(shard.clone()));
        Self { fetches: fetches.clone(), shard: shard.clone() }
    }
}

impl Drop for FetchGuard {
    fn drop(&mut self) {
        // The list has one entry for each fetch, so remove only one.
        self.fetches.send_modify(|shards| {
            if let Some(index) = shards.iter().position(|shard| *shard == self.shard) {
                shards.remove(index);
            }
        });
    }
}
