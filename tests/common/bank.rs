//! A bank in one shard: money is moved between random accounts on all nodes at once, and a client that adds the accounts up, at whatever
//! moment, finds as much as there was at first.
//!
//! Each transfer leaves a receipt in the same transaction, so the accounts can be worked out anew: a transfer that was lost, made by
//! half or made twice shows in the end.

#![allow(dead_code, reason = "each test file uses a part of it")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use outrigger::client::{Client, Condition, Consistency, Error, Operation, Written};
use tokio::task::JoinHandle;

const ACCOUNTS: usize = 20;
const AT_FIRST: i64 = 1_000;
/// How long anything may take before it counts as lost.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);
/// What a client waits that was refused, as its node may be dead; and between two sums.
const PAUSE: Duration = Duration::from_millis(10);

/// The accounts and receipts of one moment.
type Rows = BTreeMap<String, String>;

/// Clients of all nodes, which go on until the bank is closed.
pub(crate) struct Bank {
    sockets: Vec<PathBuf>,
    work: Arc<Work>,
    writers: Vec<JoinHandle<Ledger>>,
    readers: Vec<JoinHandle<usize>>,
}

#[derive(Default)]
struct Work {
    is_over: AtomicBool,
    /// Transfers that were acknowledged.
    done: AtomicUsize,
}

/// What one writer was told of its transfers, by their receipts.
#[derive(Default)]
struct Ledger {
    acknowledged: Vec<String>,
    refused: Vec<String>,
}

fn account(number: usize) -> String {
    format!("account/{number:02}")
}

fn number(text: &[u8]) -> i64 {
    std::str::from_utf8(text).unwrap().parse().unwrap()
}

fn client(socket: &Path) -> Client {
    Client::builder(socket).build()
}

fn local_reader(socket: &Path) -> Client {
    Client::builder(socket).consistency(Consistency::Local).build()
}

/// Moves money from one account to another, again and again.
async fn write(client: Client, writer: usize, work: Arc<Work>) -> Ledger {
    let (mut ledger, mut chance) = (Ledger::default(), writer as u64 + 1);
    // Knuth's MMIX: the higher bits are random enough.
    let mut below = |max: usize| {
        chance = chance.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (chance >> 33) as usize % max
    };
    for transfer in 0.. {
        if work.is_over.load(Ordering::Relaxed) {
            break;
        }
        let from = below(ACCOUNTS);
        let (from, to) = (account(from), account((from + 1 + below(ACCOUNTS - 1)) % ACCOUNTS));
        let Ok(found) = client.snapshot([&from, &to]).await else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let [has, gets] = [0, 1].map(|n| number(&found[n].as_ref().unwrap().value));
        let amount = has.min(below(100) as i64);
        let receipt = format!("receipt/{writer}/{transfer}");
        let moved = client
            .transaction()
            .when(&from, Condition::still(found[0].as_ref()))
            .when(&to, Condition::still(found[1].as_ref()))
            .then(Operation::put(&from, (has - amount).to_string()))
            .then(Operation::put(&to, (gets + amount).to_string()))
            .then(Operation::put(&receipt, format!("{from} {to} {amount}")))
            .send()
            .await;
        match moved {
            Ok(moved) if moved.succeeded => {
                work.done.fetch_add(1, Ordering::Relaxed);
                ledger.acknowledged.push(receipt);
            }
            Ok(_) => ledger.refused.push(receipt),
            Err(error) => {
                let is_refused = match &error {
                    Error::NotReachable { .. } => true,
                    Error::Problem(problem) => problem.written == Some(Written::No),
                    _ => false,
                };
                assert!(error.is_unavailable(), "{error}");
                if is_refused {
                    ledger.refused.push(receipt);
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
    ledger
}

/// Adds all accounts up, in one transaction; returns how often it could.
async fn read(client: Client, work: Arc<Work>) -> usize {
    let mut sums = 0;
    while !work.is_over.load(Ordering::Relaxed) {
        let seen = client.snapshot((0..ACCOUNTS).map(account)).await;
        if let Ok(seen) = seen {
            let sum: i64 = seen.iter().map(|found| number(&found.as_ref().unwrap().value)).sum();
            assert_eq!(sum, ACCOUNTS as i64 * AT_FIRST, "in one transaction: {seen:?}");
            sums += 1;
        }
        tokio::time::sleep(PAUSE).await;
    }
    sums
}

/// The same in lists of the node's own copy, whatever the node is going through.
async fn list(client: Client, work: Arc<Work>) -> usize {
    let mut sums = 0;
    while !work.is_over.load(Ordering::Relaxed) {
        let listed = rows(&client, "account/").await;
        // Before they were opened there are none.
        if let Some(listed) = listed.ok().filter(|listed| !listed.is_empty()) {
            let sum: i64 = listed.values().map(|value| number(value.as_bytes())).sum();
            assert_eq!((listed.len(), sum), (ACCOUNTS, ACCOUNTS as i64 * AT_FIRST), "in a list: {listed:?}");
            sums += 1;
        }
        // Lists wait for no other node, and would take the processor from the transfers.
        tokio::time::sleep(4 * PAUSE).await;
    }
    sums
}

/// This node's copy, as it is at one moment.
async fn rows(client: &Client, prefix: &str) -> Result<Rows, Error> {
    let (mut listing, mut rows) = (client.list(prefix, false).await?, Rows::new());
    while let Some(item) = listing.next().await? {
        rows.insert(item.key, String::from_utf8(item.value.unwrap().to_vec()).unwrap());
    }
    Ok(rows)
}

/// The accounts as they have to be by the receipts, which have to be there at the same moment.
fn by_receipts(rows: &Rows) -> BTreeMap<String, i64> {
    let mut accounts: BTreeMap<_, _> = (0..ACCOUNTS).map(|n| (account(n), AT_FIRST)).collect();
    for (_, receipt) in rows.iter().filter(|(key, _)| key.starts_with("receipt/")) {
        let [from, to, amount] = receipt.split(' ').collect::<Vec<_>>()[..] else { panic!("{receipt:?}") };
        *accounts.get_mut(from).unwrap() -= number(amount.as_bytes());
        *accounts.get_mut(to).unwrap() += number(amount.as_bytes());
    }
    accounts
}

fn accounts(rows: &Rows) -> BTreeMap<String, i64> {
    let accounts = rows.iter().filter(|(key, _)| key.starts_with("account/"));
    accounts.map(|(key, value)| (key.clone(), number(value.as_bytes()))).collect()
}

impl Bank {
    /// Opens all accounts through the first node, then has two clients of each write and two read.
    pub(crate) async fn open(sockets: Vec<PathBuf>) -> Self {
        let first = client(&sockets[0]);
        let opened = (0..ACCOUNTS)
            .fold(first.transaction(), |all, n| all.then(Operation::put(account(n), AT_FIRST.to_string())));
        assert!(opened.send().await.unwrap().succeeded);
        let work = Arc::<Work>::default();
        let (mut writers, mut readers) = (Vec::new(), Vec::new());
        for socket in &sockets {
            readers.push(tokio::spawn(read(client(socket), Arc::clone(&work))));
            readers.push(tokio::spawn(list(local_reader(socket), Arc::clone(&work))));
            for _ in 0..2 {
                writers.push(tokio::spawn(write(client(socket), writers.len(), Arc::clone(&work))));
            }
        }
        Self { sockets, work, writers, readers }
    }

    /// Waits for so many further transfers.
    pub(crate) async fn goes_on(&self, transfers: usize) {
        let until = self.work.done.load(Ordering::Relaxed) + transfers;
        let waited = tokio::time::timeout(TEST_TIMEOUT, async {
            while self.work.done.load(Ordering::Relaxed) < until {
                let has_ended = self.readers.iter().any(JoinHandle::is_finished);
                assert!(
                    !has_ended && !self.writers.iter().any(JoinHandle::is_finished),
                    "a client found something wrong"
                );
                tokio::time::sleep(PAUSE).await;
            }
        });
        assert!(waited.await.is_ok(), "no more is transferred");
    }

    /// Ends it, and holds what each node has against what its clients were told.
    pub(crate) async fn close(self) {
        self.work.is_over.store(true, Ordering::Relaxed);
        for reader in self.readers {
            assert!(reader.await.unwrap() > 0, "a reader never read anything");
        }
        let (mut acknowledged, mut refused) = (Vec::new(), Vec::new());
        for writer in self.writers {
            let ledger = writer.await.unwrap();
            acknowledged.extend(ledger.acknowledged);
            refused.extend(ledger.refused);
        }
        for socket in &self.sockets {
            let client = local_reader(socket);
            let caught_up = tokio::time::timeout(TEST_TIMEOUT, async {
                loop {
                    let rows = rows(&client, "").await.unwrap_or_default();
                    if acknowledged.iter().all(|receipt| rows.contains_key(receipt)) {
                        break rows;
                    }
                    tokio::time::sleep(PAUSE).await;
                }
            });
            let rows =
                caught_up.await.unwrap_or_else(|_| panic!("{}: an acknowledged transfer is lost", socket.display()));
            assert_eq!(accounts(&rows), by_receipts(&rows), "{}: not as the receipts say", socket.display());
            let made = refused.iter().find(|receipt| rows.contains_key(*receipt));
            assert_eq!(made, None, "{}: this was refused, and made", socket.display());
        }
    }
}

/// A check that cannot fail checks nothing.
#[test]
fn half_a_transfer_is_noticed() {
    let mut rows: Rows = (0..ACCOUNTS).map(|n| (account(n), AT_FIRST.to_string())).collect();
    assert_eq!(accounts(&rows), by_receipts(&rows));
    rows.insert("receipt/0/0".to_owned(), format!("{} {} 7", account(0), account(1)));
    rows.insert(account(0), "993".to_owned());
    assert_ne!(accounts(&rows), by_receipts(&rows));
    rows.insert(account(1), "1007".to_owned());
    assert_eq!(accounts(&rows), by_receipts(&rows));
}
