//! The tests that run the program, as real processes.
//!
//! One program for all of them: it is linked once, and while one test waits the others run.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "what a test's helpers cannot do is a failure of the test"
)]

#[path = "common/bank.rs"]
mod bank;
mod common;
mod documents;
#[allow(dead_code, unreachable_pub, reason = "it uses a part of the oracle")]
mod netns;
mod nodes;
mod operations;
#[path = "common/operator.rs"]
mod operator;
#[path = "common/skip.rs"]
mod skip;
