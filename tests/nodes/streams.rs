//! Streams on real nodes: readers that wait on other nodes, a restart, and every kind of backup.

use std::fs;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::large::formats;
use crate::common::{Cluster, Node, start_all, until};
use crate::operator::{done, outrigger, raw};

/// A stream of several portions whose group has pending entries, and one without entries.
fn fill(node: &Node) {
    let add = format!("XADD large * n {}\r\n", "v".repeat(1_000)).repeat(700);
    let groups = "XGROUP CREATE large g 0\r\nXREADGROUP GROUP g c COUNT 300 STREAMS large >\r\nXGROUP CREATE empty g $ MKSTREAM\r\n";
    assert!(!raw(node, &(add + groups)).contains("\n-"));
}

async fn contents(node: &Node) -> Vec<Option<bytes::Bytes>> {
    let (client, mut values) = (node.quorum_reader(), Vec::new());
    for key in ["large", "empty"] {
        values.push(client.get(key).await.unwrap().map(|found| found.value));
    }
    values
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_on_other_nodes_are_woken_and_go_on_from_their_id_after_all_nodes_were_killed() {
    let mut cluster = Cluster::start(3).await;
    assert_eq!(raw(&cluster.nodes[0], "XGROUP CREATE s g 0 MKSTREAM\r\n"), "+OK\r\n");
    let mut readers = Vec::new();
    for (node, command) in cluster.nodes[1..].iter().zip(["XREAD", "XREADGROUP GROUP g c"]) {
        let (mut reader, id) =
            (UnixStream::connect(node.socket()).await.unwrap(), if command == "XREAD" { "$" } else { ">" });
        reader.write_all(format!("{command} BLOCK 0 STREAMS s {id}\r\nQUIT\r\n").as_bytes()).await.unwrap();
        until("it waits", async || raw(node, "INFO clients\r\n").contains("blocked_clients:1")).await;
        readers.push(reader);
    }
    raw(&cluster.nodes[0], "XADD s 1 n first\r\n");
    for mut reader in readers {
        let mut reply = String::new();
        reader.read_to_string(&mut reply).await.unwrap();
        assert!(reply.contains("first"), "{reply}");
    }
    raw(&cluster.nodes[0], "XADD s 2 n second\r\n");
    cluster.nodes.iter_mut().for_each(Node::kill);
    start_all(&mut cluster.nodes).await;
    let resumed = raw(&cluster.nodes[2], "READWRITE\r\nXREAD STREAMS s 1\r\n");
    assert!(resumed.contains("second") && !resumed.contains("first"), "{resumed}");
    assert!(raw(&cluster.nodes[1], "XREADGROUP GROUP g c STREAMS s 0\r\n").contains("first"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn every_kind_of_backup_brings_them_back_and_has_a_format_that_earlier_builds_refuse() {
    let dir = tempfile::tempdir().unwrap();
    let [folder, by_hand, scheduled] = ["folder", "by-hand", "scheduled"].map(|name| dir.path().join(name));
    let [by_hand_url, scheduled_url] = [&by_hand, &scheduled].map(|path| format!("file://{}", path.display()));
    [&by_hand, &scheduled].into_iter().for_each(|path| fs::create_dir(path).unwrap());
    let mut old = Cluster::start_with(1, &format!("[backup]\nto = {scheduled_url:?}\n")).await;
    let node = &mut old.nodes[0];
    fill(node);
    let before = contents(node).await;
    for place in [folder.to_str().unwrap(), &by_hand_url] {
        done(&outrigger(node, &["backup", place]));
        raw(node, "DEL empty\r\nXTRIM large MAXLEN 1\r\n");
        done(&outrigger(node, &["restore", place, "--yes"]));
        assert!(contents(node).await == before, "{place}");
    }
    node.terminate();
    assert!(fs::read_to_string(folder.join("_manifest.json")).unwrap().contains(r#""format": 5"#));
    assert!(formats(&by_hand.join("backups")) == [3] && formats(&scheduled).contains(&3));

    let new = Cluster::start_with(1, &format!("[backup]\nto = {scheduled_url:?}\nrestore_if_new = true\n")).await;
    assert!(contents(&new.nodes[0]).await == before);
}
