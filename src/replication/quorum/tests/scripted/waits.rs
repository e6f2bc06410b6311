//! Tests of effects that must wait for the disk, and of what happens to them when the disk answers.
//!
//! One real node, `a`, talks to a scripted peer, `b`. `disk.hold_syncs()` stalls the real node's syncs until its guard is dropped.

use super::*;
use crate::replication::patch::{self, PatchBase, PatchLink, Patcher};
use crate::replication::register::Refusal;

impl ScriptedPeer {
    /// Sends the message as this peer's first patch, which has number 0. `base` is an earlier record of the message's key.
    fn send_as_patch(&self, message: Message, base: &Record) {
        let bases = Vec::from_iter(PatchBase::new(&message.address.key, base.upd, &base.op));
        let patched = Patcher::default().patch(|| PeerMessage::Key(message.clone()), &bases).map(Arc::new);
        let mut link = PatchLink::default();
        link.on_connected();
        let index_in_batch = 0;
        link.offer(index_in_batch, patched.as_ref());
        let header = BatchHeader { epoch: self.epoch, wall: now(), correction: 0 };
        let mut batch = PeerBatch::new(header, [PeerMessage::Key(message)]);
        let (bytes, _) = link.encode(&mut batch, 0).unwrap();
        self.transport.send(&node("a"), bytes).unwrap();
    }

    /// Waits until the real node reports patches that it has not expanded, and returns their numbers.
    async fn next_rejected_patches(&mut self) -> Vec<u64> {
        let report = async {
            loop {
                // Such a report comes in a prefix before a batch.
                if let Some(Event::Message { message, .. }) = self.events.recv().await
                    && let (Some(prefix), _) = patch::decode_batch(&message).unwrap()
                {
                    break prefix.unrestored;
                }
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, report).await.expect("the node must report the patch")
    }
}

/// Regression: a peer's vote counted before its disk ID was saved, so after a crash a disk that had lost state passed for new.
#[tokio::test(start_paused = true)]
async fn a_peer_s_votes_count_once_its_disk_is_remembered() {
    let (real, disk) = RealNode::start_with_disk(Vec::new()).await;
    let stall = disk.hold_syncs();
    let _b = ScriptedPeer::join(&real, B).await;
    // b is connected, but does not count as reachable until its disk ID is synced.
    let is_live = |status: &QuorumStatus| status.peers.iter().any(|peer| peer.live);
    real.node.wait_for_status("connected to b", is_live).await;
    assert_eq!(real.node.replicator.status().reachable, 1);
    drop(stall);
    real.node.wait_reachable(2).await;
}

/// Regression: a vote waited for the disk while the configuration changed. It was then sent in the new epoch, whose voters had not asked
/// for it.
#[tokio::test(start_paused = true)]
async fn a_vote_that_waited_for_the_disk_does_not_leave_in_the_next_epoch() {
    let (real, disk) = RealNode::start_with_disk(Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    real.node.wait_reachable(2).await;
    let stall = disk.hold_syncs();
    // Announce the configuration of epoch 2. It waits for the disk, so the next Accept is still taken in epoch 1.
    b.send(configuration_address(), Body::Chosen { record: record(b.ballot(), joint_epoch_two().encode()) });
    real.node.wait_for_status("the configuration waits for the disk", |status| status.pending == 1).await;
    b.send(address_of("before"), accept(record(b.ballot(), "v")));
    real.node.wait_for_status("the vote waits, too", |status| status.pending == 2).await;
    drop(stall);
    b.epoch = 2;
    // This vote is journalled after "before". If that one were answered at all, its answer would come first.
    b.send(address_of("after"), accept(record(b.ballot(), "v")));
    assert_eq!(b.next_answer().await.0, key("after"));
}

/// The entries that wait for a stalled journal are bounded in two steps. At a small backlog the node stops expanding *patches*, messages
/// that are sent as their difference to a value that it has, because few bytes of them may expand to many. At a large one it refuses votes.
///
/// Regression: a node whose disk stalled kept every version of the same few keys in memory.
#[tokio::test(start_paused = true)]
async fn a_stalled_journal_makes_the_node_refuse_patches_and_then_votes() {
    let (real, disk) = RealNode::start_with_disk(Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    let base = b.obtain_vote("k", &"v".repeat(1_000)).await;
    let (_stall, large) = (disk.hold_syncs(), Value::from(vec![0; 1 << 20]));
    // Sends up to `count` writes of 1 MiB to the stalled node. True once the node refuses because its backlog is full.
    let writes_until_refused = async |b: &mut ScriptedPeer, count: usize| {
        for _ in 0..count {
            b.send(address_of("large"), accept(record(b.ballot(), large.clone())));
            // A probe with a stale ballot. It is refused without waiting for the disk, and the reason shows whether the backlog is full.
            b.send(address_of("k"), prepare(base.ballot));
            if let (_, Body::Refused { why: Refusal::Full, .. }) = b.next_answer().await {
                return true;
            }
        }
        false
    };
    // 20 MiB is above the limit for patches (16 MiB), but the node still takes votes.
    assert!(!writes_until_refused(&mut b, 20).await);

    // But it no longer expands a patch.
    let grown = record(b.ballot(), "v".repeat(1_001).into_bytes());
    b.send_as_patch(Message { address: address_of("k"), body: accept(grown) }, &base);
    assert_eq!(b.next_rejected_patches().await, [0]);

    // Before the backlog has grown by another 300 MiB, it refuses votes too.
    assert!(writes_until_refused(&mut b, 300).await);
}

/// Writers ran on until the replicas were overloaded, and then timed out.
#[tokio::test(start_paused = true)]
async fn writers_are_slowed_while_no_quorum_keeps_up() {
    let real = RealNode::start(epoch_one(), Vec::new()).await;
    let peers = [ScriptedPeer::join(&real, B).await, ScriptedPeer::join(&real, C).await];
    let throttles = real.node.store.throttles();
    for (peer, is_slowed) in peers.iter().zip([false, true]) {
        peer.transport.send(&node("a"), encode_batch(peer.epoch, now(), [PeerMessage::Backlog])).unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
        let _unanswered = tokio::time::timeout(Duration::from_millis(20), real.node.update("k", put("v"))).await;
        throttles.spend(&shard(), 100);
        assert!(!throttles.is_exhausted(&shard()), "a little passes");
        throttles.spend(&shard(), 1 << 30);
        assert_eq!(throttles.is_exhausted(&shard()), is_slowed);
    }
    wait_until("the notices have expired", async || !throttles.is_exhausted(&shard())).await;
}

/// An idle voter ticks too seldom to renew the notice, so writers would run at full speed in between.
#[tokio::test(start_paused = true)]
async fn a_voter_with_a_backlog_renews_its_notice_although_nobody_writes() {
    // Even an empty backlog is two thirds of this.
    let opts = NodeOptions { memory: MemoryBounds { overlay: 1, ..MemoryBounds::UNLIMITED }, ..NodeOptions::default() };
    let real = RealNode::start_as(epoch_one(), Vec::new(), PeerDiskRecords::default(), opts).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    real.node.wait_ready().await;
    for _ in 0..300 {
        let notice = async {
            while !matches!(b.events.recv().await.unwrap(), Event::Message { message, .. }
                if matches!(PeerBatch::decode(&message).unwrap().others[..], [PeerMessage::Backlog]))
            {}
        };
        tokio::time::timeout(crate::timers::BACKLOG_VALID_FOR, notice).await.expect("the notice has lapsed");
    }
}
