//! A connection's input: parses the next command from it, and reserves memory for what is buffered.
//!
//! A command is an array of strings, or an *inline* command: a line of words, as typed in a terminal. After a *protocol error* the start
//! of the next command is unknown, so the rest of the input is ignored.

use std::ops::Range;
use std::sync::Arc;

use super::admission::MultiAndLogin;
use super::args::{Args, Limits, Refusal};
use super::commands::{parse_steps, spec_named};
use super::connection::Connection;
use super::forwarded::may_forward_bytes;
use super::inline::OwnedArgs;
use super::input::READ_BYTES;
use super::operation::SingleKeyOp;
use super::parse::Step;
use super::request::{Exclusive, Request};
use super::spans;
use crate::api::admission::budget::ITEM_STEPS;
use crate::api::error::ApiError;
use crate::types::Key;

/// How much input is read ahead during a blocking pop. Over TCP, only the end of the input shows that the client has left, and it comes
/// after all unread bytes.
const READ_AHEAD_BYTES_MAX: usize = 8 * 1024 * 1024;

/// How much of a pipeline is read before its reads go to a replica together.
const GATHERED_BYTES_MAX: usize = 256 * 1024;

/// The minimum memory overhead of one argument.
const ARG_BYTES: usize = size_of::<Key>() + size_of::<Range<usize>>();

/// Parsing.
impl Connection {
    /// The next command of the input, and its size in bytes. Commands that cannot run are answered with an error and skipped.
    pub(super) fn next_request(&mut self) -> Option<(Request, usize)> {
        if self.replies.is_skipping() {
            return None;
        }
        let is_subscribed = self.is_subscribed();
        (self.span, self.raw_args) = (None, None);
        while !self.session.is_closing && !self.has_protocol_error && !self.must_pause_commands() {
            let (bytes, inline_args) = match self.parser.next(&self.input) {
                Ok(Step::Command(bytes)) => (bytes, None),
                Ok(Step::Inline(bytes)) => {
                    let Some(inline_args) = self.input.get(..bytes).and_then(OwnedArgs::parse_inline) else {
                        self.end_with_protocol_error("ERR Protocol error: unbalanced quotes in request");
                        return None;
                    };
                    (bytes, Some(inline_args))
                }
                Ok(Step::Incomplete) => {
                    // After `LOADING` or an unknown outcome, the rest of the client's pipeline is refused.
                    if self.is_between_pipelines() {
                        (self.loading, self.is_after_unknown) = (None, false);
                        self.script_search.sought.clear();
                    }
                    self.needs_input = true;
                    return None;
                }
                // A part of a command that is being discarded.
                Ok(Step::Skip(bytes)) => {
                    self.input.advance(bytes);
                    continue;
                }
                // The last part of such a command.
                Ok(Step::TooLarge(bytes)) => {
                    self.reject_discarded(bytes);
                    continue;
                }
                Err(protocol_error) => {
                    self.end_with_protocol_error(&format!("ERR {protocol_error}"));
                    return None;
                }
            };
            if let Some(request) = self.parse_command(bytes, inline_args.as_ref(), is_subscribed) {
                return Some(request);
            }
        }
        None
    }

    /// Whether the input is used up outside a transaction, which ends the client's pipeline.
    pub(super) fn is_between_pipelines(&self) -> bool {
        self.input.is_empty() && !self.multi_and_login.is_in_multi()
    }

    /// Consumes the complete command in the first `bytes` of the input, and returns its request and estimated size. `None` if the command
    /// is empty, or has been answered with an error. The parser has the arguments, unless the command is inline.
    fn parse_command(
        &mut self,
        bytes: usize,
        inline_args: Option<&OwnedArgs>,
        is_subscribed: bool,
    ) -> Option<(Request, usize)> {
        // Workers retry after `LOADING`, so no other refusal may come first.
        let skips_time_check =
            !self.has_quorum_writes() || (self.caller.is_time_in_doubt() && self.refuses_as_loading().is_some());
        let args = match inline_args {
            Some(inline_args) => inline_args.args(),
            None => Args::new(&self.input, self.parser.args()),
        };
        if args.len() == 0 {
            self.time_slice.spend(ITEM_STEPS);
            self.consume(bytes);
            return None;
        }
        if MultiAndLogin::is_http(args) {
            self.end_with_protocol_error(
                "ERR this is a request of HTTP on a connection that speaks the Redis protocol",
            );
            return None;
        }
        let clock = || (self.caller.time(), self.caller.clock_offset());
        let mut limits = Limits::of(&self.caller, &clock);
        limits.may_set_ttl |= skips_time_check;
        let parsed = self.multi_and_login.parse_request(args, is_subscribed, limits);
        let size = bytes + args.len() * ARG_BYTES;
        // Copy what is needed of the arguments, before their input is consumed.
        if parsed.as_ref().is_ok_and(|(_, request)| self.may_be_forwarded(request))
            && may_forward_bytes(self.caller.service(), &self.session.keyspace, size)
        {
            self.raw_args = Some(Arc::new(OwnedArgs::copy(args)));
        }
        self.slow_log_args.set(args);
        if let Ok((spec, _)) = &parsed {
            let steps = self.show_to_monitors(spec, args);
            self.time_slice.spend(steps);
        }
        if parsed.is_err()
            && let Ok(spec) = spec_named(args)
        {
            self.shared.statistics.counters_of(spec.name).rejected.add(1);
        }
        self.time_slice.spend(parse_steps(&parsed, bytes));
        self.consume(bytes);
        self.session.command_count += 1;
        self.replies.begin_command();
        match parsed {
            Ok((spec, request)) => {
                self.session.last_command = spec.name;
                self.command_counters().calls.add(1);
                self.span = spans::begin(&self.caller, spec.name);
                if self.caller.service().quotas.has_caches() {
                    self.touch_read_keys(&request);
                }
                let size = size.max(request.value_bytes());
                Some((request, size))
            }
            Err(refusal) => {
                self.write_error_line(&refusal);
                self.replies.end_command();
                None
            }
        }
    }

    /// Notes a read for eviction. Its fast paths have no later step in common.
    fn touch_read_keys(&self, request: &Request) {
        for key in request.keys_read().unwrap_or_default() {
            if let Ok(shard) = self.session.keyspace.shard_of(key.as_str()) {
                self.caller.touch(&shard, [key]);
            }
        }
    }

    /// Consumes the last `bytes` of a command that was discarded for its size or for lack of memory, and replies with that reason.
    fn reject_discarded(&mut self, bytes: usize) {
        let why = self.discard_reason.take().unwrap_or_else(|| self.too_large_error());
        self.consume(bytes);
        self.multi_and_login.abort_multi();
        self.session.command_count += 1;
        self.replies.begin_command();
        self.write_error_line(&why.into());
        self.replies.end_command();
    }

    /// Whether this request may be sent to another node, which needs a copy of its arguments.
    fn may_be_forwarded(&self, request: &Request) -> bool {
        let is_queued = match request {
            Request::Publish(_) | Request::OnKey(_, SingleKeyOp::Read(_)) => self.order.has_sequence(),
            Request::OnKey(..) | Request::Exclusive(Exclusive::Script(_) | Exclusive::Keys(_)) => true,
            _ => false,
        };
        self.is_on_log()
            || ((is_queued || self.may_run_on_replica(request)) && self.caller.service().peers.get().is_some())
    }

    fn too_large_error(&self) -> ApiError {
        ApiError::TooLarge(match self.parser.exceeded_total_limit() {
            Some(max) => format!("the arguments of a command have at most {max} bytes together: send several commands"),
            None => format!("an argument exceeds value_size_max = {} bytes", self.value_bytes_max),
        })
    }

    /// Ends the input, because the start of the next command is unknown, or that command must not run.
    fn end_with_protocol_error(&mut self, why: &str) {
        self.write_error_line(&Refusal::new(why));
        self.has_protocol_error = true;
        self.input.advance(self.input.len());
    }

    fn consume(&mut self, bytes: usize) {
        self.input.advance(bytes);
        self.parser.reset();
    }
}

/// The input buffer and its memory.
impl Connection {
    /// True if the client has sent part of a command, and the connection waits for the rest.
    pub(super) fn has_partial_command(&self) -> bool {
        self.needs_input && !self.input_ended && (self.parser.is_midway() || !self.input.is_empty())
    }

    /// Reserves memory for the input, and resizes its buffer. If the memory is refused, an open `MULTI` is aborted, and a command that has
    /// only partly arrived is discarded.
    pub(super) fn fit_input_to_memory(&mut self) {
        let reserved = self.reserve_memory();
        self.lacks_input_memory = reserved.is_err();
        if reserved.is_err() {
            self.multi_and_login.abort_multi();
            self.reads_ahead = false;
        }
        if let Err(busy) = reserved
            && self.has_partial_command()
            && self.discard_reason.is_none()
        {
            // The memory budget does not cover the rest of this command, so the rest is discarded.
            self.parser.skip();
            self.discard_reason = Some(busy);
            // Parses on, which drops the buffered part of the command from the input.
            self.start_buffered_commands();
            // Releases the memory that the command had reserved.
            let _ = self.reserve_memory();
        }
        self.input.resize(self.input_capacity_wanted());
    }

    /// True if more input should be read from the client.
    pub(super) fn may_read(&self) -> bool {
        let reads_ahead = (self.gathers_input && !self.lacks_input_memory)
            || (self.reads_ahead && self.input.len() < READ_AHEAD_BYTES_MAX);
        (self.needs_input || reads_ahead) && !self.input_ended
    }

    /// Has the stream read once more, without waiting, if a pipeline may go on beyond the buffer. Returns whether it will be.
    pub(super) fn gather_input(&mut self) -> bool {
        self.gathers_input = self.input.is_full() && self.input.len() < GATHERED_BYTES_MAX && !self.lacks_input_memory;
        if self.gathers_input {
            self.input.compact();
        }
        self.gathers_input
    }

    fn input_capacity_wanted(&self) -> usize {
        let bytes_needed = self.may_read().then(|| self.parser.needed());
        self.input.wanted(bytes_needed)
    }

    /// Reserves memory for the size that the input buffer is about to have, filled or not, minus the size of one read.
    fn reserve_memory(&mut self) -> Result<(), ApiError> {
        let input_bytes = self.input_capacity_wanted().saturating_sub(READ_BYTES).max(self.input.len());
        let waiting_request_bytes = self.waiting_request.as_ref().map_or(0, |(_, bytes)| *bytes);
        let parsed_command_bytes =
            waiting_request_bytes + self.in_flight.input_bytes + self.multi_and_login.queued_bytes();
        self.input_memory.resize(input_bytes + self.parser.args_capacity_bytes() + parsed_command_bytes)
    }
}
