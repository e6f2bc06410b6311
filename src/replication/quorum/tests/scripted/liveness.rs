//! The judge of whether a peer answers, which all callers share.

use super::*;
use crate::replication::quorum::{DriverAccess, NoAnswer};
use crate::timers::{HOME_PATIENCE, UNFIT_FOR};

#[tokio::test(start_paused = true)]
async fn a_replica_that_one_caller_finds_silent_is_avoided_by_all_until_it_answers() {
    let real = RealNode::start(epoch_one(), Vec::new()).await;
    let (b, _c) = (ScriptedPeer::join(&real, B).await, ScriptedPeer::join(&real, C).await);
    let (liveness, home) = (real.node.replicator.liveness(), node("b"));
    let best = |shard: &ShardId| liveness.best_replica(shard, &[]);
    let mut shards = (0..).map(|n| ShardId::parse("acme", &format!("s{n}")).unwrap());
    let shard = shards.find(|shard| best(shard).as_ref() == Some(&home)).unwrap();
    let ask = async |patience| liveness.call(&home, patience, &PeerMessage::Ping, &[]).await?.next().await.map(drop);

    // A caller whose request may take longer than the pause finds nothing wrong.
    b.behavior.is_slow.store(true, Ordering::SeqCst);
    let resume = async {
        tokio::time::sleep(2 * HOME_PATIENCE.total()).await;
        b.behavior.is_slow.store(false, Ordering::SeqCst);
    };
    assert_eq!(tokio::join!(ask(HOME_PATIENCE.with_transfer_of(512 * 1024)), resume).0, Ok(()));
    assert_eq!(best(&shard).as_ref(), Some(&home));

    b.behavior.is_slow.store(true, Ordering::SeqCst);
    assert_eq!(ask(HOME_PATIENCE).await, Err(NoAnswer::Silent));
    tokio::time::sleep(10 * UNFIT_FOR).await;
    assert!(liveness.is_silent(&home) && best(&shard).as_ref() != Some(&home), "time alone must not end the verdict");
    b.behavior.is_slow.store(false, Ordering::SeqCst);
    b.let_node_run().await;
    assert_eq!(best(&shard).as_ref(), Some(&home));

    // One that answers but cannot serve keeps its share of the garbage.
    liveness.on_unfit(&home);
    assert!(!liveness.is_silent(&home) && best(&shard).as_ref() != Some(&home));
    tokio::time::sleep(UNFIT_FOR + Duration::from_millis(1)).await;
    assert_eq!(best(&shard), Some(home));
}
