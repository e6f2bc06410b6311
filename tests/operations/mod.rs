//! docs/operations.md is true: its procedures work as typed, on real processes, and its metrics are those of the code.

mod files;
mod metrics;
mod page;
mod recovery;
mod routine;
mod site;
mod vitals;
