//! Admission control: how much work may be in flight at once, and which requests wait or are refused beyond that.
//!
//! Each limit is a [`pool::Pool`], and [`pools`] has them all. They differ in what happens to a request at the limit:
//!
//! | at the limit | file | for |
//! | --- | --- | --- |
//! | refused | `pool.rs` | input, answers, subscriptions |
//! | waits in a queue that is fair among orgs | `fair.rs` | threads (`work.rs`), bytes in replication (`load.rs`) |
//! | releases its memory, waits and runs again | `work_memory.rs` | the memory of large commands |
//! | its connection starts no more requests | `backlog.rs`, `org_in_flight.rs`, `connection_in_flight.rs` | replies, pipelines |
//!
//! `budget.rs` counts CPU time. To avoid deadlock, a command acquires resources in this order, and releases a later one before it waits for
//! an earlier one: the latches of its keys, a permit for commands that change many rows, memory, bytes in replication, a thread.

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
