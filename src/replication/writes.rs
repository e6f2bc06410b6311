//! The path of a client's write into the replicator, whether it comes from the socket or from an embedding program.
//!
//! An update of one key and a transaction take the same steps:
//!
//! 1. Check sizes, reserve disk space, and refuse the write if the shard is overloaded.
//! 2. Open the shard's file if the write needs it, and keep it open.
//! 3. Let the replicator decide. It commits an accepted write to the store.
//! 4. If the replicator has no journal (`is_durable` is false), wait until the write is in the shard's file.

use std::time::Duration;

use super::{Decision, Proposal, Replicator};
use crate::replication::quorum::DriverAccess;
use crate::replication::register::{Contended, OnConflict};
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Outcome, Verdict, Writes};
use crate::store::{Error, Rejection, Shard, WritePriority};

/// Which nodes have a write when it is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AckBy {
    /// A majority of the shard's replicas.
    Quorum(OnConflict),
    /// This node alone; the others get it later. See [`Replicator::accept`].
    ThisNode,
}

/// Proposes one update of a key of `shard`. What it wrote is durable on return. `driver` is that of the `replicator`, if it has one.
pub(crate) async fn update(
    replicator: &dyn Replicator,
    shard: &Shard,
    proposal: Proposal,
    by: AckBy,
    priority: WritePriority,
    driver: Option<&dyn DriverAccess>,
) -> Result<Result<Outcome, Contended>, Error> {
    let _reservation = shard.admit_update(&proposal.key, &proposal.update.change, priority)?;
    check_overload(replicator, shard, proposal.update.change.may_write())?;
    // The file is needed if no other node or no journal keeps the write: a file that cannot be opened has to fail it now. It is also needed
    // if the key's row is not in memory (`committed_in_memory`), because the round then reads it from the file.
    let needs_file =
        || by == AckBy::ThisNode || !replicator.is_durable() || shard.committed_in_memory(&proposal.key).is_none();
    let _held_open = match shard.if_open() {
        None if needs_file() && keeps_file(replicator, shard) => {
            let _span = crate::traces::span("open shard");
            Some(Box::pin(shard.opened()).await?)
        }
        open => open,
    };
    // A local write is journalled and answered at once, and waits in the outbox for a quorum. Without an outbox it is proposed as usual.
    if by == AckBy::ThisNode && replicator.has_outbox() {
        return result(replicator.accept(proposal).await).map(Ok);
    }
    let timeout = proposal.timeout;
    let decision = match (by, driver.filter(|_| priority != WritePriority::NewData)) {
        (AckBy::Quorum(on_conflict), Some(driver)) => driver.try_propose_with(proposal, on_conflict, priority).await,
        (AckBy::Quorum(OnConflict::ReturnToCaller), None) => replicator.try_propose(proposal).await,
        (AckBy::Quorum(OnConflict::Retry) | AckBy::ThisNode, _) => Ok(replicator.propose(proposal).await),
    };
    let Ok(decision) = decision else { return Ok(Err(Contended)) };
    let outcome = result(decision)?;
    if !replicator.is_durable() && outcome.verdict == Verdict::Written {
        Box::pin(shard.wait_for_applier_async(timeout)).await?;
    }
    Ok(Ok(outcome))
}

/// Takes a transaction over keys of `shard` to `decide`, which proposes it to the `replicator`. What it wrote is durable on return.
pub(crate) async fn transact<E, F: Future<Output = Result<Decision<TransactionOutcome>, E>>>(
    replicator: &dyn Replicator,
    shard: &Shard,
    transaction: Transaction,
    timeout: Option<Duration>,
    priority: WritePriority,
    decide: impl FnOnce(Transaction) -> F,
) -> Result<Result<TransactionOutcome, E>, Error> {
    let _reservation = shard.admit_transaction(&transaction, priority)?;
    check_overload(replicator, shard, transaction.may_write())?;
    // The driver checks the size of the keys' values before it takes the transaction, and does not open the file itself.
    let _held_open = if keeps_file(replicator, shard) { Some(shard.opened().await?) } else { None };
    let is_read = transaction.is_read();
    let transacted = match decide(transaction).await {
        Ok(decision) => result(decision)?,
        Err(undecided) => return Ok(Err(undecided)),
    };
    if !replicator.is_durable() && !is_read {
        shard.wait_for_applier_async(timeout).await?;
    }
    Ok(Ok(transacted))
}

/// False for a shard that is remote, or may turn out to be.
fn keeps_file(replicator: &dyn Replicator, shard: &Shard) -> bool {
    replicator.has_or_is_fetching_copy(shard.id())
}

/// Refuses a write while the shard has too large a backlog. Reads pass, as does everything if the replicator checks this itself.
fn check_overload(replicator: &dyn Replicator, shard: &Shard, writes: Writes) -> Result<(), Rejection> {
    if writes == Writes::Nothing || replicator.checks_overload() { Ok(()) } else { shard.check_backlog() }
}

fn result<T>(decision: Decision<T>) -> Result<T, Error> {
    match decision {
        Decision::Accept(outcome) => Ok(outcome),
        Decision::Reject(rejection) => Err(rejection.into()),
        Decision::Timeout => Err(Error::Timeout),
    }
}
