//! Tests of a node that shuts down while others write the same key.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_stopping_node_ends_its_updates_and_refuses_only_its_own_clients() {
    let cluster = Arc::new(Cluster::start_with_latency_ms(15).await);
    // Eight clients on each node increment one key, so that it is contended. Only the clients of the stopping node may be refused.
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
                    Decision::Reject(Rejection::Busy(_)) if at == 0 => break,
                    Decision::Reject(why) => panic!("{}: {why}", NAMES[at]),
                }
            }
            (accepted, unknown)
        });
    }
    wait_until("writes are under way", async || cluster.nodes[0].read_local("n").await.is_some()).await;
    let within = tokio::time::timeout(TEST_TIMEOUT, cluster.nodes[0].replicator.drain()).await;
    assert!(within.is_ok(), "the updates in flight must end, although new ones keep arriving");
    stop.cancel();
    assert_counted_once(clients, &cluster.nodes[1]).await;
}
