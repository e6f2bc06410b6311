//! Scripts: `EVAL` and its kin, in Lua 5.1, as Redis runs them.
//!
//! ```text
//!   EVAL ──► call: keys, arguments ──► lua: a state of its own ──► values ──► reply
//!   EVALSHA ─► cache ─┘                 │ redis.call      ▲
//!                                       ▼                 │
//!                               request ──► operation ──► values
//! ```
//!
//! A script works on a [`Scratch`](crate::api::scratch::Scratch) of its keys, which takes in others as they are used. What it writes
//! takes effect when it has ended, as one transaction, or it runs again on what others wrote meanwhile. So it may run several times,
//! and only the last one counts.
//!
//! Each run has a fresh state without files, processes, modules or a clock but `os.clock`. Its instructions, time and memory are
//! bounded (`meter.rs`). What Lua would do in a single instruction, however long it takes, is done in pieces: patterns (`patterns.rs`),
//! compiling (`compile.rs`), sorting and the like (`prelude.lua`).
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
mod lua;
mod meter;
mod native;
mod patterns;
mod source;
mod structs;
mod tools;
mod values;

pub(super) use cache::Scripts;
pub(super) use call::{ScriptCall, no_script};
pub(super) use lua::run;
pub(super) use source::check;
