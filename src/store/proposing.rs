//! What clients want to have agreed on: checked, and handed to the replicator.
//!
//! A write needs no file where memory knows its key, as of a new shard, or one that was written lately. Its file is opened
//! behind the client's back, by the applier.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::error::Error;
use super::files;
use super::replicator::{Decision, Proposal, Rejection, Replicator};
use super::room::{Admitted, NO_ROOM};
use super::shard::Shard;
use super::shared::Shared;
use super::state::ShardState;
use super::transaction::{Transacted, Transaction};
use super::update::{Change, Outcome, Update, Verdict, Writes};
use crate::types::{InvalidInput, Key};

impl Shard {
    /// Has one update of `key` agreed on, and returns what it came to. `timeout` is how long to wait; the replicator's
    /// default where there is none.
    ///
    /// Without a replicator the update is evaluated here. Then, and with one that is not durable, what was written is
    /// in the shard file and synced on return.
    pub async fn update(&self, key: &Key, update: Update, timeout: Option<Duration>) -> Result<Outcome, Error> {
        let shared = self.inner.check()?;
        let state = &self.inner.state;
        let replicator = shared.replicator();
        let outcome = match &replicator {
            Some(replicator) => shared.propose(&**replicator, state, key, update, timeout).await?,
            None => {
                let (proposal, _room) = shared.proposal(state, key, update, timeout)?;
                ended(self.decide_locally(&proposal, shared.clock.now().wall, |_| ()))?
            }
        };
        if outcome.verdict == Verdict::Written && replicator.is_none_or(|replicator| !replicator.is_durable()) {
            self.inner.applied(timeout).await?;
        }
        Ok(outcome)
    }

    /// Has a transaction over keys of this shard agreed on: all that it writes, or nothing. See [`Shard::update`].
    pub async fn transact(&self, transaction: Transaction, timeout: Option<Duration>) -> Result<Transacted, Error> {
        let inner = &self.inner;
        let shared = inner.check()?;
        transaction.check().map_err(|why| Rejection::Refused(why.to_string()))?;
        for (key, change) in transaction.then.iter().chain(&transaction.otherwise) {
            shared.check_sizes(key, change)?;
        }
        let _room = shared.admit(&inner.state, transaction.may_write(), transaction.weight())?;
        let replicator = shared.replicator();
        let is_read = transaction.is_read();
        let decision = match &replicator {
            Some(replicator) => replicator.transact(self.id(), transaction, timeout).await,
            None => self.transact_locally(&transaction, shared.clock.now().wall, |_| ()),
        };
        let transacted = ended(decision)?;
        if !is_read && replicator.is_none_or(|replicator| !replicator.is_durable()) {
            inner.applied(timeout).await?;
        }
        Ok(transacted)
    }

    /// Makes a [blind](Update::blind) update of `key` on this node alone: on return it is on this disk and shown to this node's clients, and it is
    /// proposed to the others as soon as there is a quorum. Whatever is agreed on with a higher version supersedes it.
    ///
    /// Without a replicator, or one that has no others, this is a write like any other.
    pub async fn write_local(&self, key: &Key, update: Update, timeout: Option<Duration>) -> Result<Outcome, Error> {
        let shared = self.inner.check()?;
        let Some(replicator) = shared.replicator().filter(|replicator| replicator.has_outbox()) else {
            return self.update(key, update, timeout).await;
        };
        let (proposal, _room) = shared.proposal(&self.inner.state, key, update, timeout)?;
        ended(replicator.accept(proposal).await)
    }
}

impl Shared {
    pub(super) async fn propose(
        &self,
        replicator: &dyn Replicator,
        state: &ShardState,
        key: &Key,
        update: Update,
        timeout: Option<Duration>,
    ) -> Result<Outcome, Error> {
        let (proposal, _room) = self.proposal(state, key, update, timeout)?;
        ended(replicator.propose(proposal).await)
    }

    /// What is to be agreed on, where it may be.
    fn proposal(
        &self,
        state: &ShardState,
        key: &Key,
        update: Update,
        timeout: Option<Duration>,
    ) -> Result<(Proposal, Option<Admitted<'_>>), Error> {
        self.check_sizes(key, &update.change)?;
        let room = self.admit(state, update.change.may_write(), update.change.weight())?;
        Ok((Proposal { shard: state.id.clone(), key: key.clone(), update, timeout }, room))
    }

    fn check_sizes(&self, key: &Key, change: &Change) -> Result<(), InvalidInput> {
        let (bytes, max) = (key.as_str().len(), self.config.key_bytes_max);
        if bytes > max {
            return Err(InvalidInput::KeyTooLarge { bytes, max });
        }
        let (bytes, max) = (change.weight(), self.config.value_bytes_max);
        if bytes > max {
            return Err(InvalidInput::ValueTooLarge { bytes, max });
        }
        Ok(())
    }

    /// Refuses a write of `bytes` that could only wait: behind a full disk, or behind too many others.
    fn admit(&self, state: &ShardState, writes: Writes, bytes: usize) -> Result<Option<Admitted<'_>>, Rejection> {
        if writes == Writes::Nothing {
            return Ok(None);
        }
        // The cluster's configuration is small, and may have to change so that a shard leaves this disk.
        let needs_room = writes == Writes::Values && !state.id.is_system();
        match state.stuck() {
            Some(stuck) if !stuck.is_full && self.is_backlog_long() => {
                let why =
                    format!("too many writes wait for this shard's file ({}); try again once it is free", stuck.why);
                return Err(Rejection::Busy(why));
            }
            Some(stuck) if !stuck.is_full => {}
            Some(stuck) if self.files_carry_durability() => return Err(Rejection::DiskFull(stuck.why)),
            Some(_) if needs_room => return Err(Rejection::DiskFull(NO_ROOM.to_owned())),
            _ => {}
        }
        // Where this file is all there is, better refuse now than leave the write in memory, its outcome unknown.
        if self.files_carry_durability() {
            let path = self.shard_path(&state.id);
            if files::is_out_of_room(&*self.config.disk, &path, bytes) {
                return Err(Rejection::DiskFull(format!("no room in {} for {bytes} bytes more", path.display())));
            }
        }
        if self.is_overloaded() {
            return Err(Rejection::Busy("too many committed frames wait for their shard files; try again".to_owned()));
        }
        needs_room.then(|| self.budget.admit(bytes, state.reusable_bytes.load(Ordering::Relaxed))).transpose()
    }
}

fn ended<T>(decision: Decision<T>) -> Result<T, Error> {
    match decision {
        Decision::Accept(outcome) => Ok(outcome),
        Decision::Reject(rejection) => Err(rejection.into()),
        Decision::Timeout => Err(Error::Timeout),
    }
}
