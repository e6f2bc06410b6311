//! Published messages between real nodes.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use crate::common::{Cluster, Node, Signal, TEST_TIMEOUT, until};
use crate::operator::raw;

/// After so long a node confirms a subscription without its peers, and promises nothing about them.
const PEERS_AWAITED_FOR: Duration = Duration::from_millis(500);

struct Listener(BufReader<UnixStream>);

impl Listener {
    fn on(node: &Node, channels: &[String]) -> Self {
        let stream = UnixStream::connect(node.socket()).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let mut listener = Self(BufReader::new(stream));
        let names: String = channels.iter().map(|name| format!("${}\r\n{name}\r\n", name.len())).collect();
        write!(listener.0.get_mut(), "*{}\r\n$9\r\nSUBSCRIBE\r\n{names}", channels.len() + 1).unwrap();
        (1..=channels.len()).for_each(|count| assert_eq!(listener.line(6), format!(":{count}")));
        listener
    }

    fn line(&mut self, number: usize) -> String {
        (&mut self.0).lines().nth(number - 1).unwrap().unwrap()
    }

    fn message(&mut self) -> String {
        self.line(7)
    }
}

async fn counts(node: &Node, channel: &str, count: usize) {
    let ask = format!("PUBSUB NUMSUB {channel}\r\n");
    until("the subscribers are known", async || raw(node, &ask).ends_with(&format!(":{count}\r\n"))).await;
}

/// Three nodes, each with a subscriber of `all`.
async fn start() -> (Cluster, Vec<Listener>) {
    let cluster = Cluster::start(3).await;
    let listeners = cluster.nodes.iter().map(|node| Listener::on(node, &["all".to_owned()])).collect();
    for node in &cluster.nodes {
        counts(node, "all", 3).await;
    }
    (cluster, listeners)
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_come_once_and_in_order_to_every_node_from_the_confirmation_on() {
    let (cluster, mut listeners) = start().await;
    let pipeline: String = (0..5_000).map(|n| format!("PUBLISH all {n}\r\n")).collect();
    assert_eq!(raw(&cluster.nodes[0], &pipeline), ":3\r\n".repeat(5_000));
    for listener in &mut listeners {
        (0..5_000).for_each(|n| assert_eq!(listener.message(), n.to_string()));
    }
    let (mut n, mut confirmed) = (0, 0);
    until("fifty subscriptions were confirmed by the peers", async || {
        n += 1;
        let (began, channel, publisher) = (Instant::now(), format!("reply-{n}"), &cluster.nodes[(n + 1) % 3]);
        let mut listener = Listener::on(&cluster.nodes[n % 3], std::slice::from_ref(&channel));
        if began.elapsed() < PEERS_AWAITED_FOR {
            confirmed += 1;
        } else {
            counts(publisher, &channel, 1).await;
        }
        assert_eq!(raw(publisher, &format!("PUBLISH {channel} done\r\n")), ":1\r\n");
        assert_eq!(listener.message(), "done");
        confirmed == 50
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_stand_still_or_die_hold_up_no_other_and_are_forgotten() {
    let (mut cluster, mut listeners) = start().await;
    cluster.nodes[2].signal(Signal::STOP);
    let mut late = Listener::on(&cluster.nodes[0], &["all".to_owned()]);
    raw(&cluster.nodes[0], "PUBLISH all alone\r\n");
    assert_eq!([late.message(), listeners[0].message()], ["alone"; 2]);
    counts(&cluster.nodes[0], "all", 3).await;
    counts(&cluster.nodes[1], "all", 3).await;
    cluster.nodes[2].signal(Signal::CONT);
    // It may have missed messages, so its subscriber has to subscribe again.
    listeners[2].0.read_to_end(&mut Vec::new()).unwrap();
    let again = Listener::on(&cluster.nodes[2], &["all".to_owned()]);
    counts(&cluster.nodes[0], "all", 4).await;
    // Only node 1's subscriber stays. It dies so soon after node 2's return that node 0 may take both for away, and disconnect its own.
    drop((again, late, listeners.swap_remove(0)));
    counts(&cluster.nodes[0], "all", 1).await;
    cluster.nodes[1].kill();
    counts(&cluster.nodes[0], "all", 0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_node_that_starts_learns_of_a_hundred_thousand_subscriptions() {
    let mut cluster = Cluster::start(2).await;
    cluster.nodes[1].terminate();
    let channels: Vec<_> = (0..100_000).map(|n| format!("user-{n}")).collect();
    let mut listener = Listener::on(&cluster.nodes[0], &channels);
    cluster.nodes[1].start_ready().await;
    // Channels along the way, in the order of their names, so that a slow machine has its time for each part of the work.
    let all_count = async |count| {
        for channel in channels.iter().skip(19_999).step_by(10_000) {
            counts(&cluster.nodes[1], channel, count).await;
        }
    };
    all_count(1).await;
    assert_eq!(raw(&cluster.nodes[1], "PUBLISH user-5 hello\r\n"), ":1\r\n");
    assert_eq!(listener.message(), "hello");
    drop(listener);
    all_count(0).await;
    assert_eq!(raw(&cluster.nodes[1], "PUBSUB CHANNELS\r\n"), "*0\r\n");
}

/// 973 of 1,000 subscribers on other nodes read the old price.
#[tokio::test(flavor = "multi_thread")]
async fn a_message_does_not_overtake_the_write_before_it() {
    let (cluster, mut listeners) = start().await;
    let mut clients = Vec::new();
    for node in [0, 1, 2, 0] {
        clients.push(super::redis::Redis::at(&cluster.nodes[node].socket()).await);
    }
    for price in 0..120 {
        let (set, publish) = (format!("SET price {price}"), format!("PUBLISH all {price}"));
        match price % 4 {
            0 => clients[0].ask(&format!("{set}; {publish}")).await,
            1 => clients[0].ask(&format!("MULTI; {set}; {publish}; EXEC")).await,
            2 => {
                clients[0]
                    .ask(&format!(
                        "EVAL \"redis.call('SET', 'price', {price}) redis.call('PUBLISH', 'all', {price})\" 0"
                    ))
                    .await
            }
            _ => [clients[3].ask(&set).await, clients[0].ask(&publish).await].concat(),
        };
        for node in [1 + price % 2, 2 - price % 2] {
            assert_eq!(listeners[node].message(), price.to_string());
            let is_right = clients[node].ask("AUTH default~local any; GET price").await == [price.to_string()];
            assert!(is_right || cluster.nodes[node].has_counted("outrigger_published_early_total").await, "{price}");
        }
    }
}
