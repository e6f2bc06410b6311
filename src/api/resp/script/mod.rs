//! Scripts: `EVAL` and its kin, in Lua 5.1, as Redis runs them.
//!
//! ```text
//!   EVAL ────► cache: text, code ──► lua: a run in a state ──► values ──► reply
//!   EVALSHA ──┘                       │ redis.call       ▲
//!                                     ▼                  │
//!                                   desk ──► operation ──► values
//! ```
//!
//! A script works on a [`Scratch`](crate::api::execution::transaction_buffer::Scratch) of its keys, which takes in others as they are used. What it writes
//! takes effect when it has ended, as one transaction, or it runs again on what others wrote meanwhile. So it may run several times,
//! and only the last one counts.
//!
//! A script is compiled once (`source.rs`), and runs in a state that its thread keeps for its org (`state.rs`). A run gets a copy of each
//! library that it names, so it leaves nothing to the next (`prelude.lua`). It has no files, processes, modules or clock but `os.clock`.
//!
//! Its instructions, time and memory are bounded (`meter.rs`). What Lua would do in a single instruction, however long it takes, is done
//! in pieces: patterns (`patterns.rs`), compiling (`compile.rs`), sorting and the like (`prelude.lua`).
//!
//! On a budget of steps a run has little memory, lists no keys and compiles only short texts. If it needs more, it ends as spent, and
//! its caller runs it anew with a budget of time.
//!
//! The libraries `cjson`, `cmsgpack`, `struct` and `bit` are written in Rust, and count their work (`native.rs`).
//!
//! Absent on purpose: `redis.breakpoint`, functions (`FCALL`) and coroutines.

mod bit;
mod cache;
mod call;
mod cjson;
mod cmsgpack;
mod compile;
mod host;
mod lua;
mod meter;
mod native;
mod patterns;
mod source;
mod state;
mod structs;
mod tools;
mod values;

pub(super) use cache::Scripts;
pub(super) use call::{ScriptCall, no_script};
pub(super) use lua::run;
pub(super) use source::check;
