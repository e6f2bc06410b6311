//! Works out a Redis command's reply and writes, without making them: on the leader's task, on another thread if that takes too long, and
//! in the background if it takes longer still.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use outrigger_log::{Prepared, Turn};

use super::causes::Causes;
use super::rows::{LeaderRows, row_at, store_error};
use crate::api::admission::budget::{Budget, READ_STEPS, Stop, TimeSlice};
use crate::api::admission::work_memory::WorkMemory;
use crate::api::error::ApiError;
use crate::api::execution::executor::{CommandResponse, QueuedCommand};
use crate::api::execution::local_copy::{Listable, LocalCopy};
use crate::api::execution::pages::RequestResources;
use crate::api::execution::service::Service;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::store::field_expiry::is_due;
use crate::store::transaction::BASELINE_KEYS_MAX;
use crate::store::update::Row;
use crate::types::Ballot;

/// How long all other commands wait for one. After that it goes on beside them, and has to run again if they write its keys.
const FOREGROUND_MAX: Duration = Duration::from_millis(10);

/// There is no response if it is a pop that has found nothing.
pub(super) type Computed = (Option<CommandResponse>, TransactionBuffer);

pub(super) enum NotComputed {
    Stopped(Stop),
    InBackground(BoxFuture<'static, Prepared>),
}

impl<T: Into<Stop>> From<T> for NotComputed {
    fn from(stop: T) -> Self {
        Self::Stopped(stop.into())
    }
}

/// What a command has done in the background, with the memory that it holds.
struct Background(Progress, WorkMemory);

enum Progress {
    /// With the version at its start, and the time that it had.
    Ran(Ballot, Duration, Box<Result<Computed, Stop>>),
    WaitedForMemory(Result<(), ApiError>),
}

/// That of a command which turns out to use many keys, pages or elements.
pub(super) fn long_timeout(service: &Service) -> Duration {
    service.default_transaction_timeout(BASELINE_KEYS_MAX, 0)
}

pub(super) struct Computation<'a> {
    pub(super) command: &'a Arc<QueuedCommand>,
    pub(super) rows: &'a LeaderRows,
    pub(super) causes: &'a Causes,
    pub(super) time_slice: &'a mut TimeSlice,
    /// It has the [`long_timeout`].
    pub(super) has_long_timeout: bool,
}

impl Computation<'_> {
    pub(super) async fn run(mut self, turn: Turn, deadline: i64) -> Result<Computed, NotComputed> {
        let time_left = Duration::from_nanos(deadline.saturating_sub(self.causes.time).try_into().unwrap_or(0));
        let mut may_leave = matches!(turn, Turn::First);
        let background = if let Turn::Resumed(prepared) = turn { prepared.downcast().ok() } else { None };
        let Some(Background(progress, memory)) = background.map(|boxed| *boxed) else {
            // Only one undo runs at a time, and it writes no more than its pop's reply has.
            let caller = &self.command.caller;
            let memory =
                if caller.is_undoing() { WorkMemory::UNCOUNTED } else { caller.service().pools.work.new_reservation() };
            return self.run_with(&memory, may_leave, time_left).await;
        };
        match progress {
            Progress::WaitedForMemory(waited) => may_leave = waited.map(|()| true)?,
            Progress::Ran(began, timeout, result) => match *result {
                Ok(computed) if self.is_current(&computed.1, began).await? => return Ok(computed),
                Err(stop @ (Stop::BudgetExhausted | Stop::WaitTimedOut)) => {
                    return Err(stop.error("the command", timeout).into());
                }
                Err(stop @ (Stop::NeedsLongTimeout | Stop::Failed(ApiError::TooLarge(_)))) => return Err(stop.into()),
                Err(Stop::NeedsMemory) => {
                    may_leave = true;
                    self.wait_for_memory(&memory, may_leave, time_left).await?;
                }
                // Any other failure may come from the writes beside it.
                _ => {}
            },
        }
        self.run_with(&memory, may_leave, time_left).await
    }

    /// Each wait at least doubles its memory, so it runs a few times at most.
    async fn run_with(
        &mut self,
        memory: &WorkMemory,
        may_leave: bool,
        time_left: Duration,
    ) -> Result<Computed, NotComputed> {
        loop {
            match self.attempt(memory, may_leave, time_left).await {
                Err(NotComputed::Stopped(Stop::NeedsMemory)) => {
                    self.wait_for_memory(memory, may_leave, time_left).await?;
                }
                computed => return computed,
            }
        }
    }

    /// Commands in the background may hold the memory until they are resumed, so only there is it waited for.
    async fn wait_for_memory(
        &self,
        memory: &WorkMemory,
        may_leave: bool,
        time_left: Duration,
    ) -> Result<(), NotComputed> {
        let (org, memory) = (self.command.shard.org.clone(), memory.clone());
        let deadline = self.command.caller.service().deadline(time_left);
        let mut waiting = Box::pin(async move { (memory.wait(&org, &deadline).await, memory) });
        match tokio::time::timeout(Duration::ZERO, &mut waiting).await {
            Ok((waited, _)) => Ok(waited?),
            // The wait must not use up its time, nor outlast its origin's.
            Err(_) if may_leave && !self.has_long_timeout => Err(Stop::NeedsLongTimeout.into()),
            Err(_) if may_leave => {
                let prepared =
                    |(waited, memory)| Box::new(Background(Progress::WaitedForMemory(waited), memory)) as Prepared;
                Err(NotComputed::InBackground(waiting.map(prepared).boxed()))
            }
            Err(_) => Err(Stop::NeedsMemory.into()),
        }
    }

    async fn attempt(
        &mut self,
        memory: &WorkMemory,
        may_leave: bool,
        time_left: Duration,
    ) -> Result<Computed, NotComputed> {
        let mut buffer = self.load().await?;
        let (command, rows, service) = (self.command, self.rows, self.command.caller.service());
        let listable = if rows.is_applied() { Listable::CaughtUp(rows.stored.clone()) } else { Listable::NotYet };
        let (shard, has_long_timeout) = (&command.shard, self.has_long_timeout);
        let mut copy = LocalCopy { shard: shard.clone(), listable, has_long_timeout, leader_rows: Some(rows.clone()) };
        let mut resources =
            RequestResources::at_leader(Arc::clone(service), shard.clone(), rows.clone(), memory.clone());
        resources.has_long_timeout = has_long_timeout;
        let resources = Arc::new(resources);
        let budget = Budget::of_steps(command.steps_max());
        let response = command.run(&mut buffer, &copy, &resources, &budget);
        self.time_slice.spend(command.steps_max() - budget.steps_left());
        if !matches!(response, Err(Stop::BudgetExhausted)) {
            return Ok((response?, buffer));
        }
        buffer.undo_command();
        // A list of keys cannot be checked afterwards. A command that needs one runs again, alone.
        if may_leave {
            copy.listable = Listable::NotYet;
        }
        // All others wait for a command that stays in the foreground, so that never gets the long timeout.
        let usual = service.default_transaction_timeout(command.keys.len(), 0);
        let timeout = if may_leave && has_long_timeout { long_timeout(service).max(usual) } else { usual };
        let deadline = service.deadline(timeout.min(time_left));
        let (service, org, command) = (Arc::clone(service), command.shard.org.clone(), Arc::clone(command));
        let work = move |budget: &Budget| Ok((command.run(&mut buffer, &copy, &resources, budget)?, buffer));
        let mut working = Box::pin(async move { service.compute(&org, &deadline, work).await });
        if !may_leave {
            return Ok(working.await?);
        }
        let Ok(computed) = tokio::time::timeout(FOREGROUND_MAX, &mut working).await else {
            let (began, memory) = (self.causes.version, memory.clone());
            let prepared =
                move |ran| Box::new(Background(Progress::Ran(began, timeout, Box::new(ran)), memory)) as Prepared;
            return Err(NotComputed::InBackground(working.map(prepared).boxed()));
        };
        Ok(computed?)
    }

    async fn load(&mut self) -> Result<TransactionBuffer, Stop> {
        let (service, time) = (self.command.caller.service(), self.causes.time);
        let (clock_offset, value_bytes_max) = (service.store().clock_offset(), service.config().value_bytes_max);
        let mut buffer = TransactionBuffer::new(None::<(_, &Row)>, time, clock_offset, value_bytes_max);
        buffer.begin_command();
        for key in &self.command.keys {
            buffer.load(key, row_at(self.rows.last_write_async(key).await.map_err(store_error)?, time));
            buffer.check_size()?;
            self.time_slice.spend_and_yield(READ_STEPS).await;
        }
        Ok(buffer)
    }

    /// Whether none of the buffer's keys was written since it `began`, and none has lost its value or a field to expiry.
    async fn is_current(&mut self, buffer: &TransactionBuffer, began: Ballot) -> Result<bool, Stop> {
        let time = self.causes.time;
        for key in buffer.keys() {
            let last_write = self.rows.last_write_async(key).await.map_err(store_error)?;
            let is_written = last_write.as_ref().is_some_and(|row| row.ballot > began);
            let row = row_at(last_write, buffer.time());
            let has_expired = row.as_ref().is_some_and(|row| is_due(&row.value, time));
            // A deletion's tombstone may be gone already.
            if is_written || has_expired || row.map(|row| row.upd) != buffer.loaded_version(key) {
                return Ok(false);
            }
            self.time_slice.spend_and_yield(READ_STEPS).await;
        }
        Ok(true)
    }
}
