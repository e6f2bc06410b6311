//! The client side of *calls*: the requests that this node's *helpers*, its background tasks, make of one peer. `serve.rs` answers them.
//!
//! Each method sends one kind of request, and checks the kind of its answer. An answer comes in parts, and ends with an end marker.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use metrics::Counter;
use serde::de::DeserializeOwned;

use super::calls::AnswerParts;
use super::copies::FollowMode;
use super::handles::{CaughtUpWith, FINGERPRINTS_MAX, Handles, HelperError, SHARDS_MAX};
use super::turns::Turn;
use crate::cluster::membership::Membership;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::register::Record;
use crate::replication::wire::{self, Answer, GcRound, Refused, SHARDS_PER_ANSWER_MAX};
use crate::store::RowState;
use crate::store::digest::{Buckets, Digest, Fingerprint, Root, Summary};
use crate::telemetry;
use crate::types::{Ballot, Key, NodeId, ShardId, StorageId, Value};

/// Makes requests of one peer.
pub(super) struct PeerClient<'a> {
    pub(super) node: &'a NodeId,
    handles: &'a Handles,
    /// The metric that counts the bytes of the peer's answers.
    bytes: Counter,
    /// The turn of the fetch that makes the requests. A request fails if the peer stalls while another fetch waits for that turn.
    pub(super) turn: Option<Arc<Turn>>,
}

impl<'a> PeerClient<'a> {
    pub(super) fn new(node: &'a NodeId, handles: &'a Handles) -> Self {
        Self { node, handles, bytes: metrics::counter!(telemetry::COMPARED_BYTES), turn: None }
    }

    /// A client of another peer, within the same turn.
    pub(super) fn of_other(&self, node: &'a NodeId) -> Self {
        Self { turn: self.turn.clone(), ..Self::new(node, self.handles) }
    }

    /// For a scrub: the *fingerprints*, or hashes, of the peer's rows in a key range (start exclusive, end inclusive). If those of its live
    /// rows add up to `sum`, the peer has the same rows as this node, and lists none.
    pub(super) async fn fingerprints(
        &self,
        shard: &ShardId,
        (after, upto): (Option<&Key>, Option<&Key>),
        sum: Fingerprint,
    ) -> Result<ReplicaAnswer, HelperError> {
        let (after, upto) = (after.cloned(), upto.cloned());
        let mut answers = self.ask(&PeerMessage::Fingerprints { shard: shard.clone(), after, upto, sum }).await?;
        let mut reported = ReplicaAnswer::default();
        while let Some(answer) = answers.next().await? {
            match answer {
                Answer::SamePrints(floor) => reported = ReplicaAnswer { floor, rows: None },
                Answer::Prints(floor, listed_rows) => {
                    let rows = reported.rows.get_or_insert_default();
                    rows.extend(
                        listed_rows
                            .into_iter()
                            .map(|(key, upd, fingerprint)| (key, RowState { upd, print: fingerprint })),
                    );
                    // The bound allows as many tombstones as live rows.
                    if rows.len() > 2 * FINGERPRINTS_MAX {
                        return Err(HelperError::TooManyRows);
                    }
                    reported.floor = floor;
                }
                _ => return Err(HelperError::UnexpectedAnswer),
            }
        }
        Ok(reported)
    }

    /// The peer's rows of these keys. Keys that it lacks are left out.
    pub(super) async fn rows_of(&self, shard: &ShardId, keys: Vec<Key>) -> Result<Vec<(Key, Record)>, HelperError> {
        let (mut answers, mut rows) = (self.ask(&PeerMessage::Rows(shard.clone(), keys)).await?, Vec::new());
        while let Some(answer) = answers.next().await? {
            let Answer::Rows(part) = answer else { return Err(HelperError::UnexpectedAnswer) };
            rows.extend(part);
        }
        Ok(rows)
    }

    /// Starts a listing of the peer's keys and versions in these buckets of the shard's digest.
    pub(super) async fn list_versions(&self, shard: &ShardId, buckets: &Buckets) -> Result<PeerAnswers, HelperError> {
        self.ask(&PeerMessage::ListVersions(shard.clone(), buckets.clone())).await
    }

    /// Starts a listing of the peer's keys whose ballot is higher than their version, each with that ballot.
    pub(super) async fn list_higher_ballots(&self, shard: &ShardId) -> Result<PeerAnswers, HelperError> {
        self.ask(&PeerMessage::ListRaisedBallots(shard.clone())).await
    }

    /// Waits until the peer's votes from before the joint `epoch` are decided. Returns the highest ballot that it may have promised.
    ///
    /// `slot` is the peer's own slot among the old voters. The request fails if the peer has another, as after it has lost its disk.
    pub(super) async fn await_old_votes(&self, epoch: u64, slot: usize) -> Result<Ballot, HelperError> {
        self.ask_ballot(&PeerMessage::AwaitOldVotes { epoch, slot }).await
    }

    /// For a flush of the shard: the highest ballot that the replica in this `slot` has promised or accepted, once it has this `epoch`.
    pub(super) async fn highest_ballot(&self, shard: &ShardId, epoch: u64, slot: usize) -> Result<Ballot, HelperError> {
        self.ask_ballot(&PeerMessage::HighestBallot { shard: shard.clone(), epoch, slot }).await
    }

    async fn ask_ballot(&self, request: &PeerMessage) -> Result<Ballot, HelperError> {
        match self.ask_once(request).await? {
            Answer::Ceiling(ballot) => Ok(ballot),
            _ => Err(HelperError::UnexpectedAnswer),
        }
    }

    /// The voters with which the peer has compared its rows in a joint epoch.
    pub(super) async fn caught_up_with(&self) -> Result<CaughtUpWith, HelperError> {
        match self.ask_once(&PeerMessage::CaughtUpWith).await? {
            Answer::Scanned(epoch, old_voters) => Ok(CaughtUpWith { epoch, old_voters }),
            _ => Err(HelperError::UnexpectedAnswer),
        }
    }

    /// Asks the peer to send the commits of these shards from now on. A long list takes several requests, of which the later ones add to
    /// it.
    pub(super) async fn follow(&self, shards: &[ShardId], mode: FollowMode) -> Result<(), HelperError> {
        let (first, rest) = shards.split_at(shards.len().min(SHARDS_PER_ANSWER_MAX));
        self.send_acked(&PeerMessage::Follow { shards: first.to_vec(), replaces: mode == FollowMode::Replace }).await?;
        for shards in rest.chunks(SHARDS_PER_ANSWER_MAX).map(<[ShardId]>::to_vec) {
            self.send_acked(&PeerMessage::Follow { shards, replaces: false }).await?;
        }
        Ok(())
    }

    /// The peer's *root*: one hash over all shards that both nodes hold.
    pub(super) async fn root(&self) -> Result<Root, HelperError> {
        match self.ask_once(&PeerMessage::Root).await? {
            Answer::Root(root) => Ok(Root(root)),
            _ => Err(HelperError::UnexpectedAnswer),
        }
    }

    /// Waits until the peer has caught up with a majority on the shards that it replicates under `next`.
    pub(super) async fn wait_caught_up(&self, next: &Membership) -> Result<(), HelperError> {
        self.send_acked(&PeerMessage::FetchAssignedShards(Value::from(next.encode()))).await
    }

    /// Asks the peer to enter this node, with this disk, into the configuration as a member.
    pub(super) async fn request_slot(&self, disk: StorageId) -> Result<(), HelperError> {
        self.send_acked(&PeerMessage::Register(disk)).await
    }

    /// The disk id that `node` presented when it connected to the peer. `None` if the two are not connected.
    pub(super) async fn disk_of(&self, node: &NodeId) -> Result<Option<StorageId>, HelperError> {
        match self.ask_once(&PeerMessage::DiskOf(node.clone())).await? {
            Answer::Disk(disk) => Ok(disk),
            _ => Err(HelperError::UnexpectedAnswer),
        }
    }

    /// The shards that the peer stores, once all that was chosen before is visible there.
    pub(super) async fn shards(&self) -> Result<BTreeMap<ShardId, Summary>, HelperError> {
        let mut theirs = BTreeMap::new();
        let mut answers = self.ask(&PeerMessage::ListShards).await?;
        while let Some(answer) = answers.next().await? {
            let Answer::Shards(part) = answer else { return Err(HelperError::UnexpectedAnswer) };
            theirs.extend(part);
            if theirs.len() > SHARDS_MAX {
                return Err(HelperError::TooManyShards);
            }
        }
        Ok(theirs)
    }

    /// Step 1 of a garbage collection (`garbage/collect.rs`): has the peer refuse all ballots up to the new GC floor.
    pub(super) async fn refuse_old_ballots(&self, gc_round: &GcRound) -> Result<Refused, HelperError> {
        match self.ask_once(&PeerMessage::RefuseOldBallots(gc_round.clone())).await? {
            Answer::Refused(refused) => Ok(refused),
            _ => Err(HelperError::UnexpectedAnswer),
        }
    }

    /// Step 2: the digest of the peer's rows up to the new GC floor. It leaves out the tombstones up to `highest_current_floor`, the
    /// highest GC floor that any replica has already.
    pub(super) async fn old_rows_digest(
        &self,
        gc_round: &GcRound,
        highest_current_floor: Ballot,
    ) -> Result<Digest, HelperError> {
        self.ask_digest(&PeerMessage::OldRowsDigest(gc_round.clone(), highest_current_floor)).await
    }

    /// Step 3: asks the peer to raise its GC floor and drop the tombstones, provided that it still has the disk that refused in step 1.
    pub(super) async fn raise_gc_floor(&self, gc_round: &GcRound, storage_id: StorageId) -> Result<(), HelperError> {
        self.send_acked(&PeerMessage::RaiseGcFloor(gc_round.clone(), storage_id)).await
    }

    /// Sends a request whose answer is one digest.
    pub(super) async fn ask_digest(&self, request: &PeerMessage) -> Result<Digest, HelperError> {
        match self.ask_once(request).await? {
            Answer::Digest(digest) => Ok(digest),
            _ => Err(HelperError::UnexpectedAnswer),
        }
    }

    /// Sends a request whose only answer is an acknowledgement.
    pub(super) async fn send_acked(&self, request: &PeerMessage) -> Result<(), HelperError> {
        self.ask(request).await?.end().await
    }

    /// Sends a request whose answer has exactly one part.
    async fn ask_once(&self, request: &PeerMessage) -> Result<Answer, HelperError> {
        let mut answers = self.ask(request).await?;
        let answer = answers.next().await?.ok_or(HelperError::UnexpectedAnswer)?;
        answers.end().await?;
        Ok(answer)
    }

    pub(super) async fn ask(&self, request: &PeerMessage) -> Result<PeerAnswers, HelperError> {
        let call = self.handles.caller.call(self.node, request, &[]);
        let parts = unless_stalled(self.turn.as_deref(), call).await??;
        Ok(PeerAnswers { parts, bytes: self.bytes.clone(), turn: self.turn.clone() })
    }
}

async fn unless_stalled<T>(turn: Option<&Turn>, waiting: impl Future<Output = T>) -> Result<T, HelperError> {
    let Some(turn) = turn else { return Ok(waiting.await) };
    tokio::select! {
        biased;
        result = waiting => Ok(result),
        () = turn.stalled() => Err(HelperError::GaveWay),
    }
}

/// The parts of the peer's answer to one request. `bytes` is the metric that counts their size.
pub(super) struct PeerAnswers {
    parts: AnswerParts,
    bytes: Counter,
    turn: Option<Arc<Turn>>,
}

impl PeerAnswers {
    /// Waits for the answer's end marker, and fails if another part comes first.
    async fn end(mut self) -> Result<(), HelperError> {
        self.next().await?.map_or(Ok(()), |_| Err(HelperError::UnexpectedAnswer))
    }

    /// The next part of the answer, or `None` after its end marker. A missing end marker is an error.
    pub(super) async fn next(&mut self) -> Result<Option<Answer>, HelperError> {
        Self::decode(&self.next_part().await?)
    }

    /// Like `next`, for a listing of keys.
    pub(super) async fn next_pairs(&mut self) -> Result<Option<Vec<(Key, Ballot)>>, HelperError> {
        match self.next().await? {
            Some(Answer::Pairs(pairs)) => Ok(Some(pairs)),
            Some(_) => Err(HelperError::UnexpectedAnswer),
            None => Ok(None),
        }
    }

    /// Like `next`, for an answer whose parts have a type of their own.
    pub(super) async fn next_of<T: DeserializeOwned>(&mut self) -> Result<Option<T>, HelperError> {
        let part = self.next_part().await?;
        match wire::decode(&part) {
            Ok(answer) => Ok(Some(answer)),
            Err(_) => Self::decode(&part)?.map_or(Ok(None), |_| Err(HelperError::UnexpectedAnswer)),
        }
    }

    async fn next_part(&mut self) -> Result<Bytes, HelperError> {
        let part =
            unless_stalled(self.turn.as_deref(), self.parts.recv()).await?.ok_or(HelperError::UnexpectedAnswer)??;
        self.bytes.increment(part.len() as u64);
        Ok(part)
    }

    fn decode(part: &[u8]) -> Result<Option<Answer>, HelperError> {
        match wire::decode(part)? {
            Answer::Done => Ok(None),
            Answer::Failed(reason) => Err(HelperError::Peer(reason)),
            answer => Ok(Some(answer)),
        }
    }
}

/// A replica's answer about one key range of a scrub: its GC floor, and its rows' versions and fingerprints.
#[derive(Debug, Default)]
pub(super) struct ReplicaAnswer {
    pub(super) floor: Ballot,
    /// `None` if its rows are the same as this node's.
    pub(super) rows: Option<BTreeMap<Key, RowState>>,
}
