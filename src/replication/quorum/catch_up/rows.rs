//! Finds the rows of one shard in which a peer differs, and fetches the newer ones. The driver *installs* those: they go through the
//! journal like any chosen record.

use std::collections::VecDeque;

use tokio::sync::oneshot;

use super::listing::DifferingPairs;
use crate::replication::catch_up::is_deleted_below;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::peer_client::PeerClient;
use crate::replication::register::{Address, Record};
use crate::replication::repair::{KEYS_PER_REQUEST_MAX, split_into_requests};
use crate::replication::wire::Answer;
use crate::store::compare::{PAIRS_PER_SCAN_MAX, ScanPosition, VERSION_BYTES, Versions};
use crate::store::digest::{Buckets, Digest};
use crate::store::{self, Shard, should_fetch};
use crate::types::{Ballot, Key, ShardId};

/// The most local rows that are removed because the peer has deleted and garbage-collected them. With more, the fetch fails.
const DELETED_KEYS_MAX: usize = 1 << 20;
/// The most keys that one listing reports as old on the peer and absent here. The next comparison finds the rest.
const OLD_KEYS_MAX: usize = 1 << 16;
/// Maximum number of fetched chunks that are not durable yet.
const INSTALLS_MAX: usize = 4;

/// Fetches rows of one shard from one peer. Each of its public methods returns once they are durable.
pub(super) struct RowFetcher<'a> {
    peer: &'a PeerClient<'a>,
    handles: &'a Handles,
    shard: &'a ShardId,
    fetched: u64,
    /// One receiver for each fetched chunk that is not durable yet.
    installing: VecDeque<oneshot::Receiver<()>>,
}

impl<'a> RowFetcher<'a> {
    pub(super) fn new(peer: &'a PeerClient<'a>, handles: &'a Handles, shard: &'a ShardId) -> Self {
        Self { peer, handles, shard, fetched: 0, installing: VecDeque::new() }
    }

    /// How many rows have come.
    pub(super) fn fetched(&self) -> u64 {
        self.fetched
    }

    /// Fetches the rows of those keys that are not here in these versions by now. Returns whether the peer had them all.
    pub(super) async fn fetch_listed(&mut self, pairs: Vec<(Key, Ballot)>) -> Result<bool, HelperError> {
        let copy = self.handles.store.get(self.shard).await?;
        let missed = blocking(move || missed_keys(&copy, pairs)).await?.newer;
        let expected = self.fetched + missed.len() as u64;
        self.fetch(missed).await?;
        self.wait_installed(0).await?;
        Ok(self.fetched == expected)
    }

    /// Lists the peer's keys and versions in these buckets, and fetches the rows that are newer there. Returns some keys that have no row
    /// here, and a version up to this node's GC floor there.
    pub(super) async fn fetch_newer_in(&mut self, buckets: Buckets) -> Result<Vec<Key>, HelperError> {
        let (shard, bytes_max) = (self.shard, self.handles.store.memory().compared_versions);
        tracing::debug!(%shard, peer = %self.peer.node, buckets = buckets.len(), "all keys are read to compare them");
        let copy = self.handles.store.get(shard).await?;
        let mut differing = DifferingPairs::list(self.peer, copy.clone(), buckets, bytes_max).await?;
        let (mut wanted, mut old_keys) = (Vec::new(), Vec::new());
        while let Some(pairs) = differing.next().await? {
            let copy = copy.clone();
            let missed = blocking(move || missed_keys(&copy, pairs)).await?;
            wanted.extend(missed.newer);
            old_keys.extend(missed.old);
            old_keys.truncate(OLD_KEYS_MAX);
            // Fetch the full chunks now, to bound memory. The last chunk goes on filling.
            let rest = wanted.split_off(wanted.len() - wanted.len() % KEYS_PER_REQUEST_MAX);
            self.fetch(std::mem::replace(&mut wanted, rest)).await?;
        }
        self.fetch(wanted).await?;
        // A late local write keeps its version, so only its ballot tells it from a row that was deleted and collected here.
        if !old_keys.is_empty() {
            self.fetch_higher_ballots().await?;
        }
        self.wait_installed(0).await.map(|()| old_keys)
    }

    /// Fetches the rows that were chosen again at a higher ballot but kept their version. Digests do not show that difference.
    pub(super) async fn fetch_higher_ballots(&mut self) -> Result<(), HelperError> {
        let mut answers = self.peer.list_higher_ballots(self.shard).await?;
        while let Some(pairs) = answers.next_pairs().await? {
            let copy = self.handles.store.get(self.shard).await?;
            let find_outdated = move || {
                let mut outdated = Vec::new();
                for (key, ballot) in pairs {
                    if copy.committed_row(&key)?.ballot() < ballot {
                        outdated.push(key);
                    }
                }
                Ok(outdated)
            };
            self.fetch(blocking(find_outdated).await?).await?;
        }
        self.wait_installed(0).await
    }

    /// The keys in these buckets that are live here, and that the peer has deleted up to its GC floor.
    pub(super) async fn find_deleted(&self, mut buckets: Buckets, floor: Ballot) -> Result<Vec<Key>, HelperError> {
        let (copy, mut deleted) = (self.handles.store.get(self.shard).await?, Vec::new());
        while !buckets.is_empty() {
            // The peer's versions may not fit into memory at once. The buckets that do not fit remain for the next iteration.
            let (theirs, copy) = (self.peer_versions(&buckets).await?, copy.clone());
            let covered = theirs.buckets.clone();
            deleted.extend(blocking(move || deleted_keys(&copy, &theirs, floor)).await?);
            // If not even one bucket fits, the loop would never end.
            if covered.is_empty() || deleted.len() > DELETED_KEYS_MAX {
                return Err(HelperError::TooFarBehind);
            }
            buckets = buckets.and(&covered.not());
        }
        Ok(deleted)
    }

    /// The peer's keys and versions in as many of these buckets as fit into memory.
    async fn peer_versions(&self, buckets: &Buckets) -> Result<Versions, HelperError> {
        let rows_max = self.handles.store.memory().compared_versions / VERSION_BYTES;
        let mut versions = Versions::out_of(buckets.clone());
        let mut answers = self.peer.list_versions(self.shard, buckets).await?;
        while let Some(pairs) = answers.next_pairs().await? {
            versions.add(&pairs, rows_max);
        }
        versions.sort();
        Ok(versions)
    }

    /// Fetches the peer's rows of these keys, and passes them to the driver. They may not be durable yet on return.
    async fn fetch(&mut self, keys: Vec<Key>) -> Result<(), HelperError> {
        for keys in split_into_requests(keys) {
            let mut answers = self.peer.ask(&PeerMessage::Rows(self.shard.clone(), keys)).await?;
            while let Some(answer) = answers.next().await? {
                let Answer::Rows(rows) = answer else { return Err(HelperError::UnexpectedAnswer) };
                self.fetched += rows.len() as u64;
                self.install(rows).await?;
            }
        }
        Ok(())
    }

    /// Passes rows to the driver. Only a few chunks are in flight at a time, so that fetched rows do not pile up in memory.
    async fn install(&mut self, rows: Vec<(Key, Record)>) -> Result<(), HelperError> {
        self.handles.wait_for_apply_backlog().await;
        self.handles.check_not_given_up(self.shard)?;
        self.wait_installed(INSTALLS_MAX - 1).await?;
        let address = |key| Address { shard: self.shard.clone(), key };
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
    /// Their rows are newer on the peer.
    newer: Vec<Key>,
    /// They have no row here, and a version up to this node's GC floor on the peer.
    old: Vec<Key>,
}

fn missed_keys(copy: &Shard, pairs: Vec<(Key, Ballot)>) -> Result<MissedKeys, store::Error> {
    let mut missed = MissedKeys::default();
    for (key, theirs) in pairs {
        let mine = copy.stored(&key)?.map(|row| row.upd);
        if should_fetch(theirs, mine, copy.gc_floor()) {
            missed.newer.push(key);
        } else if mine.is_none() {
            missed.old.push(key);
        }
    }
    Ok(missed)
}

/// The live local keys, in the buckets that `theirs` covers, that the peer has deleted up to its GC floor.
fn deleted_keys(copy: &Shard, theirs: &Versions, floor: Ballot) -> Result<Vec<Key>, store::Error> {
    let (mut position, mut deleted) = (ScanPosition::Start, Vec::new());
    while position != ScanPosition::End {
        for (key, mine) in copy.next_pairs(&theirs.buckets, &mut position, PAIRS_PER_SCAN_MAX)? {
            // The outer `None` means that the key's bucket is not covered. An inner `None` means that the peer has no row of the key.
            let Some(theirs) = theirs.of(&key).filter(|theirs| *theirs != Some(mine)) else { continue };
            if copy.stored(&key)?.is_some_and(|row| is_deleted_below(floor, &row, theirs)) {
                deleted.push(key);
            }
        }
    }
    Ok(deleted)
}
