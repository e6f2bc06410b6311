//! The requests that this node's background tasks make of one peer (`PeerComparison`). `serve.rs` answers them.
//!
//! Most of the file compares rows and fetches those that this node has missed. Each node does so for itself, on connecting and when
//! gossiped digests keep differing. A comparison narrows down in steps: each shard's *summary* (one checksum), a differing shard's
//! *digest* (a checksum for each bucket of keys), the *pairs* (key and version) of differing buckets, and last the newer rows, which go
//! through the journal like any chosen record. Only the first pass fetches. Later passes find out whether the peer has missed rows too.
//!
//! The other requests serve garbage collection, changes of voters, and the scrub (the periodic check of rows against other replicas).
//! At the end of the file is the check of this node's own digest, for shards that keep differing although there is nothing to fetch.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot, watch};

use metrics::{Counter, counter};

use crate::clock::Clock as _;
use crate::cluster::membership::Membership;
use crate::replication::quorum::Input;
use crate::replication::quorum::garbage::floors;
use crate::replication::quorum::handles::{CaughtUpWith, Handles, HelperError, PRINTS_MAX, SHARDS_MAX, blocking};
use crate::replication::register::{Address, Record};
use crate::replication::repair::{Comparison, KEYS_PER_REQUEST_MAX, Next, portions};
use crate::replication::wire::{self, Answer, Collection, Refused, Request, SHARDS_PER_ANSWER_MAX};
use crate::store::compare::{PAIRS_PER_SCAN_MAX, ScanPosition, Versions};
use crate::store::digest::{Buckets, Digest, Fingerprint, Root, Summary};
use crate::store::update::Op;
use crate::store::{self, Seen, Shard, is_forgotten, is_missed};
use crate::telemetry;
use crate::transport::CallError;
use crate::types::{Ballot, Key, NodeId, ShardId, StorageId, Value};

/// How long after a failed comparison the next is tried.
const RETRY: Duration = Duration::from_secs(1);
/// Pause between two passes of one comparison, so that commits in flight can arrive.
const RECHECK_PAUSE: Duration = Duration::from_millis(300);
/// Timeout for the fetch lock, which keeps comparisons with different peers from fetching the same rows.
const FETCH_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a caught-up node lets a newly connected peer compare first, since that peer's rows are probably the older ones.
const NEW_PEER_HEAD_START: Duration = Duration::from_millis(300);
/// Poll interval while fetching is paused because many committed rows wait to be applied. Clients' writes have priority.
const APPLY_BACKLOG_POLL: Duration = Duration::from_millis(5);
/// What the version of one row takes in memory during a comparison.
const VERSION_BYTES: usize = 16;
/// The most local rows that `adopt_floor` removes because the peer has deleted and garbage-collected them. With more, it fails.
const FORGOTTEN_MAX: usize = 1 << 20;
/// Maximum number of fetched chunks that are not durable yet.
const INSTALLS_MAX: usize = 4;

/// Compares all shards with `node`, whose slot (its number in the configuration) is `peer`, and fetches the missed rows. Reports to the
/// driver when this node has caught up, and then whether the peer has missed anything. A node that `is_caught_up` with a quorum starts
/// after a delay. Retries on failure. The task is aborted when the peer disconnects.
pub(in crate::replication::quorum) async fn catch_up(peer: usize, node: NodeId, handles: Handles, is_caught_up: bool) {
    let task = tokio::task::id();
    if is_caught_up {
        tokio::time::sleep(NEW_PEER_HEAD_START).await;
    }
    // An observer seldom has anything new. It gets a separate fetch lock, so that a fleet of them cannot delay comparisons with voters.
    let is_observer = !handles.membership.borrow().has_vote(&node);
    let handles = if is_observer { handles.with_own_fetch_lock() } else { handles };
    let ended = |outcome| metrics::counter!(telemetry::COMPARISONS, "outcome" => outcome).increment(1);
    loop {
        let permit = if is_observer { handles.observer_comparisons.acquire().await.ok() } else { None };
        let began = handles.clock.monotonic();
        let mut with = PeerComparison::new(&node, &handles);
        let compared = with.compare(async |rows| {
            let took = handles.clock.monotonic().saturating_sub(began);
            metrics::histogram!(telemetry::COMPARISON_SECONDS).record(took.as_secs_f64());
            // The send fails only during shutdown.
            let _ = handles.inputs.send(Input::CaughtUp { peer, task, rows }).await;
        });
        match compared.await {
            Ok(same) => {
                ended(if same { "same" } else { "different" });
                let _ = handles.inputs.send(Input::Compared { peer, task, same }).await;
                return;
            }
            Err(error) => {
                ended("failed");
                tracing::warn!(peer = %node, %error, "comparing rows failed; it is tried again");
            }
        }
        drop(permit);
        tokio::time::sleep(RETRY).await;
    }
}

/// A client for requests to one peer, with the state of the rows that are being fetched from it.
pub(in crate::replication::quorum) struct PeerComparison<'a> {
    node: &'a NodeId,
    handles: &'a Handles,
    /// Rows fetched.
    rows: u64,
    /// The fetched chunks that are not durable yet.
    installing: VecDeque<oneshot::Receiver<()>>,
    /// Metrics: the bytes of the peer's answers, and the number of its rows that were compared.
    bytes: Counter,
    compared: Counter,
}

impl<'a> PeerComparison<'a> {
    pub(in crate::replication::quorum) fn new(node: &'a NodeId, handles: &'a Handles) -> Self {
        let (bytes, compared) = (telemetry::COMPARED_BYTES, telemetry::COMPARED_ROWS);
        let (bytes, compared) = (metrics::counter!(bytes), metrics::counter!(compared));
        Self { node, handles, rows: 0, installing: VecDeque::new(), bytes, compared }
    }

    /// Returns true if both nodes turn out to hold the same rows. Calls `on_caught_up` with the number of fetched rows once
    /// this node has everything that the peer had at the start.
    async fn compare(&mut self, on_caught_up: impl AsyncFnOnce(u64)) -> Result<bool, HelperError> {
        // Subscribe first to the shards that this node uses but does not replicate, so that no commit after the comparison is missed.
        self.follow(&self.handles.followed(), true).await?;
        let mut comparison = Comparison::default();
        // Only shards that both nodes hold are compared.
        let differing = {
            let holding = self.handles.holding();
            self.differing_shards(|shard| holding.is_mine(shard) && holding.is_of(self.node, shard)).await?
        };
        let mut next = self.run_pass(&mut comparison, differing).await?;
        on_caught_up(self.rows).await;
        while next == Next::Again {
            tokio::time::sleep(RECHECK_PAUSE).await;
            let shards = comparison.shards();
            next = self.run_pass(&mut comparison, shards).await?;
        }
        // Shards that still differ may have a wrong digest here, which `suspect` checks.
        if next == Next::Different {
            suspect(self.handles, comparison.shards()).await;
        }
        Ok(next == Next::Same)
    }

    /// For the scrub: the peer's row fingerprints in a key range (start exclusive, end inclusive), unless its live rows add up to `sum`.
    pub(in crate::replication::quorum) async fn fingerprints(
        &self,
        shard: &ShardId,
        (after, upto): (Option<&Key>, Option<&Key>),
        sum: Fingerprint,
    ) -> Result<ReplicaAnswer, HelperError> {
        let (after, upto) = (after.cloned(), upto.cloned());
        let mut answers = self.ask(&Request::Prints { shard: shard.clone(), after, upto, sum }).await?;
        let mut reported = ReplicaAnswer::default();
        while let Some(answer) = answers.next().await? {
            match answer {
                Answer::SamePrints(floor) => reported = ReplicaAnswer { floor, rows: None },
                Answer::Prints(floor, listed_rows) => {
                    let rows = reported.rows.get_or_insert_default();
                    rows.extend(listed_rows.into_iter().map(|(key, upd, print)| (key, Seen { upd, print })));
                    // The bound allows as many tombstones as live rows.
                    if rows.len() > 2 * PRINTS_MAX {
                        return Err(HelperError::TooManyRows);
                    }
                    reported.floor = floor;
                }
                _ => return Err(HelperError::Incomplete),
            }
        }
        Ok(reported)
    }

    /// The peer's rows of these keys, as far as it has them.
    pub(in crate::replication::quorum) async fn rows_of(
        &self,
        shard: &ShardId,
        keys: Vec<Key>,
    ) -> Result<Vec<(Key, Record)>, HelperError> {
        let (mut answers, mut rows) = (self.ask(&Request::Rows(shard.clone(), keys)).await?, Vec::new());
        while let Some(answer) = answers.next().await? {
            let Answer::Rows(some) = answer else { return Err(HelperError::Incomplete) };
            rows.extend(some);
        }
        Ok(rows)
    }

    /// Fetches all rows of `shard` that are newer on the peer. The peer first settles its open votes, so that those are included.
    pub(super) async fn catch_up_shard(&mut self, shard: &ShardId) -> Result<(), HelperError> {
        self.send_acked(&Request::Settle(shard.clone())).await?;
        let _lock = self.lock_fetches().await;
        self.fetch_newer(&mut Comparison::default(), shard).await
    }

    /// For a change of voters. The peer is the old voter in `slot`, and `epoch` is the joint epoch. Fetches all rows of the selected shards
    /// that the peer had stored or voted for when it installed that epoch. Returns the highest ballot that it may have promised.
    pub(in crate::replication::quorum) async fn scan(
        &mut self,
        epoch: u64,
        slot: usize,
        is_selected: impl Fn(&ShardId) -> bool,
    ) -> Result<Ballot, HelperError> {
        self.await_old_votes(epoch, slot).await?;
        self.fetch_all(&is_selected).await?;
        // Fetch higher ballots of equal versions too: else an undecided vote here, between the two ballots, would outrank the chosen row.
        for shard in self.shards().await?.into_keys().filter(is_selected) {
            self.fetch_raised(&shard).await?;
        }
        // Check that the peer still has the same disk: a replacement would have had nothing to send.
        self.await_old_votes(epoch, slot).await
    }

    /// Waits until the peer's votes from before the joint epoch are decided. Returns the highest ballot that it may have promised.
    async fn await_old_votes(&self, epoch: u64, slot: usize) -> Result<Ballot, HelperError> {
        match self.ask_once(&Request::Inherited { epoch, slot }).await? {
            Answer::Ceiling(ceiling) => Ok(ceiling),
            _ => Err(HelperError::Incomplete),
        }
    }

    /// Fetches the rows that were chosen again at a higher ballot but kept their version. Digests do not show that difference.
    pub(super) async fn fetch_raised(&mut self, shard: &ShardId) -> Result<(), HelperError> {
        let mut answers = self.ask(&Request::Raised(shard.clone())).await?;
        while let Some(answer) = answers.next().await? {
            let Answer::Pairs(pairs) = answer else { return Err(HelperError::Incomplete) };
            let open = self.handles.manager.get(shard).await?;
            let below = move || {
                let mut below = Vec::new();
                for (key, ballot) in pairs {
                    if open.stored(&key)?.is_none_or(|row| row.ballot < ballot) {
                        below.push(key);
                    }
                }
                Ok(below)
            };
            for keys in portions(blocking(below).await?) {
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

    /// The voters with which the peer has compared its rows in a joint epoch.
    pub(in crate::replication::quorum) async fn caught_up_with(&self) -> Result<CaughtUpWith, HelperError> {
        match self.ask_once(&Request::Scanned).await? {
            Answer::Scanned(epoch, with) => Ok(CaughtUpWith { epoch, with }),
            _ => Err(HelperError::Incomplete),
        }
    }

    /// Asks the peer to announce commits in these shards from now on. With `anew`, they replace the shards followed before.
    pub(super) async fn follow(&self, shards: &[ShardId], anew: bool) -> Result<(), HelperError> {
        let (first, rest) = shards.split_at(shards.len().min(SHARDS_PER_ANSWER_MAX));
        self.send_acked(&Request::Follow { shards: first.to_vec(), anew }).await?;
        for shards in rest.chunks(SHARDS_PER_ANSWER_MAX).map(<[ShardId]>::to_vec) {
            self.send_acked(&Request::Follow { shards, anew: false }).await?;
        }
        Ok(())
    }

    /// The peer's *root*: one hash over all shards that both nodes hold.
    pub(super) async fn root(&self) -> Result<Root, HelperError> {
        match self.ask_once(&Request::Root).await? {
            Answer::Root(root) => Ok(Root(root)),
            _ => Err(HelperError::Incomplete),
        }
    }

    /// Waits until the peer has caught up with a majority on the shards that it replicates under `next`.
    pub(in crate::replication::quorum) async fn wait_caught_up(&self, next: &Membership) -> Result<(), HelperError> {
        self.send_acked(&Request::Level(Value::from(next.encode()))).await
    }

    /// Asks the peer to enter this node, with this disk, into the configuration as a member.
    pub(in crate::replication::quorum) async fn register(&self, disk: StorageId) -> Result<(), HelperError> {
        self.send_acked(&Request::Register(disk)).await
    }

    /// The id of the disk that `node` has in its connection to the peer. `None` if the two are not connected.
    pub(in crate::replication::quorum) async fn disk_of(
        &self,
        node: &NodeId,
    ) -> Result<Option<StorageId>, HelperError> {
        match self.ask_once(&Request::DiskOf(node.clone())).await? {
            Answer::Disk(disk) => Ok(disk),
            _ => Err(HelperError::Incomplete),
        }
    }

    /// The shards that the peer stores, once all that was chosen before is visible there.
    pub(in crate::replication::quorum) async fn shards(&self) -> Result<BTreeMap<ShardId, Summary>, HelperError> {
        let mut theirs = BTreeMap::new();
        let mut answers = self.ask(&Request::Shards).await?;
        while let Some(answer) = answers.next().await? {
            let Answer::Shards(some) = answer else { return Err(HelperError::Incomplete) };
            theirs.extend(some);
            if theirs.len() > SHARDS_MAX {
                return Err(HelperError::TooManyShards);
            }
        }
        Ok(theirs)
    }

    /// Step 1 of a garbage collection (`garbage/collect.rs`): has the peer refuse all ballots up to the new GC floor.
    pub(in crate::replication::quorum) async fn refuse(&self, collection: &Collection) -> Result<Refused, HelperError> {
        match self.ask_once(&Request::Refuse(collection.clone())).await? {
            Answer::Refused(refused) => Ok(refused),
            _ => Err(HelperError::Incomplete),
        }
    }

    /// Step 2: the digest of the peer's rows up to the new GC floor, without the tombstones up to `above`, which some replica has dropped.
    pub(in crate::replication::quorum) async fn old_rows_digest(
        &self,
        collection: &Collection,
        above: Ballot,
    ) -> Result<Digest, HelperError> {
        self.ask_digest(&Request::Old(collection.clone(), above)).await
    }

    /// Step 3: asks the peer to raise its GC floor and drop the tombstones, provided that it still has the disk that refused in step 1.
    pub(in crate::replication::quorum) async fn forget(
        &self,
        collection: &Collection,
        storage_id: StorageId,
    ) -> Result<(), HelperError> {
        self.send_acked(&Request::Forget(collection.clone(), storage_id)).await
    }

    /// The selected shards whose summaries differ between the two nodes, or whose GC floor is higher on the peer.
    async fn differing_shards(&self, is_selected: impl Fn(&ShardId) -> bool) -> Result<Vec<ShardId>, HelperError> {
        let mut theirs = self.shards().await?;
        let manager = self.handles.manager.clone();
        let mut mine = blocking(move || manager.summaries()).await?;
        theirs.retain(|shard, _| is_selected(shard));
        mine.retain(|shard, _| is_selected(shard));
        Ok(Comparison::begin(&mine, &theirs))
    }

    /// Runs one pass of the comparison over these shards. Returns whether the nodes are the same, differ, or need another pass.
    async fn run_pass(&mut self, comparison: &mut Comparison, shards: Vec<ShardId>) -> Result<Next, HelperError> {
        let mut looked = Ok(());
        for shard in shards {
            let _lock = self.lock_fetches().await;
            match self.fetch_newer(comparison, &shard).await {
                // A problem with one file, on either node, must not keep other shards from catching up.
                Err(error @ (HelperError::Store(_) | HelperError::Peer(_) | HelperError::NotInstalled)) => {
                    self.installing.clear();
                    looked = looked.and(Err(error));
                }
                fetched => fetched?,
            }
        }
        looked.map(|()| comparison.end_look())
    }

    /// Compares one shard's digests. The first pass fetches the peer's newer rows; later ones only check what still differs.
    async fn fetch_newer(&mut self, comparison: &mut Comparison, shard: &ShardId) -> Result<(), HelperError> {
        // A later pass reads the local digest both before and after it asks for the peer's, to see which buckets change meanwhile.
        let before = if comparison.is_first_look() { None } else { Some(own_digest(self.handles, shard).await?) };
        let theirs = self.ask_digest(&Request::Digest(shard.clone())).await?;
        let mine = own_digest(self.handles, shard).await?;
        let buckets = comparison.buckets(shard, &mine, &theirs);
        if let Some(before) = before {
            // Skip the buckets that changed here meanwhile: they are being written, so their difference proves nothing.
            comparison.pass_over(shard, &before.differing(&mine));
            return Ok(());
        }
        // The peer has a higher GC floor: it has dropped tombstones, so some deletions cannot be fetched as rows.
        let has_lower_floor = theirs.floor() > mine.floor();
        if buckets.is_empty() && !has_lower_floor {
            return Ok(());
        }
        // Some fetches do not share the fetch lock. Wait for those of this shard, so that the same rows are not fetched twice.
        fetches_ended(self.handles, Some(shard)).await;
        let _fetching = Fetching::begin(&self.handles.fetches, shard);
        // Open the shard only now, so that merely asking for a shard that no node stores does not create it.
        let open = self.handles.manager.get(shard).await?;
        if !buckets.is_empty() {
            self.fetch_missed(&open, shard, buckets.clone()).await?;
        }
        // Wait until every fetched chunk is durable. Only then may the floor be adopted.
        self.wait_installed(0).await?;
        if has_lower_floor {
            self.adopt_floor(open, theirs.floor(), buckets).await?;
        }
        Ok(())
    }

    /// Adopts the peer's GC floor, below which the peer has garbage-collected its tombstones. Call it after all newer rows
    /// have been fetched. A local row up to the floor that the peer lacks (it lies in one of these buckets) was deleted
    /// while this node was away, and is removed. This gives a new replica the floor before it votes, updates a replica that
    /// missed a collection, and keeps a stale copy from resurrecting rows.
    async fn adopt_floor(&mut self, open: Arc<Shard>, floor: Ballot, buckets: Buckets) -> Result<(), HelperError> {
        let (mut forgotten, mut left) = (Vec::new(), buckets);
        // `theirs` drops whole buckets if their versions exceed its memory bound. The buckets that it dropped are `left` for the next
        // round.
        while !left.is_empty() {
            // Collect the peer's keys and versions in the remaining buckets.
            let mut theirs = Versions::out_of(left.clone());
            let mut answers = self.ask(&Request::Pairs(open.id().clone(), left.clone())).await?;
            while let Some(answer) = answers.next().await? {
                let Answer::Pairs(pairs) = answer else { return Err(HelperError::Incomplete) };
                theirs.add(&pairs, self.versions_max());
            }
            theirs.sort();
            let listed = theirs.buckets.clone();
            let own = open.clone();
            forgotten.extend(blocking(move || deleted_since(&own, &theirs, floor)).await?);
            if listed.is_empty() || forgotten.len() > FORGOTTEN_MAX {
                return Err(HelperError::TooFarBehind);
            }
            // Remove the buckets that are done.
            left = left.and(&listed.not());
        }
        floors::adopt(self.handles, open, floor, forgotten).await
    }

    /// Takes the fetch lock, because other comparisons may be fetching the same rows. `None` after a timeout: the caller goes on without.
    async fn lock_fetches(&self) -> Option<OwnedMutexGuard<()>> {
        tokio::time::timeout(FETCH_LOCK_TIMEOUT, self.handles.fetching.clone().lock_owned()).await.ok()
    }

    /// Lists the peer's keys and versions in these buckets, and fetches the rows that are newer there.
    async fn fetch_missed(&mut self, open: &Arc<Shard>, shard: &ShardId, buckets: Buckets) -> Result<(), HelperError> {
        let mut answers = self.ask(&Request::Pairs(shard.clone(), buckets.clone())).await?;
        let (own, versions_max) = (open.clone(), self.versions_max());
        let versions = Arc::new(blocking(move || own.versions(&buckets, versions_max)).await?);
        let mut wanted = Vec::new();
        while let Some(answer) = answers.next().await? {
            let Answer::Pairs(pairs) = answer else { return Err(HelperError::Incomplete) };
            self.compared.increment(pairs.len() as u64);
            let (open, versions) = (open.clone(), versions.clone());
            wanted.extend(blocking(move || missed(&open, &versions, pairs)).await?);
            // Fetch the full chunks now, to bound memory. The last chunk goes on filling.
            if wanted.len() > KEYS_PER_REQUEST_MAX {
                let mut full_chunks = portions(wanted);
                wanted = full_chunks.pop().unwrap_or_default();
                for keys in full_chunks {
                    self.fetch(shard, keys).await?;
                }
            }
        }
        for keys in portions(wanted) {
            self.fetch(shard, keys).await?;
        }
        Ok(())
    }

    /// How many rows' versions a comparison keeps in memory.
    fn versions_max(&self) -> usize {
        self.handles.manager.memory().compared_versions / VERSION_BYTES
    }

    /// Fetches the peer's rows of these keys, and passes them to the driver. They may not be durable yet on return.
    async fn fetch(&mut self, shard: &ShardId, keys: Vec<Key>) -> Result<(), HelperError> {
        let mut answers = self.ask(&Request::Rows(shard.clone(), keys)).await?;
        while let Some(answer) = answers.next().await? {
            let Answer::Rows(rows) = answer else { return Err(HelperError::Incomplete) };
            self.rows += rows.len() as u64;
            self.install(shard, rows).await?;
        }
        Ok(())
    }

    /// Passes rows to the driver. Only a few chunks are in flight at a time, so that fetched rows do not pile up in memory.
    async fn install(&mut self, shard: &ShardId, rows: Vec<(Key, Record)>) -> Result<(), HelperError> {
        while self.handles.manager.apply_backlog() > store::GATHERED_FRAMES_MAX {
            tokio::time::sleep(APPLY_BACKLOG_POLL).await;
        }
        self.wait_installed(INSTALLS_MAX - 1).await?;
        let address = |key| Address { shard: shard.clone(), key };
        let rows = rows.into_iter().map(|(key, record)| (address(key), record)).collect();
        let (done, durable) = oneshot::channel();
        self.handles.inputs.send(Input::Install { rows, done }).await.map_err(|_| HelperError::Stopping)?;
        self.installing.push_back(durable);
        Ok(())
    }

    /// Waits until at most this many chunks that were passed to the driver are not durable yet.
    async fn wait_installed(&mut self, parts_max: usize) -> Result<(), HelperError> {
        while self.installing.len() > parts_max
            && let Some(durable) = self.installing.pop_front()
        {
            durable.await.map_err(|_| HelperError::NotInstalled)?;
        }
        Ok(())
    }

    async fn ask_digest(&self, request: &Request) -> Result<Digest, HelperError> {
        match self.ask_once(request).await? {
            Answer::Digest(digest) => Ok(digest),
            _ => Err(HelperError::Incomplete),
        }
    }

    /// Sends a request whose only answer is an acknowledgement.
    pub(in crate::replication::quorum) async fn send_acked(&self, news: &impl Serialize) -> Result<(), HelperError> {
        self.ask(news).await?.end().await
    }

    /// Sends a request whose answer has exactly one part.
    async fn ask_once(&self, request: &Request) -> Result<Answer, HelperError> {
        let mut answers = self.ask(request).await?;
        let answer = answers.next().await?.ok_or(HelperError::Incomplete)?;
        answers.end().await?;
        Ok(answer)
    }

    async fn ask(&self, request: &impl Serialize) -> Result<PeerAnswers, HelperError> {
        let parts = self.handles.transport.call(self.node, wire::encode(request)?).await?;
        Ok(PeerAnswers { parts, bytes: self.bytes.clone() })
    }
}

/// This node's digest of the shard, or an empty digest if the shard is not here.
pub(in crate::replication::quorum) async fn own_digest(
    handles: &Handles,
    shard: &ShardId,
) -> Result<Digest, HelperError> {
    match handles.manager.find(shard).await? {
        Some(open) => blocking(move || open.digest()).await,
        None => Ok(Digest::new(Ballot::ZERO)),
    }
}

/// The keys among the peer's `pairs` whose row is newer there. A key whose bucket did not fit into `versions` is looked up in the shard.
fn missed(open: &Shard, versions: &Versions, pairs: Vec<(Key, Ballot)>) -> Result<Vec<Key>, store::Error> {
    let mut missed = Vec::new();
    for (key, theirs) in pairs {
        let mine = match versions.of(&key) {
            Some(known) => known,
            None => open.stored(&key)?.map(|row| row.upd),
        };
        if is_missed(theirs, mine, open.gc_floor()) {
            missed.push(key);
        }
    }
    Ok(missed)
}

/// The live local keys, in the buckets that `theirs` covers, that the peer has since deleted and garbage-collected.
fn deleted_since(open: &Shard, theirs: &Versions, floor: Ballot) -> Result<Vec<Key>, store::Error> {
    let (mut position, mut deleted) = (ScanPosition::Start, Vec::new());
    while position != ScanPosition::End {
        for (key, _) in open.next_pairs(&theirs.buckets, &mut position, PAIRS_PER_SCAN_MAX)? {
            // The outer `None` means that the key's bucket is not covered. An inner `None` means that the peer has no row of the key.
            let Some(theirs) = theirs.of(&key) else { continue };
            let live = open.stored(&key)?.filter(|row| row.op != Op::Del);
            if live.is_some_and(|row| is_forgotten(row.ballot, theirs, floor)) {
                deleted.push(key);
            }
        }
    }
    Ok(deleted)
}

/// Waits until no rows of this shard (or of any shard) are being fetched, at most for the timeout of the fetch lock.
pub(in crate::replication::quorum) async fn fetches_ended(handles: &Handles, of: Option<&ShardId>) {
    let mut fetches = handles.fetches.subscribe();
    let have_ended = |shards: &Vec<ShardId>| of.map_or(shards.is_empty(), |of| !shards.contains(of));
    let _ = tokio::time::timeout(FETCH_LOCK_TIMEOUT, fetches.wait_for(have_ended)).await;
}

/// A guard that marks a shard as being fetched.
struct Fetching(watch::Sender<Vec<ShardId>>, ShardId);

impl Fetching {
    fn begin(fetches: &watch::Sender<Vec<ShardId>>, shard: &ShardId) -> Self {
        fetches.send_modify(|shards| shards.push(shard.clone()));
        Self(fetches.clone(), shard.clone())
    }
}

impl Drop for Fetching {
    fn drop(&mut self) {
        self.0.send_modify(|shards| drop(shards.extract_if(.., |shard| *shard == self.1).next()));
    }
}

/// The parts of the peer's answer to one request. `bytes` is the metric that counts their size.
struct PeerAnswers {
    parts: mpsc::Receiver<Result<Bytes, CallError>>,
    bytes: Counter,
}

impl PeerAnswers {
    /// Waits for the answer's end marker, and fails if another part comes first.
    async fn end(mut self) -> Result<(), HelperError> {
        self.next().await?.map_or(Ok(()), |_| Err(HelperError::Incomplete))
    }

    /// The next part of the answer, or `None` after its end marker. A missing end marker is an error.
    async fn next(&mut self) -> Result<Option<Answer>, HelperError> {
        let part = self.parts.recv().await.ok_or(HelperError::Incomplete)??;
        self.bytes.increment(part.len() as u64);
        match wire::decode(&part)? {
            Answer::Done => Ok(None),
            Answer::Failed(reason) => Err(HelperError::Peer(reason)),
            answer => Ok(Some(answer)),
        }
    }
}

/// A replica's answer about one key range of a scrub: its GC floor, and its rows' versions and fingerprints.
#[derive(Debug, Default)]
pub(in crate::replication::quorum) struct ReplicaAnswer {
    pub(in crate::replication::quorum) floor: Ballot,
    /// `None` if its rows are the same as this node's.
    pub(in crate::replication::quorum) rows: Option<BTreeMap<Key, Seen>>,
}

/// Notes shards that still differ after a comparison. The cause may be a wrong digest on this node. `handles.suspects` decides which of
/// them are due for a check, and their digests are verified against their rows.
pub(super) async fn suspect(handles: &Handles, shards: Vec<ShardId>) {
    let now = handles.clock.monotonic();
    let due = handles.suspects.lock().differ(now, shards);
    for shard in due {
        let verified = match handles.manager.find(&shard).await {
            Ok(Some(open)) => verify(&open).await,
            Ok(None) => continue,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = verified {
            tracing::debug!(%shard, %error, "a digest could not be verified");
        }
    }
}

/// Verifies a shard's digest against its rows. Returns true if it was wrong.
pub(in crate::replication::quorum) async fn verify(open: &Arc<Shard>) -> Result<bool, HelperError> {
    let own = open.clone();
    let wrong = blocking(move || own.verify_digest()).await?;
    if !wrong.is_empty() {
        counter!(telemetry::SCRUB_FOUND, "kind" => "digest").increment(1);
        tracing::error!(
            shard = %open.id(), buckets = wrong.len(),
            "rows of this shard were added, deleted or given other versions in its file by another program, or the disk; \
             its digest is corrected, and the other replicas are asked"
        );
    }
    Ok(!wrong.is_empty())
}
