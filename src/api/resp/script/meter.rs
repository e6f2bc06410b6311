//! Meters a script's instructions and time, stops the script at its limits, and finds the line that it is executing.
//!
//! A *run* is one execution of a script. It has either a budget of *steps*, units of processor work (a small run on an async task), or
//! a budget of time (on a thread for long work). A script that spends its steps is stopped, and started again with a budget of time.
//!
//! Lua calls a *hook* at intervals of a few instructions. The hook counts them, and checks the limits.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use mlua::{HookTriggers, Lua};

use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Budget, Deadline, Stop};
use crate::api::error::ApiError;

/// The most instructions of one run. Each step of matching a Lua string pattern counts as one.
const INSTRUCTIONS_MAX: usize = 500_000_000;

/// The most instructions between two checks of the time.
const INSTRUCTIONS_CHECKED: u32 = 512;
/// The instructions between two checks at the start of a run, and while instructions are slow. On a long string, a single instruction
/// may take many milliseconds.
const INSTRUCTIONS_CHECKED_MIN: u32 = 8;
/// The instructions between two checks on a budget of steps, under which no string can be long.
const SMALL_INSTRUCTIONS_CHECKED: u32 = 64;
/// The cost of one instruction in steps.
const INSTRUCTION_STEPS: usize = 4;
/// However few instructions it executes, a run is charged one step for this much time. That is longer than a step takes, because the
/// thread may have been descheduled.
const STEP_NANOSECONDS_MAX: u128 = 4;
/// Instructions count as slow if more than this time has passed between two checks.
const QUICK_MAX: Duration = Duration::from_millis(1);
/// How many stack frames are searched for the script's line.
const LEVELS_MAX: usize = 256;

/// The script's name in Lua's messages.
pub(super) const NAME: &str = "@user_script";

/// Meters the successive runs of one Lua state, and stops them.
///
/// Lua's functions outlive a run, so they cannot borrow its budget. Instead the meter counts their steps, and charges those to the
/// budget before each command and at the end.
#[derive(Default)]
pub(super) struct Meter {
    /// The number of the current run.
    run: Cell<u64>,
    /// Measures the time of the run. `None` between runs.
    watch: RefCell<Option<Deadline>>,
    /// The run's budget of time. `None` on a budget of steps.
    timed: RefCell<Option<Budget>>,
    /// The instructions of this run.
    counted: Cell<usize>,
    /// The instruction count at which the limits are checked next.
    checked_at: Cell<usize>,
    /// The steps of this run that were charged to the budget, and the most that can be. Neither includes the steps of commands.
    paid: Cell<usize>,
    steps_max: Cell<usize>,
    /// After how many instructions Lua calls the hook, and when it last did.
    every: Cell<u32>,
    hooked_at: Cell<Duration>,
    /// Whether the run has the full memory limit of a script, and whether it has exceeded a lower limit.
    pub(super) has_all_memory: Cell<bool>,
    pub(super) wants_all_memory: Cell<bool>,
    /// Why the run has to stop.
    stop_reason: RefCell<Option<Stop>>,
}

impl Meter {
    /// Resets the meter for a new run, and installs the hook.
    pub(super) fn begin(self: &Rc<Self>, lua: &Lua, caller: &Caller, budget: &Budget) -> mlua::Result<()> {
        self.run.set(self.run.get() + 1);
        // A deadline that never passes serves as a stopwatch.
        self.watch.replace(Some(caller.deadline(Duration::MAX)));
        self.timed.replace(budget.has_time().then(|| budget.clone()));
        self.counted.set(0);
        self.checked_at.set(INSTRUCTIONS_CHECKED as usize);
        self.paid.set(0);
        self.steps_max.set(budget.steps_left());
        self.hooked_at.take();
        self.hook(lua, if self.is_on_steps() { SMALL_INSTRUCTIONS_CHECKED } else { INSTRUCTIONS_CHECKED_MIN })
    }

    /// Charges the remaining steps, and returns why the run was stopped, if it was.
    pub(super) fn end(&self, budget: &Budget) -> Option<Stop> {
        self.check_limits();
        self.settle(budget);
        self.watch.take();
        self.timed.take();
        self.stop_reason.take()
    }

    /// The number of the current run.
    pub(super) fn run(&self) -> u64 {
        self.run.get()
    }

    pub(super) fn is_on_steps(&self) -> bool {
        self.timed.borrow().is_none()
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stop_reason.borrow().is_some()
    }

    /// How long the script has been running.
    pub(super) fn time(&self) -> Duration {
        self.watch.borrow().as_ref().map_or(Duration::ZERO, |watch| watch.within.saturating_sub(watch.left()))
    }

    /// Counts this many instructions. Returns false if the script has to stop.
    pub(super) fn pay(&self, instructions: usize) -> bool {
        self.counted.set(self.counted.get().saturating_add(instructions));
        if self.counted.get() >= self.checked_at.get() {
            self.check_limits();
        }
        !self.is_stopped()
    }

    /// Counts instructions, and fails if the script has to stop.
    pub(super) fn charge(&self, instructions: usize) -> mlua::Result<()> {
        if self.pay(instructions) { Ok(()) } else { Err(stopped()) }
    }

    /// Runs work that charges the budget itself, unless the script has to stop.
    pub(super) fn lend(&self, budget: &Budget, work: impl FnOnce() -> Result<(), Stop>) -> mlua::Result<()> {
        self.settle(budget);
        if self.is_stopped() {
            return Err(stopped());
        }
        let done = work();
        // The work has used part of the budget, which leaves less for the script's own instructions.
        self.steps_max.set(self.paid.get().saturating_add(budget.steps_left()));
        done.map_err(|why| self.stop(why))
    }

    /// Whether work of unknown cost may continue. If not, the script has to stop.
    pub(super) fn has_time(&self) -> bool {
        if !self.timed.borrow().as_ref().is_some_and(Budget::has_time) {
            self.stop(Stop::Spent);
        }
        !self.is_stopped()
    }

    /// Called after an error that may be due to a lack of memory. A run on a budget of steps has less memory than a script may use, and
    /// a first run may have less too. Such a run is stopped, to be repeated with more, because the error may not be the script's fault.
    pub(super) fn ran_short(&self) {
        if self.is_on_steps() {
            self.stop(Stop::Spent);
        } else if !self.has_all_memory.get() {
            self.wants_all_memory.set(true);
            self.stop(Stop::NeedsMemory);
        }
    }

    /// Ends the script, whether or not it catches the error that this returns.
    pub(super) fn stop(&self, why: Stop) -> mlua::Error {
        self.stop_reason.borrow_mut().get_or_insert(why);
        stopped()
    }

    fn steps(&self) -> usize {
        self.counted.get().saturating_mul(INSTRUCTION_STEPS)
    }

    /// On a budget of steps, charges the steps that were counted since the last call.
    fn settle(&self, budget: &Budget) {
        if self.is_on_steps() {
            let owed = self.steps().saturating_sub(self.paid.replace(self.steps()));
            let left = budget.steps_left();
            if budget.pay(owed.min(left)).is_err() || owed > left {
                self.stop(Stop::Spent);
            }
        }
    }

    /// Checks the limits, and stops the run if it has exceeded one.
    fn check_limits(&self) {
        if self.is_on_steps() {
            // Slow instructions count for more: raise the count to what the elapsed time stands for.
            let by_time = usize::try_from(self.time().as_nanos() / STEP_NANOSECONDS_MAX).unwrap_or(usize::MAX);
            self.counted.set(self.counted.get().max(by_time / INSTRUCTION_STEPS));
            if self.steps() > self.steps_max.get() {
                self.stop(Stop::Spent);
            }
        } else {
            if self.counted.get() >= INSTRUCTIONS_MAX {
                self.stop(exceeded(&format!("{INSTRUCTIONS_MAX} instructions")));
            }
            self.has_time();
        }
        self.checked_at.set(self.counted.get().saturating_add(INSTRUCTIONS_CHECKED as usize));
    }

    /// Makes Lua call the hook after each `every` instructions. The hook stays installed from one run to the next.
    fn hook(self: &Rc<Self>, lua: &Lua, every: u32) -> mlua::Result<()> {
        if self.every.replace(every) == every {
            return Ok(());
        }
        let meter = Rc::clone(self);
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(every), move |lua, _| {
            meter.hooked(lua).map(|()| mlua::VmState::Continue)
        })
    }

    /// Counts instructions, and schedules the next check according to their speed.
    fn hooked(self: &Rc<Self>, lua: &Lua) -> mlua::Result<()> {
        if self.watch.borrow().is_none() {
            return Ok(());
        }
        let (every, now) = (self.every.get(), self.time());
        let is_slow = now.saturating_sub(self.hooked_at.replace(now)) > QUICK_MAX;
        if is_slow {
            self.check_limits();
        }
        let paid = self.charge(every as usize);
        let next = match paid {
            // The run is stopped. A script can catch one error with `pcall`, so raise one at every instruction from now on.
            Err(_) => 1,
            Ok(()) if is_slow => INSTRUCTIONS_CHECKED_MIN,
            Ok(()) if self.is_on_steps() => every,
            Ok(()) => INSTRUCTIONS_CHECKED.min(2 * every),
        };
        self.hook(lua, next).and(paid)
    }
}

fn stopped() -> mlua::Error {
    mlua::Error::runtime("the script was stopped")
}

/// The error for a script that took more than `bound`.
pub(super) fn exceeded(bound: &str) -> Stop {
    ApiError::TooLarge(format!("the script took more than {bound}: it was stopped, and nothing was written")).into()
}

/// An error with the script's line number, formatted like Lua's own errors.
pub(super) fn located(lua: &Lua, why: &impl Display) -> mlua::Error {
    // Lua's own errors name the line of the calling function. A C function such as `pcall` has no line, so name none then.
    let has_line = lua.inspect_stack(1, |calling_frame| calling_frame.source().what != "C") == Some(true);
    match line(lua).filter(|_| has_line) {
        Some(line) => mlua::Error::runtime(format!("user_script:{line}: {why}")),
        None => mlua::Error::runtime(why.to_string()),
    }
}

/// The script's line that is executing, or that has called the function that is executing.
pub(super) fn line(lua: &Lua) -> Option<usize> {
    let at = |level| {
        lua.inspect_stack(level, |frame| {
            let is_script = frame.source().source.is_some_and(|source| source == NAME);
            is_script.then(|| frame.current_line()).flatten()
        })
    };
    // Stops at the end of the stack.
    (0..LEVELS_MAX).map_while(at).flatten().next()
}
