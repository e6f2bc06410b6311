//! Lua states, which are reused from one run to the next, and the scripts that are loaded in them.
//!
//! A state belongs to one thread and one org. Between runs it is *idle*, and waits in its thread's list. It is taken out of that list for a
//! run, so a panic drops it.
//!
//! Idle states are limited at three levels: the size of one state, the number and size of one thread's states, and the size of all
//! threads' states together.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaOptions, RegistryKey, StdLib, Table};

use super::host::CallBuffers;
use super::meter::{Meter, SCRIPT_NAME};
use super::source::{MEMORY_BYTES_MAX, Script, ScriptDigest};
use super::{compile, host_functions};
use crate::api::resp::reply::Version;
use crate::types::Org;

/// The cost of creating a state, in steps (units of processor work).
pub(super) const NEW_STATE_STEPS: usize = 1 << 18;
/// The most states that a thread keeps.
const STATES_MAX: usize = 64;
/// The most memory of all states that a thread keeps, their garbage included.
const THREAD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A state that is larger after a run is dropped.
const STATE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// A thread may always keep one state of this size, however much the other threads keep.
const SMALL_STATE_BYTES_MAX: usize = 512 * 1024;
/// The most scripts that are loaded in a state.
const LOADED_MAX: usize = 512;
/// The approximate limit on the memory of those scripts.
const LOADED_BYTES_MAX: usize = 3 * 1024 * 1024;
/// How much a state may grow in a run on an async task, which is limited by a budget of steps (see `meter.rs`). With so little memory, no
/// single instruction can take long.
const ASYNC_RUN_GROWTH_BYTES_MAX: usize = 512 * 1024;

thread_local! {
    /// The thread's idle states, with the most recently used one last.
    static IDLE: RefCell<Vec<IdleState>> = const { RefCell::new(Vec::new()) };
}

/// The memory of the states that all threads keep.
static IDLE_BYTES: AtomicUsize = AtomicUsize::new(0);

struct IdleState {
    state: Box<LuaState>,
    bytes: IdleBytes,
}

/// Bytes that count in [`IDLE_BYTES`] until this is dropped.
struct IdleBytes(usize);

impl IdleBytes {
    fn new(bytes: usize) -> Self {
        IDLE_BYTES.fetch_add(bytes, Ordering::Relaxed);
        Self(bytes)
    }
}

impl Drop for IdleBytes {
    fn drop(&mut self) {
        IDLE_BYTES.fetch_sub(self.0, Ordering::Relaxed);
    }
}

fn process_idle_bytes() -> usize {
    IDLE_BYTES.load(Ordering::Relaxed)
}

/// Whether one thread's `idle` states are too many, or too large together.
fn exceeds_thread_limits(idle: &[IdleState], states_max: usize) -> bool {
    idle.len() > states_max || idle.iter().map(|idle| idle.bytes.0).sum::<usize>() > THREAD_BYTES_MAX
}

/// Whether a thread has to drop one of its `idle` states, because all threads together keep too much. It may always keep one small state.
fn exceeds_process_limit(idle: &[IdleState], process_bytes_max: usize) -> bool {
    match idle {
        [] => false,
        [only] if only.bytes.0 <= SMALL_STATE_BYTES_MAX => false,
        _ => process_idle_bytes() > process_bytes_max,
    }
}

/// Where a script runs, and so which kind of budget it has (see `meter.rs`).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RunMode {
    /// On one of the few async worker threads, with a small budget of steps.
    OnAsyncTask,
    /// On one of the many threads for blocking work, with a budget of time.
    OnOwnThread,
}

pub(super) struct LuaState {
    org: Org,
    /// The Lua function that runs a script and catches its errors. It takes the script, `redis.call`, `KEYS` and `ARGV`.
    pub(super) run_protected: Function,
    /// Undoes what a run did to the state. Returns false if it cannot.
    reset: Function,
    globals: Table,
    loaded: HashMap<ScriptDigest, RegistryKey>,
    loaded_bytes: usize,
    pub(super) meter: Rc<Meter>,
    /// The RESP version in which the script gets replies: see `redis.setresp`.
    pub(super) version: Rc<Cell<Version>>,
    pub(super) buffers: RefCell<CallBuffers>,
    pub(super) lua: Lua,
}

impl LuaState {
    pub(super) fn new(org: &Org) -> mlua::Result<Box<Self>> {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::new())?;
        let (meter, version) = (Rc::new(Meter::new(&lua)?), Rc::new(Cell::new(Version::Resp2)));
        // `prelude.lua` builds the scripts' environment from Rust functions. It returns the scripts' globals, and two functions.
        let prelude = compile::prelude(&lua)?;
        let (globals, run_protected, reset) = prelude.call(host_functions::build_table(&lua, &meter, &version)?)?;
        let (org, loaded, buffers) = (org.clone(), HashMap::new(), RefCell::default());
        Ok(Box::new(Self { org, run_protected, reset, globals, loaded, loaded_bytes: 0, meter, version, buffers, lua }))
    }

    /// Takes the state that this thread has kept for an org, if any. `put_back` returns it.
    pub(super) fn take(org: &Org) -> Option<Box<Self>> {
        IDLE.with_borrow_mut(|idle| {
            let index = idle.iter().rposition(|idle| idle.state.org == *org)?;
            Some(idle.remove(index).state)
        })
    }

    /// Keeps the state for this thread's next run, if it is small enough and can be reset. `process_bytes_max` limits the idle states of
    /// all threads together.
    pub(super) fn put_back(mut self: Box<Self>, mode: RunMode, process_bytes_max: usize) {
        let Some(bytes) = self.prepare_for_reuse(process_bytes_max) else { return };
        let states_max = match mode {
            RunMode::OnAsyncTask => STATES_MAX,
            // There are many such threads.
            RunMode::OnOwnThread => 1,
        };
        IDLE.with_borrow_mut(|idle| {
            idle.push(IdleState { state: self, bytes: IdleBytes::new(bytes) });
            // Drop the oldest states first.
            while exceeds_thread_limits(idle, states_max) || exceeds_process_limit(idle, process_bytes_max) {
                idle.remove(0);
            }
        });
    }

    /// Resets the state, and returns its size in bytes. `None` if it is too large to keep, or cannot be reset.
    fn prepare_for_reuse(&mut self, process_bytes_max: usize) -> Option<usize> {
        let mut bytes = self.lua.used_memory();
        if bytes > STATE_BYTES_MAX || !self.try_reset() {
            return None;
        }
        if bytes > SMALL_STATE_BYTES_MAX && process_idle_bytes() + bytes > process_bytes_max {
            // Much of the memory is usually garbage.
            self.lua.gc_collect().ok()?;
            bytes = self.lua.used_memory();
        }
        self.version.set(Version::Resp2);
        self.buffers.get_mut().shrink();
        Some(bytes)
    }

    /// Undoes what the last run did to the state. Returns false if that fails.
    fn try_reset(&self) -> bool {
        // The run's memory limit still applies, and may be used up. Raise it, so that the reset does not fail for that reason.
        self.limit_growth(MEMORY_BYTES_MAX).is_ok() && matches!(self.reset.call(()), Ok(true))
    }

    /// Lets the state grow by `bytes` from its current size, so that what earlier runs left does not count.
    fn limit_growth(&self, bytes: usize) -> mlua::Result<()> {
        self.lua.set_memory_limit(self.lua.used_memory() + bytes).map(drop)
    }

    /// Loads a script unless it is already loaded, and limits the memory of its run. The inner error is a syntax error.
    pub(super) fn load_and_limit(&mut self, script: &Script, bytes_max: usize) -> mlua::Result<Result<(), String>> {
        self.limit_growth(bytes_max)?;
        if !self.loaded.contains_key(&script.digest) {
            let before = self.lua.used_memory();
            let function = match self.load_function(script)? {
                Ok(function) => function,
                Err(syntax_error) => return Ok(Err(syntax_error)),
            };
            // Estimate the script's memory. A garbage collection may have hidden the growth, so count at least the length of its text.
            let bytes = self.lua.used_memory().saturating_sub(before).max(script.text.len());
            if self.loaded.len() >= LOADED_MAX || self.loaded_bytes + bytes > LOADED_BYTES_MAX {
                self.loaded.clear();
                self.loaded_bytes = 0;
                self.lua.expire_registry_values();
            }
            self.loaded.insert(script.digest, self.lua.create_registry_value(function)?);
            self.loaded_bytes += bytes;
        }
        if self.meter.has_step_budget() {
            self.limit_growth(ASYNC_RUN_GROWTH_BYTES_MAX)?;
        }
        Ok(Ok(()))
    }

    /// A script that was loaded by `load_and_limit`.
    pub(super) fn loaded(&self, script: &Script) -> mlua::Result<&RegistryKey> {
        self.loaded.get(&script.digest).ok_or_else(|| mlua::Error::runtime("the script is not loaded"))
    }

    /// Loads the script from its cached bytecode, or else compiles its text and caches the bytecode. The inner error is a syntax error.
    fn load_function(&self, script: &Script) -> mlua::Result<Result<Function, String>> {
        if let Some(bytecode) = script.bytecode() {
            self.meter.charge(bytecode.len())?;
            let chunk = self.lua.load(bytecode).set_name(SCRIPT_NAME).set_mode(ChunkMode::Binary);
            // Lua's check of compiled code is stricter than its compiler. If it refuses the code, the text is compiled again.
            if let Ok(function) = chunk.set_environment(self.globals.clone()).into_function() {
                return Ok(Ok(function));
            }
        }
        let compiled =
            compile::compile_metered(&self.lua, script.body(), SCRIPT_NAME, self.globals.clone(), &self.meter)?;
        Ok(compiled.inspect(|function| script.cache_bytecode(function)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_keeps_few_and_small_states_each_for_its_org() {
        let orgs: Vec<_> = (0..=STATES_MAX).map(|n| Org::parse(&format!("o{n}")).unwrap()).collect();
        for org in &orgs {
            assert!(LuaState::take(org).is_none());
            LuaState::new(org).unwrap().put_back(RunMode::OnAsyncTask, usize::MAX);
        }
        // One state more than `STATES_MAX` was put back, so the oldest was dropped.
        assert!(LuaState::take(&orgs[0]).is_none(), "the oldest state must have been dropped");
        // A state that has grown beyond `STATE_BYTES_MAX` is not kept.
        let grown = LuaState::take(&orgs[1]).unwrap();
        grown.lua.create_string(vec![0; STATE_BYTES_MAX]).unwrap();
        grown.put_back(RunMode::OnAsyncTask, usize::MAX);
        assert!(LuaState::take(&orgs[1]).is_none());
        // A thread for blocking work keeps only one state.
        LuaState::take(&orgs[2]).unwrap().put_back(RunMode::OnOwnThread, usize::MAX);
        assert_eq!(IDLE.with_borrow(Vec::len), 1);
    }

    /// A node has as many threads as its machine has cores, so a limit for each thread alone would ignore the node's memory limit.
    #[test]
    fn beyond_the_bound_of_all_threads_one_small_state_is_kept() {
        let [a, b] = ["a", "b"].map(|org| Org::parse(org).unwrap());
        // Puts back a state of org a, and then, with a total limit of 0, a state of org b that holds `text`. Returns which are kept.
        let kept = |text: &str| {
            LuaState::new(&a).unwrap().put_back(RunMode::OnAsyncTask, usize::MAX);
            let state = LuaState::new(&b).unwrap();
            state.lua.set_named_registry_value("kept", text).unwrap();
            state.put_back(RunMode::OnAsyncTask, 0);
            [&a, &b].map(|org| LuaState::take(org).is_some())
        };
        assert_eq!([kept("small"), kept(&"x".repeat(SMALL_STATE_BYTES_MAX))], [[false, true], [false, false]]);
    }
}
