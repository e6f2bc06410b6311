//! The script host: runs the commands that a script issues with `redis.call`.
//!
//! A command is parsed into the same `Request` as a client's. Its variants say how a connection orders the command among others, which
//! does not matter in a script. Here they only tell the kinds of commands apart.
//!
//! Work is charged to a `Budget`, in *steps* of about a nanosecond. A script first runs on a small budget of steps. If that is exhausted,
//! it runs again on another thread, with a budget of time that allows long work.

use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::BytesMut;
use mlua::{MultiValue, Value};

use super::super::operation::Operation;
use super::super::reply::{Reply, Version};
use super::super::request::{Exclusive, HandlerContext, Immediate, Job, Request, run_search};
use super::super::workspace::{Fetch, Workspace};
use super::searches::Searches;
use super::source::out_of_memory;
use super::values;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Budget, ITEM_STEPS, LARGE_ITEM_STEPS, Stop};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::api::execution::local_copy::LocalCopy;
use crate::api::execution::pages::RequestResources;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::api::resp::Shared;
use crate::api::resp::args::{Args, Limits, Refusal, excerpt};
use crate::api::resp::clients::Client;
use crate::api::resp::commands::{Spec, is_for_scripts_in_redis, spec_of, unknown_command};
use crate::api::resp::keyspace::{Keyspace, several_databases_error, several_shards_error};
use crate::api::resp::session::Session;

const NOT_ALLOWED: &str = "This Redis command is not allowed from script";
/// The cost of getting one argument from Lua, apart from its bytes.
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

/// A script's access to keys.
pub(super) struct ScriptHost<'a> {
    /// Loads the rows of undeclared keys from this node's copy of the shard.
    pub(super) copy: &'a LocalCopy,
    pub(super) caller: &'a Caller,
    pub(super) shared: &'a Weak<Shared>,
    pub(super) is_read_only: bool,
    /// The private copy of the rows on which commands act. It takes effect only if the batch's write is agreed on.
    pub(super) buffer: &'a mut TransactionBuffer,
    pub(super) keyspace: &'a Keyspace,
    /// The request's memory reservation, and the pages of large collections.
    pub(super) resources: &'a Arc<RequestResources>,
    pub(super) searches: Searches,
}

impl ScriptHost<'_> {
    /// Runs one command, and leaves its reply in the buffers, encoded as for a client.
    pub(super) fn run_command(
        &mut self,
        arguments: &MultiValue,
        version: Version,
        buffers: &mut CallBuffers,
        budget: &Budget,
    ) -> Result<(), Stop> {
        // The same string may be passed many times, and is copied each time.
        let bytes: usize = arguments.iter().filter_map(Value::as_string).map(|text| text.as_bytes().len()).sum();
        let bytes_max = self.resources.memory_bounds().script;
        if bytes > bytes_max {
            return Err(out_of_memory(bytes_max));
        }
        // Reserve memory for two copies of the arguments, and charge the budget for copying them.
        self.resources.memory.reserve(MemoryUse::Copies, 2 * bytes)?;
        budget.charge(ITEM_STEPS + arguments.len() * ARGUMENT_STEPS + bytes)?;
        let request = self.parse_call(arguments, buffers);
        buffers.reply.clear();
        let mut reply = Reply::new(&mut buffers.reply, version);
        // An error that Redis raises too goes into the reply, and the script may catch it. Any other ends the whole run.
        match request {
            // A command on one key, such as `GET`.
            Ok(Request::OnKey(key, single)) => self.apply(&Operation::SingleKey(key, single), budget, &mut reply)?,
            // A command on several keys, such as `RENAME`.
            Ok(Request::Exclusive(Exclusive::Keys(several))) => {
                self.apply(&Operation::MultiKey(several), budget, &mut reply)?;
            }
            // A command that lists keys, such as `KEYS`.
            Ok(Request::Exclusive(Exclusive::Job(Job { in_transaction: Some(list_keys), may_write, .. }))) => {
                let fetch: Fetch<'_> = &|key, buffer| self.copy.load(key, self.caller, buffer, budget);
                let undeclared_keys = Some((&self.copy.shard, fetch));
                let workspace =
                    &mut Workspace::new(self.buffer, budget, self.keyspace, self.resources, undeclared_keys);
                run_search(&list_keys, self.copy, workspace, &mut reply)?;
                // `FLUSHDB` tells the script nothing.
                if !may_write {
                    let found = std::mem::take(&mut workspace.found_keys);
                    self.searches.note(&workspace.searched_prefix, found, workspace.buffer);
                }
            }
            Ok(Request::Publish(publish)) => {
                // The message is not sent now. It is kept in the buffer with the script's writes.
                let steps = publish.publish_after_commit(self.buffer, self.keyspace, self.caller, &mut reply)?;
                budget.charge(steps)?;
            }
            // The remaining commands use no key. The reply to this kind follows from its arguments.
            Ok(Request::Immediate(Immediate::Constant(write_reply))) => write_reply(&mut reply),
            Ok(Request::Immediate(Immediate::Ping(text))) => reply.pong(text.as_deref()),
            Ok(Request::Immediate(Immediate::Select(database))) if database == self.keyspace.database() => reply.ok(),
            Ok(Request::Immediate(Immediate::Select(_))) => reply.failure(&several_databases_error("a script")),
            // A question about the node that runs the script, such as `INFO`. The script stands in for a connection.
            Ok(
                Request::Immediate(Immediate::ServerQuery(answer))
                | Request::Exclusive(Exclusive::Job(Job { fallback: Some(answer), .. })),
            ) => {
                budget.charge(LARGE_ITEM_STEPS)?;
                let shared = self.shared.upgrade().ok_or(Stop::WaitTimedOut)?;
                let session = &mut Session { keyspace: self.keyspace.clone(), ..Session::new(0) };
                let client = &Client::new(0, self.caller.monotonic(), None);
                answer(&mut HandlerContext { session, caller: self.caller, shared: &shared, client }, &mut reply);
            }
            Ok(_) => reply.failure(&ApiError::Invalid(NOT_ALLOWED.to_owned())),
            Err(refusal) => reply.refusal(&refusal),
        }
        Ok(reply.check_no_own_error()?)
    }

    /// At the end of a run: makes the script's writes depend on the keys that it has found still being there.
    pub(super) fn require_found_keys(&mut self, budget: &Budget) -> Result<(), Stop> {
        if !self.buffer.effect().writes {
            return Ok(());
        }
        for key in std::mem::take(&mut self.searches).into_found() {
            if !self.buffer.is_loaded(&key) {
                self.copy.load(&key, self.caller, self.buffer, budget)?;
            }
            self.buffer.require_found(&key);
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
        let spec = self.permitted_spec(args)?;
        let clock = || (self.buffer.time(), self.buffer.clock_offset());
        spec.parse(args, Limits::of(self.caller, &clock))
    }

    /// Loads the operation's keys that the script has not declared, and runs it.
    fn apply(&mut self, operation: &Operation, budget: &Budget, reply: &mut Reply<'_>) -> Result<(), Stop> {
        for key in operation.keys() {
            if self.buffer.is_loaded(key) {
                continue;
            }
            match self.keyspace.shard_of(key.as_str()) {
                Ok(shard) if *shard == self.copy.shard => self.copy.load(key, self.caller, self.buffer, budget)?,
                // The key belongs to another shard, or to none.
                other => return Err(other.err().unwrap_or_else(several_shards_error).into()),
            }
        }
        // Lets the operation load further keys while it runs, which its arguments do not name.
        let fetch: Fetch<'_> = &|key, buffer| self.copy.load(key, self.caller, buffer, budget);
        let extra_key_loader = Some((&self.copy.shard, fetch));
        let additions_before = self.buffer.additions();
        operation
            .apply(&mut Workspace::new(self.buffer, budget, self.keyspace, self.resources, extra_key_loader), reply)?;
        if self.buffer.additions() > additions_before
            && operation
                .keys()
                .into_iter()
                .any(|key| self.searches.would_have_found(key) && self.buffer.is_written(key))
        {
            let why = "a script may not add a key that its search by KEYS, SCAN, DBSIZE or RANDOMKEY could have found, because other \
                       clients may add such keys meanwhile; nothing was written: keep the names in a set, and read that instead";
            return Err(ApiError::Invalid(why.to_owned()).into());
        }
        Ok(())
    }

    /// Looks the command up, and refuses it if this script may not use it.
    fn permitted_spec(&self, args: Args<'_>) -> Result<&'static Spec, Refusal> {
        let spec = spec_of(args).map_err(|refusal| {
            if refusal.line.starts_with("ERR wrong number") {
                return Refusal::new("ERR Wrong number of args calling Redis command from script");
            }
            let unknown = unknown_command("Unknown Redis command called from script", &excerpt(args.at(0)));
            // Only the first refusal knows of a missing subcommand.
            if unknown.cause.is_none() && refusal.cause.is_some() { refusal } else { unknown }
        })?;
        if !spec.is_for_scripts {
            return Err(if is_for_scripts_in_redis(spec.name) {
                ApiError::Invalid(format!("{NOT_ALLOWED} in Outrigger; nothing was written: send it by itself")).into()
            } else {
                Refusal::new(format!("ERR {NOT_ALLOWED}"))
            });
        }
        if self.is_read_only && (spec.flag == "write" || spec.flag == "pubsub") {
            return Err(Refusal::new("ERR Write commands are not allowed from read-only scripts."));
        }
        Ok(spec)
    }
}
