//! Tests of multi-key transactions on complete drivers.
//!
//! `Cluster` and `Node` are in `mod.rs`. A cluster starts with three voters. `read_local` is a local read, `wait_for_value` waits until one
//! returns the value, and `update_ok` runs an update that must succeed. `isolate(n)` cuts voter `n` off from the others, and `rejoin(n)`
//! undoes that. `add_two_unconnected_observers` (`changes.rs`) adds two observers that are not connected to each other, and returns their indexes.

use super::*;
use crate::replication::quorum::DriverAccess;

impl Node {
    pub(super) async fn transact(&self, transaction: Transaction, timeout: Duration) -> Decision<TransactionOutcome> {
        self.replicator.transact(&shard(), transaction, Some(timeout)).await
    }

    /// Puts the value under both keys.
    pub(super) async fn put_both(
        &self,
        names: [&str; 2],
        value: &'static str,
        timeout: Duration,
    ) -> Decision<TransactionOutcome> {
        let then = names.map(|name| (key(name), Change::Put(value.into()))).to_vec();
        self.transact(Transaction { then, ..Transaction::default() }, timeout).await
    }

    /// The values of both keys, read in one transaction.
    async fn read_both(&self, names: [&str; 2]) -> [Option<Value>; 2] {
        let read = async {
            loop {
                match self.transact(Transaction::read(names.map(key)), TEST_TIMEOUT).await {
                    Decision::Accept(read) => break read.outcomes,
                    // After a cut is healed, both sides dial, and one of the two connections is closed again. For a moment there may be no
                    // quorum, so retry.
                    Decision::Reject(Rejection::NoQuorum(why)) if why.starts_with("in reach") => {
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                    other => panic!("{names:?} were not read: {other:?}"),
                }
            }
        };
        let outcomes = tokio::time::timeout(TEST_TIMEOUT, read).await.expect("read in time");
        [0, 1].map(|n| outcomes[n].before.as_ref().map(|row| row.value.clone()))
    }
}

#[tokio::test(start_paused = true)]
async fn a_transaction_is_everywhere_and_survives_a_restart() {
    let mut cluster = Cluster::start().await;
    let put = cluster.nodes[0].put_both(["k", "l"], "v", TEST_TIMEOUT).await;
    assert!(matches!(put, Decision::Accept(_)), "{put:?}");
    assert!(cluster.nodes[0].read_local("k").await.is_some() && cluster.nodes[0].read_local("l").await.is_some());
    for n in 0..NAMES.len() {
        cluster.restart(n).await;
    }
    for node in &cluster.nodes {
        node.wait_ready().await;
        node.wait_for_value("k", "v").await;
        node.wait_for_value("l", "v").await;
        assert_eq!(node.read_both(["k", "l"]).await, [(); 2].map(|()| Some("v".into())));
    }
}

/// The proposer is cut off at an arbitrary moment. The other nodes then commit its transaction completely or not at all.
#[tokio::test(start_paused = true)]
async fn a_transaction_whose_proposer_is_cut_off_is_all_or_nothing() {
    let cluster = Cluster::start_with_latency_ms(3).await;
    // Round `n` cuts the proposer off after `n` ms, on links with a latency of 3 ms.
    let mut unknown_outcomes = 0;
    for round in 0..24 {
        let names = [format!("k{round}"), format!("l{round}")];
        let names = names.each_ref().map(String::as_str);
        let (decision, ()) = tokio::join!(cluster.nodes[0].put_both(names, "v", Duration::from_millis(200)), async {
            tokio::time::sleep(Duration::from_millis(round)).await;
            cluster.isolate(0);
        });
        let is_committed = match decision {
            Decision::Accept(_) => Some(true),
            Decision::Reject(_) => Some(false),
            Decision::Timeout => None,
        };
        unknown_outcomes += u32::from(is_committed.is_none());
        // The majority sees both writes or neither, and agrees with the answer that the proposer gave, if any.
        let found = cluster.nodes[1].read_both(names).await;
        assert_eq!(found[0], found[1], "round {round}: both keys must be written, or neither");
        assert!(
            is_committed.is_none_or(|committed| committed == found[0].is_some()),
            "round {round}: {is_committed:?}, and {found:?}"
        );
        cluster.rejoin(0);
        cluster.nodes[0].wait_reachable(NAMES.len()).await;
        // The proposer's return does not change the outcome.
        assert_eq!(cluster.nodes[0].read_both(names).await, found, "round {round}: a later read must find the same");
    }
    // The test is only meaningful if the cut interrupted some transactions, but not all.
    assert!((1..24).contains(&unknown_outcomes), "{unknown_outcomes} outcomes were unknown");
}

#[tokio::test(start_paused = true)]
async fn observers_hear_of_each_other_s_transactions() {
    let mut cluster = Cluster::start().await;
    let (d, e) = cluster.add_two_unconnected_observers().await;
    // The voters must pass each commit on. If e learnt of them only by comparing rows, which takes seconds each time, the 20 transactions
    // would exceed the timeout.
    let propagated = tokio::time::timeout(TEST_TIMEOUT, async {
        for n in 0..20 {
            let names = [format!("k{n}"), format!("l{n}")];
            let put = cluster.nodes[d].put_both(names.each_ref().map(String::as_str), "w", TEST_TIMEOUT).await;
            assert!(matches!(put, Decision::Accept(_)), "{put:?}");
            cluster.nodes[e].wait_for_value(&names[0], "w").await;
            cluster.nodes[e].wait_for_value(&names[1], "w").await;
        }
    });
    propagated.await.expect("the commits must reach the other observer in time");
}

/// Regression: if the first key was in memory and the second only in a closed file, a replica gave no answer. Told that the bundle was
/// chosen, it recursed until its stack overflowed.
#[tokio::test(start_paused = true)]
async fn a_closed_file_is_opened_for_any_key_of_a_transaction() {
    let mut cluster = Cluster::start().await;
    cluster.add_two_unconnected_observers().await;
    cluster.nodes[0].update_ok("known", Update::put("v".into())).await;
    for node in &cluster.nodes[1..] {
        node.wait_for_value("known", "v").await;
        node.store.close_shard(&node.open_shard().await).await.unwrap();
    }
    let put = cluster.nodes[0].put_both(["known", "new"], "w", TEST_TIMEOUT).await;
    assert!(matches!(put, Decision::Accept(_)), "{put:?}");
    for node in &cluster.nodes {
        let is_there = async || {
            node.store
                .committed_row_without_opening(&shard(), &key("new"))
                .unwrap()
                .is_some_and(|new| new.row.is_some())
        };
        wait_until("it is everywhere", is_there).await;
    }
}

/// Regression: if a row other than the first could not be read, the client was answered, and the subscribers never heard of the write.
/// A later message could then overtake it.
#[tokio::test(start_paused = true)]
async fn subscribers_hear_of_a_transaction_whose_second_row_is_unreadable() {
    #[derive(Default)]
    struct Unstored(parking_lot::Mutex<Vec<Key>>);
    impl Subscriber for Unstored {
        fn on_commit(&self, frame: &Frame) {
            assert_ne!(frame.key, key("l"), "the row was to be unreadable");
        }

        fn on_commit_without_copy(&self, frames: &[Frame]) {
            self.0.lock().extend(frames.iter().map(|frame| frame.key.clone()));
        }
    }
    let cluster = Cluster::start_with_latency_ms(50).await;
    let (proposer, unstored) = (&cluster.nodes[0], Arc::new(Unstored::default()));
    // The first transaction tells how long one takes in simulated time.
    let began = proposer.clock.monotonic();
    assert!(matches!(proposer.put_both(["i", "j"], "v", TEST_TIMEOUT).await, Decision::Accept(_)));
    let until_last_votes_leave = proposer.clock.monotonic().saturating_sub(began + Duration::from_millis(50));
    cluster.put_everywhere("k", "v").await;
    cluster.put_everywhere("l", "v").await;
    proposer.open_shard().await.checkpoint().await.unwrap();
    proposer.replicator.subscribe(unstored.clone());
    let (decision, ()) = tokio::join!(proposer.put_both(["k", "l"], "w", TEST_TIMEOUT), async {
        tokio::time::sleep(until_last_votes_leave).await;
        let file = rusqlite::Connection::open(proposer.store.shard_path(&shard())).unwrap();
        assert_eq!(file.execute("REPLACE INTO outrigger_ballot VALUES ('l', 'garbage')", []), Ok(1));
        proposer.store.forget_cached(&shard());
    });
    assert!(matches!(decision, Decision::Accept(_)), "{decision:?}");
    assert_eq!(*unstored.0.lock(), [key("k"), key("l")]);
}

/// Regression: messages learnt of a commit after the store, so their senders had to block a thread until the commit was over.
#[tokio::test(start_paused = true)]
async fn the_first_subscriber_hears_of_a_transaction_before_the_store_shows_it() {
    struct Probe(Arc<Store>, parking_lot::Mutex<Vec<bool>>);
    impl Subscriber for Probe {
        fn on_commit(&self, frame: &Frame) {
            let stored = self.0.committed_row_without_opening(&frame.shard, &frame.key).unwrap();
            self.1.lock().push(stored.unwrap().row.is_some());
        }
    }
    let cluster = Cluster::start().await;
    let node = &cluster.nodes[0];
    let [first, last] = [(); 2].map(|()| Arc::new(Probe(Arc::clone(&node.store), parking_lot::Mutex::default())));
    node.replicator.subscribe(last.clone());
    node.replicator.subscribe_first(first.clone());
    let decision = node.put_both(["k", "l"], "w", TEST_TIMEOUT).await;
    assert!(matches!(decision, Decision::Accept(_)), "{decision:?}");
    assert_eq!((first.1.lock().clone(), last.1.lock().clone()), (vec![false; 2], vec![true; 2]));
}
