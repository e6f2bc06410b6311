//! Lua scripts: `EVAL` and related commands, in Lua 5.1, as Redis runs them.
//!
//! ```text
//!   EVAL ────► cache: text, code ──► lua: a run in a state ──► values ──► reply
//!   EVALSHA ──┘                       │ redis.call       ▲
//!                                     ▼                  │
//!                                   host ──► operation ──► values
//! ```
//!
//! The names are modules: `cache` keeps scripts by their hash, `lua` runs one, `host` carries out its `redis.call`s, and `values` converts
//! between Lua values and replies.
//!
//! A script works on a [`TransactionBuffer`](crate::api::execution::transaction_buffer::TransactionBuffer), a private copy of the rows
//! that holds its declared keys and loads other keys as they are used. Its writes take effect as one transaction when it has ended. If
//! other writers have changed its keys in the meantime, it runs again. So a script may run several times, and only the last run counts.
//!
//! A script is compiled once (`source.rs`), and runs in a Lua state that its thread keeps for its org (`state.rs`). A run gets a copy
//! of each library that it names, so it cannot affect the next run (`prelude.lua`). It has no files, processes or modules, and no clock
//! but `os.clock`.
//!
//! Its instructions, time and memory are limited (`meter.rs`). Operations that Lua would run as a single instruction, however long they
//! take, are done in interruptible chunks: patterns (`patterns.rs`), compiling (`compile.rs`), sorting and the like (`prelude.lua`).
//!
//! A run on an async task has a small budget of *steps*, units of counted work. It has little memory, cannot list keys and compiles only
//! short texts. If it needs more, it ends with its budget spent, and its caller runs it again on another thread, with a budget of time.
//!
//! The libraries `cjson`, `cmsgpack`, `struct` and `bit` are written in Rust, and account for their work (`native.rs`).
//!
//! Deliberately not supported: `redis.breakpoint`, functions (`FCALL`) and coroutines.

mod allocation_failure;
mod bit;
mod cache;
mod call;
mod cjson;
mod cmsgpack;
mod compile;
mod host;
mod host_functions;
mod lua;
mod memory_limit;
mod meter;
mod native;
mod patterns;
mod search;
mod searches;
mod source;
mod state;
mod structs;
mod values;

pub(super) use cache::Scripts;
pub(super) use call::{DIGEST_BYTES, ScriptCall, no_script};
pub(super) use lua::run;
pub(super) use source::check;
