//! Compares a shard's rows, values included, with the other replicas, and repairs those that a majority contradicts. It is the last part of
//! a *scrub* (`scrubber.rs`), which has checked the shard's file and its digest before.
//!
//! The rows are read in *chunks*. A row's *fingerprint* is a hash that covers its value. For each chunk:
//!
//! 1. The other replicas get its key range and the sum of its fingerprints. A replica whose sum differs lists its own rows.
//! 2. Each row gets a verdict: it is correct (`Stays`), it must be repaired (`Mend`), or no value has a majority (`Unclear`).
//! 3. The rows to repair are fetched from a replica that has the majority's value, and written to the file.
//!
//! **Why a repair is safe.** It only undoes damage to this node's file:
//!
//! - Only chosen rows are compared, and Paxos chooses one value for each version. So if this node has the majority's version with another
//!   value, its file has been altered.
//! - A replica raises its GC floor only when it has all rows up to that floor (rule 10 of docs/protocol.md). So if this node lacks such an
//!   old row that a majority has, or has one that a majority lacks, its file has been altered too.
//! - No ballot, version or floor decreases, and no vote is withdrawn.
//!
//! **What it cannot detect.** The same change to a majority of the files goes unnoticed. A row that was added with a version above the
//! floor, or whose version was raised, looks like a write that others missed, and spreads as one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::join_all;

use super::catch_up::comparison::fetch_all;
use super::replicas::OtherReplicas;
use crate::cluster::membership::majority;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::peer_client::{PeerClient, ReplicaAnswer};
use crate::replication::repair::split_into_requests;
use crate::replication::scrub::{ReplicaReport, Verdict, judge};
use crate::replication::scrubber::{Findings, ScrubPeers, Scrubber};
use crate::store::{self, CommittedChunk as Chunk, RowRepair, RowState as RowFingerprint, Shard, StoredRow};
use crate::types::{Ballot, Key, NodeId, ShardId};

/// Maximum number of rows in one compared chunk.
pub(super) const CHUNK_ROWS_MAX: usize = 1024;
/// Bytes of keys and values after which a chunk ends.
pub(super) const CHUNK_BYTES_MAX: u64 = 1 << 20;

/// The other replicas' answers about one chunk.
type ChunkAnswers = Vec<(NodeId, ReplicaAnswer)>;

/// A row that must be repaired, or on which the replicas disagree.
struct JudgedRow {
    key: Key,
    /// `None` if this node has no row of the key.
    local: Option<RowFingerprint>,
    verdict: Verdict,
}

/// A row to be replaced by the majority's.
struct PlannedRepair {
    key: Key,
    local: Option<RowFingerprint>,
    correct: RowFingerprint,
}

pub(super) struct DriverPeers {
    pub(super) handles: Handles,
}

#[async_trait]
impl ScrubPeers for DriverPeers {
    fn keep_held(&self, shards: &mut Vec<ShardId>) {
        let holders = self.handles.shard_holders();
        shards.retain(|shard| holders.is_held_here(shard));
    }

    async fn can_restore(&self, shard: &ShardId) -> bool {
        OtherReplicas::of(&self.handles, shard).await.is_ok_and(|others| others.can_do_without_this_node())
    }

    async fn compare(&self, scrubber: &Scrubber, shard: &ShardId, findings: &mut Findings) -> io::Result<bool> {
        self.compare_rows(scrubber, shard, findings).await.map_err(io::Error::other)
    }
}

impl DriverPeers {
    async fn compare_rows(
        &self,
        scrubber: &Scrubber,
        shard: &ShardId,
        findings: &mut Findings,
    ) -> Result<bool, HelperError> {
        let others = &OtherReplicas::of(&self.handles, shard).await?;
        if findings.was_digest_wrong {
            for peer in &others.peers {
                fetch_all(&self.handles, peer, |other| other == shard).await?;
            }
        }
        // The last key of the previous chunk.
        let mut after: Option<Key> = None;
        loop {
            let Some(copy) = self.handles.store.find(shard).await? else { return Ok(false) };
            let floor = copy.gc_floor();
            let chunk = read_chunk(copy.clone(), after.clone()).await?;
            let bytes = scrubber.count_read(&copy, chunk.rows.len() as u64, chunk.bytes);
            let answers = self.ask_replicas(shard, others, after.as_ref(), &chunk).await?;
            after.clone_from(&chunk.next);
            let some_replica_differs = answers.iter().any(|(_, answer)| answer.rows.is_some());
            if some_replica_differs {
                let (repaired, unclear) = self.repair_chunk(&copy, floor, chunk, answers, others).await?;
                scrubber.report(shard, findings, repaired, unclear);
            }
            drop(copy);
            if after.is_none() {
                return Ok(true);
            }
            scrubber.limit_rate(bytes).await;
        }
    }

    /// Sends each reachable replica the chunk's key range and sum. Fails without the answers of a majority, which a verdict needs.
    async fn ask_replicas(
        &self,
        shard: &ShardId,
        others: &OtherReplicas,
        after: Option<&Key>,
        chunk: &Chunk,
    ) -> Result<ChunkAnswers, HelperError> {
        let (range, sum) = ((after, chunk.next.as_ref()), chunk.sum());
        let asked = others.peers.iter().map(async |peer| {
            let answer = PeerClient::new(peer, &self.handles).fingerprints(shard, range, sum).await.ok()?;
            Some((peer.clone(), answer))
        });
        let answers: ChunkAnswers = join_all(asked).await.into_iter().flatten().collect();
        if answers.len() + usize::from(others.is_replica_here) < majority(others.replicas) {
            return Err(HelperError::TooFewAnswers);
        }
        Ok(answers)
    }

    /// Judges each row of the local `chunk`, and repairs those that a majority contradicts. `floor` is the local GC floor.
    /// Returns how many are repaired, and those that are unclear.
    async fn repair_chunk(
        &self,
        copy: &Arc<Shard>,
        floor: Ballot,
        chunk: Chunk,
        answers: ChunkAnswers,
        others: &OtherReplicas,
    ) -> Result<(u64, Vec<(Key, Ballot)>), HelperError> {
        let (shared_copy, replica_count, is_replica_here) = (copy.clone(), others.replicas, others.is_replica_here);
        let (judged, answers) = blocking(move || {
            let judged = judge_rows(&shared_copy, floor, chunk, &answers, replica_count, is_replica_here)?;
            Ok((judged, answers))
        })
        .await?;

        let mut repairs_by_source: BTreeMap<NodeId, Vec<PlannedRepair>> = BTreeMap::new();
        let (mut removals, mut unclear) = (Vec::new(), Vec::new());
        for JudgedRow { key, local, verdict } in judged {
            match verdict {
                Verdict::Stays => {}
                Verdict::Unclear => unclear.push((key, local.map_or(floor, |local| local.upd))),
                // The majority has no such row.
                Verdict::Mend(None) => removals.push(row_repair(key, floor, local, None)),
                Verdict::Mend(Some(correct)) => {
                    let Some(source) = replica_with_row(&answers, &key, &correct) else { continue };
                    repairs_by_source.entry(source.clone()).or_default().push(PlannedRepair { key, local, correct });
                }
            }
        }

        let mut repaired = write_repairs(copy.clone(), removals).await?;
        for (source, planned) in repairs_by_source {
            let repairs = self.fetch_correct_rows(copy.id(), floor, &source, planned).await?;
            repaired += write_repairs(copy.clone(), repairs).await?;
        }
        Ok((repaired, unclear))
    }

    /// Fetches the correct rows from `source`, a replica that has reported them.
    async fn fetch_correct_rows(
        &self,
        shard: &ShardId,
        floor: Ballot,
        source: &NodeId,
        planned: Vec<PlannedRepair>,
    ) -> Result<Vec<RowRepair>, HelperError> {
        let mut planned: BTreeMap<Key, PlannedRepair> = planned.into_iter().map(|row| (row.key.clone(), row)).collect();
        let mut repairs = Vec::new();
        for keys in split_into_requests(planned.keys().cloned().collect()) {
            for (key, record) in PeerClient::new(source, &self.handles).rows_of(shard, keys).await? {
                let Some(PlannedRepair { key, local, correct }) = planned.remove(&key) else { continue };
                let row = StoredRow { op: record.op, upd: record.upd, ballot: record.ballot };
                // Use the row only if it is still the one that the majority reported. The key may have been written since.
                if RowFingerprint::of(&key, Some(&row), floor) == Some(correct) {
                    repairs.push(row_repair(key, floor, local, Some(row)));
                }
            }
        }
        Ok(repairs)
    }
}

/// Reads the committed live rows that follow the key `after`. The chunk's `next` is its last key, or `None` at the end of the shard.
async fn read_chunk(copy: Arc<Shard>, after: Option<Key>) -> Result<Chunk, HelperError> {
    blocking(move || copy.committed_chunk(after.as_ref(), None, CHUNK_ROWS_MAX, CHUNK_BYTES_MAX)).await
}

/// A repair that replaces the row of `key`, provided that it is still as `expected`. Without a `replacement`, it removes the row.
fn row_repair(key: Key, floor: Ballot, expected: Option<RowFingerprint>, replacement: Option<StoredRow>) -> RowRepair {
    RowRepair { key, floor, seen: expected, to: replacement }
}

/// The first replica that has listed exactly this row.
fn replica_with_row<'a>(answers: &'a ChunkAnswers, key: &Key, row: &RowFingerprint) -> Option<&'a NodeId> {
    let has_row = |answer: &ReplicaAnswer| answer.rows.as_ref().and_then(|rows| rows.get(key)) == Some(row);
    answers.iter().find(|(_, answer)| has_row(answer)).map(|(node, _)| node)
}

/// Writes the repairs to the shard's file. Returns how many took effect.
async fn write_repairs(copy: Arc<Shard>, repairs: Vec<RowRepair>) -> Result<u64, HelperError> {
    blocking(move || {
        let mut repaired = 0;
        for repair in repairs {
            repaired += u64::from(copy.repair_row(&repair)?);
        }
        Ok(repaired)
    })
    .await
}

/// Judges each key that is in the local chunk, or that a replica has listed. Returns those that cannot stay as they are.
fn judge_rows(
    copy: &Shard,
    floor: Ballot,
    chunk: Chunk,
    answers: &ChunkAnswers,
    replica_count: usize,
    is_replica_here: bool,
) -> Result<Vec<JudgedRow>, store::Error> {
    let local_rows: BTreeMap<Key, RowFingerprint> =
        chunk.rows.into_iter().map(|row| (row.key, RowFingerprint { upd: row.upd, print: Some(row.print) })).collect();
    let listed_keys = answers.iter().filter_map(|(_, answer)| answer.rows.as_ref()).flat_map(BTreeMap::keys);
    let keys: BTreeSet<Key> = local_rows.keys().chain(listed_keys).cloned().collect();
    let mut judged = Vec::new();
    for key in keys {
        let local = match local_rows.get(&key) {
            Some(local) => Some(*local),
            // The chunk has only live rows, so look for a tombstone in the file.
            None => RowFingerprint::of(&key, copy.stored(&key)?.as_ref(), floor),
        };
        let report_of = |answer: &ReplicaAnswer| {
            // A replica that listed no rows had the same sum, so it holds what the local chunk holds.
            let rows = answer.rows.as_ref().unwrap_or(&local_rows);
            ReplicaReport { floor: answer.floor, seen: rows.get(&key).copied() }
        };
        let reports: Vec<ReplicaReport> = answers.iter().map(|(_, answer)| report_of(answer)).collect();
        let verdict = judge(floor, local, &reports, replica_count, is_replica_here);
        if verdict != Verdict::Stays {
            judged.push(JudgedRow { key, local, verdict });
        }
    }
    Ok(judged)
}
