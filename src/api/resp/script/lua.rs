//! Runs a script in a Lua state, within its limits on instructions, time and memory.

use std::borrow::Cow;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use mlua::{Lua, MultiValue, Table, Value};

use super::super::operation::Workspace;
use super::super::reply::Reply;
use super::call::{ScriptCall, no_script};
use super::host::ScriptHost;
use super::meter::NAME;
use super::source::{Script, failed, not_compiled, out_of_memory};
use super::state::{LuaState, NEW_STATE_STEPS};
use super::{tools, values};
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Budget, ITEM_STEPS, Stop};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::execution::local_copy::LocalCopy;
use crate::api::resp::key_encoding::bytes_of;

/// The cost in steps of starting and ending a run.
const RUN_STEPS: usize = 8 * ITEM_STEPS;

/// Runs the script that was looked up for `call` on the transaction buffer, and writes its reply. Returns an error if the script was
/// stopped, in which case none of its writes may take effect.
///
/// A script first runs on its async task, on a budget of *steps*, the unit in which work is counted. If it needs more steps or memory than
/// that allows, it ends with [`Stop::Spent`], and the caller runs it again on another thread, on a budget of time.
pub(in super::super) fn run(
    call: &ScriptCall,
    Workspace { buffer, budget, keyspace, supply, .. }: &mut Workspace<'_>,
    copy: &LocalCopy,
    caller: &Caller,
    reply: &mut Reply<'_>,
) -> Result<(), Stop> {
    let Some(script) = &call.found else {
        reply.error(&no_script().line);
        return Ok(());
    };
    // The shebang is the script's optional first line, such as `#!lua flags=no-writes`. An invalid one has an error reply.
    let is_read_only = match &script.shebang {
        Ok(shebang) => call.is_read_only || shebang.only_reads,
        Err(line) => {
            reply.error(line);
            return Ok(());
        }
    };
    budget.pay(RUN_STEPS)?;
    // A script first gets a low memory limit. `has_all_memory` is true if it has the full one.
    let (org, (bytes_max, has_all_memory)) = (&keyspace.shard.org, supply.memory.for_script());
    // A run on a budget of steps reserves no memory: it is small, and each async worker thread runs only one at a time.
    if budget.has_time() {
        supply.memory.hold(MemoryUse::Script, bytes_max)?;
    }
    // Reuse this thread's idle Lua state of the org, if there is one. Then load the script and call it, under the meter.
    let mut state = match LuaState::take(org) {
        Some(state) => state,
        None => budget.pay(NEW_STATE_STEPS).and_then(|()| LuaState::new(org).map_err(|why| failed(&why)))?,
    };
    let host = ScriptHost { copy, caller, is_read_only, buffer, keyspace, supply };
    let has_panicked = Cell::new(false);
    state.meter.has_all_memory.set(has_all_memory);
    let ended =
        state.meter.begin(&state.lua, caller, budget).and_then(|()| match state.prepare(script, bytes_max)? {
            Ok(()) => perform(&state, (call, script), host, budget, &has_panicked, reply),
            Err(why) => {
                reply.error(&not_compiled(&why).line);
                Ok(())
            }
        });
    // Lua ran out of memory. On a budget of time, `ran_short` asks for another run if this one had only the low limit.
    let is_on_steps = state.meter.is_on_steps();
    if !is_on_steps && matches!(ended, Err(mlua::Error::MemoryError(_))) {
        state.meter.ran_short();
    }
    // The script has exceeded the low limit, so its next run gets the full one.
    if state.meter.wants_all_memory.take() {
        supply.memory.ask_for_large_script();
    }
    // `is_sound` is false after an unexpected error of Lua itself, which may have left the state unfit for reuse.
    let (ended, is_sound) = match (state.meter.end(budget), ended) {
        (Some(stop), _) => (Err(stop), true),
        (None, Ok(())) => (Ok(()), true),
        (None, Err(mlua::Error::MemoryError(_))) => {
            (Err(if is_on_steps { Stop::Spent } else { out_of_memory(bytes_max) }), true)
        }
        (None, Err(why)) => (Err(if is_on_steps { Stop::Spent } else { failed(&why) }), false),
    };
    // An idle state is not charged to any memory pool, so only a small one is kept.
    let is_small = is_on_steps || state.lua.used_memory() <= supply.memory_bounds().script_first;
    if is_sound && is_small && !has_panicked.get() {
        state.put_back(!is_on_steps, supply.memory_bounds().idle_scripts);
    }
    ended
}

/// Calls the loaded script with `KEYS`, `ARGV` and its `redis.call`, and writes its result or its error as the reply.
fn perform(
    state: &LuaState,
    (call, script): (&ScriptCall, &Script),
    mut host: ScriptHost<'_>,
    budget: &Budget,
    has_panicked: &Cell<bool>,
    reply: &mut Reply<'_>,
) -> mlua::Result<()> {
    let LuaState { lua, meter, version, .. } = state;
    let keys = values::list(lua, meter, call.keys.iter().map(bytes_of))?;
    let arguments = values::list(lua, meter, call.arguments.iter().map(|argument| Cow::from(&**argument)))?;
    // The implementation of `redis.call` and `redis.pcall`.
    let serve = |lua: &Lua, mut arguments: MultiValue| {
        // `redis.pcall` returns an error as a value, whereas `redis.call` raises it.
        let is_quiet = arguments.pop_front_if(|first| *first == tools::QUIET).is_some();
        let buffers = &mut *state.buffers.borrow_mut();
        // The command charges the budget itself, so the meter lends it for that time.
        meter.lend(budget, || {
            // Lua would turn a panic into an error, which a script can catch.
            let served = catch_unwind(AssertUnwindSafe(|| host.serve(&arguments, version.get(), buffers, budget)));
            served.unwrap_or_else(|_| {
                has_panicked.set(true);
                Err(failed(&mlua::Error::runtime("a command panicked")))
            })
        })?;
        // The command's reply is encoded in RESP, where `-` begins an error.
        match &*buffers.reply {
            [b'-', line @ .., b'\r', b'\n'] if !is_quiet => Err(tools::refused(String::from_utf8_lossy(line))),
            reply => values::of_reply(lua, meter, reply),
        }
    };
    // The only function that is created for each run, because it borrows the transaction buffer.
    let (is_done, value): (bool, Value) = lua
        .scope(|scope| state.guard.call((state.loaded(script)?, scope.create_function_mut(serve)?, keys, arguments)))?;
    // `guard` has called the script in protected mode: `value` is its result if `is_done`, and otherwise its error.
    match (is_done, &value) {
        (true, value) => values::write(value, version.get(), meter, &host.supply.memory, reply),
        (false, Value::Table(why)) => {
            reply.error(&error_line(why, &String::from_utf8_lossy(&call.digest_text()))?);
            Ok(())
        }
        // There was not even enough memory to describe the error.
        (false, _) => Err(mlua::Error::MemoryError(String::new())),
    }
}

/// Formats an error that a script did not catch, as Redis does.
fn error_line(why: &Table, script: &str) -> mlua::Result<String> {
    let text = values::line(why, "err")?.unwrap_or_else(|| "ERR unknown error".to_owned());
    let line = why.raw_get::<Value>("line")?.as_integer();
    Ok(match line {
        Some(line) => format!("{text} script: {script}, on {NAME}:{line}."),
        None => format!("{text} script: {script}."),
    })
}
