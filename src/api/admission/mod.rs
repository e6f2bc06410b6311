//! Admission control: how much may be under way at once, and who waits or is refused beyond that.
//!
//! Each bound is a [`pool::Pool`], and [`pools`] has them all. They differ in what happens at the bound:
//!
//! | at the bound | file | for |
//! | --- | --- | --- |
//! | refused | `pool.rs` | input, answers, subscriptions |
//! | waits, and orgs take turns | `fair.rs` | threads (`work.rs`), bytes in agreement (`load.rs`) |
//! | gives back, waits and runs again | `work_memory.rs` | the memory of large commands |
//! | its connection begins nothing more | `backlog.rs`, `org_in_flight.rs`, `connection_in_flight.rs` | replies, commands of pipelines |
//!
//! `budget.rs` counts processor time. A command takes what it needs in this order, and gives a later one up before it waits for an
//! earlier one: the latches of its keys, a place among the wide commands, memory, bytes in agreement, a thread.

pub(super) mod backlog;
pub(super) mod budget;
pub(super) mod connection_in_flight;
pub(super) mod fair;
pub(super) mod load;
pub(super) mod org_in_flight;
pub(super) mod pool;
pub(super) mod pools;
mod work;
pub(super) mod work_memory;
