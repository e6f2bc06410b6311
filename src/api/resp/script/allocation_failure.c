/* Lua's allocation, which sets the flag of `allocation_failure.rs` when it fails. `build.rs` links it in place of Lua's own. */

#define LUA_CORE
#include "ldo.h"
#include "ltable.h"

/* This allocates nothing. It leaves a state alone that has no such flag. */
static void set_flag(lua_State *L) {
    if (!ttistable(gt(L))) return;
    TValue *flag = cast(TValue *, luaH_getnum(hvalue(gt(L)), 1));
    if (ttisboolean(flag)) setbvalue(flag, 1);
}

#define luaD_throw(L, status) (set_flag(L), luaD_throw(L, status))
#include "lmem.c"
