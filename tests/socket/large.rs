//! Collections in pages, over HTTP: read whole, left out of lists and watches, and written in portions.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use outrigger::api::command::{Address, Consistency, Write};
use outrigger::client::{BatchOp, Cas, Change, Client, Expect, Mirror, Operation};
use outrigger::store::update::Update;
use outrigger::types::{Key, Kind, ShardId};
use serde_json::{Value, json};

use crate::socket::support::Node;

const LENGTH: usize = 6_000;

/// Of several portions, and ten times `value_size_max`. As the node writes it.
fn json_of(kind: Kind) -> Vec<u8> {
    let names = (0..LENGTH).map(|n| format!("{n:0100}"));
    let json = match kind {
        Kind::Hash => json!(names.map(|name| (name, "v")).collect::<BTreeMap<_, _>>()),
        Kind::SortedSet => names.zip(0..).map(|(name, n)| json!({ "member": name, "score": n.to_string() })).collect(),
        _ => names.collect(),
    };
    json.to_string().into_bytes()
}

async fn with_list() -> Node {
    let node = Node::start().await;
    let put = node.http("PUT /v1/kv/_/default/l?type=list", &json_of(Kind::List)).await;
    assert_eq!(put.status, 204, "{}", put.text());
    node
}

#[tokio::test]
async fn what_is_put_is_what_every_get_gives() {
    let node = Node::start().await;
    let client = Client::builder(node.path()).build();
    for kind in [Kind::Hash, Kind::List, Kind::Set, Kind::SortedSet] {
        let (key, json) = (kind.name(), json_of(kind));
        let put = node.http(&format!("PUT /v1/kv/_/default/{key}?type={kind}&ttl=1h"), &json).await;
        assert_eq!(put.status, 204, "{}", put.text());
        let got = node.http(&format!("GET /v1/kv/_/default/{key}"), b"").await;
        assert!(got.body == json && got.header("outrigger-expires").is_some(), "{kind}");
        assert_eq!([got.header("etag"), got.header("outrigger-type")], [put.header("etag"), Some(key)]);
        let in_batch = client.batch(&[BatchOp::Get(key.into())]).await.unwrap().remove(0).unwrap();
        // The transaction has replaced what it reads.
        let both = client.transaction().then(Operation::get(key)).then(Operation::put(key, "gone"));
        let in_transaction = both.send().await.unwrap().results.remove(0).unwrap();
        assert!(in_batch == in_transaction && in_batch.value.unwrap() == json, "{kind}");
    }
    assert_eq!(node.typed("DBSIZE").await, ":4");
}

#[tokio::test]
async fn a_list_describes_values_without_sending_them() {
    let node = with_list().await;
    node.typed("HSET h f v; SET s v EX 100").await;
    let page = node.http("GET /v1/kv/_/default?describe=true", b"").await.json();
    let facts = |item: &Value| json!([item["key"], item["type"], item["expires"].is_string(), item["value"]]);
    let found: Value = page["items"].as_array().unwrap().iter().map(facts).collect();
    assert_eq!(found, json!([["h", "hash", false, null], ["l", "list", false, null], ["s", null, true, null]]));
    assert_eq!(node.http("GET /v1/kv/_/default?describe=true\nAccept: application/x-ndjson", b"").await.status, 400);
}

#[tokio::test]
async fn a_large_put_has_conditions_and_lifetimes() {
    let (node, json) = (with_list().await, json_of(Kind::Set));
    assert_eq!(node.typed("EXPIRE l 1000").await, ":1");
    let refused = node.http("PUT /v1/kv/_/default/l?type=set\nIf-None-Match: *", &json).await;
    assert_eq!((refused.status, node.typed("TYPE l").await.as_str()), (412, "+list"));
    let head = format!("PUT /v1/kv/_/default/l?type=set&keep_ttl=true\nIf-Match: {}", refused.header("etag").unwrap());
    assert_eq!(node.http(&head, &json).await.status, 204);
    assert_eq!(node.typed("SCARD l; PERSIST l").await, format!(":{LENGTH} :1"));
    assert_eq!(node.http("PUT /v1/kv/_/default/l?type=set", &json).await.status, 204);
    assert_eq!(node.typed("TTL l").await, ":-1", "not that of the upload");
    assert_eq!(node.http("PUT /v1/kv/_/default/l?type=set&consistency=local", &json).await.status, 400);
}

#[tokio::test]
async fn only_a_whole_answer_needs_the_pages() {
    let node = with_list().await;
    let file = rusqlite::Connection::open(node.dir.path().join("data/_/default.db")).unwrap();
    let page: String = file.query_row("SELECT max(key) FROM kv WHERE key < char(1)", [], |row| row.get(0)).unwrap();
    let at = Address { shard: ShardId::parse("_", "default").unwrap(), key: Key::parse_stored(&page).unwrap() };
    let (update, consistency) = (Update::del(), Consistency::Quorum);
    node.service.write(Write { at, update, consistency, timeout: None }).await.unwrap();

    let head = node.http("HEAD /v1/kv/_/default/l", b"").await;
    assert_eq!((head.status, head.header("outrigger-type"), head.header("content-length")), (200, Some("list"), None));
    let known = format!("GET /v1/kv/_/default/l\nIf-None-Match: {}", head.header("etag").unwrap());
    assert_eq!(node.http(&known, b"").await.status, 304);
    let got = node.http("GET /v1/kv/_/default/l", b"").await;
    assert!(got.status == 500 && got.text().contains("restore it from a backup"), "{}", got.status);
    for (head, list) in [("POST /v1/txn/_/default", "then"), ("POST /v1/batch/_/default", "ops")] {
        let body = json!({ list: [{ "get": { "key": "l" } }, { "put": { "key": "k", "text": "v" } }] });
        let results = &node.http(head, body.to_string().as_bytes()).await.json()["results"];
        assert_eq!([&results[0]["status"], &results[1]["status"]], [500, 204], "{head}");
    }
}

/// `LIMIT` cut the answer of `SINTERCARD` and `ZINTERCARD`, and not their work.
#[tokio::test]
async fn a_count_with_a_limit_reads_no_page_beyond_it() {
    let node = Node::start().await;
    assert_eq!(node.http("PUT /v1/kv/_/default/s?type=set", &json_of(Kind::Set)).await.status, 204);
    // The last of them are members.
    let few: String =
        (0..40).map(|n| format!(" {n:0100}x")).chain((0..5).map(|n| format!(" {:0100}", 50 + n))).collect();
    let counts = "SINTERCARD 2 s few LIMIT 1; SINTERCARD 2 s few LIMIT 4; ZINTERCARD 2 s few LIMIT 9; SINTERCARD 2 s few LIMIT 0";
    assert_eq!(node.typed(&format!("SADD few{few}; {counts}")).await, ":45 :1 :4 :5 :5");

    let file = rusqlite::Connection::open(node.dir.path().join("data/_/default.db")).unwrap();
    let members: Vec<String> = serde_json::from_slice(&node.http("GET /v1/kv/_/default/s", b"").await.body).unwrap();
    let holding = "SELECT key FROM kv WHERE key < char(1) AND instr(value, ?1)";
    let page: String = file.query_row(holding, [members[LENGTH / 2 + 1].as_bytes()], |row| row.get(0)).unwrap();
    let at = Address { shard: ShardId::parse("_", "default").unwrap(), key: Key::parse_stored(&page).unwrap() };
    let (update, consistency) = (Update::del(), Consistency::Quorum);
    node.service.write(Write { at, update, consistency, timeout: None }).await.unwrap();
    assert_eq!(node.typed("SINTERCARD 2 s s LIMIT 3; ZINTERCARD 2 s s LIMIT 3").await, ":3 :3");
    assert!(node.typed("SINTERCARD 2 s s").await.contains("restore it from a backup"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_beside_a_writer_is_of_one_version() {
    let node = with_list().await;
    // Each turn rewrites pages at both ends, and leaves the numbers in a row.
    let write = async {
        for turn in 0..40 {
            let pushed: Vec<_> = (0..100).map(|n| format!("{:0100}", LENGTH + 100 * turn + n)).collect();
            let replies = node.typed(&format!("MULTI; RPUSH l {}; LTRIM l 100 -1; EXEC", pushed.join(" "))).await;
            assert!(replies.ends_with("+OK"), "{replies}");
        }
    };
    let read = async {
        let mut versions = BTreeMap::new();
        for (head, list) in [("POST /v1/txn/_/default", "then"), ("POST /v1/batch/_/default", "ops")].repeat(4) {
            let answer =
                node.http(head, json!({ list: [{ "get": { "key": "l" } }] }).to_string().as_bytes()).await.json();
            let result = &answer["results"][0];
            if list == "then" && result["status"] == 503 {
                continue;
            }
            let json = STANDARD.decode(result["value"].as_str().unwrap_or_else(|| panic!("{result}"))).unwrap();
            let elements: Vec<String> = serde_json::from_slice(&json).unwrap();
            let first: usize = elements[0].parse().unwrap();
            assert!(elements.iter().map(|element| element.parse::<usize>().unwrap()).eq(first..first + LENGTH));
            assert_eq!(*versions.entry(result["upd"].to_string()).or_insert(first), first);
        }
    };
    tokio::join!(write, read);
}

#[tokio::test]
async fn lists_and_watches_tell_the_length_and_no_value() {
    let node = with_list().await;
    let fields = |item: &Value| (item["type"].clone(), item["length"].clone(), item.get("value").cloned());
    let page = node.http("GET /v1/kv/_/default", b"").await.json();
    assert_eq!(
        page["items"].as_array().unwrap().iter().map(fields).collect::<Vec<_>>(),
        [(json!("list"), json!(LENGTH), None)]
    );

    let client = Client::builder(node.path()).build();
    let (shape, item) = client.list("", false).await.unwrap().next_shaped().await.unwrap().unwrap();
    assert_eq!((shape.kind, shape.length, item.value), (Kind::List, Some(LENGTH as u64), None));
    let (mut watch, mut internal) = (client.watch("", None).await.unwrap(), client.watch("\0", None).await.unwrap());
    assert_eq!(
        [internal.next().await.unwrap(), internal.next().await.unwrap()],
        [Change::Snapshot, Change::SnapshotEnd]
    );
    assert_eq!(watch.next().await.unwrap(), Change::Snapshot);
    assert_eq!(watch.next_shaped().await.unwrap().0, shape);
    assert_eq!(watch.next().await.unwrap(), Change::SnapshotEnd);
    let ten = json!(vec!["x".repeat(10_000); 10]).to_string();
    assert_eq!(node.http("PUT /v1/kv/_/default/l?type=list", ten.as_bytes()).await.status, 204);
    let (shape, change) = watch.next_shaped().await.unwrap();
    let mut mirror = Mirror::default();
    mirror.apply_shaped(shape, change.clone());
    assert_eq!([mirror.shape("l"), mirror.shape("none")], [Some(shape), None]);
    assert!(
        shape.length == Some(10) && matches!(change, Change::Put { key, value, .. } if key == "l" && value.is_empty())
    );
    assert_eq!(node.http("GET /v1/kv/_/default?prefix=%00", b"").await.json()["items"], json!([]));
}

#[tokio::test]
async fn no_portion_is_lost_or_added_twice() {
    let (node, upload) = (Node::start().await, format!("/v1/uploads/_/default/{:032x}", 7));
    let add = async |query: &str, json: &[u8]| {
        let answer = node.http(&format!("POST {upload}?{query}"), json).await;
        (answer.status, answer.json()["length"].as_u64().unwrap_or_default() as usize)
    };
    let (large, small) = (json_of(Kind::List), br#"["a","b"]"#);
    assert_eq!(add("type=list&offset=2", small).await, (404, 0));
    for (offset, json, length) in [(0, &small[..], 2), (2, &large, LENGTH + 2), (LENGTH + 2, small, LENGTH + 4)] {
        for _ in 0..2 {
            assert_eq!(add(&format!("type=list&offset={offset}"), json).await, (200, length));
        }
    }
    for wrong in ["type=list&offset=0", "type=list&offset=9999", "type=set&offset=6004", "type=string&offset=6004"] {
        assert_eq!(add(wrong, small).await, (400, 0), "{wrong}");
    }
    assert_eq!(node.typed("DBSIZE; SET a/b v").await, ":0 +OK");
    let finish = async |length: usize, header: &str| {
        node.http(&format!("PUT {upload}?key=a%2Fb&length={length}{header}"), b"").await.status
    };
    assert_eq!([finish(LENGTH + 6, "").await, finish(LENGTH + 4, "\nIf-None-Match: *").await], [400, 412]);
    assert_eq!([finish(LENGTH + 4, "").await, finish(LENGTH + 4, "").await], [204, 404]);
    assert_eq!(node.typed("LLEN a/b; LINDEX a/b 1; LINDEX a/b -2; TTL a/b").await, ":6004 $1 b $1 a :-1");
    assert_eq!(node.http("POST /v1/uploads/_/default/short?type=list&offset=0", small).await.status, 400);
}

/// As after a condition that failed: the portion counted as sent before, and the key got the earlier one.
#[tokio::test]
async fn another_portion_of_the_same_length_is_no_repetition() {
    let node = Node::start().await;
    let scored = |score| format!(r#"[{{"member":"a","score":"{score}"}}]"#);
    let portions = [
        (Kind::List, r#"["a"]"#, r#"["b"]"#),
        (Kind::Set, r#"["a"]"#, r#"["b"]"#),
        (Kind::Hash, r#"{"a":"1"}"#, r#"{"a":"2"}"#),
        (Kind::SortedSet, &scored(1), &scored(2)),
    ];
    for (id, (kind, first, other)) in portions.into_iter().enumerate() {
        let add = format!("POST /v1/uploads/_/default/{id:032x}?type={kind}&offset=0");
        for (portion, status) in [(first, 200), (other, 400), (first, 200)] {
            assert_eq!(node.http(&add, portion.as_bytes()).await.status, status, "{kind} {portion}");
        }
    }
}

/// More of them than may be under way at once.
#[tokio::test(flavor = "multi_thread")]
async fn large_copies_take_turns() {
    let node = with_list().await;
    let copy = async |from: String, to: String| node.typed(&format!("COPY {from} {to} REPLACE")).await;

    for n in 0..6 {
        assert_eq!(copy("l".to_owned(), format!("a{n}")).await, ":1");
    }
    let copies = (0..6).map(|n| copy(format!("a{n}"), format!("b{n}")));
    assert_eq!(futures_util::future::join_all(copies).await, [":1"; 6]);
    assert_eq!(node.typed("LLEN b0; LLEN b5").await, format!(":{LENGTH} :{LENGTH}"));
}

#[tokio::test]
async fn the_client_uploads_and_discards() {
    let node = Node::start().await;
    let client = Client::builder(node.path()).build();
    let (mut upload, mut other) = (client.upload(Kind::Hash), client.upload(Kind::Hash));
    for portion in [r#"{"a":"1","b":"1"}"#, r#"{"b":"2","c":"2"}"#] {
        upload.add(portion).await.unwrap();
    }
    other.add(json_of(Kind::Hash)).await.unwrap();
    other.discard().await.unwrap();
    let Cas::Written(upd) = upload.finish("h", Some(Expect::Absent), None).await.unwrap() else { panic!("it is new") };
    assert_eq!(client.get("h").await.unwrap().unwrap().value, r#"{"a":"1","b":"2","c":"2"}"#);
    let described = client.describe("h").await.unwrap().unwrap();
    assert_eq!((described.kind, described.upd, client.describe("none").await.unwrap()), (Kind::Hash, upd, None));
    let file = rusqlite::Connection::open(node.dir.path().join("data/_/default.db")).unwrap();
    let staged = "SELECT 1 FROM kv WHERE key >= char(0, 115) AND key < char(1)";
    assert!(!file.prepare(staged).unwrap().exists([]).unwrap());
}

#[tokio::test]
async fn a_copy_with_pages_goes_only_to_a_caller_that_knows_them() {
    let node = with_list().await;
    for query in ["", "format=2", "consistency=local&salvage=true"] {
        let refused = node.http(&format!("GET /v1/backup/_/default?{query}"), b"").await;
        assert!(refused.status == 400 && refused.text().contains("add format=3"), "{query}: {}", refused.status);
    }
    assert_eq!(node.http("GET /v1/backup/_/default?format=3", b"").await.status, 200);
}
