//! Optimistic concurrency control: runs commands on keys of one shard so that they take effect atomically, or not at all.
//!
//! ```text
//!   rows ──► buffer ───► commands ──► Transaction: still the same rows? ──► done
//!    ▲                                      │ no
//!    └────────── current rows ◄─────────────┘
//! ```
//!
//! The first attempt uses this node's copy of the rows. If that copy is stale, the transaction is refused and returns a consistent snapshot
//! of the current rows, and the commands run again on those. So a new command needs no `Change` of its own, which every node would have
//! to know.
//!
//! A write that times out is not retried, because it may have been applied. The caller must check rights and limits.
//!
//! The caller's loop is: take a `buffer`, `load` the keys, run the commands, and `try_commit`. A running command cannot wait. So if it
//! lacks something, it returns a `Stop`. `resolve_stop` obtains what was lacking, and the loop starts again. A command may lack:
//!
//! - Time or memory.
//! - *Pages*, the rows that hold the parts of a large collection. Its key's own row is the *head*.
//! - A *listable* copy of the shard. A list of keys (`KEYS`, `SCAN`) cannot be checked by a transaction. So it is read from this node's
//!   copy, which must first catch up with a majority.
//!
//! The commands form a *batch*. Only its first command is sure to be in every attempt: a later one that lacks something is left for a later
//! batch. So the work is admitted for the first command, and only that command's stops are resolved.
//!
//! The `deadline` begins as the usual timeout of a request. It is raised for a large transaction, and for a command that asks for the long
//! timeout. Apart from that, a write that is already proposed may get an `OutageGrace`, or wait for its outcome (`propose.rs`).
//!
//! Resources are acquired in a fixed order, so that batches cannot deadlock: the latches of the keys (by the caller), the `wide_permit`,
//! and then the `load_permit` and memory. A batch releases the `load_permit` before it waits for memory.

mod propose;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use futures_util::FutureExt;
use tokio::sync::oneshot;

use self::propose::ProposalResult;
pub(in crate::api) use self::propose::send_version;
use super::checked::depends_on_deletions;
use super::command::{Address, Consistency, Get};
use super::local_copy::{Listable, LocalCopy};
use super::pages::RequestResources;
use super::service::Service;
use super::transact::too_many_keys;
use super::transaction_buffer::{RowVersion, TransactionBuffer};
use crate::api::admission::budget::{Deadline, MissingPages, READ_STEPS, Stop, TimeSlice};
use crate::api::admission::fair::FairPermit;
use crate::api::admission::load::{Demand, LoadPermit};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::replication::quorum::RoundOptions;
use crate::replication::register::OnConflict;
use crate::store::WritePriority;
use crate::store::transaction::{BASELINE_KEYS_MAX, SMALL_BYTES_MAX, Transaction};
use crate::store::update::{Condition, Row, Writes};
use crate::types::{Ballot, Key, ShardId};

/// The most attempts of one change while concurrent writes conflict with it.
const ATTEMPTS_MAX: usize = 1_000;
/// How often a write that keeps losing rounds is returned to the caller, which may forward it to the shard's home (the one node that runs
/// contended commands). After that, the write backs off and retries here.
const LOST_ROUNDS_MAX: usize = 4;

/// The keys whose versions differed from those in the transaction buffer, with their actual versions.
type ChangedKeys = Vec<(Key, RowVersion)>;

/// The result of an attempt to commit.
#[derive(Debug)]
pub(in crate::api) enum CommitResult {
    /// The transaction took effect. The values that it wrote have this `version`. It also has the keys that others had changed.
    Done { version: Ballot, changed_by_others: ChangedKeys },
    /// Nothing took effect, because a row that the commands depend on has changed. The caller should run them again.
    Refused { changed_by_others: ChangedKeys },
    /// Nothing took effect, because the round lost to those of other nodes before it could check the conditions.
    LostRound,
}

type RowsByKey = BTreeMap<Key, Option<Row>>;

/// The state that is kept between the attempts of one batch of commands. See the [module](self).
pub(in crate::api) struct Attempts<'a> {
    service: &'a Arc<Service>,
    /// The keys of the first command, from which the size of the work is estimated.
    first_keys: &'a [Key],
    copy: LocalCopy,
    /// The memory reservation, and the pages that were fetched or retained.
    resources: Arc<RequestResources>,
    /// The rows that a quorum has returned. All other rows come from this node's copy.
    rows: RowsByKey,
    /// The keys whose `rows` a quorum returned as one consistent snapshot, sorted. Reading only these needs no further round.
    snapshot_keys: Vec<Key>,
    /// How many transactions were proposed so far.
    proposals: usize,
    /// How many attempts lost their round to other nodes.
    lost_rounds: usize,
    /// An attempt has lost to another writer, and not merely to a row that this node had never seen.
    has_met_writers: bool,
    pub(in crate::api) deadline: Deadline,
    /// Counts the work's bytes against the limit on bytes in replication.
    load_permit: LoadPermit,
    /// The permit for a *wide* command: one that touches so many rows that it has asked for more time. Few run at once, because their
    /// writes stay in memory until they are chosen.
    wide_permit: Option<FairPermit>,
    /// Whether the work has waited for memory, or for this node to catch up.
    has_waited: bool,
    /// `None` if writes have only the usual timeout.
    pub(in crate::api) outage_grace: Option<OutageGrace>,
    /// Set if the next write [waits for its outcome](Self::wait_for_outcome).
    overdue_tx: Option<oneshot::Sender<()>>,
    /// For the next write, if that is of several keys.
    pub(in crate::api) round_options: Option<Box<RoundOptions>>,
    /// That of the next write.
    pub(in crate::api) priority: WritePriority,
}

/// Lets a write wait for a majority beyond the usual timeout, so that its outcome is known after an outage.
pub(in crate::api) struct OutageGrace {
    pub(in crate::api) deadline: Deadline,
    /// A write holds a strong reference while it waits beyond the usual timeout. The executor counts these references to learn whether
    /// this node has lost its majority.
    pub(in crate::api) overdue_writes: Weak<()>,
    /// A write has waited beyond the usual timeout.
    pub(in crate::api) is_used: bool,
}

impl Service {
    /// Starts work whose first command names `keys`, without duplicates, and adds about `growth` bytes. `current_bytes` is how much the
    /// keys hold, if the caller knows.
    pub(in crate::api) async fn attempts<'a>(
        self: &'a Arc<Self>,
        shard: &ShardId,
        keys: &'a [Key],
        growth: usize,
        current_bytes: Option<usize>,
    ) -> Result<Attempts<'a>, ApiError> {
        let (load_permit, deadline) =
            self.begin_work(shard, keys, growth.min(self.config().value_bytes_max), current_bytes).await?;
        Ok(Attempts {
            service: self,
            first_keys: keys,
            copy: LocalCopy {
                shard: shard.clone(),
                listable: Listable::NotYet,
                has_long_timeout: false,
                leader_rows: None,
            },
            resources: Arc::new(RequestResources::new(Arc::clone(self), shard.clone())),
            rows: RowsByKey::new(),
            snapshot_keys: Vec::new(),
            proposals: 0,
            lost_rounds: 0,
            has_met_writers: false,
            deadline,
            load_permit,
            wide_permit: None,
            has_waited: false,
            outage_grace: None,
            overdue_tx: None,
            round_options: None,
            priority: WritePriority::default(),
        })
    }

    /// Waits for admission of work on `keys` that stores about `bytes`, before any value is read or built for it. The deadline starts after
    /// this wait.
    async fn begin_work(
        &self,
        shard: &ShardId,
        keys: &[Key],
        bytes: usize,
        current_bytes: Option<usize>,
    ) -> Result<(LoadPermit, Deadline), ApiError> {
        let demand =
            Demand { shard, keys, bytes, writes: Writes::Values, consistency: Consistency::Quorum, timeout: None };
        // The commands compute before they propose. That time says nothing about the speed of replication, so it is not measured.
        let load_permit = self.load.admit_with_known_size(demand, current_bytes).await?.without_timing();
        Ok((load_permit, self.deadline(self.default_transaction_timeout(keys.len(), 0))))
    }
}

impl Attempts<'_> {
    /// A new transaction buffer for the next attempt.
    pub(in crate::api) fn buffer(&self) -> TransactionBuffer {
        let (store, rows) = (self.service.store(), self.rows.iter().map(|(key, row)| (key, row.as_ref())));
        TransactionBuffer::new(rows, store.time(), store.clock_offset(), self.service.config().value_bytes_max)
            .with_random_seed(self.resources.random_seed)
    }

    /// Loads `keys` into the transaction buffer. A row that is not readily available is assumed to be absent. If that is wrong, the
    /// transaction is refused and returns the row, which takes no longer than a read.
    pub(in crate::api) async fn load(&self, keys: &[Key], buffer: &mut TransactionBuffer) -> Result<(), Stop> {
        let mut time_slice = TimeSlice::default();
        for key in keys {
            if !buffer.is_loaded(key) {
                let row = self.service.peek_row_async(&self.copy.shard, key).await;
                time_slice.spend_and_yield(READ_STEPS + row.as_ref().map_or(0, |row| row.value.as_bytes().len())).await;
                buffer.load(key, row);
                buffer.check_size()?;
                self.resources.memory.reserve(MemoryUse::Rows, buffer.bytes())?;
            }
        }
        Ok(())
    }

    /// Loads what a local read of each key gives. No condition will check these rows, so a guess as in `load` would not do.
    pub(in crate::api) async fn load_for_local_read(
        &self,
        keys: &[Key],
        buffer: &mut TransactionBuffer,
    ) -> Result<(), Stop> {
        for key in keys {
            if !self.rows.contains_key(key) && buffer.unload_if_unused(key) {
                let at = Address { shard: self.copy.shard.clone(), key: key.clone() };
                buffer.load(key, self.service.get(Get { at, consistency: Consistency::Local, timeout: None }).await?);
                self.resources.memory.reserve(MemoryUse::Rows, buffer.bytes())?;
            }
        }
        Ok(())
    }

    /// Whether the work has the usual timeout, holds little memory, and has not had to wait.
    pub(in crate::api) fn is_light(&self) -> bool {
        !self.load_permit.is_heavy() && self.wide_permit.is_none() && !self.has_waited
    }

    /// Lets the next write go on beyond its timeout, until its outcome is known. The receiver is told when the timeout has passed.
    pub(in crate::api) fn wait_for_outcome(&mut self) -> oneshot::Receiver<()> {
        let (overdue_tx, overdue_rx) = oneshot::channel();
        self.overdue_tx = Some(overdue_tx);
        overdue_rx
    }

    /// Whether a quorum has returned rows for the next attempt.
    pub(in crate::api) fn has_rows(&self) -> bool {
        !self.rows.is_empty()
    }

    /// How many transactions were proposed so far. As long as the caller has to retry, none of them has taken effect.
    pub(in crate::api) fn proposals(&self) -> usize {
        self.proposals
    }

    pub(in crate::api) fn resources(&self) -> &Arc<RequestResources> {
        &self.resources
    }

    pub(in crate::api) fn local_copy(&self) -> &LocalCopy {
        &self.copy
    }

    /// Obtains what the first command stopped for, so that it can run again. Any other stop becomes the error for its client, in which
    /// `what` names the command.
    pub(in crate::api) async fn resolve_stop(&mut self, what: &str, stop: Stop) -> Result<(), ApiError> {
        match stop {
            Stop::NeedsLongTimeout => {
                self.take_wide_permit().await?;
                Arc::make_mut(&mut self.resources).has_long_timeout = true;
                self.copy.has_long_timeout = true;
                self.raise_timeout_for(BASELINE_KEYS_MAX, 0);
            }
            Stop::NeedsMemory => self.wait_for_memory().await?,
            Stop::NeedsCatchUp => self.make_copy_listable().await?,
            Stop::NeedsPages(missing) => self.fetch_pages(*missing).await?,
            Stop::WaitTimedOut => return Err(self.give_up_error()),
            stop => return Err(stop.error(what, self.deadline.timeout)),
        }
        Ok(())
    }

    /// Prepares for another attempt after pages were missing. Then reads the keys and heads from a quorum, so that they match the pages.
    async fn fetch_pages(&mut self, missing: MissingPages) -> Result<(), ApiError> {
        let mut keys: Vec<_> = self.first_keys.iter().chain(&missing.heads).cloned().collect();
        keys.sort_unstable();
        keys.dedup();
        Arc::make_mut(&mut self.resources).prepare_retry(missing, &self.deadline).await?;
        if keys.is_empty() {
            return Ok(());
        }
        // An empty transaction only reads its keys, so it never counts as applied.
        let result =
            self.propose(Transaction::default(), &keys, self.deadline.replication_timeout(), OnConflict::Retry).await?;
        if let ProposalResult::NotApplied { snapshot } = result {
            self.adopt_snapshot(snapshot);
        }
        Ok(())
    }

    /// Acquires `wide_permit`. If that takes a wait, the work is admitted anew and its rows are discarded.
    async fn take_wide_permit(&mut self) -> Result<(), ApiError> {
        if self.wide_permit.is_some() {
            return Ok(());
        }
        let (service, org) = (self.service, self.copy.shard.org.clone());
        let mut permit = std::pin::pin!(service.permits.wide_commands.take(Some(&org)));
        // Try without waiting. `unconstrained` keeps tokio's cooperative scheduling from making a free permit look taken.
        self.wide_permit = tokio::task::unconstrained(&mut permit).now_or_never();
        if self.wide_permit.is_some() {
            return Ok(());
        }
        // Release these first: a command that holds the permit may be waiting for admission or for memory.
        self.load_permit.release();
        self.resources.memory.shrink_to(0);
        let wait_max = service.config().timeout_max;
        let permit = tokio::time::timeout(wait_max, permit).await;
        self.wide_permit = Some(permit.map_err(|_| Stop::WaitTimedOut.error("the command", wait_max))?);
        (self.load_permit, self.deadline) = service.begin_work(&self.copy.shard, self.first_keys, 0, None).await?;
        self.discard_rows();
        Ok(())
    }

    /// Waits for the memory that the last attempt lacked. This wait does not count against the command's timeout.
    async fn wait_for_memory(&mut self) -> Result<(), ApiError> {
        // Release this first: a command that holds memory may be waiting for admission.
        self.load_permit.release();
        self.discard_rows();
        let (service, shard) = (self.service, &self.copy.shard);
        self.resources.memory.wait(&shard.org, &service.deadline(service.config().timeout_max)).await?;
        (self.load_permit, _) = service.begin_work(shard, self.first_keys, 0, None).await?;
        (self.deadline, self.has_waited) = (service.deadline(self.deadline.timeout), true);
        Ok(())
    }

    /// Discards the rows that a quorum has returned, so that the next attempt uses this node's copy again.
    fn discard_rows(&mut self) {
        self.rows = RowsByKey::new();
        self.snapshot_keys = Vec::new();
        self.copy.listable = Listable::NotYet;
        // This node's copy may be stale, so its heads may name pages that a quorum no longer has.
        Arc::make_mut(&mut self.resources).allow_stale_heads();
    }

    /// The next attempt asks the replicas, even if it writes nothing.
    pub(in crate::api) fn require_quorum_check(&mut self) {
        self.snapshot_keys.clear();
    }

    /// Raises the timeout, if necessary, to that of a transaction of this size.
    fn raise_timeout_for(&mut self, keys: usize, bytes: usize) {
        self.deadline.timeout = self.deadline.timeout.max(self.service.default_transaction_timeout(keys, bytes));
    }

    /// Catches up with a majority on the shard, so that the next attempt can list its keys.
    async fn make_copy_listable(&mut self) -> Result<(), ApiError> {
        self.service.replicator.decide_on_copy(&self.copy.shard).await?;
        if self.service.replicator.is_remote(&self.copy.shard) {
            return self.fetch_wanted_list().await;
        }
        // Catching up on all that a node has missed can take far longer than a command's timeout. So that comes first, with a timeout of
        // its own, and the deadline is postponed by as long as it took.
        if self.service.replicator.is_behind_in(&self.copy.shard) {
            let began = self.service.monotonic();
            self.service.open_after_catch_up(&self.copy.shard).await?;
            self.deadline.postpone(self.service.monotonic().saturating_sub(began));
            self.has_waited = true;
        }
        // Fetch all writes that were acknowledged so far. Then wait until the copy holds no partial transaction.
        let caught_up = async {
            self.service.catch_up(&self.copy.shard, Consistency::Quorum).await?;
            self.service.open_without_partial_transaction(&self.copy.shard).await
        };
        let in_time = tokio::time::timeout(self.deadline.left(), caught_up).await;
        let shard = in_time.map_err(|_| self.give_up_error())??;
        self.copy.listable = Listable::CaughtUp(shard);
        // The copy may now be newer than the snapshot. So the next attempt must have the replicas check its rows, even if it only reads.
        self.snapshot_keys.clear();
        Ok(())
    }

    /// The same for a remote shard: fetches from a replica the keys that the last attempt has asked for.
    async fn fetch_wanted_list(&mut self) -> Result<(), ApiError> {
        let Listable::Remote(fetched) = &self.copy.listable else {
            self.copy.listable = Listable::Remote(Arc::default());
            return Ok(());
        };
        let in_time =
            tokio::time::timeout(self.deadline.left(), fetched.fetch_wanted(self.service, &self.copy.shard)).await;
        in_time.map_err(|_| self.give_up_error())??;
        self.snapshot_keys.clear();
        Ok(())
    }

    /// Adopts a consistent snapshot of rows. Earlier rows of the first command's keys are kept, as this node's copy may be older still.
    fn adopt_snapshot(&mut self, mut rows: RowsByKey) {
        self.snapshot_keys = rows.keys().cloned().collect();
        for (key, row) in self.first_keys.iter().filter_map(|key| self.rows.remove_entry(key)) {
            rows.entry(key).or_insert(row);
        }
        (self.rows, self.copy.listable) = (rows, Listable::NotYet);
    }

    /// The error for a change whose time is over. One refusal does not imply contention: this node may just have lacked the row.
    fn give_up_error(&self) -> ApiError {
        if self.proposals < 2 || !self.has_met_writers {
            return Stop::WaitTimedOut.error("the command", self.deadline.timeout);
        }
        ApiError::Busy("others change this key all the time; nothing was written, try again".to_owned())
    }

    /// Tries to commit the changes in the transaction buffer.
    pub(in crate::api) async fn try_commit(&mut self, buffer: &TransactionBuffer) -> Result<CommitResult, ApiError> {
        let mut transaction = buffer.transaction();
        let is_in_snapshot = |(key, _): &(Key, Condition)| self.snapshot_keys.binary_search(key).is_ok();
        // Nothing is written, and all that was read is a quorum's snapshot, so there is nothing to check.
        let only_reads_rows = transaction.then.is_empty() && !depends_on_deletions(&transaction);
        if only_reads_rows && transaction.when.iter().all(is_in_snapshot) {
            return Ok(CommitResult::Done { version: Ballot::ZERO, changed_by_others: Vec::new() });
        }
        let keys: Vec<_> = buffer.keys().cloned().collect();
        let keys_max = self.service.memory_bounds().transaction_keys();
        if keys.len() > keys_max {
            return Err(too_many_keys(keys_max));
        }
        // Pages need no conditions: any other transaction that writes a page also writes its head.
        let page_changes = buffer.page_and_anchor_changes();
        let row_count = keys.len() + page_changes.len();
        transaction.then.extend(page_changes);
        self.raise_timeout_for(row_count, self.load_permit.bytes().max(transaction.weight()));
        if self.proposals >= ATTEMPTS_MAX || self.deadline.left().is_zero() {
            return Err(self.give_up_error());
        }
        self.proposals += 1;
        if only_reads_rows {
            let read: Vec<_> =
                transaction.when.iter().map(|(key, _)| (key.clone(), buffer.loaded_version(key))).collect();
            if Box::pin(self.service.check_versions(&self.copy.shard, &read, self.deadline.left())).await {
                return Ok(CommitResult::Done { version: Ballot::ZERO, changed_by_others: Vec::new() });
            }
        }
        if keys.len() > self.first_keys.len() {
            // The round needs the old values of all keys, and only those of the first command are admitted so far.
            let (bytes, writes) = (buffer.loaded_bytes(), transaction.may_write());
            let demand = Demand {
                shard: &self.copy.shard,
                keys: &[],
                bytes,
                writes,
                consistency: Consistency::Quorum,
                timeout: None,
            };
            self.service.load.readmit_if_larger(&mut self.load_permit, demand).await?;
        }
        if buffer.loaded_bytes() > SMALL_BYTES_MAX {
            self.round_options.get_or_insert_default().known_rows = buffer.loaded_rows();
        }
        // The first few lost rounds are returned to the caller. Later ones are retried by the driver.
        let on_conflict =
            if self.lost_rounds < LOST_ROUNDS_MAX { OnConflict::ReturnToCaller } else { OnConflict::Retry };
        match self.propose_with_grace(transaction, &keys, on_conflict).await? {
            ProposalResult::Contended => {
                self.lost_rounds += 1;
                self.has_met_writers = true;
                self.discard_rows();
                Ok(CommitResult::LostRound)
            }
            ProposalResult::Applied { version, overwritten } => {
                Ok(CommitResult::Done { version, changed_by_others: keys_changed_by_others(buffer, &overwritten) })
            }
            ProposalResult::NotApplied { snapshot } => {
                let changed_keys = keys_changed_by_others(buffer, &snapshot);
                self.has_met_writers |= changed_keys
                    .iter()
                    .any(|(key, _)| self.rows.contains_key(key) || self.service.replicator.has_copy(&self.copy.shard));
                self.adopt_snapshot(snapshot);
                Arc::make_mut(&mut self.resources).is_contended = true;
                Ok(CommitResult::Refused { changed_by_others: changed_keys })
            }
        }
    }
}

/// The keys whose actual `rows` are not at the version that the buffer has loaded, because another writer got there first.
fn keys_changed_by_others(buffer: &TransactionBuffer, rows: &RowsByKey) -> ChangedKeys {
    let versions = rows.iter().map(|(key, row)| (key, row.as_ref().map(|row| row.upd)));
    let changed = versions.filter(|(key, version)| buffer.loaded_version(key) != *version);
    changed.map(|(key, version)| (key.clone(), version)).collect()
}
