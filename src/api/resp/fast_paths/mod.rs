//! Fast paths for operations that need no transaction: reads, updates that are evaluated within one round, and commands that treat each
//! of many keys separately. They save rounds, or have no limit on the number of keys. `operation.rs` defines what each operation means.
//!
//! All are methods of `Context`, an asynchronous command's copy of its connection's settings.

mod multi_key_reads;
mod multi_key_writes;
mod single_key;

use crate::store::update::Row;
use crate::types::Value;

/// The most keys of one command in flight at once.
const FAN_OUT_MAX: usize = 64;

fn value_of(row: Option<&Row>) -> Option<&Value> {
    row.map(|row| &row.value)
}
