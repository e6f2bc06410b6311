//! A node under a limit of memory.

use outrigger::memory::MemoryBounds;

use super::support::{Node, Setup, command, local, until};

const MIB: usize = 1 << 20;

/// The smallest there is: each of its 64 parts has 1 MiB.
fn small() -> MemoryBounds {
    MemoryBounds::of(Some(64 * MIB as u64))
}

async fn start(memory: MemoryBounds) -> Node {
    Node::start_as(local, |config| config, Setup { memory, ..Setup::default() }).await
}

/// Each use had a bound of its own, and together they were three times what a pod may take.
#[tokio::test]
async fn subscriptions_and_input_share_one_pool() {
    let node = start(MemoryBounds { clients: MIB, ..small() }).await;
    assert_eq!(node.service.memory_max(), Some(64 << 20));
    let mut subscriber = node.connect().await;
    let names = (0..2_000).map(|n| format!("channel-{n}"));
    subscriber.send(&command(&["SUBSCRIBE".to_owned()].into_iter().chain(names).collect::<Vec<_>>())).await;
    subscriber
        .read_to("-BUSY the requests, replies and subscriptions of all clients take up all of the 1048576 bytes")
        .await;
    let value = "v".repeat(60_000);
    let large = [&["MSET"][..], &["large", &value].repeat(8)].concat();
    let replies = node.resp(&[&large, &["SET", "small", "v"]]).await;
    assert!(
        replies.starts_with("-BUSY") && replies.ends_with("([node] memory_max); try again\r\n+OK\r\n"),
        "{replies}"
    );
    drop(subscriber);
    until("the memory is free again", async || node.resp(&[&large]).await == "+OK\r\n").await;
}
