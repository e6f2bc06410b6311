//! Counts what a script does, and tells at which of its lines it is.

use std::cell::{Cell, OnceCell};
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use mlua::{HookTriggers, Lua};

use crate::api::budget::{Budget, Stop};
use crate::api::error::ApiError;
use crate::api::guest::Guest;

/// The most instructions of one run. A step within a pattern counts as one.
const INSTRUCTIONS_MAX: usize = 500_000_000;

/// The most instructions between two looks at the time.
const INSTRUCTIONS_CHECKED: u32 = 512;
/// The instructions between two looks at first, and where they are slow: on a long text one may take many milliseconds.
pub(super) const INSTRUCTIONS_CHECKED_MIN: u32 = 8;
/// Instructions are slow where more than this passed between two looks.
const QUICK_MAX: Duration = Duration::from_millis(1);
/// How many calls deep the script's line is looked for.
const LEVELS_MAX: usize = 256;

/// What a script is called where Lua tells of it.
pub(super) const NAME: &str = "@user_script";

/// Counts what a script does, and stops it.
pub(super) struct Meter {
    guest: Guest,
    started: Duration,
    pub(super) budget: Budget,
    left: Cell<usize>,
    unchecked: Cell<usize>,
    /// Why it has to stop.
    pub(super) met: OnceCell<Stop>,
}

impl Meter {
    pub(super) fn new(guest: &Guest, budget: &Budget) -> Rc<Self> {
        let (guest, budget) = (guest.clone(), budget.clone());
        let (left, unchecked) = (Cell::new(INSTRUCTIONS_MAX), Cell::new(0));
        Rc::new(Self { started: guest.monotonic(), guest, budget, left, unchecked, met: OnceCell::new() })
    }

    /// How long the script has been running.
    pub(super) fn time(&self) -> Duration {
        self.guest.monotonic().saturating_sub(self.started)
    }

    /// Takes note of so many instructions; false where it has to stop.
    pub(super) fn pay(&self, instructions: usize) -> bool {
        self.unchecked.set(self.unchecked.get() + instructions);
        if self.unchecked.get() >= INSTRUCTIONS_CHECKED as usize {
            let left = self.left.get().saturating_sub(self.unchecked.take());
            self.left.set(left);
            if left == 0 {
                self.stop(exceeded(&format!("{INSTRUCTIONS_MAX} instructions")));
            }
            self.look();
        }
        self.met.get().is_none()
    }

    /// Pays for instructions, and fails where the script has to stop.
    pub(super) fn charge(&self, instructions: usize) -> mlua::Result<()> {
        if self.pay(instructions) { Ok(()) } else { Err(stopped()) }
    }

    fn look(&self) {
        if !self.budget.has_time() {
            self.stop(Stop::Spent);
        }
    }

    /// Ends the script, whether or not it catches the error that this returns.
    pub(super) fn stop(&self, why: Stop) -> mlua::Error {
        self.met.get_or_init(|| why);
        stopped()
    }

    /// Looks at the script after so many instructions, and from then on as often as their speed asks for.
    pub(super) fn watch_over(self: &Rc<Self>, lua: &Lua, every: u32) -> mlua::Result<()> {
        let (meter, last) = (Rc::clone(self), Cell::new(self.time()));
        lua.set_hook(HookTriggers::new().every_nth_instruction(every), move |lua, _| {
            let now = meter.time();
            let is_slow = now.saturating_sub(last.replace(now)) > QUICK_MAX;
            if is_slow {
                meter.look();
            }
            let paid = meter.charge(every as usize);
            let next = match paid {
                // A script may catch an error, but not one at every step.
                Err(_) => 1,
                Ok(()) if is_slow => INSTRUCTIONS_CHECKED_MIN,
                Ok(()) => INSTRUCTIONS_CHECKED.min(2 * every),
            };
            if next != every {
                meter.watch_over(lua, next)?;
            }
            paid.map(|()| mlua::VmState::Continue)
        })
    }
}

fn stopped() -> mlua::Error {
    mlua::Error::runtime("the script was stopped")
}

/// What a script is told that took more than `bound`.
pub(super) fn exceeded(bound: &str) -> Stop {
    ApiError::TooLarge(format!("the script took more than {bound}: it was stopped, and nothing was written")).into()
}

/// An error with the line of the script that it comes from, as Lua tells its own.
pub(super) fn located(lua: &Lua, why: &impl Display) -> mlua::Error {
    // Lua names the line of the caller, and `pcall` has none.
    let has_line = lua.inspect_stack(1, |caller| caller.source().what != "C") == Some(true);
    match line(lua).filter(|_| has_line) {
        Some(line) => mlua::Error::runtime(format!("user_script:{line}: {why}")),
        None => mlua::Error::runtime(why.to_string()),
    }
}

/// The line of the script that runs, or from which something was called that does.
pub(super) fn line(lua: &Lua) -> Option<usize> {
    let at = |level| {
        lua.inspect_stack(level, |frame| {
            let is_script = frame.source().source.is_some_and(|source| source == NAME);
            is_script.then(|| frame.current_line()).flatten()
        })
    };
    // Ends where the stack does.
    (0..LEVELS_MAX).map_while(at).flatten().next()
}
