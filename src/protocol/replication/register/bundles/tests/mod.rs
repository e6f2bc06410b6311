//! Tests of transactions, beside single-key rounds, on a simulated cluster that runs the register's own code.
//!
//! ```text
//!   the cluster   world, driver, messages   nodes, disks and network      table        a node's shard file
//!                 changes                   changes of voters             gc, outbox   garbage collection, local writes
//!                 learners                  nodes that hear the replicas' reports
//!                 tentative                 nodes that journal a write before it is chosen
//!                 pipeline                  bundles that follow an unsettled one
//!   the clients   bank                      a workload, and the checks of its answers
//!   the tests     random                    random orders of events       exhaustive   every order, in small scenarios
//!                 scripted                  particular orders             contention   progress of competing writers
//!                 yielding                  rounds that would need too many keys
//!                 withheld                  values that are gone before they are loaded
//!                 flush                     transactions in flight at a flush
//! ```

mod bank;
mod changes;
mod contention;
mod driver;
mod exhaustive;
mod flush;
mod gc;
mod learners;
mod messages;
mod outbox;
mod pipeline;
mod random;
mod scripted;
mod table;
mod tentative;
mod withheld;
mod world;
mod yielding;

use std::time::Duration;

use self::world::key;
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Condition};

/// How long a client waits for its answer.
const TEST_TIMEOUT: Duration = Duration::from_secs(3);

/// A transaction that adds one to each of these keys.
fn adds_to(names: &[&str]) -> Transaction {
    Transaction { then: names.iter().map(|name| (key(name), Change::Add(1))).collect(), ..Transaction::default() }
}

/// A transaction that adds one to the key `name`, if the key `other` is absent.
fn adds_if_absent(name: &str, other: &str) -> Transaction {
    Transaction { when: vec![(key(other), Condition::Absent)], ..adds_to(&[name]) }
}
