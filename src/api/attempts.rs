//! Work on several keys of a shard that takes effect at one moment, or not at all. What `edit.rs` is for one key.
//!
//! ```text
//!   rows ──► Scratch ──► commands ──► Transaction: still the same rows? ──► done
//!    ▲                                      │ no
//!    └────────── those of now ◄─────────────┘
//! ```
//!
//! The first attempt is made with what this node knows of the rows. If that is old, the refusal brings what is there now, at one
//! moment, and the work is done again on that.

use std::collections::BTreeMap;
use std::time::Duration;

use super::access::Want;
use super::budget::{Deadline, Slice, Stop};
use super::command::Address;
use super::edit::{ATTEMPTS_MAX, given_up};
use super::error::ApiError;
use super::guest::Guest;
use super::load::Pass;
use super::scratch::{Scratch, Version, unchanged_since};
use super::turns::Turn;
use crate::store::transaction::{InvalidTransaction, TRANSACTION_KEYS_MAX, Transacted, Transaction};
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::types::{Key, ShardId};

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

type Rows = BTreeMap<Key, Row>;

/// See the [module](self).
pub(super) struct Attempts<'a> {
    guest: &'a Guest,
    shard: ShardId,
    keys: Vec<Key>,
    /// What must not have changed.
    pinned: BTreeMap<Key, Version>,
    rows: Rows,
    /// The rows are those of one moment, by a quorum.
    is_proved: bool,
    made: usize,
    pub(super) deadline: Deadline,
    pass: Pass,
    _turns: Vec<Turn<'a>>,
}

impl Guest {
    /// Begins work on `keys` of `shard`, each given once, that is only to take effect while the keys of `pinned` have these versions.
    pub(super) async fn attempts(
        &self,
        shard: ShardId,
        keys: Vec<Key>,
        pinned: BTreeMap<Key, Version>,
    ) -> Result<Attempts<'_>, ApiError> {
        if keys.len() > TRANSACTION_KEYS_MAX {
            return Err(InvalidTransaction::TooManyKeys(keys.len()).into());
        }
        self.check(Want::Read(&shard))?;
        let (_turns, pass, deadline) = self.service().begin_work(&shard, &keys, 0).await?;
        let (mut rows, mut slice) = (Rows::new(), Slice::default());
        if let Some(open) = self.service().open_shard(&shard) {
            for key in &keys {
                let Ok(Some(row)) = open.read_elsewhere(key).await else { continue };
                slice.pause(row.value.as_bytes().len()).await;
                rows.insert(key.clone(), row);
            }
        }
        Ok(Attempts { guest: self, shard, keys, pinned, rows, is_proved: false, made: 0, deadline, pass, _turns })
    }
}

impl Attempts<'_> {
    /// What to work on.
    pub(super) fn scratch(&self) -> Scratch {
        Scratch::new(&self.rows, self.guest.time(), self.guest.lead(), self.guest.config().value_bytes_max)
    }

    /// What to tell the client where the work on the last scratch, which is `what`, was stopped.
    pub(super) fn stopped(&self, what: &str, stop: Stop) -> ApiError {
        match stop {
            Stop::Waited => given_up(self.made, &self.deadline),
            stop => stop.error(what, self.deadline.within),
        }
    }

    /// Puts what was done on the last scratch into effect.
    pub(super) async fn settle(&mut self, scratch: &Scratch) -> Result<Settled, ApiError> {
        let mut transaction = scratch.transaction();
        if self.is_same() {
            if self.is_proved && transaction.then.is_empty() {
                return Ok(Settled::Done);
            }
            let pinned = self.pinned.iter().map(|(key, version)| (key.clone(), unchanged_since(*version)));
            let pinned: Vec<_> = pinned.filter(|pinned| !transaction.when.contains(pinned)).collect();
            transaction.when.extend(pinned);
            if transaction.when.is_empty() && transaction.then.is_empty() {
                return Ok(Settled::Done);
            }
        }
        if self.made >= ATTEMPTS_MAX || self.deadline.left().is_zero() {
            return Err(given_up(self.made, &self.deadline));
        }
        self.made += 1;
        let left = self.deadline.for_replicas();
        let changed = if self.is_same() {
            self.propose(transaction, left).await?
        } else {
            // Somebody has changed a key, or this node lags behind: the replicas know.
            Some(self.read(left).await?)
        };
        let Some(rows) = changed else { return Ok(Settled::Done) };
        (self.rows, self.is_proved) = (rows, true);
        Ok(if self.is_same() { Settled::Again } else { Settled::Overtaken })
    }

    /// Whether no key has changed, as far as is known, that was not to.
    fn is_same(&self) -> bool {
        self.pinned.iter().all(|(key, version)| self.rows.get(key).map(|row| row.upd) == *version)
    }

    /// The rows that there are where some have changed; none where the transaction took effect.
    async fn propose(&mut self, mut transaction: Transaction, left: Duration) -> Result<Option<Rows>, ApiError> {
        if let Some((key, update)) = single(&transaction, &self.keys) {
            let at = Address { shard: self.shard.clone(), key: key.clone() };
            self.guest.begin_write(&at.shard, &at.key, &update.change).await?;
            let Outcome { verdict, before, .. } =
                self.guest.service().write_with(&mut self.pass, at, update, left).await?;
            let is_refused = verdict == Verdict::ConditionFailed;
            return Ok(is_refused.then(|| before.map(|row| (key, row)).into_iter().collect()));
        }
        transaction.otherwise = self.keys.iter().map(|key| (key.clone(), Change::Read)).collect();
        let transacted = self.transact(transaction, left).await?;
        Ok((!transacted.succeeded).then(|| self.rows_of(transacted)))
    }

    /// The rows that there are.
    async fn read(&mut self, left: Duration) -> Result<Rows, ApiError> {
        if let [key] = &*self.keys {
            let at = Address { shard: self.shard.clone(), key: key.clone() };
            let service = self.guest.let_through(Want::Read(&self.shard), &self.shard, 1, None).await?;
            let row = service.read_with(&self.pass, at, left).await?;
            return Ok(row.map(|row| (key.clone(), row)).into_iter().collect());
        }
        let read = Transaction::read(self.keys.iter().cloned());
        let transacted = self.transact(read, left).await?;
        Ok(self.rows_of(transacted))
    }

    async fn transact(&mut self, transaction: Transaction, left: Duration) -> Result<Transacted, ApiError> {
        let service = self.guest.let_transact(&self.shard, &transaction).await?;
        service.transact_with(&mut self.pass, &self.shard, transaction, left).await
    }

    /// What reads of all keys came to.
    fn rows_of(&self, transacted: Transacted) -> Rows {
        let rows = self.keys.iter().zip(transacted.outcomes);
        rows.filter_map(|(key, outcome)| Some((key.clone(), outcome.before?))).collect()
    }
}

/// The same as an update of one key, where there is no other: that takes no more than any write.
fn single(transaction: &Transaction, keys: &[Key]) -> Option<(Key, Update)> {
    let ([key], [] | [_], [] | [_]) = (keys, &*transaction.when, &*transaction.then) else { return None };
    let condition = transaction.when.first().map_or(Condition::Always, |(_, condition)| condition.clone());
    let change = transaction.then.first().map_or(Change::Read, |(_, change)| change.clone());
    Some((key.clone(), Update { condition, change }))
}
