//! The client and the commands against a node of a later version, which sends names that they do not know.

use outrigger::client::status::Role;
use outrigger::client::{BatchOp, Change, Client, Error, Written};
use outrigger::types::Kind;
use serde_json::{Value, json};

use crate::nodes::cli::run;
use crate::nodes::fake::{Answer, CLUSTER, Fake, problem};
use crate::operator::{done, err, out};

/// A value of the unknown type `vector`. A node would accept it as a list.
const VECTOR: &str = r#"["a"]"#;
const VECTOR_ITEM: &str = r#"{"key":"k","type":"vector","upd":"7","value":"WyJhIl0="}"#;
const STRING_ITEM: &str = r#"{"key":"l","upd":"8","value":"dg=="}"#;

fn answering(answers: impl IntoIterator<Item = Answer>) -> (Fake, Client) {
    let fake = Fake::start();
    fake.dictate_all(answers);
    let client = Client::builder(&fake.socket).build();
    (fake, client)
}

fn ok(body: impl Into<Vec<u8>>) -> Answer {
    Answer::Whole(200, vec![], body.into())
}

fn value(type_name: &str, body: &str) -> Answer {
    Answer::Whole(200, vec!["etag: \"7\"".to_owned(), format!("outrigger-type: {type_name}")], body.into())
}

fn listing() -> Answer {
    ok(format!("{VECTOR_ITEM}\n{STRING_ITEM}\n"))
}

fn events() -> Answer {
    ok(format!("event: put\ndata: {VECTOR_ITEM}\n\nevent: moved\ndata: ?\n\nevent: put\ndata: {STRING_ITEM}\n\n"))
}

/// The answer to a batch or a transaction of one read.
fn results() -> Answer {
    let result = json!({ "status": 200, "type": "vector", "upd": 7, "value": VECTOR });
    ok(rmp_serde::to_vec_named(&json!({ "succeeded": true, "results": [result] })).unwrap())
}

/// One stream in a shard ended every list and watch of a client that was older than streams.
#[tokio::test]
async fn lists_and_watches_read_past_an_unknown_type() {
    let (_fake, client) = answering([listing(), events(), ok(format!("{{\"items\":[{VECTOR_ITEM}]}}"))]);
    let mut listing = client.list("", false).await.unwrap();
    let mut watch = client.watch("", None).await.unwrap();
    for expected in [VECTOR, "v"] {
        assert_eq!(listing.next().await.unwrap().unwrap().value.unwrap(), expected);
        assert!(matches!(watch.next().await.unwrap(), Change::Put { value, .. } if value == expected));
    }
    assert_eq!(client.page("", None, 1, false).await.unwrap().items[0].value, Some(VECTOR.into()));
}

#[tokio::test]
async fn reads_without_a_type_return_what_the_node_sent() {
    let (_fake, client) = answering([value("vector", VECTOR), results(), results()]);
    assert_eq!(client.get("k").await.unwrap().unwrap().value, VECTOR);
    assert_eq!(client.batch(&[BatchOp::Get("k".into())]).await.unwrap().remove(0).unwrap().value.unwrap(), VECTOR);
    assert_eq!(client.snapshot(["k"]).await.unwrap().remove(0).unwrap().value, VECTOR);
}

/// A batch reported an unknown type as a string, so a copy of the value became one.
#[tokio::test]
async fn typed_reads_return_nothing_that_can_be_written_back() {
    let (_fake, client) = answering([results(), value("vector", VECTOR), listing(), events()]);
    let is_refused =
        |kind: Kind, value: &[u8]| !kind.is_string() && outrigger::collections::from_json(kind, value).is_err();
    assert!(!is_refused(Kind::List, VECTOR.as_bytes()));

    let (kind, found) = client.batch_typed(&[BatchOp::Get("k".into())], &[]).await.unwrap().remove(0).unwrap();
    assert!(is_refused(kind, &found.value.unwrap()));
    let (kind, found) = client.get_typed("k").await.unwrap().unwrap();
    assert!(is_refused(kind, &found.value));
    let (kind, found) = client.list("", false).await.unwrap().next_typed().await.unwrap().unwrap();
    assert!(is_refused(kind, &found.value.unwrap()));
    let (kind, change) = client.watch("", None).await.unwrap().next_typed().await.unwrap();
    assert!(matches!(change, Change::Put { value, .. } if is_refused(kind, &value)));
}

#[tokio::test]
async fn an_unknown_type_is_named() {
    for (sent, named) in
        [("stream", None), ("vector", Some("vector")), ("the-longest-of-all-namés", Some("the-longest-of-all-nam?"))]
    {
        let (_fake, client) = answering([value(sent, VECTOR), value(sent, "")]);
        let (shape, found) = client.get_shaped("k").await.unwrap().unwrap();
        assert_eq!((shape.unknown_type(), &*found.value), (named, VECTOR.as_bytes()));
        assert_eq!(client.describe("k").await.unwrap().unwrap().unknown_type(), named);
    }
}

#[tokio::test]
async fn an_unknown_outcome_may_have_been_written() {
    let (_fake, client) = answering([problem(503, "moving", "partly")]);
    let Err(Error::Problem(problem)) = client.put("k", "v").await else { panic!("want a problem") };
    assert_eq!((problem.kind.as_str(), problem.written), ("urn:outrigger:problem:moving", Some(Written::Unknown)));
}

#[tokio::test]
async fn an_unknown_role_has_no_vote() {
    let cluster = CLUSTER.replacen("\"voter\"", "\"witness\"", 1).replacen("\"voter\"", "\"barred\"", 1);
    let (_fake, client) = answering([ok(cluster)]);
    let roles: Vec<_> = client.cluster_report().await.unwrap().status.nodes.iter().map(|node| node.role).collect();
    assert_eq!(roles, [Role::Observer, Role::Barred, Role::Voter]);
}

#[test]
fn commands_print_an_unknown_type_by_its_name() {
    let (fake, _) = answering([value("vector", VECTOR), listing(), events()]);
    let objects = |text: &str| text.lines().map(|line| serde_json::from_str(line).unwrap()).collect::<Vec<Value>>();
    assert_eq!(objects(&done(&run(&fake, &["--json", "get", "k"]))), objects(VECTOR_ITEM));

    let list = run(&fake, &["--json", "list"]);
    let without_value = json!({ "key": "k", "type": "vector", "upd": "7" });
    assert_eq!(objects(&done(&list)), [without_value, objects(STRING_ITEM).remove(0)]);
    assert!(err(&list).contains("1 key of a type that this version does not know"), "{}", err(&list));

    assert_eq!(out(&run(&fake, &["watch"])), "put  7  k  (vector)\nput  8  l  v\n");
}
