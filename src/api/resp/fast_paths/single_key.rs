//! Fast paths for commands on one key: reads, and updates that are evaluated within one Paxos round.
//!
//! - A `ReadCommand` computes the reply to a read from one value, and an `OutcomeReply` the reply to a write from its outcome.
//! - A large collection is *paged*: its key holds only a *head*, and its elements are in further rows, the *pages*.
//! - CPU work is counted in *steps* of about a nanosecond. Work of more than `SMALL_STEPS_MAX` runs on another thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::value_of;
use crate::api::admission::budget::{Budget, SMALL_STEPS_MAX};
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::resp::context::{CommandResponse, Context};
use crate::api::resp::invalid_arguments::InvalidArguments;
use crate::api::resp::operation::SingleKeyOp;
use crate::api::resp::views::{OutcomeReply, ReadCommand, needs_pages};
use crate::api::resp::workspace::CommandFn;
use crate::store::update::{Row, Update};
use crate::types::{Ballot, Key, Value};

impl Context {
    /// Reads one key, and replies from its value. Paged collections and costly replies take the two slower paths below.
    pub(in crate::api::resp) async fn read(
        self,
        address: Address,
        read_command: Box<dyn ReadCommand>,
    ) -> Result<CommandResponse, ApiError> {
        let (row, reservation) = if read_command.sends_value() {
            let (row, reservation) = self.get_with_reservation(address.clone()).await?;
            (row, Some(reservation))
        } else {
            (self.get_at(address.clone()).await?, None)
        };
        self.shared.statistics.record_lookup(row.is_some());
        match row.map(|row| row.value) {
            Some(head) if needs_pages(&*read_command, Some(&head)) => {
                drop(reservation);
                Box::pin(self.reply_from_pages(address, head, read_command, || ())).await
            }
            Some(value) if read_command.steps(value.as_bytes().len()) > SMALL_STEPS_MAX => {
                drop(reservation);
                Box::pin(self.reply_from_large_value(value, read_command)).await
            }
            value => {
                Ok(CommandResponse { reservation, ..self.answer(|reply| read_command.answer(value.as_ref(), reply)) })
            }
        }
    }

    /// Answers from a collection with pages, whose head has been read. Calls `on_newer_head` if it has to read the head again.
    pub(in crate::api::resp) async fn reply_from_pages(
        self,
        address: Address,
        head: Value,
        read_command: Box<dyn ReadCommand>,
        on_newer_head: impl FnMut(),
    ) -> Result<CommandResponse, ApiError> {
        let Address { shard, key } = address;
        let read = SingleKeyOp::Read(read_command);
        let keys = vec![key.clone()];
        // The row's version does not matter: nothing is written, so no version is compared.
        let rows = BTreeMap::from([(key.clone(), Row { value: head, upd: Ballot::ZERO })]);
        let program: CommandFn = Box::new(move |workspace, reply| read.apply(&key, workspace, reply));
        self.query_rows(shard, &keys, rows, &Arc::new(program), on_newer_head).await
    }

    /// Computes the reply from a value that has been read, if that is too much work for the connection's task.
    pub(in crate::api::resp) async fn reply_from_large_value(
        self,
        value: Value,
        read_command: Box<dyn ReadCommand>,
    ) -> Result<CommandResponse, ApiError> {
        let version = self.version;
        let compute_reply = move |budget: &Budget| {
            budget.charge(read_command.steps(value.as_bytes().len()))?;
            Ok(CommandResponse::new(version, |reply| read_command.answer(Some(&value), reply)))
        };
        self.reserve_reply_memory(self.compute_read(SMALL_STEPS_MAX, compute_reply).await?)
    }

    /// Charges a reply whose length was not known in advance to the memory budget for replies.
    pub(in crate::api::resp) fn reserve_reply_memory(
        &self,
        response: CommandResponse,
    ) -> Result<CommandResponse, ApiError> {
        let mut reservation = self.caller.reply_reservation(&self.keyspace.shard.org);
        reservation.resize(response.encoded_reply.len())?;
        Ok(CommandResponse { reservation: Some(reservation), ..response })
    }

    /// Proposes one update, or queues it if its round loses. `stored_bytes` is the size of the key's current value, if it is known.
    pub(in crate::api::resp) async fn propose_write(
        self,
        address: Address,
        stored_bytes: Option<usize>,
        update: Update,
        outcome_reply: &'static OutcomeReply,
    ) -> Result<CommandResponse, ApiError> {
        if let Ok(outcome) = self.update_alone(&address, &update, stored_bytes).await? {
            return Ok(self.answer(|reply| outcome_reply.write(&outcome, reply)));
        }
        let command = self.clone().command_on_key(address, SingleKeyOp::Write(update, outcome_reply));
        Ok(self.shared.executor.submit(command.prepaid(), None).await?.unwrap_or_default())
    }

    /// Replies to a command with wrong arguments, for which Redis looks at the key before it reports the error.
    pub(in crate::api::resp) async fn reply_to_invalid(
        self,
        key: Key,
        invalid: InvalidArguments,
    ) -> Result<CommandResponse, ApiError> {
        // If the key cannot be read, the error in the arguments is the more useful reply.
        Ok(match self.get(key).await {
            Ok(row) => self.answer(|reply| invalid.write_reply(value_of(row.as_ref()), reply)),
            Err(_) => self.answer(|reply| reply.refusal(&invalid.refusal)),
        })
    }
}
