//! Where a read that needs no quorum is answered: by a local write, the node's copy, a lease or the leader. While there is no leader, one
//! that has gone to the leader may [fall back](crate::api::execution::fallback) to the copy.

use std::sync::Arc;

use super::rows::store_error;
use super::{Engine, LogGroup};
use crate::api::admission::budget::Budget;
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::{ClientGet, Consistency, ReadConsistency};
use crate::api::execution::executor::{CommandKind, CommandResult, QueuedCommand};
use crate::api::execution::fallback::Fallback;
use crate::api::execution::local_copy::{Listable, LocalCopy};
use crate::api::execution::pages::RequestResources;
use crate::api::execution::service::Service;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::api::execution::writes::demand;
use crate::replication::register::FreshReads;
use crate::store::update::{Row, Update};
use crate::types::{Key, ShardId};

impl LogGroup {
    /// Whether a local read that begins now is answered from this node's copy.
    pub(in crate::api) fn reads_copy(&self, shard: &ShardId) -> bool {
        self.copies.has_copy(shard) && !self.is_copy_behind()
    }

    /// See [`outrigger_log::Origin::read_leased`].
    pub(in crate::api) fn read_leased(
        &self,
        shard: &ShardId,
        keys: &[Key],
        consistency: ReadConsistency,
    ) -> Option<Vec<Option<Row>>> {
        // A lease may be ahead of the copy, from which the next local read comes.
        let may_go_back = consistency == ReadConsistency::Local && self.copies.is_held(shard);
        // A client that tracks its keys must hear of the next write. Until the subscription holds, only a read behind it ensures that.
        if may_go_back || self.is_subscribing() {
            return None;
        }
        self.origin.read_leased(shard, keys).inspect(|_| _ = self.copies.note_use(shard))
    }

    /// Runs a read that [may fall back](Engine::may_fall_back) on the copy. `None` if there is no copy, or it has changed meanwhile.
    pub(super) async fn fall_back(&self, command: &Arc<QueuedCommand>) -> Option<CommandResult> {
        self.wait_for_copy(&command.shard).await.ok()?;
        let version = self.copy_version(&command.shard)?;
        let result = run_on_copy(Arc::clone(command)).await;
        let is_fresh = command.kind() == Some(CommandKind::FreshRead);
        (self.copy_version(&command.shard) == Some(version)).then(|| {
            command.caller.metrics().fresh_reads.by_fallback.increment(if is_fresh {
                command.keys.len() as u64
            } else {
                0
            });
            result
        })
    }
}

impl Engine {
    /// A local or fresh read of one key.
    pub(in crate::api) async fn get(&self, service: &Service, get: &ClientGet) -> Result<Option<Row>, ApiError> {
        let (ClientGet { at, timeout, consistency, .. }, counters) = (get, &service.metrics.fresh_reads);
        let (group, is_fresh) = (self.group(&at.shard), *consistency == ReadConsistency::Fresh);
        if let Some(row) = service.read_local_write(at) {
            return Ok(row);
        }
        service.begin_first_copy(&at.shard).await;
        if !is_fresh && group.reads_copy(&at.shard) {
            let read = service.read_here(at, *timeout).await;
            // Otherwise the copy was given up meanwhile.
            if !group.copies.is_remote(&at.shard) {
                return read;
            }
        }
        if let Some(mut rows) = group.read_leased(&at.shard, std::slice::from_ref(&at.key), *consistency) {
            counters.by_lease.increment(is_fresh.into());
            return Ok(rows.pop().flatten());
        }
        let ask = || async {
            let permit = service.load.admit(demand(at, &Update::read(), Consistency::Quorum, *timeout)).await?;
            let read = self.read_at_leader(at.clone(), is_fresh, permit.timeout).await;
            read.map_err(|error| ApiError::from_proposal(error, Written::No, true))
        };
        let fallback = if is_fresh { &get.fallback } else { &Fallback::Always };
        let Some(row) = service.unless_majority_lost(&at.shard, 1, *timeout, fallback, ask).await? else {
            return service.read_here(at, *timeout).await;
        };
        counters.by_majority.increment(is_fresh.into());
        Ok(row)
    }

    /// The reply of the Redis dialect cannot say that it is stale.
    pub(super) fn may_fall_back(&self, command: &QueuedCommand) -> bool {
        match command.kind() {
            Some(CommandKind::LocalRead) => true,
            Some(CommandKind::FreshRead) => self.is_named_copy(&command.shard),
            _ => false,
        }
    }
}

async fn run_on_copy(command: Arc<QueuedCommand>) -> CommandResult {
    let (caller, shard) = (command.caller.clone(), command.shard.clone());
    let (service, found) = (caller.service(), caller.service().find_here(&shard).await?);
    let (store, value_bytes_max) = (service.store(), service.config().value_bytes_max);
    let mut buffer = TransactionBuffer::new(None::<(_, &Row)>, store.time(), store.clock_offset(), value_bytes_max);
    let mut resources = RequestResources::new(Arc::clone(service), shard.clone());
    resources.has_long_timeout = true;
    let listable = Listable::CaughtUp(found.clone());
    let copy = LocalCopy { shard: shard.clone(), listable, has_long_timeout: true, leader_rows: None };
    let work = move |budget: &Budget| {
        buffer.begin_command();
        for key in &command.keys {
            buffer.load(key, found.as_ref().map(|found| found.read(key)).transpose().map_err(store_error)?.flatten());
            buffer.check_size()?;
        }
        command.run(&mut buffer, &copy, &Arc::new(resources), budget)
    };
    let timeout = service.timeout(None);
    let computed = service.compute(&shard.org, &service.deadline(timeout), work).await;
    let Some(mut response) = computed.map_err(|stop| stop.error("the command", timeout))? else { return Ok(None) };
    response.reservation.insert(caller.reply_reservation(&shard.org)).resize(response.encoded_reply.len())?;
    Ok(Some(response))
}
