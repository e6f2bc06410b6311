//! A node under a limit of memory.

use futures_util::future::join_all;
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

/// Scripts were limited in number, and each could hold 256 MiB.
#[tokio::test(flavor = "multi_thread")]
async fn scripts_that_do_not_fit_together_take_turns_and_one_that_never_fits_is_told_why() {
    let node = start(small()).await;
    let script = "for i = 1, ARGV[2] do redis.call('SETRANGE', ARGV[1] .. i, 50000, 'x') end return 1";
    let run = async |prefix, keys| node.resp(&[&["EVAL", script, "0", prefix, keys]]).await;
    assert_eq!(join_all(["a", "b", "c", "d"].map(|prefix| run(prefix, "70"))).await, [":1\r\n"; 4]);
    for (keys, why) in
        [("94", "a transaction has at most 4194304 bytes"), ("1000", "a command holds at most 5242880 bytes")]
    {
        let refusal = run("e", keys).await;
        assert!(refusal.contains(why) && refusal.contains("[node] memory_max"), "{refusal}");
    }
    assert_eq!(node.typed("EXISTS a70 b70 c70 d70; EXISTS e1").await, ":4 :0");
}

#[tokio::test]
async fn a_script_gets_all_its_memory_when_it_needs_it_and_never_sees_less() {
    let node = start(small()).await;
    let caught = "local made = pcall(string.rep, 'x', tonumber(ARGV[1])) return made and 1 or 0";
    let uncaught = "return #string.rep('x', ARGV[1])";
    let run = async |script, bytes| node.resp(&[&["EVAL", script, "0", bytes]]).await;
    assert_eq!([run(caught, "1000000").await, run(uncaught, "1000000").await], [":1\r\n", ":1000000\r\n"]);
    let refusal = run(uncaught, "5000000").await;
    assert!(refusal.contains("4194304 bytes of memory"), "{refusal}");
}

#[tokio::test]
async fn large_work_waits_for_memory_and_is_refused_where_none_comes_free() {
    let node = start(MemoryBounds { clients: 2 * MIB, ..small() }).await;
    let (value, keys) = ("v".repeat(60_000), ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"]);
    let large: Vec<_> = ["MSET"].into_iter().chain(keys.into_iter().flat_map(|key| [key, &value])).collect();
    let replies = node.resp(&[&large, &["MSET", "a", "1", "b", "2"]]).await;
    assert!(replies.starts_with("-BUSY") && replies.ends_with("memory_max); try again\r\n+OK\r\n"), "{replies}");
    let puts = keys.map(|key| serde_json::json!({"put": {"key": key, "text": value}}));
    let body = serde_json::json!({"then": puts}).to_string();
    let answer = node.http("POST /v1/txn/acme/a\ncontent-type: application/json", body.as_bytes()).await;
    assert!(answer.status == 503 && answer.text().contains("memory_max"), "{}", answer.text());
}

/// `XGROUP DELCONSUMER` was told to take fewer at once, which it cannot.
#[tokio::test]
async fn a_consumer_that_is_too_large_for_one_write_is_deleted_in_several() {
    let node = start(MemoryBounds { command_data: MIB / 4, ..small() }).await;
    node.typed("XGROUP CREATE s g 0 MKSTREAM").await;
    let fill = "for i = 1, 260 do redis.call('XADD', 's', '*', 'f', i) end";
    for _ in 0..8 {
        node.resp(&[&["EVAL", fill, "1", "s"]]).await;
        node.typed("XREADGROUP GROUP g large COUNT 256 STREAMS s >; XREADGROUP GROUP g small STREAMS s >").await;
    }
    assert!(node.typed("MULTI; XGROUP DELCONSUMER s g large; EXEC").await.contains("nothing was written"));
    assert_eq!(node.typed("XGROUP DELCONSUMER s g large; XGROUP DELCONSUMER s g large").await, ":2048 :0");
    assert!(node.typed("XINFO GROUPS s").await.contains("consumers :1 $7 pending :32 "));
}
