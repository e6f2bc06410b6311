//! Clusters with data, and what befalls them.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use outrigger::client::{Client, Consistency};
use outrigger::cluster::status::{ClusterStatus, Role};

use crate::common::{Cluster, Node, eventually, until};
use crate::operator::{raw, sees};

/// Rows of `acme/payments`, the shard of the manual's examples: about ten pages.
pub(crate) const ROWS: usize = 40;

/// Nodes of which the first `voters` vote, all connected, with `acme/payments` filled.
pub(crate) async fn start(count: usize, voters: usize) -> Cluster {
    let mut cluster = Cluster::prepare_voters(count, voters);
    cluster.nodes.iter_mut().for_each(Node::start);
    whole(&mut cluster).await;
    fill(&cluster.nodes[0], "payments", ROWS).await;
    for node in &cluster.nodes[..voters] {
        has_all(node, "payments", ROWS).await;
    }
    cluster
}

/// Waits until all nodes are ready, and the voters see all of them.
pub(crate) async fn whole(cluster: &mut Cluster) {
    let count = cluster.nodes.len();
    for node in &mut cluster.nodes {
        node.ready().await;
        let is_whole = |now: &ClusterStatus| now.nodes.iter().filter(|node| node.live).count() == count;
        sees(node, "all nodes", |now| !now.joint && (is_whole(now) || !now.voters.contains(&now.node))).await;
    }
}

pub(crate) async fn sees_voters(node: &Node, count: usize) {
    let live = |now: &ClusterStatus| now.nodes.iter().filter(|node| node.live && node.role == Role::Voter).count();
    sees(node, &format!("{count} live voters"), |now| live(now) == count).await;
}

pub(crate) fn client(node: &Node, namespace: &str) -> Client {
    node.shard("acme", namespace).consistency(Consistency::Quorum).build()
}

fn row(n: usize) -> (String, String) {
    (format!("invoice-{n}"), format!("{n:0900}"))
}

pub(crate) async fn fill(node: &Node, namespace: &str, rows: usize) {
    let client = client(node, namespace);
    for (key, value) in (0..rows).map(row) {
        until("a write", async || client.put(&key, value.clone()).await.is_ok()).await;
    }
}

/// How many of the first rows a quorum has, unchanged.
pub(crate) async fn kept(node: &Node, namespace: &str, rows: usize) -> usize {
    let (client, mut kept) = (client(node, namespace), 0);
    for (key, value) in (0..rows).map(row) {
        let found = eventually("a read", async || client.get(&key).await.ok()).await;
        kept += usize::from(found.is_some_and(|row| row.value == value.as_bytes()));
    }
    kept
}

/// Waits until the node's own copy has so many rows.
pub(crate) async fn has_all(node: &Node, namespace: &str, rows: usize) {
    until("a node has all rows", async || {
        let shards = node.client().shards(None).await.unwrap_or_default();
        shards.iter().any(|shard| shard.namespace == namespace && shard.keys == rows as u64)
    })
    .await;
}

pub(crate) fn lose_disk(node: &mut Node) {
    node.kill();
    fs::remove_dir_all(node.data()).unwrap();
}

pub(crate) fn lose_journal(node: &mut Node) {
    node.terminate();
    let files = fs::read_dir(node.data().join(".outrigger")).unwrap().map(|file| file.unwrap().path());
    files
        .filter(|path| path.extension().is_some_and(|end| end == "log"))
        .for_each(|path| fs::remove_file(path).unwrap());
}

/// The file of `acme/payments`, once all rows are in it and none in its log.
pub(crate) async fn file(node: &Node) -> PathBuf {
    let checkpoint = "POST /v1/shards/acme/payments/checkpoint HTTP/1.1\r\nhost: o\r\nconnection: close\r\n\r\n";
    until("a checkpoint", async || raw(node, checkpoint).starts_with("HTTP/1.1 204")).await;
    node.data().join("acme/payments.db")
}

/// Overwrites a page with four rows in the middle of `acme/payments`.
pub(crate) async fn damage(node: &Node) {
    let path = file(node).await;
    let leaves = "SELECT pgoffset FROM dbstat WHERE name = 'kv' AND pagetype = 'leaf' AND ncell = 4 LIMIT 1 OFFSET 3";
    let at: u32 = rusqlite::Connection::open(&path).unwrap().query_row(leaves, [], |row| row.get(0)).unwrap();
    fs::File::options().write(true).open(path).unwrap().write_all_at(&[0x5a; 4096], at.into()).unwrap();
}

pub(crate) fn manifest(cluster: &Cluster, backup: &str) -> serde_json::Value {
    let path = cluster.dir.path().join("backups").join(backup).join("_manifest.json");
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

#[track_caller]
pub(crate) fn says(text: &str, part: &str) {
    assert!(text.contains(part), "{text:?} lacks {part:?}");
}
