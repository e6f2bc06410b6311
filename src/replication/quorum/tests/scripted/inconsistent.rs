//! Tests of a node that learns of transactions out of order, or of their rows one by one (rule 17 of docs/protocol.md). While its copy
//! may hold only part of a transaction it is *inconsistent*, and lists, watches and backups must not use it.
//!
//! Node `a` is real, and the test scripts its peers `b` (slot 1) and `c` (slot 2). `RealNode::start` takes the configuration, here that of
//! epoch 1 (`epoch_one()`), and the entries that the node's journal begins with.

use super::*;
use crate::replication::register::{Bundle, BundleBody, BundleMessage};
use crate::store::{self, PageQuery};
use crate::types::{Flaw, RoundKind};

/// Two transactions of `b`: the first writes `k` and `l`, the second `l` and `m`. The lineage of the second `l` (the ballots that it builds
/// on) names the first transaction. That is how a node can tell that it has missed one.
fn two_transactions() -> [Bundle; 2] {
    let mut clock = HybridClock::new(Slot::new(1).unwrap(), Duration::MAX, Ballot::ZERO);
    let [one, two] = [(); 2].map(|()| clock.issue_for(RoundKind::Bundle, now()));
    let part = |name, ballot, lineage: &[Ballot]| {
        let lineage = wire::decode(&wire::encode(&lineage).unwrap()).unwrap();
        (key(name), Record { lineage, ..record(ballot, "v") })
    };
    let bundle = |ballot, records| Bundle { shard: shard(), id: ballot, ballot, records };
    [
        bundle(one, vec![part("k", one, &[Ballot::ZERO]), part("l", one, &[Ballot::ZERO])]),
        bundle(two, vec![part("l", two, &[one, Ballot::ZERO]), part("m", two, &[Ballot::ZERO])]),
    ]
}

impl ScriptedPeer {
    /// Connects as `b`, which fails every call, so that the real node cannot repair its copy from it.
    async fn join_failing_calls(real: &RealNode) -> Self {
        Self::join_as(real, 1, PeerScript { fails_calls: true, ..PeerScript::default() }).await
    }

    /// Announces the bundle to the real node as chosen.
    fn announce(&self, bundle: &Bundle) {
        let bundles = vec![BundleMessage { shard: shard(), body: BundleBody::Chosen(bundle.clone()) }];
        let batch = encode_batch(self.epoch, now(), bundles.into_iter().map(PeerMessage::Bundle));
        self.transport.send(&node("a"), batch).unwrap();
    }
}

impl RealNode {
    /// The listed keys joined into one string, or `None` if the copy is inconsistent.
    async fn listed(&self) -> Option<String> {
        match self.node.open_shard().await.page(&PageQuery::prefix("")) {
            Ok(page) => Some(page.items.iter().map(|item| item.key.as_str()).collect()),
            Err(store::Error::Rejected(why)) if why == Rejection::inconsistent(&shard()) => None,
            Err(other) => panic!("{other}"),
        }
    }

    async fn restart(self) -> Self {
        self.node.stop().await;
        Self::start_on(self.dir, self.membership, NodeOptions::default()).await
    }
}

/// Regression: a node that had been paused took in the later transaction first, and its lists showed half of the earlier one.
#[tokio::test(start_paused = true)]
async fn no_list_backup_or_watch_shows_a_transaction_before_the_one_it_builds_on() {
    let (real, [one, two]) = (RealNode::start(epoch_one(), Vec::new()).await, two_transactions());
    let watch = real.node.watch("");
    let b = ScriptedPeer::join_failing_calls(&real).await;
    // With only the second transaction, lists and backups (`copy`) fail, and watches get nothing. `salvage`, which copies whatever is
    // there, reports the gap as `Torn`. The arguments of `take` are just limits on events and bytes.
    b.announce(&two);
    real.node.wait_for_value("m", "v").await;
    assert_eq!(real.listed().await, None);
    assert!(real.node.open_shard().await.copy(&|| true).is_err());
    assert_eq!(real.node.store.shard(&shard()).salvage(false, &|| true).unwrap().1, Some(Flaw::Torn));
    assert_eq!(watch.take(9, 999).unwrap().events, []);
    // The first transaction closes the gap. The watch then gets an event for each of the three keys.
    b.announce(&one);
    tokio::time::timeout(TEST_TIMEOUT, watch.changed()).await.unwrap();
    assert_eq!(watch.take(9, 999).unwrap().events.len(), 3);
    assert_eq!(real.listed().await.unwrap(), "klm");
    // The repair is recorded on disk, so the copy is still consistent after a restart.
    assert_eq!(real.restart().await.listed().await.unwrap(), "klm", "the repair must survive a restart");
}

#[tokio::test(start_paused = true)]
async fn a_copy_stays_inconsistent_across_a_restart_until_fetched_from_a_majority() {
    let (real, [one, _]) = (RealNode::start(epoch_one(), Vec::new()).await, two_transactions());
    let b = ScriptedPeer::join_failing_calls(&real).await;
    // Only one row of the transaction arrives. Its ballot shows that it is part of a bundle.
    b.send(address_of("k"), Body::Chosen { record: record(one.ballot, "v") });
    real.node.wait_for_value("k", "v").await;
    let real = real.restart().await;
    assert_eq!(real.listed().await, None);
    // `c` has the complete transaction, and forms a majority with the real node.
    let _c = ScriptedPeer::join_as(&real, C, PeerScript { rows: one.records, ..PeerScript::default() }).await;
    real.node.store.wait_for_repair(&shard(), TEST_TIMEOUT).await.unwrap();
    assert_eq!(real.listed().await.unwrap(), "kl");
}

/// Regression: if the node had an undecided vote with a higher ballot on one key of a transaction, that key's row was left out.
#[tokio::test(start_paused = true)]
async fn a_later_vote_hides_no_part_of_a_transaction() {
    let ([one, _], real) = (two_transactions(), RealNode::start(epoch_one(), Vec::new()).await);
    let mut b = ScriptedPeer::join_failing_calls(&real).await;
    b.obtain_vote("l", "later").await;
    b.announce(&one);
    real.node.wait_for_value("k", "v").await;
    assert_eq!(real.listed().await.unwrap(), "kl");
}

#[tokio::test(start_paused = true)]
async fn a_part_that_a_crash_left_in_the_file_is_in_no_backup() {
    let [one, _] = two_transactions();
    // The journal has a vote for the whole bundle, but only the record of `k` as chosen. A backup (`copy`) must fail.
    let part = Entry::Chosen(address_of("k"), one.records[0].1.clone());
    let real = RealNode::start(epoch_one(), vec![Entry::Bundled(one), part]).await;
    assert!(real.node.open_shard().await.copy(&|| true).is_err());
}
