//! Commands whose answers lie with other nodes.

use super::redis::Redis;
use crate::common::{Cluster, Node, start_all};
use crate::operator::sees;

async fn on(node: &Node) -> Redis {
    Redis::at(&node.socket()).await
}

/// Each node knew only its own clients and scripts.
#[tokio::test(flavor = "multi_thread")]
async fn voters_and_observers_share_clients_scripts_and_flushes() {
    let mut cluster = Cluster::prepare_voters(5, 3);
    start_all(&mut cluster.nodes).await;
    for voter in &cluster.nodes[..3] {
        sees(voter, "all are connected", |status| status.nodes.iter().filter(|node| node.live).count() == 5).await;
    }
    for (here, there) in [(0, 1), (0, 3), (3, 0), (3, 4)] {
        let (mut asker, mut other) = (on(&cluster.nodes[here]).await, on(&cluster.nodes[there]).await);
        let (login, mut stranger) = (format!("AUTH acme/n{here}{there} any"), on(&cluster.nodes[there]).await);
        asker.ask(&login).await;
        other.ask(&format!("{login}; CLIENT SETNAME worker")).await;
        stranger.ask("AUTH beta/x any; CLIENT SETNAME stranger").await;

        let list = asker.ask("CLIENT LIST").await.concat();
        let remote: Vec<_> = list.lines().filter(|line| line.contains(" addr=n")).collect();
        assert!(remote.len() == 1 && remote[0].contains(&format!("addr=n{there}:0 fd=-1 name=worker ")), "{list}");
        assert_eq!(
            asker.number(&format!("CLIENT KILL ID {} SKIPME no", &remote[0].split(' ').next().unwrap()[3..])).await,
            0
        );
        assert!(!asker.ask("CLIENT LIST TYPE pubsub").await.concat().contains("name=worker"));

        let digest = other.ask("SCRIPT LOAD return(redis.call(ARGV[1],KEYS[1]))").await.concat();
        let run = format!("EVALSHA {digest} 1 k INCR");
        assert_eq!(asker.number(&format!("SET k 1; {run}; APPEND k 0; GET k")).await, 20);
        assert!(stranger.ask(&run).await[0].starts_with("-NOSCRIPT"));
        let digest = other.ask("SCRIPT LOAD return(2)").await.concat();
        assert_eq!(asker.number(&format!("MULTI; EVALSHA {digest} 0; EXEC")).await, 2);
        let digest = other.ask("SCRIPT LOAD return(3)").await.concat();
        assert_eq!(asker.number(&format!("SCRIPT EXISTS {digest}")).await, 1);
        asker.ask("SCRIPT FLUSH").await;
        assert!(other.ask(&run).await[0].starts_with("-NOSCRIPT"));

        let mut listener = on(&cluster.nodes[there]).await;
        let id = listener.number("CLIENT ID").await;
        listener.ask("SUBSCRIBE __redis__:invalidate").await;
        // `DBSIZE` waits for a complete copy, whose rows would otherwise be reported as they arrive.
        other.ask(&format!("READWRITE; DBSIZE; GET k; CLIENT TRACKING ON REDIRECT {id}; GET k")).await;
        asker.ask("FLUSHALL").await;
        assert_eq!(listener.reply().await, ["message", "__redis__:invalidate"], "nil stands for all keys");
        assert_eq!(asker.number("SET k v; WAIT 2 0").await, 2);
    }
}

/// The queries of one org, each of which waited for a paused node, left no permit for another.
#[tokio::test(flavor = "multi_thread")]
async fn an_org_that_looks_for_unknown_scripts_hides_none_of_another() {
    let cluster = Cluster::start(3).await;
    let (mut greedy, mut asker) = (on(&cluster.nodes[0]).await, on(&cluster.nodes[0]).await);
    let digest = on(&cluster.nodes[1]).await.ask("SCRIPT LOAD return(2)").await.concat();
    let unknown: Vec<_> = (0..64).map(|n| format!("{n:040}")).collect();
    greedy.ask("AUTH acme/x any").await;
    cluster.nodes[2].stop().await;
    let (search, find) = (format!("SCRIPT EXISTS {}", unknown.join(" ")), format!("PING; SCRIPT EXISTS {digest}"));
    let (_, found) = tokio::join!(biased; greedy.ask(&search), asker.number(&find));
    assert_eq!(found, 1);
}

/// Redisson probes with `WAITAOF 0 0 0` before a lock, and got an error.
#[tokio::test(flavor = "multi_thread")]
async fn waitaof_counts_no_disk_if_writes_are_not_synced() {
    let cluster = Cluster::start_with(1, "[store]\ndurability = \"os\"\n").await;
    let mut redis = on(&cluster.nodes[0]).await;
    assert_eq!(redis.ask("SET k 1; WAITAOF 0 0 0").await, ["0", "0"]);
    assert!(redis.ask("WAITAOF 1 0 0").await.concat().starts_with("-ERR WAITAOF 1 cannot be used"));
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_counts_only_replicas_that_have_the_writes() {
    let mut cluster = Cluster::start(3).await;
    let mut redis = on(&cluster.nodes[0]).await;
    assert_eq!(redis.ask("SET k 1; WAITAOF 1 2 0").await, ["1", "2"]);
    assert_eq!(redis.number("EVAL return(redis.call(ARGV[1],2,0)) 0 WAIT").await, 1, "a script does not wait");
    assert_eq!(redis.ask("WAITAOF 0 x 0").await, ["-ERR value is out of range, must be positive"]);
    cluster.nodes[2].terminate();
    assert_eq!(redis.number("SET k 2; WAIT 1 0").await, 1);
    assert_eq!(redis.number("WAIT 2 100").await, 1);
    cluster.nodes[1].terminate();
    assert_eq!(redis.number("CLIENT WRITES LOCAL; SET k 3; SELECT 1; WAIT 1 100").await, 0);
    let (count, ()) = tokio::join!(redis.number("WAIT 2 0"), start_all(&mut cluster.nodes[1..]));
    assert_eq!(count, 2);
    for node in &cluster.nodes {
        assert_eq!(on(node).await.number("AUTH default~local any; GET k").await, 3);
    }
}
