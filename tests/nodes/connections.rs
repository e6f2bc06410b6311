//! How many clients a node serves, and what becomes of the others.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::redis::Redis;
use crate::common::{Cluster, before_any_timeout, start_all};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn ten_thousand_subscribers_are_served_within_one_gibibyte() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let mut cluster = Cluster::prepare(1);
    cluster.nodes[0].reconfigure("[node]\n", "[node]\nmemory_max = \"1GiB\"\n");
    start_all(&mut cluster.nodes).await;
    let socket = cluster.nodes[0].socket();
    let (mut publisher, mut subscribers) = (Redis::at(&socket).await, Vec::new());
    // Fewer only on a machine that allows too few open files.
    let count = if maximum.is_none_or(|files| files >= outrigger::node::OPEN_FILES_WANTED as u64) {
        10_000
    } else {
        publisher.ask("CONFIG GET maxclients").await[1].parse().unwrap()
    };
    for _ in 1..count {
        let mut subscriber = Redis::at(&socket).await;
        // This pattern can match keyspace events, so it takes a watch too.
        assert_eq!(subscriber.ask("PSUBSCRIBE *:news").await[0], "psubscribe");
        subscribers.push(subscriber);
    }
    assert_eq!(publisher.number("PUBLISH world:news hello").await, subscribers.len());
    for subscriber in &mut subscribers {
        assert_eq!(subscriber.reply().await.last().unwrap(), "hello");
    }
    assert!(Redis::at(&socket).await.ask("PING").await[0].starts_with("-BUSY too many connections"));
}

/// Of many that came at once, all but 64 were closed without a word. So was a client that had sent nothing, and `status` was refused.
#[tokio::test(flavor = "multi_thread")]
async fn beyond_the_limit_each_client_gets_an_error_and_the_operator_gets_in() {
    let mut cluster = Cluster::prepare(1);
    cluster.nodes[0].reconfigure("[socket]\n", "[socket]\nconnections_max = 1\n");
    start_all(&mut cluster.nodes).await;
    let node = &cluster.nodes[0];
    let mut only = Redis::at(&node.socket()).await;
    assert_eq!(only.ask("CONFIG GET maxclients").await, ["maxclients", "1"]);
    let mut refused = Vec::new();
    for number in 0..200 {
        let mut client = UnixStream::connect(node.socket()).await.unwrap();
        if number % 2 == 0 {
            client.write_all(b"PING\r\n").await.unwrap();
        }
        refused.push(client);
    }
    for _ in 0..20 {
        node.client().cluster().await.unwrap();
    }
    for mut client in refused {
        let mut error = String::new();
        before_any_timeout("the refusal", client.read_to_string(&mut error)).await.unwrap();
        assert!(error.starts_with("-BUSY too many connections") && error.contains("connections_max"), "{error}");
    }
}
