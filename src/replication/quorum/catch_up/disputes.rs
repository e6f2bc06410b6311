//! Repairs rows in which two copies differ below the GC floor that both have. No version or tombstone tells which copy is right, so a
//! majority of the replicas decides, as in a scrub. Releases before 0.5.0 could bring deleted rows back in this way.

use std::collections::BTreeMap;

use futures_util::future::join_all;

use super::recent::copy_mark;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::peer_client::PeerClient;
use crate::replication::quorum::replicas::OtherReplicas;
use crate::replication::scrub::{ReplicaReport, Verdict, judge};
use crate::store::{self, RowRepair, RowState, Shard, StoredRow};
use crate::telemetry;
use crate::types::{Ballot, Key, NodeId, ShardId};

/// The replicas' rows of so many keys are in memory at once.
const KEYS_AT_ONCE: usize = 64;

/// What one replica has of some keys.
struct ReplicaRows {
    floor: Ballot,
    rows: BTreeMap<Key, StoredRow>,
}

#[derive(Default)]
struct RepairedRows {
    removed: u64,
    restored: u64,
}

/// Makes the rows of these keys what a majority of the replicas has. Rows on which no majority agrees stay.
pub(super) async fn follow_majority(handles: &Handles, shard: &ShardId, keys: Vec<Key>) -> Result<(), HelperError> {
    // Only the replicas of a finished change of voters count. The copies go on differing, so they are compared again.
    let others = match OtherReplicas::of(handles, shard).await {
        Err(HelperError::MembershipChange(_)) => return Ok(()),
        others => others?,
    };
    let (mut repaired, mut result) = (RepairedRows::default(), Ok(()));
    for keys in keys.chunks(KEYS_AT_ONCE) {
        match repair_some(handles, shard, &others, keys.to_vec()).await {
            Ok(some) => {
                repaired.removed += some.removed;
                repaired.restored += some.restored;
            }
            Err(error) => {
                result = Err(error);
                break;
            }
        }
    }
    let RepairedRows { removed, restored } = repaired;
    if removed + restored > 0 {
        metrics::counter!(telemetry::OLD_ROWS_REPAIRED, "action" => "removed").increment(removed);
        metrics::counter!(telemetry::OLD_ROWS_REPAIRED, "action" => "restored").increment(restored);
        tracing::warn!(
            %shard, removed, restored,
            "this copy differed from a majority of the replicas below its GC floor: keys that they have deleted were removed, and keys \
             that they have were restored"
        );
    }
    result
}

async fn repair_some(
    handles: &Handles,
    shard: &ShardId,
    others: &OtherReplicas,
    keys: Vec<Key>,
) -> Result<RepairedRows, HelperError> {
    let answers = join_all(others.peers.iter().map(|peer| rows_of(handles, peer, shard, keys.clone()))).await;
    let answers: Vec<ReplicaRows> = answers.into_iter().flatten().collect();
    let Some(copy) = handles.store.find(shard).await? else { return Ok(RepairedRows::default()) };
    let others = others.clone();
    blocking(move || repair(&copy, keys, &answers, &others)).await
}

/// `None` if the replica does not answer, or its file or floor changes meanwhile. A missing row would then not mean what it seems to.
async fn rows_of(handles: &Handles, node: &NodeId, shard: &ShardId, keys: Vec<Key>) -> Option<ReplicaRows> {
    let peer = PeerClient::new(node, handles);
    let before = copy_mark(&peer, shard).await.ok()?;
    let records = peer.rows_of(shard, keys).await.ok()?.into_iter();
    let rows = records.map(|(key, record)| (key, StoredRow { op: record.op, upd: record.upd, ballot: record.ballot }));
    (copy_mark(&peer, shard).await.ok()? == before).then(|| ReplicaRows { floor: before.floor, rows: rows.collect() })
}

fn repair(
    copy: &Shard,
    keys: Vec<Key>,
    answers: &[ReplicaRows],
    others: &OtherReplicas,
) -> Result<RepairedRows, store::Error> {
    // A row is repaired only in the file.
    copy.flush()?;
    let (floor, mut repaired) = (copy.gc_floor(), RepairedRows::default());
    for key in keys {
        let state = |row| RowState::of(&key, row, floor);
        let mine = copy.stored(&key)?;
        let seen = state(mine.as_ref());
        let report = |answer: &ReplicaRows| ReplicaReport {
            floor: answer.floor,
            seen: RowState::of(&key, answer.rows.get(&key), floor),
        };
        let reports: Vec<_> = answers.iter().map(report).collect();
        let Verdict::Mend(correct) = judge(floor, seen, &reports, others.replicas, others.is_replica_here) else {
            continue;
        };
        let mut rows = answers.iter().filter_map(|answer| answer.rows.get(&key));
        let to = rows.find(|row| correct.is_some() && state(Some(row)) == correct).cloned();
        let count = if to.is_some() { &mut repaired.restored } else { &mut repaired.removed };
        *count += u64::from(copy.repair_row(&RowRepair { key: key.clone(), floor, seen, to })?);
    }
    Ok(repaired)
}
