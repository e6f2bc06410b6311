//! Meters a script's instructions, time and memory, stops the script at its limits, and finds the line that it is executing.
//!
//! A *run* is one execution of a script. It has one of two kinds of budget:
//!
//! - A budget of *steps*, units of processor work, for a small run on an async task. The meter converts instructions to steps.
//! - A budget of time, for a run on a thread of its own.
//!
//! A run that exhausts its steps is stopped, and started again with a budget of time. That run may have a reduced memory limit. If it
//! exceeds that, it is started once more with the full limit.
//!
//! Lua calls a *hook* at intervals of some instructions. The hook counts them, and checks the limits. Functions that are written in Rust
//! count their own work as instructions, with `charge`. So the meter counts everything in instructions, and converts them to steps only
//! to compare them with the budget.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use mlua::{HookTriggers, Lua};

use super::allocation_failure::AllocationFailure;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Budget, Deadline, Stop};
use crate::api::error::ApiError;

/// The most instructions of one run. Each step of matching a Lua string pattern counts as one.
const INSTRUCTIONS_MAX: usize = 500_000_000;

/// The limits are checked whenever this many instructions have been counted.
const CHECK_INTERVAL: usize = 512;
/// On a budget of time, the hook's interval starts at the minimum, and doubles up to the maximum while instructions are fast. It starts
/// low because a single instruction on a long string may take many milliseconds.
const HOOK_INTERVAL_MIN: u32 = 8;
const HOOK_INTERVAL_MAX: u32 = 512;
/// The hook's interval on a budget of steps. Such a run has too little memory for long strings.
const HOOK_INTERVAL_ON_STEPS: u32 = 64;
/// The cost of one instruction in steps.
const STEPS_PER_INSTRUCTION: usize = 4;
/// A run on a budget of steps is also charged for its time, at least one step for this many nanoseconds. A step really takes about one
/// nanosecond. The rest is a margin, in case the thread was descheduled.
const STEP_NANOSECONDS_MAX: u128 = 4;
/// Instructions count as slow if more than this time has passed between two calls of the hook.
const SLOW_AFTER: Duration = Duration::from_millis(1);
/// How many stack frames are searched for the script's line.
const STACK_LEVELS_MAX: usize = 256;

/// The script's name in Lua's messages.
pub(super) const SCRIPT_NAME: &str = "@user_script";

/// Meters the successive runs of one Lua state, and stops them.
///
/// Lua's functions outlive a run, so they cannot borrow its budget. Instead the meter counts their steps, and deducts those from the
/// budget before each command and at the end.
pub(super) struct Meter {
    /// The number of the current run.
    run_number: Cell<u64>,
    /// Measures the time of the run. `None` between runs.
    stopwatch: RefCell<Option<Deadline>>,
    /// The run's budget of time. `None` on a budget of steps.
    time_budget: RefCell<Option<Budget>>,
    instruction_count: Cell<usize>,
    /// The instruction count at which the limits are checked next.
    next_check_at: Cell<usize>,
    /// Used only on a budget of steps.
    step_account: StepAccount,
    /// After how many instructions Lua calls the hook.
    hook_interval: Cell<u32>,
    /// The run's elapsed time at the last call of the hook.
    last_hook_at: Cell<Duration>,
    /// Whether the run has the most memory that any script gets. `lua::run` sets this before each run.
    pub(super) has_full_memory_limit: Cell<bool>,
    allocation_failure: AllocationFailure,
    /// Why the run has to stop.
    stop_reason: RefCell<Option<Stop>>,
}

/// The steps of one run's instructions. The commands that the script calls are not included: they charge the budget directly.
#[derive(Default)]
struct StepAccount {
    /// The steps that were deducted from the budget so far.
    deducted: Cell<usize>,
    /// The most steps in all: `deducted`, plus what the budget had left when it was last seen.
    limit: Cell<usize>,
}

impl Meter {
    pub(super) fn new(lua: &Lua) -> mlua::Result<Self> {
        Ok(Self {
            run_number: Cell::default(),
            stopwatch: RefCell::default(),
            time_budget: RefCell::default(),
            instruction_count: Cell::default(),
            next_check_at: Cell::default(),
            step_account: StepAccount::default(),
            hook_interval: Cell::default(),
            last_hook_at: Cell::default(),
            has_full_memory_limit: Cell::default(),
            allocation_failure: AllocationFailure::new(lua)?,
            stop_reason: RefCell::default(),
        })
    }

    /// Resets the meter for a new run, and installs the hook.
    pub(super) fn begin(self: &Rc<Self>, lua: &Lua, caller: &Caller, budget: &Budget) -> mlua::Result<()> {
        self.run_number.set(self.run_number.get() + 1);
        // A deadline that never passes serves as a stopwatch.
        self.stopwatch.replace(Some(caller.deadline(Duration::MAX)));
        let has_time_left = budget.allows_long_work();
        // A budget of steps never has time left.
        self.time_budget.replace(has_time_left.then(|| budget.clone()));
        self.instruction_count.set(0);
        self.next_check_at.set(CHECK_INTERVAL);
        self.step_account.deducted.set(0);
        self.step_account.limit.set(budget.steps_left());
        self.last_hook_at.take();
        self.allocation_failure.clear()?;
        self.set_hook_interval(lua, if self.has_step_budget() { HOOK_INTERVAL_ON_STEPS } else { HOOK_INTERVAL_MIN })
    }

    /// Deducts the steps that are not deducted yet, and returns why the run was stopped, if it was.
    pub(super) fn end(&self, budget: &Budget) -> Option<Stop> {
        self.check_limits();
        self.deduct_steps(budget);
        self.stopwatch.take();
        self.time_budget.take();
        self.stop_reason.take()
    }

    /// The number of the current run.
    pub(super) fn run_number(&self) -> u64 {
        self.run_number.get()
    }

    pub(super) fn has_step_budget(&self) -> bool {
        self.time_budget.borrow().is_none()
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stop_reason.borrow().is_some()
    }

    /// How long the script has been running.
    pub(super) fn elapsed(&self) -> Duration {
        self.stopwatch
            .borrow()
            .as_ref()
            .map_or(Duration::ZERO, |stopwatch| stopwatch.timeout.saturating_sub(stopwatch.left()))
    }

    /// Counts this many instructions. Returns false if the script has to stop.
    pub(super) fn try_charge(&self, instructions: usize) -> bool {
        self.instruction_count.set(self.instruction_count.get().saturating_add(instructions));
        if self.instruction_count.get() >= self.next_check_at.get() {
            self.check_limits();
        }
        !self.is_stopped()
    }

    /// Like `try_charge`, but returns a Lua error if the script has to stop.
    pub(super) fn charge(&self, instructions: usize) -> mlua::Result<()> {
        if self.try_charge(instructions) { Ok(()) } else { Err(stopped_error()) }
    }

    /// Runs a command, which deducts its steps from the budget directly. Fails if the script has to stop.
    pub(super) fn run_command(&self, budget: &Budget, work: impl FnOnce() -> Result<(), Stop>) -> mlua::Result<()> {
        self.deduct_steps(budget);
        if self.is_stopped() {
            return Err(stopped_error());
        }
        let result = work();
        // The work has used part of the budget, which leaves less for the script's own instructions.
        self.step_account.limit.set(self.step_account.deducted.get().saturating_add(budget.steps_left()));
        result.map_err(|why| self.stop(why))
    }

    /// Stops the run unless it has a budget of time with time left. Returns false if the run is stopped.
    pub(super) fn stop_unless_time_is_left(&self) -> bool {
        let has_time_left = self.time_budget.borrow().as_ref().is_some_and(Budget::allows_long_work);
        if !has_time_left {
            self.stop(Stop::BudgetExhausted);
        }
        !self.is_stopped()
    }

    /// Whether the run has reached its memory limit, even if the script has caught that error.
    pub(super) fn has_lacked_memory(&self) -> bool {
        self.allocation_failure.is_set()
    }

    /// Whether a run with a budget of time has reached a reduced memory limit.
    pub(super) fn needs_full_memory_limit(&self) -> bool {
        !self.has_step_budget() && !self.has_full_memory_limit.get() && self.has_lacked_memory()
    }

    /// Stops a run that has reached a reduced memory limit, to be repeated with more. This replaces any other reason to stop, because the
    /// script may have gone another way since.
    fn check_memory(&self) {
        if self.needs_full_memory_limit() {
            self.stop_reason.replace(Some(Stop::NeedsMemory));
        } else if self.has_step_budget() && self.has_lacked_memory() {
            self.stop_reason.replace(Some(Stop::BudgetExhausted));
        }
    }

    /// Ends the script, whether or not it catches the error that this returns.
    pub(super) fn stop(&self, why: Stop) -> mlua::Error {
        self.stop_reason.borrow_mut().get_or_insert(why);
        stopped_error()
    }

    /// Ends the script for a reason that would not end it in Redis. It cannot catch that, and writes nothing.
    pub(super) fn refuse(&self, why: &impl Display) -> mlua::Error {
        self.stop(ApiError::Invalid(format!("{why}: the script was stopped, and nothing was written")).into())
    }

    /// The cost of all instructions of this run so far, in steps.
    fn instruction_steps(&self) -> usize {
        self.instruction_count.get().saturating_mul(STEPS_PER_INSTRUCTION)
    }

    /// On a budget of steps, deducts the steps that were counted since the last call. Stops the run if the budget does not cover them.
    fn deduct_steps(&self, budget: &Budget) {
        if self.has_step_budget() {
            let new_steps = self.instruction_steps().saturating_sub(self.step_account.deducted.get());
            self.step_account.deducted.set(self.instruction_steps());
            let left = budget.steps_left();
            if budget.charge(new_steps.min(left)).is_err() || new_steps > left {
                self.stop(Stop::BudgetExhausted);
            }
        }
    }

    /// Checks the limits, and stops the run if it has exceeded one.
    fn check_limits(&self) {
        self.check_memory();
        if self.has_step_budget() {
            // Slow instructions count for more: raise the count to what the elapsed time stands for.
            self.instruction_count.set(self.instruction_count.get().max(instructions_for(self.elapsed())));
            if self.instruction_steps() > self.step_account.limit.get() {
                self.stop(Stop::BudgetExhausted);
            }
        } else {
            if self.instruction_count.get() >= INSTRUCTIONS_MAX {
                self.stop(exceeded(&format!("{INSTRUCTIONS_MAX} instructions")));
            }
            self.stop_unless_time_is_left();
        }
        self.next_check_at.set(self.instruction_count.get().saturating_add(CHECK_INTERVAL));
    }

    /// Makes Lua call the hook at this interval. The hook stays installed from one run to the next.
    fn set_hook_interval(self: &Rc<Self>, lua: &Lua, hook_interval: u32) -> mlua::Result<()> {
        if self.hook_interval.replace(hook_interval) == hook_interval {
            return Ok(());
        }
        let meter = Rc::clone(self);
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(hook_interval), move |lua, _| {
            meter.on_hook(lua).map(|()| mlua::VmState::Continue)
        })
    }

    /// The hook: counts the instructions since its last call, and adapts its interval to their speed.
    fn on_hook(self: &Rc<Self>, lua: &Lua) -> mlua::Result<()> {
        // Between runs, the hook does nothing.
        if self.stopwatch.borrow().is_none() {
            return Ok(());
        }
        let (hook_interval, now) = (self.hook_interval.get(), self.elapsed());
        let is_slow = now.saturating_sub(self.last_hook_at.replace(now)) > SLOW_AFTER;
        if is_slow {
            self.check_limits();
        }
        let charged = self.charge(hook_interval as usize);
        let next_interval = match charged {
            // The run is stopped. A script can catch one error with `pcall`, so raise one at every instruction from now on.
            Err(_) => 1,
            Ok(()) if is_slow => HOOK_INTERVAL_MIN,
            Ok(()) if self.has_step_budget() => hook_interval,
            Ok(()) => HOOK_INTERVAL_MAX.min(2 * hook_interval),
        };
        self.set_hook_interval(lua, next_interval).and(charged)
    }
}

/// The least number of instructions that a run on a budget of steps is charged for this much time.
fn instructions_for(elapsed: Duration) -> usize {
    let steps = usize::try_from(elapsed.as_nanos() / STEP_NANOSECONDS_MAX).unwrap_or(usize::MAX);
    steps / STEPS_PER_INSTRUCTION
}

fn stopped_error() -> mlua::Error {
    mlua::Error::runtime("the script was stopped")
}

/// The error for a script that took more than `bound`.
pub(super) fn exceeded(bound: &str) -> Stop {
    ApiError::TooLarge(format!("the script took more than {bound}: it was stopped, and nothing was written")).into()
}

/// An error with the script's line number, formatted like Lua's own errors.
pub(super) fn error_with_line(lua: &Lua, why: &impl Display) -> mlua::Error {
    // Lua's own errors name the line of the calling function. A C function such as `pcall` has no line, so name none then.
    let has_line = lua.inspect_stack(1, |calling_frame| calling_frame.source().what != "C") == Some(true);
    match current_line(lua).filter(|_| has_line) {
        Some(line) => mlua::Error::runtime(format!("user_script:{line}: {why}")),
        None => mlua::Error::runtime(why.to_string()),
    }
}

/// The script's line that is executing, or that has called the function that is executing.
pub(super) fn current_line(lua: &Lua) -> Option<usize> {
    let line_at = |level| {
        lua.inspect_stack(level, |frame| {
            let is_script = frame.source().source.is_some_and(|source| source == SCRIPT_NAME);
            is_script.then(|| frame.current_line()).flatten()
        })
    };
    // Stops at the end of the stack.
    (0..STACK_LEVELS_MAX).map_while(line_at).flatten().next()
}
