/* Lua's garbage collector, which pauses while a stack is too full for one more call. `build.rs` links it in place of Lua's own.
 *
 * Any allocation may run a step, and a step may call a finalizer of mlua's. On a full stack that call raises an error, where mlua expects
 * none. The error would jump over Rust's frames, and leave the state without its memory limit.
 *
 * A large state is collected in one go. Lua's own steps are of one size however large the allocation is, so long strings would outrun
 * them, and garbage would use up the script's memory. */

#define luaC_step step_with_finalizers
#include "lgc.c"
#undef luaC_step

/* From this size on a state is large. It also grows by at least as much between two collections. */
#define LARGE_BYTES (2 * 1024 * 1024)

void luaC_step(lua_State *L) {
    /* `luaD_call` and `growCI` fail under these conditions. */
    const int lacks_c_call = L->nCcalls + 1 >= LUAI_MAXCCALLS;
    const int lacks_frame = L->ci == L->end_ci && 2 * L->size_ci > LUAI_MAXCALLS;
    if (lacks_c_call || lacks_frame) return;
    global_State *g = G(L);
    if (g->totalbytes < LARGE_BYTES) {
        step_with_finalizers(L);
        return;
    }
    luaC_fullgc(L);
    const lu_mem quarter = g->totalbytes / 4;
    g->GCthreshold = g->totalbytes + (quarter > LARGE_BYTES ? quarter : LARGE_BYTES);
}
