//! The one way of all commands that are worked out before they are agreed on: edits, pops, moves, transactions and scripts.
//!
//! ```text
//!   command ─► schedule ─► runner ─┬─► batch: draft ─► one conditional write ─► replies
//!                 ▲                └─► origin ─► shipper ─┐ its keys are hot         ▲
//!                 └───── home ◄────── another node ◄──────┘             the receipt ─┘
//! ```
//!
//! Commands that wait for the same keys form a *batch*. They run in order on one scratch, and their net effect is one write, on the
//! condition that all they have read is unchanged. So a busy key takes one round for many commands.
//!
//! Keys that other nodes write too become *hot*. A batch with such a key is shipped from its *origin* to the shard's *home*, and
//! runs there with the commands of all other nodes. That is a hint: two homes at once only collide. A *receipt* tells the origin what
//! became of its commands, whatever becomes of the home (rule 18). What cannot be shipped runs at its origin, with a *lease* on the
//! home's latches.

mod batch;
mod batch_execution;
mod batched_transaction;
mod blocking;
mod command;
mod forwarded_batch;
mod forwarder;
mod give_back;
mod home;
mod hot_keys;
mod lease;
mod older_nodes;
mod origin;
mod outage;
mod outbound;
mod readiness;
mod receipt;
mod runner;
mod schedule;
mod state;
mod transactions;
mod updates;
mod waiters;

use std::sync::Arc;

pub(super) use self::batched_transaction::DraftedTransaction;
use self::command::{CommandWork, QueuedCommand};
pub(super) use self::forwarded_batch::SHIPPED_BYTES_MAX;
pub(super) use self::home::serve_origins;
use self::runner::{submit, submit_weighed};
pub(super) use self::state::Executor;
use super::atomic::CommandBatch;
use super::context::{Answered, Context};
use super::keyspace::several_shards;
use super::operation::Single;
use super::sequence::SequenceTag;
use super::watched::Watched;
use crate::api::access::Want;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;

/// Each command has its place in the schedule on return, before its future is polled.
impl Context {
    /// `found` is the size of the key's value, where that is known.
    pub(super) fn edit(
        self,
        at: Address,
        found: Option<usize>,
        single: Single,
    ) -> impl Future<Output = Result<Answered, ApiError>> + use<> {
        let queued = self.check_edit(&at).map(|()| {
            let work = CommandWork::Edit { growth: single.growth(), single };
            submit_weighed(&QueuedCommand::new(self, at.shard, vec![at.key], work), None, found)
        });
        // Only a pop can find nothing to answer.
        async move { Ok(queued?.await?.unwrap_or_default()) }
    }

    /// Carries out commands at one moment, unless a `watched` key has changed. They follow the earlier ones of their `sequence`.
    pub(super) fn atomically(
        self,
        batch: CommandBatch,
        watched: Watched,
        sequence: Option<Arc<SequenceTag>>,
    ) -> impl Future<Output = Result<Answered, ApiError>> + use<> {
        let queued = self.check_quorum_writes().and_then(|()| {
            watched.failed.map_or(Ok(()), Err)?;
            let named = batch.keys().chain(watched.keys.keys().map(|at| &at.key)).collect();
            let (shard, keys) = self.gather(named, batch.is_multi)?;
            // The login may have changed since.
            if watched.keys.keys().any(|at| at.shard != shard) {
                return Err(several_shards());
            }
            self.guest.check(Want::Read(&shard))?;
            let watched = watched.keys.into_iter().map(|(at, version)| (at.key, version)).collect();
            Ok(submit(&QueuedCommand::new(self, shard, keys, CommandWork::Atomic { batch, watched }), sequence))
        });
        async move { Ok(queued?.await?.unwrap_or_default()) }
    }

    fn check_edit(&self, at: &Address) -> Result<(), ApiError> {
        self.check_quorum_writes()?;
        self.guest.check(Want::Write(&at.shard))
    }
}
