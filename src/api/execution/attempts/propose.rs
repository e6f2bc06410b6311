//! Proposes the transaction of one attempt, and reports whether it took effect (`mod.rs`).
//!
//! A transaction on a single key is proposed as a plain update. A transaction that is refused returns the current rows of its keys, on
//! which the next attempt runs.

use std::sync::Weak;
use std::time::Duration;

use tokio::sync::oneshot;

use super::{Attempts, RowsByKey};
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::Address;
use crate::api::execution::transact;
use crate::api::execution::transaction_buffer::unchanged_since;
use crate::replication::quorum::OnOutcomeChosen;
use crate::replication::register::OnConflict;
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Change, Condition, Outcome, Update, Verdict};
use crate::timers::OUTCOME_WAIT;
use crate::types::{Ballot, Key};

/// The outcome of a proposed transaction.
pub(super) enum ProposalResult {
    /// It took effect with this `version`. `overwritten` has the previous rows of the keys that it wrote without reading them.
    Applied { version: Ballot, overwritten: RowsByKey },
    /// It was refused, or only read. `snapshot` has the current rows of all its keys.
    NotApplied { snapshot: RowsByKey },
    /// Its round lost to those of other nodes.
    Contended,
}

impl Attempts<'_> {
    /// [`Self::propose`] within the usual timeout, or until the end of the grace period for outages, if there is one. If the write has
    /// taken longer than the usual timeout, that timeout starts again afterwards.
    ///
    /// A write that [waits for its outcome](Self::wait_for_outcome) goes on after that, unless the node stops.
    pub(super) async fn propose_with_grace(
        &mut self,
        transaction: Transaction,
        keys: &[Key],
        on_conflict: OnConflict,
    ) -> Result<ProposalResult, ApiError> {
        let usual_timeout = self.deadline.replication_timeout();
        let (service, overdue_tx) = (self.service, self.overdue_tx.take());
        let grace = self.outage_grace.as_ref().map(|grace| (grace.deadline.left(), Weak::clone(&grace.overdue_writes)));
        let (timeout, overdue_writes) =
            grace.filter(|(left, _)| *left > usual_timeout).unwrap_or((usual_timeout, Weak::new()));
        if timeout == usual_timeout && overdue_tx.is_none() {
            return self.propose(transaction, keys, usual_timeout, on_conflict).await;
        }
        let driver_timeout = if overdue_tx.is_some() { timeout.max(OUTCOME_WAIT) } else { timeout };
        let mut proposing = Box::pin(self.propose(transaction, keys, driver_timeout, on_conflict));
        if let Ok(result) = tokio::time::timeout(usual_timeout, &mut proposing).await {
            return result;
        }
        // The usual timeout has passed. This write counts as overdue for as long as it holds this strong reference.
        let counted = overdue_writes.upgrade();
        let give_up = async {
            let Some(overdue_tx) = overdue_tx else { return std::future::pending().await };
            tokio::time::sleep(timeout.saturating_sub(usual_timeout)).await;
            drop(counted);
            let _ = overdue_tx.send(());
            service.drain_begun().await;
        };
        let result = tokio::select! {
            biased;
            result = proposing => result,
            () = give_up => Err(ApiError::Timeout(Written::Unknown)),
        };
        if let Some(grace) = &mut self.outage_grace {
            grace.is_used = true;
        }
        self.deadline = self.service.deadline(self.deadline.timeout);
        result
    }

    /// Proposes a transaction on `keys`. `on_conflict` says whether to retry or to fail if its round loses to those of other nodes.
    pub(super) async fn propose(
        &mut self,
        mut transaction: Transaction,
        keys: &[Key],
        timeout: Duration,
        on_conflict: OnConflict,
    ) -> Result<ProposalResult, ApiError> {
        match take_single_update(&mut transaction, keys) {
            Some((key, update)) => self.propose_single(key, update, timeout, on_conflict).await,
            None => self.propose_multi(transaction, keys, timeout, on_conflict).await,
        }
    }

    /// Proposes an update of one key, which needs no transaction.
    async fn propose_single(
        &mut self,
        key: Key,
        update: Update,
        timeout: Duration,
        on_conflict: OnConflict,
    ) -> Result<ProposalResult, ApiError> {
        let address = Address { shard: self.copy.shard.clone(), key: key.clone() };
        let condition = update.condition.clone();
        // `version` is `None` if the condition has failed. `row` is the key's row before the update.
        let (version, row) = if update.is_read() {
            // The condition of a read is checked here, against the row that the quorum returned.
            let row = Box::pin(self.service.read_quorum_admitted(&self.load_permit, address, timeout)).await?;
            let is_unchanged = condition == unchanged_since(row.as_ref().map(|row| row.upd));
            (is_unchanged.then_some(Ballot::ZERO), row)
        } else {
            let outcome = self
                .service
                .write_admitted(&mut self.load_permit, address, update, timeout, on_conflict, self.priority)
                .await?;
            let Ok(outcome) = outcome else { return Ok(ProposalResult::Contended) };
            let version = if is_refused(&outcome) { None } else { Some(version_of([&outcome])) };
            (version, outcome.before)
        };
        Ok(match version {
            None => ProposalResult::NotApplied { snapshot: RowsByKey::from([(key, row)]) },
            Some(version) if condition == Condition::Always => {
                ProposalResult::Applied { version, overwritten: RowsByKey::from([(key, row)]) }
            }
            Some(version) => ProposalResult::Applied { version, overwritten: RowsByKey::new() },
        })
    }

    /// Proposes a transaction on several keys.
    async fn propose_multi(
        &mut self,
        mut transaction: Transaction,
        keys: &[Key],
        timeout: Duration,
        on_conflict: OnConflict,
    ) -> Result<ProposalResult, ApiError> {
        let read_all_keys = keys.iter().map(|key| (key.clone(), Change::Read)).collect();
        // A write is *blind* if the transaction has no condition on its key. `blind_keys` has one entry for each write.
        let is_blind =
            |key: &Key| !key.is_internal() && transaction.when.binary_search_by_key(&key, |(read, _)| read).is_err();
        let blind_keys: Vec<_> = transaction.then.iter().map(|(key, _)| is_blind(key).then(|| key.clone())).collect();
        // An empty transaction is a request to read all `keys`.
        let is_empty = transaction.when.is_empty() && transaction.then.is_empty();
        if is_empty {
            transaction.then = read_all_keys;
        } else {
            // A refusal then returns the current rows.
            transaction.otherwise = read_all_keys;
        }
        transact::check(&transaction)?;
        if !transaction.is_read() {
            self.round_options.get_or_insert_default().priority = self.priority;
        }
        let proposing = self.service.transact_admitted(
            &mut self.load_permit,
            &self.copy.shard,
            transaction,
            timeout,
            on_conflict,
            self.round_options.take(),
        );
        let Ok(result) = Box::pin(proposing).await? else { return Ok(ProposalResult::Contended) };
        let version = version_of(&result.outcomes);
        // There is one outcome for each operation of the branch that ran, in order.
        let rows_before = result.outcomes.into_iter().map(|outcome| outcome.before);
        if result.succeeded && !is_empty {
            let overwritten =
                blind_keys.into_iter().zip(rows_before).filter_map(|(key, row)| Some((key?, row))).collect();
            Ok(ProposalResult::Applied { version, overwritten })
        } else {
            Ok(ProposalResult::NotApplied { snapshot: keys.iter().cloned().zip(rows_before).collect() })
        }
    }
}

/// Whether a single-key write found another row than it expected.
fn is_refused(outcome: &Outcome) -> bool {
    match outcome.verdict {
        Verdict::Written => false,
        // Deleting an absent key writes nothing, but still succeeds.
        Verdict::Unchanged => outcome.before.is_some(),
        Verdict::ConditionFailed | Verdict::Invalid(_) => true,
    }
}

/// The version of the values that were written, or zero if there are none.
fn version_of<'a>(outcomes: impl IntoIterator<Item = &'a Outcome>) -> Ballot {
    let written = outcomes.into_iter().filter(|outcome| outcome.verdict == Verdict::Written);
    written.filter_map(|outcome| outcome.after.as_ref()).map(|row| row.upd).next().unwrap_or_default()
}

/// A notice that a write is certain to take effect, with its version if that is known.
pub(in crate::api) fn send_version(version_tx: oneshot::Sender<Option<Ballot>>) -> OnOutcomeChosen {
    Box::new(|outcome: Option<&TransactionOutcome>| {
        let _ = version_tx.send(outcome.map(|outcome| version_of(&outcome.outcomes)));
    })
}

/// If the transaction is on a single key, moves its condition and its change into an update. That costs no more than any other write.
fn take_single_update(transaction: &mut Transaction, keys: &[Key]) -> Option<(Key, Update)> {
    let [key] = keys else { return None };
    if transaction.when.len() > 1 || transaction.then.len() > 1 {
        return None;
    }
    let condition = transaction.when.pop().map_or(Condition::Always, |(_, condition)| condition);
    let change = transaction.then.pop().map_or(Change::Read, |(_, change)| change);
    Some((key.clone(), Update { condition, change }))
}
