/* Lua's string table, with a hash of all bytes. `build.rs` links it in place of Lua's own.
 *
 * Lua 5.1 keeps every string once, and hashes 32 bytes of it at most. So many values of one length that differ in an id would share a
 * bucket, and take quadratic time. Short strings keep their hash, and so tables keep the order of such keys. */

#define luaS_newlstr intern_short
#include "lstring.c"
#undef luaS_newlstr

#include <stdint.h>

/* Lua hashes all bytes of a shorter string. */
#define LONG_BYTES_MIN 32

static uint64_t mix(uint64_t state, const char *eight_bytes) {
    uint64_t word;
    memcpy(&word, eight_bytes, sizeof word);
    state = (state ^ word) * UINT64_C(0x9e3779b97f4a7c15);
    return state ^ (state >> 32);
}

static unsigned int hash_long(const char *text, size_t length) {
    uint64_t state = length;
    for (size_t at = 0; at + 8 < length; at += 8) state = mix(state, text + at);
    state = mix(state, text + length - 8);
    /* Buckets go by the low bits, and the high bits of a product depend on all others. */
    return (unsigned int)((state * UINT64_C(0x9e3779b97f4a7c15)) >> 32);
}

TString *luaS_newlstr(lua_State *L, const char *text, size_t length) {
    if (length < LONG_BYTES_MIN) return intern_short(L, text, length);
    const unsigned int hash = hash_long(text, length);
    const stringtable *table = &G(L)->strt;
    for (GCObject *entry = table->hash[lmod(hash, table->size)]; entry; entry = entry->gch.next) {
        TString *known = rawgco2ts(entry);
        if (known->tsv.hash != hash || known->tsv.len != length || memcmp(getstr(known), text, length)) continue;
        /* The collector may have found it unused, and not freed it yet. */
        if (isdead(G(L), entry)) changewhite(entry);
        return known;
    }
    return newlstr(L, text, length, hash);
}
