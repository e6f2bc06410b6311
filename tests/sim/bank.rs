//! Clients that move money between the accounts of a bank, several keys at once. A client that reads all accounts at one moment finds as
//! much as there was at first, which is nothing: what one has, others owe. Each transfer counts itself in the same step, so that
//! one which is lost, or made twice, shows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outrigger::api::Service;
use outrigger::api::command::{Address, Consistency, List, Scope, Write};
use outrigger::store::transaction::{Transaction, TransactionOutcome};
use outrigger::store::update::{Change, Condition, Row, Update, Verdict};
use outrigger::types::{Key, ShardId, Value};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::bugs::Bug;
use crate::clients::{Log, TIMEOUT_MS};
use crate::program::Handle;
use crate::serializable::{self, Access, Answered};
use crate::sometimes::sometimes;
use crate::story::{self, tell};

/// In so many worlds there is one.
pub(crate) const ONE_IN: u32 = 3;
const THINK_MS_MAX: u64 = 250;
const LIST_EVERY: Duration = Duration::from_millis(40);
const MOVED_MAX: i64 = 1_000;
/// The last one counts the transfers.
const KEYS: [&str; 4] = ["a", "b", "c", "transfers"];
const ACCOUNTS: usize = 3;

/// Transfers, all told.
#[derive(Debug, Clone, Default)]
pub(crate) struct Bank {
    pub(crate) is_open: bool,
    asked: i64,
    acknowledged: i64,
    /// Everything that was answered.
    history: Vec<Answered>,
}

fn shard() -> ShardId {
    ShardId::parse("bank", "one").expect("a shard")
}

fn key(place: usize) -> Key {
    Key::parse(KEYS[place]).expect("a key")
}

fn number(row: Option<&Row>) -> i64 {
    row.map_or(0, |row| String::from_utf8_lossy(row.value.as_bytes()).parse().expect("a number"))
}

/// Makes a transfer, or looks at all accounts, for as long as its node runs.
pub(crate) async fn run(number: u32, service: Arc<Service>, log: Log, mut random: StdRng) {
    let mut seen = None;
    loop {
        sleep(Duration::from_millis(random.random_range(0..=THINK_MS_MAX))).await;
        if log.with(|log| log.quiet) {
            continue;
        }
        let timeout = Some(Duration::from_millis(random.random_range(TIMEOUT_MS)));
        let from = random.random_range(0..ACCOUNTS);
        let (to, amount) = ((from + random.random_range(1..ACCOUNTS)) % ACCOUNTS, random.random_range(1..=MOVED_MAX));
        match (random.random_range(0..3), seen.take()) {
            (0, _) => seen = look(number, &service, &log, timeout).await,
            // Two accounts are exchanged, if they are still what they were.
            (1, Some(rows)) => {
                let rows: Vec<Option<Row>> = rows;
                let still = |place: usize| match &rows[place] {
                    Some(row) => (key(place), Condition::UpdIs(row.upd)),
                    None => (key(place), Condition::Absent),
                };
                let gets = |place: usize, other: usize| {
                    let value = self::number(rows[other].as_ref()).to_string();
                    (key(place), Change::Put(Value::from(value.into_bytes())))
                };
                let (when, then) = (vec![still(from), still(to)], vec![gets(from, to), gets(to, from)]);
                make(number, &service, &log, Transaction { when, then, ..Transaction::default() }, timeout).await;
            }
            _ => {
                let mut then = vec![(key(from), Change::Add(-amount)), (key(to), Change::Add(amount))];
                // A bundle of all accounts would make up for every one that a node has missed.
                then.extend((amount % 2 == 0).then(|| (key(ACCOUNTS - from - to), Change::Read)));
                make(number, &service, &log, Transaction { then, ..Transaction::default() }, timeout).await;
            }
        }
    }
}

/// Adds up the node's own copy again and again, also while it catches up.
pub(crate) async fn list(service: Arc<Service>, log: Log) {
    loop {
        sleep(LIST_EVERY).await;
        if log.with(|log| log.quiet) {
            continue;
        }
        let all = List { scope: Scope::Shard(shard()), prefix: String::new(), after: None, limit: 9, keys_only: false };
        let Ok(listed) = service.list(all).await else { continue };
        let of = |place| {
            let (_, item) = listed.items.iter().find(|(_, item)| item.key == key(place))?;
            Some(Row { value: item.value.clone()?, upd: item.upd })
        };
        let numbers: Vec<i64> = (0..KEYS.len()).map(|place| number(of(place).as_ref())).collect();
        hold("a list", &numbers, 0, log.with(|log| log.bank.asked));
    }
}

async fn make(client: u32, service: &Service, log: &Log, mut transfer: Transaction, timeout: Option<Duration>) {
    transfer.then.push((key(ACCOUNTS), Change::Add(1)));
    let bug = log.with(|log| {
        log.bank.asked += 1;
        log.bug
    });
    if bug == Some(Bug::SplitTransfers) {
        for (key, change) in transfer.then {
            let (at, update) = (Address { shard: shard(), key }, Update::always(change));
            let _ = service.write(Write { at, update, consistency: Consistency::Quorum, timeout }).await;
        }
        return;
    }
    let made = transact(service, log, transfer, timeout).await;
    tell!("client {client}: a transfer -> {:?}", made.as_ref().map(|made| made.succeeded));
    sometimes!(matches!(&made, Some(made) if made.succeeded), "a transfer was made");
    sometimes!(matches!(&made, Some(made) if !made.succeeded), "an account had changed before it was exchanged");
    if made.is_some_and(|made| made.succeeded && made.outcomes[0].verdict == Verdict::Written) {
        log.with(|log| log.bank.acknowledged += 1);
    }
}

/// Reads all accounts at one moment.
async fn look(client: u32, service: &Service, log: &Log, timeout: Option<Duration>) -> Option<Vec<Option<Row>>> {
    let (acknowledged, all) = (log.with(|log| log.bank.acknowledged), Transaction::read((0..KEYS.len()).map(key)));
    let read = transact(service, log, all, timeout).await?;
    let rows: Vec<_> = read.outcomes.into_iter().map(|outcome| outcome.before).collect();
    let numbers: Vec<i64> = rows.iter().map(|row| number(row.as_ref())).collect();
    tell!("client {client}: the accounts are {numbers:?}");
    hold("one transaction", &numbers, acknowledged, log.with(|log| log.bank.asked));
    Some(rows)
}

/// Asks for it, and writes down what was answered.
async fn transact(
    service: &Service,
    log: &Log,
    transaction: Transaction,
    timeout: Option<Duration>,
) -> Option<TransactionOutcome> {
    let called_ns = log.with(|log| log.tick());
    let read_before = match log.with(|log| log.bug) {
        Some(Bug::ReadsBeside) => {
            let read = transaction.then.iter().map(|(key, _)| key.clone());
            Some(service.transact(&shard(), Transaction::read(read), timeout).await.ok()?)
        }
        _ => None,
    };
    let changes = transaction.then.clone();
    let transacted = service.transact(&shard(), transaction, timeout).await.ok()?;
    let mut keys = BTreeMap::new();
    for (place, ((key, change), outcome)) in changes.iter().zip(&transacted.outcomes).enumerate() {
        let found =
            read_before.as_ref().filter(|_| *change == Change::Read).map_or(outcome, |read| &read.outcomes[place]);
        let version = |row: &Option<Row>| row.as_ref().map_or(0, |row| row.upd.0);
        let wrote = (outcome.verdict == Verdict::Written).then(|| version(&outcome.after));
        keys.insert(key.to_string(), Access { read: version(&found.before), wrote });
    }
    log.with(|log| {
        let returned_ns = log.tick();
        log.bank.history.push(Answered { called_ns, returned_ns, keys });
    });
    Some(transacted)
}

fn hold(whose: &str, numbers: &[i64], acknowledged: i64, asked: i64) {
    let (accounts, transfers) = (&numbers[..ACCOUNTS], numbers[ACCOUNTS]);
    assert_eq!(accounts.iter().sum::<i64>(), 0, "in {whose} money appeared or vanished: {accounts:?}");
    assert!(
        (acknowledged..=asked).contains(&transfers),
        "in {whose} there are {transfers} transfers, of {acknowledged} acknowledged and {asked} asked for"
    );
}

/// At the end every node's own copy is whole, and there was one order of all transactions.
pub(crate) fn close(nodes: &BTreeMap<String, Handle>, bank: &Bank) {
    if let Err(why) = serializable::check(&bank.history) {
        story::fail(why);
    }
    for (name, handle) in nodes.iter().filter(|(_, handle)| bank.is_open && handle.holds(&shard())) {
        if !handle.manager.exists(&shard()) {
            continue;
        }
        let open = handle.manager.open(&shard()).expect("the bank's file");
        let rows = (0..KEYS.len()).map(|place| open.read(&key(place)).expect("a row"));
        let numbers: Vec<i64> = rows.map(|row| number(row.as_ref())).collect();
        hold(name, &numbers, bank.acknowledged, bank.asked);
    }
}
