//! Tests of a home (the node that proposes a contended key's writes) that shuts down: peers that forwarded updates to it
//! propose them themselves.

use super::*;

/// Regression: a leaving home's refusal reached the other node's client as that node's own refusal. An update that reached the home after
/// its driver had ended timed out as unknown after two seconds, though it was never started.
#[tokio::test(start_paused = true)]
async fn an_update_that_a_stopping_home_refuses_is_proposed_at_its_origin() {
    let cluster = Arc::new(Cluster::start_with_latency_ms(15).await);
    let voters = Membership::epoch_one(NAMES.iter().map(|name| node(name)).collect()).unwrap();
    let home = voters.home(&shard(), &key("n"), |_| true).unwrap().clone();
    let home = NAMES.iter().position(|name| *name == home.node.as_str()).unwrap();
    // Eight clients on each node increment one key, so that it is contended. Only the clients of the stopping home may be refused.
    let stop = tokio_util::sync::CancellationToken::new();
    let mut clients = tokio::task::JoinSet::new();
    for client in 0..24 {
        let (cluster, stop) = (cluster.clone(), stop.clone());
        clients.spawn(async move {
            let (at, mut accepted, mut unknown) = (client % 3, 0, 0);
            while !stop.is_cancelled() {
                match cluster.nodes[at].update("n", Update::always(Change::Add(1))).await {
                    Decision::Accept(_) => accepted += 1,
                    Decision::Timeout => unknown += 1,
                    Decision::Reject(Rejection::Busy(_)) if at == home => break,
                    Decision::Reject(why) => panic!("{}: {why}", NAMES[at]),
                }
            }
            (accepted, unknown)
        });
    }
    let forwarded = |n: usize| cluster.nodes[n].replicator.status().forwarded;
    let others: Vec<usize> = (0..3).filter(|n| *n != home).collect();
    // Wait until both other nodes forward to the home. Then `drain` it: it takes no new updates, and must finish those in flight although
    // more keep arriving.
    wait_until("both other nodes forward writes to the home", async || others.iter().all(|n| forwarded(*n) > 0)).await;
    let within = tokio::time::timeout(TEST_TIMEOUT, cluster.nodes[home].replicator.drain()).await;
    assert!(within.is_ok(), "the updates in flight must end, although new ones keep arriving");
    // The retired home still votes, and refuses forwarded updates explicitly. Wait until more are forwarded: their origins must then
    // propose them, or a client above panics.
    let before = others.iter().map(|n| forwarded(*n)).sum::<u64>();
    wait_until("they still try it", async || others.iter().map(|n| forwarded(*n)).sum::<u64>() > before).await;
    // Tell the others to stop forwarding to the home. Then check that every accepted increment was counted exactly once.
    for n in &others {
        cluster.nodes[*n].replicator.stop_forwarding_to(vec![node(NAMES[home])]).await;
    }
    stop.cancel();
    assert_counted_once(clients, &cluster.nodes[others[0]]).await;
}
