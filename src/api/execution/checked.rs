//! Checked reads (rule 19 of docs/protocol.md): rows come from this node's copy, and a majority then confirms their versions.
//!
//! A check moves no values, so it needs no admission. It never fails with an error: the read goes on with a round, which has the reason.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;

use super::command::Address;
use super::service::Service;
use crate::api::admission::budget::{Deadline, READ_STEPS, TimeSlice, copy_steps};
use crate::api::admission::pool::Reservation;
use crate::api::error::ApiError;
use crate::replication::quorum::{RoundOptions, Undecided};
use crate::replication::register::{CHECK_KEYS_MAX, CheckOutcome, OnConflict, ReadVersion};
use crate::store::transaction::{BASELINE_KEYS_MAX, Transaction, TransactionOutcome};
use crate::store::update::{Condition, Row};
use crate::store::{Stored, StoredRow};
use crate::types::{Ballot, Key, ShardId};

/// After this many failed checks, a read takes all its keys to a round.
const CHECKS_MAX: usize = 3;

/// One entry for each key of a read, in order: its row, or `None` if it has no value.
pub(in crate::api) type FoundRows = Vec<Option<Row>>;

/// How a read of several keys at one moment has ended.
pub(in crate::api) enum SnapshotRead {
    Found(FoundRows),
    /// They do not fit a transaction, or none can be voted on.
    KeyByKey,
    /// Its round has lost to those of other nodes.
    Contended,
    /// The version of each key's value. The values are large, and were [left](IfWithheld::Leave) on the replicas.
    Versions(Vec<Option<Ballot>>),
}

/// What a read of several keys does if the replicas withhold their values (rule 30 of docs/protocol.md).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum IfWithheld {
    Load,
    /// The caller needs only their versions, or would rather have a replica run its commands.
    Leave,
}

/// Committed rows of this node's copy, and what is needed to confirm them.
pub(in crate::api) struct ReadSet {
    rows: FoundRows,
    /// The positions and versions of the rows that have to be checked.
    versions: Vec<(usize, ReadVersion)>,
    /// The positions of the rows that have to be read by a round: they have expired, or are of a remote shard, and unknown or likely outdated.
    uncheckable: Vec<usize>,
    /// The time by which the values expire.
    time: i64,
    bytes: usize,
    reservation: Option<Reservation>,
}

impl ReadSet {
    /// An empty set, with room for so many `keys`.
    pub(in crate::api) fn new(service: &Service, keys: usize) -> Self {
        let (rows, versions) = (Vec::with_capacity(keys), Vec::with_capacity(keys));
        Self { rows, versions, uncheckable: Vec::new(), time: service.store().time(), bytes: 0, reservation: None }
    }

    /// Lets leases confirm what they can (rule 20), once all rows are added. They would not cover the moment of a later round.
    pub(in crate::api) fn use_leases(&mut self, service: &Service, shard: &ShardId) {
        if let Some(fresh_reads) = service.replicator.fresh_reads().filter(|_| self.uncheckable.is_empty()) {
            let is_changing = self.has_changing_remote_row(service, shard);
            fresh_reads.remove_leased(shard, &mut self.versions);
            // A round takes no longer than a check, and brings the newer rows.
            if is_changing && !self.versions.is_empty() {
                (self.versions, self.uncheckable) = (Vec::new(), (0..self.rows.len()).collect());
            }
            service.metrics.fresh_reads.by_lease.increment((self.rows.len() - self.unconfirmed()) as u64);
        }
    }

    /// Without a copy, only reads bring a key's changes here. One that has changed between the last two has probably changed again.
    fn has_changing_remote_row(&self, service: &Service, shard: &ShardId) -> bool {
        service.peers.get().filter(|_| service.replicator.is_remote(shard)).is_some_and(|peers| {
            let leases = peers.leases();
            self.versions.iter().any(|(_, read)| leases.has_changed_since_last_read(shard, read))
        })
    }

    /// Takes the rows for confirmed if they have these `versions`, which another node has found current during the read. The row of a single
    /// key may also be newer, since it has become current later.
    pub(in crate::api) fn confirm_by(&mut self, keys: &[Key], versions: &[Option<Ballot>]) {
        let is_one_key = keys.iter().all(|key| Some(key) == keys.first());
        let first = self.rows.first().and_then(|row| Some(row.as_ref()?.upd));
        let is_current = |(row, found): (&Option<Row>, &Option<Ballot>)| match (row, found) {
            (Some(row), Some(found)) if is_one_key => row.upd >= *found && Some(row.upd) == first,
            _ => row.as_ref().map(|row| row.upd) == *found,
        };
        if self.uncheckable.is_empty()
            && self.rows.len() == versions.len()
            && self.rows.iter().zip(versions).all(is_current)
        {
            self.versions.clear();
        }
    }

    /// How many rows still need a check or a round.
    pub(in crate::api) fn unconfirmed(&self) -> usize {
        self.versions.len() + self.uncheckable.len()
    }

    pub(in crate::api) fn rows(&self) -> &[Option<Row>] {
        &self.rows
    }

    pub(in crate::api) fn into_rows(self) -> FoundRows {
        self.rows
    }

    /// The size of its values.
    pub(in crate::api) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a key of which nothing is known here.
    pub(in crate::api) fn add_unknown(&mut self) {
        self.uncheckable.push(self.rows.len());
        self.rows.push(None);
    }

    /// Adds the next key. `None` if the set has outgrown a check, or the memory for replies.
    pub(in crate::api) fn add(&mut self, service: &Service, shard: &ShardId, key: &Key, stored: Stored) -> Option<()> {
        self.bytes += stored.row.as_ref().map_or(0, |row| row.op.value_bytes());
        match ReadVersion::of(key, &stored, self.time) {
            Some(version) => self.versions.push((self.rows.len(), version)),
            None => self.uncheckable.push(self.rows.len()),
        }
        self.rows.push(stored.row.and_then(StoredRow::into_row));
        let pool = &service.pools.large_responses;
        if self.bytes > pool.allowance() {
            self.reservation.get_or_insert_with(|| pool.reservation_for(&shard.org)).resize(self.bytes).ok()?;
        }
        Some(())
    }
}

/// The rows of `keys`, which may repeat, from the outcome of a transaction that has read the `distinct` ones.
pub(super) fn rows_of(keys: &[Key], distinct: BTreeSet<&Key>, read: TransactionOutcome) -> FoundRows {
    let outcomes: BTreeMap<_, _> = distinct.into_iter().zip(read.outcomes).collect();
    keys.iter().map(|key| outcomes.get(key)?.after.clone()).collect()
}

/// Whether a condition looks at the version of a deletion, which a check does not confirm.
pub(super) fn depends_on_deletions(transaction: &Transaction) -> bool {
    transaction.when.iter().any(|(_, condition)| matches!(condition, Condition::Below(_)))
}

/// Whether the keys of a read-only transaction that has failed with this error can still be read one by one.
pub(in crate::api) fn rules_out_transaction(why: &ApiError) -> bool {
    matches!(why, ApiError::TooLarge(_) | ApiError::Rejected(_) | ApiError::DiskFull(_))
}

impl Service {
    /// What the keys held at one moment during the call, if one check confirms this node's copy of them.
    pub(in crate::api) async fn read_checked(
        &self,
        shard: &ShardId,
        keys: &[Key],
        deadline: &Deadline,
    ) -> Option<FoundRows> {
        self.confirm(shard, self.read_copy(shard, keys, deadline).await?, deadline).await
    }

    /// True only if, at one moment during the call, each key had exactly this version, or no value for `None`. False when in doubt.
    pub(in crate::api) async fn check_versions(
        &self,
        shard: &ShardId,
        rows: &[(Key, Option<Ballot>)],
        timeout: Duration,
    ) -> bool {
        // The caller may have seen a local write, or taken an expired or unreadable row for absent. So the committed rows are read.
        let (keys, deadline): (Vec<_>, _) = (rows.iter().map(|(key, _)| key.clone()).collect(), self.deadline(timeout));
        let Some(set) = self.read_copy(shard, &keys, &deadline).await else { return false };
        set.rows.iter().zip(rows).all(|(row, (_, version))| row.as_ref().map(|row| row.upd) == *version)
            && self.confirm(shard, set, &deadline).await.is_some()
    }

    /// The outcome of a transaction that only reads, if one check confirms its rows.
    pub(super) async fn evaluate_checked(
        &self,
        shard: &ShardId,
        transaction: &Transaction,
        deadline: &Deadline,
    ) -> Option<TransactionOutcome> {
        if depends_on_deletions(transaction) {
            return None;
        }
        let keys: Vec<_> = transaction.keys().into_iter().cloned().collect();
        let rows = self.read_checked(shard, &keys, deadline).await?;
        let before = keys.into_iter().zip(rows).map(|(key, row)| (key, (row, Ballot::ZERO))).collect();
        Some(transaction.evaluate(&before, Ballot::ZERO, self.config().value_bytes_max))
    }

    /// What the keys held at one moment since `at_hand`, the caller's own read of them, or else since the call.
    ///
    /// Only the keys that have failed a check go to a round. The others are read before that round and checked after it, so they
    /// were unchanged when it took effect.
    pub(in crate::api) async fn read_snapshot(
        &self,
        shard: &ShardId,
        keys: &[Key],
        at_hand: Option<ReadSet>,
        timeout: Option<Duration>,
        if_withheld: IfWithheld,
    ) -> Result<SnapshotRead, ApiError> {
        match self.try_read_snapshot(shard, keys, at_hand, timeout, if_withheld).await? {
            Some(read) => Ok(read),
            None => Box::pin(self.read_by_round(shard, keys, timeout, if_withheld)).await,
        }
    }

    /// [`Self::read_snapshot`], or `None` if replicas refuse the check. They would refuse a round too, which retries until its timeout.
    pub(super) async fn try_read_snapshot(
        &self,
        shard: &ShardId,
        keys: &[Key],
        mut at_hand: Option<ReadSet>,
        timeout: Option<Duration>,
        if_withheld: IfWithheld,
    ) -> Result<Option<SnapshotRead>, ApiError> {
        let deadline = self.deadline(timeout.unwrap_or_else(|| self.default_transaction_timeout(keys.len(), 0)));
        let time_left = || timeout.map(|_| deadline.replication_timeout());
        if keys.len() > BASELINE_KEYS_MAX {
            // No round can take so many keys, so a first copy is worth waiting for.
            let _ = Box::pin(tokio::time::timeout(deadline.left() / 2, self.fetch_copy(shard))).await;
        }
        let mut needs_round = BTreeSet::new();
        for _ in 0..CHECKS_MAX {
            if at_hand.is_none() {
                at_hand = self.read_copy(shard, keys, &deadline).await;
            }
            let Some(mut set) = at_hand.take() else { break };
            needs_round.extend(&set.uncheckable);
            if !needs_round.is_empty() {
                // Without a copy, rows are often outdated, and a check after the round would be a third round trip.
                if keys.len() <= BASELINE_KEYS_MAX && self.replicator.is_remote(shard) {
                    break;
                }
                set.versions.retain(|(position, _)| !needs_round.contains(position));
                let wanted: Vec<_> = needs_round.iter().filter_map(|at: &usize| keys.get(*at)).cloned().collect();
                if wanted.len() > BASELINE_KEYS_MAX && self.replicator.is_remote(shard) {
                    // Several rounds bring the rows here, and the next check finds whether they are of one moment.
                    for part in wanted.chunks(BASELINE_KEYS_MAX) {
                        Box::pin(self.read_by_round(shard, part, time_left(), IfWithheld::Load)).await?;
                    }
                    needs_round.clear();
                    continue;
                }
                let found = match Box::pin(self.read_by_round(shard, &wanted, time_left(), IfWithheld::Load)).await? {
                    SnapshotRead::Found(found) => found,
                    other => return Ok(Some(other)),
                };
                let stale = set.rows.iter_mut().enumerate().filter(|(position, _)| needs_round.contains(position));
                stale.zip(found).for_each(|((_, row), found)| *row = found);
            }
            let (positions, versions): (Vec<_>, _) = set.versions.into_iter().unzip();
            match self.check(shard, versions, &deadline).await {
                CheckOutcome::Confirmed => return Ok(Some(SnapshotRead::Found(set.rows))),
                CheckOutcome::Refused => return Ok(None),
                CheckOutcome::Unavailable => break,
                CheckOutcome::Outdated(outdated) => {
                    needs_round.extend(outdated.iter().filter_map(|at| positions.get(*at)));
                }
            }
        }
        Box::pin(self.read_by_round(shard, keys, time_left(), if_withheld)).await.map(Some)
    }

    async fn read_by_round(
        &self,
        shard: &ShardId,
        keys: &[Key],
        timeout: Option<Duration>,
        if_withheld: IfWithheld,
    ) -> Result<SnapshotRead, ApiError> {
        let read = self.propose_read(shard, keys, timeout, if_withheld).await?;
        if let SnapshotRead::Found(rows) = &read {
            self.remember_absences(shard, keys, rows);
        }
        Ok(read)
    }

    /// Reads one key by rule 6, and several by a transaction.
    async fn propose_read(
        &self,
        shard: &ShardId,
        keys: &[Key],
        timeout: Option<Duration>,
        if_withheld: IfWithheld,
    ) -> Result<SnapshotRead, ApiError> {
        if keys.len() > BASELINE_KEYS_MAX {
            return Ok(SnapshotRead::KeyByKey);
        }
        let distinct: BTreeSet<_> = keys.iter().collect();
        if let (1, Some(key)) = (distinct.len(), keys.first()) {
            let address = Address { shard: shard.clone(), key: key.clone() };
            let row = self.read_quorum_unless_contended(address, timeout).await?;
            return Ok(row.map_or(SnapshotRead::Contended, |row| SnapshotRead::Found(vec![row; keys.len()])));
        }
        let read = Transaction::read(distinct.iter().copied().cloned());
        let options = (if_withheld == IfWithheld::Leave)
            .then(|| Box::new(RoundOptions { leaves_withheld: true, ..RoundOptions::default() }));
        match self.try_transact_with(shard, read, timeout, OnConflict::ReturnToCaller, options).await {
            Ok(Err(Undecided::Withheld(versions))) => {
                let versions: BTreeMap<_, _> = distinct.into_iter().zip(versions).collect();
                Ok(SnapshotRead::Versions(keys.iter().map(|key| *versions.get(key)?).collect()))
            }
            Ok(Err(Undecided::Contended)) => Ok(SnapshotRead::Contended),
            Ok(Ok(read)) => Ok(SnapshotRead::Found(rows_of(keys, distinct, read))),
            Err(why) if rules_out_transaction(&why) => Ok(SnapshotRead::KeyByKey),
            Err(why) => Err(why),
        }
    }

    /// `None` if the rows are too many or too large, or cannot be read in time. Also during a first copy, when a check would only fail.
    pub(in crate::api) async fn read_copy(
        &self,
        shard: &ShardId,
        keys: &[Key],
        deadline: &Deadline,
    ) -> Option<ReadSet> {
        let is_remote = self.replicator.is_remote(shard);
        if keys.len() > BASELINE_KEYS_MAX || !(self.replicator.has_copy(shard) || is_remote) {
            return None;
        }
        let copy = match self.store().get_if_open(shard) {
            _ if is_remote => None,
            None => Box::pin(tokio::time::timeout(deadline.left(), self.store().find(shard))).await.ok()?.ok()?,
            open => open,
        };
        let (mut set, mut slice) = (ReadSet::new(self, keys.len()), TimeSlice::default());
        for key in keys {
            let stored = match &copy {
                None if is_remote => {
                    let Some(known) = self.remote_row(shard, key) else {
                        set.add_unknown();
                        continue;
                    };
                    known
                }
                None => Stored::default(),
                Some(copy) if copy.would_block(key) => {
                    let read = copy.committed_row_without_blocking(key);
                    Box::pin(tokio::time::timeout(deadline.left(), read)).await.ok()?.ok()?
                }
                Some(copy) => copy.committed_row(key).ok()?,
            };
            let bytes_before = set.bytes;
            set.add(self, shard, key, self.store().after_flush(shard, key, stored))?;
            slice.spend_and_yield(READ_STEPS + copy_steps(set.bytes - bytes_before)).await;
        }
        Some(set)
    }

    async fn confirm(&self, shard: &ShardId, set: ReadSet, deadline: &Deadline) -> Option<FoundRows> {
        let versions = set.versions.into_iter().map(|(_, version)| version).collect();
        (set.uncheckable.is_empty() && self.check(shard, versions, deadline).await == CheckOutcome::Confirmed)
            .then_some(set.rows)
    }

    /// Has any number of versions checked. All were read before the first part leaves, so the parts confirm the same moment.
    async fn check(&self, shard: &ShardId, versions: Vec<ReadVersion>, deadline: &Deadline) -> CheckOutcome {
        if versions.is_empty() {
            return CheckOutcome::Confirmed;
        }
        // The other half of the time is for the round that may have to follow.
        let (_span, timeout) = (crate::traces::span("check"), deadline.left() / 2);
        if versions.len() <= CHECK_KEYS_MAX {
            return self.replicator.check_read(shard, versions, timeout).await;
        }
        let parts =
            versions.chunks(CHECK_KEYS_MAX).map(|part| self.replicator.check_read(shard, part.to_vec(), timeout));
        let mut outdated = Vec::new();
        for (part, outcome) in join_all(parts).await.into_iter().enumerate() {
            match outcome {
                CheckOutcome::Confirmed => {}
                CheckOutcome::Outdated(found) => outdated.extend(found.iter().map(|at| part * CHECK_KEYS_MAX + at)),
                CheckOutcome::Unavailable | CheckOutcome::Refused => return outcome,
            }
        }
        if outdated.is_empty() { CheckOutcome::Confirmed } else { CheckOutcome::Outdated(outdated) }
    }
}
