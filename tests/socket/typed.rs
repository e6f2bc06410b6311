//! Values that are no strings, as commands on strings and on keys see them, and over HTTP.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use outrigger::client::{BatchOp, Change, Client};
use outrigger::cluster::protocol::ProtocolLevel;
use outrigger::store::replicator::{Decision, Proposal, Rejection, Replicator, Subscriber};
use outrigger::store::update::{Outcome, Verdict};
use outrigger::types::Kind;
use tokio::sync::Barrier;

use crate::socket::support::{Node, VALUE_BYTES_MAX, local};

const WRONG: &str = "-WRONGTYPE Operation against a key holding the wrong kind of value";
const HASH: &str = r#"{"name":"ada","photo":{"base64":"/w=="}}"#;

async fn with_hash() -> Node {
    let node = Node::start().await;
    assert_eq!(node.http("PUT /v1/kv/_/default/h?type=hash", HASH.as_bytes()).await.status, 204);
    node
}

#[tokio::test]
async fn commands_on_strings_leave_a_collection_alone() {
    let node = with_hash().await;
    let before = node.http("GET /v1/kv/_/default/h", b"").await;
    let commands = "GET h,GETSET h v,GETDEL h,GETEX h,GETEX h EX 9,GETEX h EX 0,SET h v GET,SET h v XX GET,SET h v NX GET,\
        SET h v IFEQ x,SET h v IFNE x,STRLEN h,APPEND h v,GETRANGE h 0 1,SETRANGE h 0 v,SETRANGE h 0 '',INCR h,DECRBY h 2,\
        INCRBYFLOAT h 1,GETBIT h 0,SETBIT h 0 1,BITCOUNT h,BITCOUNT h 0,BITPOS h 1,BITOP OR to h,BITFIELD h GET u8 0,\
        BITFIELD h SET u8 0 1";
    for command in commands.split(',') {
        let replies = node.typed(&format!("{command}; MULTI; {command}; EXEC")).await;
        assert_eq!(replies, format!("{WRONG} +OK +QUEUED *1 {WRONG}"), "{command}");
    }
    let replies = node.typed("MGET h; SETNX h v; LCS h h").await;
    assert_eq!(replies, "*1 $-1 :0 -ERR The specified keys must contain string values");
    assert_eq!(node.http("GET /v1/kv/_/default/h", b"").await.header("etag"), before.header("etag"));
    assert_eq!(node.typed("SET h '' KEEPTTL; TYPE h; GETSET h v; GET h").await, "+OK +string $0  $1 v");
}

#[tokio::test]
async fn commands_on_keys_keep_the_type() {
    let node = with_hash().await;
    assert_eq!(node.typed("EXPIRE h 100; COPY h c; RENAME c r; PERSIST r; SET h v").await, ":1 :1 +OK :1 +OK");
    assert_eq!(node.typed("TYPE r; OBJECT ENCODING r").await, "+hash $8 listpack");
    let found = node.typed("SCAN 0 TYPE HASH; SCAN 0 TYPE string; SCAN 0 TYPE list; SCAN 0 TYPE stream").await;
    assert_eq!(found, "*2 $1 0 *1 $1 r *2 $1 0 *1 $1 h *2 $1 0 *0 *2 $1 0 *0");
    let script = r#"EVAL "redis.call('RENAME', 'r', 'h') return redis.call('SCAN', 0, 'TYPE', 'hash')[2]" 0"#;
    assert_eq!(node.typed(script).await, "*1 $1 h");
}

#[tokio::test]
async fn a_collection_is_json_wherever_http_shows_a_value() {
    let node = with_hash().await;
    let got = node.http("GET /v1/kv/_/default/h", b"").await;
    assert_eq!(
        (got.header("outrigger-type"), got.header("content-type"), got.text()),
        (Some("hash"), Some("application/json"), HASH)
    );

    let client = Client::builder(node.path()).build();
    let shown = (Kind::Hash, Some(HASH.into()));
    let (kind, item) = client.list("", false).await.unwrap().next_typed().await.unwrap().unwrap();
    assert_eq!((kind, item.value), shown);
    assert_eq!(client.page("", None, 1, false).await.unwrap().items[0].value, shown.1);
    let (kind, done) = client.batch_typed(&[BatchOp::Get("h".into())], &[]).await.unwrap().remove(0).unwrap();
    assert_eq!((kind, done.value), shown);
    let mut watch = client.watch("", None).await.unwrap();
    assert_eq!(watch.next().await.unwrap(), Change::Snapshot);
    assert!(matches!(watch.next_typed().await.unwrap(), (Kind::Hash, Change::Put { value, .. }) if value == HASH));

    let txn = br#"{"then":[{"put":{"key":"l","type":"list","text":"[\"a\"]"}},{"get":{"key":"l"}}]}"#;
    assert_eq!(node.http("POST /v1/txn/_/default", txn).await.status, 200);
    let read = &node.http("POST /v1/txn/_/default", txn).await.json()["results"][1];
    assert_eq!([&read["type"], &read["value"]], ["list", "WyJhIl0="]);
}

#[tokio::test]
async fn what_is_no_collection_is_not_written_as_one() {
    let node = Node::start().await;
    let large = format!("[\"{}\"]", "x".repeat(VALUE_BYTES_MAX / 8 * 9 + 1));
    for (how, body, status) in [
        ("?type=list", "[]", 400),
        ("?type=list", HASH, 400),
        ("?type=stream", HASH, 400),
        ("?type=set\nOutrigger-Type: hash", HASH, 400),
        ("?type=hash&consistency=local", HASH, 400),
        ("\nOutrigger-Type: list", &large, 413),
    ] {
        let answer = node.http(&format!("PUT /v1/kv/_/default/k{how}"), body.as_bytes()).await;
        assert_eq!(answer.problem().0, status, "{how}");
    }
    assert_eq!(node.typed("EXISTS k").await, ":0");
}

#[tokio::test]
async fn edits_that_wait_for_a_key_share_a_record() {
    let written = Outcome { verdict: Verdict::Written, before: None, after: None };
    let (node, scripted) = Node::scripted(Decision::Accept(written), 1_000).await;
    assert_eq!(node.typed(&["SETRANGE k 0 a"; 100].join("; ")).await, [":1"; 100].join(" "));
    // One, unless the machine stands still in the middle of it.
    assert!(scripted.asked.lock().len() < 10);
}

#[tokio::test]
async fn pipelined_edits_keep_their_order_among_other_commands_on_their_key() {
    let commands =
        "SETRANGE k 0 a; SETRANGE k 1 b; INCRBYFLOAT k 1; GET k; SETRANGE k 0 c; APPEND k d; SETRANGE k 3 e; GET k";
    assert_eq!(
        Node::start().await.typed(commands).await,
        ":1 :2 -ERR value is not a valid float $2 ab :2 :3 :4 $4 cbde"
    );
}

#[tokio::test]
async fn the_documented_query_reads_a_hash_field_by_field() {
    let node = Node::start().await;
    let fields: BTreeMap<_, _> = (0..40).map(|n| (format!("field {n}"), "é".repeat(n))).collect();
    node.http("PUT /v1/kv/_/default/user:7?type=hash", &serde_json::to_vec(&fields).unwrap()).await;
    let sql =
        include_str!("../../docs/shard-file.md").split("```").find_map(|block| block.strip_prefix("sql\n")).unwrap();
    let file = rusqlite::Connection::open(node.dir.path().join("data/_/default.db")).unwrap();
    let mut query = file.prepare(sql).unwrap();
    let read = query.query_map([], |row| <(String, String)>::try_from(row)).unwrap();
    assert_eq!(read.map(Result::unwrap).collect::<BTreeMap<_, _>>(), fields);
}

/// Agreement in a cluster that has an older member.
struct HeldBack(ProtocolLevel);

#[async_trait]
impl Replicator for HeldBack {
    async fn propose(&self, _: Proposal) -> Decision {
        Decision::Timeout
    }
    fn protocol_level(&self) -> ProtocolLevel {
        self.0
    }
    async fn raise_protocol(&self, _: ProtocolLevel) -> Result<(), Rejection> {
        Err(Rejection::Refused(format!("c speaks version {}", self.0)))
    }
    fn subscribe(&self, _: Arc<dyn Subscriber>) {}
    fn is_durable(&self) -> bool {
        true
    }
    async fn close(&self) {}
}

#[tokio::test]
async fn no_collection_is_proposed_beside_an_older_member() {
    let node = Node::replicated(|_| Arc::new(HeldBack(ProtocolLevel::LARGE_TRANSACTIONS))).await;
    let put = r#"[{"put":{"key":"k","type":"set","text":"[\"a\"]"}}]"#;
    for (head, body) in [
        ("PUT /v1/kv/_/default/k?type=hash", HASH.to_owned()),
        ("POST /v1/batch/_/default", format!(r#"{{"ops":{put}}}"#)),
        ("POST /v1/txn/_/default", format!(r#"{{"else":{put}}}"#)),
    ] {
        let answer = node.http(head, body.as_bytes()).await;
        assert!(answer.text().contains("needs protocol level 5: c speaks version 4"), "{}", answer.text());
    }
    let large = serde_json::to_vec(&vec!["element"; VALUE_BYTES_MAX / 4]).unwrap();
    let upload = format!("/v1/uploads/_/default/{:032x}", 7);
    for (head, body) in [
        ("PUT /v1/kv/_/default/k?type=list".to_owned(), large.as_slice()),
        (format!("POST {upload}?type=list&offset=0"), large.as_slice()),
        (format!("DELETE {upload}"), b"".as_slice()),
    ] {
        let answer = node.http(&head, body).await;
        let is_named = answer.text().contains("needs protocol level 6: c speaks version 4");
        assert!(answer.status == 409 && is_named, "{head}: {}", answer.text());
    }
    let plain = node.http("PUT /v1/kv/_/default/k", b"v").await;
    assert!(!plain.text().contains("protocol level"), "a string is proposed: {}", plain.text());
}

#[tokio::test]
async fn a_large_mset_or_del_beside_an_older_member_is_refused_and_not_split() {
    let node = Node::replicated(|_| Arc::new(HeldBack(ProtocolLevel::BASE))).await;
    let reply = node.piped(&(0..200).fold("MSET".to_owned(), |words, n| format!("{words} k{n} v"))).await;
    assert!(reply.starts_with("-REJECTED") && reply.contains("needs protocol level 4: c speaks version 1"), "{reply}");
    let reply = node.piped(&(0..200).fold("DEL".to_owned(), |words, n| format!("{words} k{n}"))).await;
    assert!(reply.contains("needs protocol level 4: c speaks version 1"), "{reply}");
}

/// Agreement whose first round takes long, both to reach the replicas and to come back.
struct SlowFirstRound {
    local: Arc<dyn Replicator>,
    has_begun: AtomicBool,
    /// The round and the test meet here when it stops, and when it goes on.
    stop: Arc<Barrier>,
}

#[async_trait]
impl Replicator for SlowFirstRound {
    async fn propose(&self, proposal: Proposal) -> Decision {
        if self.has_begun.swap(true, Ordering::Relaxed) {
            return self.local.propose(proposal).await;
        }
        self.stop.wait().await;
        self.stop.wait().await;
        let decision = self.local.propose(proposal).await;
        self.stop.wait().await;
        self.stop.wait().await;
        decision
    }
    fn subscribe(&self, _: Arc<dyn Subscriber>) {}
    fn is_durable(&self) -> bool {
        false
    }
    async fn close(&self) {}
}

/// A `SADD` joined a round whose replicas had answered before the member was removed. It found the member there, and wrote nothing.
#[tokio::test]
async fn an_edit_is_not_answered_from_what_the_replicas_told_before_it_came() {
    let stop = Arc::new(Barrier::new(2));
    let slow = |local| SlowFirstRound { local, has_begun: false.into(), stop: stop.clone() };
    let node = Node::replicated(|store| Arc::new(slow(local(store)))).await;
    let (mut early, mut late) = (node.connect().await, node.connect().await);
    early.send(b"SREM s other\r\n").await;
    stop.wait().await;
    // Past the socket, where it would wait for the edit.
    assert_eq!(node.typed("SADD model m").await, ":1");
    let (shard, key) = (node.shard("", "default").await, |name| outrigger::types::Key::parse(name).unwrap());
    let put = outrigger::store::update::Update::put(shard.read(&key("model")).unwrap().unwrap().value);
    shard.update(&key("s"), put, None).await.unwrap();
    stop.wait().await;
    stop.wait().await;
    assert!(shard.del("s").await.unwrap());
    // Both are begun before the first reply leaves.
    late.send(b"PING\r\nSADD s m\r\n").await;
    late.expect("+PONG\r\n").await;
    stop.wait().await;
    early.expect(":0\r\n").await;
    late.expect(":1\r\n").await;
    assert_eq!(node.typed("SISMEMBER s m").await, ":1");
}
