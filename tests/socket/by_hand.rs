//! Requests as people type, paste and save them.

use serde_json::json;

use crate::socket::support::{Answer, Node, VALUE_BYTES_MAX};

/// Where operations are sent, and what their list is called there.
const LISTS: [(&str, &str); 2] = [("POST /v1/txn/acme/shop", "then"), ("POST /v1/batch/acme/shop", "ops")];

async fn stored(node: &Node) -> String {
    node.http("GET /v1/kv/acme/shop/k", b"").await.text().to_owned()
}

#[track_caller]
fn is_refused(answer: &Answer, status: u16, cause: &str) {
    assert!(answer.status == status && answer.text().contains(cause), "want {status} {cause}: {}", answer.text());
}

/// `"value":"paid"` is good base64 of three other bytes, and there was no way to say that text is meant.
#[tokio::test]
async fn text_is_stored_and_compared_as_it_stands() {
    let node = Node::start().await;
    for (line, list) in LISTS {
        for text in ["paid", "", "Zoë\u{a0}“🙂”\r\n"] {
            node.http(line, json!({list: [{"put": {"key": "k", "text": text}}]}).to_string().as_bytes()).await;
            assert_eq!(stored(&node).await, text);
            let asked = json!({"if": [{"key": "k", "text": "paid"}], "then": [{"get": {"key": "k"}}]});
            assert_eq!(node.http(LISTS[0].0, asked.to_string().as_bytes()).await.json()["succeeded"], text == "paid");
        }
        for (put, status, cause) in [
            (json!({"key": "k"}), 400, "one of text and value"),
            (json!({"key": "k", "text": "a", "value": "YQ=="}), 400, "one of text and value"),
            (json!({"key": "k", "value": "shipped"}), 400, "plain text goes in `text`"),
            (json!({"key": "k", "text": "é".repeat(VALUE_BYTES_MAX / 2 + 1)}), 413, "value_size_max"),
        ] {
            let answer = node.http(line, json!({list: [{"put": put}]}).to_string().as_bytes()).await;
            is_refused(&answer, status, cause);
            is_refused(&answer, status, &format!("{list}[0]"));
        }
    }
}

#[tokio::test]
async fn a_saved_body_is_read_or_refused_with_the_cause() {
    let node = Node::start().await;
    for (line, list) in LISTS {
        let body = |text: &str| format!("{:#}", json!({list: [{"put": {"key": "k", "text": text}}]}));
        for (text, saved) in [
            ("é1", format!("\u{feff}{}", body("é1")).into_bytes()),
            ("é2", format!("\u{feff}{}", body("é2")).encode_utf16().flat_map(u16::to_le_bytes).collect()),
            ("é3", body("é3").replace('\n', "\r").into_bytes()),
        ] {
            node.http(line, &saved).await;
            assert_eq!(stored(&node).await, text);
        }
        for (pasted, cause) in [
            (body("a").replace(": ", ":\u{a0}"), "U+00A0"),
            (body("a").replace("\"a\"", "“a”"), "typographic quote"),
            (format!("```json\n{}", body("a")), "Markdown fence"),
            (format!("{}\n```", body("a")), "Markdown fence"),
            ("\n".to_owned(), "it is empty"),
        ] {
            is_refused(&node.http(line, pasted.as_bytes()).await, 400, cause);
        }
        is_refused(&node.http(line, b"{\n\"caf\xe9\"").await, 400, "line 2 is not UTF-8");
    }
}

/// With `$TENANT` not set, `$TENANT/shop` was a shard of the org that all share.
#[tokio::test]
async fn an_empty_org_is_no_org() {
    let node = Node::start().await;
    for line in [
        "POST /v1/batch//shop",
        "POST /v1/txn//shop",
        "GET /v1/backup//shop",
        "DELETE /v1/shards//shop",
        "GET /v1/shards?org=",
        "GET /v1/backup?org=",
        "GET /v1/watch//shop",
    ] {
        is_refused(&node.http(line, b"").await, 400, "the org is empty");
    }
    for login in [&["AUTH", "/shop", "any"] as &[_], &["AUTH", "/*", "any"], &["HELLO", "2", "AUTH", "/shop", "any"]] {
        let replies = node.resp(&[login, &["SET", "k", "v"]]).await;
        assert!(replies.starts_with("-ERR the org is empty") && replies.contains("-NOAUTH"), "{replies}");
    }
    assert_eq!(node.resp(&[&["AUTH", "_/shop", "any"]]).await, "+OK\r\n");
}

#[tokio::test]
async fn a_path_without_its_namespace_is_told_the_whole_one() {
    let node = Node::start().await;
    for (line, status) in [("PUT /v1/kv/acme/order-1", 405), ("GET /v1/kv/acme", 400), ("PUT /v1/kv/acme//k", 400)] {
        is_refused(&node.http(line, b"").await, status, "/v1/kv/{org}/{namespace}/{key}");
    }
}
