//! The tests that run the library in this process, and those that only read the repository.
//!
//! One program for all of them: it is linked once, and while one test waits the others run.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "what a test's helpers cannot do is a failure of the test"
)]

#[path = "common/bank.rs"]
mod bank;
mod fuzz;
mod released;
#[path = "common/skip.rs"]
mod skip;
mod socket;
#[path = "common/stub_status.rs"]
mod stub_status;
mod tidy;
#[allow(dead_code, unreachable_pub, clippy::disallowed_methods, reason = "it tries a part of what other tests use")]
mod tools;
