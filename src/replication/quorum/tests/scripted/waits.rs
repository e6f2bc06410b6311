//! Tests of effects that must wait for the disk, and of what happens to them when the disk answers.
//!
//! One real node, `a`, talks to a scripted peer, `b`. `disk.hold_syncs()` stalls the real node's syncs until its guard is dropped.
//! `ScriptedPeer::join(&real, 1)` connects `b`, the voter with index 1.

use super::*;
use crate::replication::patch::{self, AnyMessage, PatchBase, PatchLink, Patcher};
use crate::replication::register::Refusal;

/// Regression: a peer's vote counted before its disk ID was saved, so after a crash a disk that had lost state passed for new.
#[tokio::test(start_paused = true)]
async fn a_peer_s_votes_count_once_its_disk_is_remembered() {
    let (real, disk) = RealNode::start_with_disk(Vec::new()).await;
    let held = disk.hold_syncs();
    let _b = ScriptedPeer::join(&real, 1).await;
    // b is connected, but does not count as reachable until its disk ID is synced.
    let is_live = |status: &QuorumStatus| status.peers.iter().any(|peer| peer.live);
    real.node.wait_for_status("b is there", is_live).await;
    assert_eq!(real.node.replicator.status().reachable, 1);
    drop(held);
    real.node.wait_reachable(2).await;
}

/// Regression: a vote waited for the disk while the configuration changed. It was then sent in the new epoch, whose voters had not asked
/// for it.
#[tokio::test(start_paused = true)]
async fn a_vote_that_waited_for_the_disk_does_not_leave_in_the_next_epoch() {
    let (real, disk) = RealNode::start_with_disk(Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, 1).await;
    real.node.wait_reachable(2).await;
    let held = disk.hold_syncs();
    // Announce the configuration of epoch 2 (`second()`). It waits for the disk, so the next Accept is still taken in epoch 1.
    b.sends(configuration_address(), Body::Chosen { record: record(b.ballot(), second().encode()) });
    real.node.wait_for_status("the configuration waits for the disk", |status| status.pending == 1).await;
    b.sends(at("before"), Body::Accept { record: record(b.ballot(), "v"), next: None });
    real.node.wait_for_status("the vote waits, too", |status| status.pending == 2).await;
    drop(held);
    b.epoch = 2;
    // This vote is journalled after "before". If that one were answered at all, its answer would come first.
    b.sends(at("after"), Body::Accept { record: record(b.ballot(), "v"), next: None });
    assert_eq!(b.next_answer().await.0, key("after"));
}

/// Regression: a node whose disk stalled kept every version of the same few keys in memory. A paused node expanded all patches at once.
#[tokio::test(start_paused = true)]
async fn a_stalled_journal_makes_the_node_refuse_patches_and_then_votes() {
    let (real, disk) = RealNode::start_with_disk(Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, 1).await;
    let base = b.obtain_vote("k", &"v".repeat(1_000)).await;
    let (_held, large) = (disk.hold_syncs(), Value::from(vec![0; 1 << 20]));
    // Sends up to `count` writes of 1 MiB to the stalled node. True once the node refuses because its backlog is full.
    let writes_until_refused = async |b: &mut ScriptedPeer, count: usize| {
        for _ in 0..count {
            b.sends(at("large"), Body::Accept { record: record(b.ballot(), large.clone()), next: None });
            // A probe with a stale ballot. It is refused without waiting for the disk, and the reason shows whether the backlog is full.
            b.sends(at("k"), Body::Prepare { ballot: base.ballot, holds: None });
            if let (_, Body::Refused { why: Refusal::Full, .. }) = b.next_answer().await {
                return true;
            }
        }
        false
    };
    // With a backlog of 20 MiB, the node still takes votes.
    assert!(!writes_until_refused(&mut b, 20).await);

    // But it no longer expands a patch (a message sent as its difference to `base`), and reports it, number 0, as not restored.
    let accept = Message {
        address: at("k"),
        body: Body::Accept { record: record(b.ballot(), "v".repeat(1_001).into_bytes()), next: None },
    };
    let (name, mut link) = (key("k"), PatchLink::default());
    let bases = Vec::from_iter(PatchBase::new(&name, base.upd, &base.op));
    // Enable patches on the link, and have message 0 of the next batch sent as one.
    link.agree(true);
    link.offer(0, Patcher::default().patch(|| AnyMessage::OfKey(accept.clone()), &bases).map(Arc::new).as_ref());
    let (bytes, _) = link.encode(&Batch { messages: vec![accept], ..empty_batch(b.epoch, now()) }, 0).unwrap();
    b.transport.send(&node("a"), bytes).unwrap();
    // The node's answer comes in an enclosure before a batch. `lacked` has the numbers of the patches that it did not expand.
    let lacked = async {
        loop {
            if let Some(Event::Message { message, .. }) = b.events.recv().await
                && let (Some(enclosure), _) = patch::open(&message).unwrap()
            {
                break enclosure.lacked;
            }
        }
    };
    assert_eq!(tokio::time::timeout(TEST_TIMEOUT, lacked).await.unwrap(), [0]);

    // With a much larger backlog, it refuses votes too.
    assert!(writes_until_refused(&mut b, 300).await);
}
