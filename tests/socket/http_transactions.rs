//! Transactions over HTTP.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::bank::Bank;
use crate::socket::http::{object, packed};
use crate::socket::support::{Answer, Node, TEST_TIMEOUT, VALUE_BYTES_MAX, version};

const TXN: &str = "POST /v1/txn/acme/bank";

fn put(key: &str, value: &str) -> Value {
    json!({"put": {"key": key, "value": STANDARD.encode(value)}})
}

fn get(key: &str) -> Value {
    json!({"get": {"key": key}})
}

async fn send(node: &Node, body: &Value) -> Answer {
    node.http(TXN, body.to_string().as_bytes()).await
}

async fn transact(node: &Node, body: Value) -> Value {
    let answer = send(node, &body).await;
    assert_eq!(answer.status, 200, "{body}: {}", answer.text());
    answer.json()
}

async fn value(node: &Node, key: &str) -> Option<String> {
    let answer = node.http(&format!("GET /v1/kv/acme/bank/{key}"), b"").await;
    (answer.status == 200).then(|| answer.text().to_owned())
}

#[tokio::test]
async fn all_is_written_under_the_versions_seen_or_nothing() {
    let node = Node::start().await;
    let opened = transact(&node, json!({"then": [put("alice", "100"), put("bob", "5")]})).await;
    let upd = opened["upd"].clone();
    let written = json!({"status": 204, "upd": upd});
    assert_eq!(opened, json!({"succeeded": true, "upd": upd, "results": [written, written]}));
    let item = node.http("GET /v1/kv/acme/bank/bob", b"").await;
    assert_eq!(item.header("etag"), Some(format!("\"{}\"", upd.as_str().unwrap()).as_str()), "one version for all");

    let transfer = json!({
        "if": [{"key": "alice", "upd": upd}, {"key": "bob", "value": "NQ=="}, {"key": "old", "upd": "absent"}],
        "then": [put("alice", "90"), put("bob", "15"), get("alice"), {"del": {"key": "none"}}],
        "else": [get("alice"), get("none")],
    });
    let done = transact(&node, transfer.clone()).await;
    assert!(done["succeeded"].as_bool().unwrap() && version(&done) > upd.as_str().unwrap().parse().unwrap());
    let before = json!({"status": 200, "value": "MTAw", "upd": upd});
    assert_eq!(done["results"][2], before, "a read sees what was there before");
    assert_eq!(done["results"][3], json!({"status": 204}), "a deletion has no version");
    assert_eq!((value(&node, "alice").await, value(&node, "bob").await), (Some("90".into()), Some("15".into())));

    // The same again: another client was faster.
    let refused = transact(&node, transfer).await;
    assert_eq!((&refused["succeeded"], refused.get("upd")), (&json!(false), None), "nothing was written: {refused}");
    assert_eq!((&refused["results"][0]["value"], &refused["results"][0]["upd"]), (&json!("OTA="), &done["upd"]));
    assert_eq!((&refused["results"][1]["status"], &refused["results"][1]["written"]), (&json!(404), &json!("no")));
    assert_eq!(value(&node, "alice").await, Some("90".into()));
}

#[tokio::test]
async fn a_value_expires_or_keeps_its_time() {
    let node = Node::start().await;
    let mut for_an_hour = put("a", "1");
    for_an_hour["put"]["ttl"] = json!("1h");
    transact(&node, json!({"then": [for_an_hour]})).await;
    let expires = transact(&node, json!({"then": [get("a")]})).await["results"][0]["expires"].clone();
    assert!(expires.is_string());
    let mut kept = put("a", "2");
    kept["put"]["keep_ttl"] = json!(true);
    transact(&node, json!({"then": [kept]})).await;
    let found = transact(&node, json!({"then": [get("a")]})).await["results"][0].clone();
    assert_eq!((&found["expires"], &found["value"]), (&expires, &json!("Mg==")));
}

#[tokio::test]
async fn messagepack_goes_both_ways() {
    let node = Node::start().await;
    let opened = transact(&node, json!({"then": [put("a", "1")]})).await;
    let is = |key: &str, upd: rmpv::Value| object([("key", key.into()), ("upd", upd)]);
    let write = object([("put", object([("key", "a".into()), ("value", rmpv::Value::Binary(vec![0, 255]))]))]);
    let read = object([("get", object([("key", "a".into())]))]);
    let conditions = vec![is("a", version(&opened).into()), is("b", "absent".into())];
    let bytes = packed(&object([("if", conditions.into()), ("then", vec![write, read].into())]));
    let request = format!("{TXN}\ncontent-type: application/msgpack");
    let answer = node.http(&request, &bytes).await;
    assert_eq!((answer.status, answer.header("content-type")), (200, Some("application/msgpack")));
    let answer = rmpv::decode::read_value(&mut &answer.body[..]).unwrap();
    assert_eq!(answer["succeeded"], true.into());
    assert!(answer["upd"].as_i64().unwrap() > version(&opened), "a version is an integer there");
    assert_eq!(answer["results"][1]["value"], rmpv::Value::Binary(b"1".to_vec()));

    let json = node.http(&format!("{request}\naccept: application/json"), &bytes).await;
    assert_eq!(json.json()["succeeded"], false, "the version has changed");
}

/// Each is refused as a whole, with the place of what is wrong.
#[tokio::test]
#[ignore = "long"]
async fn what_cannot_be_is_refused_with_its_place() {
    let node = Node::start().await;
    let ok = put("ok", "1");
    let many: Vec<_> = (0..131_073).map(|n| get(&format!("k{n}"))).collect();
    let long = vec![get("a"); 262_145];
    let big = "AAAA".repeat(VALUE_BYTES_MAX / 3 + 1);
    let fits = "AAAA".repeat(VALUE_BYTES_MAX / 3);
    let heavy: Vec<_> = (0..1_025).map(|n| json!({"put": {"key": format!("k{n}"), "value": fits}})).collect();
    let mut wrong = Vec::new();
    for (body, status, place) in [
        (json!({}), 400, "nothing is in `then` and nothing in `else`"),
        (json!({"then": [], "else": []}), 400, "nothing is in `then` and nothing in `else`"),
        (json!({"if": [{"key": "a", "upd": "absent"}]}), 400, "nothing is in `then` and nothing in `else`"),
        (json!({"then": [ok], "also": []}), 400, "also: unknown field"),
        (json!({"then": [ok], "else": [{"put": {"key": "b", "value": "", "colour": 1}}]}), 400, "else[0].put.colour: "),
        (json!({"then": [ok, {"get": {"key": "b", "namespace": "other"}}]}), 400, "then[1].get.namespace: "),
        (json!({"then": [ok, {"add": {"key": "b"}}]}), 400, "then[1]: unknown variant `add`"),
        (json!({"then": [ok, {"del": {}}]}), 400, "then[1].del: missing field `key`"),
        (json!({"then": [ok, put("b", "1"), {"put": {"key": 5, "value": ""}}]}), 400, "then[2].put.key: "),
        (json!({"then": [ok, put("", "1")]}), 400, "then[1].put.key: the key is empty"),
        (json!({"then": [ok, get("a\0b")]}), 400, "then[1].get.key: the key holds a NUL"),
        (json!({"then": [ok, get(&"k".repeat(1_025))]}), 413, "then[1].get.key: the key has 1025 bytes"),
        (json!({"then": [ok, {"put": {"key": "b", "value": "?"}}]}), 400, "then[1].put.value: no base64"),
        (json!({"then": [ok, {"put": {"key": "b", "value": big}}]}), 413, "then[1].put.value: the value has "),
        (json!({"then": [ok, {"put": {"key": "b", "value": "", "ttl": "soon"}}]}), 400, "then[1].put.ttl: "),
        (json!({"then": [ok, ok]}), 400, "then[1].put.key: \"ok\" is written before"),
        (json!({"then": [ok], "else": [ok, get("ok"), {"del": {"key": "ok"}}]}), 400, "else[2].del.key: \"ok\" is"),
        (json!({"if": [{"key": "a", "upd": "seventeen"}], "then": [ok]}), 400, "if[0].upd: invalid value"),
        (json!({"if": [{"key": "a", "upd": 1.5}], "then": [ok]}), 400, "if[0].upd: invalid type"),
        (json!({"if": [{"key": "a"}], "then": [ok]}), 400, "if[0]: want one of upd, text and value"),
        (
            json!({"if": [{"key": "a", "upd": "1", "value": ""}], "then": [ok]}),
            400,
            "if[0]: want one of upd, text and value",
        ),
        (json!({"if": [{"key": "", "upd": "1"}], "then": [ok]}), 400, "if[0].key: the key is empty"),
        (json!({"then": [ok], "else": many}), 400, "else[131071].get.key: a transaction has at most 131072 keys"),
        (json!({"then": long}), 400, "then: a list of more than 262144"),
        (json!({"then": heavy}), 413, "have at most 67108864 bytes"),
    ] {
        let answer = send(&node, &body).await;
        let kind = if status == 413 { "too-large" } else { "invalid-request" };
        let detail = answer.json()["detail"].as_str().unwrap_or_default().to_owned();
        if answer.problem() != (status, kind.to_owned(), "no".to_owned()) || !detail.contains(place) {
            wrong.push(format!("{place}: {} {detail}", answer.status));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    for (request, status) in [
        (format!("{TXN}?consistency=local"), 400),
        (format!("{TXN}?what=1"), 400),
        (format!("{TXN}\ncontent-type: text/plain"), 415),
        ("GET /v1/txn/acme/bank".to_owned(), 405),
        ("POST /v1/txn/acme/..".to_owned(), 400),
    ] {
        let answer = node.http(&request, json!({ "then": [ok] }).to_string().as_bytes()).await;
        assert_eq!(answer.status, status, "{request}: {}", answer.text());
    }
    assert_eq!(node.http("GET /v1/kv/acme/bank", b"").await.json()["items"], json!([]), "nothing was written");
}

#[tokio::test]
async fn while_the_node_drains_transactions_read_and_do_not_write() {
    let node = Node::start().await;
    transact(&node, json!({"then": [put("a", "1")]})).await;
    node.service.drain();
    let refused = send(&node, &json!({"then": [put("a", "2")]})).await;
    assert_eq!(refused.problem(), (503, "busy".to_owned(), "no".to_owned()));
    assert_eq!(transact(&node, json!({"then": [get("a")]})).await["results"][0]["value"], "MQ==");
    tokio::time::timeout(TEST_TIMEOUT, node.service.drained()).await.unwrap();
}

/// Six clients and three that add up, on one node.
#[tokio::test(flavor = "multi_thread")]
async fn money_that_is_moved_is_neither_lost_nor_made() {
    let node = Node::start().await;
    let bank = Bank::open(vec![node.path(); 3]).await;
    bank.goes_on(300).await;
    bank.close().await;
}
