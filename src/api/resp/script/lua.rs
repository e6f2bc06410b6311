//! Runs a script in a Lua state, within its limits on instructions, time and memory. The state's *meter* watches all three, and stops the
//! script at a limit.
//!
//! A script starts with small limits, and is run again with larger ones if it exceeds them. Each call of `run` is one of these stages:
//!
//! 1. It runs on its async task, on a budget of *steps*, the unit in which work is counted, and with very little memory. If that is too
//!    little, `run` returns `Stop::BudgetExhausted`.
//! 2. It runs on another thread, on a budget of time, and with an initial memory limit. If it exceeds that, `run` returns
//!    `Stop::NeedsMemory`.
//! 3. It runs like that again, with the full memory limit.

use std::borrow::Cow;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Weak;

use mlua::{Lua, MultiValue, Value};

use super::super::reply::Reply;
use super::super::workspace::Workspace;
use super::call::{ScriptCall, no_script};
use super::host::ScriptHost;
use super::meter::{Meter, SCRIPT_NAME};
use super::searches::Searches;
use super::source::{Script, compile_error, out_of_memory, runtime_error};
use super::state::{LuaState, NEW_STATE_STEPS, RunMode};
use super::{host_functions, values};
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Budget, ITEM_STEPS, Stop};
use crate::api::admission::work_memory::{MemoryUse, ScriptLimit};
use crate::api::execution::local_copy::LocalCopy;
use crate::api::resp::Shared;
use crate::api::resp::key_encoding::decode_key;
use crate::types::Org;

/// The cost in steps of starting and ending a run.
const RUN_STEPS: usize = 8 * ITEM_STEPS;

/// Runs the script that was looked up for `call` on the transaction buffer, and writes its reply. Returns an error if the script was
/// stopped, in which case none of its writes may take effect.
pub(in super::super) fn run(
    call: &ScriptCall,
    Workspace { buffer, budget, keyspace, resources, .. }: &mut Workspace<'_>,
    copy: &LocalCopy,
    caller: &Caller,
    shared: &Weak<Shared>,
    reply: &mut Reply<'_>,
) -> Result<(), Stop> {
    let Some(script) = &call.cached_script else {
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
    budget.charge(RUN_STEPS)?;
    let ScriptLimit { bytes_max, is_full: has_full_memory_limit } = resources.memory.script_limit();
    // Stage 1 reserves no memory: it is small, and each async worker thread runs only one script at a time.
    let has_time_budget = budget.allows_long_work();
    if has_time_budget {
        resources.memory.reserve(MemoryUse::Script, bytes_max)?;
    }
    let mut state = take_or_create_state(&keyspace.shard.org, budget)?;
    let host =
        ScriptHost { copy, caller, shared, is_read_only, buffer, keyspace, resources, searches: Searches::default() };
    let has_panicked = Cell::new(false);
    state.meter.has_full_memory_limit.set(has_full_memory_limit);
    let lua_result = state.meter.begin(&state.lua, caller, budget).and_then(|()| {
        if let Err(syntax_error) = state.load_and_limit(script, bytes_max)? {
            reply.error(&compile_error(&syntax_error).line);
            return Ok(());
        }
        call_script(&state, (call, script), host, budget, &has_panicked, reply)
    });

    // Stage 1 is `OnAsyncTask`. Stages 2 and 3 are `OnOwnThread`.
    let mode = if state.meter.has_step_budget() { RunMode::OnAsyncTask } else { RunMode::OnOwnThread };
    // From stage 2 to 3: the script has exceeded the initial memory limit, whether or not it has caught that error.
    if state.meter.needs_full_memory_limit() {
        resources.memory.use_full_script_limit_on_retry();
    }
    let RunEnd { result, is_state_reusable } = end_run(&state.meter, budget, lua_result, mode, bytes_max);

    // An idle state is not charged to any memory pool, so it is kept only if it is within the initial memory limit.
    let bounds = resources.memory_bounds();
    let initial_bytes_max = bounds.script_first_attempt;
    let is_small = mode == RunMode::OnAsyncTask || state.lua.used_memory() <= initial_bytes_max;
    if is_state_reusable && is_small && !has_panicked.get() {
        state.put_back(mode, bounds.idle_scripts);
    }
    result
}

/// This thread's idle Lua state of the org, or else a new one.
fn take_or_create_state(org: &Org, budget: &Budget) -> Result<Box<LuaState>, Stop> {
    if let Some(state) = LuaState::take(org) {
        return Ok(state);
    }
    budget.charge(NEW_STATE_STEPS)?;
    LuaState::new(org).map_err(|why| runtime_error(&why))
}

/// How a run has ended.
struct RunEnd {
    result: Result<(), Stop>,
    /// False after an unexpected error of Lua itself, which may have damaged the state.
    is_state_reusable: bool,
}

/// Ends the run. Combines the meter's reason for stopping it, if it has one, with Lua's own result.
fn end_run(meter: &Meter, budget: &Budget, lua_result: mlua::Result<()>, mode: RunMode, bytes_max: usize) -> RunEnd {
    let error = match (meter.end(budget), lua_result) {
        (Some(stop), _) => return RunEnd { result: Err(stop), is_state_reusable: true },
        (None, Ok(())) => return RunEnd { result: Ok(()), is_state_reusable: true },
        (None, Err(error)) => error,
    };
    let is_out_of_memory = meter.has_lacked_memory();
    let stop = match mode {
        // The small limits may have caused the error, so the script runs again on another thread.
        RunMode::OnAsyncTask => Stop::BudgetExhausted,
        RunMode::OnOwnThread if is_out_of_memory => out_of_memory(bytes_max),
        RunMode::OnOwnThread => runtime_error(&error),
    };
    RunEnd { result: Err(stop), is_state_reusable: is_out_of_memory }
}

/// Calls the loaded script with `KEYS`, `ARGV` and its `redis.call`, and writes its result or its error as the reply.
fn call_script(
    state: &LuaState,
    (call, script): (&ScriptCall, &Script),
    mut host: ScriptHost<'_>,
    budget: &Budget,
    has_panicked: &Cell<bool>,
    reply: &mut Reply<'_>,
) -> mlua::Result<()> {
    let LuaState { lua, meter, version, .. } = state;
    let keys = values::list(lua, meter, call.keys.iter().map(decode_key))?;
    let arguments = values::list(lua, meter, call.arguments.iter().map(|argument| Cow::from(&**argument)))?;
    // The implementation of `redis.call` and `redis.pcall`.
    let redis_call = |lua: &Lua, mut arguments: MultiValue| {
        // `redis.pcall` returns an error as a value, whereas `redis.call` raises it. It passes a marker as its first argument.
        let is_pcall = arguments.pop_front_if(|first| *first == host_functions::PCALL_MARKER).is_some();
        let buffers = &mut *state.buffers.borrow_mut();
        // The command charges the budget directly, not through the meter.
        meter.run_command(budget, || {
            // Lua would turn a panic into an error, which a script can catch.
            let result =
                catch_unwind(AssertUnwindSafe(|| host.run_command(&arguments, version.get(), buffers, budget)));
            result.unwrap_or_else(|_| {
                has_panicked.set(true);
                Err(runtime_error(&mlua::Error::runtime("a command panicked")))
            })
        })?;
        // The command's reply is encoded in RESP, where `-` begins an error.
        match &*buffers.reply {
            [b'-', line @ .., b'\r', b'\n'] if !is_pcall => {
                Err(host_functions::error_reply(String::from_utf8_lossy(line)))
            }
            reply => values::from_reply(lua, meter, reply),
        }
    };
    // `redis.call` is the only function that is created anew for each run, because it borrows the transaction buffer.
    let (has_succeeded, value): (bool, Value) = lua.scope(|scope| {
        state.run_protected.call((state.loaded(script)?, scope.create_function_mut(redis_call)?, keys, arguments))
    })?;
    // Redis would have had the memory, so a script that has caught this error has gone a way that it would not have gone there.
    if meter.has_lacked_memory() {
        return Err(mlua::Error::MemoryError(String::new()));
    }
    meter.run_command(budget, || host.require_found_keys(budget))?;
    // As with Lua's `pcall`, `value` is the script's result if it has succeeded, and otherwise its error.
    if has_succeeded {
        return values::write(&value, version.get(), meter, &host.resources.memory, reply);
    }
    reply.error(&error_line(&value, &String::from_utf8_lossy(&call.digest_text()))?);
    Ok(())
}

/// Formats an error that a script did not catch, as Redis does. The prelude makes a table of it, unless that fails too.
fn error_line(why: &Value, script: &str) -> mlua::Result<String> {
    let (text, line) = match why {
        Value::Table(why) => (values::string_field(why, "err")?, why.raw_get::<Value>("line")?.as_integer()),
        _ => (None, None),
    };
    let text = text.unwrap_or_else(|| "ERR unknown error".to_owned());
    Ok(match line {
        Some(line) => format!("{text} script: {script}, on {SCRIPT_NAME}:{line}."),
        None => format!("{text} script: {script}."),
    })
}
