//! One exchange of a comparison by recent changes (rule 22 of docs/protocol.md): its request, its answer, and both nodes' parts.

use serde::{Deserialize, Serialize};

use crate::messagepack::at_most;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::peer_client::PeerClient;
use crate::replication::wire::{GcRound, PAIRS_PER_ANSWER_MAX};
use crate::store::ChangeList;
use crate::store::digest::{Buckets, Digest, Summary};
use crate::store::recent::{Checksums, Difference, SummedRow};
use crate::telemetry;
use crate::types::{Ballot, Key, KeyMap, ShardId};

/// The most rows in one list. No node's change log holds as many.
pub(super) const LISTED_ROWS_MAX: usize = 1 << 18;
/// This node goes back this many times as far as the peer, because it takes further commits while the list travels.
const OWN_DEPTH_FACTOR: usize = 8;

/// The requests of peers with `VERSION_WITH_RECENT_CHANGES`.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::replication::quorum) enum RepairRequest {
    /// Answered by one [`ChangesAnswer::Head`], and then by [`ChangesAnswer::Changed`].
    Changes(ChangesRequest),
    /// Step 2 of a garbage collection. Acknowledged once the peer has every row that the sender has, or a newer one.
    CatchUp(GcRound),
}

/// The arguments of `Shard::list_changes`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::replication::quorum) struct ChangesRequest {
    pub(in crate::replication::quorum) shard: ShardId,
    /// The peer first settles its open votes on the shard.
    pub(in crate::replication::quorum) settle: bool,
    pub(super) since: Option<Summary>,
    pub(super) depth: usize,
    pub(in crate::replication::quorum) buckets: Option<Buckets>,
    /// The sender has caught up with a majority, so a peer that is still catching up goes first.
    #[serde(default)]
    pub(in crate::replication::quorum) can_wait: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::replication::quorum) enum ChangesAnswer {
    Head {
        epoch: u64,
        checksums: Checksums,
        is_all: bool,
    },
    Changed(#[serde(deserialize_with = "at_most::<_, _, PAIRS_PER_ANSWER_MAX>")] Vec<(Key, SummedRow)>),
    /// The whole answer of a peer that is loading a snapshot, or goes first. What it still lacks would make both nodes read all their keys.
    Loading,
}

/// What one exchange has shown.
#[derive(Debug, Default)]
pub(super) struct ComparedChanges {
    pub(super) difference: Difference,
    pub(super) peer_floor: Ballot,
    pub(super) peer_epoch: u64,
    /// The peer has listed all changes that it knows of.
    pub(super) is_all: bool,
}

/// The peer's part: the answers to a request.
pub(in crate::replication::quorum) async fn list(
    handles: &Handles,
    ChangesRequest { shard, settle, since, depth, buckets, .. }: ChangesRequest,
) -> Result<impl Iterator<Item = ChangesAnswer> + use<>, HelperError> {
    let no_rows = |checksums, is_all| ChangeList { checksums, rows: KeyMap::default(), is_all };
    let ChangeList { checksums, rows, is_all } = match (handles.store.find(&shard).await?, since) {
        (None, _) => no_rows(Checksums::ByBucket(Digest::new(Ballot::ZERO)), true),
        (Some(copy), Some(same)) if copy.summary_in_memory() == since => no_rows(Checksums::Total(same), false),
        (Some(copy), _) => blocking(move || copy.list_changes(since, depth, buckets.as_ref())).await?,
    };
    // The file may have been lost since the votes were settled.
    if settle && handles.store.is_missing_rows(&shard) {
        return Err(HelperError::RequestDropped);
    }
    let head = ChangesAnswer::Head { epoch: handles.membership.borrow().epoch(), checksums, is_all };
    let mut rows = rows.into_iter();
    let parts = std::iter::repeat_with(move || rows.by_ref().take(PAIRS_PER_ANSWER_MAX).collect::<Vec<_>>());
    Ok(std::iter::once(head).chain(parts.take_while(|part| !part.is_empty()).map(ChangesAnswer::Changed)))
}

/// This node's part: asks the peer for its list, and compares that with the local copy.
pub(super) async fn compare(
    peer: &PeerClient<'_>,
    handles: &Handles,
    request: ChangesRequest,
) -> Result<ComparedChanges, HelperError> {
    let mut answers = peer.ask(&RepairRequest::Changes(request.clone())).await?;
    let (epoch, checksums, is_all) = match answers.next_of().await? {
        Some(ChangesAnswer::Head { epoch, checksums, is_all }) => (epoch, checksums, is_all),
        Some(ChangesAnswer::Loading) => return Err(HelperError::PeerIsLoading),
        _ => return Err(HelperError::UnexpectedAnswer),
    };
    let mut rows = KeyMap::default();
    while let Some(answer) = answers.next_of().await? {
        match answer {
            ChangesAnswer::Changed(part) if rows.len() < LISTED_ROWS_MAX => rows.extend(part),
            _ => return Err(HelperError::UnexpectedAnswer),
        }
    }
    metrics::counter!(telemetry::COMPARED_ROWS).increment(rows.len() as u64);
    let (ChangesRequest { shard, since, depth, buckets, .. }, theirs) = (request, checksums.summary());
    // Merely asking for a shard that no node stores must not create it.
    let difference = if since == Some(theirs) || (theirs == Summary::default() && !handles.store.exists(&shard)) {
        Difference::default()
    } else {
        let (copy, within) = (handles.store.get(&shard).await?, buckets.unwrap_or_else(Buckets::all));
        blocking(move || {
            copy.compare_changes(ChangeList { checksums, rows, is_all }, &within, depth * OWN_DEPTH_FACTOR)
        })
        .await?
    };
    Ok(ComparedChanges { difference, peer_floor: theirs.floor, peer_epoch: epoch, is_all })
}
