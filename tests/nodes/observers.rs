//! Observers that know only the voters, as the pods of a Deployment do.

use super::redis::Redis;
use crate::common::{Cluster, Node, Signal, start_all, until};
use crate::operator::{done, members, outrigger, status};

/// Three voters, then the observers.
async fn start(observers: usize) -> Cluster {
    let mut cluster = Cluster::prepare_voters(3 + observers, 3);
    start_all(&mut cluster.nodes).await;
    cluster
}

async fn on(node: &Node) -> Redis {
    Redis::at(&node.socket()).await
}

async fn subscriber(node: &Node, channel: &str) -> Redis {
    let mut redis = on(node).await;
    redis.ask(&format!("SUBSCRIBE {channel}")).await;
    redis
}

async fn counts(node: &Node, channel: &str, count: usize) {
    let mut redis = on(node).await;
    until("all subscribers are counted, each once", async || {
        redis.number(&format!("PUBSUB NUMSUB {channel}")).await == count
    })
    .await;
}

/// 20 of 20 messages between two observers were lost.
#[tokio::test(flavor = "multi_thread")]
async fn messages_come_once_in_order_and_behind_their_writes_while_roles_change_and_a_voter_dies() {
    let mut cluster = start(2).await;
    let (mut publisher, mut reader) = (on(&cluster.nodes[3]).await, on(&cluster.nodes[4]).await);
    let mut subscribers = [subscriber(&cluster.nodes[4], "news").await, subscriber(&cluster.nodes[2], "news").await];
    assert_eq!(reader.number("AUTH default~local any; DBSIZE").await, 0);
    for n in 0..90 {
        match n {
            20 => drop(done(&outrigger(&cluster.nodes[0], &["cluster", "add", "n4"]))),
            // It stays connected to the publisher, so that is one more path.
            40 => drop(done(&outrigger(&cluster.nodes[0], &["cluster", "remove", "n4"]))),
            60 => cluster.nodes[0].kill(),
            _ => {}
        }
        if n % 20 == 0 {
            counts(&cluster.nodes[3], "news", 2).await;
        }
        publisher.ask(&format!("SET price {n}; PUBLISH news {n}")).await;
        for subscriber in &mut subscribers {
            assert_eq!(subscriber.reply().await[2], n.to_string());
        }
        let is_right = reader.ask("GET price").await == [n.to_string()];
        assert!(is_right || cluster.nodes[4].has_counted("outrigger_published_early_total").await, "{n}");
    }
    drop(subscribers);
    counts(&cluster.nodes[3], "news", 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pops_watches_tracking_and_locks_work_between_observers() {
    let cluster = start(2).await;
    let (here, there) = (&cluster.nodes[3], &cluster.nodes[4]);
    let (mut writer, mut reader, mut invalidated) = (on(here).await, on(there).await, on(there).await);
    let id = invalidated.number("CLIENT ID").await;
    invalidated.ask("SUBSCRIBE __redis__:invalidate").await;
    assert!(reader.ask(&format!("DBSIZE; CLIENT TRACKING ON REDIRECT {id}; GET k")).await.is_empty());
    let mut watcher = subscriber(there, "__keyspace@0__:k").await;
    // Too large to be pushed.
    assert_eq!(writer.number("SETRANGE k 99999 v; STRLEN k").await, 100_000);
    assert_eq!((&*invalidated.reply().await[2], &*watcher.reply().await[1]), ("k", "__keyspace@0__:k"));
    assert_eq!(reader.number("STRLEN k").await, 100_000);

    let mut other = on(there).await;
    let push = async {
        until("the pop waits", async || other.ask("INFO clients").await[0].contains("blocked_clients:1")).await;
        writer.ask("MULTI; SET job:1 data; RPUSH jobs 1; EXEC").await
    };
    assert_eq!(tokio::join!(reader.ask("BLPOP jobs 0"), push).0, ["jobs", "1"]);
    assert_eq!(reader.ask("GET job:1").await, ["data"]);

    assert_eq!(writer.ask("SET lock here NX PX 600000").await, ["OK"]);
    assert!(reader.ask("SET lock there NX PX 600000").await.is_empty());
}

/// Each pod of a rollout stayed on the list, and one went every ten minutes.
#[tokio::test(flavor = "multi_thread")]
async fn observers_that_end_leave_the_list_and_may_come_back() {
    let mut cluster = start(2).await;
    let mut voter = on(&cluster.nodes[0]).await;
    assert_eq!(on(&cluster.nodes[3]).await.number("SET session valid; DBSIZE").await, 1);
    cluster.nodes[3..].iter().for_each(|node| node.signal(Signal::TERM));
    assert!(cluster.nodes[3..].iter_mut().all(|node| node.wait().success()));
    members(&cluster.nodes[0], &["n0", "n1", "n2"]).await;
    voter.ask("DEL session").await;

    cluster.nodes[3].start_ready().await;
    let mut back = on(&cluster.nodes[3]).await;
    assert_eq!((back.number("EXISTS session").await, back.number("INCR n").await), (0, 1));
    assert_eq!(status(&cluster.nodes[0]).await.epoch, 1, "no vote was touched");
}

/// It took three segments of 32 MiB, in a pod whose limit of 100Mi was meant for the application.
#[tokio::test(flavor = "multi_thread")]
async fn an_observers_journal_stays_small() {
    let mut cluster = Cluster::prepare_voters(2, 1);
    start_all(&mut cluster.nodes).await;
    let (observer, value) = (&cluster.nodes[1], vec![7; 256 * 1024]);
    let journal_bytes = async || observer.metric("outrigger_journal_bytes").await.unwrap();
    observer.client().get("key").await.unwrap();
    for _ in 0..160 {
        observer.client().put("key", value.clone()).await.unwrap();
    }
    until("old segments are dropped", async || journal_bytes().await <= f64::from(20 << 20)).await;
}
