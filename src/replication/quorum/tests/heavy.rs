//! Tests of transactions on large values. A transaction's bundle also holds the values that it only reads, so it can be huge.

use futures_util::future::join_all;

use super::*;
use crate::replication::register::Bundle;
use crate::types::Slot;

fn megabyte() -> Value {
    vec![7; 1 << 20].into()
}

fn large_keys(count: usize) -> impl Iterator<Item = Key> {
    (0..count).map(|n| key(&format!("large{n:03}")))
}

impl Cluster {
    /// A cluster whose node `a` is gone. Before that, the nodes with the indexes `accepted_by` accepted its transaction, which read
    /// this many keys of one megabyte each and set `written` to 1.
    async fn with_abandoned_bundle(network: Arc<Network>, megabytes: usize, accepted_by: &[usize]) -> Self {
        let mut cluster = Self::start_on(network).await;
        cluster.stop_all().await;
        // Write the journals of b and c by hand: the large rows as chosen one tick earlier, and the bundle as an undecided vote.
        let ballot = Ballot::at(now(), Slot::default());
        let before = Ballot(ballot.0 - Ballot::TICK);
        let row = record(before, megabyte());
        let read = large_keys(megabytes).map(|key| (key, Record { ballot, ..row.clone() }));
        let written = (key("written"), record(ballot, "1"));
        let bundle = Bundle { shard: shard(), id: ballot, ballot, records: read.chain([written]).collect() };
        for n in 1..NAMES.len() {
            let rows = large_keys(megabytes).map(|key| Entry::Chosen(Address { shard: shard(), key }, row.clone()));
            let vote = accepted_by.contains(&n).then(|| Entry::Bundled(bundle.clone()));
            let entries: Vec<_> = rows.chain(vote).chain([Entry::Ceiling(ballot)]).collect();
            journal_at(cluster.dirs[n].path()).append(&entries, Lsn(1)).unwrap();
            cluster.start_node(n).await;
        }
        cluster
    }

    /// Checks that the abandoned transaction is completed: the two remaining nodes retry writes of its keys until they succeed, and its own
    /// write is then visible.
    async fn assert_bundle_completed(&self) {
        let write = async |(node, key): (&Node, Key)| {
            let timeout = Some(Duration::from_secs(2));
            let proposal = Proposal { shard: shard(), key, update: Update::put("new".into()), timeout };
            let is_written = async || matches!(node.replicator.propose(proposal.clone()).await, Decision::Accept(_));
            wait_until("a key of the transaction is written", is_written).await;
        };
        join_all(self.nodes[1..].iter().cycle().zip(large_keys(4)).map(write)).await;
        let written = self.nodes[2].update_ok("written", Update::read()).await.after;
        assert_eq!(written.map(|row| row.value), Some("1".into()), "it was chosen");
    }
}

/// A promise has to report the undecided bundle, but one of 40 MB does not fit into a single message. Regression: the bundle was never
/// reported, so its keys were blocked forever.
#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_bundle_is_completed_though_no_message_holds_its_promise() {
    Cluster::with_abandoned_bundle(Network::new(), 40, &[1, 2]).await.assert_bundle_completed().await;
}

/// At 4 MB/s each transfer of the bundle outlasts a round's usual timeout, while waiting clients compete with higher ballots.
#[tokio::test(start_paused = true)]
async fn a_heavy_bundle_is_completed_on_a_slow_link() {
    struct Slow;

    impl NetworkModel for Slow {
        fn message(&self, _: &NodeId, _: &NodeId, _: Lane, bytes: usize) -> MessageOutcome {
            MessageOutcome::Arrives(Duration::from_secs_f64(bytes as f64 / 4e6))
        }
    }
    Cluster::with_abandoned_bundle(Network::with_model(Arc::new(Slow)), 4, &[2]).await.assert_bundle_completed().await;
}

#[tokio::test(start_paused = true)]
async fn values_that_a_transaction_reads_count_toward_its_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::ready_alone(dir.path()).await;
    // A bundle may have 72 MiB (75,497,472 bytes), so reading 73 values of 1 MiB is too much.
    for key in large_keys(73) {
        node.update_ok(key.as_str(), Update::put(megabyte())).await;
    }
    let mut reads = Transaction::read(large_keys(73));
    reads.then.push((key("written"), Change::Put("1".into())));
    let refused = node.transact(reads, TEST_TIMEOUT).await;
    assert!(matches!(&refused, Decision::Reject(Rejection::Refused(why)) if why.contains("at most 75497472 bytes")));
    assert_eq!(node.update_ok("written", Update::read()).await.after, None);
    // What it deletes is not in its bundle.
    let deletes =
        Transaction { then: large_keys(73).map(|key| (key, Change::Del)).collect(), ..Transaction::default() };
    assert!(matches!(node.transact(deletes, TEST_TIMEOUT).await, Decision::Accept(_)));
}

/// A write of one key finishes before the Prepare of a thousand keys has even arrived. It must not starve those transactions.
#[tokio::test(start_paused = true)]
async fn large_transactions_of_all_nodes_get_through_beside_a_busy_key() {
    let cluster = Cluster::start_on(Network::with_model(Arc::new(Bandwidth { bytes_per_second: 1 << 20 }))).await;
    let adds =
        Transaction { then: large_keys(1_100).map(|key| (key, Change::Add(1))).collect(), ..Transaction::default() };
    let keep_busy = async |node: &Node| loop {
        node.update("large000", Update::always(Change::Add(1))).await;
    };
    tokio::select! {
        ended = join_all(cluster.nodes.iter().map(|node| node.transact(adds.clone(), TEST_TIMEOUT))) => {
            assert!(ended.iter().all(|decision| matches!(decision, Decision::Accept(_))));
        }
        _ = join_all(cluster.nodes.iter().map(keep_busy)) => {}
    }
    // Each of the three transactions has added 1, exactly once.
    assert_eq!(cluster.nodes[0].update_ok("large999", Update::read()).await.after.unwrap().value, "3".into());
}
