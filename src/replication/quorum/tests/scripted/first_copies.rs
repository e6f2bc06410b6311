//! Tests of what happens while the fetch of a copy is slow.

use super::*;
use crate::replication::quorum::catch_up::used_shards::FETCHES_MAX;
use crate::timers::VOTE_STALE_AFTER;

async fn start_with_slow_peer(entry: Entry) -> (RealNode, ScriptedPeer) {
    let real = RealNode::start(epoch_one(), vec![entry]).await;
    let b = ScriptedPeer::join_as(&real, B, PeerScript { is_slow: true, ..PeerScript::default() }).await;
    (real, b)
}

#[tokio::test(start_paused = true)]
async fn a_former_replica_drops_its_old_votes_while_fetches_are_running() {
    for is_fetched_itself in [false, true] {
        let (steps, mut shards) = change_to_one_replica();
        let voted_in = shards.next().unwrap();
        let address = Address { shard: voted_in.clone(), key: key("k") };
        let (real, mut b) = start_with_slow_peer(Entry::Accepted(address, record(old_ballot(1), "v"))).await;
        let replicator = &real.node.replicator;
        replicator.copies.mark_new_shards_incomplete();
        let fetched = if is_fetched_itself { vec![voted_in] } else { shards.take(FETCHES_MAX).collect() };
        fetched.iter().for_each(|shard| replicator.want_copy(shard));
        wait_until("fetching", async || fetched.iter().all(|shard| replicator.copies.is_held(shard))).await;
        for step in &steps {
            b.install_config(&real, step).await;
        }
        let settled = real.node.wait_for_status("settled", |status| status.unsettled == 0);
        assert!(tokio::time::timeout(4 * VOTE_STALE_AFTER, settled).await.is_ok(), "{is_fetched_itself}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_shard_with_a_file_is_known_to_be_copied_before_its_fetch_ends() {
    let (steps, mut shards) = change_to_one_replica();
    let address = Address { shard: shards.next().unwrap(), key: key("k") };
    let (real, mut b) = start_with_slow_peer(Entry::Chosen(address.clone(), record(old_ballot(1), "v"))).await;
    // A reader keeps the file from being removed.
    let _reader = real.node.store.get(&address.shard).await.unwrap();
    for step in &steps {
        b.install_config(&real, step).await;
    }
    let replicator = &real.node.replicator;
    wait_until("no replica", async || !replicator.has_or_is_fetching_copy(&address.shard)).await;
    // A timeout polls its future once more when it expires, which would hide a missed wake-up.
    tokio::select! {
        biased;
        () = tokio::time::sleep(VOTE_STALE_AFTER) => panic!("it waits for the fetch"),
        decided = replicator.decide_on_copy(&address.shard) => assert_eq!(decided, Ok(())),
    }
    assert!(!replicator.has_copy(&address.shard));
}

/// Otherwise its readers would turn to the copy, and not to a replica.
#[tokio::test(start_paused = true)]
async fn a_copy_that_is_given_up_while_it_is_being_marked_does_not_count_as_fetched() {
    let (steps, mut shards) = change_to_one_replica();
    let id = shards.next().unwrap();
    let (real, disk) = RealNode::start_with_disk(Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    let (store, replicator) = (&real.node.store, &real.node.replicator);
    let _reader = store.get(&id).await.unwrap();
    for step in &steps {
        b.install_config(&real, step).await;
    }
    wait_until("no replica", async || !replicator.has_or_is_fetching_copy(&id)).await;
    let _slow = disk.hold_syncs();
    let give_up = async {
        wait_until("marked", async || store.is_complete(&id, REAL_NODE_DISK).unwrap()).await;
        replicator.copies.set_remote(&id);
    };
    assert_eq!(tokio::join!(replicator.fetch_copy(&id), give_up).0, Err(Rejection::needs_copy(&id)));
}
