//! Tests of a node's part in a change of voters.
//!
//! In the joint epoch, each new voter has the old voters settle their votes, and then compares rows with them. A node that is both an old
//! and a new voter has nothing to fetch from itself: it counts as compared with itself once its own votes are settled.
//!
//! One real node, `a`, talks to the scripted peers `b` and `c` (`mod.rs`). `b.call` sends the real node a request, and returns its answers.
//! `b.obtain_vote` leaves an undecided vote on the real node. `b.behavior` records what the real node has requested of `b`.

use super::*;
use crate::replication::register::{Refusal, Vote};
use crate::store;
use crate::timers::VOTE_STALE_AFTER;

const REAL_NODE_SLOT: usize = 0;

/// A new voter's request to the real node: settle your votes from before this joint epoch, and report your ceiling.
fn settle_old_votes(epoch: u64) -> PeerMessage {
    PeerMessage::AwaitOldVotes { epoch, slot: REAL_NODE_SLOT }
}

fn is_settle_old_votes(request: &PeerMessage) -> bool {
    matches!(request, PeerMessage::AwaitOldVotes { .. })
}

/// Whether the request asks for the rows that were chosen again at a higher ballot.
fn is_higher_ballots_request(request: &PeerMessage) -> bool {
    matches!(request, PeerMessage::ListRaisedBallots(_))
}

/// Whether the request asks with which old voters the peer has compared rows.
fn is_progress_request(request: &PeerMessage) -> bool {
    matches!(request, PeerMessage::CaughtUpWith)
}

/// Asks the real node with which old voters it has compared rows in the joint epoch 2. Returns their slots.
async fn compared_voters(peer: &ScriptedPeer) -> BTreeSet<usize> {
    match &peer.call(PeerMessage::CaughtUpWith).await.unwrap()[..] {
        [Answer::Scanned(2, slots)] => slots.clone(),
        [Answer::Scanned(..)] => BTreeSet::new(),
        other => panic!("expected a report of progress, got {other:?}"),
    }
}

/// Regression: an old voter reported its votes as settled while one was still undecided, so a change of voters ended without that record.
#[tokio::test(start_paused = true)]
async fn an_old_voter_confirms_its_votes_only_once_they_are_settled() {
    // The undecided vote is either cast in epoch 1 while the node runs, or found in its journal when it starts in epoch 2.
    for is_restarted in [false, true] {
        let mut undecided = record(old_ballot(2), "open");
        let entries = vec![Entry::Ceiling(undecided.ballot), Entry::Accepted(address_of("k"), undecided.clone())];
        let real = if is_restarted {
            RealNode::start(joint_epoch_two(), entries)
        } else {
            RealNode::start(epoch_one(), Vec::new())
        }
        .await;
        let mut b = ScriptedPeer::join(&real, B).await;
        if !is_restarted {
            undecided = b.obtain_vote("k", "open").await;
            // The node refuses the request until it has installed the joint epoch.
            assert!(
                b.call(settle_old_votes(1)).await.is_err() && b.call(settle_old_votes(2)).await.is_err(),
                "expected a refusal before the joint epoch"
            );
            b.install_config(&real, &joint_epoch_two()).await;
        }
        // An older chosen record of the key does not settle the vote.
        b.send(address_of("k"), Body::Chosen { record: record(old_ballot(1), "older") });
        wait_until("the older record is stored", async || real.node.stored("k").await.is_some()).await;
        b.let_node_run().await;
        let is_chosen = AtomicBool::new(false);
        let reports_own_votes_settled = async || compared_voters(&b).await.contains(&REAL_NODE_SLOT);
        let commit = async {
            b.let_node_run().await;
            assert!(
                !reports_own_votes_settled().await,
                "the node must not be done while its vote is undecided; restarted: {is_restarted}"
            );
            is_chosen.store(true, Ordering::SeqCst);
            b.send(address_of("k"), Body::Commit { ballot: undecided.ballot });
            wait_until("the node reports its own votes as settled", reports_own_votes_settled).await;
        };
        let request = async {
            let answers = b.call(settle_old_votes(2)).await.unwrap();
            assert!(is_chosen.load(Ordering::SeqCst), "the answer must wait for the commit; restarted: {is_restarted}");
            assert!(matches!(answers[..], [Answer::Ceiling(ceiling)] if ceiling >= undecided.ballot), "{answers:?}");
        };
        // The request is made at once, but must not be answered before the commit.
        tokio::join!(request, commit);
    }
}

/// Regression: the change waited for ever for a vote whose row had reached the file before a crash, but whose commit was not journalled.
#[tokio::test(start_paused = true)]
async fn an_old_voter_confirms_a_vote_that_its_file_shows_to_be_settled() {
    let vote = record(old_ballot(1), "v");
    let real = RealNode::start(joint_epoch_two(), vec![Entry::Accepted(address_of("k"), vote.clone())]).await;
    real.node.store.on_commit(&frame("k", vote.op.clone(), vote.ballot));
    let (mut b, mut c) = (ScriptedPeer::join(&real, B).await, ScriptedPeer::join(&real, C).await);
    // The round that settles the vote finds it chosen on the other voters.
    for peer in [&mut b, &mut c] {
        let Record { ballot, upd, op, lineage } = vote.clone();
        peer.promise(Vote::Record { ballot, upd, op: Some(op), lineage, chosen: true }).await;
    }
    real.node.wait_for_status("settled", |status| status.unsettled == 0).await;
    assert!(matches!(b.call(settle_old_votes(2)).await.unwrap()[..], [Answer::Ceiling(_)]));
}

/// Regression: the node dropped the record along with its role, so a local read lacked a write that it had acknowledged before its crash.
#[tokio::test(start_paused = true)]
async fn reads_wait_for_a_record_from_before_a_restart_although_the_node_has_lost_or_gained_its_vote() {
    let leaving = epoch_one().begin(&VoterChange::Remove(node("a"))).unwrap().unwrap();
    let observing = leaving.finish().unwrap();
    let returning = observing.begin(&VoterChange::Add(node("a"))).unwrap().unwrap();
    let undecided = record(old_ballot(1), "v");
    let real = RealNode::start(epoch_one(), vec![Entry::Accepted(address_of("k"), undecided.clone())]).await;
    // The application uses the shard, so the node goes on reading its copy.
    assert!(real.node.replicator.has_copy(&shard()));
    let copy = real.node.open_shard().await;
    let (mut b, _c) = (ScriptedPeer::join(&real, B).await, ScriptedPeer::join(&real, C).await);
    for membership in [leaving, observing, returning] {
        b.install_config(&real, &membership).await;
        tokio::time::sleep(2 * VOTE_STALE_AFTER).await;
        assert!(real.node.replicator.has_copy(&shard()));
        assert!(matches!(copy.read(&key("k")), Err(store::Error::Unsettled)), "epoch {}", membership.epoch());
    }
    b.send(address_of("k"), Body::Chosen { record: undecided.clone() });
    let shows_record = async || copy.read(&key("k")).is_ok_and(|row| row.unwrap().upd == undecided.upd);
    wait_until("the read shows the record", shows_record).await;
}

/// A new voter must use only ballots above the old voters' ceilings. Regression: an absent old voter held an undecided vote with a high
/// ballot. The new voters chose a write with a lower ballot, and the old vote later overwrote it.
#[tokio::test(start_paused = true)]
async fn a_new_voter_outbids_what_the_old_ones_may_have_voted_for() {
    let [old, higher] = [1, 2].map(old_ballot);
    let real = RealNode::start(joint_epoch_two(), vec![Entry::Chosen(address_of("k"), record(old, "v"))]).await;
    let ceiling = Ballot(now() + 5_000_000_000);
    // b's ceiling is 5 s ahead. It has the same version of `k`, but chosen again at a higher ballot.
    let chosen_again = Record { ballot: higher, ..record(old, "v") };
    let mut b = ScriptedPeer::join_as(
        &real,
        B,
        PeerScript { ceiling, rows: vec![(key("k"), chosen_again)], ..PeerScript::default() },
    )
    .await;
    // c reports a ceiling years ahead. The node must not adopt it, or it would refuse every ballot until then.
    let far_ahead = PeerScript { ceiling: Ballot(i64::MAX / 2), ..PeerScript::default() };
    let c = ScriptedPeer::join_as(&real, C, far_ahead).await;
    wait_until("compared with b", async || compared_voters(&b).await.contains(&B)).await;
    // The comparison with c is retried, and never counts as done.
    wait_until("the comparison with c is retried", async || c.behavior.count_requests(is_settle_old_votes) > 2).await;
    assert!(!compared_voters(&b).await.contains(&C));
    assert_eq!(real.node.stored("k").await.unwrap().ballot, higher, "expected the higher ballot to be fetched");
    {
        // The node must have b settle its votes before it asks for the rows with higher ballots, or it could miss some.
        let requests = b.behavior.requests.lock();
        let settled_at = requests.iter().position(is_settle_old_votes).expect("b must be asked to settle its votes");
        let fetched_at = requests.iter().position(is_higher_ballots_request);
        assert!(settled_at < fetched_at.expect("b must be asked for its higher ballots"), "{requests:?}");
    }
    // The node has adopted b's ceiling: it refuses ballots below it, and promises those above.
    b.send_prepare("below");
    assert!(matches!(b.next_answer().await.1, Body::Refused { why: Refusal::Outbid, .. }));
    b.send(address_of("above"), prepare(Ballot::at(ceiling.0 + 1_000_000_000, b.slot)));
    assert!(matches!(b.next_answer().await.1, Body::Promised { .. }));
}

/// Regression: the new voters decided alone before they knew what the old ones had chosen.
#[tokio::test(start_paused = true)]
async fn a_change_is_not_ended_before_the_new_voters_have_compared() {
    let real = RealNode::start(joint_epoch_two(), Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    let _c = ScriptedPeer::join(&real, C).await;
    // The node keeps asking b for its progress, and b always answers that it has compared with nobody.
    let progress_requests = || b.behavior.count_requests(is_progress_request);
    wait_until("b is asked for its progress repeatedly", async || progress_requests() > 3).await;
    // To end the change, the node would send b a Paxos request about the configuration. Show that none has come so far: make the node
    // answer b about the key `k`, and check that no request arrives before that answer.
    b.send_prepare("k");
    let request_or_answer = |message: &Message| {
        let is_request = matches!(message.body, Body::Read { .. } | Body::Prepare { .. } | Body::Accept { .. });
        let is_answer = message.address == address_of("k");
        (is_request || is_answer).then(|| message.address.clone())
    };
    let first_address = b.receive("a request or the answer", request_or_answer).await;
    assert_eq!(first_address, address_of("k"), "the node must not have begun a round on the configuration");
}
