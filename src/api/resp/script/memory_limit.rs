//! Lifts a state's memory limit while Rust makes Lua values that are sure to fit within it.
//!
//! Under a limit, mlua wraps each new string and each table entry in a protected call, which in Lua 5.1 allocates two closures. That and
//! their collection cost more than the values do. Without a limit it makes no such call.
//!
//! No script runs meanwhile, and Lua raises no error. Scripts cannot make finalizers, since they have no `newproxy`. The collector may
//! call those of mlua, which do not fail, and it waits while a stack is too full for that call (`collector.c`).

use mlua::Lua;

/// The most memory that one value takes apart from its text: its own header, and its entry in a table that has just doubled.
const VALUE_BYTES_MAX: usize = 160;

/// Runs `convert`, which makes Lua values from a reply, or from a text in JSON or MessagePack. Each byte of that may be a value.
pub(super) fn decode_within_limit<T>(
    lua: &Lua,
    text: &[u8],
    convert: impl FnOnce() -> mlua::Result<T>,
) -> mlua::Result<T> {
    create_within_limit(lua, text.len(), text.len(), convert)
}

/// Runs `create`, which makes at most `count` values with `text_bytes` of text in all. The limit stays if they might not fit.
///
/// Lua's stacks and its table of all strings may also double meanwhile. If that passes the limit, the next allocation fails instead.
pub(super) fn create_within_limit<T>(
    lua: &Lua,
    count: usize,
    text_bytes: usize,
    create: impl FnOnce() -> mlua::Result<T>,
) -> mlua::Result<T> {
    let lifted = LiftedLimit { lua, limit: lua.set_memory_limit(0)? };
    let room = lifted.limit.saturating_sub(lua.used_memory());
    if count.saturating_mul(VALUE_BYTES_MAX).saturating_add(text_bytes) > room {
        drop(lifted);
    }
    create()
}

/// Restores the limit when it is dropped. A script could catch a panic, and go on.
struct LiftedLimit<'a> {
    lua: &'a Lua,
    limit: usize,
}

impl Drop for LiftedLimit<'_> {
    fn drop(&mut self) {
        // This cannot fail, since lifting the limit has not.
        let _ = self.lua.set_memory_limit(self.limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COUNT: usize = 1025;

    /// Makes a map from tables to tables, which has just doubled. Returns by how much that has grown a state with this much `room`.
    fn growth_within(room: usize) -> mlua::Result<usize> {
        let lua = Lua::new();
        lua.gc_stop();
        let before = lua.used_memory();
        lua.set_memory_limit(before + room)?;
        let created = create_within_limit(&lua, 2 * COUNT + 1, 0, || {
            let map = lua.create_table()?;
            (0..COUNT).try_for_each(|_| map.raw_set(lua.create_table()?, lua.create_table()?))
        });
        assert_eq!(lua.set_memory_limit(0)?, before + room);
        created.map(|()| lua.used_memory() - before)
    }

    #[test]
    fn the_limit_is_lifted_only_for_values_that_fit() {
        let bound = (2 * COUNT + 1) * VALUE_BYTES_MAX;
        let growth = growth_within(bound).unwrap();
        assert!(growth <= bound, "{growth}");
        // Under the limit, the protected calls' closures come on top.
        assert!(matches!(growth_within(bound - 1), Err(mlua::Error::MemoryError(_))));
    }
}
