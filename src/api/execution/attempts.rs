//! Optimistic concurrency control: runs commands on keys of one shard so that they take effect atomically, or not at all.
//!
//! ```text
//!   rows ──► buffer ───► commands ──► Transaction: still the same rows? ──► done
//!    ▲                                      │ no
//!    └────────── current rows ◄─────────────┘
//! ```
//!
//! The first attempt uses this node's copy of the rows. If that copy is stale, the transaction is refused and returns a consistent snapshot
//! of the current rows, and the commands run again on those. So a new command needs no [`Change`] of its own, which every node would have
//! to know.
//!
//! A write that times out is not retried, because it may have been applied. The caller must check rights and limits.
//!
//! The caller's loop is: take a `buffer`, `load` the keys, run the commands, and `settle` (try to commit). A running command cannot wait,
//! so it returns a `Stop` if it lacks time, memory, a current list of keys, or pages (the rows that hold the parts of a large collection,
//! whose key's row is the *head*). `provide` obtains what was lacking, and the loop starts again.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;

use super::command::{Address, Consistency};
use super::local_copy::{Listable, LocalCopy, too_many_keys};
use super::pages::PageSupply;
use super::service::Service;
use super::transact;
use super::transaction_buffer::{RowVersion, TransactionBuffer};
use crate::api::admission::budget::{Deadline, READ_STEPS, Slice, Stop};
use crate::api::admission::fair::FairPermit;
use crate::api::admission::load::{Demand, LoadPermit};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::replication::register::{OnLoss, crowded_out};
use crate::store::transaction::{TRANSACTION_KEYS_MAX, Transaction};
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict, Writes};
use crate::types::{Ballot, Key, ShardId};

/// The most attempts of one change while concurrent writes conflict with it.
const ATTEMPTS_MAX: usize = 1_000;
/// How often a write that keeps losing rounds is returned to the caller, which may forward it to the shard's home (the one node that runs
/// contended commands). After that, the write backs off and retries here.
const RETURNS_MAX: usize = 4;

/// The keys whose versions differed from those in the transaction buffer, with their actual versions.
type OvertakenKeys = Vec<(Key, RowVersion)>;

/// The result of one attempt.
#[derive(Debug)]
pub(in crate::api) enum Settled {
    /// The transaction took effect. The values that it wrote have this `version`.
    Done { version: Ballot, overtaken: OvertakenKeys },
    /// Nothing took effect, because a row that the commands depend on has changed. The caller should run them again.
    Refused { overtaken: OvertakenKeys },
    /// Nothing took effect, because the round lost to those of other nodes before it could check the conditions.
    Outbid,
}

type RowsByKey = BTreeMap<Key, Option<Row>>;

/// The state that is kept between the attempts of one batch of commands. See the [module](self).
pub(in crate::api) struct Attempts<'a> {
    service: &'a Arc<Service>,
    /// The keys of the first command, from which the size of the work is estimated.
    keys: &'a [Key],
    copy: LocalCopy,
    pages: Arc<PageSupply>,
    /// The rows that a quorum has returned. All other rows come from this node's copy.
    rows: RowsByKey,
    /// The keys whose `rows` a quorum returned as one consistent snapshot, sorted. Commands that only read these need no further round.
    proved: Vec<Key>,
    /// How many transactions were proposed so far.
    made: usize,
    /// How many attempts ended as `Settled::Outbid`.
    returns: usize,
    pub(in crate::api) deadline: Deadline,
    /// Counts the work's bytes against the limit on bytes in replication.
    load_permit: LoadPermit,
    /// The permit for a *wide* command: one that touches so many rows that it has asked for more time. Few run at once, because their
    /// writes stay in memory until they are chosen.
    wide_permit: Option<FairPermit>,
    /// Whether the work has waited for memory, or for this node to catch up.
    has_waited: bool,
    /// `None` if writes have only the usual timeout.
    pub(in crate::api) timeout_extension: Option<TimeoutExtension>,
}

/// Lets a write wait for a majority beyond the usual timeout, so that its outcome is known after an outage.
pub(in crate::api) struct TimeoutExtension {
    pub(in crate::api) deadline: Deadline,
    /// A write holds a strong reference while it waits beyond the usual timeout.
    pub(in crate::api) users: Weak<()>,
    /// A write has waited beyond the usual timeout.
    pub(in crate::api) is_used: bool,
}

impl Service {
    /// Starts work whose first command names `keys`, without duplicates, and adds about `growth` bytes. `found` is how many bytes the keys
    /// hold, if the caller knows.
    pub(in crate::api) async fn attempts<'a>(
        self: &'a Arc<Self>,
        shard: &ShardId,
        keys: &'a [Key],
        growth: usize,
        found: Option<usize>,
    ) -> Result<Attempts<'a>, ApiError> {
        let (load_permit, deadline) =
            self.begin_work(shard, keys, growth.min(self.config().value_bytes_max), found).await?;
        Ok(Attempts {
            service: self,
            keys,
            copy: LocalCopy { shard: shard.clone(), listable: Listable::NotYet, has_time_for_many: false },
            pages: Arc::new(PageSupply::new(Arc::clone(self), shard.clone())),
            rows: RowsByKey::new(),
            proved: Vec::new(),
            made: 0,
            returns: 0,
            deadline,
            load_permit,
            wide_permit: None,
            has_waited: false,
            timeout_extension: None,
        })
    }

    /// Waits for admission of work on `keys` that stores about `bytes`, before any value is read or built for it. The deadline starts after
    /// this wait.
    async fn begin_work(
        &self,
        shard: &ShardId,
        keys: &[Key],
        bytes: usize,
        found: Option<usize>,
    ) -> Result<(LoadPermit, Deadline), ApiError> {
        let demand =
            Demand { shard, keys, bytes, writes: Writes::Values, consistency: Consistency::Quorum, timeout: None };
        let load_permit = self.load.enter_weighed(demand, found).await?.untimed();
        Ok((load_permit, self.deadline(self.time_to_transact(keys.len(), 0))))
    }
}

impl Attempts<'_> {
    /// A new transaction buffer for the next attempt.
    pub(in crate::api) fn buffer(&self) -> TransactionBuffer {
        let (store, rows) = (self.service.store(), self.rows.iter().map(|(key, row)| (key, row.as_ref())));
        TransactionBuffer::new(rows, store.time(), store.clock_offset(), self.service.config().value_bytes_max)
    }

    /// Loads `keys` into the transaction buffer. A row that is not readily available is assumed to be absent. If that is wrong, the
    /// transaction is refused and returns the row, which takes no longer than a read.
    pub(in crate::api) async fn load(&self, keys: &[Key], buffer: &mut TransactionBuffer) -> Result<(), Stop> {
        let mut slice = Slice::default();
        for key in keys {
            if !buffer.covers(key) {
                let row = self.service.row_at_hand_elsewhere(&self.copy.shard, key).await;
                slice.pause(READ_STEPS + row.as_ref().map_or(0, |row| row.value.as_bytes().len())).await;
                buffer.cover(key, row);
                buffer.check_size()?;
                self.pages.memory.hold(MemoryUse::Rows, buffer.bytes())?;
            }
        }
        Ok(())
    }

    /// Whether the work has the usual timeout, holds little memory, and has not had to wait.
    pub(in crate::api) fn is_light(&self) -> bool {
        !self.load_permit.is_heavy() && self.wide_permit.is_none() && !self.has_waited
    }

    /// How many transactions were proposed so far. As long as the caller has to retry, none of them has taken effect.
    pub(in crate::api) fn refusals(&self) -> usize {
        self.made
    }

    pub(in crate::api) fn pages(&self) -> &Arc<PageSupply> {
        &self.pages
    }

    pub(in crate::api) fn local_copy(&self) -> &LocalCopy {
        &self.copy
    }

    /// Obtains what the first command stopped for, so that it can run again. Any other stop becomes the error for its client, in which
    /// `what` names the command.
    pub(in crate::api) async fn provide(&mut self, what: &str, stop: Stop) -> Result<(), ApiError> {
        match stop {
            Stop::NeedsTime => {
                self.take_wide_permit().await?;
                (Arc::make_mut(&mut self.pages).has_time_for_many, self.copy.has_time_for_many) = (true, true);
                self.allow_time(TRANSACTION_KEYS_MAX, 0);
            }
            Stop::NeedsMemory => self.wait_for_memory().await?,
            Stop::NeedsList => self.catch_up().await?,
            // A collection has outgrown one value. Ask the cluster whether its protocol level allows pages.
            Stop::NeedsLevel if !self.deadline.left().is_zero() => self.service.ask_for_pages().await?,
            // Prepare for the missing pages, then read the keys and heads from a quorum (by an empty transaction), so that both match.
            Stop::NeedsPages(missing) => {
                let mut keys: Vec<_> = self.keys.iter().chain(&missing.heads).cloned().collect();
                keys.sort_unstable();
                keys.dedup();
                Arc::make_mut(&mut self.pages).refill(*missing, &self.deadline).await?;
                if !keys.is_empty() {
                    let (_, rows) = self
                        .propose(Transaction::default(), &keys, self.deadline.for_replicas(), OnLoss::Retry)
                        .await?;
                    self.learn(rows);
                }
            }
            Stop::Waited => return Err(given_up(self.made, &self.deadline)),
            stop => return Err(stop.error(what, self.deadline.within)),
        }
        Ok(())
    }

    /// Acquires `wide_permit`. If that takes a wait, the work is admitted anew and its rows are discarded.
    async fn take_wide_permit(&mut self) -> Result<(), ApiError> {
        if self.wide_permit.is_some() {
            return Ok(());
        }
        let (service, org) = (self.service, self.copy.shard.org.clone());
        let mut permit = std::pin::pin!(service.wide_commands.take(Some(&org)));
        // Try without waiting. `unconstrained` keeps tokio's cooperative scheduling from making a free permit look taken.
        self.wide_permit = tokio::task::unconstrained(&mut permit).now_or_never();
        if self.wide_permit.is_some() {
            return Ok(());
        }
        // Release these first: a command that holds the permit may be waiting for admission or for memory.
        self.load_permit.leave();
        self.pages.memory.shrink_to(0);
        let wait_max = service.config().timeout_max;
        let permit = tokio::time::timeout(wait_max, permit).await;
        self.wide_permit = Some(permit.map_err(|_| Stop::Waited.error("the command", wait_max))?);
        (self.load_permit, self.deadline) = service.begin_work(&self.copy.shard, self.keys, 0, None).await?;
        self.forget_rows();
        Ok(())
    }

    /// Waits for the memory that the last attempt lacked. This wait does not count against the command's timeout.
    async fn wait_for_memory(&mut self) -> Result<(), ApiError> {
        // Release this first: a command that holds memory may be waiting for admission.
        self.load_permit.leave();
        self.forget_rows();
        let (service, shard) = (self.service, &self.copy.shard);
        self.pages.memory.wait(&shard.org, &service.deadline(service.config().timeout_max)).await?;
        (self.load_permit, _) = service.begin_work(shard, self.keys, 0, None).await?;
        (self.deadline, self.has_waited) = (service.deadline(self.deadline.within), true);
        Ok(())
    }

    /// Discards the rows that a quorum has returned, so that the next attempt uses this node's copy again.
    fn forget_rows(&mut self) {
        (self.rows, self.proved, self.copy.listable) = (RowsByKey::new(), Vec::new(), Listable::NotYet);
        Arc::make_mut(&mut self.pages).expect_older_heads();
    }

    /// The next attempt asks the replicas, even if it writes nothing.
    pub(in crate::api) fn forget_proof(&mut self) {
        self.proved.clear();
    }

    /// Extends the timeout, if necessary, to that of a transaction of this size.
    fn allow_time(&mut self, keys: usize, bytes: usize) {
        self.deadline.within = self.deadline.within.max(self.service.time_to_transact(keys, bytes));
    }

    /// Catches up with a majority on the shard, so that the next attempt can list its keys.
    async fn catch_up(&mut self) -> Result<(), ApiError> {
        // Catching up on all that a node has missed can take far longer than a command's timeout. It gets as long as a lone `KEYS` would.
        if self.service.replicator.is_behind() {
            let began = self.service.monotonic();
            self.service.find_current(&self.copy.shard).await?;
            self.deadline.postpone(self.service.monotonic().saturating_sub(began));
            self.has_waited = true;
        }
        let found = async {
            self.service.catch_up(&self.copy.shard, Consistency::Quorum).await?;
            self.service.find_consistent(&self.copy.shard).await
        };
        let found = tokio::time::timeout(self.deadline.left(), found).await;
        self.copy.listable = Listable::CaughtUp(found.map_err(|_| given_up(self.made, &self.deadline))??);
        // The list may be newer than the rows.
        self.proved.clear();
        Ok(())
    }

    /// Adopts a consistent snapshot of rows. Earlier rows of the first command's keys are kept, as this node's copy may be older still.
    fn learn(&mut self, mut rows: RowsByKey) {
        self.proved = rows.keys().cloned().collect();
        for (key, row) in self.keys.iter().filter_map(|key| self.rows.remove_entry(key)) {
            rows.entry(key).or_insert(row);
        }
        (self.rows, self.copy.listable) = (rows, Listable::NotYet);
    }

    /// Tries to commit the changes in the transaction buffer.
    pub(in crate::api) async fn settle(&mut self, buffer: &TransactionBuffer) -> Result<Settled, ApiError> {
        let mut transaction = buffer.transaction();
        let is_proved = |(key, _): &(Key, Condition)| self.proved.binary_search(key).is_ok();
        // Nothing is written, and all that was read is a quorum's snapshot, so there is nothing to check.
        if transaction.then.is_empty() && transaction.when.iter().all(is_proved) {
            return Ok(Settled::Done { version: Ballot::ZERO, overtaken: Vec::new() });
        }
        let keys: Vec<_> = buffer.keys().cloned().collect();
        if keys.len() > TRANSACTION_KEYS_MAX {
            return Err(too_many_keys());
        }
        // Pages need no conditions: any other transaction that writes a page also writes its head.
        let pages = buffer.page_changes();
        let rows = keys.len() + pages.len();
        transaction.then.extend(pages);
        self.allow_time(rows, self.load_permit.bytes().max(transaction.weight()));
        if self.made >= ATTEMPTS_MAX || self.deadline.left().is_zero() {
            return Err(given_up(self.made, &self.deadline));
        }
        self.made += 1;
        // The first few lost rounds are returned to the caller, as the error `crowded_out`. Later ones are retried by the driver.
        let on_loss = if self.returns < RETURNS_MAX { OnLoss::Return } else { OnLoss::Retry };
        let (written, found) = match self.propose_in_time(transaction, &keys, on_loss).await {
            Err(why) if on_loss == OnLoss::Return && why == crowded_out().into() => {
                self.returns += 1;
                self.forget_rows();
                return Ok(Settled::Outbid);
            }
            proposed => proposed?,
        };
        // Report the keys that were not at the version in the buffer: another writer got there first.
        let versions = found.iter().map(|(key, row)| (key, row.as_ref().map(|row| row.upd)));
        let overtaken = versions.filter(|(key, version)| buffer.version_before(key) != *version);
        let overtaken = overtaken.map(|(key, version)| (key.clone(), version)).collect();
        if let Some(version) = written {
            return Ok(Settled::Done { version, overtaken });
        }
        self.learn(found);
        Arc::make_mut(&mut self.pages).is_contended = true;
        Ok(Settled::Refused { overtaken })
    }

    /// [`Self::propose`] within the usual timeout, or within its extension if there is one. If the extension is used, the usual timeout
    /// starts again afterwards.
    async fn propose_in_time(
        &mut self,
        transaction: Transaction,
        keys: &[Key],
        on_loss: OnLoss,
    ) -> Result<(Option<Ballot>, RowsByKey), ApiError> {
        let usual = self.deadline.for_replicas();
        let timeout_extension =
            self.timeout_extension.as_ref().map(|over| (over.deadline.left(), Weak::clone(&over.users)));
        let Some((longest, users)) = timeout_extension.filter(|(longest, _)| *longest > usual) else {
            return self.propose(transaction, keys, usual, on_loss).await;
        };
        let mut proposed = Box::pin(self.propose(transaction, keys, longest, on_loss));
        if let Ok(ended) = tokio::time::timeout(usual, &mut proposed).await {
            return ended;
        }
        // The usual timeout has passed. Count as a user of the extension for the rest of the wait.
        let _user = users.upgrade();
        let ended = proposed.await;
        self.timeout_extension.iter_mut().for_each(|timeout_extension| timeout_extension.is_used = true);
        self.deadline = self.service.deadline(self.deadline.within);
        ended
    }

    /// Proposes a transaction on `keys`. If it took effect, returns its version and the previous rows of the keys that it wrote without
    /// reading them. Otherwise returns no version, and the current rows of all `keys`.
    async fn propose(
        &mut self,
        mut transaction: Transaction,
        keys: &[Key],
        left: Duration,
        on_loss: OnLoss,
    ) -> Result<(Option<Ballot>, RowsByKey), ApiError> {
        let (service, shard) = (self.service, &self.copy.shard);
        // A single key needs no transaction. If it is only read, the condition is checked here, against the row that the quorum returned.
        if let Some((key, update)) = single(&mut transaction, keys) {
            let (at, condition) = (Address { shard: shard.clone(), key: key.clone() }, update.condition.clone());
            let (version, row) = if update.is_read() {
                let row = Box::pin(service.read_with(&self.load_permit, at, left)).await?;
                let holds = condition == super::transaction_buffer::unchanged_since(row.as_ref().map(|row| row.upd));
                (holds.then_some(Ballot::ZERO), row)
            } else {
                let outcome = service.write_with(&mut self.load_permit, at, update, left, on_loss).await?;
                ((!is_refused(&outcome)).then(|| version_of([&outcome])), outcome.before)
            };
            // The caller needs the row if it was refused, or wrote without reading.
            let needs_row = version.is_none() || condition == Condition::Always;
            return Ok((version, needs_row.then_some((key, row)).into_iter().collect()));
        }
        let reads = keys.iter().map(|key| (key.clone(), Change::Read)).collect();
        // A blind write is one to a key that the transaction has no condition on.
        let is_blind =
            |key: &Key| !key.is_internal() && transaction.when.binary_search_by_key(&key, |(read, _)| read).is_err();
        let blind: Vec<_> = transaction.then.iter().map(|(key, _)| is_blind(key).then(|| key.clone())).collect();
        let is_only_read = transaction.when.is_empty() && transaction.then.is_empty();
        // Read all keys in the `otherwise` branch, so that a refusal returns the current rows. An empty transaction does only that.
        *(if is_only_read { &mut transaction.then } else { &mut transaction.otherwise }) = reads;
        transact::check(&transaction)?;
        let transacted = service.transact_with(&mut self.load_permit, shard, transaction, left, on_loss);
        let transacted = Box::pin(transacted).await?;
        let version = version_of(&transacted.outcomes);
        // There is one outcome for each operation of the branch that ran, in order.
        let rows = transacted.outcomes.into_iter().map(|outcome| outcome.before);
        Ok(if transacted.succeeded && !is_only_read {
            (Some(version), blind.into_iter().zip(rows).filter_map(|(key, row)| Some((key?, row))).collect())
        } else {
            (None, keys.iter().cloned().zip(rows).collect())
        })
    }
}

/// Whether a single-key write found another row than it expected. Deleting an absent key writes nothing, but still succeeds.
pub(in crate::api) fn is_refused(Outcome { verdict, before, .. }: &Outcome) -> bool {
    *verdict != Verdict::Written && (*verdict != Verdict::Unchanged || before.is_some())
}

/// The version of the values that were written, or zero if there are none.
fn version_of<'a>(outcomes: impl IntoIterator<Item = &'a Outcome>) -> Ballot {
    let written = outcomes.into_iter().filter(|outcome| outcome.verdict == Verdict::Written);
    written.filter_map(|outcome| outcome.after.as_ref()).map(|row| row.upd).next().unwrap_or_default()
}

/// Converts a transaction on a single key into an update, which costs no more than any other write.
fn single(transaction: &mut Transaction, keys: &[Key]) -> Option<(Key, Update)> {
    let ([key], [] | [_], [] | [_]) = (keys, &*transaction.when, &*transaction.then) else { return None };
    let condition = transaction.when.pop().map_or(Condition::Always, |(_, condition)| condition);
    let change = transaction.then.pop().map_or(Change::Read, |(_, change)| change);
    Some((key.clone(), Update { condition, change }))
}

/// The error for a change that is given up after `attempts`. One refusal does not imply contention: this node may just have lacked the row.
fn given_up(attempts: usize, deadline: &Deadline) -> ApiError {
    if attempts < 2 {
        return Stop::Waited.error("the command", deadline.within);
    }
    ApiError::Busy("others change this key all the time; nothing was written, try again".to_owned())
}
