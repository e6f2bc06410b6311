//! Work on keys of a shard that takes effect at one moment, or not at all.
//!
//! ```text
//!   rows ──► Scratch ──► commands ──► Transaction: still the same rows? ──► done
//!    ▲                                      │ no
//!    └────────── those of now ◄─────────────┘
//! ```
//!
//! The first attempt is made with what this node knows of the rows. If that is old, the refusal brings what is there now, at one
//! moment, and the work is done again on that. So a change needs no [`Change`] of its own, which every node would have to know.
//!
//! A script may use further keys, which it takes from the [`LocalCopy`]. They become keys of the attempt when it is settled.
//!
//! A write that is not answered in time is not tried again: it may have been made.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use super::access::Want;
use super::budget::{Deadline, READ_STEPS, Slice, Stop};
use super::command::{Address, Consistency};
use super::error::ApiError;
use super::fair::FairPlace;
use super::guest::Guest;
use super::load::{Demand, Pass, is_heavy};
use super::local_copy::{Listable, LocalCopy, too_many_keys};
use super::pages::PageSupply;
use super::scratch::{RowVersion, Scratch, check_held, unchanged_since};
use super::service::Service;
use super::transact;
use super::turns::Turn;
use crate::store::transaction::{InvalidTransaction, TRANSACTION_KEYS_MAX, Transacted, Transaction};
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict, Writes};
use crate::types::{Key, ShardId};

/// How often a change is worked out because others wrote meanwhile.
const ATTEMPTS_MAX: usize = 1_000;

/// What one attempt came to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Settled {
    /// All of it has taken effect.
    Done,
    /// A key has changed that was not to. Nothing was written, and nothing will be.
    Overtaken,
    /// Others have changed a row that made a difference. Nothing was written: do it again.
    Again,
}

type RowsByKey = BTreeMap<Key, Row>;

/// See the [module](self).
pub(super) struct Attempts<'a> {
    guest: &'a Guest,
    shard: ShardId,
    keys: Vec<Key>,
    /// The keys that the commands name, once a script has used others.
    named: Option<BTreeSet<Key>>,
    listable: Listable,
    pages: Arc<PageSupply>,
    /// What must not have changed.
    pinned: BTreeMap<Key, RowVersion>,
    rows: RowsByKey,
    /// The rows are those of one moment, by a quorum.
    is_proved: bool,
    /// The org's limits have counted the whole work, so its attempts are not counted.
    is_charged: bool,
    made: usize,
    pub(super) deadline: Deadline,
    pass: Pass,
    turns: Vec<Turn<'a>>,
    /// Of a command that has asked for more time. What it makes stays in memory until it is agreed on.
    wide_place: Option<FairPlace>,
}

impl Service {
    /// What is not at hand is taken for absent. If it is not, the refusal says so in the time that a read would take.
    async fn rows_at_hand(&self, shard: &ShardId, keys: &[Key]) -> Result<RowsByKey, ApiError> {
        let (mut rows, mut bytes, mut slice) = (RowsByKey::new(), 0, Slice::default());
        let open = self.open_shard(shard);
        for key in keys {
            slice.pause(READ_STEPS).await;
            let row = match &open {
                Some(open) => open.read_elsewhere(key).await.ok().flatten(),
                None => self.row_in_memory(shard, key),
            };
            let Some(row) = row else { continue };
            slice.pause(row.value.as_bytes().len()).await;
            bytes += row.value.as_bytes().len();
            check_held(bytes)?;
            rows.insert(key.clone(), row);
        }
        Ok(rows)
    }

    /// Waits until work on `keys` that leaves about `bytes` may begin, before any value is read or made for it. The time that it
    /// waits for its weight is not taken from its deadline.
    async fn begin_work(
        &self,
        shard: &ShardId,
        keys: &[Key],
        bytes: usize,
        is_wide: bool,
    ) -> Result<(Vec<Turn<'_>>, Pass, Deadline), ApiError> {
        let _span = crate::traces::span("wait for key");
        let demand = demand(shard, keys, bytes);
        let mut deadline = self.deadline(self.timeout(None));
        // Changes of the same keys by this node would only come too late for each other.
        let mut turns = std::pin::pin!(self.turns.of_all(addresses(shard, keys)));
        let turns = match tokio::time::timeout(deadline.within, &mut turns).await {
            Ok(turns) => turns,
            // The command that has the keys may itself wait for its weight.
            Err(_) if is_wide || self.load.weigh_at_once(demand).is_none_or(is_heavy) => {
                let patience = self.config().timeout_max.saturating_sub(deadline.within);
                tokio::time::timeout(patience, turns).await.map_err(|_| given_up(0, &deadline))?
            }
            Err(_) => return Err(given_up(0, &deadline)),
        };
        let pass = self.load.enter(demand).await?.untimed();
        if pass.is_heavy() || deadline.left().is_zero() {
            deadline = self.deadline(self.time_to_transact(keys.len(), 0));
        }
        Ok((turns, pass, deadline))
    }
}

impl Guest {
    /// Begins work on `keys` of `shard`, each given once, that is only to take effect while the keys of `pinned` have these versions.
    pub(super) async fn attempts(
        &self,
        shard: ShardId,
        keys: Vec<Key>,
        pinned: BTreeMap<Key, RowVersion>,
    ) -> Result<Attempts<'_>, ApiError> {
        if keys.len() > TRANSACTION_KEYS_MAX {
            return Err(InvalidTransaction::TooManyKeys(keys.len()).into());
        }
        self.check(Want::Read(&shard))?;
        Ok(Attempts { pinned, ..self.begin_attempts(shard, keys, 0).await? })
    }

    /// Begins changes of one value that add `growth` bytes at most, and which the gate has let through.
    pub(super) async fn attempts_to_edit(&self, at: Address, growth: usize) -> Result<Attempts<'_>, ApiError> {
        let more = at.key.as_str().len().saturating_add(growth);
        let bytes = more.min(self.config().value_bytes_max);
        Ok(Attempts { is_charged: true, ..self.begin_attempts(at.shard, vec![at.key], bytes).await? })
    }

    pub(super) fn scratch<'a>(&self, rows: impl IntoIterator<Item = (&'a Key, &'a Row)>) -> Scratch {
        Scratch::new(rows, self.time(), self.lead(), self.config().value_bytes_max)
    }

    async fn begin_attempts(&self, shard: ShardId, keys: Vec<Key>, bytes: usize) -> Result<Attempts<'_>, ApiError> {
        let (turns, pass, deadline) = self.service().begin_work(&shard, &keys, bytes, false).await?;
        let rows = self.service().rows_at_hand(&shard, &keys).await?;
        let pages = Arc::new(PageSupply::new(Arc::clone(self.service()), shard.clone()));
        Ok(Attempts {
            guest: self,
            shard,
            keys,
            pinned: BTreeMap::new(),
            rows,
            is_proved: false,
            named: None,
            listable: Listable::NotYet,
            pages,
            is_charged: false,
            made: 0,
            deadline,
            pass,
            turns,
            wide_place: None,
        })
    }
}

impl Attempts<'_> {
    /// What to work on.
    pub(super) fn scratch(&self) -> Scratch {
        self.guest.scratch(&self.rows).covering(&self.keys)
    }

    pub(super) fn pages(&self) -> Arc<PageSupply> {
        Arc::clone(&self.pages)
    }

    pub(super) fn local_copy(&self) -> LocalCopy {
        LocalCopy {
            shard: self.shard.clone(),
            listable: self.listable.clone(),
            has_time_for_many: self.pages.has_time_for_many,
        }
    }

    /// Gets what the work on the last scratch, which is `what`, has stopped for, so that it can be done again. Any other stop is the error to
    /// tell the client. True where the rows were read anew.
    pub(super) async fn provide(&mut self, what: &str, stop: Stop) -> Result<bool, ApiError> {
        match stop {
            Stop::NeedsTime => {
                self.take_wide_place().await?;
                Arc::make_mut(&mut self.pages).has_time_for_many = true;
                self.allow_time(TRANSACTION_KEYS_MAX, 0);
            }
            Stop::NeedsList => self.catch_up().await?,
            Stop::NeedsLevel if !self.deadline.left().is_zero() => self.guest.service().ask_for_pages().await?,
            Stop::NeedsPages(missing) => {
                Arc::make_mut(&mut self.pages).refill(*missing, &self.deadline).await?;
                if !self.keys.is_empty() {
                    let rows = self.read(self.deadline.for_replicas()).await?;
                    (self.rows, self.is_proved, self.listable) = (rows, true, Listable::NotYet);
                    return Ok(true);
                }
            }
            Stop::Waited => return Err(given_up(self.made, &self.deadline)),
            stop => return Err(stop.error(what, self.deadline.within)),
        }
        Ok(false)
    }

    async fn take_wide_place(&mut self) -> Result<(), ApiError> {
        if self.wide_place.is_some() {
            return Ok(());
        }
        let (service, org) = (self.guest.service(), self.shard.org.clone());
        let mut place = std::pin::pin!(service.wide_commands.take(Some(&org)));
        self.wide_place = tokio::task::unconstrained(&mut place).now_or_never();
        if self.wide_place.is_some() {
            return Ok(());
        }
        self.give_way();
        let patience = service.config().timeout_max;
        let place = tokio::time::timeout(patience, place).await;
        self.wide_place = Some(place.map_err(|_| Stop::Waited.error("the command", patience))?);
        self.begin_again().await
    }

    /// Gives back all that others may wait for, so that no commands wait in a circle.
    fn give_way(&mut self) {
        self.turns.clear();
        self.pass.leave();
    }

    async fn begin_again(&mut self) -> Result<(), ApiError> {
        let service = self.guest.service();
        (self.turns, self.pass, self.deadline) =
            service.begin_work(&self.shard, &self.keys, 0, self.wide_place.is_some()).await?;
        (self.rows, self.is_proved) = (service.rows_at_hand(&self.shard, &self.keys).await?, false);
        self.listable = Listable::NotYet;
        Arc::make_mut(&mut self.pages).expect_older_heads();
        Ok(())
    }

    fn allow_time(&mut self, keys: usize, bytes: usize) {
        self.deadline.within = self.deadline.within.max(self.guest.service().time_to_transact(keys, bytes));
    }

    /// Fetches what a majority has of the shard, so that the next attempt can list its keys.
    async fn catch_up(&mut self) -> Result<(), ApiError> {
        let service = self.guest.let_through(Want::Read(&self.shard), &self.shard, 1, None).await?;
        let found = async {
            service.catch_up(&self.shard, Consistency::Quorum).await?;
            service.find_untorn(&self.shard).await
        };
        let found = tokio::time::timeout(self.deadline.left(), found).await;
        self.listable = Listable::CaughtUp(found.map_err(|_| given_up(self.made, &self.deadline))??);
        // The list may be newer than the rows.
        self.is_proved = false;
        Ok(())
    }

    /// Makes the keys that a script has used those of this attempt. False where it had to wait for them, so that its result is old.
    ///
    /// It waits once at most, as a script may use other keys each time. Turns only save rounds: the conditions keep it atomic.
    async fn widen(&mut self, transaction: &Transaction) -> Result<bool, ApiError> {
        let has_waited = self.named.is_some();
        let named = &*self.named.get_or_insert_with(|| self.keys.iter().cloned().collect());
        let further: Vec<Key> = transaction.keys().into_iter().filter(|key| !named.contains(*key)).cloned().collect();
        self.keys = named.iter().chain(&further).cloned().collect();
        self.is_proved = false;
        if self.keys.len() > TRANSACTION_KEYS_MAX {
            return Err(too_many_keys());
        }
        if has_waited || self.take_free_turns(&further) {
            return Ok(true);
        }
        self.give_way();
        self.begin_again().await.map(|()| false)
    }

    /// Takes the turns of `keys` if their rows are light, and no other command has them.
    fn take_free_turns(&mut self, keys: &[Key]) -> bool {
        let service = self.guest.service();
        if service.load.weigh_at_once(demand(&self.shard, keys, 0)).is_none_or(is_heavy) {
            return false;
        }
        let turns = tokio::task::unconstrained(service.turns.of_all(addresses(&self.shard, keys))).now_or_never();
        turns.map(|turns| self.turns.extend(turns)).is_some()
    }

    /// Puts what was done on the last scratch into effect.
    pub(super) async fn settle(&mut self, scratch: &Scratch) -> Result<Settled, ApiError> {
        let mut transaction = scratch.transaction();
        if scratch.adopted() > 0 && !Box::pin(self.widen(&transaction)).await? {
            return Ok(Settled::Again);
        }
        if self.is_same() {
            if self.is_proved && transaction.then.is_empty() {
                return Ok(Settled::Done);
            }
            let pinned = self.pinned.iter().map(|(key, version)| (key.clone(), unchanged_since(*version)));
            // A key that was read has this very condition already. They are in order.
            let is_read = |key: &Key| transaction.when.binary_search_by_key(&key, |(read, _)| read).is_ok();
            let pinned: Vec<_> = pinned.filter(|(key, _)| !is_read(key)).collect();
            transaction.when.extend(pinned);
            if transaction.when.is_empty() && transaction.then.is_empty() {
                return Ok(Settled::Done);
            }
        }
        // They need no conditions: whoever else writes a page writes its head too.
        let pages = scratch.page_changes();
        let rows = self.keys.len() + pages.len();
        transaction.then.extend(pages);
        self.allow_time(rows, self.pass.bytes().max(transaction.weight()));
        if self.made >= ATTEMPTS_MAX || self.deadline.left().is_zero() {
            return Err(given_up(self.made, &self.deadline));
        }
        self.made += 1;
        let left = self.deadline.for_replicas();
        let changed = if self.is_same() {
            self.propose(transaction, left).await?
        } else {
            // Another client has changed a key, or this node lags behind: the replicas know.
            Some(self.read(left).await?)
        };
        let Some(rows) = changed else { return Ok(Settled::Done) };
        (self.rows, self.is_proved, self.listable) = (rows, true, Listable::NotYet);
        Arc::make_mut(&mut self.pages).is_contended = true;
        Ok(if self.is_same() { Settled::Again } else { Settled::Overtaken })
    }

    /// Whether no key has changed, as far as is known, that was not to.
    fn is_same(&self) -> bool {
        self.pinned.iter().all(|(key, version)| self.rows.get(key).map(|row| row.upd) == *version)
    }

    /// The rows that there are where some have changed; none where the transaction took effect.
    async fn propose(&mut self, mut transaction: Transaction, left: Duration) -> Result<Option<RowsByKey>, ApiError> {
        if let Some((key, update)) = single(&transaction, &self.keys) {
            if update.is_read() {
                let rows = self.read(left).await?;
                let is_changed = update.condition != unchanged_since(rows.get(&key).map(|row| row.upd));
                return Ok(is_changed.then_some(rows));
            }
            let at = Address { shard: self.shard.clone(), key: key.clone() };
            if !self.is_charged {
                self.guest.admit_write(&at.shard, &at.key, &update.change).await?;
            }
            let outcome = self.guest.service().write_with(&mut self.pass, at, update, left).await?;
            return Ok(is_refused(&outcome).then(|| outcome.before.map(|row| (key, row)).into_iter().collect()));
        }
        transaction.otherwise = self.keys.iter().map(|key| (key.clone(), Change::Read)).collect();
        let transacted = self.transact(transaction, left).await?;
        Ok((!transacted.succeeded).then(|| self.rows_of(transacted)))
    }

    /// The rows that there are.
    async fn read(&mut self, left: Duration) -> Result<RowsByKey, ApiError> {
        if let [key] = &*self.keys {
            let at = Address { shard: self.shard.clone(), key: key.clone() };
            if !self.is_charged {
                self.guest.let_through(Want::Read(&self.shard), &self.shard, 1, None).await?;
            }
            let row = self.guest.service().read_with(&self.pass, at, left).await?;
            return Ok(row.map(|row| (key.clone(), row)).into_iter().collect());
        }
        let read = Transaction::read(self.keys.iter().cloned());
        let transacted = self.transact(read, left).await?;
        Ok(self.rows_of(transacted))
    }

    async fn transact(&mut self, transaction: Transaction, left: Duration) -> Result<Transacted, ApiError> {
        if self.is_charged {
            transact::check(&transaction)?;
        } else {
            self.guest.admit_transaction(&self.shard, &transaction).await?;
        }
        self.guest.service().transact_with(&mut self.pass, &self.shard, transaction, left).await
    }

    /// What reads of all keys came to.
    fn rows_of(&self, transacted: Transacted) -> RowsByKey {
        let rows = self.keys.iter().zip(transacted.outcomes);
        rows.filter_map(|(key, outcome)| Some((key.clone(), outcome.before?))).collect()
    }
}

/// Whether the write that a scratch came to has met another row. Deleting a key without a value writes nothing, and is done all the same.
pub(super) fn is_refused(Outcome { verdict, before, .. }: &Outcome) -> bool {
    *verdict != Verdict::Written && (*verdict != Verdict::Unchanged || before.is_some())
}

fn demand<'a>(shard: &'a ShardId, keys: &'a [Key], bytes: usize) -> Demand<'a> {
    Demand { shard, keys, bytes, writes: Writes::Values, consistency: Consistency::Quorum, timeout: None }
}

fn addresses(shard: &ShardId, keys: &[Key]) -> Vec<Address> {
    keys.iter().map(|key| Address { shard: shard.clone(), key: key.clone() }).collect()
}

/// The transaction as an update of one key, where there is no other: that takes no more than any write.
fn single(transaction: &Transaction, keys: &[Key]) -> Option<(Key, Update)> {
    let ([key], [] | [_], [] | [_]) = (keys, &*transaction.when, &*transaction.then) else { return None };
    let condition = transaction.when.first().map_or(Condition::Always, |(_, condition)| condition.clone());
    let change = transaction.then.first().map_or(Change::Read, |(_, change)| change.clone());
    Some((key.clone(), Update { condition, change }))
}

/// Why a change is given up after so many attempts. That the first was refused says only that this node did not know the row.
fn given_up(attempts: usize, deadline: &Deadline) -> ApiError {
    if attempts < 2 {
        return Stop::Waited.error("the command", deadline.within);
    }
    ApiError::Busy("others change this key all the time; nothing was written, try again".to_owned())
}
