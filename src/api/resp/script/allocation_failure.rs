//! A flag that tells whether one of a Lua state's allocations has failed. `allocation_failure.c` sets it.
//!
//! The error that follows does not tell. A script can catch it, and Lua and mlua report a stack that cannot grow in other words, such as
//! `too many results to unpack`.

use mlua::{Lua, Table};

/// The flag's index in the state's own table of globals, which scripts cannot reach. `allocation_failure.c` has the same number.
const FLAG_INDEX: i32 = 1;

pub(super) struct AllocationFailure {
    globals: Table,
}

impl AllocationFailure {
    pub(super) fn new(lua: &Lua) -> mlua::Result<Self> {
        let globals = lua.globals();
        globals.raw_set(FLAG_INDEX, false)?;
        Ok(Self { globals })
    }

    /// On a stack that is too full to read the flag, this returns false. The stack is empty again at the end of a run.
    pub(super) fn is_set(&self) -> bool {
        matches!(self.globals.raw_get(FLAG_INDEX), Ok(true))
    }

    pub(super) fn clear(&self) -> mlua::Result<()> {
        if self.is_set() { self.globals.raw_set(FLAG_INDEX, false) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failed_allocation_sets_the_flag() {
        let lua = Lua::new();
        let failure = AllocationFailure::new(&lua).unwrap();
        lua.set_memory_limit(lua.used_memory() + 64 * 1024).unwrap();
        for (call, lacks_memory) in [
            ("string.rep, 'x', 1e6", true),
            ("error, 'not enough memory'", false),
            ("unpack, {}, 1, 7000", true),
            ("unpack, {}, 1, 9000", false),
        ] {
            let has_succeeded: bool = lua.load(format!("return (pcall({call}))")).eval().unwrap();
            assert_eq!((has_succeeded, failure.is_set()), (false, lacks_memory), "{call}");
            lua.gc_collect().unwrap();
            failure.clear().unwrap();
        }
    }
}
