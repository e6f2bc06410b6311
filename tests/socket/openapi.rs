//! What `GET /v1/openapi.json` says of the HTTP interface.

use crate::socket::support::Node;

/// As the router has them; those under which everything is a key or a name are left out.
fn routes() -> Vec<String> {
    let source = include_str!("../../src/api/http/mod.rs");
    let routes = source.split(".route(\"").skip(1).filter_map(|rest| rest.split('"').next());
    routes.filter(|route| !route.contains('*')).map(|route| route.replace("{ns}", "{namespace}")).collect()
}

#[tokio::test]
async fn every_request_is_described_and_what_is_described_is_there() {
    let node = Node::start().await;
    let answer = node.http("GET /v1/openapi.json", b"").await;
    assert_eq!((answer.status, answer.header("content-type")), (200, Some("application/json")));
    let described = answer.json();
    let paths = described["paths"].as_object().unwrap();
    for route in routes() {
        let is_told = paths.contains_key(&route) || ["/v1/kv", "/v1/openapi.json"].contains(&route.as_str());
        assert!(is_told, "{route} is not described");
    }
    for (path, operations) in paths {
        let asked = path.replace(['{', '}'], "");
        for method in operations.as_object().unwrap().keys().map(|method| method.to_uppercase()) {
            let answer = node.http(&format!("{method} {asked}?no-such-parameter=1"), b"").await;
            assert_eq!(answer.status, 400, "{method} {path}: {}", answer.text());
        }
    }
}
