//! Tests of what local reads may show, at moments that a whole cluster passes too quickly.

use futures_util::FutureExt;

use super::*;
use crate::replication::register::Vote;
use crate::store::Subscriber;

impl ScriptedPeer {
    /// Answers the real node's next `Prepare` of `k` with `vote`.
    pub(super) async fn promise(&mut self, vote: Vote) {
        let is_prepare = |message: &Message| match message.body {
            Body::Prepare { ballot, .. } if message.address == address_of("k") => Some(ballot),
            _ => None,
        };
        let ballot = self.receive("a Prepare", is_prepare).await;
        self.send(address_of("k"), Body::Promised { ballot, vote });
    }

    async fn accept_next(&mut self) {
        let is_accept = |message: &Message| {
            if let Body::Accept { record, .. } = &message.body { Some(record.ballot) } else { None }
        };
        let ballot = self.receive("an Accept", is_accept).await;
        self.send(address_of("k"), Body::Accepted { ballot, granted: false });
    }
}

/// What an observer has compared does not cover the shards that it gets with a vote.
#[tokio::test(start_paused = true)]
async fn a_node_that_gains_a_vote_reads_locally_only_after_a_new_comparison() {
    let after = |membership: &Membership, change| membership.begin(&change).unwrap().unwrap().finish().unwrap();
    let as_observer = after(&epoch_one(), VoterChange::Remove(node("a")));
    let real = RealNode::start(as_observer.clone(), Vec::new()).await;
    let script = PeerScript { rows: vec![(key("k"), record(old_ballot(1), "v"))], ..PeerScript::default() };
    let (mut b, c) =
        (ScriptedPeer::join_as(&real, B, script.clone()).await, ScriptedPeer::join_as(&real, C, script).await);
    real.node.wait_ready().await;
    [&b, &c].iter().for_each(|peer| peer.behavior.is_slow.store(true, Ordering::SeqCst));
    b.install_config(&real, &after(&as_observer, VoterChange::Add(node("a")))).await;
    b.let_node_run().await;
    assert!(!real.node.replicator.holds_every_shard());
    [&b, &c].iter().for_each(|peer| peer.behavior.is_slow.store(false, Ordering::SeqCst));
    wait_until("caught up", async || real.node.replicator.holds_every_shard()).await;
    assert!(real.node.stored("k").await.is_some());
}

/// A comparison's report may still be in the driver's queue when another has replaced it.
#[tokio::test(start_paused = true)]
async fn an_abandoned_comparison_does_not_count() {
    let real = RealNode::start(epoch_one(), Vec::new()).await;
    let b = ScriptedPeer::join_as(&real, B, PeerScript { is_slow: true, ..PeerScript::default() }).await;
    real.node.wait_reachable(2).await;
    let report = Input::CaughtUp { peer: B, task: tokio::spawn(async {}).id(), rows: 0 };
    assert!(real.node.replicator.inputs.send(report).await.is_ok());
    b.let_node_run().await;
    assert!(real.node.replicator.status().peers.iter().all(|peer| !peer.caught_up));
    b.behavior.is_slow.store(false, Ordering::SeqCst);
    real.node.wait_ready().await;
}

/// The clock is paused, so this ends only once all other tasks are idle.
async fn until_idle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

struct OnCommit<F>(F);

impl<F: Fn(&Frame) + Send + Sync + 'static> Subscriber for OnCommit<F> {
    fn on_commit(&self, frame: &Frame) {
        self.0(frame);
    }
}

/// The peers choose the node's write while its disk still holds up an older record of the key.
#[tokio::test(start_paused = true)]
async fn a_write_is_not_acknowledged_by_the_commit_of_an_older_record() {
    let (real, disk) = RealNode::start_with_disk(Vec::new()).await;
    let (mut b, mut c) = (ScriptedPeer::join(&real, B).await, ScriptedPeer::join(&real, C).await);
    real.node.wait_reachable(3).await;
    let older = record(old_ballot(1), "older");
    let (replicator, proposal) =
        (real.node.replicator.clone(), Proposal { shard: shard(), key: key("k"), update: put("own"), timeout: None });
    let write = async move { matches!(replicator.propose(proposal).await, Decision::Accept(_)) }.boxed().shared();
    assert_eq!(write.clone().now_or_never(), None);
    let (answers, answers_at_commits) = std::sync::mpsc::channel();
    let polled = write.clone();
    real.node
        .replicator
        .subscribe(Arc::new(OnCommit(move |_: &Frame| _ = answers.send(polled.clone().now_or_never()))));
    b.let_node_run().await;
    let stall = disk.hold_syncs();
    b.send(address_of("k"), Body::Chosen { record: older.clone() });
    let Record { ballot, upd, op, lineage } = older;
    let vote = Vote::Record { ballot, upd, op: Some(op), lineage, chosen: true };
    tokio::join!(b.promise(vote.clone()), c.promise(vote));
    tokio::join!(b.accept_next(), c.accept_next());
    until_idle().await;
    assert!(answers_at_commits.try_recv().is_err(), "both records wait for the disk");
    drop(stall);
    assert!(write.await);
    real.node.wait_for_value("k", "own").await;
    assert_eq!(Vec::from_iter(answers_at_commits.try_iter()), [None, None]);
}

#[tokio::test(start_paused = true)]
async fn a_local_write_gives_way_to_a_record_that_was_chosen_while_it_waited_for_the_disk() {
    let (real, disk) = RealNode::start_with_disk(Vec::new()).await;
    let b = ScriptedPeer::join(&real, B).await;
    real.node.wait_ready().await;
    let (copy, k, stall) = (real.node.open_shard().await, key("k"), disk.hold_syncs());
    let (written, ()) = tokio::join!(copy.write_local(&k, put("own"), None), async {
        until_idle().await;
        b.send(address_of("k"), Body::Chosen { record: record(Ballot::at(now() + 2_000_000_000, b.slot), "chosen") });
        until_idle().await;
        drop(stall);
    });
    written.unwrap();
    real.node.wait_for_status("the write is superseded", |status| status.outbox.counts.superseded == 1).await;
    assert_eq!(copy.read(&k).unwrap().unwrap().value, Value::from("chosen"));
}

#[tokio::test(start_paused = true)]
async fn a_local_write_gives_way_to_a_deletion_whose_tombstone_is_gone() {
    let write = LocalWrite { upd: old_ballot(1), op: Op::Put(Value::from("own")) };
    let real = RealNode::start(epoch_one(), vec![Entry::Local(address_of("k"), write)]).await;
    real.node.wait_for_value("k", "own").await;
    let mut b = ScriptedPeer::join(&real, B).await;
    b.promise(Vote::Absent(old_ballot(2).overwritten())).await;
    real.node.wait_for_status("the write is superseded", |status| status.outbox.counts.superseded == 1).await;
    assert_eq!(real.node.read_local("k").await, None);
}
