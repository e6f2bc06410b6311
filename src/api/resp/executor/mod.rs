//! The executor. It runs every command whose effect is computed first and agreed on afterwards: read-modify-write commands such as
//! `HSET` (*edits*), pops, moves, transactions and scripts.
//!
//! ```text
//!   command ─► schedule ─► runner ─┬─► batch: attempt ─► one conditional write ─► replies
//!                 ▲                └─► origin ► forwarder ┐ forwarded: keys are hot    ▲
//!                 └───── home ◄────── another node ◄──────┘               the receipt ─┘
//! ```
//!
//! Commands that wait for the same keys form a *batch*. They run in order on one transaction buffer. Their net effect is proposed as
//! one write, on the condition that every row they have read is unchanged. So many commands on a busy key share one Paxos round.
//!
//! A key that other nodes also write becomes *hot*. A batch with a hot key is forwarded from its *origin* (the node of its clients) to
//! the shard's *home* node, and runs there together with the commands of all other nodes. Safety does not depend on this: if two nodes
//! act as the home at once, their writes merely conflict. A *receipt*, which is a replicated row, gives the origin the outcome of its
//! commands even if the home fails (rule 18 of docs/protocol.md). A batch that cannot be forwarded runs at its origin, with a *lease* on
//! the home's latches (its per-key locks).

mod batch;
mod batch_execution;
mod batched_transaction;
mod blocking;
mod command;
mod command_execution;
mod contention;
mod forwarded_batch;
mod forwarded_execution;
mod forwarder;
mod give_back;
mod home;
mod hot_keys;
mod lease;
mod older_nodes;
mod origin;
mod outage;
mod outbound;
mod queue_entry;
mod readiness;
mod receipt;
mod runner;
mod schedule;
mod state;
mod transactions;
mod updates;
mod waiters;

use std::sync::Arc;

pub(super) use self::batched_transaction::EvaluatedTransaction;
use self::command::{CommandWork, QueuedCommand};
pub(super) use self::forwarded_batch::FORWARDED_BYTES_MAX;
pub(super) use self::home::accept_forwarded_commands;
use self::runner::{submit, submit_with_size};
pub(super) use self::state::Executor;
use super::atomic::AtomicGroup;
use super::context::{CommandResponse, Context};
use super::keyspace::several_shards_error;
use super::operation::SingleKeyOp;
use super::sequence::SequenceTag;
use super::watched::Watched;
use crate::api::access::Permission;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;

/// These methods queue the command in the schedule before they return, not when the future is first polled.
impl Context {
    /// Runs a read-modify-write command on one key. `stored_bytes` is the size of the key's value, if it is known.
    pub(super) fn edit(
        self,
        address: Address,
        stored_bytes: Option<usize>,
        single_key_op: SingleKeyOp,
    ) -> impl Future<Output = Result<CommandResponse, ApiError>> + use<> {
        let queued = self.check_edit(&address).map(|()| {
            let work = CommandWork::Edit { growth: single_key_op.growth(), single_key_op };
            submit_with_size(&QueuedCommand::new(self, address.shard, vec![address.key], work), None, stored_bytes)
        });
        // Only a pop can end without a reply.
        async move { Ok(queued?.await?.unwrap_or_default()) }
    }

    /// Runs commands atomically, unless a `watched` key has changed. They run after the earlier commands of their `sequence`, which is the
    /// connection's pipeline of scripts, transactions and moves.
    pub(super) fn atomically(
        self,
        group: AtomicGroup,
        watched: Watched,
        sequence: Option<Arc<SequenceTag>>,
    ) -> impl Future<Output = Result<CommandResponse, ApiError>> + use<> {
        let queued = self.check_quorum_writes().and_then(|()| {
            watched.error.map_or(Ok(()), Err)?;
            let named = group.keys().chain(watched.keys.keys().map(|address| &address.key)).collect();
            // All keys must be in one shard. They come back sorted, without duplicates.
            let (shard, keys) = self.shard_and_keys(named, group.is_multi)?;
            // The connection may have logged in to another shard since `WATCH`.
            if watched.keys.keys().any(|address| address.shard != shard) {
                return Err(several_shards_error());
            }
            self.caller.check(Permission::Read(&shard))?;
            let watched = watched.keys.into_iter().map(|(address, version)| (address.key, version)).collect();
            Ok(submit(&QueuedCommand::new(self, shard, keys, CommandWork::Atomic { group, watched }), sequence))
        });
        async move { Ok(queued?.await?.unwrap_or_default()) }
    }

    /// Fails if the connection has chosen local writes, or may not write to the shard.
    fn check_edit(&self, address: &Address) -> Result<(), ApiError> {
        self.check_quorum_writes()?;
        self.caller.check(Permission::Write(&address.shard))
    }
}
