//! Tests of how a voter treats `d`, a node that it does not know as a member.

use super::*;
use crate::replication::register::{Check, CheckAnswer};

/// Regression: an observer got its slot from one voter, the others dropped its check, and its first read waited for a second.
#[tokio::test(start_paused = true)]
async fn a_check_is_answered_before_its_sender_is_known_as_a_member() {
    let real = RealNode::start(epoch_one(), Vec::new()).await;
    let mut d = ScriptedPeer::join(&real, D).await;
    let check = Check { id: 7, epoch: d.epoch, shard: shard(), versions: Vec::new() };
    d.transport.send(&node("a"), encode_batch(d.epoch, now(), [PeerMessage::Check(Arc::new(check))])).unwrap();
    let answer = async {
        loop {
            if let Event::Message { message, .. } = d.events.recv().await.unwrap()
                && let Some(PeerMessage::Checked(id, answer)) = PeerBatch::decode(&message).unwrap().others.pop()
            {
                return (id, answer);
            }
        }
    };
    assert_eq!(tokio::time::timeout(AT_ONCE, answer).await, Ok((7, CheckAnswer::VouchesExcept(Vec::new()))));
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_fails_is_no_part_of_the_majority_that_is_asked_for_a_twin() {
    let real = RealNode::start(epoch_one(), Vec::new()).await;
    let b = ScriptedPeer::join(&real, B).await;
    let script = PeerScript { connected_disk: Some(UNKNOWN_DISK), is_slow: true, ..PeerScript::default() };
    let (c, d) = (ScriptedPeer::join_as(&real, C, script).await, ScriptedPeer::join(&real, D).await);
    b.behavior.fails_calls.store(true, Ordering::SeqCst);
    let answer_last = async {
        let is_asked = |request: &PeerMessage| matches!(request, PeerMessage::DiskOf(_));
        wait_until("b is asked", async || b.behavior.count_requests(is_asked) > 0).await;
        b.let_node_run().await;
        c.behavior.is_slow.store(false, Ordering::SeqCst);
    };
    let (granted, ()) = tokio::join!(d.call(PeerMessage::Register(StorageId(4))), answer_last);
    assert!(granted.as_ref().is_err_and(|why| why.contains("is connected to c already")), "{granted:?}");
}
