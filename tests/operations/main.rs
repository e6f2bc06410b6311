//! docs/operations.md is true: its procedures work as typed, on real processes, and its metrics are those of the code.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "a test"
)]

#[path = "../common/mod.rs"]
mod common;
mod files;
mod metrics;
#[allow(dead_code, reason = "tests/nodes uses the rest")]
#[path = "../nodes/operator.rs"]
mod operator;
mod page;
mod recovery;
mod routine;
mod site;
mod vitals;
