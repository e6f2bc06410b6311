//! Streams: waiting readers, streams in pages, and streams over HTTP. `redis/streams.txt` compares the commands with Redis.

use std::collections::BTreeSet;
use std::time::Duration;

use outrigger::store::replicator::{Decision, Rejection};
use outrigger::types::Kind;
use serde_json::json;

use crate::socket::support::{Client, Node, blocked, until};

const FIRST_ENTRY: &str = "*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n1-0\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n";

/// Entries `1-0` to `<count>-0`, of about 130 bytes.
async fn fill(node: &Node, key: &str, count: usize) {
    let script = "for n = 1, ARGV[1] do redis.call('XADD', KEYS[1], n, 'f', string.rep('v', 100)) end";
    assert_eq!(node.resp(&[&["EVAL", script, "1", key, &count.to_string()]]).await, "$-1\r\n");
}

async fn blocked_clients(node: &Node, count: usize) {
    until("so many wait", async || node.typed("INFO clients").await.contains(&format!("blocked_clients:{count} ")))
        .await;
}

#[tokio::test]
async fn ids_rise_whatever_the_clock_shows() {
    let (node, clock) = Node::with_manual_clock().await;
    let id = async || node.typed("XADD s * f v").await.split_once(' ').unwrap().1.to_owned();
    let first = id().await;
    let millis: u64 = first.strip_suffix("-0").unwrap().parse().unwrap();
    assert_eq!(id().await, format!("{millis}-1"));
    clock.advance(Duration::from_secs(1));
    assert_eq!(id().await, format!("{}-0", millis + 1_000));
    // As a node would leave it whose clock is an hour ahead.
    node.typed(&format!("XADD s {}-5 f v; XTRIM s MAXLEN 0", millis + 3_600_000)).await;
    assert_eq!(id().await, format!("{}-6", millis + 3_600_000));
}

#[tokio::test]
async fn every_waiting_reader_gets_an_entry_and_one_consumer_of_each_group() {
    let node = Node::start().await;
    node.typed("XGROUP CREATE s g $ MKSTREAM; XGROUP CREATE s h $").await;
    let mut served = Vec::new();
    for line in ["XREAD BLOCK 0 STREAMS s $", "XREAD BLOCK 0 STREAMS none s 0 0"] {
        served.push(blocked(&node, line, served.len() + 1).await);
    }
    for group in ["g", "h"] {
        served.push(
            blocked(&node, &format!("XREADGROUP GROUP {group} first BLOCK 0 STREAMS s >"), served.len() + 1).await,
        );
    }
    let mut second = blocked(&node, "XREADGROUP GROUP g second BLOCK 0 STREAMS s >", 5).await;
    node.typed("XADD s 1 f v").await;
    for client in &mut served {
        client.expect(FIRST_ENTRY).await;
    }
    blocked_clients(&node, 1).await;
    node.typed("XADD s 2 f v").await;
    second.expect(&FIRST_ENTRY.replace("1-0", "2-0")).await;
    assert_eq!(node.typed("XPENDING s g").await, "*4 :2 $3 1-0 $3 2-0 *2 *2 $5 first $1 1 *2 $6 second $1 1");
}

#[tokio::test]
async fn a_consumer_waits_no_longer_than_its_group_is_there_and_a_reader_does() {
    let node = Node::start().await;
    let mut reader = blocked(&node, "XREAD BLOCK 0 STREAMS s $", 1).await;
    for (end, error) in [("XGROUP DESTROY s g", "-NOGROUP"), ("DEL s", "-NOGROUP"), ("SET s v", "-WRONGTYPE")] {
        node.typed("XGROUP CREATE s g $ MKSTREAM").await;
        let mut consumer = blocked(&node, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >", 2).await;
        node.typed(end).await;
        assert!(consumer.read_to("\r\n").await.starts_with(error), "{end}");
    }
    node.typed("DEL s; XADD s 1 f v").await;
    reader.expect(FIRST_ENTRY).await;
    let mut late = node.sent(b"XREAD BLOCK 1 STREAMS s $\r\nXREADGROUP GROUP g c BLOCK 0 STREAMS s >\r\n").await;
    late.expect("*-1\r\n-NOGROUP").await;
}

#[tokio::test]
async fn consumers_share_a_stream_in_pages_and_none_gets_what_another_has() {
    let node = Node::start().await;
    fill(&node, "s", 2_000).await;
    node.typed("XGROUP CREATE s g 0").await;
    let consume = async |name: usize| {
        let mut mine = Vec::new();
        loop {
            let reply = node.typed(&format!("XREADGROUP GROUP g {name} COUNT 25 STREAMS s >")).await;
            let ids: Vec<_> = reply.split(' ').filter(|word| word.ends_with("-0")).map(str::to_owned).collect();
            let Some((_, done)) = ids.split_first() else { return mine };
            assert_eq!(node.typed(&format!("XACK s g {}", done.join(" "))).await, ":24");
            mine.extend(ids);
        }
    };
    let all = futures_util::future::join_all((0..4).map(consume)).await.concat();
    assert_eq!((all.len(), all.iter().collect::<BTreeSet<_>>().len()), (2_000, 2_000));
    assert!(node.typed("XPENDING s g").await.starts_with("*4 :80 $3 1-0 $6 1976-0"));
    // A step of `~` is about 4 KiB, which is estimated from the pages: fewer than 40 of these entries.
    let trimmed: usize = node.typed("XTRIM s MAXLEN ~ 950").await[1..].parse().unwrap();
    assert!((1_011..=1_050).contains(&trimmed), "{trimmed}");
    assert_eq!(node.typed("XTRIM s MINID 1976; XLEN s").await, format!(":{} :25", 1_975 - trimmed));
    let claimed = node.typed("XAUTOCLAIM s g heir 0 - JUSTID").await;
    assert!(claimed.starts_with("*3 $3 0-0 *1 $6 1976-0 *79 $3 1-0"), "{claimed}");
    assert_eq!(
        node.typed("XGROUP DESTROY s g; XTRIM s MAXLEN 0; TYPE s; XADD s 2000-* f v").await,
        ":1 :25 +stream $6 2000-1"
    );
}

#[tokio::test]
async fn a_stream_is_json_over_http_both_ways() {
    let node = Node::start().await;
    let put = node
        .http("PUT /v1/kv/_/default/s\nOutrigger-Type: stream", br#"{"entries":[{"id":"1","fields":[["f","v"]]}]}"#)
        .await;
    assert_eq!(put.status, 204, "{}", put.text());
    node.typed("XGROUP CREATE s g 0; XCLAIM s g c 0 1 FORCE TIME 7").await;
    let got = node.http("GET /v1/kv/_/default/s", b"").await;
    let stream = got.json();
    assert_eq!((got.header("outrigger-type"), &stream["last_id"]), (Some("stream"), &json!("1-0")));
    assert_eq!(stream["entries"], json!([{ "id": "1-0", "fields": [["f", "v"]] }]));
    assert_eq!(
        stream["groups"][0]["consumers"][0]["pending"],
        json!([{ "id": "1-0", "delivered_at": 7, "deliveries": 2 }])
    );
    for (entries, why) in [
        (r#"[{"id":"0-0","fields":[["f","v"]]}]"#, "an id is 0-0"),
        (r#"[{"id":"1","fields":[]}]"#, "has no fields"),
        (r#"[{"id":"1","fields":[["f","v"]]},{"id":"1-0","fields":[["f","v"]]}]"#, "stands twice"),
    ] {
        let put =
            node.http("PUT /v1/kv/_/default/s?type=stream", format!(r#"{{"entries":{entries}}}"#).as_bytes()).await;
        assert!(put.status == 400 && put.text().contains(why), "{}", put.text());
    }
}

/// `Kind` is released with five variants.
#[tokio::test]
async fn the_rust_client_tells_a_stream_from_a_list() {
    let node = Node::start().await;
    node.typed("XADD s 1 f v").await;
    let client = outrigger::Client::builder(node.path()).build();
    let (shape, _) = client.list("", false).await.unwrap().next_shaped().await.unwrap().unwrap();
    let described = client.describe("s").await.unwrap().unwrap();
    assert_eq!([(shape.kind, shape.is_stream), (described.kind, described.is_stream)], [(Kind::List, true); 2]);
    let (kind, found) = client.get_typed("s").await.unwrap().unwrap();
    assert!(client.put_typed("copy", kind, found.value, None, None).await.unwrap_err().is_bad_request());
}

/// Its portions have to bring the groups along.
#[tokio::test]
async fn a_large_stream_is_the_same_after_a_put_and_after_a_copy() {
    let node = Node::start().await;
    fill(&node, "s", 5_000).await;
    node.typed("XGROUP CREATE s g 0; XREADGROUP GROUP g c COUNT 4000 STREAMS s >; XDEL s 7; XGROUP CREATE s h $").await;
    let json = node.http("GET /v1/kv/_/default/s", b"").await.body;
    assert_eq!(node.http("PUT /v1/kv/_/default/put?type=stream", &json).await.status, 204);
    assert_eq!(node.typed("COPY s copy; XLEN put").await, ":1 :4999");
    for key in ["put", "copy"] {
        assert!(node.http(&format!("GET /v1/kv/_/default/{key}"), b"").await.body == json, "{key}");
    }
    assert_eq!(node.http("GET /v1/kv/_/default?prefix=s", b"").await.json()["items"][0]["length"], 4_999);
    let copy = async |format| node.http(&format!("GET /v1/backup/_/default?format={format}"), b"").await.status;
    assert_eq!((copy(3).await, copy(4).await), (400, 200), "an earlier program would not restore it");
}

#[tokio::test]
async fn keyspace_events_are_those_of_redis() {
    let node = Node::start().await;
    let mut listener: Client = node.sent(b"SUBSCRIBE __keyspace@0__:s\r\n").await;
    listener.read_to(":1\r\n").await;
    for (line, events) in [
        ("XGROUP CREATE s g 0 MKSTREAM", "xgroup-create"),
        ("XADD s 1 f v", "xadd"),
        ("XREADGROUP GROUP g c STREAMS s >", "xgroup-createconsumer"),
        ("XACK s g 1", ""),
        ("XADD s MAXLEN 1 2 f v", "xadd xtrim"),
        ("XDEL s 2", "xdel"),
    ] {
        node.typed(line).await;
        for event in events.split_whitespace() {
            listener
                .expect(&format!("*3\r\n$7\r\nmessage\r\n$16\r\n__keyspace@0__:s\r\n${}\r\n{event}\r\n", event.len()))
                .await;
        }
    }
}

#[tokio::test]
async fn past_a_bound_nothing_is_written() {
    let node = Node::start().await;
    let (half, name) = ("v".repeat(40_000), "n".repeat(1_025));
    let replies = node.piped(&format!("XADD s * a {half} b {half}; XGROUP CREATE s {name} 0 MKSTREAM; EXISTS s")).await;
    assert!(
        replies.contains("value_size_max") && replies.contains("at most 1024 bytes") && replies.ends_with(":0\r\n"),
        "{replies}"
    );
    assert!(node.piped(&format!("XADD s *{}", " f v".repeat(65_537))).await.contains("at most 65536 fields"));
    let many = node.piped(&format!("XREAD STREAMS{}", " 0".repeat(2 * 4_097))).await;
    assert!(many.contains("at most 4096 streams"), "{many}");
}

/// It stayed at 9 with nothing left to read, and autoscalers go by it.
#[tokio::test]
async fn the_lag_of_a_group_is_right_after_unread_entries_were_trimmed() {
    let (node, ten) = (Node::start().await, ["XADD s MAXLEN 3 * f v"; 10].join("; "));
    node.typed(&format!("XGROUP CREATE s g 0 MKSTREAM; {ten}; XREADGROUP GROUP g c COUNT 1 STREAMS s >; {ten}")).await;
    assert!(node.typed("XINFO GROUPS s").await.ends_with("lag :3"));
    assert!(node.typed("XREADGROUP GROUP g c STREAMS s >; XINFO GROUPS s").await.ends_with("lag :0"));
}

/// A consumer that asked for its pending entries during an outage waited for a new one, and then took nil for "none".
#[tokio::test]
async fn a_read_of_pending_entries_never_waits_for_an_entry() {
    let (node, _) = Node::scripted(Decision::Reject(Rejection::NoQuorum("none".to_owned())), 100).await;
    let mut client = node.sent(b"XREADGROUP GROUP g c BLOCK 1 STREAMS s 0\r\n").await;
    assert!(client.read_to("\r\n").await.starts_with("-NOQUORUM"));
}

/// With quorum reads it waited a minute for a majority.
#[tokio::test]
async fn a_reader_keeps_to_its_timeout_without_a_majority() {
    let (node, _) = Node::scripted(Decision::Reject(Rejection::NoQuorum("none".to_owned())), 100).await;
    let mut client = node.sent(b"READWRITE\r\nXREAD BLOCK 1 STREAMS s t $ 0\r\n").await;
    tokio::time::timeout(Duration::from_secs(25), client.expect("+OK\r\n*-1\r\n")).await.unwrap();
}

/// Long enough to have pages.
#[tokio::test]
async fn entries_are_deleted_with_regard_to_the_groups() {
    let node = Node::start().await;
    let adds: Vec<_> = (1..=600).map(|id| format!("XADD s {id} f {id:0200}")).collect();
    node.piped(&adds.join("; ")).await;
    node.typed("XGROUP CREATE s g 100; XGROUP CREATE s h 500; XREADGROUP GROUP g c COUNT 5 STREAMS s >").await;
    assert_eq!(node.typed("XACKDEL s g IDS 2 102 106; XDELEX s ACKED IDS 3 1 101 106").await, "*2 :1 :-1 *3 :1 :2 :2");
    // What is left before 101 goes, and 104 between the pending ones.
    assert_eq!(node.typed("XACK s g 104; XTRIM s MAXLEN 0 ACKED; XLEN s").await, ":1 :100 :498");
    assert_eq!(node.typed("XDELEX s DELREF IDS 1 105; XADD s DELREF MINID 102 601 f v").await, "*1 :1 $5 601-0");
    assert_eq!(node.typed("XPENDING s g").await, "*4 :1 $5 103-0 $5 103-0 *1 *2 $1 c $1 1");
}
