//! One exchange of a comparison by recent changes (rule 22 of docs/protocol.md): its request, its answer, and both nodes' parts.

use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use crate::messagepack::at_most;
use crate::replication::catch_up::{CopyMark, LISTED_ROWS_MAX, ShardFileId};
use crate::replication::peer_protocol::{ChangesRequest, PeerMessage};
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::peer_client::{PeerAnswers, PeerClient};
use crate::replication::wire::PAIRS_PER_ANSWER_MAX;
use crate::store::ChangeList;
use crate::store::digest::{Buckets, Digest, Summary};
use crate::store::recent::{Checksums, Difference, SummedRow};
use crate::telemetry;
use crate::types::{Ballot, Key, KeyMap, ShardId};

/// This node goes back this many times as far as the peer, because it takes further commits while the list travels.
const OWN_DEPTH_FACTOR: usize = 8;

/// The answer to `ListChanges`: one `Head`, and then the rows that have changed.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::replication::quorum) enum ChangesAnswer {
    Head(ChangesHead),
    Changed(#[serde(deserialize_with = "at_most::<_, _, PAIRS_PER_ANSWER_MAX>")] Vec<(Key, SummedRow)>),
    /// The whole answer of a peer that is loading a snapshot. What it still lacks would make both nodes read all their keys.
    Loading,
}

/// The peer's copy at the moment of its list.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::replication::quorum) struct ChangesHead {
    pub(in crate::replication::quorum) epoch: u64,
    pub(in crate::replication::quorum) checksums: Checksums,
    /// The peer has listed all changes that it knows of.
    pub(in crate::replication::quorum) is_all: bool,
    /// The peer has not caught up with a majority yet.
    pub(in crate::replication::quorum) is_behind: bool,
    pub(in crate::replication::quorum) file: Option<ShardFileId>,
}

impl ChangesHead {
    pub(super) fn mark(&self) -> CopyMark {
        CopyMark { file: self.file, floor: self.checksums.summary().floor }
    }
}

/// The peer's part: the answers to a request.
pub(in crate::replication::quorum) async fn list(
    handles: &Handles,
    ChangesRequest { shard, settle, since, depth, buckets }: ChangesRequest,
) -> Result<impl Iterator<Item = ChangesAnswer> + use<>, HelperError> {
    let no_rows = |checksums, is_all| ChangeList { checksums, rows: KeyMap::default(), is_all };
    // Read first: if the flag is clear, the list shows the rows with which this node has caught up.
    let is_behind = handles.is_catching_up.load(Ordering::Relaxed);
    let copy = handles.store.find(&shard).await?;
    let file = copy.as_ref().map(|copy| copy.file_id());
    let ChangeList { checksums, rows, is_all } = match (copy, since) {
        (None, _) => no_rows(Checksums::ByBucket(Digest::new(Ballot::ZERO)), true),
        (Some(copy), Some(same)) if copy.summary_in_memory() == since => no_rows(Checksums::Total(same), false),
        (Some(copy), _) => blocking(move || copy.list_changes(since, depth, buckets.as_ref())).await?,
    };
    // The file may have been lost since the votes were settled.
    if settle && handles.store.is_missing_rows(&shard) {
        return Err(HelperError::RequestDropped);
    }
    let head = ChangesAnswer::Head(ChangesHead {
        epoch: handles.membership.borrow().epoch(),
        checksums,
        is_all,
        is_behind,
        file,
    });
    let mut rows = rows.into_iter();
    let parts = std::iter::repeat_with(move || rows.by_ref().take(PAIRS_PER_ANSWER_MAX).collect::<Vec<_>>());
    Ok(std::iter::once(head).chain(parts.take_while(|part| !part.is_empty()).map(ChangesAnswer::Changed)))
}

/// This node's part: asks the peer for its list, and compares that with the local copy.
pub(super) async fn compare(
    peer: &PeerClient<'_>,
    handles: &Handles,
    request: ChangesRequest,
) -> Result<(ChangesHead, Difference), HelperError> {
    let (head, mut answers) = ask(peer, &request).await?;
    let (ChangesRequest { shard, since, depth, buckets, .. }, theirs) = (request, head.checksums.summary());
    let mut rows = KeyMap::default();
    while let Some(answer) = answers.next_of().await? {
        match answer {
            ChangesAnswer::Changed(part) if rows.len() < LISTED_ROWS_MAX => rows.extend(part),
            _ => return Err(HelperError::UnexpectedAnswer),
        }
    }
    metrics::counter!(telemetry::COMPARED_ROWS).increment(rows.len() as u64);
    // Merely asking for a shard that no node stores must not create it.
    if since == Some(theirs) || (theirs == Summary::default() && !handles.store.exists(&shard)) {
        return Ok((head, Difference::default()));
    }
    let (copy, within) = (handles.store.get(&shard).await?, buckets.unwrap_or_else(Buckets::all));
    let list = ChangeList { checksums: head.checksums.clone(), rows, is_all: head.is_all };
    Ok((head, blocking(move || copy.compare_changes(list, &within, depth * OWN_DEPTH_FACTOR)).await?))
}

/// Which file the peer has of the shard, and its GC floor.
pub(super) async fn copy_mark(peer: &PeerClient<'_>, shard: &ShardId) -> Result<CopyMark, HelperError> {
    let no_changes = ChangesRequest { shard: shard.clone(), settle: false, since: None, depth: 0, buckets: None };
    Ok(ask(peer, &no_changes).await?.0.mark())
}

/// Returns the first part of the answer, and the others.
async fn ask(peer: &PeerClient<'_>, request: &ChangesRequest) -> Result<(ChangesHead, PeerAnswers), HelperError> {
    let mut answers = peer.ask(&PeerMessage::ListChanges(request.clone())).await?;
    match answers.next_of().await? {
        Some(ChangesAnswer::Head(head)) => Ok((head, answers)),
        Some(ChangesAnswer::Loading) => Err(HelperError::PeerIsLoading),
        _ => Err(HelperError::UnexpectedAnswer),
    }
}
