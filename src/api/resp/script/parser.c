/* Lua's parser, with the chunk's name kept from the collector (CVE-2025-49844). `build.rs` links it in place of Lua's own.
 *
 * Lua 5.1 makes a string of the name, and may call the reader, and so the collector, before anything refers to that string. */

#define LUA_CORE
#include "llex.h"

/* An error before the first token would read a token that was never set (CVE-2025-46819). */
#define luaX_setinput(L, lexer, input, name) ((lexer)->t.token = 0, luaX_setinput(L, lexer, input, name))
#define luaY_parser parse_chunk
#include "lparser.c"
#undef luaY_parser

Proto *luaY_parser(lua_State *L, ZIO *input, Mbuffer *buffer, const char *name) {
    /* Strings are kept once, so the parser gets this same one. */
    TString *kept = luaS_new(L, name);
    setsvalue2s(L, L->top, kept);
    incr_top(L);
    Proto *function = parse_chunk(L, input, buffer, name);
    L->top--;
    return function;
}
