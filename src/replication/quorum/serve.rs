//! Serves peers' *calls*: requests that run beside the Paxos messages, each in its own task. A call is answered by a stream of parts
//! that ends with `Done` or `Failed`. `core/dispatch.rs` picks the method for each request, and `peer_client.rs` is the client side.
//!
//! No request that a fetch makes waits for a fetch on this node, and no call holds a permit while it fetches. So two nodes never wait for
//! each other.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, mpsc};

use super::Input;
use super::calls::{ApiHandler, ApiHandlers};
use super::catch_up::fetch::fetch;
use super::catch_up::on_demand::settle;
use super::catch_up::recent::{self, ChangesAnswer};
use super::catch_up::rows::own_digest;
use super::catch_up::{on_demand, roots, snapshot};
use super::copies::FollowMode;
use super::garbage::awaited_expiry;
use super::garbage::floors;
use super::handles::{CaughtUpWith, FINGERPRINTS_MAX, Handles, HelperError, blocking, connected};
use super::scrub::{CHUNK_BYTES_MAX, CHUNK_ROWS_MAX};
use super::voters::protocol_level::HellosSeen;
use super::voters::registrar::{self, Registrar};
use super::voters::scan::settle_old_epoch_votes;
use super::voters::{joining, recovery};
use crate::cluster::membership::Membership;
use crate::cluster::observers::MemberChange;
use crate::replication::catch_up::FetchPurpose;
use crate::replication::peer_protocol::{ChangesRequest, MessageChunk, PeerBatch, PeerMessage, RangeRequest};
use crate::replication::repair::KEYS_PER_REQUEST_MAX;
use crate::replication::wire::{
    self, Answer, GcRound, PAIRS_PER_ANSWER_MAX, ROWS_BYTES_PER_ANSWER, ROWS_PER_ANSWER_MAX, SHARDS_PER_ANSWER_MAX,
};
use crate::store::compare::{ScanPosition, pairs_per_scan};
use crate::store::digest::{Buckets, Fingerprint, Root};
use crate::store::{self, Shard};
use crate::transport::{Call, CallError};
use crate::types::{Ballot, Key, NodeId, ShardId, StorageId, Value};

/// Calls of one kind that are served at once. Further calls wait; the transport limits their number per peer.
const CALLS_MAX: usize = 16;
/// The same for long lists of recent changes, which are held in memory.
const LONG_LISTS_MAX: usize = 2;

/// The calls that share a limit on how many are served at once.
#[derive(Debug, Clone, Copy)]
pub(super) enum CallPool {
    /// Listings of keys. A peer fetches rows while its listing is still running, so one pool for both would deadlock.
    Listings,
    /// Short lists of recent changes, for which clients wait.
    ShortLists,
    LongLists,
    Others,
    /// Calls that take no time, or wait in a queue with a bound of its own: the registrar's, or that of a shard's fetches.
    Unlimited,
}

/// The permits of each pool. Voters and observers have a set each, so that many observers that fetch their copies cannot
/// keep a voter from catching up.
struct CallPermits {
    listings: Semaphore,
    short_lists: Semaphore,
    long_lists: Semaphore,
    others: Semaphore,
}

impl CallPermits {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            listings: Semaphore::new(CALLS_MAX),
            short_lists: Semaphore::new(CALLS_MAX),
            long_lists: Semaphore::new(LONG_LISTS_MAX),
            others: Semaphore::new(CALLS_MAX),
        })
    }

    fn of(&self, pool: CallPool) -> Option<&Semaphore> {
        match pool {
            CallPool::Listings => Some(&self.listings),
            CallPool::ShortLists => Some(&self.short_lists),
            CallPool::LongLists => Some(&self.long_lists),
            CallPool::Others => Some(&self.others),
            CallPool::Unlimited => None,
        }
    }
}

/// Reads the request of each call and hands it to `dispatch`, until the transport ends. `registrar` is the channel to the task that adds
/// and removes observers.
pub(super) async fn serve(
    mut calls: mpsc::Receiver<Call>,
    handles: Handles,
    registrar: Registrar,
    dispatch: fn(PeerMessage, ServedCall) -> Option<()>,
) {
    let (handles, voter_permits, observer_permits) = (Arc::new(handles), CallPermits::new(), CallPermits::new());
    while let Some(mut call) = calls.recv().await {
        let permits = if handles.membership.borrow().has_vote(&call.node) { &voter_permits } else { &observer_permits };
        let message = PeerMessage::decode_call(&mut call.request);
        let call =
            ServedCall { call, handles: handles.clone(), permits: permits.clone(), registrar: registrar.clone() };
        match message {
            // A message that is no call ends without an answer.
            Ok(message) => _ = dispatch(message, call),
            Err(malformed) => call.serve(CallPool::Unlimited, |_| std::future::ready(Err(malformed.into())).boxed()),
        }
    }
}

/// A peer's call, with all that it takes to answer it.
pub(super) struct ServedCall {
    call: Call,
    handles: Arc<Handles>,
    permits: Arc<CallPermits>,
    registrar: Registrar,
}

impl ServedCall {
    /// Starts a task that waits for a permit of the `pool`, runs `answer`, and then sends `Done` or `Failed`.
    pub(super) fn serve(
        self,
        pool: CallPool,
        answer: impl FnOnce(&Self) -> BoxFuture<'_, Result<(), HelperError>> + Send + 'static,
    ) {
        self.spawn(pool, Box::new(answer));
    }

    /// Not generic, so that all calls share one copy of the task's code.
    fn spawn(self, pool: CallPool, answer: AnswerCall) {
        tokio::spawn(async move {
            let answered = async {
                let _permit = match self.permits.of(pool) {
                    Some(permits) => Some(self.while_called(permits.acquire().map(Ok)).await?),
                    None => None,
                };
                answer(&self).await
            };
            let last = answered.await.map_or_else(|error| Answer::Failed(error.to_string()), |()| Answer::Done);
            // A peer that has gone needs no final answer.
            let _ = self.send_part(&last).await;
        });
    }

    pub(super) fn hand_to_api(self, handler: fn(&ApiHandlers) -> &ApiHandler) {
        handler(&self.handles.api_handlers).handle(self.call);
    }

    /// Waits for `work`, unless the caller hangs up first.
    async fn while_called<T>(&self, work: impl Future<Output = Result<T, HelperError>>) -> Result<T, HelperError> {
        tokio::select! {
            biased;
            result = work => result,
            () = self.call.answers.closed() => Err(HelperError::RequestDropped),
        }
    }

    /// Sends the caller one part of the answer.
    async fn send_part(&self, answer: &impl serde::Serialize) -> Result<(), HelperError> {
        let broken = |_| CallError::Broken(self.call.node.clone(), "it stopped listening".to_owned());
        Ok(self.call.answers.send(wire::encode(answer)?).await.map_err(broken)?)
    }
}

type AnswerCall = Box<dyn FnOnce(&ServedCall) -> BoxFuture<'_, Result<(), HelperError>> + Send>;

/// The answers, in the order of `PeerMessage`.
impl ServedCall {
    /// Records that the caller follows these shards: it gets their commits from now on, although it does not replicate them.
    pub(super) async fn follow(&self, shards: Vec<ShardId>, replaces: bool) -> Result<(), HelperError> {
        let mode = if replaces { FollowMode::Replace } else { FollowMode::Add };
        self.handles.copies.set_followed(&self.call.node, shards, mode);
        self.wait_until_peer_known().await
    }

    pub(super) async fn unfollow(&self, shard: ShardId) -> Result<(), HelperError> {
        self.handles.copies.unfollow(&self.call.node, &shard);
        Ok(())
    }

    pub(super) async fn send_size(&self, shard: ShardId) -> Result<(), HelperError> {
        let store = self.handles.store.clone();
        self.send_part(&(blocking(move || store.copy_bytes(&shard)).await?,)).await
    }

    /// Sends the *root*, one hash, of all shards that both this node and the caller hold.
    pub(super) async fn send_common_root(&self) -> Result<(), HelperError> {
        let Root(hash) = roots::common_root(&self.handles, &self.call.node).await?;
        self.send_part(&Answer::Root(hash)).await
    }

    /// Sends the summary, one checksum, of each shard that this node stores.
    pub(super) async fn send_shard_summaries(&self) -> Result<(), HelperError> {
        self.wait_until_peer_known().await?;
        let store = self.handles.store.clone();
        let shards: Vec<_> = blocking(move || store.summaries()).await?.into_iter().collect();
        for part in shards.chunks(SHARDS_PER_ANSWER_MAX) {
            self.send_part(&Answer::Shards(part.to_vec())).await?;
        }
        Ok(())
    }

    /// Sends the shard's checksums and recent changes.
    pub(super) async fn send_changes(&self, request: ChangesRequest) -> Result<(), HelperError> {
        if self.handles.store.loaded_shard(&request.shard).is_some_and(|copy| copy.is_snapshot_under_way()) {
            return self.send_part(&ChangesAnswer::Loading).await;
        }
        if request.settle {
            // The caller hangs up once a majority has answered.
            self.while_called(settle(&self.handles, request.shard.clone())).await?;
        }
        for part in recent::list(&self.handles, request).await? {
            self.send_part(&part).await?;
        }
        Ok(())
    }

    pub(super) async fn send_digest(&self, shard: ShardId) -> Result<(), HelperError> {
        self.send_part(&Answer::Digest(own_digest(&self.handles, &shard).await?)).await
    }

    pub(super) async fn send_range(&self, request: RangeRequest) -> Result<(), HelperError> {
        snapshot::read_range(&self.handles, request, |part| async move { self.send_part(&part).await }).await
    }

    pub(super) async fn settle(&self, shard: ShardId) -> Result<(), HelperError> {
        settle(&self.handles, shard).await
    }

    /// Sends the key and version (a *pair*) of every row in these buckets of the shard's digest, tombstones included.
    pub(super) async fn send_versions(&self, shard: ShardId, buckets: Buckets) -> Result<(), HelperError> {
        let Some(copy) = self.handles.store.find(&shard).await? else { return Ok(()) };
        // A part follows after about as many scanned keys, however few of them are in the buckets. So a long scan does not look like a stall.
        let (mut position, limit) = (ScanPosition::Start, pairs_per_scan(&buckets));
        while position != ScanPosition::End {
            let (shard, buckets) = (copy.clone(), buckets.clone());
            let list = move || Ok((shard.next_pairs(&buckets, &mut position, limit)?, position));
            let (pairs, next) = blocking(list).await?;
            position = next;
            for part in pairs.chunks(PAIRS_PER_ANSWER_MAX) {
                self.send_part(&Answer::Pairs(part.to_vec())).await?;
            }
        }
        Ok(())
    }

    /// Sends the keys whose ballot was *raised* above their version, each with that ballot. That happens if a later round chooses the
    /// same value again. Digests cover only versions, so they do not show it.
    pub(super) async fn send_raised_ballots(&self, shard: ShardId) -> Result<(), HelperError> {
        let Some(copy) = self.handles.store.find(&shard).await? else { return Ok(()) };
        let mut after = None;
        loop {
            let (shard, from) = (copy.clone(), after.take());
            let pairs = blocking(move || shard.keys_with_raised_ballot(from.as_ref(), PAIRS_PER_ANSWER_MAX)).await?;
            let Some((last, _)) = pairs.last() else { return Ok(()) };
            after = Some(last.clone());
            self.send_part(&Answer::Pairs(pairs)).await?;
        }
    }

    /// Sends the rows of these keys, in parts of bounded size.
    pub(super) async fn send_rows(&self, shard: ShardId, keys: Vec<Key>) -> Result<(), HelperError> {
        let Some(copy) = self.handles.store.find(&shard).await? else { return Ok(()) };
        let mut keys = keys.into_iter().take(KEYS_PER_REQUEST_MAX).peekable();
        while keys.peek().is_some() {
            let copy = copy.clone();
            let (rest, rows) = blocking(move || {
                let (mut rows, mut bytes) = (Vec::new(), 0);
                while bytes < ROWS_BYTES_PER_ANSWER
                    && rows.len() < ROWS_PER_ANSWER_MAX
                    && let Some(key) = keys.next()
                {
                    // Garbage-collected in the meantime: the caller will see that in its next comparison.
                    let Some(row) = copy.stored_without_caching(&key)? else { continue };
                    bytes += key.as_str().len() + row.op.value().map_or(0, |value| value.as_bytes().len());
                    rows.push((key, row));
                }
                Ok((keys, rows))
            })
            .await?;
            keys = rest;
            // The driver adds each row's lineage, the earlier records that it builds on, so that the caller can detect gaps.
            let rows = self.handles.ask(|reply| Input::AddLineages { shard: shard.clone(), rows, reply }).await?;
            self.send_part(&Answer::Rows(rows.ok_or(HelperError::Stopping)?)).await?;
        }
        Ok(())
    }

    /// Answers a scrub. If the fingerprints (hashes) of the live rows in a key range add up to the caller's `sum`, says only that.
    /// Otherwise lists them, and the tombstones. The range starts after `after` and includes `upto`; `None` leaves that end open.
    pub(super) async fn send_fingerprints(
        &self,
        shard: ShardId,
        (after, upto): (Option<Key>, Option<Key>),
        sum: Fingerprint,
    ) -> Result<(), HelperError> {
        let Some(copy) = self.handles.store.find(&shard).await? else {
            return self.send_part(&Answer::Prints(Ballot::ZERO, Vec::new())).await;
        };
        let floor = copy.gc_floor();
        let chunks = read_live_rows(&copy, after.clone(), upto.clone()).await?;
        let own_sum = chunks.iter().fold(Fingerprint::default(), |total, chunk| total.plus(chunk.sum()));
        if own_sum == sum {
            return self.send_part(&Answer::SamePrints(floor)).await;
        }
        // The sums differ. Send each chunk's rows, with the tombstones of the same key range, which have no fingerprint.
        let mut chunk_start = after;
        for chunk in chunks {
            let chunk_end = chunk.next.clone().or_else(|| upto.clone());
            let tombstones = read_tombstones(Arc::clone(&copy), chunk_start, chunk_end).await?;
            let live = chunk.rows.into_iter().map(|row| (row.key, row.upd, Some(row.print)));
            let entries: Vec<_> = live.chain(tombstones.into_iter().map(|(key, upd)| (key, upd, None))).collect();
            // These entries are larger than pairs, so only half as many go into a message.
            for part in entries.chunks(PAIRS_PER_ANSWER_MAX / 2) {
                self.send_part(&Answer::Prints(floor, part.to_vec())).await?;
            }
            chunk_start = chunk.next;
        }
        Ok(())
    }

    pub(super) async fn refuse_old_ballots(&self, gc_round: GcRound) -> Result<(), HelperError> {
        self.send_part(&Answer::Refused(floors::refuse_old_ballots(&self.handles, &gc_round).await?)).await
    }

    pub(super) async fn send_old_digest(&self, gc_round: GcRound, highest_floor: Ballot) -> Result<(), HelperError> {
        self.send_part(&Answer::Digest(floors::old_rows_digest(&self.handles, &gc_round, highest_floor).await?)).await
    }

    pub(super) async fn catch_up(&self, gc_round: GcRound) -> Result<(), HelperError> {
        floors::check_refused_and_settled(&self.handles, &gc_round).await?;
        self.while_called(fetch(&self.handles, &self.call.node, &gc_round.shard, FetchPurpose::Collection))
            .await
            .map(drop)
    }

    pub(super) async fn raise_gc_floor(&self, gc_round: GcRound, disk: StorageId) -> Result<(), HelperError> {
        floors::raise_gc_floor(&self.handles, &gc_round, disk).await
    }

    /// Sends the end of an empty range if this node has all rows of the shard.
    pub(super) async fn say_if_complete(&self, shard: ShardId) -> Result<(), HelperError> {
        if snapshot::is_caught_up(&self.handles, &shard) {
            self.send_range(RangeRequest::empty(&shard)).await
        } else {
            Ok(())
        }
    }

    pub(super) fn hasten_expiry(&self, shard: ShardId) -> std::future::Ready<Result<(), HelperError>> {
        awaited_expiry::on_notice(&self.handles, shard);
        std::future::ready(Ok(()))
    }

    pub(super) async fn register(&self, disk: StorageId) -> Result<(), HelperError> {
        joining::grant_slot(&self.handles, &self.registrar, &self.call.node, disk).await.map_err(change_failed)
    }

    pub(super) async fn deregister(&self, disk: StorageId) -> Result<(), HelperError> {
        registrar::submit(&self.registrar, MemberChange::Leave(self.call.node.clone(), disk))
            .await
            .map_err(change_failed)
    }

    pub(super) async fn send_connected(&self) -> Result<(), HelperError> {
        self.send_part(&connected(&self.handles).await).await
    }

    pub(super) async fn send_connected_disk(&self, node: NodeId) -> Result<(), HelperError> {
        self.send_part(&Answer::Disk(self.handles.handshake.connected_disk(&node))).await
    }

    pub(super) async fn send_hellos_seen(&self) -> Result<(), HelperError> {
        self.send_part(&HellosSeen::local(&self.handles)).await
    }

    /// Before a change of voters: fetches the shards that the next configuration, given in encoded form, assigns to this node.
    pub(super) async fn fetch_assigned_shards(&self, next: Value) -> Result<(), HelperError> {
        let (handles, next) = (&self.handles, Membership::decode(next.as_bytes()).map_err(change_failed)?);
        let gains_vote = handles.own_slot().is_some_and(|me| next.will_vote(me) && !next.old_voters().contains(&me));
        if gains_vote && handles.copies.refuses_votes.load(std::sync::atomic::Ordering::Relaxed) {
            return Err(change_failed(
                "it takes no vote, as it is no pod of the voters' StatefulSet; scale that instead",
            ));
        }
        self.while_called(async { on_demand::fetch_gained_shards(handles, &next).await.map_err(change_failed) }).await
    }

    /// During a change of voters: waits until the votes that this node cast before the joint epoch are decided. Then sends its ceiling.
    pub(super) async fn send_ceiling(&self, epoch: u64, slot: usize) -> Result<(), HelperError> {
        settle_old_epoch_votes(&self.handles, epoch, slot).await?;
        self.send_part(&Answer::Ceiling(self.handles.handshake.durable_ceiling())).await
    }

    pub(super) async fn send_highest_ballot(&self, shard: ShardId, epoch: u64, slot: usize) -> Result<(), HelperError> {
        self.send_part(&Answer::Ceiling(super::flush::highest_ballot(&self.handles, &shard, epoch, slot).await?)).await
    }

    /// During a change of voters: reports with which old voters this node has compared its rows.
    pub(super) async fn send_comparison_progress(&self) -> Result<(), HelperError> {
        let CaughtUpWith { epoch, old_voters } = self.handles.caught_up_with.lock().clone();
        self.send_part(&Answer::Scanned(epoch, old_voters)).await
    }

    pub(super) async fn note_lost_voters(&self, epoch: u64, slots: BTreeSet<usize>) -> Result<(), HelperError> {
        recovery::note_lost_voters(&self.handles, epoch, slots).await
    }

    /// Receives a chunk of a large message, and passes the message to the driver once it is complete.
    pub(super) async fn receive_chunk(&self, chunk: MessageChunk) -> Result<(), HelperError> {
        let (reassembly, from) = (self.handles.reassembly.clone(), self.call.node.clone());
        let add = move || -> Result<Option<Input>, HelperError> {
            let Some(complete) = reassembly.add(&from, &chunk)? else { return Ok(None) };
            Ok(Some(Input::ReassembledBatch { from, batch: PeerBatch::decode(&complete)? }))
        };
        match crate::blocking::run(add).await.map_err(|_| HelperError::Stopping)?? {
            Some(input) => self.handles.inputs.send(input).await.map_err(|_| HelperError::Stopping),
            None => Ok(()),
        }
    }

    /// Waits until this node's driver knows the peer and all records chosen so far are visible. Later records are announced
    /// to the peer, so none is missed by both the comparison and the announcements.
    async fn wait_until_peer_known(&self) -> Result<(), HelperError> {
        // The peer may never come back, and a waiting call holds a permit.
        let known = self.handles.ask(|done| Input::AwaitPeer { peer: self.call.node.clone(), done });
        self.while_called(known).await?.ok_or(HelperError::Stopping)
    }
}

fn change_failed(why: impl std::fmt::Display) -> HelperError {
    HelperError::MembershipChange(why.to_string())
}

/// Reads the fingerprints of the committed live rows in a key range, in chunks. The `next` of each chunk but the last is its last key.
async fn read_live_rows(
    copy: &Arc<Shard>,
    mut after: Option<Key>,
    upto: Option<Key>,
) -> Result<Vec<store::CommittedChunk>, HelperError> {
    let (mut chunks, mut row_count) = (Vec::new(), 0);
    loop {
        let (copy, upto) = (Arc::clone(copy), upto.clone());
        let read_chunk = move || copy.committed_chunk(after.as_ref(), upto.as_ref(), CHUNK_ROWS_MAX, CHUNK_BYTES_MAX);
        let chunk = blocking(read_chunk).await?;
        row_count += chunk.rows.len();
        if row_count > FINGERPRINTS_MAX {
            return Err(HelperError::TooManyRows);
        }
        after = chunk.next.clone();
        chunks.push(chunk);
        if after.is_none() {
            return Ok(chunks);
        }
    }
}

/// Reads the keys and versions of the tombstones in a key range, up to `PAIRS_PER_ANSWER_MAX` of them.
async fn read_tombstones(
    copy: Arc<Shard>,
    after: Option<Key>,
    upto: Option<Key>,
) -> Result<Vec<(Key, Ballot)>, HelperError> {
    blocking(move || copy.tombstones_in_range(after.as_ref(), upto.as_ref(), PAIRS_PER_ANSWER_MAX)).await
}
