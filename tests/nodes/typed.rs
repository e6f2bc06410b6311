//! The type of a value on real nodes: through crashes, catching up, scrubs and backups.

use std::time::Duration;

use outrigger::types::Kind;
use rusqlite::Connection;

use crate::common::{Cluster, Node, TEST_TIMEOUT, until};
use crate::operator::{done, outrigger, raw};

/// Each under the name of its type.
const VALUES: [(Kind, &str); 5] = [
    (Kind::String, r#"["a"]"#),
    (Kind::Hash, r#"[[{"base64":"/w=="},"v"]]"#),
    (Kind::List, r#"["b","a","b"]"#),
    (Kind::Set, r#"["a"]"#),
    (Kind::SortedSet, r#"[{"member":"a","score":"0.1"},{"member":"b","score":"inf"}]"#),
];

async fn fill(node: &Node) {
    for (kind, json) in VALUES {
        let ttl = (kind == Kind::Set).then_some(Duration::from_secs(3600));
        node.client().put_typed(kind.name(), kind, json, None, ttl).await.unwrap();
    }
}

async fn has_all(node: &Node) {
    for (kind, json) in VALUES {
        until(&format!("{} has the {kind}", node.name), async || {
            let found = node.local_reader().get_typed(kind.name()).await.ok().flatten();
            found.is_some_and(|(of, row)| {
                of == kind && row.value == json && row.expires.is_some() == (kind == Kind::Set)
            })
        })
        .await;
    }
}

/// The shard's file, with all that the node has.
fn file(node: &Node) -> Connection {
    let answer = raw(node, "POST /v1/shards/_/default/checkpoint HTTP/1.1\r\nhost: o\r\nconnection: close\r\n\r\n");
    assert!(answer.starts_with("HTTP/1.1 204"), "{answer}");
    let file = Connection::open(node.data().join("_/default.db")).unwrap();
    file.busy_timeout(TEST_TIMEOUT).unwrap();
    file
}

/// The file's format, and how many types it names.
fn format_and_types(node: &Node) -> (i64, i64) {
    let sql = "SELECT value, (SELECT count(*) FROM outrigger_type) FROM outrigger_meta WHERE key = 'format'";
    file(node).query_row(sql, [], |row| row.try_into()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn types_outlive_crashes_reach_a_node_that_was_away_and_are_scrubbed() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[0].client().put("hash", "a string so far").await.unwrap();
    assert_eq!(format_and_types(&cluster.nodes[0]), (1, 0));
    cluster.nodes[2].kill();
    fill(&cluster.nodes[0]).await;
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::start);
    for node in &mut cluster.nodes {
        node.ready().await;
        has_all(node).await;
        assert_eq!(format_and_types(node), (2, 4));
    }

    let node = &cluster.nodes[2];
    file(node).execute("DELETE FROM outrigger_type WHERE key = 'list'", []).unwrap();
    done(&outrigger(node, &["scrub"]));
    assert_eq!(format_and_types(node), (2, 4));
    has_all(node).await;

    assert_eq!(raw(node, "DEL hash\r\nSET list v\r\n"), ":1\r\n+OK\r\n");
    assert_eq!(format_and_types(node), (2, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_brings_types_into_another_cluster() {
    let (old, new, dir) = (Cluster::start(1).await, Cluster::start(1).await, tempfile::tempdir().unwrap());
    let (from, to, backup) = (&old.nodes[0], &new.nodes[0], dir.path().join("backup"));
    fill(from).await;
    done(&outrigger(from, &["backup", backup.to_str().unwrap()]));
    let json = |text: String| serde_json::from_str::<serde_json::Value>(&text).unwrap();
    for manifest in ["_manifest.json", "manifest.json"] {
        assert_eq!(json(std::fs::read_to_string(backup.join(manifest)).unwrap())["format"], 3);
    }

    // The same bytes over HTTP, and yet another value.
    to.client().put("list", VALUES[2].1).await.unwrap();
    let restore = || json(done(&outrigger(to, &["restore", backup.to_str().unwrap(), "--yes", "--json"])));
    assert_eq!(restore()["written"], 5);
    has_all(to).await;
    assert!(restore()["unchanged"].as_u64() >= Some(4), "all, unless the time to live was long on its way");
    assert_eq!(json(done(&outrigger(to, &["get", "zset", "--json"])))["type"], "zset");
    assert!(done(&outrigger(to, &["list"])).contains(r#"list  (list) ["b","a","b"]"#));
}

/// How many rounds the node has ended.
async fn rounds(node: &Node) -> u64 {
    node.metric(&format!("{}_count", outrigger::telemetry::FOLDED_UPDATES)).await.unwrap() as u64
}

/// While a shard's file was not open its keys were taken for absent, so each change of one was first refused by the replicas.
#[tokio::test(flavor = "multi_thread")]
async fn a_change_in_a_shard_whose_file_is_not_open_takes_one_round() {
    const CHANGES: u64 = 20;
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    assert_eq!(raw(node, "SELECT 1\r\nRPUSH first v\r\n"), "+OK\r\n:1\r\n");
    let before = rounds(node).await;
    for length in 1..=CHANGES {
        assert_eq!(raw(node, "RPUSH list v\r\n"), format!(":{length}\r\n"));
    }
    let taken = rounds(node).await - before;
    assert!((CHANGES..CHANGES * 3 / 2).contains(&taken), "{taken} rounds");
}
