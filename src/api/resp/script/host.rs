//! The script host: runs the commands that a script issues with `redis.call`.

use std::ops::Range;
use std::sync::Arc;

use bytes::BytesMut;
use mlua::{MultiValue, Value};

use super::super::operation::{Fetch, Operation, Workspace};
use super::super::reply::{Reply, Version};
use super::super::request::{Alone, AtOnce, Job, Request};
use super::source::out_of_memory;
use super::values;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Budget, ITEM_STEPS, Stop};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::execution::local_copy::LocalCopy;
use crate::api::execution::pages::PageSupply;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::api::resp::args::{Args, Limits, Refusal, shown};
use crate::api::resp::commands::{Spec, explained, spec_of};
use crate::api::resp::keyspace::{Keyspace, one_database, several_shards};

const NOT_ALLOWED: &str = "ERR This Redis command is not allowed from script";
/// The cost of getting one argument from Lua, apart from its bytes. A step is the unit of a `Budget`: about a nanosecond of work.
const ARGUMENT_STEPS: usize = 64;
/// Larger buffers are not kept for the next run.
const KEPT_BYTES_MAX: usize = 32 * 1024;

/// The buffers for the current command and its reply.
#[derive(Default)]
pub(super) struct CallBuffers {
    words: Vec<u8>,
    /// The range of each argument in `words`.
    ranges: Vec<Range<usize>>,
    pub(super) reply: BytesMut,
}

impl CallBuffers {
    pub(super) fn shrink(&mut self) {
        let ranges = self.ranges.capacity() * size_of::<Range<usize>>();
        if self.words.capacity() + ranges + self.reply.capacity() > KEPT_BYTES_MAX {
            *self = Self::default();
        }
    }
}

/// A script's access to keys. Commands act on `buffer`, a private copy of the rows that takes effect only if the batch's write is agreed
/// on. `copy` loads further rows into it from this node's copy of the shard, and `supply` provides the pages of large collections.
pub(super) struct ScriptHost<'a> {
    pub(super) copy: &'a LocalCopy,
    pub(super) caller: &'a Caller,
    pub(super) is_read_only: bool,
    pub(super) buffer: &'a mut TransactionBuffer,
    pub(super) keyspace: &'a Keyspace,
    pub(super) supply: &'a Arc<PageSupply>,
}

impl ScriptHost<'_> {
    /// Runs one command, and leaves its reply in the buffers, encoded as for a client.
    pub(super) fn serve(
        &mut self,
        arguments: &MultiValue,
        version: Version,
        buffers: &mut CallBuffers,
        budget: &Budget,
    ) -> Result<(), Stop> {
        // The same string may be passed many times, and is copied each time.
        let bytes: usize = arguments.iter().filter_map(Value::as_string).map(|text| text.as_bytes().len()).sum();
        let bytes_max = self.supply.memory_bounds().script;
        if bytes > bytes_max {
            return Err(out_of_memory(bytes_max));
        }
        // Reserve memory for two copies of the arguments, and charge the budget for copying them.
        self.supply.memory.hold(MemoryUse::Copies, 2 * bytes)?;
        budget.pay(ITEM_STEPS + arguments.len() * ARGUMENT_STEPS + bytes)?;
        let request = self.parse_call(arguments, buffers);
        buffers.reply.clear();
        let mut reply = Reply::new(&mut buffers.reply, version);
        // A command's own error goes into the reply, which the script may catch. An `Err` ends the whole run.
        match request {
            Ok(Request::OnKey(key, single)) => self.apply(&Operation::Single(key, single), budget, &mut reply)?,
            Ok(Request::Alone(Alone::Keys(several))) => self.apply(&Operation::Several(several), budget, &mut reply)?,
            Ok(Request::Alone(Alone::Job(Job { in_script: Some(search), .. }))) => {
                // Listing keys reads files, at a cost that is unknown in advance. That needs a budget with a deadline, not one of steps.
                if !budget.has_time() {
                    return Err(Stop::Spent);
                }
                search(self.copy, &Workspace::new(self.buffer, budget, self.keyspace, self.supply, None), &mut reply)?;
            }
            Ok(Request::Publish(publish)) => {
                // The message is not sent now. It is kept in the buffer with the script's writes.
                budget.pay(publish.defer(self.buffer, self.keyspace, self.caller, &mut reply)?)?;
            }
            Ok(Request::AtOnce(AtOnce::Constant(answer))) => answer(&mut reply),
            Ok(Request::AtOnce(AtOnce::Ping(text))) => reply.pong(text.as_deref()),
            Ok(Request::AtOnce(AtOnce::Select(database))) if database == self.keyspace.database() => reply.ok(),
            Ok(Request::AtOnce(AtOnce::Select(_))) => reply.failure(&one_database("a script")),
            Ok(_) => reply.error(NOT_ALLOWED),
            Err(refusal) => reply.error(&refusal.line),
        }
        Ok(())
    }

    /// Parses the arguments of `redis.call` as a command.
    fn parse_call(&self, arguments: &MultiValue, buffers: &mut CallBuffers) -> Result<Request, Refusal> {
        if arguments.is_empty() {
            return Err(Refusal::new("ERR Please specify at least one argument for this redis lib call"));
        }
        let CallBuffers { words, ranges, .. } = buffers;
        words.clear();
        ranges.clear();
        for argument in arguments {
            let start = words.len();
            if !values::add_argument(argument, words) {
                return Err(Refusal::new("ERR Lua redis lib command arguments must be strings or integers"));
            }
            ranges.push(start..words.len());
        }
        let args = Args::new(words, ranges);
        let spec = self.check(args)?;
        let (key_bytes_max, value_bytes_max) = (self.caller.config().key_bytes_max, self.buffer.value_bytes_max());
        let clock = || (self.buffer.time(), self.buffer.clock_offset());
        (spec.parse)(args, Limits { key_bytes_max, value_bytes_max, clock: &clock })
    }

    /// Loads the operation's keys that the script has not declared, and runs it.
    fn apply(&mut self, operation: &Operation, budget: &Budget, reply: &mut Reply<'_>) -> Result<(), Stop> {
        for key in operation.keys() {
            if self.buffer.covers(key) {
                continue;
            }
            match self.keyspace.shard_of(key.as_str()) {
                Ok(shard) if *shard == self.copy.shard => self.copy.load(key, self.caller, self.buffer, budget)?,
                other => {
                    reply.failure(&other.err().unwrap_or_else(several_shards));
                    return Ok(());
                }
            }
        }
        // Lets the operation load further keys while it runs, which its arguments do not name.
        let fetch: Fetch<'_> = &|key, buffer| self.copy.load(key, self.caller, buffer, budget);
        let unnamed = Some((&self.copy.shard, fetch));
        operation.apply(&mut Workspace::new(self.buffer, budget, self.keyspace, self.supply, unnamed), reply)
    }

    /// Looks the command up, and refuses it if this script may not use it.
    fn check(&self, args: Args<'_>) -> Result<&'static Spec, Refusal> {
        let spec = spec_of(args).map_err(|refusal| {
            if refusal.line.starts_with("ERR wrong number") {
                return Refusal::new("ERR Wrong number of args calling Redis command from script");
            }
            Refusal::new(explained("ERR Unknown Redis command called from script".to_owned(), &shown(args.at(0))))
        })?;
        if !spec.is_for_scripts {
            return Err(Refusal::new(NOT_ALLOWED));
        }
        if self.is_read_only && (spec.flag == "write" || spec.flag == "pubsub") {
            return Err(Refusal::new("ERR Write commands are not allowed from read-only scripts."));
        }
        Ok(spec)
    }
}
