//! Clients that write values which expire. To who watches from outside, such a value may be deleted by nobody at any time
//! after it was written, once: and once it was seen gone, whatever the clocks of the nodes show, nobody may see it again.

use std::sync::Arc;
use std::time::Duration;

use outrigger::api::Service;
use outrigger::api::command::{Address, Consistency, Get, Write};
use outrigger::store::update::{Change, Condition, Update};
use outrigger::types::{Expiry, Key, ShardId, Value};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::clients::{Log, TIMEOUT_MS, failed, outcome};
use crate::history::{Op, Outcome, When};
use crate::program::Handle;
use crate::sometimes::sometimes;
use crate::story::tell;

/// In so many worlds there are some.
pub(crate) const ONE_IN: u32 = 3;
const THINK_MS_MAX: u64 = 250;
const TTL_MS: std::ops::Range<i64> = 20..2_000;

/// Takes a lease, or looks who has it, for as long as its node runs.
pub(crate) async fn run(number: u32, service: Arc<Service>, handle: Handle, log: Log, mut random: StdRng) {
    let at = Address { shard: ShardId::parse("leases", "one").expect("a shard"), key: Key::parse("k").expect("a key") };
    let name = format!("{}/{}", at.shard, at.key);
    for made in 1.. {
        sleep(Duration::from_millis(random.random_range(0..=THINK_MS_MAX))).await;
        if log.with(|log| log.quiet) {
            continue;
        }
        let timeout = Some(Duration::from_millis(random.random_range(TIMEOUT_MS)));
        let at = at.clone();
        if random.random_bool(0.5) {
            let id = log.with(|log| log.call(number, &name, Op::Get));
            let read = service.get(Get { at, consistency: Consistency::Quorum, timeout }).await;
            let read = read.map(|row| Outcome::Read(row.map(|row| (row.value.as_bytes().to_vec(), Some(row.upd.0)))));
            let read = read.unwrap_or_else(|error| failed(&error));
            sometimes!(read == Outcome::Read(None), "a lease was found expired");
            tell!("client {number}: {name}: read -> {read}");
            log.with(|log| log.returns(id, read));
            continue;
        }
        let value = format!("{number}-{made}").into_bytes();
        let expires = Expiry(handle.manager.time() + random.random_range(TTL_MS) * 1_000_000);
        let op = Op::Put(When::Absent, value.clone());
        let id = log.with(|log| {
            let id = log.call(number, &name, op.clone());
            // Its expiry: it happens at any time from now on, or not at all.
            log.call(number, &name, Op::Delete(When::Always));
            id
        });
        let change = Change::Put(Value::from(value).expiring(Some(expires)));
        let update = Update { condition: Condition::Absent, change };
        let written = service.write(Write { at, update, consistency: Consistency::Quorum, timeout }).await;
        let written = written.map_or_else(|error| failed(&error), |told| outcome(&op, told));
        sometimes!(matches!(written, Outcome::Written(Some(_))), "a lease was taken");
        sometimes!(matches!(written, Outcome::ConditionFailed(Some(_))), "a lease was another client's");
        tell!("client {number}: {name}: {op} until {expires:?} -> {written}");
        log.with(|log| log.returns(id, written));
    }
}
